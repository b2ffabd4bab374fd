//! A process that opens, reads and checks secrets until it is told to stop.
//!
//! Its one argument is a [`ReaderSpec`] in JSON. It prints `ready`, and at the end a [`Report`] in
//! JSON.
//!
//! Invariant: it stops at the first violation, and exits with 1.

mod cycle;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keyhole_tests::counters::{STOP, SharedCounters};
use keyhole_tests::reader::{ReaderSpec, Report};

use cycle::Cycle;

/// The pause between two cycles. On two cores, readers without this pause would leave too little
/// CPU time for a rotation every 5 ms. The reader that is moved between tasks does not pause.
const CYCLE_PAUSE: Duration = Duration::from_micros(700);

fn main() -> ExitCode {
    let spec = std::env::args().nth(1).expect("one argument");
    let spec: ReaderSpec = serde_json::from_str(&spec).expect("a specification");
    if let Some(cgroup) = &spec.cgroup {
        std::fs::write(cgroup.join("cgroup.procs"), "0").expect("root may move itself");
    }
    // Let the daemons under test have CPU time first. Otherwise many readers would delay the
    // rotations too much.
    rustix::process::nice(10).expect("anyone may be nice");
    println!("ready");
    let cycles = AtomicU64::new(0);
    let failed = AtomicBool::new(false);
    let report = std::thread::scope(|scope| {
        let run_cycles = |number| run_cycles(&spec, number, &cycles, &failed);
        let threads: Vec<_> =
            (0..spec.threads).map(|number| scope.spawn(move || run_cycles(number))).collect();
        let reports = threads.into_iter().map(|thread| thread.join().expect("no panic"));
        reports.fold(Report::default(), |sum, report| sum.merge(&report))
    });
    println!("{}", serde_json::to_string(&report).expect("plain data"));
    if report.violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs the cycles of one thread.
fn run_cycles(spec: &ReaderSpec, number: u32, cycles: &AtomicU64, failed: &AtomicBool) -> Report {
    let counters = SharedCounters::open(&spec.counters);
    let mut cycle = Cycle::new(spec, &counters, u64::from(number) * 7);
    loop {
        if failed.load(Ordering::Relaxed) || counters.get(spec.stop_slot) != 0 {
            return cycle.report;
        }
        if let Some(slot) = spec.cycles_slot {
            counters.set(slot, cycles.fetch_add(1, Ordering::Relaxed));
        }
        let start = Instant::now();
        let outcome = cycle.run();
        let micros = start.elapsed().as_micros() as u64;
        if spec.stop_slot == STOP {
            std::thread::sleep(CYCLE_PAUSE);
        }
        cycle.report.longest_micros = cycle.report.longest_micros.max(micros);
        if let Err(violation) = outcome {
            failed.store(true, Ordering::Relaxed);
            cycle.report.violation = Some(violation);
            return cycle.report;
        }
    }
}
