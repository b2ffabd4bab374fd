//! How long the pages of `keyhole ui` take in the large clusters of parts d and f.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use keyhole_tests::{Cluster, Daemon};

use crate::figure::{Aim, Figure};
use crate::resources::timed;

/// The slowest of these pages, from the request until its data is there.
pub(crate) fn measure(part: char, cluster: &Cluster, paths: &[&str]) -> Figure {
    let mut ui = Daemon::start(cluster.test_env(), "ui", cluster.command(["ui"]));
    let line = ui.wait_for_word("http");
    let (host, rest) =
        line.split_once("http://").and_then(|(_, url)| url.split_once("/#")).expect("an address");
    let token = rest.split(' ').next().unwrap_or_default();
    let load = |path: &str| {
        let mut connection = TcpStream::connect(host).expect("it listens");
        write!(
            connection,
            "GET /live{path} HTTP/1.0\r\nHost: {host}\r\nX-Keyhole-Token: {token}\r\n\r\n"
        )
        .expect("it reads");
        let mut lines = BufReader::new(connection).lines().map_while(Result::ok);
        let page = lines.find(|line| line.starts_with('{')).expect("a page");
        assert!(!page.contains("failure"), "{page}");
    };
    let slowest = paths.iter().map(|path| timed(|| load(path))).fold(0.0, f64::max);
    Figure::new(part, format!("slowest of the pages {}", paths.join(" ")), slowest * 1e3, "ms")
        .aim(Aim::AtMost(1000.0))
}
