//! Measures, with 100,000 secrets, what it costs to start a new *generation* of the store (a new
//! snapshot and log), and how long a restart takes when the log is longest. These are the last
//! figures of benchmark `d`.
//!
//! Invariant: only the operators' API drives the manager, so that older releases can be measured, too.

use std::fs;
use std::time::Instant;

use keyhole_tests::Cluster;
use keyhole_tests::operator::Operator;
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::create::{connect, secret_name};
use crate::figure::{Aim, Figure, median, quantile};
use crate::resources::{memory, timed};

const VALUE: [u8; 1024] = [b'g'; 1024];
const ROUNDS: usize = 3;
const CALLERS: usize = 64;
/// This many rotations make the log nearly as large as the snapshot.
const ROTATIONS: usize = 102_000;

pub(crate) fn measure(cluster: &mut Cluster, runtime: &Runtime) -> Vec<Figure> {
    cluster.restart(Signal::TERM);
    let pid = cluster.manager().pid();
    fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("root may reset the peak");
    let operators = runtime.block_on(connect(cluster.socket(), CALLERS));
    let mut during = Vec::new();
    let mut without = Vec::new();
    let mut took = Vec::new();
    for _ in 0..ROUNDS {
        let mut command = cluster.command(["cluster", "rotate-store-keys", "--wait"]);
        let start = Instant::now();
        let renewal = std::thread::spawn(move || command.output().expect("the binary runs"));
        during.push(runtime.block_on(longest_wait(&operators[0], || renewal.is_finished())));
        assert!(renewal.join().expect("no panic").status.success());
        let length = start.elapsed();
        without
            .push(runtime.block_on(longest_wait(&operators[0], || start.elapsed() > 2 * length)));
        took.push(length.as_secs_f64());
    }
    let peak = memory(pid).peak;
    cluster.ok(["cluster", "rotate-store-keys", "--wait"]);
    runtime.block_on(fill_log(operators));
    let restarts = [(); ROUNDS].map(|()| timed(|| cluster.restart(Signal::TERM)));
    let added_wait = median(&during) - median(&without);
    vec![
        Figure::new('d', "longest wait of a change, added by a new generation", added_wait, "ms")
            .aim(Aim::AtMost(10.0))
            .with("during one, median ms", median(&during))
            .with("worst ms", quantile(&during, 1.0))
            .with("without, median ms", median(&without))
            .with("a generation takes s", median(&took)),
        Figure::new('d', "manager's memory during a new generation", peak, "MiB")
            .aim(Aim::AtMost(300.0)),
        Figure::new('d', "manager's restart with the longest log", median(&restarts), "s")
            .aim(Aim::AtMost(2.0))
            .with("snapshot MiB", mebibytes(cluster, "snapshot-"))
            .with("log MiB", mebibytes(cluster, "log-"))
            .with("RSS MiB", memory(cluster.manager().pid()).rss),
    ]
}

/// Rotates sequentially until `is_over`, and returns the worst latency in milliseconds.
async fn longest_wait(operator: &Operator, is_over: impl Fn() -> bool) -> f64 {
    let mut longest = 0.0_f64;
    while !is_over() {
        let start = Instant::now();
        operator.rotate(&secret_name(0, 0), &VALUE).await.expect("a version");
        longest = longest.max(start.elapsed().as_secs_f64() * 1e3);
    }
    longest
}

/// Grows the log by rotating secrets. A secret keeps only its last versions, so the state hardly
/// grows.
async fn fill_log(operators: Vec<Operator>) {
    let mut callers = JoinSet::new();
    for (number, operator) in operators.into_iter().enumerate() {
        callers.spawn(async move {
            for _ in 0..ROTATIONS / CALLERS {
                operator.rotate(&secret_name(1, number), &VALUE).await.expect("a version");
            }
        });
    }
    callers.join_all().await;
}

fn mebibytes(cluster: &Cluster, prefix: &str) -> f64 {
    let files = fs::read_dir(cluster.data()).expect("the folder is ours").flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    files.flat_map(|file| file.metadata()).map(|file| file.len()).sum::<u64>() as f64 / 1_048_576.0
}
