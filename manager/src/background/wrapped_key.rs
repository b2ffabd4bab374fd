//! Keeps this manager able to unlock itself, and says so if it is not.
//!
//! Invariant: a manager with `--unlock-with` reports no trouble only if its program has given back the key of
//! the present store, within the last hour.

use std::sync::Arc;
use std::time::Duration;

use keyhole_secmem::Key32;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::unlock::{UnlockError, WrappedKeys};

/// How often the program has to prove that it still works.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const NO_AUTOLOCK: &str =
    "has --unlock-with, but keeps a key file; type 'keyhole cluster update --autolock=true'";

/// The wrapped keys, and the last proof that they work. Whoever gives the store new keys holds the lock, so that
/// no key of the previous store is written afterwards.
pub(crate) type SharedWrappedKeys = Arc<Mutex<TestedWrappedKeys>>;

/// See [`SharedWrappedKeys`].
pub(crate) struct TestedWrappedKeys {
    pub(crate) keys: WrappedKeys,
    /// The number of the unlock key that the program has given back last, and when.
    pub(crate) tested: Option<(u64, Instant)>,
}

impl TestedWrappedKeys {
    pub(super) async fn keep(&mut self, number: u64, key: &Key32) -> Result<(), UnlockError> {
        self.tested = None;
        self.keys.keep(number, key).await?;
        self.tested = Some((number, Instant::now()));
        Ok(())
    }
}

/// Runs for as long as the manager does.
pub(crate) async fn keep_wrapped_key(
    manager: Arc<Manager>,
    by: Authorized<OwnWork>,
    wrapped: SharedWrappedKeys,
) {
    let mut changes = manager.work_due(&by);
    loop {
        let outcome = test_if_due(&manager, &by, &mut *wrapped.lock().await).await;
        let has_no_autolock = manager
            .view(&by, |state| state.cluster().is_some_and(|it| it.store_keys.unlock.is_none()));
        let trouble = match &outcome {
            Ok(_) => has_no_autolock.then(|| NO_AUTOLOCK.to_owned()),
            Err(why) => Some(format!("would stay locked after a restart: {why}")),
        };
        let before = std::mem::replace(&mut *manager.unlock_trouble.lock(), trouble.clone());
        if let Some(why) = trouble.filter(|why| before.as_ref() != Some(why)) {
            tracing::warn!("this manager {why}");
        }
        match outcome {
            Ok(due) if matches!(timeout_at(due, changes.changed()).await, Ok(Err(_))) => return,
            Ok(_) => {}
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns when the next test is due.
async fn test_if_due(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    wrapped: &mut TestedWrappedKeys,
) -> Result<Instant, UnlockError> {
    let (store, kek) = manager.own_replica(by).store().keys();
    match wrapped.tested {
        _ if !store.locked => {}
        Some((number, at)) if number == store.number && at.elapsed() < CHECK_INTERVAL => {
            return Ok(at + CHECK_INTERVAL);
        }
        _ => wrapped.keep(store.number, kek.key()).await?,
    }
    Ok(Instant::now() + CHECK_INTERVAL)
}
