//! The part of the read benchmark that runs inside a task. It opens, stats, reads and closes files
//! again and again, and reports how long this takes.
//!
//! Invariant: the files are measured alternately in short windows, so that other load on the
//! machine slows them all equally.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use rustix::thread::{CpuSet, sched_setaffinity};
use serde::{Deserialize, Serialize};

/// What to measure. The benchmark passes it to the task as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CycleSpec {
    pub(crate) files: Vec<PathBuf>,
    /// The CPU to run on. `None` lets the kernel choose.
    pub(crate) cpu: Option<usize>,
    pub(crate) windows: u32,
    /// How many times to read each file in each window.
    pub(crate) cycles: u32,
}

/// For each file and each window: the average microseconds of one cycle.
pub(crate) type Times = Vec<Vec<f64>>;

/// `bench cycle SPEC`: prints [`Times`] as JSON.
pub(crate) fn run(spec: &str) -> ExitCode {
    let spec: CycleSpec = serde_json::from_str(spec).expect("the bench writes what it reads");
    if let Some(cpu) = spec.cpu {
        let mut affinity = CpuSet::new();
        affinity.set(cpu);
        sched_setaffinity(None, &affinity).expect("the CPU is there");
    }
    let mut buffer = Vec::new();
    let mut times: Times = vec![Vec::new(); spec.files.len()];
    for _ in 0..spec.windows {
        for (file, times) in spec.files.iter().zip(&mut times) {
            let start = Instant::now();
            for _ in 0..spec.cycles {
                cycle(file, &mut buffer);
            }
            times.push(start.elapsed().as_secs_f64() * 1e6 / f64::from(spec.cycles));
        }
    }
    println!("{}", serde_json::to_string(&times).expect("plain data"));
    ExitCode::SUCCESS
}

/// Reads a file as most programs do: it calls `read` until there is no more data.
fn cycle(path: &PathBuf, buffer: &mut Vec<u8>) {
    let mut file = File::open(path).expect("the task may open it");
    let size = file.metadata().expect("it is open").len() as usize;
    buffer.resize(size + 1, 0);
    let mut filled = 0;
    loop {
        match file.read(&mut buffer[filled..]).expect("it is open") {
            0 => break,
            read => filled += read,
        }
    }
    assert_eq!(filled, size, "{} is whole", path.display());
}
