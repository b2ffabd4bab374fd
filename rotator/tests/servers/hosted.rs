//! The SQL of `rotator add`, run by an administrator who is no superuser. `scripts/long/rotations` does the
//! same with MySQL and the newest PostgreSQL.

use keyhole_domain::rotator::MAY_STILL_ACCEPT;
use keyhole_rotator::contract::{MakeRequest, NewCredential};
use keyhole_rotator::sources::setup::SetupMode;

use crate::server::{Kind, Server};
use crate::setup::plan;
use crate::{Source, run};

/// What the manual of RDS lists for the master user of MariaDB.
const HOSTED_PRIVILEGES: &str = "SELECT, INSERT, UPDATE, DELETE, CREATE, DROP, RELOAD, PROCESS, \
    REFERENCES, INDEX, ALTER, SHOW DATABASES, CREATE TEMPORARY TABLES, LOCK TABLES, EXECUTE, \
    REPLICATION CLIENT, CREATE VIEW, SHOW VIEW, CREATE ROUTINE, ALTER ROUTINE, CREATE USER, EVENT, \
    TRIGGER, REPLICATION SLAVE";

/// Lets `admin` run the SQL twice, and returns the source with its first credential, and the SQL's output.
async fn set_up_and_rotate(server: &Server) -> (Source, NewCredential, String) {
    let (source, sql) = plan(server, "shop", SetupMode::RevokeLogin);
    server.as_account("admin", &sql).unwrap();
    let said = server.as_account("admin", &sql).unwrap();
    let listed = source.list().await;
    assert!(listed.problems.is_empty() && listed.reminders.is_empty(), "{listed:?}");
    let made = source.make(1, &[]).await.unwrap();
    assert!(server.accepts_login(made.value.as_slice()));
    (source, made, said)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and PostgreSQL"]
async fn postgresql_needs_only_createrole() {
    let server = Server::start(Kind::Postgres);
    server.as_root("CREATE ROLE admin LOGIN CREATEROLE; CREATE ROLE boss SUPERUSER");
    server.as_account("admin", "CREATE ROLE shop LOGIN; GRANT shop TO admin").unwrap();
    let roles = || server.as_root("SELECT * FROM pg_authid");
    let before = roles();
    let refusal = |like| server.as_account("admin", &plan(&server, like, SetupMode::KeepLogin).1);
    assert!(refusal("boss").unwrap_err().to_lowercase().contains("superuser"));
    server.as_root("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC; GRANT CONNECT ON DATABASE postgres TO admin, shop");
    server.as_account("admin", "CREATE ROLE other; GRANT other TO admin").unwrap();
    assert!(refusal("other").unwrap_err().contains("may not grant CONNECT"));
    server.as_root("DROP ROLE other");
    assert_eq!(roles(), before);

    let (source, made, _) = set_up_and_rotate(&server).await;
    // Before PostgreSQL 16, CREATEROLE is enough to grant these.
    server.as_root("REVOKE pg_read_all_stats, pg_signal_backend FROM shop_rotator");
    let mut session = server.session(made.value.as_slice());
    assert_eq!(source.used("shop_a", 0).await.unwrap().by.len(), 1);
    assert_eq!(source.end(2, "shop_a", true).await.unwrap(), 1);
    assert!(!session.works());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and MariaDB"]
async fn mariadb_needs_only_the_privileges_of_rds() {
    let server = Server::start(Kind::Mysql);
    server.as_root(&format!(
        "CREATE USER admin; GRANT {HOSTED_PRIVILEGES} ON *.* TO admin WITH GRANT OPTION;
        CREATE USER shop; GRANT SELECT ON shop.* TO shop; GRANT FILE ON *.* TO shop"
    ));
    let state = || {
        server.as_root("SELECT * FROM mysql.global_priv; SELECT * FROM mysql.db; SHOW DATABASES")
    };
    let before = state();
    let error = server.as_account("admin", &plan(&server, "shop", SetupMode::RevokeLogin).1);
    assert!(error.as_ref().unwrap_err().contains("privilege for: GRANT FILE ON *.*"), "{error:?}");
    assert_eq!(state(), before);

    server.as_root("REVOKE FILE ON *.* FROM shop");
    let (source, made, said) = set_up_and_rotate(&server).await;
    assert!(said.contains("without CONNECTION ADMIN"), "{said}");
    let mut session = server.session(made.value.as_slice());
    assert_eq!(source.used("shop_a", 1).await.unwrap().by.len(), 1);
    let error = source.end(2, "shop_a", true).await.unwrap_err().to_string();
    assert!(error.contains("needs CONNECTION ADMIN"), "{error}");
    assert!(session.works() && !server.accepts_login(made.value.as_slice()));

    // The next rotation takes this role again, with its session.
    let (keep, settings) = (vec!["shop_b".to_owned()], source.settings.clone());
    let urgent =
        MakeRequest { run: run(3), keep, known: Vec::new(), now: true, check: false, settings };
    let again = source.call(&urgent).await.unwrap();
    assert!(again.id == "shop_a" && session.works());
    assert!(again.warnings.concat().starts_with(MAY_STILL_ACCEPT), "{again:?}");
}
