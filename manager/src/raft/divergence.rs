//! Stops this manager if it has applied changes that the other managers do not have.
//!
//! Applied entries are committed, so each later leader has them. It is missing them only if most
//! managers have lost a part of their logs, for example because their disks were restored from old
//! copies. Raft would replace the entries, but not undo what they did to the state. So two managers
//! would continue with different secrets.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::shared_state::SharedState;
use super::types::{LogId, OnStop, TypeConfig, Vote};

/// Compares what a leader sends with what was applied here. Clones share the result.
#[derive(Clone)]
pub(super) struct DivergenceGuard {
    shared: SharedState,
    on_stop: OnStop,
    ahead: Arc<AtomicBool>,
}

impl DivergenceGuard {
    pub(super) fn new(shared: SharedState, on_stop: OnStop) -> Self {
        Self { shared, on_stop, ahead: Arc::default() }
    }

    /// Whether this manager has stopped because it is ahead of the others.
    pub(super) fn is_ahead(&self) -> bool {
        self.ahead.load(Ordering::Relaxed)
    }

    /// Stops this manager, and returns the reason.
    pub(super) fn stop(&self) -> String {
        self.ahead.store(true, Ordering::Relaxed);
        let applied = *self.shared.applied().borrow();
        let reason = format!(
            "this manager has changes that the other managers are missing (up to log entry \
             {applied}), probably because most of their disks were restored from old copies. Its \
             data directory is kept, and may hold the only copy of the newest secrets. Choose \
             which data to keep: see 'Old disks' in docs/troubleshoot/lost-machines.md"
        );
        (self.on_stop)(reason.clone());
        reason
    }

    /// Checks that the log keeps all applied entries if it is truncated after the entry at `last`.
    pub(super) fn check_truncation(&self, last: u64) -> io::Result<()> {
        if last < *self.shared.applied().borrow() {
            Err(io::Error::other(self.stop()))
        } else {
            Ok(())
        }
    }

    /// Checks the log positions that a leader with this vote has sent.
    pub(super) fn check_positions(
        &self,
        metrics: &openraft::RaftMetrics<TypeConfig>,
        vote: &Vote,
        positions: impl IntoIterator<Item = LogId>,
    ) -> Result<(), String> {
        // Entries of a former leader were perhaps never committed.
        if let Some(applied) = metrics.last_applied
            && *vote >= metrics.vote
            && positions.into_iter().any(|sent| contradicts(&applied, &sent))
        {
            return Err(self.stop());
        }
        Ok(())
    }
}

/// Whether a leader with an entry at the position `sent` cannot have the entry at `applied`. In a
/// log, terms never decrease.
fn contradicts(applied: &LogId, sent: &LogId) -> bool {
    sent.index <= applied.index && sent > applied || sent.index == applied.index && sent != applied
}

#[cfg(test)]
mod tests {
    use super::super::types::log_id;
    use super::contradicts;
    use crate::store::LogPosition;

    #[test]
    fn a_leader_without_an_applied_entry_is_noticed() {
        let at = |term, index| log_id(LogPosition { term, index });
        let applied = at(3, 100);
        for (sent, expected) in [
            (at(3, 100), false),
            (at(2, 90), false),
            (at(3, 101), false),
            (at(4, 101), false),
            (at(4, 100), true),
            (at(2, 100), true),
            (at(4, 90), true),
        ] {
            assert_eq!(contradicts(&applied, &sent), expected, "{sent:?}");
        }
    }
}
