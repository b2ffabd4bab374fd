//! Time limits for calls to other managers. A larger call gets more time.
//!
//! Invariant: a call of any size has enough time on the slowest supported connection. A call that
//! makes no progress is given up.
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
const SLOWEST: usize = 256 << 10;
/// How long the transfer of a snapshot may make no progress. A part of a snapshot has 1 or 2 MiB.
/// Even at the lowest bandwidth, such a part takes only 4 or 8 seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit of a call that sends this many bytes. `base` is the limit of an empty call.
pub(super) fn carrying(base: Duration, bytes: usize) -> Duration {
    base + Duration::from_secs(bytes.div_ceil(SLOWEST) as u64)
}

/// Waits for the time `within`, then returns `within`.
pub(super) async fn after(within: Duration) -> Duration {
    sleep(within).await;
    within
}

/// How much of a snapshot the connection has taken.
#[derive(Default)]
struct SnapshotProgress {
    bytes: usize,
    all: bool,
}

impl SnapshotProgress {
    fn take(&mut self, part: Option<&impl Message>) {
        match part {
            Some(part) => self.bytes += part.encoded_len(),
            None => self.all = true,
        }
    }

    /// How long the next progress may take. After the last part was taken, the other manager has to
    /// install the snapshot. So this limit then grows with the size of the snapshot.
    fn may_rest(&self) -> Duration {
        carrying(STALL_TIMEOUT, if self.all { self.bytes } else { 0 })
    }
}

/// Passes on the parts of a snapshot. The returned future ends when the connection takes no further
/// part for too long. After the last part, the future ends when the answer takes too long.
pub(super) fn watched<P: Message>(
    parts: impl Stream<Item = P>,
) -> (impl Stream<Item = P>, impl Future<Output = Duration>) {
    let taken = Arc::new(watch::Sender::new(SnapshotProgress::default()));
    let tell = taken.clone();
    let parts = parts.map(Some).chain(stream::once(ready(None))).filter_map(move |part| {
        tell.send_modify(|taken| taken.take(part.as_ref()));
        ready(part)
    });
    let standstill = async move {
        let mut told = taken.subscribe();
        loop {
            let rest = told.borrow_and_update().may_rest();
            if timeout(rest, told.changed()).await.is_err() {
                return rest;
            }
        }
    };
    (parts, standstill)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::time::Instant;

    /// `count` parts of 1 MiB, with the delay `each` before each part.
    fn parts(count: usize, each: Duration) -> impl Stream<Item = Vec<u8>> {
        stream::iter(0..count).then(move |_| sleep(each).map(|()| vec![0; 1 << 20]))
    }

    #[test]
    fn a_call_may_take_as_long_as_the_slowest_line_needs_for_it() {
        let base = Duration::from_secs(2);
        assert_eq!(carrying(base, 0), base);
        assert_eq!(carrying(base, 1), Duration::from_secs(3));
        assert_eq!(carrying(base, 16 << 20), Duration::from_secs(66));
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_takes_as_long_as_it_goes_on() {
        let (parts, standstill) = watched(parts(100, STALL_TIMEOUT - Duration::from_secs(1)));
        tokio::select! {
            count = parts.count() => assert_eq!(count, 100),
            rested = standstill => panic!("given up after {rested:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_stands_still_is_given_up() {
        let began = Instant::now();
        let some = parts(3, Duration::from_secs(1)).chain(stream::pending());
        let (parts, standstill) = watched(some);
        tokio::select! {
            count = parts.count() => panic!("all {count} parts"),
            rested = standstill => assert_eq!(rested, STALL_TIMEOUT),
        }
        assert_eq!(began.elapsed().as_secs(), 3 + STALL_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_installed_in_the_time_that_its_size_takes() {
        let (parts, standstill) = watched(parts(8, Duration::ZERO));
        assert_eq!(parts.count().await, 8);
        // An encoded part is slightly larger than 1 MiB. So eight parts get one second more than 8
        // MiB would get.
        assert_eq!(standstill.await, STALL_TIMEOUT + Duration::from_secs(8 * 4 + 1));
    }
}
