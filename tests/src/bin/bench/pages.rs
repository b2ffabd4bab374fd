//! How long the pages of `keyhole ui` take in the large clusters of parts d and f.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use keyhole_tests::{Cluster, Daemon};

use crate::figure::{Aim, Figure, median};
use crate::resources::timed;

const SAMPLES: usize = 11;

/// The median time of each page, and of the slowest one.
pub(crate) fn measure(part: char, cluster: &Cluster, paths: &[&str]) -> Figure {
    let mut medians = Vec::new();
    for path in paths {
        let samples: Vec<f64> = (0..SAMPLES).map(|_| load_millis(cluster, path)).collect();
        medians.push(median(&samples));
    }
    let slowest = medians.iter().copied().fold(0.0, f64::max);
    let mut figure = Figure::new(part, "slowest page of the web UI, median", slowest, "ms");
    for (path, millis) in paths.iter().zip(medians) {
        figure = figure.with(path, millis);
    }
    figure.aim(Aim::AtMost(1000.0))
}

/// The time from the request until the page's data arrives. Each call starts its own `keyhole ui`,
/// so that nothing is cached.
fn load_millis(cluster: &Cluster, path: &str) -> f64 {
    let mut ui = Daemon::start(cluster.test_env(), "ui", cluster.command(["ui"]));
    let line = ui.wait_for_word("http");
    let (host, rest) =
        line.split_once("http://").and_then(|(_, url)| url.split_once("/#")).expect("an address");
    let token = rest.split(' ').next().unwrap_or_default();
    let seconds = timed(|| {
        let mut connection = TcpStream::connect(host).expect("it listens");
        write!(
            connection,
            "GET /live{path} HTTP/1.0\r\nHost: {host}\r\nX-Keyhole-Token: {token}\r\n\r\n"
        )
        .expect("it reads");
        let mut lines = BufReader::new(connection).lines().map_while(Result::ok);
        let page = lines.find(|line| line.starts_with('{')).expect("a page");
        assert!(!page.contains("failure"), "{page}");
    });
    seconds * 1e3
}
