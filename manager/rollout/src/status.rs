//! The word in which the facts tell the decisions how far a step or a replica has come.

use keyhole_state::{Finding, FindingKind, ReplicaRef};

/// What one poll shows about a step. A running replica is only ever `Running`, `Passed` or `Broken`.
/// A finding explains the status to people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Status {
    /// A node does not report, so nothing is known.
    Silent(Finding),
    /// Nothing runs with the change: the order is pending or refused, or the successor is missing.
    Waiting(Finding),
    /// The replica runs, but has not been healthy with its files for the monitor period.
    Running(Finding),
    /// The replica has been healthy with its files for the monitor period.
    Passed,
    /// The replica has crashed with the change or stays unhealthy, or the order has failed.
    Broken(Finding),
    /// The replica runs with older files, which this order will not replace.
    Outdated,
    /// Nobody needs the result any more.
    Obsolete,
}

impl Status {
    pub(crate) fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_))
    }

    pub(crate) fn finding(&self) -> Option<&Finding> {
        match self {
            Self::Silent(finding)
            | Self::Waiting(finding)
            | Self::Running(finding)
            | Self::Broken(finding) => Some(finding),
            Self::Passed | Self::Outdated | Self::Obsolete => None,
        }
    }
}

pub(crate) fn finding(replica: &ReplicaRef, kind: FindingKind, detail: Option<&str>) -> Finding {
    let detail = detail.map(str::to_owned);
    Finding { replica: replica.clone(), kind, detail, follows_late_open: false }
}
