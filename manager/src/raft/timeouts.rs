//! Time limits for calls to other managers. A larger call gets more time.
//!
//! Invariant: a call of any size has enough time on the slowest supported connection. A call that
//! makes no progress times out.
use futures::{Stream, StreamExt, stream};
use prost::Message;
use std::future::{Future, ready};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Lowest supported bandwidth of a connection, in bytes per second. HTTP/2 may have 1 MiB in
/// flight, which takes four seconds at this speed. A keepalive ping that waits behind this data is
/// still answered in time.
const MIN_BANDWIDTH: usize = 256 << 10;
/// How long the transfer of a snapshot may make no progress. A chunk of a snapshot has 1 or 2 MiB.
/// Even at the lowest bandwidth, such a chunk takes only 4 or 8 seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit of a call that sends this many bytes. `base` is the limit of an empty call.
pub(super) fn scaled_timeout(base: Duration, bytes: usize) -> Duration {
    base + Duration::from_secs(bytes.div_ceil(MIN_BANDWIDTH) as u64)
}

/// Waits for the time `within`, then returns `within`.
pub(super) async fn expire_after(within: Duration) -> Duration {
    sleep(within).await;
    within
}

/// How much of a snapshot the connection has consumed.
#[derive(Default)]
struct SnapshotProgress {
    bytes: usize,
    is_complete: bool,
}

impl SnapshotProgress {
    fn record(&mut self, chunk: Option<&impl Message>) {
        match chunk {
            Some(chunk) => self.bytes += chunk.encoded_len(),
            None => self.is_complete = true,
        }
    }

    /// How long the transfer may be idle. After the last chunk, the peer has to install the snapshot,
    /// so the limit then grows with its size.
    fn idle_limit(&self) -> Duration {
        scaled_timeout(STALL_TIMEOUT, if self.is_complete { self.bytes } else { 0 })
    }
}

/// Wraps a snapshot's chunks. The returned future resolves when the connection stops consuming them
/// or, after the last chunk, when the reply takes too long.
pub(super) fn with_stall_timeout<P: Message>(
    chunks: impl Stream<Item = P>,
) -> (impl Stream<Item = P>, impl Future<Output = Duration>) {
    let progress = Arc::new(watch::Sender::new(SnapshotProgress::default()));
    let sender = progress.clone();
    let chunks = chunks.map(Some).chain(stream::once(ready(None))).filter_map(move |chunk| {
        sender.send_modify(|progress| progress.record(chunk.as_ref()));
        ready(chunk)
    });
    let stalled = async move {
        let mut receiver = progress.subscribe();
        loop {
            let limit = receiver.borrow_and_update().idle_limit();
            if timeout(limit, receiver.changed()).await.is_err() {
                return limit;
            }
        }
    };
    (chunks, stalled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::time::Instant;

    /// `count` chunks of 1 MiB, with the delay `each` before each chunk.
    fn chunks(count: usize, each: Duration) -> impl Stream<Item = Vec<u8>> {
        stream::iter(0..count).then(move |_| sleep(each).map(|()| vec![0; 1 << 20]))
    }

    #[test]
    fn the_timeout_grows_with_the_size_of_the_call() {
        let base = Duration::from_secs(2);
        assert_eq!(scaled_timeout(base, 0), base);
        assert_eq!(scaled_timeout(base, 1), Duration::from_secs(3));
        assert_eq!(scaled_timeout(base, 16 << 20), Duration::from_secs(66));
    }

    #[tokio::test(start_paused = true)]
    async fn a_progressing_snapshot_never_times_out() {
        let (chunks, stalled) =
            with_stall_timeout(chunks(100, STALL_TIMEOUT - Duration::from_secs(1)));
        tokio::select! {
            count = chunks.count() => assert_eq!(count, 100),
            idle = stalled => panic!("given up after {idle:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_snapshot_times_out() {
        let began = Instant::now();
        let some = chunks(3, Duration::from_secs(1)).chain(stream::pending());
        let (chunks, stalled) = with_stall_timeout(some);
        tokio::select! {
            count = chunks.count() => panic!("all {count} parts"),
            idle = stalled => assert_eq!(idle, STALL_TIMEOUT),
        }
        assert_eq!(began.elapsed().as_secs(), 3 + STALL_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn the_install_timeout_grows_with_the_snapshot() {
        let (chunks, stalled) = with_stall_timeout(chunks(8, Duration::ZERO));
        assert_eq!(chunks.count().await, 8);
        // An encoded chunk is slightly larger than 1 MiB. So eight chunks get one second more than 8
        // MiB would get.
        assert_eq!(stalled.await, STALL_TIMEOUT + Duration::from_secs(8 * 4 + 1));
    }
}
