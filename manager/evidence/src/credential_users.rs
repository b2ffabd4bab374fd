//! Decides whether an old credential is still needed.
//!
//! A rotator may not see all tasks, so the reasons mention only services and nodes.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::Version;
use keyhole_state::{ScopedState, Secret};

use crate::{Holder, HolderCheck, Reason};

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
        may_have_it && HolderCheck::Rotator.is_blocked_by(&holder.reason)
    });
    describe(scoped, &holders)
}

fn describe(scoped: ScopedState<'_>, holders: &[Holder]) -> Vec<String> {
    let mut processes = BTreeMap::new();
    let [mut copying, mut pinning, mut fallen_back, mut unrecorded, mut unknown, mut serving] =
        [const { BTreeSet::new() }; 6];
    for holder in holders {
        let service = match holder.service_id.and_then(|id| scoped.service(id)) {
            Some(_) => holder.service.as_str(),
            None => "(outside your scope)",
        };
        let node = holder.node.and_then(|node| scoped.state.nodes().get(&node));
        let hostname = node.map_or("a node", |node| node.hostname.as_str());
        match &holder.reason {
            Reason::Process(process) if process.version.is_ok() => {
                processes.insert((holder.task, process.pid), 1 + u64::from(process.more)).is_none()
            }
            Reason::Copy => copying.insert(service),
            Reason::Pin if holder.has_fallen_back(scoped.state) => fallen_back.insert(service),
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
        ("service", fallen_back, " has fallen back to it"),
        ("a node has lost its record of the reads of service", unrecorded, ""),
        ("it is unknown what was read on", unknown, ""),
        ("tasks can still read it on", serving, ""),
    ] {
        if !names.is_empty() {
            let names = Vec::from_iter(names.into_iter().take(MAX_NAMES)).join(", ");
            reasons.push(format!("{prefix} {names}{suffix}"));
        }
    }
    reasons
}

#[cfg(test)]
mod tests {
    use keyhole_domain::{HoldKind, ServiceId, Timestamp};
    use keyhole_state::{Command, Scope, ServiceRequest};

    use super::*;
    use crate::{HeldVersion, Process};
    use keyhole_state::fixture::{apply, state_with_secret};

    const CURRENT: Option<Version> = Some(Version::FIRST);

    /// The blockers of `version`, if the service `web` holds the current version for these reasons.
    fn blockers(scope: &Scope, version: Option<Version>, reasons: &[Reason]) -> Vec<String> {
        let (mut state, secret) = state_with_secret();
        let id = ServiceId::from_entropy([1; 16]);
        let name = "web".parse().unwrap();
        apply(&mut state, Command::CreateService { id, name, spec: ServiceRequest::default() });
        let holders = reasons.iter().map(|reason| Holder {
            service: "web".to_owned(),
            service_id: Some(id),
            node: None,
            task: None,
            carrier: secret,
            version: HeldVersion::Exactly(Version::FIRST),
            reason: reason.clone(),
        });
        revocation_blockers(
            state.scoped_to(scope),
            &state.secrets()[&secret],
            version,
            holders.collect(),
        )
    }

    #[test]
    fn only_holders_of_the_version_block() {
        assert_eq!(blockers(&Scope::ALL, CURRENT, &[Reason::Pin]), ["service web pins it"]);
        assert!(blockers(&Scope::ALL, Version::new(2), &[Reason::Pin]).is_empty());
        assert!(blockers(&Scope::ALL, None, &[Reason::Pin]).is_empty());
        assert!(blockers(&Scope::ALL, CURRENT, &[Reason::FilePending]).is_empty());
    }

    #[test]
    fn a_service_outside_the_scope_blocks_anonymously() {
        let scope = Scope::new(&[], &["api".to_owned()]).unwrap();
        assert_eq!(
            blockers(&scope, CURRENT, &[Reason::Pin]),
            ["service (outside your scope) pins it"]
        );
    }

    #[test]
    fn a_process_counts_once_and_explains_a_copy() {
        let process = Reason::Process(Process {
            pid: Some(7),
            program: "app".to_owned(),
            version: Ok(Version::FIRST),
            kind: HoldKind::Read,
            read_at: Timestamp(1),
            more: 2,
        });
        let reasons = [process.clone(), process, Reason::Copy];
        assert_eq!(blockers(&Scope::ALL, CURRENT, &reasons), ["3 programs still have it"]);
    }
}
