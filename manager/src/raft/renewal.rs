//! Decides when the store gets a new generation. That depends on the size of the log in bytes.
//! openraft's own policies count entries, but a single entry may have half a megabyte.
//!
//! Invariant: an entry is purged only if a snapshot covers it. openraft checks that too.
use super::generation::renew;
use super::handle::RaftHandle;
use super::machine::index_of;
use super::snapshot::meta_of;
use crate::keys::Kek;
use crate::store::{SealedFor, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use std::time::Duration;
use tokio::time::sleep;

/// The pause after a generation was given up. On a full disk, each attempt writes as much as fits.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often Raft is asked again to take a snapshot, or to purge.
const POLL: Duration = Duration::from_millis(5);

impl RaftHandle {
    /// Writes a new generation while the store stays in use. With `keys`, another key opens the store
    /// afterwards. With `forget`, the new log has none of the entries that are applied by now.
    /// `progress` gets the number of written rows, and the number of all rows.
    pub async fn renew_store(
        &self,
        keys: Option<(Kek, SealedFor)>,
        forget: bool,
        progress: impl Fn(usize, usize),
    ) -> Result<(), StoreError> {
        let keep = if forget { 0 } else { self.options.keep_log_bytes };
        renew(&self.store, &self.live, keys, keep, progress).await?;
        let written = self.snapshot_index();
        let dropped = self.store.log_bounds().dropped;
        let trigger = self.raft().trigger();
        let metrics = self.raft().metrics();
        loop {
            if metrics.borrow_watched().snapshot.map_or(0, |id| id.index) < written {
                trigger.snapshot().await.map_err(|_| StoreError::Stopped)?;
            } else {
                let Some(upto) = dropped else { return Ok(()) };
                trigger.purge_log(upto.index).await.map_err(|_| StoreError::Stopped)?;
                // Raft keeps entries while it sends them to a follower, and so the old log stays open.
                if !forget || self.store.log_bounds().purged >= dropped {
                    return Ok(());
                }
            }
            // Waiting for new metrics would be a busy loop, because each request makes new ones.
            sleep(POLL).await;
        }
    }

    /// Why the last generation was given up, until another one succeeds.
    #[must_use]
    pub fn store_trouble(&self) -> Option<String> {
        self.trouble.borrow().clone()
    }

    /// Writes new generations until Raft stops. If Raft fails, `stopped` gets the reason.
    pub(super) async fn keep_log_short(self, stopped: impl FnOnce(String)) {
        let mut server = self.raft().server_metrics();
        tokio::select! {
            () = self.renew_when_due() => {}
            _ = server.wait_until(|_| false) => {}
        }
        match &self.raft().metrics().borrow_watched().running_state {
            Ok(()) | Err(Fatal::Stopped) => {}
            Err(fatal) => stopped(fatal.to_string()),
        }
    }

    async fn renew_when_due(&self) {
        let mut applied = self.live.applied();
        loop {
            let index = *applied.borrow_and_update();
            let limit = (self.options.log_limit)(self.store.snapshot().size());
            // Without a new entry, the next log would be as long as this one.
            let due = self.store.log_bounds().bytes >= limit && index > self.snapshot_index();
            // A full disk has no room for the entries that followers might need.
            let forget = self.store_trouble().is_some();
            let failed =
                if due { self.renew_store(None, forget, |_, _| ()).await.err() } else { None };
            let trouble =
                failed.filter(|_| self.store.running().is_ok()).map(|error| match error {
                    StoreError::Full { file } => format!(
                        "its log grows, because there is no space left to write {file}; free some"
                    ),
                    other => format!("its log grows, because a new snapshot failed: {other}"),
                });
            let is_new = self.trouble.send_replace(trouble.clone()) != trouble;
            if let Some(why) = trouble {
                if is_new {
                    tracing::warn!(why, "the store has to wait for a new generation");
                }
                sleep(RETRY_DELAY).await;
            } else if applied.changed().await.is_err() {
                return;
            }
        }
    }

    fn snapshot_index(&self) -> u64 {
        meta_of(&self.store.snapshot()).map_or(0, |meta| index_of(&meta))
    }
}
