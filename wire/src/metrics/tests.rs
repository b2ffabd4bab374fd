//! Tests the endpoints over real connections.

use std::io::ErrorKind;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

struct Fixed(Result<(), &'static str>);

impl DaemonReport for Fixed {
    fn measure(&self, page: &mut MetricsPage) {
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

async fn ask(address: &str, request: &str) -> String {
    let mut connection = connect(address).await;
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // A server that refuses a request may close the connection before it has read everything.
    let _reset = connection.read_to_end(&mut answer).await;
    String::from_utf8(answer).unwrap()
}

async fn get_page(address: &str, path: &str) -> String {
    ask(address, &format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")).await
}

async fn free() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

#[tokio::test]
async fn a_taken_address_is_served_as_soon_as_it_is_free() {
    let (taken, address) = free().await;
    let pages = MetricsServer::start(Some(address.clone()));
    // The first attempt fails, because the address is still taken.
    sleep(Duration::from_millis(50)).await;
    drop(taken);
    let answer = get_page(&address, "/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("starting"), "{answer}");
    pages.report(Fixed(Err("not\nyet")));
    let answer = get_page(&address, "/readyz").await;
    assert!(
        answer.starts_with("HTTP/1.1 503 ") && answer.ends_with("\r\n\r\nnot yet\n"),
        "{answer}"
    );
    pages.report(Fixed(Ok(())));
    let answer = get_page(&address, "/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("\r\n\r\nok\n"), "{answer}");
    assert!(get_page(&address, "/healthz").await.ends_with("\r\n\r\nok\n"));
    let answer = get_page(&address, "/metrics").await;
    assert!(answer.contains("text/plain; version=0.0.4"), "{answer}");
    let samples: Vec<_> = answer.lines().filter(|line| line.starts_with("keyhole_")).collect();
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
async fn strangers_can_only_read_and_cannot_keep_others_out() {
    let (taken, address) = free().await;
    drop(taken);
    let pages = MetricsServer::start(Some(address.clone()));
    pages.report(Fixed(Ok(())));
    assert!(get_page(&address, "/secrets").await.starts_with("HTTP/1.1 404 "));
    let post = "POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx";
    assert!(ask(&address, post).await.starts_with("HTTP/1.1 405 "));
    let long = format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(2 * MAX_REQUEST));
    assert!(!ask(&address, &long).await.contains("keyhole_"));
    let mut silent = Vec::new();
    for _ in 0..CONNECTIONS {
        silent.push(connect(&address).await);
    }
    let answer = timeout(4 * CONNECTION_TIMEOUT, get_page(&address, "/healthz")).await.unwrap();
    assert!(answer.ends_with("\r\n\r\nok\n"), "{answer}");
}
