//! Whoever has a leaked password chooses the name of its session, and must not stay connected that way.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::server::{Kind, Server};
use crate::{Source, password};

/// Logs in as `a`, and exits when the server closes the session.
const PYMYSQL: &str = r#"import os, sys, pymysql
session = pymysql.connect(host=sys.argv[1], user="a", password=os.environ["PW"], program_name="Bücherei\t\nkeyhole-end\n")
print("connected", flush=True)
session._rfile.read()"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, MariaDB and PyMySQL"]
async fn a_mariadb_session_with_any_program_name_is_seen_and_closed() {
    let server = Server::start(Kind::Mysql);
    let source = Source { kind: Kind::Mysql, settings: server.settings() };
    let made = source.make(1, &[]).await.unwrap();
    let mut client = Command::new("/usr/bin/python3")
        .args(["-c", PYMYSQL, &server.host])
        .env("PW", password(made.value.as_slice()))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let said = BufReader::new(client.stdout.take().unwrap()).lines().next();
    assert_eq!(said.unwrap().unwrap(), "connected");

    let by = source.used("a", 1).await.unwrap().by;
    assert!(by.len() == 1 && by[0].program.contains("cherei"), "{by:?}");
    assert_eq!(source.end(2, "a", true).await.unwrap(), 1);
    client.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Redis"]
async fn a_redis_session_with_any_name_is_seen_and_closed() {
    let server = Server::start(Kind::Redis);
    let source = Source { kind: Kind::Redis, settings: server.settings() };
    for (run, name) in (1..).zip([r"a\nb", "(error)", "user=b"]) {
        let made = source.make(run, &["b"]).await.unwrap();
        let mut session = server.session(made.value.as_slice());
        assert_eq!(session.ask(&format!("CLIENT SETNAME {name}")), "+OK");
        assert_eq!(source.used("a", 0).await.unwrap().by[0].program, name);
        assert_eq!(source.end(run, "a", true).await.unwrap(), 1, "{name}");
        assert!(!session.works(), "{name}");
    }
}
