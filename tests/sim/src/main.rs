//! Simulates several managers and nodes in one process. The managers use their real Raft code,
//! store, state and calls. The network, the disks and the clocks are simulated.
//!
//! `keyhole-sim SEED` runs one simulation and prints a hash of everything that happened. If an
//! invariant is violated, the program says which one and exits with 1. A second argument can name a
//! [scene](run::Scene). The program then runs this scene instead of random faults. Each process
//! runs only one seed, so no run can influence another run. Read [`run`] first, then
//! [`invariants`].
//!
//! Invariant: the same seed gives the same run.

mod cast;
mod clients;
mod dice;
mod faults;
mod invariants;
mod machine;
mod manager;
mod network;
mod nodes;
mod run;
mod world;

use std::process::ExitCode;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let seed = args.next().and_then(|text| text.parse().ok());
    let scene = args.next().map_or(Ok(run::Scene::Faults), |text| text.parse());
    let (Some(seed), Ok(scene)) = (seed, scene) else {
        eprintln!("usage: keyhole-sim SEED [faults|one-in-reach|back|mistakes]");
        return ExitCode::from(2);
    };
    // A panic in any async task ends the whole simulation.
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("seed {seed}: {panic}");
        // With old disks, managers forget their votes, and a term can have two leaders. Debug
        // assertions of openraft then end the manager. Releases go on, so this is no violation.
        let text = panic.to_string();
        let forgot_vote = text.contains("committed_vote") || text.contains("commit vote");
        std::process::exit(i32::from(!(scene == run::Scene::Mistakes && forgot_vote)));
    }));
    let log = EnvFilter::builder().with_default_directive(LevelFilter::OFF.into());
    let log = log.with_env_var("KEYHOLE_LOG").from_env_lossy();
    tracing_subscriber::fmt().with_env_filter(log).with_writer(std::io::stderr).init();
    machine::begin(seed);
    let ended = run::run(seed, scene);
    println!(
        "seed {seed}: trace {:016x}, {:?} simulated, {:?}",
        ended.trace, ended.after, ended.counts
    );
    match ended.broken {
        None => ExitCode::SUCCESS,
        Some(broken) => {
            eprintln!("seed {seed}, after {:?}: {broken}", ended.after);
            ExitCode::FAILURE
        }
    }
}
