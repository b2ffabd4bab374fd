//! Decides whether a worker is stuck. The supervisor passes the time and the measured numbers.
//!
//! Processes that wait for a stuck worker hang forever. Not even SIGKILL terminates these
//! processes. If the stuck worker is killed, the next worker answers them. So when in doubt, the
//! worker is killed.

use std::fmt;
use std::time::{Duration, Instant};

use crate::process::meter::MeterReading;

/// The longest time that a worker may work on one request. The time without a heartbeat has the
/// same limit. If requests wait, the time without any answer has this limit too.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker may take until its first heartbeat.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a worker counts as stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StuckReason {
    /// The worker never sent a heartbeat.
    Silent,
    /// The worker's heartbeat stopped.
    NoHeartbeat,
    /// The worker has worked on one request for too long.
    OldRequest,
    /// Requests wait in the kernel, and none of them gets an answer.
    NoProgress,
}

impl fmt::Display for StuckReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Silent => "it did not report within 60 s of its start",
            Self::NoHeartbeat => "no heartbeat for 10 s",
            Self::OldRequest => "a request has been running for more than 10 s",
            Self::NoProgress => "requests are waiting and none was answered for 10 s",
        })
    }
}

/// The progress of a worker, as far as the supervisor knows it.
#[derive(Debug)]
pub(super) struct Watchdog {
    started: Instant,
    heartbeat: Option<Instant>,
    reading: MeterReading,
    progress: Instant,
}

impl Watchdog {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, heartbeat: None, reading: MeterReading::default(), progress: now }
    }

    /// Must be called for each heartbeat, with the numbers in it.
    pub(super) fn on_heartbeat(&mut self, reading: MeterReading, now: Instant) {
        if reading.completed != self.reading.completed {
            self.progress = now;
        }
        self.reading = reading;
        self.heartbeat = Some(now);
    }

    /// Decides whether the worker is stuck. First call [`Watchdog::on_heartbeat`] for all
    /// heartbeats that have arrived. `waiting` is the number of requests that wait in the kernel
    /// for an answer.
    pub(super) fn check(&mut self, waiting: u64, now: Instant) -> Option<StuckReason> {
        let Some(heartbeat) = self.heartbeat else {
            return (now.duration_since(self.started) > START_TIMEOUT)
                .then_some(StuckReason::Silent);
        };
        // A request that waits for files may wait forever.
        if waiting <= self.reading.held {
            self.progress = now;
        }
        if now.duration_since(heartbeat) > REQUEST_TIMEOUT {
            Some(StuckReason::NoHeartbeat)
        } else if self.reading.oldest > REQUEST_TIMEOUT {
            Some(StuckReason::OldRequest)
        } else if now.duration_since(self.progress) > REQUEST_TIMEOUT {
            Some(StuckReason::NoProgress)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: u64 = 0;
    const BUSY: u64 = 3;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn reading(completed: u64, oldest: u64) -> MeterReading {
        MeterReading { completed, oldest: seconds(oldest), held: 0 }
    }

    #[test]
    fn a_worker_that_stops_beating_is_stuck_and_a_starting_one_gets_longer() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(start);
        assert_eq!(watchdog.check(BUSY, start + seconds(59)), None);
        assert_eq!(watchdog.check(IDLE, start + seconds(61)), Some(StuckReason::Silent));
        watchdog.on_heartbeat(MeterReading::default(), start + seconds(61));
        assert_eq!(watchdog.check(IDLE, start + seconds(70)), None);
        assert_eq!(watchdog.check(IDLE, start + seconds(72)), Some(StuckReason::NoHeartbeat));
    }

    #[test]
    fn one_old_request_is_enough_although_others_get_through() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(start);
        watchdog.on_heartbeat(reading(5, 9), start);
        assert_eq!(watchdog.check(BUSY, start), None);
        watchdog.on_heartbeat(reading(50, 11), start + seconds(1));
        assert_eq!(watchdog.check(BUSY, start + seconds(1)), Some(StuckReason::OldRequest));
    }

    #[test]
    fn waiting_requests_without_any_progress_are_noticed() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(start);
        for second in 0..=10 {
            watchdog.on_heartbeat(reading(5, 0), start + seconds(second));
            assert_eq!(watchdog.check(BUSY, start + seconds(second)), None);
        }
        watchdog.on_heartbeat(reading(5, 0), start + seconds(11));
        assert_eq!(watchdog.check(BUSY, start + seconds(11)), Some(StuckReason::NoProgress));

        let mut watchdog = Watchdog::new(start);
        for second in 0..60 {
            watchdog.on_heartbeat(reading(second, 0), start + seconds(second));
            assert_eq!(watchdog.check(BUSY, start + seconds(second)), None, "others get through");
        }

        let mut watchdog = Watchdog::new(start);
        for second in 0..60 {
            watchdog.on_heartbeat(
                MeterReading { held: BUSY, ..reading(5, 0) },
                start + seconds(second),
            );
            assert_eq!(watchdog.check(BUSY, start + seconds(second)), None, "they wait for files");
        }
    }
}
