//! The SQL of `rotator add`, and servers with non-default settings.

use std::fs;

use keyhole_rotator::sources::setup::{Dialect, Setup, SetupMode};
use serde_json::json;

use crate::Source;
use crate::server::{Kind, Server};

/// Runs the SQL for roles like `like`, and returns their source.
fn set_up(server: &Server, like: &str, mode: SetupMode) -> Source {
    let (source, sql) = plan(server, like, mode);
    server.as_root(&sql);
    source
}

/// The source for roles like `like`, and the SQL that creates them.
pub(crate) fn plan(server: &Server, like: &str, mode: SetupMode) -> (Source, String) {
    let mut settings = server.settings_with("replaced");
    settings.insert("roles".into(), json!([format!("{like}_a"), format!("{like}_b")]));
    settings.insert("old-role".into(), like.into());
    let dialect = if server.kind == Kind::Postgres { Dialect::Postgres } else { Dialect::Mysql };
    let setup = Setup::new(dialect, mode, settings.clone(), like).unwrap();
    let login = setup.login().unwrap();
    fs::write(settings["admin"].as_str().unwrap(), login.as_slice()).unwrap();
    let sql = setup.sql().unwrap();
    assert!(!sql.contains(&crate::password(login.as_slice())));
    (Source { kind: server.kind, settings }, sql)
}

async fn reminder(source: &Source) -> String {
    source.list().await.reminders.concat()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and PostgreSQL"]
async fn a_superuser_loses_only_its_password_and_only_if_it_can_log_in_without() {
    let server = Server::start(Kind::Postgres);
    server.as_root(
        "ALTER ROLE postgres PASSWORD 'old'; CREATE ROLE boss SUPERUSER LOGIN PASSWORD 'old'",
    );
    let kept = set_up(&server, "postgres", SetupMode::KeepLogin);
    assert!(reminder(&kept).await.ends_with(r#"run ALTER ROLE "postgres" PASSWORD NULL"#));
    assert_eq!(reminder(&set_up(&server, "postgres", SetupMode::RevokeLogin)).await, "");

    let rules = server.dir.path().join("server/data/pg_hba.conf");
    fs::write(
        &rules,
        format!("local all boss scram-sha-256\n{}", fs::read_to_string(&rules).unwrap()),
    )
    .unwrap();
    let boss = set_up(&server, "boss", SetupMode::RevokeLogin);
    assert!(reminder(&boss).await.contains("a password that only administrators know"));
    let superusers =
        "SELECT rolname, rolcanlogin, rolpassword IS NULL FROM pg_authid WHERE rolsuper ORDER BY 1";
    assert_eq!(server.as_root(superusers), "boss|t|f\npostgres|t|t\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and MariaDB"]
async fn mariadb_users_inherit_privileges_and_their_triggers_survive_revocation() {
    let server = Server::start(Kind::Mysql);
    server.as_root(
        r"CREATE DATABASE my_shop; USE my_shop; CREATE TABLE t (n INT); CREATE PROCEDURE p() DO 1;
        CREATE USER wp IDENTIFIED BY 'old', wp@'10.%' IDENTIFIED BY 'old'; GRANT ALL ON `my\_shop`.* TO wp;
        GRANT RELOAD ON *.* TO wp; GRANT SELECT (n), DELETE ON t TO wp@'10.%'; GRANT EXECUTE ON PROCEDURE p TO wp@'10.%';",
    );
    let kept = set_up(&server, "wp", SetupMode::KeepLogin);
    assert!(reminder(&kept).await.ends_with("ACCOUNT LOCK"));
    let source = set_up(&server, "wp", SetupMode::RevokeLogin);
    assert_eq!(reminder(&source).await, "");
    let rights = |user: &str| {
        let grants =
            server.as_root(&format!("SHOW GRANTS FOR {user}; SHOW GRANTS FOR {user}@'10.%'"));
        Vec::from_iter(grants.lines().map(|line| line.split(" TO ").next().unwrap().to_owned()))
    };
    assert_eq!(rights("wp_b"), rights("wp"));

    let made = source.make(1, &[]).await.unwrap();
    assert!(server.accepts_login(made.value.as_slice()));
    server.as_root("USE my_shop; CREATE DEFINER = wp_a TRIGGER twice BEFORE INSERT ON t FOR EACH ROW SET NEW.n = 2 * NEW.n");
    source.end(2, "wp_a", false).await.unwrap();
    assert_eq!(server.as_root("USE my_shop; INSERT INTO t VALUES (4); SELECT n FROM t"), "8\n");
    assert!(
        reminder(&set_up(&server, "root", SetupMode::RevokeLogin))
            .await
            .contains("only administrators")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL and MariaDB"]
async fn the_rotator_has_its_own_address_and_ignores_the_servers_timeouts() {
    for (kind, settings) in [
        (
            Kind::Postgres,
            "ALTER ROLE keyhole SET statement_timeout = 700; ALTER ROLE keyhole SET default_transaction_read_only = on",
        ),
        (Kind::Mysql, "SET GLOBAL max_statement_time = 0.7, sql_mode = 'ORACLE', autocommit = 0"),
    ] {
        let server = Server::start(kind);
        server.as_root(settings);
        let mut source = Source { kind, settings: server.settings() };
        source.settings.insert("rotator-host".into(), server.host.as_str().into());
        source.settings.insert("host".into(), "db.invalid".into());
        let made = source.make(1, &[]).await.unwrap();
        assert!(String::from_utf8_lossy(made.value.as_slice()).contains("host=db.invalid\n"));
        source.test("a", made.value.as_slice()).await.unwrap();
        source.used("a", 2).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Redis"]
async fn a_section_has_to_list_every_server_of_a_redis_cluster() {
    let [first, second] =
        [(); 2].map(|()| Server::start_with(Kind::Redis, &["--cluster-enabled", "yes"]));
    let problems = async |hosts: &str| {
        let mut settings = first.settings();
        settings.insert("host".into(), hosts.into());
        Source { kind: Kind::Redis, settings }.list().await.problems.concat()
    };
    assert!(problems(&first.host).await.contains("+cluster|nodes"));
    for server in [&first, &second] {
        server.as_root(&format!(
            "ACL SETUSER keyhole +cluster|nodes\nCONFIG SET cluster-announce-ip {}",
            server.host
        ));
    }
    first.as_root(&format!("CLUSTER MEET {} 6379", second.host));
    while [&first, &second]
        .iter()
        .any(|server| server.as_root("CLUSTER NODES").contains("handshake"))
    {}
    assert!(problems(&first.host).await.contains(&format!("add {}:6379", second.host)));
    assert_eq!(problems(&format!("{},{}", first.host, second.host)).await, "");
}
