//! Runs simulations with many seeds. Each run must keep all invariants (`src/invariants`) and
//! recover from its faults. The same seed must always give the same run.
//!
//! `KEYHOLE_SIM_SEED=N` runs only the seed N. `KEYHOLE_SOAK=1` runs a thousand seeds with
//! faults, and a thousand with operator mistakes.

use std::num::NonZeroUsize;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

const SHORT: u64 = 2;
const SHORT_MISTAKES: u64 = 1;
const LONG: u64 = 1000;
/// The number of seeds for each scene, which is a simulation with a fixed fault.
const SHORT_SCENES: u64 = 1;
const LONG_SCENES: u64 = 50;

/// The simulation with random faults.
const FAULTS: &str = "faults";

/// Runs a simulation in its own process, so that simulations cannot influence each other.
fn simulate(seed: u64, scene: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_keyhole-sim"));
    command.arg(seed.to_string()).arg(scene).output().expect("keyhole-sim starts")
}

fn is_soak() -> bool {
    std::env::var_os("KEYHOLE_SOAK").is_some()
}

fn assert_scene_passes(scene: &str) {
    let seeds = if is_soak() { LONG_SCENES } else { SHORT_SCENES };
    for seed in 1..=seeds {
        let output = simulate(seed, scene);
        assert!(output.status.success(), "{}", failure(seed, scene, &output));
    }
}

/// The output of a failed run, and how to repeat it.
fn failure(seed: u64, scene: &str, output: &Output) -> String {
    format!(
        "{}{}replay it: KEYHOLE_SIM_SEED={seed} cargo nextest run --workspace --test simulation\n\
         with the managers' log: KEYHOLE_LOG=keyhole=debug keyhole-sim {seed} {scene}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    )
}

fn seeds(short: u64) -> std::ops::RangeInclusive<u64> {
    match std::env::var("KEYHOLE_SIM_SEED") {
        Ok(seed) => {
            let seed = seed.parse().expect("KEYHOLE_SIM_SEED is a whole number");
            seed..=seed
        }
        Err(_) if is_soak() => 1..=LONG,
        Err(_) => 1..=short,
    }
}

/// Runs a scene with many seeds, as many at once as there are cores.
fn assert_seeds_pass(scene: &str, seeds: std::ops::RangeInclusive<u64>) {
    let started = Instant::now();
    let next = AtomicU64::new(*seeds.start());
    let run = || {
        let mut failures = Vec::new();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed > *seeds.end() {
                return failures;
            }
            let output = simulate(seed, scene);
            if !output.status.success() {
                failures.push(failure(seed, scene, &output));
            }
        }
    };
    let workers = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let failures: Vec<String> = thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(run)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("it counts seeds")).collect()
    });
    println!("seeds {seeds:?} took {:?}", started.elapsed());
    assert!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n\n"));
}

/// G6, G7, G17 and the managers' part of G4. Acknowledged changes are kept, and later reads see
/// them. Nodes never go back to an older state.
#[test]
fn every_seed_keeps_the_invariants_and_recovers() {
    assert_seeds_pass(FAULTS, seeds(SHORT));
}

/// With stale disks, wiped data directories and skewed clocks, managers may lose changes, but they
/// never diverge without reporting it.
#[test]
fn every_seed_reports_managers_that_differ_after_mistakes() {
    assert_seeds_pass("mistakes", seeds(SHORT_MISTAKES));
}

/// The same seed must always give the same run. Otherwise a failure could not be repeated and
/// examined.
#[test]
fn a_seed_is_deterministic() {
    let first = simulate(3, FAULTS);
    let second = simulate(3, FAULTS);
    let other = simulate(4, FAULTS);
    let trace = |output: &Output| {
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.split_once("trace").expect("a run says its trace").1.to_owned()
    };
    assert!(first.status.success(), "{}", failure(3, FAULTS, &first));
    assert_eq!(trace(&first), trace(&second), "two runs of a seed differ");
    assert_ne!(trace(&first), trace(&other), "another seed is another run");
}

/// A leader that has lost its majority stops its heartbeats. One follower still received
/// these heartbeats, and so voted for nobody else. Now this follower can vote for another manager.
#[test]
fn a_connected_majority_replaces_a_partially_connected_leader() {
    assert_scene_passes("one-in-reach");
}

/// An isolated manager does not raise its term. So the leader stays when the isolated
/// manager comes back.
#[test]
fn a_manager_that_comes_back_does_not_change_the_leader() {
    assert_scene_passes("back");
}

/// Heartbeats alone do not keep a leader in place.
#[test]
fn a_stalled_or_unreachable_leader_steps_down() {
    assert_scene_passes("large-packets");
    assert_scene_passes("firewall");
}

#[test]
fn a_slow_or_broken_network_causes_no_election_storm() {
    assert_scene_passes("slow");
    assert_scene_passes("nobody-is-better");
}

/// A flush may take longer than the election timeout.
#[test]
fn slow_disks_elect_a_leader_and_keep_it() {
    assert_scene_passes("slow-disks");
}
