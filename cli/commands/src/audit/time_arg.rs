//! The times of `--since` and `--until`.

use std::time::{Duration, UNIX_EPOCH};

const DAY: Duration = Duration::from_hours(24);

/// A relative or absolute time from the command line. Days are those of UTC.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TimeArg {
    Ago(Duration),
    /// Since 1970.
    At(Duration),
    /// The beginning of a day, since 1970.
    Day(Duration),
    /// The beginning of the day that was this long ago.
    DayAgo(Duration),
}

impl TimeArg {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let exact =
            |text: &str| humantime::parse_rfc3339_weak(text).ok()?.duration_since(UNIX_EPOCH).ok();
        if let Some(time) = exact(text) {
            return Ok(Self::At(time));
        }
        if let Some(day) = exact(&format!("{text}T00:00:00Z")) {
            return Ok(Self::Day(day));
        }
        match text.to_ascii_lowercase().as_str() {
            "today" => Ok(Self::DayAgo(Duration::ZERO)),
            "yesterday" => Ok(Self::DayAgo(DAY)),
            _ => humantime::parse_duration(text).map(Self::Ago).map_err(|_| {
                "expected a duration such as 30d or 12h, today, yesterday, a date such as \
                 2027-01-02, or 2027-01-02T15:04:05Z"
            }),
        }
    }

    /// Nanoseconds since the Unix epoch. Never 0, which means "unset" in a request.
    pub(crate) fn nanos(self, now: u64) -> u64 {
        let at = match self {
            Self::Ago(time) => now.saturating_sub(nanos(time)),
            Self::DayAgo(time) => (now - now % nanos(DAY)).saturating_sub(nanos(time)),
            Self::At(time) | Self::Day(time) => nanos(time),
        };
        at.max(1)
    }

    /// Like [`Self::nanos`], but a day yields its last nanosecond.
    pub(crate) fn last_nanos(self, now: u64) -> u64 {
        match self {
            Self::Day(_) | Self::DayAgo(_) => self.nanos(now).saturating_add(nanos(DAY) - 1),
            Self::Ago(_) | Self::At(_) => self.nanos(now),
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_day_is_the_same_as_its_date() {
        let now = TimeArg::parse("2027-03-01T15:04:05Z").unwrap().nanos(0);
        let period = |text| TimeArg::parse(text).map(|day| (day.nanos(now), day.last_nanos(now)));
        assert_eq!(period("today"), period("2027-03-01"));
        assert_eq!(period("Yesterday"), period("2027-02-28"));
        assert_eq!(period("yesterday").unwrap().1 + 1, period("today").unwrap().0);
        assert!(period("tomorrow").unwrap_err().contains("yesterday"));
    }
}
