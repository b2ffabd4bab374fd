//! Writes the reads that a node reports to the audit log, and wakes the rollouts that wait for them.
//!
//! Invariant: the node's id and name come from its certificate. All other data is unverified, and
//! limited in length.

use std::collections::BTreeSet;

use keyhole_audit::{Read, SecretRef, SecretVersionRef};
use keyhole_domain::{NodeId, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_state::{Command, LookupIntent, State};
use tonic::Status;

use crate::authz::{Authorized, act};
use crate::clock;
use crate::manager::Manager;
use crate::status::{internal, invalid};

/// The most reads in one report.
const MAX_READS: usize = 1_000;
/// The most characters of a name. Valid ones are shorter.
const MAX_NAME_CHARS: usize = 300;

pub(super) async fn wake_rollouts(
    manager: &Manager,
    by: &Authorized<act::Report>,
    reads: &[v1::ReportedRead],
) -> Result<(), Status> {
    let node = by.subject().id();
    let (services, times): (BTreeSet<_>, BTreeSet<_>) = manager.view(by, |state| {
        let allowed = reads.iter().take(MAX_READS).filter(|read| !read.is_refused);
        let awaited = allowed.filter_map(|read| {
            let service = state.find_service(&read.service, LookupIntent::Grant).ok()?;
            let value = ValueKey {
                secret: read.secret_id.parse().ok()?,
                version: Version::new(read.version)?,
            };
            state.awaits_read(node, service, value).then_some((service.id, Timestamp(read.at)))
        });
        awaited.unzip()
    });
    if let Some(&read_at) = times.first() {
        let services = services.into_iter().collect();
        manager.propose(by, Command::WakeRollouts { node, services, read_at }).await?;
    }
    Ok(())
}

/// Returns whether the audit log has accepted the reads.
pub(super) async fn write(
    manager: &Manager,
    by: &Authorized<act::Report>,
    reads: Vec<v1::ReportedRead>,
    lost: u64,
) -> Result<bool, Status> {
    if reads.is_empty() && lost == 0 {
        return Ok(true);
    }
    if reads.len() > MAX_READS {
        return Err(invalid(format!("a report has more than {MAX_READS} reads")));
    }
    let node = by.subject().id();
    let at = clock::now().0;
    let events: Vec<_> = manager
        .view(by, |state| reads.iter().map(|read| audit_event(state, node, at, read)).collect());
    let audit = manager.audit.clone();
    let written = tokio::task::spawn_blocking(move || audit.try_record_reads(node, &events, lost));
    written.await.map_err(|error| internal("cannot write the node's reads to the audit log", error))
}

fn audit_event(state: &State, node: NodeId, at: u64, read: &v1::ReportedRead) -> Read {
    let service = state.find_service(&read.service, LookupIntent::Grant);
    // A file that an older node has left may have only the name.
    let id = read.secret_id.parse().ok().or_else(|| state.secret_id(&read.secret.parse().ok()?));
    let secret = id.and_then(|id| SecretRef::lookup(state, id));
    let value = id.and_then(|id| SecretVersionRef::stored(state, id, Version::new(read.version)?));
    Read {
        at,
        // A clock that is ahead must not move a read into the future.
        first: read.at.min(at),
        node: node.to_string(),
        hostname: state.nodes().get(&node).map(|node| node.hostname.clone()).unwrap_or_default(),
        service: truncate(service.map_or(read.service.as_str(), |service| service.name.as_str())),
        secret: truncate(secret.as_ref().map_or(&read.secret, |known| &known.name)),
        version: read.version,
        program: truncate(&read.program),
        outcome: if read.is_refused { "refused" } else { "allowed" }.to_owned(),
        count: read.count,
        login_uid: read.login_uid,
        inputs: value.map(|value| value.inputs).unwrap_or_default(),
        secret_id: id.map(|id| id.to_string()),
        removed: secret.is_none(),
        field_of: secret.and_then(|secret| secret.field_of),
    }
}

fn truncate(name: &str) -> String {
    name.chars().take(MAX_NAME_CHARS).collect()
}
