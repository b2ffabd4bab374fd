//! Completes the STILL IN USE column of `audit exposed` by polling nodes and comparing values.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt};
use keyhole_domain::{SecretId, ValueKey, Version};
use keyhole_evidence::{Holder, Reports, StillInUse, holders, nodes_to_poll, still_in_use};
use keyhole_proto::v1;
use keyhole_state::Secret;
use tonic::Status;

use super::By;
use crate::manager::Manager;
use crate::node_reports::HolderReports;
use crate::seal::OpaqueValue;
use crate::values::open_stored;

/// How many secrets the nodes are asked about at the same time.
const CONCURRENT_SECRETS: usize = 8;
/// The most secrets that get a note with the reason.
const MAX_NOTES: usize = 20;

pub(super) async fn complete(
    manager: &Manager,
    by: &By,
    answer: &mut v1::AuditAnswer,
) -> Result<(), Status> {
    let mut rows: BTreeMap<SecretId, Vec<&mut v1::AuditRow>> = BTreeMap::new();
    for row in answer.rows.iter_mut().filter(|row| !row.is_in_use) {
        if let Ok(id) = row.secret_id.parse() {
            rows.entry(id).or_default().push(row);
        }
    }

    let ids: Vec<SecretId> = rows.keys().copied().collect();
    let mut polls = stream::iter(ids)
        .map(|id| async move { (id, holders_of(manager, by, id).await) })
        .buffered(CONCURRENT_SECRETS);
    let mut notes = BTreeMap::new();
    while let Some((id, holders)) = polls.next().await {
        let Some(secret) = manager.view(by, |state| state.secrets().get(&id).cloned()) else {
            continue;
        };
        let is_result = manager.view(by, |state| state.template(id).is_some());
        let first_with_value = first_versions_of_values(manager, by, &secret)?;
        let have_same_value =
            |one, other| first_with_value.get(&one) == first_with_value.get(&other);
        for row in rows.remove(&id).unwrap_or_default() {
            let reason = manager.view(by, |state| {
                still_in_use(state, &secret, &row.versions, &holders, have_same_value)
            });
            if let Some(reason) = reason {
                row.is_in_use = true;
                notes
                    .entry(row.secret.clone())
                    .or_insert_with(|| note(&row.secret, is_result, reason));
            }
        }
    }

    let more = notes.len().saturating_sub(MAX_NOTES);
    answer.notes.extend(notes.into_values().take(MAX_NOTES));
    if more > 0 {
        answer.notes.push(format!("{more} more secrets are still in use for similar reasons"));
    }
    Ok(())
}

async fn holders_of(manager: &Manager, by: &By, id: SecretId) -> Vec<Holder> {
    let poll_targets = manager.view(by, |state| nodes_to_poll(state, id));
    // After a backup, most secrets are on no node.
    let holder_reports = if poll_targets.is_empty() {
        None
    } else {
        Some(HolderReports::gather(manager, &v1::ReadsQuestion::default(), poll_targets).await)
    };
    manager.view(by, |state| match (state.secrets().get(&id), &holder_reports) {
        (None, _) => Vec::new(),
        (Some(secret), Some(holder_reports)) => holder_reports.holders(state, secret),
        (Some(secret), None) => holders(state, &Reports::new(), secret),
    })
}

/// For each stored version, the first one with the same bytes.
fn first_versions_of_values(
    manager: &Manager,
    by: &By,
    secret: &Secret,
) -> Result<BTreeMap<Version, Version>, Status> {
    let mut values: Vec<(Version, OpaqueValue)> = Vec::new();
    let mut firsts = BTreeMap::new();
    for (version, stored) in secret.versions.iter() {
        let value =
            open_stored(manager, by, ValueKey { secret: secret.id, version }, &stored.value)?;
        let first = values.iter().find(|(_, known)| *known == value).map(|(first, _)| *first);
        firsts.insert(version, first.unwrap_or(version));
        if first.is_none() {
            values.push((version, value));
        }
    }
    Ok(firsts)
}

fn note(name: &str, is_result: bool, reason: StillInUse) -> String {
    let advice = if is_result {
        "rotate the template's input with --no-fallback, unless that input is not sensitive, such as \
         a user name"
    } else {
        "rotate it to a new value with --no-fallback"
    };
    match reason {
        StillInUse::SameValue { version, exposed } => {
            format!("{name}: version {version} has the same value as version {exposed}; {advice}")
        }
        StillInUse::NeverChanged(exposed) => format!(
            "{name}: all stored versions have the same value, which may be the value of version \
             {exposed}; {advice}"
        ),
        StillInUse::Held(exposed) => {
            format!(
                "{name}: version {exposed} may still be in use; see 'keyhole secret status {name}'"
            )
        }
    }
}
