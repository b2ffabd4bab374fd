//! Gaps in the audit log, which may make a query's result incomplete.

use std::collections::BTreeMap;

/// Some lines up to a time may be missing on one manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// Nanoseconds since 1970. [`Gap::ALWAYS`] if even the newest lines may be missing.
    pub until: u64,
    pub missing: Missing,
    /// A phrase that follows the manager's name, such as `was restored from a backup`.
    pub reason: &'static str,
}

/// The kinds of lines that a gap may hide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// Commands, which the other managers have, too.
    Changes,
    Reads,
    /// Denied requests.
    Refusals,
    /// Any line.
    All,
}

impl Gap {
    /// The `until` of a gap that affects every period.
    pub const ALWAYS: u64 = u64::MAX;

    /// Warns a scoped viewer that the visible services are not the only ones that had a secret.
    pub(super) const HIDDEN_SERVICES: Self =
        Self::new(Self::ALWAYS, Missing::All, "has rows about services outside your scope");

    pub const fn new(until: u64, missing: Missing, reason: &'static str) -> Self {
        Self { until, missing, reason }
    }

    pub(super) fn may_hide(&self, kind: Missing) -> bool {
        self.missing == kind || self.missing == Missing::All
    }
}

/// The newest gap for each reason.
#[derive(Debug, Default)]
pub struct Gaps(BTreeMap<&'static str, Gap>);

impl Gaps {
    /// Adds a gap, unless a newer one has the same reason.
    pub fn add(&mut self, gap: Gap) {
        let newest = self.0.entry(gap.reason).or_insert(gap);
        newest.until = newest.until.max(gap.until);
    }

    pub(super) fn remove(&mut self, reason: &str) {
        self.0.remove(reason);
    }

    /// The gaps, in the order of their reasons.
    pub fn iter(&self) -> impl Iterator<Item = &Gap> {
        self.0.values()
    }
}
