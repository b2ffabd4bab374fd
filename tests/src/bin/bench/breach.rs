//! Part h of the benchmark. After a breach, an operator replaces 10,000 secrets with one command.
//! Measures the time until the tasks read the new values.
//!
//! Invariant: the measured time begins before the operator's process starts, and ends when every
//! task has read every new value.

use std::fs;
use std::process::Stdio;
use std::time::Instant;

use keyhole_tests::{Cluster, Node};
use tokio::runtime::Runtime;

use crate::create::secret_name;
use crate::figure::{Aim, Figure, median};
use crate::resources::timed;
use crate::scale::{Size, Tasks, populate};

const SIZE: Size = Size { services: 40, grants: 250 };
const ROUNDS: usize = 3;
/// As long as most passwords and keys.
const BYTES: usize = 64;

pub(crate) fn measure() -> Vec<Figure> {
    let cluster = Cluster::start();
    Runtime::new().expect("a runtime").block_on(populate(&cluster, SIZE));
    let node = cluster.node();
    let tasks = Tasks::new(&node, SIZE);
    tasks.add_all(&node);
    tasks.wait();
    let mut commands = Vec::new();
    let mut all = Vec::new();
    let mut reading = Vec::new();
    for round in 0..ROUNDS {
        let value = format!("{round:0BYTES$}");
        let args = new_values(&node, &value);
        let start = Instant::now();
        commands.push(timed(|| rotate(&cluster, &args)));
        read_all(&node, &tasks, value.as_bytes());
        all.push(start.elapsed().as_secs_f64());
        reading.push(timed(|| read_all(&node, &tasks, value.as_bytes())));
    }
    vec![
        Figure::new(
            'h',
            "10,000 secrets rotated, until every task has read all",
            median(&all),
            "s",
        )
        .aim(Aim::AtMost(1.5))
        .with("reading all once more s", median(&reading)),
        Figure::new('h', "until the command ends", median(&commands), "s").aim(Aim::AtMost(2.0)),
    ]
}

/// Writes a file for each secret, and returns the arguments that name the secrets with their files.
fn new_values(node: &Node, value: &str) -> Vec<String> {
    let dir = node.test_env().dir().join("new");
    fs::create_dir_all(&dir).expect("the folder is ours");
    let mut args = Vec::new();
    for service in 0..SIZE.services {
        for number in 0..SIZE.grants {
            let name = secret_name(service, number);
            let file = dir.join(&name);
            fs::write(&file, value).expect("the folder is ours");
            args.push(format!("{name}={}", file.display()));
        }
    }
    args
}

fn rotate(cluster: &Cluster, args: &[String]) {
    let mut command = cluster.command(["secret", "rotate"]);
    let status = command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).status();
    assert!(status.expect("the binary runs").success());
}

/// Reads every file of every task until all have the new value.
fn read_all(node: &Node, tasks: &Tasks, value: &[u8]) {
    for probe in &tasks.probes {
        for number in 0..SIZE.grants {
            let file = node.path(&format!("f{number}"));
            while probe.slurp(&file).expect("a task can always read its files") != value {}
        }
    }
}
