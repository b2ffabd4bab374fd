//! Times: as RFC 3339 where they have to be exact, and in Docker's words ("2 minutes ago") for
//! people.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Datelike, Utc};
use humantime::DurationError;

/// Parses the value of an option, such as `30d`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|error| match error {
        DurationError::UnknownUnit { unit, value, .. } if unit.is_empty() => format!(
            "it needs a unit: {value}d for days, {value}h for hours, {value}m for minutes, or \
             {value}s for seconds"
        ),
        error => error.to_string(),
    })
}

/// Formats a time in nanoseconds since 1970-01-01 UTC as RFC 3339, with nanoseconds.
pub fn rfc3339(nanos: u64) -> String {
    humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string()
}

/// The date and time of a number of nanoseconds since 1970-01-01 UTC.
pub fn utc(nanos: u64) -> DateTime<Utc> {
    DateTime::UNIX_EPOCH + Duration::from_nanos(nanos)
}

/// The day in UTC, such as `Dec 19`, and with its year if that is not the present one.
pub fn day(nanos: u64, now_nanos: u64) -> String {
    let time = utc(nanos);
    let layout = if time.year() == utc(now_nanos).year() { "%b %d" } else { "%b %d %Y" };
    time.format(layout).to_string()
}

/// As [`day`], with the time: `Dec 19 08:15`.
pub fn day_and_minute(nanos: u64, now_nanos: u64) -> String {
    format!("{} {}", day(nanos, now_nanos), utc(nanos).format("%H:%M"))
}

/// The current time in nanoseconds since 1970-01-01 UTC.
pub fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}

/// The time from `then_nanos` to `now_nanos` in words: "2 minutes ago". A time in the future counts as now.
pub fn ago(then_nanos: u64, now_nanos: u64) -> String {
    format!("{} ago", elapsed(then_nanos, now_nanos))
}

/// As [`ago`], without that word.
pub fn elapsed(then_nanos: u64, now_nanos: u64) -> String {
    duration(now_nanos.saturating_sub(then_nanos) / 1_000_000_000)
}

/// The time from `now_nanos` to `then_nanos` in words: "in 3 hours", or "3 hours ago" if it has passed.
pub fn until(then_nanos: u64, now_nanos: u64) -> String {
    match then_nanos.checked_sub(now_nanos) {
        Some(left) => format!("in {}", duration(left / 1_000_000_000)),
        None => format!("{} ago", duration((now_nanos - then_nanos) / 1_000_000_000)),
    }
}

/// When a certificate expires or has expired: "expires in 3 hours", "expired 3 hours ago".
pub fn expiry(at_nanos: u64, now_nanos: u64) -> String {
    format!(
        "{} {}",
        if at_nanos < now_nanos { "expired" } else { "expires" },
        until(at_nanos, now_nanos)
    )
}

/// A number of seconds in Docker's words, for example "5 minutes".
pub(crate) fn duration(seconds: u64) -> String {
    let minutes = seconds / 60;
    // Round to the nearest hour, as Docker does.
    let hours = (seconds + 1_800) / 3_600;
    match (seconds, minutes, hours) {
        (0, _, _) => "Less than a second".to_owned(),
        (1, _, _) => "1 second".to_owned(),
        (..60, _, _) => format!("{seconds} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, ..60, _) => format!("{minutes} minutes"),
        (_, _, 1) => "About an hour".to_owned(),
        (_, _, ..48) => format!("{hours} hours"),
        _ if hours < 24 * 7 * 2 => format!("{} days", hours / 24),
        _ if hours < 24 * 30 * 2 => format!("{} weeks", hours / 24 / 7),
        _ if hours < 24 * 365 * 2 => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", seconds / 3_600 / 24 / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_as_dockers() {
        for (seconds, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (120, "2 minutes"),
            (3_599, "59 minutes"),
            (3_600, "About an hour"),
            (2 * 3_600, "2 hours"),
            (47 * 3_600, "47 hours"),
            (48 * 3_600, "2 days"),
            (14 * 86_400, "2 weeks"),
            (60 * 86_400, "2 months"),
            (730 * 86_400, "2 years"),
        ] {
            assert_eq!(duration(seconds), text);
        }
    }

    #[test]
    fn relative_times_tolerate_clock_skew() {
        assert_eq!(ago(2_000_000_000, 1_000_000_000), "Less than a second ago");
        assert_eq!(ago(0, 120_000_000_000), "2 minutes ago");
        assert_eq!(until(120_000_000_000, 0), "in 2 minutes");
        assert_eq!(until(0, 120_000_000_000), "2 minutes ago");
        assert_eq!(expiry(120_000_000_000, 0), "expires in 2 minutes");
        assert_eq!(expiry(0, 120_000_000_000), "expired 2 minutes ago");
    }

    #[test]
    fn exact_times_have_nanoseconds_and_a_z() {
        assert_eq!(rfc3339(1_700_000_000_123_456_789), "2023-11-14T22:13:20.123456789Z");
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000000000Z");
    }

    #[test]
    fn a_day_has_its_year_unless_that_is_the_present_one() {
        let evening = 1_699_135_387_120_000_000;
        assert_eq!(day_and_minute(evening, evening + 1), "Nov 04 22:03");
        assert_eq!(day_and_minute(0, evening), "Jan 01 1970 00:00");
    }
}
