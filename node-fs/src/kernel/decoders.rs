//! Functions for tests and fuzz targets. They run the parsers of this module, and drop the results.

use std::time::{Duration, SystemTime};

use super::processes::ProcessStat;
use super::{systemd, unit_reloads};

/// Reads the text as the output of `systemctl show`, and as `/proc/PID/stat`.
pub fn status_text(text: &str) {
    systemd::parse_states(text);
    unit_reloads::parse(text, Duration::from_secs(1000), SystemTime::UNIX_EPOCH);
    ProcessStat::parse(text);
}
