//! How long the pages of `keyhole ui` take in the large clusters of parts d and f.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Instant;

use keyhole_tests::{Cluster, Daemon};

use crate::figure::{Aim, Figure, median};

const SAMPLES: usize = 11;

/// The times from the request of a page.
struct LoadMillis {
    rows: f64,
    /// With the states from the nodes.
    complete: f64,
}

/// The median times of each page, and of the slowest one.
pub(crate) fn measure(part: char, cluster: &Cluster, paths: &[&str]) -> Figure {
    let mut medians = Vec::new();
    for path in paths {
        let samples = (0..SAMPLES).map(|_| load(cluster, path));
        let (rows, complete): (Vec<_>, Vec<_>) =
            samples.map(|millis| (millis.rows, millis.complete)).unzip();
        medians.push(LoadMillis { rows: median(&rows), complete: median(&complete) });
    }
    let slowest = medians.iter().map(|millis| millis.complete).fold(0.0, f64::max);
    let mut figure = Figure::new(part, "slowest page of the web UI, median", slowest, "ms");
    for (path, millis) in paths.iter().zip(medians) {
        figure = figure.with(&format!("{path} rows"), millis.rows).with(path, millis.complete);
    }
    figure.aim(Aim::AtMost(1000.0))
}

/// Each call starts its own `keyhole ui`, so that nothing is cached.
fn load(cluster: &Cluster, path: &str) -> LoadMillis {
    let mut ui = Daemon::start(cluster.test_env(), "ui", cluster.command(["ui"]));
    let line = ui.wait_for_word("http");
    let (host, rest) =
        line.split_once("http://").and_then(|(_, url)| url.split_once("/#")).expect("an address");
    let token = rest.split(' ').next().unwrap_or_default();

    let started = Instant::now();
    let mut connection = TcpStream::connect(host).expect("it listens");
    write!(
        connection,
        "GET /live{path} HTTP/1.0\r\nHost: {host}\r\nX-Keyhole-Token: {token}\r\n\r\n"
    )
    .expect("it reads");
    let mut lines = BufReader::new(connection).lines().map_while(Result::ok);
    let mut first_millis = None;
    loop {
        let page = lines.find(|line| line.starts_with('{')).expect("a page");
        let millis = started.elapsed().as_secs_f64() * 1e3;
        assert!(!page.contains("failure"), "{page}");
        let rows = *first_millis.get_or_insert(millis);
        if !page.contains(r#""preview":true"#) {
            return LoadMillis { rows, complete: millis };
        }
    }
}
