//! How long a wait goes on. It changes nothing, so it is safe to repeat at another manager.

use std::time::Duration;

use keyhole_client::manager::ManagerClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

/// Without `--wait-timeout`, the managers may be unavailable for this long, as while one restarts.
pub(super) const MANAGER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Patience {
    pub(super) started: Instant,
    /// The value of `--wait-timeout`.
    pub(super) limit: Option<Duration>,
    /// When the present outage of the managers began.
    failing_since: Option<Instant>,
}

impl Patience {
    pub(super) fn new(limit: Option<Duration>) -> Self {
        Self { started: Instant::now(), limit, failing_since: None }
    }

    /// `None` without a limit.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.limit.map(|limit| limit.saturating_sub(self.started.elapsed()))
    }

    pub(super) fn note_answer(&mut self) {
        self.failing_since = None;
    }

    /// Prepares the next attempt after a request has failed with `code`. Returns false if there is none.
    pub(super) async fn reconnect(&mut self, manager: &mut ManagerClient, code: Code) -> bool {
        let outage = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let left = self.time_left().unwrap_or(MANAGER_TIMEOUT.saturating_sub(outage));
        // tonic reports a broken connection with any of these, depending on when it breaks.
        let is_transient =
            matches!(code, Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal);
        let attempt = async {
            sleep(RETRY_DELAY).await;
            manager.reconnect().await;
        };
        is_transient && timeout(left, attempt).await.is_ok()
    }
}
