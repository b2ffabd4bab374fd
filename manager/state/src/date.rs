//! Dates in messages.

use std::time::{Duration, UNIX_EPOCH};

use keyhole_domain::Timestamp;

/// The day in UTC, such as `2027-01-02`.
pub(crate) fn format_date(at: Timestamp) -> String {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(at.0));
    time.to_string()[.."YYYY-MM-DD".len()].to_owned()
}
