//! The replicated state in memory. Other parts of the manager read the state and subscribe to its
//! changes.
//!
//! Invariant: subscribers learn of an entry only after the state has this entry.

use super::digest::DigestHistory;
use super::outcomes::ProposalOutcomes;
use super::types::SnapshotMeta;
use keyhole_audit::Event;
use keyhole_domain::NodeId;
use keyhole_state::{RowKey, State};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{OwnedMutexGuard, broadcast, watch};

/// What has happened to entries of the Raft log on this manager. The audit log gets these events.
#[derive(Debug, Clone, Copy)]
pub enum LogEvent<'a> {
    /// The store was opened, and its state has all entries up to this index. The later entries are
    /// applied next. Some of them may already have been applied before the restart.
    Opened(u64),
    /// The audit events of commands that were applied together.
    Applied(&'a [Event]),
    /// A snapshot has replaced the entries in this range of indexes. So this manager does not apply
    /// these entries one by one.
    Skipped {
        /// The first index.
        from: u64,
        /// The last index.
        to: u64,
    },
}

/// Each manager calls its observer for every event, in the order of the log. After a crash, the last
/// commands may be reported again, with the same indexes.
pub type LogObserver = Arc<dyn Fn(LogEvent<'_>) + Send + Sync>;

/// Number of changes that a subscriber may be behind. A subscriber that is further behind misses
/// changes, and has to read the whole state again.
const CHANGE_BUFFER: usize = 1024;

/// Tells subscribers that entries were applied to the state.
#[derive(Debug, Clone, Default)]
pub struct StateChange {
    /// Index of the last applied entry.
    pub index: u64,
    /// The nodes whose assignment (their tasks and secrets) may have changed.
    pub nodes: Arc<BTreeSet<NodeId>>,
    /// Whether an operator or a manager may have been added, changed or removed.
    pub callers_changed: bool,
    /// Whether each entry has changed secrets, and nothing else.
    pub only_secrets: bool,
}

/// The position of the state. The state machine keeps it locked while it applies entries.
#[derive(Default)]
pub(super) struct StateTip {
    pub(super) meta: SnapshotMeta,
    /// The number of rows.
    pub(super) rows: usize,
    /// During a scan: the rows that it has to read again.
    pub(super) changed: Option<BTreeSet<RowKey>>,
}

/// The replicated state and its subscribers. Clones share the same state.
#[derive(Clone)]
pub(crate) struct SharedState {
    inner: Arc<Inner>,
}

struct Inner {
    state: RwLock<State>,
    changes: broadcast::Sender<StateChange>,
    applied: watch::Sender<u64>,
    callers_changed: watch::Sender<()>,
    observer: LogObserver,
    /// The results of the last commands that this manager applied. A task that has forwarded a
    /// command to the leader finds the result here.
    outcomes: Mutex<ProposalOutcomes>,
    digests: Mutex<DigestHistory>,
    tip: Mutex<StateTip>,
    scan_lock: Arc<tokio::sync::Mutex<()>>,
}

impl SharedState {
    pub(crate) fn new(state: State, observer: LogObserver) -> Self {
        observer(LogEvent::Opened(state.index()));
        let applied = watch::channel(state.index()).0;
        let outcomes = Mutex::new(ProposalOutcomes::since(state.index()));
        let changes = broadcast::channel(CHANGE_BUFFER).0;
        Self {
            inner: Arc::new(Inner {
                state: RwLock::new(state),
                changes,
                applied,
                callers_changed: watch::Sender::default(),
                observer,
                outcomes,
                digests: Mutex::default(),
                tip: Mutex::default(),
                scan_lock: Arc::default(),
            }),
        }
    }

    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State> {
        self.inner.state.read()
    }

    pub(super) fn tip(&self) -> MutexGuard<'_, StateTip> {
        self.inner.tip.lock()
    }

    /// Waits until nobody else scans or replaces the whole state.
    pub(super) async fn lock_for_scan(&self) -> OwnedMutexGuard<()> {
        self.inner.scan_lock.clone().lock_owned().await
    }

    pub(crate) fn changes(&self) -> broadcast::Receiver<StateChange> {
        self.inner.changes.subscribe()
    }

    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.subscribe()
    }

    /// Signals that a manager or an operator may have changed. Unlike [`Self::applied`], it lets a
    /// task sleep through the writes of secrets.
    pub(super) fn callers_changed(&self) -> watch::Receiver<()> {
        self.inner.callers_changed.subscribe()
    }

    pub(super) fn outcomes(&self) -> MutexGuard<'_, ProposalOutcomes> {
        self.inner.outcomes.lock()
    }

    pub(super) fn mutate<R>(&self, work: impl FnOnce(&mut State) -> R) -> R {
        work(&mut self.inner.state.write())
    }

    pub(super) fn observe(&self, observed: LogEvent<'_>) {
        (self.inner.observer)(observed);
    }

    /// The digests of the state after the last entries. After a snapshot, they begin again.
    pub(super) fn digests(&self) -> MutexGuard<'_, DigestHistory> {
        self.inner.digests.lock()
    }

    pub(super) fn publish(&self, change: StateChange) {
        self.inner.applied.send_replace(change.index);
        if change.callers_changed {
            self.inner.callers_changed.send_replace(());
        }
        // An error only means that there are no subscribers.
        let _ = self.inner.changes.send(change);
    }
}
