//! The option `--expiry` of tokens and operators.

use std::num::NonZero;
use std::str::FromStr;

use keyhole_terminal::text::time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    Seconds(NonZero<u64>),
    Never,
}

impl Expiry {
    pub(crate) fn seconds(self) -> Option<u64> {
        match self {
            Self::Seconds(seconds) => Some(seconds.get()),
            Self::Never => None,
        }
    }
}

impl FromStr for Expiry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "never" {
            return Ok(Self::Never);
        }
        let time = time::parse_duration(text)?;
        let seconds = NonZero::new(time.as_secs());
        seconds
            .map(Self::Seconds)
            .ok_or_else(|| "it must be at least a second; use a time such as 1h".to_owned())
    }
}

/// A date shows that `6m` has meant minutes, and not months.
pub(crate) fn describe(at_nanos: u64, now_nanos: u64) -> String {
    format!(
        "{} ({})",
        time::utc(at_nanos).format("%Y-%m-%d %H:%M UTC"),
        time::until(at_nanos, now_nanos)
    )
}
