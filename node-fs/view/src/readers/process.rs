//! Processes, when they were started, and who has started them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Within this many clock ticks, the numbers of processes say better which came first.
const CLOSE_TICKS: u64 = 2;
/// Numbers that are further apart have wrapped around. Linux has at least twice as many.
const CLOSE_PIDS: u32 = 16_384;

/// A process number can be used again. Together with the start time, it names one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    /// The process's number in the pid namespace of this node.
    pub pid: u32,
    /// When it was started, in clock ticks since the boot.
    pub start: u64,
}

impl ProcessId {
    /// Stands for all processes that could not be identified. It never ends.
    pub const UNKNOWN: Self = Self { pid: 0, start: 0 };

    /// Orders processes by their starts, the oldest first.
    pub fn birth_order(self) -> (u64, u32) {
        (self.start, self.pid)
    }

    /// The moment just after the process was started.
    pub fn birth(self) -> KernelMoment {
        KernelMoment { tick: self.start, last_pid: Some(self.pid) }
    }
}

/// A process at the time when it opened a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Names the process.
    pub id: ProcessId,
    /// The name of its program, with at most 15 bytes.
    pub program: String,
    /// Its parent, the parent's parent, and so on, as long as they are in the same cgroup.
    pub ancestors: Vec<ProcessId>,
}

impl Process {
    /// A process that could not be identified.
    pub const UNKNOWN: Self =
        Self { id: ProcessId::UNKNOWN, program: String::new(), ancestors: Vec::new() };
}

/// A point in time that can be compared with the starts of processes. A tick lasts 10 ms, in which nginx
/// reads a certificate and forks its workers. But the kernel gives out the numbers of processes in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelMoment {
    /// Clock ticks since the boot.
    pub tick: u64,
    /// The number of the newest process or thread, if the kernel has told it.
    pub last_pid: Option<u32>,
}

impl KernelMoment {
    /// Whether the process was started before this moment. `None` if that cannot be told.
    pub(super) fn follows(self, process: ProcessId) -> Option<bool> {
        let is_close = |last: &u32| {
            self.tick.abs_diff(process.start) <= CLOSE_TICKS
                && last.abs_diff(process.pid) < CLOSE_PIDS
        };
        match self.last_pid.filter(is_close) {
            Some(last) => Some(process.pid <= last),
            None => (process.start != self.tick).then_some(process.start < self.tick),
        }
    }
}

/// From whom a process may have inherited its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// Its parent, if that is in the same task.
    pub parent: Option<ProcessId>,
    /// Whether some other process of the task may have forked it, and ended.
    pub may_be_orphan: bool,
}

impl Lineage {
    pub(super) const UNKNOWN: Self = Self { parent: None, may_be_orphan: true };
}

/// The processes of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessCensus {
    /// The clock tick at which the search began.
    pub began: u64,
    /// The processes that were found.
    pub living: BTreeMap<ProcessId, Lineage>,
}

impl ProcessCensus {
    /// Whether a process may still run. One that is younger than the census may be missing in it.
    pub(super) fn may_live(&self, process: ProcessId) -> bool {
        process == ProcessId::UNKNOWN
            || process.start >= self.began
            || self.living.contains_key(&process)
    }
}
