//! Lets the nodes that reconnect together share one catch-up with the leader
//! (docs/decisions.md#large-clusters). Otherwise each would cost a call to the leader, and during
//! an election each would ask Raft ten times a second.
//!
//! Invariant: a request only ever shares a catch-up that begins after the request has arrived.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use keyhole_wire::cluster_size::ClusterSize;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::raft::ProposeError;

/// In a large cluster, the first request goes at once. Those that follow within this time go together.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

type CatchUp = Shared<BoxFuture<'static, Result<(), ProposeError>>>;

#[derive(Default)]
pub(crate) struct CatchUpBatch {
    /// The newest catch-up, and the earliest time at which it begins.
    newest: Mutex<Option<(Instant, CatchUp)>>,
}

impl CatchUpBatch {
    /// Returns the catch-up that is waiting to begin. If there is none, `own` becomes the next.
    pub(crate) fn join(
        &self,
        size: ClusterSize,
        own: impl Future<Output = Result<(), ProposeError>> + Send + 'static,
    ) -> CatchUp {
        let mut newest = self.newest.lock();
        let now = Instant::now();
        let start = match &*newest {
            Some((start, waiting)) if *start > now => return waiting.clone(),
            Some((start, _)) if size.is_large() => now.max(*start + BATCH_INTERVAL),
            _ => now,
        };
        let delayed = async move {
            // Even a zero sleep lasts until the timer's next tick.
            if start > now {
                sleep_until(start).await;
            }
            own.await
        };
        let catch_up = delayed.boxed().shared();
        *newest = Some((start, catch_up.clone()));
        catch_up
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// When requests arrive, in milliseconds. Each catch-up takes a second, so they all overlap.
    const ARRIVALS: [u64; 5] = [0, 10, 90, 110, 500];

    /// When the catch-ups begin, in milliseconds.
    async fn starts(nodes: u32) -> Vec<u128> {
        let batch = CatchUpBatch::default();
        let zero = Instant::now();
        let starts = Arc::new(Mutex::new(Vec::new()));
        let requests = ARRIVALS.map(async |arrival| {
            sleep(Duration::from_millis(arrival)).await;
            let starts = starts.clone();
            let own = async move {
                starts.lock().push(zero.elapsed().as_millis());
                sleep(Duration::from_secs(1)).await;
                Ok(())
            };
            batch.join(ClusterSize { nodes }, own).await.unwrap();
        });
        join_all(requests).await;
        starts.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_only_a_catch_up_that_has_not_begun() {
        assert_eq!(starts(5_000).await, [0, 100, 200, 500]);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_in_a_small_cluster() {
        assert_eq!(starts(3).await, ARRIVALS.map(u128::from));
    }
}
