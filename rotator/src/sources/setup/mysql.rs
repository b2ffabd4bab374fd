//! The administrator's SQL for MySQL and MariaDB. One script serves both, and detects the server.
//!
//! These servers have no `CREATE USER … LIKE`, so a procedure collects statements and runs them. They cannot
//! change users in a transaction either, so after a failure it drops what it has created.
//!
//! Invariant: it needs only the privileges that RDS, Cloud SQL and Azure give their administrators.

use super::{Setup, SetupMode, alternating_role_names, sha_crypt};
use crate::sources::failure::Failure;
use crate::sources::login::Password;
use crate::sources::mysql::CREATE_TABLES;

const SALT_BYTES: usize = 20;

/// Not `ALL ON keyhole.*`, which in MariaDB includes privileges that no hosted administrator has.
const ROTATOR_PRIVILEGES: [&str; 5] = [
    "CREATE USER ON *.*",
    "PROCESS ON *.*",
    "SELECT ON mysql.*",
    "SELECT ON performance_schema.*",
    "SELECT, INSERT, DELETE, CREATE, CREATE TEMPORARY TABLES ON keyhole.*",
];

pub(super) fn sql(setup: &Setup) -> Result<String, Failure> {
    let Setup { settings, like, rotator, .. } = setup;
    let secret = &settings.name;
    let [first, second] = alternating_role_names(like);
    let [native, sha2] = identified_clauses(&setup.password)?;
    let unknown = Password::random()?;
    let [unknown_native, unknown_sha2] = identified_clauses(&unknown)?;
    let unknown_ed25519 = unknown.ed25519()?;
    let privileges = copy_privileges(like);
    let (if_old_user_missing, lock_old_user) = match (setup.mode, &settings.dbname) {
        (SetupMode::Unattended, Some(dbname)) => (grant_database(dbname), String::new()),
        (SetupMode::RevokeLogin, _) => (refuse_missing(like), lock(like)),
        _ => (refuse_missing(like), String::new()),
    };
    let names = format!("'{first}', '{second}', '{rotator}'");
    let grants =
        ROTATOR_PRIVILEGES.map(|privilege| format!(r#"("GRANT {privilege} TO '{rotator}'")"#));
    let grants = grants.join(",\n    ");
    Ok(format!(
        r#"-- The users for Keyhole's secret {secret}.
SET SESSION sql_mode = '', autocommit = 1, group_concat_max_len = 1000000;
SET @mariadb = VERSION() LIKE '%MariaDB%';
-- Nobody knows this password.
SET @native = "{unknown_native}";
SET @locked = IF(@mariadb, @native, "{unknown_sha2}");
-- Only Keyhole has the rotator's password.
SET @login = IF(@mariadb, "{native}",
    "{sha2}");
SET @had_users = (SELECT COALESCE(GROUP_CONCAT(User), '') FROM mysql.user WHERE User IN ({names}));
SET @had_database = EXISTS (SELECT 1 FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = 'keyhole');
-- "Access denied" for the database or the procedure means that you lack CREATE, ALTER ROUTINE or CREATE ROUTINE.
CREATE DATABASE IF NOT EXISTS keyhole;
USE keyhole;
DROP PROCEDURE IF EXISTS set_up;
DELIMITER //
CREATE PROCEDURE set_up() SQL SECURITY INVOKER BEGIN
{undo}
SET @statement = 'CREATE TEMPORARY TABLES';
CREATE TEMPORARY TABLE step (number SERIAL PRIMARY KEY, statement TEXT CHARACTER SET utf8mb4);
SET @statement = NULL;
{CREATE_TABLES}
-- These two alternate. They get the hosts and rights of {like}.
CREATE TEMPORARY TABLE pair (name VARCHAR(80) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY);
INSERT INTO pair VALUES ('{first}'), ('{second}');
INSERT INTO step (statement) SELECT CONCAT('CREATE USER IF NOT EXISTS ', QUOTE(name), '@', QUOTE(Host), ' ',
    CASE plugin WHEN 'mysql_native_password' THEN @native WHEN 'ed25519' THEN "IDENTIFIED WITH ed25519 AS '{unknown_ed25519}'" ELSE @locked END,
    CASE ssl_type WHEN 'ANY' THEN ' REQUIRE SSL' WHEN 'X509' THEN ' REQUIRE X509' ELSE '' END,
    ' WITH MAX_USER_CONNECTIONS ', max_user_connections, ' ACCOUNT LOCK') FROM pair, mysql.user WHERE User = '{like}';
{privileges}
-- The rotator changes their passwords.
INSERT INTO step (statement) VALUES
    (CONCAT("CREATE USER IF NOT EXISTS '{rotator}' ", @login)),
    {grants},
    (CONCAT("ALTER USER '{rotator}' ", @login, ' PASSWORD EXPIRE NEVER'));
{lock_old_user}IF NOT EXISTS (SELECT 1 FROM mysql.user WHERE User = '{like}') THEN
    {if_old_user_missing}
END IF;
IF EXISTS (SELECT 1 FROM mysql.user WHERE User IN ({names})
    AND User NOT IN (SELECT role FROM keyhole.owner WHERE secret = '{secret}')) THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{like}_a, _b or _rotator exists, and Keyhole has not created it for this secret';
END IF;
IF @mariadb THEN
    SET @is_special = EXISTS (SELECT 1 FROM mysql.roles_mapping WHERE User = '{like}');
ELSE
    SET @is_special = EXISTS (SELECT 1 FROM mysql.role_edges WHERE TO_USER = '{like}')
        OR EXISTS (SELECT 1 FROM mysql.user WHERE User = '{like}' AND User_attributes LIKE '%Restrictions%');
END IF;
IF @is_special OR EXISTS (SELECT 1 FROM mysql.user WHERE User = '{like}' AND ssl_type = 'SPECIFIED') THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{like} has roles, partial revokes or a fixed certificate: create the users by hand';
END IF;
REPLACE INTO keyhole.owner VALUES ('{first}', '{secret}'), ('{second}', '{secret}'), ('{rotator}', '{secret}');
WHILE EXISTS (SELECT 1 FROM step) DO
    SET @statement = (SELECT statement FROM step ORDER BY number LIMIT 1);
    DELETE FROM step ORDER BY number LIMIT 1;
    PREPARE next_step FROM @statement;
    EXECUTE next_step;
END WHILE;
-- The administrators of RDS and Azure do not have this privilege.
SET @privilege = IF(@mariadb, 'CONNECTION ADMIN', 'CONNECTION_ADMIN');
BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
        SELECT CONCAT('rotations will work, but without ', @privilege, ', rotate --now cannot close open sessions') AS warning;
    SET @statement = CONCAT('GRANT ', @privilege, " ON *.* TO '{rotator}'");
    PREPARE next_step FROM @statement;
    EXECUTE next_step;
END;
END//
DELIMITER ;
CALL set_up();
DROP PROCEDURE set_up;
"#,
        undo = undo_on_failure(&names),
    ))
}

/// A handler that drops what is new. If a privilege is missing, it names the statement, because the
/// server says only "Access denied".
fn undo_on_failure(names: &str) -> String {
    format!(
        "DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN
    GET DIAGNOSTICS @conditions = NUMBER;
    GET DIAGNOSTICS CONDITION @conditions @error = MYSQL_ERRNO;
    SET @undo = (SELECT CONCAT('DROP USER ', GROUP_CONCAT(QUOTE(User), '@', QUOTE(Host))) FROM mysql.user
        WHERE User IN ({names}) AND NOT FIND_IN_SET(User, @had_users));
    IF @undo IS NOT NULL THEN
        PREPARE undo_step FROM @undo;
        EXECUTE undo_step;
    END IF;
    IF @had_database THEN
        DELETE FROM keyhole.owner WHERE role IN ({names}) AND NOT FIND_IN_SET(role, @had_users);
    ELSE
        DROP DATABASE keyhole;
    END IF;
    IF @error IN (1044, 1045, 1142, 1143, 1227, 1370, 1410, 1698) AND @statement IS NOT NULL THEN
        SET @message = LEFT(CONCAT('you lack the privilege for: ',
            SUBSTRING_INDEX(SUBSTRING_INDEX(@statement, ' TO ', 1), ' IDENTIFIED ', 1)), 128);
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = @message;
    END IF;
    RESIGNAL;
END;"
    )
}

/// The clauses that give a user this password, with the default plugin of MariaDB and of MySQL.
fn identified_clauses(password: &Password) -> Result<[String; 2], Failure> {
    let random = Password::random()?;
    let salt = &random.as_str()[..SALT_BYTES];
    let hash = sha_crypt::hash(password.as_str().as_bytes(), salt.as_bytes());
    Ok([
        format!("IDENTIFIED WITH mysql_native_password AS '{}'", password.native()),
        format!("IDENTIFIED WITH caching_sha2_password AS '$A$005${salt}{hash}'"),
    ])
}

fn copy_privileges(like: &str) -> String {
    let quoted = |column: &str| format!("'`', REPLACE({column}, '`', '``'), '`'");
    let [schema, table, column] = ["TABLE_SCHEMA", "TABLE_NAME", "COLUMN_NAME"].map(quoted);
    let mut sql = String::new();
    for (level, object) in [
        ("USER", "' ON *.*'".to_owned()),
        ("SCHEMA", format!("' ON ', {schema}, '.*'")),
        ("TABLE", format!("' ON ', {schema}, '.', {table}")),
        ("COLUMN", format!("' (', {column}, ') ON ', {schema}, '.', {table}")),
    ] {
        sql += &format!(
            r#"INSERT INTO step (statement) SELECT CONCAT('GRANT ', PRIVILEGE_TYPE, {object},
    ' TO ', QUOTE(name), '@', SUBSTRING_INDEX(GRANTEE, '@', -1), IF(IS_GRANTABLE = 'YES', ' WITH GRANT OPTION', ''))
    FROM pair, information_schema.{level}_PRIVILEGES WHERE SUBSTRING_INDEX(GRANTEE, '@', 1) = CAST("'{like}'" AS BINARY);
"#
        );
    }
    let [schema, routine] = ["Db", "Routine_name"].map(quoted);
    sql + &format!(
        "INSERT INTO step (statement) SELECT CONCAT('GRANT ', REPLACE(Proc_priv, 'Grant', 'GRANT OPTION'), ' ON ', Routine_type, ' ',
    {schema}, '.', {routine}, ' TO ', QUOTE(name), '@', QUOTE(Host))
    FROM pair, mysql.procs_priv WHERE User = '{like}' AND Proc_priv <> '';"
    )
}

fn refuse_missing(like: &str) -> String {
    format!(
        "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'there is no user {like}: create it with the rights of the programs';"
    )
}

/// The privileges that the official images grant to their user. In a grant, `_` is a wildcard.
fn grant_database(dbname: &str) -> String {
    let pattern = dbname.replace('_', r"\\_");
    format!(
        "INSERT INTO step (statement) SELECT CONCAT('CREATE USER IF NOT EXISTS ', QUOTE(name), ' ', @locked, ' ACCOUNT LOCK') FROM pair;
    INSERT INTO step (statement) SELECT CONCAT('GRANT ALL ON `{pattern}`.* TO ', QUOTE(name)) FROM pair;"
    )
}

fn lock(like: &str) -> String {
    format!(
        "-- A password that never changes would undo the rotation. So {like} is locked, unless it is logged in or an administrator.
INSERT INTO step (statement) SELECT CONCAT('ALTER USER ', QUOTE(User), '@', QUOTE(Host), ' ACCOUNT LOCK') FROM mysql.user
    WHERE User = '{like}' AND Super_priv = 'N' AND Create_user_priv = 'N'
    AND NOT EXISTS (SELECT 1 FROM information_schema.PROCESSLIST AS open WHERE open.USER = '{like}');
"
    )
}
