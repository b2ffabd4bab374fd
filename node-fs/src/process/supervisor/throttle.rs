//! Decides how soon a dead worker is replaced. The caller passes in the current time.
//!
//! Normally, a dead worker is replaced at once, because readers wait. After many deaths in a short
//! time, there is a pause. Otherwise, a worker that always dies at its start could use up the
//! machine's CPU time. The pause is short, because a reader may have to wait for it several times.
//! To read a file takes several requests. A worker that soon dies answers only one or two of them.
//! Invariant: a dead worker is always replaced.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const CRASH_LOOP_DEATHS: usize = 10;
const CRASH_LOOP_INTERVAL: Duration = Duration::from_secs(10);
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The times when workers died recently.
#[derive(Debug, Default)]
pub(in crate::process) struct RestartThrottle {
    deaths: VecDeque<Instant>,
}

impl RestartThrottle {
    /// The pause before the next worker is started. The last worker died at `now`.
    pub(in crate::process) fn after_death(&mut self, now: Instant) -> Duration {
        self.deaths.push_back(now);
        while self
            .deaths
            .front()
            .is_some_and(|death| now.duration_since(*death) > CRASH_LOOP_INTERVAL)
        {
            self.deaths.pop_front();
        }
        if self.deaths.len() >= CRASH_LOOP_DEATHS { RESTART_DELAY } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_deaths_within_ten_seconds_delay_restarts() {
        let start = Instant::now();
        let mut throttle = RestartThrottle::default();
        for death in 0..9 {
            let now = start + Duration::from_millis(100 * death);
            assert_eq!(throttle.after_death(now), Duration::ZERO);
        }
        assert_eq!(throttle.after_death(start + Duration::from_secs(1)), RESTART_DELAY);
        assert_eq!(throttle.after_death(start + Duration::from_secs(2)), RESTART_DELAY);
        assert_eq!(throttle.after_death(start + Duration::from_secs(30)), Duration::ZERO);
    }
}
