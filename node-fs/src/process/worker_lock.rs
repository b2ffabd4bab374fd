//! Waits for the lock that a worker holds on the data directory.
//!
//! The worker of a killed supervisor exits a little later, and may release its sockets before its
//! lock. The next worker must not mistake it for another node.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

/// How long the worker of a killed supervisor may take to exit.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Returns when no worker holds `lock`, or after [`WORKER_EXIT_TIMEOUT`].
pub(crate) fn wait_until_unlocked(lock: &Path) {
    let Ok(file) = File::open(lock) else { return };
    let is_locked = || flock(&file, FlockOperation::NonBlockingLockShared).is_err();
    if is_locked() {
        tracing::info!("waiting for another worker to unlock the data directory");
    }
    let began = Instant::now();
    while is_locked() && began.elapsed() < WORKER_EXIT_TIMEOUT {
        std::thread::sleep(CHECK_INTERVAL);
    }
}
