//! Measures the progress of the service threads, which answer the kernel. The worker sends the
//! measured numbers with its heartbeat. Invariant: reading the numbers never waits for a service
//! thread, even if that thread hangs.
//!
//! Also stops these threads before the worker exits, so that no request is left without an answer.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Counts the requests of the service threads.
#[derive(Debug, Default)]
pub struct RequestMeter {
    completed: AtomicU64,
    in_flight: Mutex<Vec<Option<Instant>>>,
    draining: AtomicBool,
    stopped: AtomicUsize,
}

/// The numbers of a [`RequestMeter`] at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MeterReading {
    /// The number of requests that are finished.
    pub completed: u64,
    /// How long the oldest unfinished request has been on a service thread.
    pub oldest: Duration,
    /// The number of requests that wait for the files of their task, on no thread.
    pub held: u64,
}

impl RequestMeter {
    /// Must be called when a service thread has taken a request. When the request is answered, drop
    /// the returned guard.
    pub fn serving(&self) -> RequestGuard<'_> {
        let mut in_flight = self.in_flight.lock();
        let free = in_flight.iter().position(Option::is_none);
        let slot = free.unwrap_or_else(|| {
            in_flight.push(None);
            in_flight.len() - 1
        });
        if let Some(entry) = in_flight.get_mut(slot) {
            *entry = Some(Instant::now());
        }
        RequestGuard { meter: self, slot }
    }

    /// From now on, each service thread stops when it has answered its request. Returns when no
    /// request is in service any more, or after the time `limit`.
    pub fn drain(&self, limit: Duration) {
        self.draining.store(true, Ordering::Relaxed);
        let deadline = Instant::now() + limit;
        let is_busy = || self.in_flight.lock().iter().any(Option::is_some);
        // Sleep first, because a thread may have just read a request.
        std::thread::sleep(Duration::from_millis(1));
        while is_busy() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// The number of service threads that have stopped for good. A thread that had nothing to do
    /// when [`RequestMeter::drain`] was called stops only after one more request.
    pub fn stopped(&self) -> usize {
        self.stopped.load(Ordering::Relaxed)
    }

    pub fn read(&self) -> MeterReading {
        // If the lock is held, a service thread is taking or finishing a request, so there is
        // progress.
        let oldest = self
            .in_flight
            .try_lock()
            .and_then(|all| all.iter().flatten().min().map(Instant::elapsed));
        MeterReading {
            completed: self.completed.load(Ordering::Relaxed),
            oldest: oldest.unwrap_or_default(),
            held: 0,
        }
    }
}

/// A request on a service thread.
#[derive(Debug)]
pub struct RequestGuard<'a> {
    meter: &'a RequestMeter,
    slot: usize,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.meter.in_flight.lock();
        if let Some(entry) = in_flight.get_mut(self.slot) {
            *entry = None;
        }
        drop(in_flight);
        self.meter.completed.fetch_add(1, Ordering::Relaxed);
        if self.meter.draining.load(Ordering::Relaxed) {
            self.meter.stopped.fetch_add(1, Ordering::Relaxed);
            loop {
                std::thread::park();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn the_oldest_request_in_service_is_seen_and_finished_ones_are_counted() {
        let meter = RequestMeter::default();
        assert_eq!(meter.read(), MeterReading::default());
        let stuck = meter.serving();
        drop(meter.serving());
        drop(meter.serving());
        std::thread::sleep(Duration::from_millis(5));
        let reading = meter.read();
        assert_eq!(reading.completed, 2);
        assert!(reading.oldest >= Duration::from_millis(5));
        drop(stuck);
        assert_eq!(meter.read(), MeterReading { completed: 3, ..MeterReading::default() });
    }

    #[test]
    fn a_draining_thread_finishes_its_request_and_takes_no_other() {
        let meter = Arc::new(RequestMeter::default());
        let served = meter.clone();
        let taken = Arc::new(AtomicU64::new(0));
        let count = taken.clone();
        std::thread::spawn(move || {
            loop {
                let _serving = served.serving();
                count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        while taken.load(Ordering::Relaxed) < 2 {
            std::thread::yield_now();
        }
        assert_eq!(meter.stopped(), 0);
        meter.drain(Duration::from_secs(10));
        assert_eq!(meter.stopped(), 1);
        let last = taken.load(Ordering::Relaxed);
        assert_eq!(meter.read(), MeterReading { completed: last, ..MeterReading::default() });
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(taken.load(Ordering::Relaxed), last);
    }
}
