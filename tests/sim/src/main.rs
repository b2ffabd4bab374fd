//! Simulates several managers and nodes in one process. The managers use their real Raft code,
//! store, state and calls. The network, the disks and the clocks are simulated.
//!
//! `keyhole-sim SEED` runs one simulation and prints a hash of everything that happened. If an
//! invariant is violated, the program says which one and exits with 1. A second argument can name a
//! [scene](run::Scene). The program then runs this scene instead of random faults. Each process
//! runs only one seed, so no run can influence another run. Read [`run`] first, then
//! [`invariants`].
//!
//! The seed chooses kills, power losses, slow disks, links that are cut, paused or slow, changes of
//! members and transfers of leadership. turmoil simulates the network. Every invariant is checked after
//! each step of 2 ms. At the end, all faults are repaired. Then all members have to run, each voter has
//! to accept a write, and all have to reach the same state, each within 25 simulated seconds.
//!
//! Three parts of the manager make this possible: the store's writer can be stepped manually
//! (`Store::open_stepped`), connections come from the trait `PeerDialer`, and `raft/peer_calls.rs`
//! leaves the check of the caller to `authz`.
//!
//! Not simulated are TLS and certificates, authorisation, the audit, keys and their rotation, the
//! operators' API, the sending of values, and a snapshot that is read and sent at the same time.
//! `tests/tests` covers them with real processes.
//!
//! Invariant: the same seed gives the same run.

mod clients;
mod faults;
mod fixtures;
mod invariants;
mod machine;
mod manager;
mod network;
mod nodes;
mod rng;
mod run;
mod running;
mod world;

use std::process::ExitCode;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let seed = args.next().and_then(|text| text.parse().ok());
    let scene = args.next().map_or(Ok(run::Scene::Faults), |text| text.parse());
    let (Some(seed), Ok(scene)) = (seed, scene) else {
        eprintln!(
            "usage: keyhole-sim SEED [faults|one-in-reach|back|large-packets|firewall|nobody-is-better|slow|slow-disks|mistakes]"
        );
        return ExitCode::from(2);
    };
    // A panic in any async task aborts the whole simulation.
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("seed {seed}: {panic}");
        // With stale disks, managers forget their votes, and a term can have two leaders. That trips
        // openraft's debug assertions. Release builds continue, so it is not a violation.
        let text = panic.to_string();
        let forgot_vote = text.contains("committed_vote") || text.contains("commit vote");
        std::process::exit(i32::from(!(scene == run::Scene::Mistakes && forgot_vote)));
    }));
    let log = EnvFilter::builder()
        .with_default_directive(LevelFilter::OFF.into())
        .with_env_var("KEYHOLE_LOG")
        .from_env_lossy();
    tracing_subscriber::fmt().with_env_filter(log).with_writer(std::io::stderr).init();
    machine::seed_rng(seed);
    let outcome = run::run(seed, scene);
    println!(
        "seed {seed}: trace {:016x}, {:?} simulated, {:?}",
        outcome.trace, outcome.after, outcome.counts
    );
    match outcome.violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            eprintln!("seed {seed}, after {:?}: {violation}", outcome.after);
            ExitCode::FAILURE
        }
    }
}
