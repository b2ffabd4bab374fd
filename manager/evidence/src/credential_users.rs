//! Decides whether an old credential is still needed.
//!
//! A rotator may not see all tasks, so the reasons mention only services and nodes.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::Version;
use keyhole_state::{ScopedState, Secret};

use crate::{Caller, Holder, Reason};

/// The most names in one reason.
const MAX_NAMES: usize = 5;

/// Why the credential in `version` must not be revoked yet. Empty if it may be.
///
/// `None` stands for a credential that belongs to no known version. Then every version but the current
/// one counts.
pub fn revocation_blockers(
    scoped: ScopedState<'_>,
    secret: &Secret,
    version: Option<Version>,
    mut holders: Vec<Holder>,
) -> Vec<String> {
    holders.retain(|holder| {
        let may_have_it = match version {
            Some(version) => holder.version.may_be(version),
            None => holder.version.may_differ_from(secret.current),
        };
        may_have_it && Caller::Rotator.is_blocked_by(&holder.reason)
    });
    describe(scoped, &holders)
}

fn describe(scoped: ScopedState<'_>, holders: &[Holder]) -> Vec<String> {
    let mut processes = BTreeMap::new();
    let [mut copying, mut pinning, mut unrecorded, mut unknown, mut serving] =
        [const { BTreeSet::new() }; 5];
    for holder in holders {
        let service = match holder.service_id.and_then(|id| scoped.service(id)) {
            Some(_) => holder.service.as_str(),
            None => "one outside your scope",
        };
        let node = holder.node.and_then(|node| scoped.state.nodes().get(&node));
        let hostname = node.map_or("a node", |node| node.hostname.as_str());
        match &holder.reason {
            Reason::Process(process) if process.version.is_ok() => {
                processes.insert((holder.task, process.pid), 1 + u64::from(process.more)).is_none()
            }
            Reason::Copy => copying.insert(service),
            Reason::Pin => pinning.insert(service),
            Reason::LostReads => unrecorded.insert(service),
            Reason::File | Reason::FilePending => serving.insert(hostname),
            Reason::Process(_)
            | Reason::OfflineTask
            | Reason::Revocation { .. }
            | Reason::OfflineCache
            | Reason::Unanswered
            | Reason::Unchecked
            | Reason::ForgottenTask => unknown.insert(hostname),
        };
    }
    let mut reasons = Vec::new();
    match processes.values().sum::<u64>() {
        0 => {}
        1 => reasons.push("1 program still has it".to_owned()),
        several => reasons.push(format!("{several} programs still have it")),
    }
    // A running program explains the last read.
    if !processes.is_empty() {
        copying.clear();
    }
    for (prefix, names, suffix) in [
        ("service", copying, " has read it and no other version since, so it may have a copy"),
        ("service", pinning, " pins it"),
        ("a node has lost its record of the reads of service", unrecorded, ""),
        ("nobody knows what was read on", unknown, ""),
        ("tasks can still read it on", serving, ""),
    ] {
        if !names.is_empty() {
            let names = Vec::from_iter(names.into_iter().take(MAX_NAMES)).join(", ");
            reasons.push(format!("{prefix} {names}{suffix}"));
        }
    }
    reasons
}
