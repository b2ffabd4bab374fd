//! Builds the replies to requests that change secrets.

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, Version};
use keyhole_proto::v1;
use keyhole_state::Outcome;
use keyhole_state::plan::reactions::Reactions;
use tonic::Status;

use super::rollouts::causes_restarts;
use crate::authz::AuthorizedCaller;
use crate::codec::revision_out;
use crate::manager::{AppliedCommand, Manager};
use crate::status::internal;

type Reply<T> = Result<T, Status>;

/// What the reply to a write says beside the new versions. The maps are by the id of a secret.
#[derive(Debug, Default)]
pub(super) struct WriteReport {
    /// The new versions of results, by the first changed input of each.
    results: BTreeMap<String, Vec<v1::ResultVersion>>,
    warnings: BTreeMap<String, Vec<String>>,
    reactions: BTreeMap<String, Reactions>,
    /// The warnings about no particular secret. The first one in the reply gets them.
    general: Vec<String>,
}

impl WriteReport {
    pub(super) fn add_result(&mut self, input: SecretId, result: v1::ResultVersion) {
        self.results.entry(input.to_string()).or_default().push(result);
    }

    pub(super) fn warn(&mut self, id: SecretId, text: String) {
        push_new(self.warnings.entry(id.to_string()).or_default(), text);
    }

    pub(super) fn add_reactions(&mut self, reactions: BTreeMap<SecretId, Reactions>) {
        self.reactions.extend(reactions.into_iter().map(|(id, own)| (id.to_string(), own)));
    }

    pub(super) fn warn_of_command(&mut self, warnings: Vec<String>) {
        warnings.into_iter().for_each(|text| push_new(&mut self.general, text));
    }

    pub(super) fn add_to(&mut self, mut changed: v1::SecretChanged) -> v1::SecretChanged {
        changed.results = self.results.remove(&changed.id).unwrap_or_default();
        changed.results.sort_by(|a, b| a.name.cmp(&b.name));
        changed.warnings.extend(self.warnings.remove(&changed.id).unwrap_or_default());
        changed.warnings.append(&mut self.general);
        changed.reactions = self.reactions.remove(&changed.id).map_or_default(reactions_out);
        changed
    }
}

pub(super) fn reactions_out(reactions: Reactions) -> BTreeMap<String, String> {
    reactions
        .into_iter()
        .map(|(service, action)| (service.to_string(), action.to_string()))
        .collect()
}

fn push_new(warnings: &mut Vec<String>, text: String) {
    if !warnings.contains(&text) {
        warnings.push(text);
    }
}

/// The reply to `secret apply`. Each of `items` describes its secret as unchanged, or at least has its id.
pub(super) fn applied_items(
    mut items: Vec<v1::secrets_applied::Item>,
    written: Vec<v1::SecretChanged>,
    mut report: WriteReport,
) -> v1::SecretsApplied {
    let mut written: BTreeMap<_, _> =
        written.into_iter().map(|secret| (secret.id.clone(), secret)).collect();
    for item in &mut items {
        let unchanged = item.secret.take().unwrap_or_default();
        item.secret = Some(match written.remove(&unchanged.id) {
            Some(secret) => {
                item.created = secret.version == Version::FIRST.get();
                item.rotated = !item.created;
                secret
            }
            None => report.add_to(unchanged),
        });
    }
    v1::SecretsApplied { items }
}

/// The reply to a change of one secret.
pub(super) fn secret_changed(
    manager: &Manager,
    by: &AuthorizedCaller,
    applied: &AppliedCommand,
) -> Reply<v1::SecretChanged> {
    let changed = secrets_changed(manager, by, applied)?.pop();
    changed.ok_or_else(|| internal("a change returned no secret", format!("{:?}", applied.outcome)))
}

/// The reply to a change of several secrets. It has the versions that this change created, even if
/// there are newer versions by now.
pub(super) fn secrets_changed(
    manager: &Manager,
    by: &AuthorizedCaller,
    applied: &AppliedCommand,
) -> Reply<Vec<v1::SecretChanged>> {
    let Outcome::Secrets(versions) = &applied.outcome else {
        return Err(internal("a change returned no versions", format!("{:?}", applied.outcome)));
    };
    Ok(manager.view(by, |state| {
        versions
            .iter()
            .map(|(id, version)| {
                let secret = state.secrets().get(id);
                v1::SecretChanged {
                    id: id.to_string(),
                    name: secret.map(|secret| secret.name.to_string()).unwrap_or_default(),
                    version: version.get(),
                    revision: Some(revision_out(applied.revision)),
                    expires_at: secret
                        .and_then(|secret| secret.expiry(*version))
                        .map_or(0, |at| at.0),
                    causes_restarts: causes_restarts(state, *id),
                    has_window: state.reaches_window(*id),
                    ..Default::default()
                }
            })
            .collect()
    }))
}
