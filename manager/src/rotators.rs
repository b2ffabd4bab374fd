//! The secrets for which rotators have lately reported to this manager. This is not replicated, because a
//! rotator reports every few seconds.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keyhole_domain::SecretName;
use keyhole_proto::v1;
use parking_lot::Mutex;

/// A rotator that has missed three reports is taken to be gone.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// When the last report came for each secret, and the seconds between its rotations.
#[derive(Debug, Default)]
pub(crate) struct RotatorReports(Mutex<BTreeMap<SecretName, (Instant, u64)>>);

impl RotatorReports {
    /// `every` is 0 for a secret that is rotated only on request.
    pub(crate) fn note(&self, secret: SecretName, every: u64) {
        self.0.lock().insert(secret, (Instant::now(), every));
    }

    pub(crate) fn recent(&self) -> Vec<v1::WatchedSecret> {
        let mut reports = self.0.lock();
        reports.retain(|_, (at, _)| at.elapsed() < REPORT_TIMEOUT);
        let watched = |(secret, (_, every)): (&SecretName, &(Instant, u64))| v1::WatchedSecret {
            secret: secret.to_string(),
            every_seconds: *every,
        };
        reports.iter().map(watched).collect()
    }
}
