//! Exponential backoff between connection attempts, from 100 ms to 5 s. Jitter keeps the nodes from
//! all connecting at once.

use std::time::Duration;

const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Backoff {
    next: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { next: FIRST_DELAY }
    }
}

impl Backoff {
    pub(super) fn reset(&mut self) {
        self.next = FIRST_DELAY;
    }

    /// The next pause. Half of its length is fixed, and the rest is random.
    pub(super) fn next(&mut self) -> Duration {
        let pause = self.next / 2 + jitter(self.next / 2);
        self.next = (self.next * 2).min(MAX_DELAY);
        pause
    }
}

/// A random time up to `limit`.
pub(super) fn jitter(limit: Duration) -> Duration {
    // If the kernel gives no random bytes, take the longest time.
    limit * getrandom::u32().unwrap_or(u32::MAX) / u32::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_five_seconds_and_reset_after_a_success() {
        let mut backoff = Backoff::default();
        let within = |pause: Duration, whole: Duration| pause >= whole / 2 && pause <= whole;
        for whole in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            assert!(within(backoff.next(), Duration::from_millis(whole)));
        }
        backoff.reset();
        assert!(within(backoff.next(), FIRST_DELAY));
    }
}
