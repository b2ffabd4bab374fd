//! Keeps auto-unlock working, and reports when it would fail.
//!
//! Invariant: a manager with `--unlock-with` reports no problem only if its program has returned the
//! current unlock key within the last hour, and since the program or the wrapped key last changed.

use std::sync::Arc;
use std::time::Duration;

use keyhole_secmem::Key32;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::unlock::{UnlockError, WrappedKeys};

/// How often the program has to prove that it still works.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay after a failure, and between two checks of the files.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const NO_AUTOLOCK: &str =
    "has --unlock-with, but keeps a key file; run 'keyhole cluster update --autolock=true'";

/// Rekeying the database holds this lock, so that no previous key is written afterwards.
pub(crate) type SharedWrappedKeys = Arc<Mutex<TestedWrappedKeys>>;

/// The wrapped keys, and the last proof that they work.
pub(crate) struct TestedWrappedKeys {
    keys: WrappedKeys,
    /// The last time that the program has returned an unlock key.
    tested: Option<PassedTest>,
}

struct PassedTest {
    number: u64,
    at: Instant,
    change_times: [Option<(i64, i64)>; 2],
}

impl TestedWrappedKeys {
    /// `tested` is the number of the unlock key that the program has just returned.
    pub(crate) fn new(keys: WrappedKeys, tested: Option<u64>) -> Self {
        let tested = tested.map(|number| PassedTest::new(&keys, number));
        Self { keys, tested }
    }

    pub(super) async fn store_and_verify(
        &mut self,
        number: u64,
        key: &Key32,
    ) -> Result<(), UnlockError> {
        self.tested = None;
        self.keys.ensure_wrapped(number, key).await?;
        self.tested = Some(PassedTest::new(&self.keys, number));
        Ok(())
    }

    fn is_tested(&self, number: u64) -> bool {
        self.tested.as_ref().is_some_and(|test| {
            test.number == number
                && test.at.elapsed() < CHECK_INTERVAL
                && test.change_times == self.keys.change_times(number)
        })
    }
}

impl PassedTest {
    fn new(keys: &WrappedKeys, number: u64) -> Self {
        Self { number, at: Instant::now(), change_times: keys.change_times(number) }
    }
}

pub(crate) async fn maintain_wrapped_key(
    manager: Arc<Manager>,
    by: Authorized<OwnWork>,
    wrapped: SharedWrappedKeys,
) {
    let mut changes = manager.work_due(&by);
    loop {
        let outcome = test_if_due(&manager, &by, &mut *wrapped.lock().await).await;
        let has_no_autolock = manager.view(&by, |state| {
            state.cluster().is_some_and(|cluster| cluster.store_keys.unlock.is_none())
        });
        let problem = match &outcome {
            Ok(()) => has_no_autolock.then(|| NO_AUTOLOCK.to_owned()),
            Err(reason) => Some(format!("would stay locked after a restart: {reason}")),
        };
        let before = std::mem::replace(&mut *manager.unlock_error.lock(), problem.clone());
        if let Some(reason) = problem.filter(|reason| before.as_ref() != Some(reason)) {
            tracing::warn!("this manager {reason}");
        }
        match outcome {
            Ok(()) => {
                let woken = timeout(RETRY_DELAY, changes.changed()).await;
                if let Ok(Err(_closed)) = woken {
                    return;
                }
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

async fn test_if_due(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    wrapped: &mut TestedWrappedKeys,
) -> Result<(), UnlockError> {
    let (store, kek) = manager.own_replica(by).store().keys();
    if store.locked && !wrapped.is_tested(store.number) {
        wrapped.store_and_verify(store.number, kek.key()).await?;
    }
    Ok(())
}
