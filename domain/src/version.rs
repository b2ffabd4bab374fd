//! Versions of a secret, revisions of the cluster's state, and timestamps.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

/// A version of one secret: 1, 2, 3 and so on. A number is never reused, not even after a rollback.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Version(NonZeroU64);

/// Why a text cannot be parsed as a version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("version {text:?} is not a positive integer")]
pub struct VersionError {
    text: String,
}

impl Version {
    /// The version that a new secret has.
    pub const FIRST: Self = Self(NonZeroU64::MIN);
    /// The number under which the text of a secret's template is encrypted. No version ever gets
    /// it.
    pub const TEMPLATE: Self = Self(NonZeroU64::MAX);

    /// Returns `None` for zero.
    pub fn new(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }

    /// The number, from 1 up.
    pub fn get(self) -> u64 {
        self.0.get()
    }

    /// The next version. Saturates, but no secret gets that far.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl FromStr for Version {
    type Err = VersionError;

    fn from_str(text: &str) -> Result<Self, VersionError> {
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let number = if digits { text.parse().ok() } else { None };
        number
            .and_then(Self::new)
            .ok_or_else(|| VersionError { text: text.chars().take(32).collect() })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.0)
    }
}

/// A point in the cluster's history: an incarnation, and an index in the Raft log. A higher
/// incarnation is always newer, whatever the index is.
///
/// A cluster that is restored from a backup continues at the backup's index. Nodes may already have
/// seen a higher index. They still accept the restored cluster, because its incarnation is higher.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Revision {
    /// 1 in a new cluster. A restore or `--force-new-cluster` sets it to the current Unix time in
    /// seconds, but always increases it.
    ///
    /// The number 0 means that a node has received nothing yet.
    pub incarnation: u64,
    /// The index of the last change in the Raft log.
    pub index: u64,
}

impl Revision {
    /// Whether a node that has the revision `seen` may change to this revision. It may not if this
    /// revision is older than `seen`, or if its incarnation is 0.
    #[must_use]
    pub fn may_follow(self, seen: Self) -> bool {
        self.incarnation > 0 && self >= seen
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.index)
    }
}

/// A time, in nanoseconds since 1970-01-01 UTC.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Debug,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    /// A time after the year 2554 becomes the last whole second that fits.
    pub fn from_secs(unix_seconds: u64) -> Self {
        Self(unix_seconds.min(u64::MAX / Self::NANOS_PER_SECOND) * Self::NANOS_PER_SECOND)
    }

    pub fn as_secs(self) -> u64 {
        self.0 / Self::NANOS_PER_SECOND
    }

    /// Zero if `earlier` is not earlier.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    #[must_use]
    pub fn saturating_add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time.as_nanos().try_into().unwrap_or(u64::MAX)))
    }

    #[must_use]
    pub fn saturating_sub(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(time.as_nanos().try_into().unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_never_accepts_an_older_revision() {
        let at = |incarnation, index| Revision { incarnation, index };
        assert!(at(1, 7).may_follow(at(1, 7)) && at(1, 8).may_follow(at(1, 7)));
        assert!(at(2, 1).may_follow(at(1, 7)), "a restore begins another history");
        assert!(!at(1, 6).may_follow(at(1, 7)) && !at(1, 9).may_follow(at(2, 1)));
        assert!(!at(0, 9).may_follow(Revision::default()), "of no history");
    }

    #[test]
    fn versions_start_at_one() {
        assert_eq!("1".parse::<Version>().unwrap(), Version::FIRST);
        assert_eq!(Version::FIRST.next().get(), 2);
        for text in ["", "0", "-1", "+1", "v1", "1.0", "99999999999999999999"] {
            assert!(text.parse::<Version>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_higher_incarnation_is_newer() {
        let old = Revision { incarnation: 1, index: 900 };
        let restored = Revision { incarnation: 2, index: 5 };
        assert!(restored > old);
    }
}
