//! A wrong password must fail, and must lock nobody out.

use keyhole_rotator::contract::ListRequest;

use crate::Source;
use crate::server::{KINDS, Kind, Server};

async fn is_unprotected(source: &Source) -> bool {
    let request = ListRequest {
        known: Vec::new(),
        try_wrong_password: true,
        may_save: false,
        settings: source.settings.clone(),
    };
    source.call(&request).await.unwrap().unprotected.is_some()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn a_wrong_password_locks_neither_the_current_role_nor_the_next() {
    for kind in KINDS {
        let options: &[&str] =
            if matches!(kind, Kind::Mysql) { &["--max-password-errors=1"] } else { &[] };
        let server = Server::start_with(kind, options);
        let source = Source { kind, settings: server.settings() };
        let current = source.make(1, &[]).await.unwrap();
        assert!(!is_unprotected(&source).await);
        let next = source.make(2, &["a"]).await.unwrap();
        assert!(!is_unprotected(&source).await);
        assert!([current, next].iter().all(|made| server.accepts_login(made.value.as_slice())));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and PostgreSQL"]
async fn trust_is_found_unless_the_login_test_is_off() {
    let server = Server::start(Kind::Postgres);
    let rules = server.dir.path().join("server/data/pg_hba.conf");
    std::fs::write(rules, "local all all trust\nhost all all all trust\n").unwrap();
    server.as_root("SELECT pg_reload_conf()");
    let mut source = Source { kind: server.kind, settings: server.settings() };
    assert!(is_unprotected(&source).await);
    source.settings.insert("login-test".into(), false.into());
    assert!(!is_unprotected(&source).await);
}
