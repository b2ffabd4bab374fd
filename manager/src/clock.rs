//! Reads the system's clock, and protects against a clock that is wrong for a while.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use keyhole_domain::Timestamp;

/// Nanoseconds since 1970. If the clock is set to an earlier date, this is 0.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let nanos = since.map_or(0, |since| since.as_nanos());
    Timestamp(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Seconds since 1970.
pub(crate) fn unix_seconds() -> u64 {
    now().0 / 1_000_000_000
}

/// The time `elapsed` ago, in Unix nanoseconds.
pub(crate) fn nanos_ago(elapsed: Duration) -> u64 {
    now().0.saturating_sub(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX))
}

/// The time `elapsed` ago, for display. Saturates at 1970.
pub(crate) fn rfc3339_ago(elapsed: Duration) -> humantime::Rfc3339Timestamp {
    let seconds = unix_seconds().saturating_sub(elapsed.as_secs());
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds))
}

/// How long an irreversible action must stay due before the clock is trusted.
pub(crate) const CLOCK_SETTLE_DELAY: Duration = Duration::from_secs(3600);

/// Something that becomes due at a date, and cannot be undone. A clock that is wrong for a moment must
/// not cause it.
#[derive(Debug, Default)]
pub(crate) struct DueDate {
    since: Option<Instant>,
}

impl DueDate {
    /// Records `is_due`, and returns whether it was true at every call for at least `delay`.
    /// A restart resets the wait.
    pub(crate) fn debounce(&mut self, is_due: bool, delay: Duration) -> bool {
        if !is_due {
            self.since = None;
            return false;
        }
        // `Instant` does not follow changes of the date.
        self.since.get_or_insert_with(Instant::now).elapsed() >= delay
    }
}
