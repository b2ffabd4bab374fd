//! Process identities, start times and ancestry.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Within this many clock ticks, PIDs order processes more reliably than start times.
const CLOSE_TICKS: u64 = 2;
/// PIDs that are further apart have wrapped around. Linux has at least twice as many.
const CLOSE_PIDS: u32 = 16_384;

/// Identifies a process. The start time is needed because PIDs are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    /// In the node's PID namespace.
    pub pid: u32,
    /// The start time, in clock ticks since boot.
    pub start: u64,
}

impl ProcessId {
    /// Stands for all unidentified processes. It never exits.
    pub const UNKNOWN: Self = Self { pid: 0, start: 0 };

    /// A sort key that puts older processes first.
    pub fn start_order(self) -> (u64, u32) {
        (self.start, self.pid)
    }

    /// The moment just after the process was started.
    pub fn start_moment(self) -> KernelMoment {
        KernelMoment { tick: self.start, last_pid: Some(self.pid) }
    }
}

/// A process at the time when it opened a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub id: ProcessId,
    /// Its `comm`, at most 15 bytes.
    pub program: String,
    /// Its parent, the parent's parent, and so on, as long as they are in the same cgroup.
    pub ancestors: Vec<ProcessId>,
}

impl Process {
    /// A process that could not be identified.
    pub const UNKNOWN: Self =
        Self { id: ProcessId::UNKNOWN, program: String::new(), ancestors: Vec::new() };
}

/// A point in time that can be compared with process starts. Ticks alone are too coarse: within
/// those 10 ms, nginx reads a certificate and forks its workers. The kernel allocates PIDs in
/// order, which breaks the tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelMoment {
    /// Clock ticks since the boot.
    pub tick: u64,
    /// The most recently allocated PID, if the kernel reports it.
    pub last_pid: Option<u32>,
}

impl KernelMoment {
    /// Whether the process started before this moment, or `None` if that is undecidable.
    pub(super) fn is_after_start_of(self, process: ProcessId) -> Option<bool> {
        if let Some(last_pid) = self.last_pid
            && self.tick.abs_diff(process.start) <= CLOSE_TICKS
            && last_pid.abs_diff(process.pid) < CLOSE_PIDS
        {
            return Some(process.pid <= last_pid);
        }
        if process.start == self.tick { None } else { Some(process.start < self.tick) }
    }
}

/// From whom a process may have inherited its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// Its parent, if that is in the same task.
    pub parent: Option<ProcessId>,
    /// Whether another process of the task may have forked it and then exited.
    pub may_be_orphan: bool,
}

impl Lineage {
    pub(super) const UNKNOWN: Self = Self { parent: None, may_be_orphan: true };
}

/// A snapshot of a task's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessCensus {
    /// The clock tick at which the scan started.
    pub began: u64,
    /// The processes that were found.
    pub living: BTreeMap<ProcessId, Lineage>,
}

impl ProcessCensus {
    /// Whether the census leaves it possible that the process runs. A process that started after
    /// the scan did may be running without being listed.
    pub(super) fn may_be_running(&self, process: ProcessId) -> bool {
        process == ProcessId::UNKNOWN
            || process.start >= self.began
            || self.living.contains_key(&process)
    }
}
