//! The administrator's SQL for PostgreSQL.
//!
//! Invariant: it needs only `CREATEROLE` and the admin option on the old role, and is one transaction.

use super::{Setup, SetupMode, alternating_role_names};
use crate::sources::failure::Failure;
use crate::sources::postgres::has_local_login;

/// Unattended SQL must not touch roles that somebody else uses.
fn refuse_foreign_roles(secret: &str) -> String {
    let comment = "coalesce(shobj_description(to_regrole(quote_ident(turn)), 'pg_authid'), '')";
    let owner = format!("substring({comment} FROM 'keyhole secret ([^ ]+)')");
    format!(
        "
        ELSIF {owner} <> '{secret}' THEN
            RAISE '% belongs to the secret %', turn, {owner};
        ELSIF (SELECT rolcanlogin FROM pg_roles WHERE rolname = turn) AND {comment} !~ 'keyhole run' THEN
            RAISE '% can log in, and Keyhole has not created it', turn;"
    )
}

pub(super) fn sql(setup: &Setup) -> Result<String, Failure> {
    let Setup { settings, like, rotator, password, .. } = setup;
    let verifier = password.scram()?;
    let [first, second] = alternating_role_names(like);
    let secret = &settings.name;
    let refusals = if setup.mode == SetupMode::Unattended {
        refuse_foreign_roles(secret)
    } else {
        String::new()
    };
    let connect = match &settings.dbname {
        // Without the right to grant it, GRANT only warns.
        Some(name) => format!(
            r#"GRANT CONNECT ON DATABASE "{name}" TO "{rotator}";
DO $$ BEGIN
    IF NOT has_database_privilege('{rotator}', '{name}', 'CONNECT') THEN
        RAISE 'you may not grant CONNECT on the database {name}; run this as its owner';
    END IF;
END $$;
"#
        ),
        None => String::new(),
    };
    let revoke_login = if setup.mode != SetupMode::RevokeLogin {
        format!("-- {like} keeps its login.")
    } else {
        let has_local_login = has_local_login(like);
        format!(
            r#"-- A password that never changes would undo the rotation. So {like} loses it, unless somebody may need it.
DO $$ DECLARE
    old pg_roles := (SELECT role FROM pg_roles role WHERE rolname = '{like}');
BEGIN
    IF EXISTS (SELECT FROM pg_stat_activity WHERE usename = '{like}' AND datid IS NOT NULL AND pid <> pg_backend_pid()) THEN
        RAISE WARNING '{like} is logged in, so it keeps its password; see keyhole status';
    ELSIF NOT old.rolsuper AND NOT old.rolcreaterole THEN
        ALTER ROLE "{like}" NOLOGIN PASSWORD NULL;
    ELSIF NOT old.rolsuper THEN
        RAISE WARNING '{like} is an administrator, so it keeps its password; see keyhole status';
    ELSIF {has_local_login} THEN
        -- A superuser keeps its local login, for pg_dump and repairs.
        ALTER ROLE "{like}" PASSWORD NULL;
    ELSE
        RAISE WARNING '{like} is a superuser and needs its password for local logins, so it keeps it; see keyhole status';
    END IF;
END $$;"#
        )
    };
    Ok(format!(
        r#"-- The roles for Keyhole's secret {secret}. pg_hba.conf has to admit {first}, {second} and {rotator}.
BEGIN;
-- Otherwise the server would remark on rights that you lack, and do not need.
SET LOCAL client_min_messages = error;
-- These two roles alternate. They act as {like}, and get its settings, such as search_path.
DO $$ DECLARE
    turn text;
    own record;
BEGIN
    FOREACH turn IN ARRAY ARRAY['{first}', '{second}'] LOOP
        IF to_regrole(quote_ident(turn)) IS NULL THEN
            EXECUTE format('CREATE ROLE %I IN ROLE "{like}"', turn);
        ELSIF NOT pg_has_role(turn, '{like}', 'MEMBER') THEN
            RAISE '% exists, and is no member of {like}', turn;{refusals}
        END IF;
        FOR own IN
            SELECT datname, split_part(setting, '=', 1) AS name, substring(setting FROM '=(.*)') AS value
            FROM pg_db_role_setting LEFT JOIN pg_database ON oid = setdatabase, unnest(setconfig) AS setting
            WHERE setrole = '"{like}"'::regrole
        LOOP
            -- A list is stored with its quotes.
            EXECUTE format('ALTER ROLE %I%s SET %s = %s', turn, ' IN DATABASE ' || quote_ident(own.datname), own.name,
                CASE WHEN own.name ~ '^(search_path|temp_tablespaces|.*_preload_libraries)$' AND own.value <> '""'
                    THEN own.value WHEN own.value = '""' THEN '''''' ELSE quote_literal(own.value) END);
        END LOOP;
        EXECUTE format('ALTER ROLE %I CONNECTION LIMIT %s', turn, (SELECT rolconnlimit FROM pg_roles WHERE rolname = '{like}'));
        EXECUTE format('ALTER ROLE %I SET role = "{like}"', turn);
    END LOOP;
    IF to_regrole('"{rotator}"') IS NULL THEN
        CREATE ROLE "{rotator}" CREATEROLE;
    ELSIF NOT EXISTS (SELECT FROM pg_auth_members WHERE member = to_regrole('"{rotator}"')
        AND roleid IN ('"{first}"'::regrole, '"{second}"'::regrole, 'pg_signal_backend'::regrole)) THEN
        RAISE '{rotator} exists, and Keyhole has not created it';
    END IF;
    -- As a member of the two roles, it can see and close their sessions even without these.
    FOREACH turn IN ARRAY ARRAY['pg_read_all_stats', 'pg_signal_backend'] LOOP
        BEGIN
            IF NOT pg_has_role('{rotator}', turn, 'MEMBER') THEN
                EXECUTE format('GRANT %I TO "{rotator}"', turn);
            END IF;
        EXCEPTION WHEN insufficient_privilege THEN NULL;
        END;
    END LOOP;
END $$;
-- The rotator changes their passwords. Only Keyhole has its own one.
ALTER ROLE "{rotator}" LOGIN PASSWORD '{verifier}';
GRANT "{first}", "{second}" TO "{rotator}" WITH ADMIN OPTION;
{connect}SET LOCAL client_min_messages = warning;
{revoke_login}
COMMIT;
"#
    ))
}
