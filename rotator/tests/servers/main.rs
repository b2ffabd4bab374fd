//! The built-in sources, on real servers.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test binary")]

mod client_names;
mod hosted;
mod redis_files;
mod server;
mod setup;
mod wrong_password;

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keyhole_rotator::contract::{
    CredentialList, EndAnswer, EndRequest, ListRequest, MakeRequest, MeetRequest, NewCredential,
    Presence, RunNumber, Settings, SourceRequest, TestRequest, UsedBy, UsedRequest,
};
use keyhole_rotator::source::{self, Error, SourcePaths};
use keyhole_secmem::SecretBytes;
use serde_json::json;

use crate::server::{KINDS, Kind, Server};

/// A secret's source on a test server.
struct Source {
    kind: Kind,
    settings: Settings,
}

fn run(number: u32) -> RunNumber {
    format!("1795623000-{number:016}").parse().unwrap()
}

impl Source {
    async fn call<A: SourceRequest>(&self, request: &A) -> Result<A::Answer, Error> {
        let paths = SourcePaths::new(
            "/nonexistent".into(),
            vec![env!("CARGO_BIN_EXE_keyhole-source").into()],
        );
        source::call(&paths, self.kind.source(), request).await
    }

    async fn make(&self, number: u32, keep: &[&str]) -> Result<NewCredential, Error> {
        let keep = keep.iter().map(|&id| id.to_owned()).collect();
        self.call(&MakeRequest {
            run: run(number),
            keep,
            known: vec![],
            now: false,
            check: false,
            settings: self.settings.clone(),
        })
        .await
    }

    async fn test(&self, id: &str, value: &[u8]) -> Result<(), Error> {
        let value = SecretBytes::copy_and_wipe(&mut value.to_vec()).unwrap();
        let request =
            TestRequest { now: false, id: id.into(), value, settings: self.settings.clone() };
        self.call(&request).await.map(drop)
    }

    async fn used(&self, id: &str, watch: u64) -> Result<UsedBy, Error> {
        self.call(&UsedRequest { id: id.into(), watch, settings: self.settings.clone() }).await
    }

    /// Returns the number of closed sessions.
    async fn end(&self, number: u32, id: &str, now: bool) -> Result<u64, Error> {
        self.end_with_answer(number, id, now).await.map(|ended| ended.closed)
    }

    async fn end_with_answer(&self, number: u32, id: &str, now: bool) -> Result<EndAnswer, Error> {
        let settings = self.settings.clone();
        self.call(&EndRequest { id: id.into(), run: run(number), now, check: false, settings })
            .await
    }

    async fn list(&self) -> CredentialList {
        let settings = self.settings.clone();
        self.call(&ListRequest {
            known: Vec::new(),
            try_wrong_password: false,
            may_save: false,
            settings,
        })
        .await
        .unwrap()
    }
}

/// The password in a value, to look for it in logs and errors.
fn password(value: &[u8]) -> String {
    let text = std::str::from_utf8(value).unwrap();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
    words.max_by_key(|word| word.len()).unwrap().to_owned()
}

/// All rules of the contract, one after another, because a server needs seconds to start.
async fn check_contract(kind: Kind) {
    let server = Server::start(kind);
    let source = Source { kind, settings: server.settings() };

    // A full cycle: the first role, the second, and the first again.
    let first = source.make(1, &[]).await.unwrap();
    assert_eq!(first.id, "a");
    source.test("a", first.value.as_slice()).await.unwrap();
    let second = source.make(2, &["a"]).await.unwrap();
    assert_eq!(second.id, "b");
    source.test("b", second.value.as_slice()).await.unwrap();
    assert!(server.accepts_login(first.value.as_slice()), "the old one works until its end");
    assert_eq!(source.end(2, "a", false).await.unwrap(), 0);
    assert!(!server.accepts_login(first.value.as_slice()));
    assert!(server.accepts_login(second.value.as_slice()));
    let third = source.make(3, &["b"]).await.unwrap();
    assert_eq!(third.id, "a");
    assert!(server.accepts_login(third.value.as_slice()));
    assert!(!server.accepts_login(first.value.as_slice()));

    // An older run changes nothing, neither the role of the newer run nor the other one.
    for error in [
        source.make(2, &["b"]).await.unwrap_err(),
        source.make(2, &["a"]).await.unwrap_err(),
        source.end(2, "a", true).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("is too old"), "{error}");
    }
    assert!(
        server.accepts_login(second.value.as_slice())
            && server.accepts_login(third.value.as_slice())
    );

    // All roles are in use.
    let error = source.make(4, &["a", "b"]).await.unwrap_err();
    assert!(error.is_none_free(), "{error}");

    // The rotator died before it delivered the third one, and asks again.
    let repeated = source.make(3, &["b"]).await.unwrap();
    assert_eq!(repeated.id, "a");
    assert!(server.accepts_login(repeated.value.as_slice()));
    assert!(!server.accepts_login(third.value.as_slice()), "nobody has this one");
    assert!(server.accepts_login(second.value.as_slice()));

    // A wrong password, and the login of another role.
    let wrong: String = password(repeated.value.as_slice()).chars().rev().collect();
    let text = String::from_utf8(repeated.value.as_slice().to_vec()).unwrap();
    let value = text.replace(&password(repeated.value.as_slice()), &wrong);
    let error = source.test("a", value.as_bytes()).await.unwrap_err().to_string();
    assert!(!error.contains(&wrong) && !error.contains('\n'), "{error}");
    eprintln!("wrong password: {error}");
    let error = source.test("b", repeated.value.as_slice()).await.unwrap_err().to_string();
    assert_eq!(error, "the value logs in as a, not as b");
    let error = source.end(4, "keyhole", false).await.unwrap_err().to_string();
    assert!(error.contains("keyhole is not one of the roles"), "{error}");

    // The server refuses the administrator.
    let refused = Source { kind, settings: server.settings_with("wrong-hunter2") };
    let error = refused.make(4, &["b"]).await.unwrap_err().to_string();
    assert!(error.contains("the login failed") && !error.contains("hunter2"), "{error}");

    check_usage_reports(&server, &source, &repeated).await;

    // A revocation closes sessions only with `now`. Both forms are idempotent.
    let mut sessions = [(); 2].map(|()| server.session(repeated.value.as_slice()));
    let mut other = server.session(second.value.as_slice());
    for _ in 0..2 {
        assert_eq!(source.end(5, "a", false).await.unwrap(), 0);
        assert!(sessions.iter_mut().all(|session| session.works()));
    }
    assert_eq!(source.end(5, "a", true).await.unwrap(), 2);
    assert!(!sessions.iter_mut().any(|session| session.works()));
    assert_eq!(source.end(5, "a", true).await.unwrap(), 0);
    assert!(other.works());

    // After a restore, the managers consider `a` active.
    let restored = source.make(6, &["a", "b"]).await.unwrap();
    assert_eq!(restored.id, "a");
    assert!(
        server.accepts_login(restored.value.as_slice())
            && server.accepts_login(second.value.as_slice())
    );

    // The same as a URL.
    let mut settings = server.settings();
    settings.insert("format".into(), "url".into());
    let url = Source { kind, settings };
    let made = url.make(7, &["b"]).await.unwrap();
    assert!(made.value.as_slice().windows(5).any(|part| part == b"://a:"));
    url.test("a", made.value.as_slice()).await.unwrap();

    let log = server.log();
    assert!(log.len() > 100, "the server logs");
    for made in [first, second, third, repeated, restored, made] {
        assert!(!log.contains(&password(made.value.as_slice())), "a password is in the log");
    }
    if kind == Kind::Postgres {
        let comment = server.as_root("SELECT shobj_description('a'::regrole, 'pg_authid')");
        assert_eq!(comment, format!("of the shop keyhole secret db keyhole run {}\n", run(7)));
    }
}

async fn check_usage_reports(server: &Server, source: &Source, made: &NewCredential) {
    assert_eq!(source.used("a", 0).await.unwrap().by, []);
    let session = server.session(made.value.as_slice());
    let [user] = <[_; 1]>::try_from(source.used("a", 0).await.unwrap().by).unwrap();
    // MariaDB has this name for all loopback addresses.
    let from = if source.kind == Kind::Mysql { "localhost" } else { "127.0.0.1" };
    assert_eq!((user.from.as_str(), user.logins), (from, 0));
    drop(session);
    let stop = AtomicBool::new(false);
    let logins = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                assert!(server.accepts_login(made.value.as_slice()));
                logins.fetch_add(1, Ordering::Relaxed);
                // The program logs in five times a second.
                std::thread::sleep(Duration::from_millis(200).saturating_sub(started.elapsed()));
            }
        });
        let used = tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(source.used("a", 3))
        });
        stop.store(true, Ordering::Relaxed);
        let by = used.unwrap().by;
        eprintln!("{:?}: {by:?} of {logins:?}", source.kind);
        assert!(by.iter().any(|user| user.logins > 0 && user.last.is_some()), "{by:?}");
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn postgresql_satisfies_the_contract() {
    check_contract(Kind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn mariadb_satisfies_the_contract() {
    check_contract(Kind::Mysql).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn redis_satisfies_the_contract() {
    check_contract(Kind::Redis).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn rotators_of_the_same_roles_see_each_other() {
    for kind in KINDS {
        let server = Server::start(kind);
        let source = Source { kind, settings: server.settings() };
        let mut other_roles = server.settings();
        other_roles.insert("roles".into(), json!(["x", "y"]));
        let meet = async |show, settings| {
            source.call(&MeetRequest { show, settings }).await.unwrap().present
        };
        let look = async {
            loop {
                if let [found] = meet(None, server.settings()).await[..] {
                    break (found, meet(None, other_roles).await);
                }
            }
        };
        let (found, of_other_roles) = tokio::select! {
            _ = meet(Some(Presence { process: u64::MAX, running_seconds: 100 }), server.settings()) => {
                panic!("{kind:?} has not shown the rotator")
            }
            seen = look => seen,
        };
        assert!(
            found.process == u64::MAX && (100..=120).contains(&found.running_seconds),
            "{found:?}"
        );
        assert_eq!(of_other_roles, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn no_server_changes_the_roles_of_another_secret() {
    for kind in KINDS {
        let server = Server::start(kind);
        let source = Source { kind, settings: server.settings() };
        let made = source.make(1, &[]).await.unwrap();
        let mut other = Source { kind, settings: server.settings() };
        other.settings.insert("name".into(), "other".into());
        for error in
            [other.make(2, &[]).await.unwrap_err(), other.end(2, "a", true).await.unwrap_err()]
        {
            assert!(error.to_string().contains("the role a belongs to the secret db"), "{error}");
        }
        assert!(server.accepts_login(made.value.as_slice()));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn mariadb_user_keeps_its_auth_plugin() {
    let server = Server::start(Kind::Mysql);
    server.as_root(
        "INSTALL SONAME 'auth_ed25519'; ALTER USER a IDENTIFIED VIA ed25519 USING PASSWORD('x') ACCOUNT LOCK",
    );
    let source = Source { kind: Kind::Mysql, settings: server.settings() };
    let made = source.make(1, &[]).await.unwrap();
    assert!(server.accepts_login(made.value.as_slice()));
    source.end(1, "a", false).await.unwrap();
    assert!(!server.accepts_login(made.value.as_slice()));
    assert_eq!(server.as_root("SELECT plugin FROM mysql.user WHERE user = 'a'"), "ed25519\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn a_server_without_tls_gets_no_password_if_tls_is_required() {
    for kind in KINDS {
        let server = Server::start(kind);
        let mut source = Source { kind, settings: server.settings() };
        source.settings.insert("sslmode".into(), "require".into());
        source.make(1, &[]).await.unwrap_err();
        source.settings.remove("sslmode");
        source.make(1, &[]).await.unwrap();
    }
}

/// Asks for a credential, and returns the error.
async fn error_at(kind: Kind, address: std::net::SocketAddr) -> String {
    let dir = tempfile::tempdir().unwrap();
    let admin = dir.path().join("admin");
    std::fs::write(&admin, kind.admin("hunter2")).unwrap();
    let settings = json!({
        "name": "db", "host": address.ip().to_string(), "port": address.port(), "roles": ["a", "b"], "admin": admin
    });
    let source = Source { kind, settings: settings.as_object().unwrap().clone() };
    let error = source.make(1, &[]).await.unwrap_err().to_string();
    eprintln!("{kind:?}: {error}");
    assert!(!error.contains("hunter2") && !error.contains('\n'), "{error}");
    error
}

#[tokio::test]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn a_server_that_is_down_is_reported() {
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for kind in KINDS {
        let error = error_at(kind, address).await;
        assert!(error.contains(&format!("at {address}: ")) && error.contains("onnect"), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs root, PostgreSQL, MariaDB and Redis"]
async fn silent_server_times_out() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let errors = KINDS.map(|kind| tokio::spawn(error_at(kind, address)));
    for error in errors {
        let error = error.await.unwrap();
        assert!(error.contains(&format!("at {address} did not answer within 12 s")), "{error}");
    }
}
