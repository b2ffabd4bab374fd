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

/// When something began that has lasted for this time, in nanoseconds since 1970.
pub(crate) fn began(lasted: Duration) -> u64 {
    now().0.saturating_sub(u64::try_from(lasted.as_nanos()).unwrap_or(u64::MAX))
}

/// When something began that has lasted for this time, as people read it. A clock near 1970 is no
/// error.
pub(crate) fn beginning_of(lasted: Duration) -> humantime::Rfc3339Timestamp {
    let seconds = unix_seconds().saturating_sub(lasted.as_secs());
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds))
}

/// How long the clock has to demand something that cannot be undone.
pub(crate) const CLOCK_DOUBT_DELAY: Duration = Duration::from_secs(3600);

/// Something that becomes due at a date, and cannot be undone. A clock that is wrong for a moment must
/// not cause it.
#[derive(Debug, Default)]
pub(crate) struct DueDate {
    since: Option<Instant>,
}

impl DueDate {
    /// Whether this has been due at each call for at least the time `doubt`. A new process begins
    /// again.
    pub(crate) fn is_certain(&mut self, is_due: bool, doubt: Duration) -> bool {
        if !is_due {
            self.since = None;
            return false;
        }
        // `Instant` does not follow changes of the date.
        self.since.get_or_insert_with(Instant::now).elapsed() >= doubt
    }
}
