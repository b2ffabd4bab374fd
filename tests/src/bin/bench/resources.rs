//! Measures elapsed time, CPU time and memory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use keyhole_tests::Node;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

pub(crate) fn timed(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

/// The processor time of a process, in milliseconds.
pub(crate) fn cpu_time(pid: i32) -> f64 {
    let time = clock_getcpuclockid(Pid::from_raw(pid)).and_then(ClockId::now).expect("it lives");
    Duration::from(time).as_secs_f64() * 1e3
}

/// The processor time of the commands that this process has waited for, in milliseconds.
pub(crate) fn cpu_time_of_commands() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).expect("the kernel says it");
    (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e3
}

/// The memory of one process, in MiB.
pub(crate) struct Memory {
    pub(crate) rss: f64,
    pub(crate) pss: f64,
    pub(crate) peak: f64,
}

pub(crate) fn memory(pid: i32) -> Memory {
    let read =
        |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).expect("the process lives");
    let rollup = read("smaps_rollup");
    let status = read("status");
    let mib = |text: &str, name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let kib = line.and_then(|rest| rest.trim().strip_suffix(" kB")?.trim().parse().ok());
        kib.map(|kib: f64| kib / 1024.0).expect("the kernel says it")
    };
    Memory { rss: mib(&rollup, "Rss:"), pss: mib(&rollup, "Pss:"), peak: mib(&status, "VmHWM:") }
}

pub(crate) struct NodeMemory {
    pub(crate) supervisor: Memory,
    pub(crate) worker: Memory,
    /// The memory of the memfds, which no process has mapped.
    pub(crate) memfds: f64,
}

impl NodeMemory {
    pub(crate) fn total(&self) -> f64 {
        self.supervisor.rss + self.worker.rss + self.memfds
    }
}

pub(crate) fn node_memory(node: &mut Node) -> NodeMemory {
    let supervisor = node.supervisor().pid();
    let fds = fs::read_dir(format!("/proc/{supervisor}/fd")).expect("the supervisor lives");
    let memfds = fds.flatten().map(|entry| entry.path()).filter(|path| {
        fs::read_link(path).is_ok_and(|target| target.to_string_lossy().starts_with("/memfd:"))
    });
    let bytes: u64 = memfds
        .filter_map(|path| fs::metadata(path).ok())
        .map(|metadata| metadata.blocks() * 512)
        .sum();
    NodeMemory {
        worker: memory(node.worker().expect("a node has a worker")),
        supervisor: memory(supervisor),
        memfds: bytes as f64 / f64::from(1 << 20),
    }
}
