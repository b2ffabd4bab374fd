//! Keeps a new election from interrupting one that waits for a slow disk (docs/decisions.md#elections).
//!
//! A candidate and its voters each flush a vote, which can take longer than the election timeout.
//! Until the result can have arrived, they neither ask for pre-votes nor grant them, so no later term
//! can begin.
//!
//! Invariant: this affects only pre-votes, on which safety does not depend.
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for a vote to reach the candidate, and for the new leader's heartbeat to come back. It is
/// below the shortest election timeout, so it delays no election on a fast disk.
const NETWORK_DELAY: Duration = Duration::from_millis(300);
/// The slowest flush that managers support.
const MAX_FLUSH_TIME: Duration = Duration::from_secs(2);

/// Whether this manager is taking part in an election. Clones share the answer.
#[derive(Clone, Default)]
pub(super) struct Voting(Arc<Mutex<Progress>>);

#[derive(Default)]
struct Progress {
    is_flushing: bool,
    /// How long the last vote or append took to reach the disk.
    flush_time: Duration,
    result_due: Option<Instant>,
}

impl Voting {
    /// Awaits the flush of a vote.
    pub(super) async fn during<T>(&self, flush: impl Future<Output = T>) -> T {
        let began = Instant::now();
        self.0.lock().is_flushing = true;
        let result = flush.await;
        self.record_flush(began);
        self.expect_result();
        self.0.lock().is_flushing = false;
        result
    }

    /// Records that a flush has ended.
    pub(super) fn record_flush(&self, began: Instant) {
        self.0.lock().flush_time = began.elapsed().min(MAX_FLUSH_TIME);
    }

    /// Gives the other managers time for their votes. Their disks are probably like this one, and a
    /// vote may have to wait for an earlier flush.
    pub(super) fn expect_result(&self) {
        let mut progress = self.0.lock();
        progress.result_due = Some(Instant::now() + 2 * progress.flush_time + NETWORK_DELAY);
    }

    pub(super) fn is_in_progress(&self) -> bool {
        let progress = self.0.lock();
        progress.is_flushing || progress.result_due.is_some_and(|due| Instant::now() < due)
    }
}
