//! Tells a rotator who may still need an old credential.
//!
//! The rotator may not see all tasks, so the reasons name only services and nodes.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, Version};
use keyhole_evidence::{Caller, Holder, Reason, is_current_read, questions};
use keyhole_proto::v1;
use keyhole_state::ScopedState;

use crate::authz::{Authorized, act};
use crate::manager::Manager;
use crate::reads::Inquiry;

/// So many names are given in one reason.
const NAMED: usize = 5;

/// Why the credential of this version has to stay. `needed_by` is empty if nothing speaks for it.
/// `None` stands for a
/// credential that no stored version is known to have, so that each version but the current one counts.
pub(super) async fn usage(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    id: SecretId,
    version: Option<Version>,
) -> v1::RotateAtSourceReply {
    let questions = manager.view(by, |state| questions(state, id));
    let inquiry = Inquiry::make(manager, &v1::ReadsQuestion::default(), questions).await;
    manager.read_scoped(by, |scoped| {
        let Some(secret) = scoped.state.secrets().get(&id) else { return Default::default() };
        let mut holders = inquiry.holders(scoped.state, secret);
        holders.retain(|holder| {
            let may_have_it = match version {
                Some(version) => holder.version.may_be(version),
                None => holder.version.may_differ_from(secret.current),
            };
            may_have_it && Caller::Rotator.is_blocked_by(&holder.reason)
        });
        v1::RotateAtSourceReply {
            needed_by: describe(scoped, &holders),
            is_current_read: is_current_read(scoped.state, &inquiry.reports(scoped.state), secret),
            ..Default::default()
        }
    })
}

fn describe(scoped: ScopedState<'_>, holders: &[Holder]) -> String {
    let mut processes = BTreeMap::new();
    let [mut copying, mut pinning, mut unrecorded, mut silent, mut late] =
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
            Reason::File | Reason::FilePending => late.insert(hostname),
            Reason::Process(_)
            | Reason::OfflineTask
            | Reason::Revocation { .. }
            | Reason::OfflineCache
            | Reason::Unanswered
            | Reason::Unchecked
            | Reason::ForgottenTask => silent.insert(hostname),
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
    for (before, names, after) in [
        ("service", copying, " has read it and no other version since, so it may have a copy"),
        ("service", pinning, " pins it"),
        ("a node has lost its record of the reads of service", unrecorded, ""),
        ("nobody knows what was read on", silent, ""),
        ("tasks can still read it on", late, ""),
    ] {
        if !names.is_empty() {
            let names = Vec::from_iter(names.into_iter().take(NAMED)).join(", ");
            reasons.push(format!("{before} {names}{after}"));
        }
    }
    reasons.join("; ")
}
