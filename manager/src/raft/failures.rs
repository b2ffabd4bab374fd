//! Remembers which other managers do not answer Raft's calls, and why.
//!
//! Only managers that Raft calls are known here. A leader calls all others, and so does a manager
//! without a leader. A follower calls nobody.
use super::peer_connection::{PeerConnectError, PeerError};
use keyhole_wire::tls::ConnectError;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A failure without a new one for this long is out of date, because Raft no longer calls the
/// manager. The longest time between two calls is 2.4 s (`quorum_loss_probe_interval`), and the time
/// to connect.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Another manager that does not answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerFailure {
    /// When the first call failed after the last answer.
    pub since: Instant,
    /// Why the last call failed, and what to do.
    pub reason: String,
    last: Instant,
}

/// The managers that do not answer, by Raft id.
#[derive(Default)]
pub(super) struct PeerFailures(Mutex<BTreeMap<u64, PeerFailure>>);

impl PeerFailures {
    /// Remembers the result of a call to the manager at `address`.
    pub(super) fn record<T>(&self, member: u64, address: &str, answer: &Result<T, PeerError>) {
        let mut failures = self.0.lock();
        let Err(error) = answer else {
            failures.remove(&member);
            return;
        };
        let now = Instant::now();
        let previous = failures.get(&member).filter(|previous| previous.is_current());
        let since = previous.map_or(now, |previous| previous.since);
        failures.insert(member, PeerFailure { since, reason: describe(address, error), last: now });
    }

    pub(super) fn current(&self) -> BTreeMap<u64, PeerFailure> {
        let mut failures = self.0.lock();
        failures.retain(|_, failure| failure.is_current());
        failures.clone()
    }
}

impl PeerFailure {
    fn is_current(&self) -> bool {
        self.last.elapsed() < FAILURE_TIMEOUT
    }
}

/// The error without the address, which the reader knows already. All timeouts have the same text.
fn describe(address: &str, error: &PeerError) -> String {
    let timed_out = match error {
        PeerError::TimedOut(_) => true,
        PeerError::Connect(error) => {
            matches!(**error, PeerConnectError::Connect(ConnectError::TimedOut { .. }))
        }
        _ => false,
    };
    if timed_out {
        return "timed out; check the network, and that the manager is running".to_owned();
    }
    let text = error.to_string();
    text.trim_prefix(&format!("{address}: ")).to_owned()
}
