//! PostgreSQL, through `psql`.
//!
//! The secret's name and the run number are stored at the end of the role's comment. They are read,
//! compared and written in the transaction that changes the role, under an advisory lock. An older
//! run can therefore change a role neither after a newer run nor concurrently. The lock is local to
//! one database, so all rotators of a server must use the same database.
//!
//! Invariant: the server is sent only a SCRAM verifier, so no password reaches its logs.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use zeroize::Zeroizing;

use super::admin::{self, AdminFile};
use super::client::{ClientProcess, ClientProgram, MemoryFile};
use super::failure::Failure;
use super::login::Login;
use super::server::{LoginChange, MarkedSession, OldLogin, Role, Server, ServerInfo, Session};
use super::settings::{Address, Format, SYSTEM_CAS, Settings};
use crate::contract::{OWN_PROGRAM, PRESENCE_TIME, RunNumber};

pub(super) static PSQL: ClientProgram = ClientProgram {
    names: &["psql"],
    package: "postgresql-client",
    server: "PostgreSQL",
    end_command: "\\echo keyhole-end",
};

/// A login always includes the port, because Debian's psql otherwise uses that of a local server.
const DEFAULT_PORT: u16 = 5432;
const TEST_QUERY: &str = "SELECT session_user AS keyhole_test;";
/// From this version on, libpq can refuse to send a password in plain text.
const REQUIRE_AUTH_SINCE: u32 = 160_000;
/// Where Debian, Red Hat and SUSE keep the machine's CAs. Only libpq 16 finds them by itself.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// If this process stalls during a change, the server aborts the transaction after 10 s.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;
SET LOCAL lock_timeout = '5s';
SET LOCAL idle_in_transaction_session_timeout = '10s';
SELECT pg_advisory_xact_lock(hashtext('keyhole rotation'));";

/// The end of a role's comment, as a regular expression. Keyhole 0.2 reads and writes only the second half.
const MARK_REGEX: &str = "(?:keyhole secret ([^ ]+) )?keyhole run ([0-9A-Za-z-]+)$";

/// Disables the server's timeouts, which would abort a watch; older servers do not have all of
/// them. Backups and subscriptions do not count as replicas, because nobody can log in to them.
/// Without `pg_read_all_stats`, a replica shows neither its address nor its `backend_type`.
const INFO_QUERY: &str = "SET statement_timeout = 0; SET standard_conforming_strings = on; SET client_min_messages = error;
SELECT count(set_config(name, '0', false)) FROM pg_settings
    WHERE name IN ('transaction_timeout', 'idle_session_timeout') \\gset
SELECT session_user, pg_is_in_recovery(), current_setting('port'), :VERSION_NUM, (
    SELECT string_agg(coalesce(host(client_addr), CASE client_port WHEN -1 THEN 'this machine' END, 'a hidden address'), ',')
    FROM pg_stat_activity WHERE pid IN (SELECT pid FROM pg_stat_replication) AND datid IS NULL
        AND application_name NOT IN ('pg_basebackup', 'pg_receivewal', 'barman_receive_wal'));";

pub(super) struct Postgres {
    client: ClientProcess,
    settings: Settings,
}

/// Starts `psql` with `lines` as its service file. If a key is repeated, libpq uses the first
/// value.
async fn start(
    address: &Address,
    lines: &str,
    first_query: &str,
) -> Result<(ClientProcess, Vec<String>), Failure> {
    let file = MemoryFile::new(Zeroizing::new(format!("[login]\n{lines}")).as_bytes())?;
    let mut variables =
        vec![("PGSERVICEFILE", file.path().into_os_string()), ("PGAPPNAME", OWN_PROGRAM.into())];
    if is_unverified(lines) {
        // An older libpq ignores the variable, but would refuse the same setting in the file.
        variables.push(("PGREQUIREAUTH", "!password".into()));
    }
    let options =
        ["-XqAtw", "-F", "\t", "-v", "ON_ERROR_STOP=1", "service=login"].map(OsString::from);
    let mut client = ClientProcess::start(&PSQL, &address.to_string(), &options, &variables)?;
    let answer = client.query(first_query).await?;
    Ok((client, answer))
}

/// Whether the lines of a service file lead to another machine, and do not verify it.
fn is_unverified(lines: &str) -> bool {
    let value = |key| lines.lines().find_map(|line| line.strip_prefix(key));
    let host = value("hostaddr=").or_else(|| value("host=")).unwrap_or_default();
    Address { host: host.to_owned(), port: None }.is_remote()
        && !value("sslmode=").is_some_and(|mode| mode.starts_with("verify-"))
}

/// The lines of a service file with which the rotator reaches `address`.
fn own_connection_lines(settings: &Settings, address: &Address) -> String {
    let mut settings = settings.for_rotator(address);
    if settings.sslrootcert.as_deref() == Some(SYSTEM_CAS) {
        let bundle = CA_BUNDLES.into_iter().find(|file| Path::new(file).exists());
        settings.sslrootcert = Some(bundle.unwrap_or(CA_BUNDLES[0]).to_owned());
    }
    connection_lines(&settings, std::slice::from_ref(address), &tls_options(&settings))
}

/// The settings for TLS, as libpq calls them in a file and in a URL.
fn tls_options(settings: &Settings) -> Vec<(&'static str, &str)> {
    settings
        .sslmode
        .map(|mode| ("sslmode", mode.as_str()))
        .into_iter()
        .chain(settings.tls_files())
        .collect()
}

/// The lines of a service file that say where the database is, and how to reach it.
fn connection_lines(settings: &Settings, hosts: &[Address], extra: &[(&str, &str)]) -> String {
    let joined =
        |part: fn(&Address) -> String| hosts.iter().map(part).collect::<Vec<_>>().join(",");
    let host = joined(|address| address.host.clone());
    let port = joined(|address| address.port.unwrap_or(DEFAULT_PORT).to_string());
    let dbname = settings.dbname.as_deref().map(|name| ("dbname", name));
    let pairs = [("host", host.as_str()), ("port", &port)]
        .into_iter()
        .chain(dbname)
        .chain(extra.iter().copied());
    pairs.map(|(key, value)| format!("{key}={value}\n")).collect()
}

fn with_login(connection: &str, login: &Login) -> String {
    format!("{connection}user={}\npassword={}\n", login.user, *login.password)
}

/// The lines of the first service in the administrator's file, and whether they specify a different
/// host. They take precedence over the settings, so the file can point at the server behind a
/// pooler.
fn admin_lines(
    settings: &Settings,
    address: &Address,
) -> Result<(Zeroizing<String>, bool), Failure> {
    let file = AdminFile::read(&settings.admin)?;
    let path = settings.admin.display();
    let mut lines = file.lines().skip_while(|line| admin::parse_group(line).is_none());
    if lines.next().is_none() {
        return Err(Failure::new(format!(
            "{path} has no service section: write [admin], followed by user= and password= lines"
        )));
    }
    let mut text = Zeroizing::new(String::new());
    let mut has_other_host = false;
    for line in lines.take_while(|line| admin::parse_group(line).is_none()) {
        let (key, value) = admin::split_key_value(line);
        // libpq's own message would show the path of the memfd.
        if !line.contains('=') || !key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        {
            return Err(Failure::new(format!(
                "{path} has an invalid line; use KEY=VALUE with a libpq parameter, such as \
                 user=keyhole"
            )));
        }
        if settings.is_only_host(address)
            || !["host", "hostaddr", "port", "target_session_attrs"].contains(&key)
        {
            has_other_host |= key == "host" && value != address.host;
            text.extend([key, "=", value, "\n"]);
        }
    }
    text.push_str(&own_connection_lines(settings, address));
    Ok((text, has_other_host))
}

/// An SQL condition: whether the role can log in at the server's socket without a password.
pub(super) fn has_local_login(role: &str) -> String {
    format!(
        "(SELECT auth_method IN ('trust', 'peer') AND database = '{{all}}' FROM pg_hba_file_rules
        WHERE type = 'local' AND database <> '{{replication}}' AND user_name && '{{all,{role}}}' LIMIT 1)"
    )
}

/// Splits a row into its columns. Missing columns are empty.
fn columns<const N: usize>(row: &str) -> [&str; N] {
    let mut columns = row.split('\t');
    [(); N].map(|()| columns.next().unwrap_or_default())
}

/// A query for a role's sessions, one string each. Behind a pooler, a session may keep the
/// rotator's `application_name` for its next client, so only its last query identifies its user.
fn sessions_query(role: &str) -> String {
    format!(
        "SELECT concat_ws(E'\\t', pid, coalesce(extract(epoch FROM backend_start)::bigint::text, ''),
    coalesce(host(client_addr), 'local'),
    CASE WHEN query = '{TEST_QUERY}' THEN '{OWN_PROGRAM}' ELSE replace(application_name, '{OWN_PROGRAM}', '') END) AS session
FROM pg_stat_activity WHERE usename = '{role}' AND backend_type IS DISTINCT FROM 'parallel worker'"
    )
}

/// Reads a row of [`sessions_query`].
pub(super) fn parse_session(row: &str) -> Result<Session, Failure> {
    let [pid, since, from, program] = columns(row);
    if since.is_empty() {
        return Err(Failure::new(
            "the rotator's database role is not allowed to list sessions; GRANT pg_read_all_stats \
             to this role",
        ));
    }
    Ok(Session {
        id: format!("{pid} {since}"),
        from: from.to_owned(),
        program: program.to_owned(),
        since: since.parse().ok(),
    })
}

impl Server for Postgres {
    const DEFAULT_PORT: u16 = DEFAULT_PORT;
    const USERS_REPLICATE: bool = true;

    fn prepare(settings: &mut Settings) -> Result<(), Failure> {
        settings.refuse_query_in_file()
    }

    async fn connect(
        settings: &Settings,
        address: &Address,
    ) -> Result<(Self, ServerInfo), Failure> {
        let (lines, has_other_host) = admin_lines(settings, address)?;
        let (client, answer) = start(address, &lines, INFO_QUERY).await?;
        let answer = answer.concat();
        let [administrator, is_replica, port, psql_version, replicas] = columns(&answer);
        let info = ServerInfo {
            administrator: administrator.to_owned(),
            guards_password: !is_unverified(&lines)
                || psql_version.parse().is_ok_and(|version: u32| version >= REQUIRE_AUTH_SINCE),
            is_replica: is_replica == "t",
            replicas: replicas.split_terminator(',').map(str::to_owned).collect(),
            may_have_pooler: has_other_host
                || port
                    != settings.public_address(address).port.unwrap_or(DEFAULT_PORT).to_string(),
        };
        Ok((Self { client, settings: settings.clone() }, info))
    }

    async fn lock(&mut self) -> Result<(), Failure> {
        self.client.query(BEGIN).await.map(drop)
    }

    async fn roles(&mut self) -> Result<Vec<Role>, Failure> {
        let names = self.settings.roles.join("', '");
        let query = format!(
            "SELECT rolname, rolcanlogin AND coalesce(rolvaliduntil > now(), true), mark[1], mark[2]
FROM pg_roles, regexp_match(shobj_description(oid, 'pg_authid'), '{MARK_REGEX}') mark
WHERE rolname IN ('{names}') ORDER BY 1;"
        );
        let mut roles = Vec::new();
        for row in &self.client.query(&query).await? {
            let [name, can_log_in, secret, run] = columns(row);
            let secret = Some(secret.to_owned()).filter(|secret| !secret.is_empty());
            roles.push(Role {
                name: name.to_owned(),
                can_log_in: can_log_in == "t",
                run: run.parse().ok(),
                secret,
            });
        }
        Ok(roles)
    }

    async fn change(
        &mut self,
        role: &str,
        run: &RunNumber,
        login: LoginChange<'_>,
    ) -> Result<(), Failure> {
        let login = match login {
            LoginChange::SetPassword(password) => {
                format!(
                    "ALTER ROLE \"{role}\" LOGIN PASSWORD '{}' VALID UNTIL 'infinity';",
                    password.scram()?
                )
            }
            LoginChange::Revoke => format!("ALTER ROLE \"{role}\" NOLOGIN PASSWORD NULL;"),
            LoginChange::Keep => String::new(),
        };
        let secret = &self.settings.name;
        // The rest of the comment is the administrator's.
        let change = format!(
            "{login}
SELECT format('COMMENT ON ROLE %I IS %L', rolname, ltrim(regexp_replace(
    coalesce(shobj_description(oid, 'pg_authid'), ''), ' ?{MARK_REGEX}', '') || ' keyhole secret {secret} keyhole run {run}'))
FROM pg_roles WHERE rolname = '{role}' \\gexec"
        );
        self.client.query(&change).await.map(drop)
    }

    async fn commit(&mut self) -> Result<(), Failure> {
        self.client.query("COMMIT;").await.map(drop)
    }

    async fn sessions(&mut self, role: &str) -> Result<Vec<Session>, Failure> {
        let rows = self.client.query(&format!("{};", sessions_query(role))).await?;
        rows.iter().map(|row| parse_session(row)).collect()
    }

    async fn watch(&mut self, role: &str, time: Duration) -> Result<Vec<Session>, Failure> {
        let sessions = sessions_query(role);
        let time = time.as_millis();
        let watch = format!(
            "DO $$ DECLARE
    stop timestamptz := clock_timestamp() + interval '{time} ms';
    seen jsonb := '{{}}';
BEGIN
    WHILE clock_timestamp() < stop LOOP
        SELECT coalesce(seen || jsonb_object_agg(session, true), seen) INTO seen FROM ({sessions}) now;
        PERFORM pg_stat_clear_snapshot(), pg_sleep(0.001);
    END LOOP;
    PERFORM set_config('keyhole.seen', seen::text, false);
END $$;
SELECT jsonb_object_keys(current_setting('keyhole.seen')::jsonb);"
        );
        self.client.query(&watch).await?.iter().map(|row| parse_session(row)).collect()
    }

    async fn close_sessions(&mut self, role: &str) -> Result<(), Failure> {
        let close_sessions = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}';"
        );
        self.client.query(&close_sessions).await.map(drop)
    }

    async fn show(&mut self, marker: &str) -> Result<(), Failure> {
        // Otherwise the server would finish the query even without its client. Version 13 lacks the setting.
        let query = format!(
            "SELECT set_config(name, '1s', false) FROM pg_settings WHERE name = 'client_connection_check_interval';
SELECT pg_sleep({}), '{marker}';",
            PRESENCE_TIME.as_secs()
        );
        self.client.query_within(&query, 2 * PRESENCE_TIME).await.map(drop)
    }

    async fn marked_sessions(&mut self) -> Result<Vec<MarkedSession>, Failure> {
        let query = "SELECT extract(epoch FROM clock_timestamp() - query_start)::bigint, query FROM pg_stat_activity
WHERE usename = session_user AND state = 'active' AND query LIKE 'SELECT pg_sleep(%';";
        Ok(self
            .client
            .query(query)
            .await?
            .iter()
            .filter_map(|row| MarkedSession::from_row(row))
            .collect())
    }

    async fn old_login(&mut self, role: &str) -> Result<Option<OldLogin>, Failure> {
        // Only a superuser sees passwords and pg_hba.conf. After `rotator add`, the rotator may act as the old role.
        let query = format!(
            "BEGIN;
DO $$ DECLARE
    old pg_roles;
    state text := 'revoked';
BEGIN
    SELECT * INTO old FROM pg_roles WHERE rolname = '{role}' AND rolcanlogin AND coalesce(rolvaliduntil > now(), true);
    IF FOUND THEN
        state := CASE WHEN old.rolsuper OR old.rolcreaterole THEN 'administrator' ELSE 'ordinary' END;
    END IF;
    BEGIN
        IF old.rolsuper THEN
            SET LOCAL ROLE \"{role}\";
            SELECT CASE WHEN rolpassword IS NULL THEN 'revoked' WHEN {} THEN 'local' ELSE state END
            INTO state FROM pg_authid WHERE oid = old.oid;
        END IF;
    EXCEPTION WHEN insufficient_privilege THEN NULL;
    END;
    PERFORM set_config('keyhole.state', state, true);
END $$;
SHOW keyhole.state;
ROLLBACK;",
            has_local_login(role)
        );
        Ok(match self.client.query(&query).await?.concat().as_str() {
            "revoked" => None,
            "ordinary" => {
                Some(OldLogin::RevokedBy(format!("ALTER ROLE \"{role}\" NOLOGIN PASSWORD NULL")))
            }
            "local" => Some(OldLogin::RevokedBy(format!("ALTER ROLE \"{role}\" PASSWORD NULL"))),
            _ => Some(OldLogin::Administrator),
        })
    }

    fn value(settings: &Settings, login: &Login) -> String {
        let mut pairs = tls_options(settings);
        // JDBC refuses a service file with this key.
        if settings.hosts.len() > 1 && settings.format != Format::File {
            pairs.push(("target_session_attrs", "read-write"));
        }
        match settings.format {
            Format::File => with_login(
                &format!(
                    "[{}]\n{}",
                    settings.name,
                    connection_lines(settings, &settings.hosts, &pairs)
                ),
                login,
            ),
            Format::Url | Format::Json => {
                login.url("postgresql", &settings.hosts, settings, &pairs)
            }
        }
    }

    async fn log_in(
        settings: &Settings,
        address: &Address,
        login: &Login,
    ) -> Result<String, Failure> {
        let lines = Zeroizing::new(with_login(&own_connection_lines(settings, address), login));
        let (_client, rows) = start(address, &lines, TEST_QUERY).await?;
        Ok(rows.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn value(extra: serde_json::Value) -> String {
        let mut settings =
            json!({"name": "db", "roles": ["a", "b"], "admin": "/x"}).as_object().unwrap().clone();
        settings.extend(extra.as_object().unwrap().clone());
        let login = Login { user: "shop_a".into(), password: Zeroizing::new("x".into()) };
        Postgres::value(&Settings::read(settings).unwrap(), &login)
    }

    #[test]
    fn the_ca_of_the_rotator_does_not_reach_applications() {
        let with_ca = value(json!({"host": "db.example", "rotator-ca": "/ca"}));
        assert_eq!(with_ca, value(json!({"host": "db.example"})));
    }

    #[test]
    fn the_first_value_of_a_key_decides_whether_a_server_is_verified() {
        for (lines, expected) in [
            ("host=db\n", true),
            ("host=db\nsslmode=require\nsslmode=verify-full\n", true),
            ("hostaddr=192.0.2.1\nhost=localhost\n", true),
            ("sslmode=verify-ca\nhost=db\n", false),
            ("host=127.0.0.1\nhost=db\n", false),
            ("host=169.254.7.2\n", false),
        ] {
            assert_eq!(is_unverified(lines), expected, "{lines}");
        }
    }

    #[test]
    fn login_always_includes_the_port() {
        let expected = "[db]\nhost=db.example\nport=5432\nuser=shop_a\npassword=x\n";
        assert_eq!(value(json!({"host": "db.example"})), expected);
    }

    #[test]
    fn a_url_has_all_hosts_and_the_settings_for_tls_but_no_replica() {
        let extra = json!({"hosts": ["a", "b:1"], "replicas": ["c"], "format": "url", "sslmode": "verify-full", "sslrootcert": "/ca"});
        let query = "sslmode=verify-full&sslrootcert=/ca&target_session_attrs=read-write";
        assert_eq!(value(extra), format!("postgresql://shop_a:x@a,b:1/?{query}"));
    }
}
