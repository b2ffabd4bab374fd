//! The data that all hosts of a simulation share, and the records of what happened.
//!
//! Invariant: managers and nodes learn about each other only through the simulated network. Some
//! messages are only a number. The receiver then finds the content here, under this number.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use keyhole_domain::AssignmentDelta;

use crate::invariants::Checker;
use crate::rng::Rng;
use crate::running::RunningManager;
use keyhole_memdisk::MemDisk;

/// An order that an operator gives to a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// Add this manager to the cluster.
    Join(u64),
    /// Promote this manager, so that it votes.
    Promote(u64),
    /// Demote this manager, so that it no longer votes.
    Demote(u64),
    /// Remove this manager from the cluster.
    Remove(u64),
    /// Remove this manager if the leader does not reach it. A real leader does this when another
    /// manager joins from the same address.
    RemoveLost(u64),
    /// Transfer leadership to another manager.
    HandOver,
    /// Write something, to prove that the manager accepts writes.
    ProveWritable,
}

/// How often each kind of event happened.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) written: u64,
    pub(crate) rejected: u64,
    pub(crate) undone: u64,
    pub(crate) unknown: u64,
    pub(crate) read: u64,
    pub(crate) unread: u64,
    pub(crate) shown: u64,
    pub(crate) refused: u64,
    pub(crate) kills: u64,
    pub(crate) power_losses: u64,
    pub(crate) cuts: u64,
    pub(crate) leaders: u64,
    pub(crate) snapshots: u64,
    pub(crate) mistakes: Mistaken,
}

/// How often each mistake was made, and the outcomes of the rounds.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Mistaken {
    pub(crate) old_disks: u64,
    pub(crate) emptied: u64,
    pub(crate) clocks: u64,
    /// Managers that stopped themselves.
    pub(crate) stopped: u64,
    /// Pairs of managers with different states, which their digests reported.
    pub(crate) differing: u64,
    /// Rounds after which the cluster was healthy.
    pub(crate) healthy: u64,
    /// Rounds after which the cluster reported what was wrong.
    pub(crate) reported: u64,
}

/// A hash of everything that happened, in order. It shows whether two runs were the same.
#[derive(Default)]
pub(crate) struct Trace(DefaultHasher);

impl Trace {
    pub(crate) fn record(&mut self, event: impl Hash) {
        event.hash(&mut self.0);
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0.finish()
    }
}

/// The data that all clones of a [`World`] share.
pub(crate) struct Inner {
    pub(crate) disks: BTreeMap<u64, MemDisk>,
    pub(crate) running: BTreeMap<u64, RunningManager>,
    /// How often each manager and each node has started.
    starts: BTreeMap<u64, u64>,
    pub(crate) orders: BTreeMap<u64, VecDeque<Order>>,
    /// The managers with slow disks, and the milliseconds that a flush takes there.
    pub(crate) slow_disks: BTreeMap<u64, Range<u64>>,
    /// The largest write that arrives on the connections that one manager makes to another. With 0, it cannot connect.
    pub(crate) packet_limits: BTreeMap<(u64, u64), usize>,
    /// The changes of assignments (deltas) that managers send to nodes, by number. Only the numbers
    /// go over the simulated network.
    pub(crate) deltas: BTreeMap<u64, AssignmentDelta>,
    pub(crate) next_delta_id: u64,
    /// The number of the newest secret that a client has tried to create.
    pub(crate) next_secret: u64,
    /// The mark of the newest value. A mark is a number that makes a value different from all
    /// others.
    pub(crate) next_mark: u64,
    /// Whether the clients pause.
    pub(crate) clients_paused: bool,
    /// The managers that have carried out [`Order::ProveWritable`]. Each has the last log index that it had
    /// applied by then.
    pub(crate) proven: BTreeMap<u64, u64>,
    /// Whether stale disks are restored. Then acknowledged writes may be lost, so only the
    /// invariant `same_state` holds.
    pub(crate) lossy: bool,
    /// The managers that have stopped themselves since the last step.
    pub(crate) stopped: BTreeSet<u64>,
    pub(crate) checker: Checker,
    pub(crate) trace: Trace,
    pub(crate) counts: Counts,
    /// The first violation of an invariant.
    pub(crate) violation: Option<String>,
}

/// The data of one simulation. All clones share the same data.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) seed: u64,
    inner: Arc<Mutex<Inner>>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            inner: Arc::new(Mutex::new(Inner {
                disks: BTreeMap::new(),
                running: BTreeMap::new(),
                starts: BTreeMap::new(),
                orders: BTreeMap::new(),
                slow_disks: BTreeMap::new(),
                packet_limits: BTreeMap::new(),
                deltas: BTreeMap::new(),
                next_delta_id: 1,
                next_secret: 1,
                next_mark: 1,
                clients_paused: false,
                proven: BTreeMap::new(),
                lossy: false,
                stopped: BTreeSet::new(),
                checker: Checker::default(),
                trace: Trace::default(),
                counts: Counts::default(),
                violation: None,
            })),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    /// Counts a start of this host, and returns its random generator for this run.
    pub(crate) fn start_host(&self, host: u64) -> Rng {
        let mut inner = self.lock();
        let starts = inner.starts.entry(host).or_default();
        *starts += 1;
        Rng::for_stream(self.seed, host * 1_000_000 + *starts)
    }

    /// Only the first violation is kept.
    pub(crate) fn report_violation(&self, violation: String) {
        self.lock().violation.get_or_insert(violation);
    }

    /// Records that a manager has stopped itself, which is a violation unless `lossy` is set.
    pub(crate) fn stopped(&self, member: u64, reason: &str) {
        let mut inner = self.lock();
        if inner.lossy {
            inner.stopped.insert(member);
        } else {
            inner.violation.get_or_insert(format!("m{member} stopped: {reason}"));
        }
    }
}

impl Inner {
    /// Records the first violation. Does nothing if `lossy` is set.
    pub(crate) fn check(&mut self, checked: Result<(), String>) {
        if let Err(violation) = checked
            && !self.lossy
        {
            self.violation.get_or_insert(violation);
        }
    }
}
