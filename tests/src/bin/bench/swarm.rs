//! Creates secrets in a Docker Swarm of one manager, to compare it with Keyhole.
//!
//! Invariant: as for Keyhole, each caller has one connection to a unix socket, and waits for one
//! answer before it sends the next request.

use std::path::Path;
use std::time::{Duration, Instant};

use keyhole_tests::engine::Docker;
use keyhole_tests::{TestEnv, free_address};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// 1,023 bytes `k` and one byte more, in Base64.
fn value() -> String {
    "a2tr".repeat(341) + "aw=="
}

/// Starts an engine and makes it a swarm. `None` if Docker is not installed.
pub(crate) fn start(test_env: &TestEnv) -> Option<Docker> {
    if !Path::new("/usr/sbin/dockerd").exists() {
        return None;
    }
    let engine = Docker::start(test_env);
    let address = free_address().to_string();
    engine.ok(["swarm", "init", "--listen-addr", &address, "--advertise-addr", &address]);
    Some(engine)
}

/// Creates secrets of 1 KiB until `limit` has passed. Returns the number of created secrets per
/// second. `prefix` begins the secrets' names.
pub(crate) async fn create(socket: &Path, callers: usize, prefix: &str, limit: Duration) -> f64 {
    let mut connections = Vec::new();
    for _ in 0..callers {
        connections.push(UnixStream::connect(socket).await.expect("the engine serves"));
    }
    let start = Instant::now();
    let callers: Vec<_> = connections
        .into_iter()
        .enumerate()
        .map(|(number, connection)| {
            tokio::spawn(caller(connection, format!("{prefix}-{number}"), start + limit))
        })
        .collect();
    let mut created = 0;
    for caller in callers {
        created += caller.await.expect("no panic");
    }
    f64::from(created) / start.elapsed().as_secs_f64()
}

async fn caller(connection: UnixStream, prefix: String, deadline: Instant) -> u32 {
    let mut connection = BufReader::new(connection);
    let value = value();
    let mut created = 0;
    while Instant::now() < deadline {
        let body = format!(r#"{{"Name":"{prefix}-{created}","Data":"{value}"}}"#);
        let request = format!(
            "POST /secrets/create HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        connection.write_all(request.as_bytes()).await.expect("the engine reads");
        let status = read_response(&mut connection).await;
        assert!(status.starts_with("HTTP/1.1 201"), "{status}");
        created += 1;
    }
    created
}

/// Reads one answer, and returns its first line.
pub(crate) async fn read_response(connection: &mut BufReader<impl AsyncRead + Unpin>) -> String {
    let mut status = String::new();
    let mut length = 0;
    connection.read_line(&mut status).await.expect("the engine answers");
    loop {
        let mut line = String::new();
        connection.read_line(&mut line).await.expect("the engine answers");
        if let Some(number) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = number.trim().parse().expect("a number");
        }
        if line.trim().is_empty() {
            break;
        }
    }
    connection.read_exact(&mut vec![0; length]).await.expect("the engine answers");
    status
}
