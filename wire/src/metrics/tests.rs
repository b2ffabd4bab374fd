//! Tests the endpoints over real connections.

use std::io::ErrorKind;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

struct FixedReport(Result<(), &'static str>);

impl DaemonReport for FixedReport {
    fn collect_metrics(&self, page: &mut MetricsPage) {
        page.counter("things", "Things", 7);
        page.gauges("peers", "Peers", "peer", [("2", 0.5), ("3", f64::INFINITY), ("4", -1.0)]);
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        std::future::ready(self.0.map_err(str::to_owned)).boxed()
    }
}

async fn connect(address: &str) -> TcpStream {
    loop {
        match TcpStream::connect(address).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                sleep(RETRY_DELAY / 100).await
            }
            connected => return connected.unwrap(),
        }
    }
}

async fn send(address: &str, request: &str) -> String {
    let mut connection = connect(address).await;
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // A server that refuses a request may close the connection before it has read everything.
    let _reset = connection.read_to_end(&mut response).await;
    String::from_utf8(response).unwrap()
}

async fn get_page(address: &str, path: &str) -> String {
    send(address, &format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")).await
}

async fn bind_any_port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

#[tokio::test]
async fn bind_is_retried_until_the_address_is_free() {
    let (taken, address) = bind_any_port().await;
    let server = MetricsServer::start(Some(address.clone()));
    // The first attempt fails, because the address is still taken.
    sleep(Duration::from_millis(50)).await;
    drop(taken);
    let response = get_page(&address, "/readyz").await;
    assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("starting"), "{response}");
    server.set_report(FixedReport(Err("not\nyet")));
    let response = get_page(&address, "/readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 503 ") && response.ends_with("\r\n\r\nnot yet\n"),
        "{response}"
    );
    server.set_report(FixedReport(Ok(())));
    let response = get_page(&address, "/readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.ends_with("\r\n\r\nok\n"),
        "{response}"
    );
    assert!(get_page(&address, "/healthz").await.ends_with("\r\n\r\nok\n"));
    let response = get_page(&address, "/metrics").await;
    assert!(response.contains("text/plain; version=0.0.4"), "{response}");
    let samples: Vec<_> = response.lines().filter(|line| line.starts_with("keyhole_")).collect();
    let expected = [
        concat!("keyhole_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1"),
        "keyhole_things_total 7",
        "keyhole_peers{peer=\"2\"} 0.5",
        "keyhole_peers{peer=\"3\"} +Inf",
        "keyhole_peers{peer=\"4\"} -1",
    ];
    assert_eq!(samples, expected);
}

#[tokio::test]
async fn unauthenticated_callers_can_only_read_and_cannot_block_others() {
    let (taken, address) = bind_any_port().await;
    drop(taken);
    let server = MetricsServer::start(Some(address.clone()));
    server.set_report(FixedReport(Ok(())));
    assert!(get_page(&address, "/secrets").await.starts_with("HTTP/1.1 404 "));
    let post = "POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx";
    assert!(send(&address, post).await.starts_with("HTTP/1.1 405 "));
    let long = format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(2 * MAX_REQUEST_BYTES));
    assert!(!send(&address, &long).await.contains("keyhole_"));
    let mut silent = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        silent.push(connect(&address).await);
    }
    let response = timeout(4 * CONNECTION_TIMEOUT, get_page(&address, "/healthz")).await.unwrap();
    assert!(response.ends_with("\r\n\r\nok\n"), "{response}");
}
