//! Decides when the store gets a new generation. That depends on the size of the log in bytes.
//! openraft's own policies count entries, but a single entry may have half a megabyte.
//!
//! Invariant: an entry is purged only if a snapshot covers it. openraft checks that too.
use super::generation::renew;
use super::handle::RaftHandle;
use super::machine::last_index;
use super::snapshot::snapshot_meta;
use crate::keys::Kek;
use crate::store::{SealedFor, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use std::time::Duration;
use tokio::time::sleep;

/// The delay after a failed compaction. On a full disk, each attempt writes as much as fits.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often Raft is asked again to take a snapshot, or to purge.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl RaftHandle {
    /// Writes a new generation while the store stays in use. With `keys`, another key opens the store
    /// afterwards. With `purge_all`, the new log has none of the entries that are applied by now.
    /// `progress` gets the number of written rows, and the number of all rows.
    pub async fn renew_store(
        &self,
        keys: Option<(Kek, SealedFor)>,
        purge_all: bool,
        progress: impl Fn(usize, usize),
    ) -> Result<(), StoreError> {
        let keep = if purge_all { 0 } else { self.options.keep_log_bytes };
        renew(&self.store, &self.shared, keys, keep, progress).await?;
        let written = self.snapshot_index();
        let compacted = self.store.log_bounds().compacted;
        let trigger = self.raft().trigger();
        let metrics = self.raft().metrics();
        loop {
            if metrics.borrow_watched().snapshot.map_or(0, |id| id.index) < written {
                trigger.snapshot().await.map_err(|_| StoreError::Stopped)?;
            } else {
                let Some(upto) = compacted else { return Ok(()) };
                trigger.purge_log(upto.index).await.map_err(|_| StoreError::Stopped)?;
                // Raft keeps entries while it sends them to a follower, and so the old log stays open.
                if !purge_all || self.store.log_bounds().purged >= compacted {
                    return Ok(());
                }
            }
            // Waiting for new metrics would be a busy loop, because each request makes new ones.
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Why the last compaction failed, until another one succeeds.
    #[must_use]
    pub fn compaction_error(&self) -> Option<String> {
        self.compaction_error.borrow().clone()
    }

    /// Writes new generations until Raft stops. If Raft fails, `stopped` gets the reason.
    pub(super) async fn run_compaction(self, stopped: impl FnOnce(String)) {
        let mut leadership = self.leadership.clone();
        tokio::select! {
            () = self.compact_when_due() => {}
            _ = leadership.wait_for(|_| false) => {}
        }
        match &self.raft().metrics().borrow_watched().running_state {
            Ok(()) | Err(Fatal::Stopped) => {}
            Err(fatal) => stopped(fatal.to_string()),
        }
    }

    async fn compact_when_due(&self) {
        let mut applied = self.shared.applied();
        loop {
            let index = *applied.borrow_and_update();
            let limit = (self.options.log_limit)(self.store.snapshot().size());
            // Without a new entry, the next log would be as long as this one.
            let due = self.store.log_bounds().bytes >= limit && index > self.snapshot_index();
            // A full disk has no room for the entries that followers might need.
            let purge_all = self.compaction_error().is_some();
            let result =
                if due { self.renew_store(None, purge_all, |_, _| ()).await } else { Ok(()) };
            let failure = match result {
                Ok(()) => None,
                Err(_) if self.store.check_running().is_err() => None,
                Err(StoreError::Full { file }) => Some(format!(
                    "its Raft log is growing, because there is no space left to write {file}; free \
                     up disk space"
                )),
                Err(other) => Some(format!(
                    "its Raft log is growing, because writing a snapshot failed: {other}"
                )),
            };
            let is_new = self.compaction_error.send_replace(failure.clone()) != failure;
            if let Some(reason) = failure {
                if is_new {
                    tracing::warn!(why = reason, "cannot compact the database yet");
                }
                sleep(RETRY_DELAY).await;
            } else if applied.changed().await.is_err() {
                return;
            }
        }
    }

    fn snapshot_index(&self) -> u64 {
        snapshot_meta(&self.store.snapshot()).map_or(0, |meta| last_index(&meta))
    }
}
