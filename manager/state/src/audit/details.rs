//! What a command changes, in words for the audit. Invariant: no text has a secret value.

use std::collections::BTreeSet;

use keyhole_domain::{Labels, SecretId};

use crate::{
    ClusterChange, Command, CommandEffects, GrantRequest, Outcome, RowKey, ServiceRequest, State,
};

/// The details of one command, and the secrets that they name.
#[derive(Debug, Default)]
pub(super) struct Details {
    pub(super) texts: Vec<String>,
    pub(super) secrets: BTreeSet<SecretId>,
}

impl State {
    /// What a change does to the spec of its service, in the words of the audit.
    pub fn service_differences(&self, change: &crate::ServiceChange) -> Vec<String> {
        Details::of(self, &change.alone()).texts
    }
}

impl Details {
    /// Call this before the command is applied.
    pub(super) fn of(state: &State, command: &Command) -> Self {
        let mut details = Self::default();
        let spec = |id| state.services.get(id).map(|it| it.spec.request()).unwrap_or_default();
        match command {
            Command::CreateService { spec, .. } => {
                details.service(state, &ServiceRequest::default(), spec);
            }
            Command::UpdateService { id, spec: next, .. } => {
                details.service(state, &spec(id), next)
            }
            Command::RollbackService { id } => {
                if let Some(previous) = state.services.get(id).and_then(|it| it.previous.as_ref()) {
                    details.service(state, &spec(id), &previous.request());
                }
            }
            Command::RemoveService { id } => {
                details.service(state, &spec(id), &ServiceRequest::default());
            }
            Command::ApplyServices { changes } => {
                for change in changes {
                    let Self { texts, secrets } = Self::of(state, &change.alone());
                    let life = match change.spec {
                        None => Some("removed".to_owned()),
                        Some(_) => (change.expected == 0).then(|| "created".to_owned()),
                    };
                    details.texts.extend(
                        life.into_iter()
                            .chain(texts)
                            .map(|text| format!("{}: {text}", change.name)),
                    );
                    details.secrets.extend(secrets);
                }
            }
            Command::BeginTrial { tasks, .. } => {
                details.texts.extend(tasks.iter().map(|task| format!("in task {task}")))
            }
            Command::EndTrial { reason, .. } => details.texts.push(reason.clone()),
            Command::WriteTemplate(new) => {
                let before = state.template(new.result.id).into_iter().flat_map(|it| &it.inputs);
                let dropped = before.filter(|id| !new.inputs.iter().any(|it| it.secret == **id));
                for input in dropped.filter_map(|id| state.secrets.get(id)) {
                    details.texts.push(format!("dropped input {}", input.name));
                    details.secrets.insert(input.id);
                }
            }
            Command::SyncItem(sync) => details.texts.push(format!("from {}", sync.item)),
            Command::ForgetOrigin { .. } => details.texts.push("removed its origin".to_owned()),
            Command::SetSecretLabels { id, labels, .. } => {
                if let Some(secret) = state.secrets.get(id) {
                    details.label_keys(&secret.labels, labels);
                }
            }
            Command::ChangeNode { id, change } => {
                let Some(node) = state.nodes.get(id) else { return details };
                // Constraints look at the values, so they decide who gets a secret.
                let pairs = |labels: &Labels| {
                    Vec::from_iter(labels.as_map().iter().map(|(key, it)| format!("{key}={it}")))
                };
                let next = change.labels.as_ref().unwrap_or(&node.labels);
                details.compare("label", &pairs(&node.labels), &pairs(next));
                let availability = change.availability.map(|it| format!("availability {it:?}"));
                details.texts.extend(availability.map(|text| text.to_lowercase()));
            }
            Command::ChangeCluster(change) => details.cluster(change),
            Command::NoteLevel { node, level } => {
                let before = state.nodes.get(node).map_or(0, |node| node.level);
                if before < *level && (before > 0 || state.tasks.count_of_node(*node) > 0) {
                    details.texts.push(format!("upgraded from level {before}"));
                }
            }
            Command::ShowToken { is_lasting: true, .. } => {
                details.texts.push("without an end".to_owned());
            }
            _ => {}
        }
        details
    }

    /// Adds what only the result of the command shows.
    pub(super) fn add_effects(&mut self, command: &Command, effects: &CommandEffects) {
        match (command, &effects.outcome) {
            (Command::RollbackSecret { .. }, Outcome::Secrets(current)) => {
                self.texts
                    .extend(current.first().map(|(_, version)| format!("back to v{version}")));
            }
            (Command::ClaimTask { .. }, Outcome::Claimed { rejected: Some(why) }) => {
                self.texts.push(format!("rejected: {why}"));
            }
            _ => {}
        }
    }

    /// Names the tasks among `live` that a command has ended.
    pub(super) fn add_ended(&mut self, live: &[(RowKey, String)], effects: &CommandEffects) {
        let ended = live.iter().filter(|(row, _)| effects.rows.contains(row));
        self.texts.extend(ended.map(|(_, task)| format!("ended task {task}")));
    }

    fn service(&mut self, state: &State, before: &ServiceRequest, next: &ServiceRequest) {
        for (verb, these, others) in [("revoked", before, next), ("granted", next, before)] {
            let others: BTreeSet<String> =
                others.grants.iter().map(|it| grant(state, it)).collect();
            for request in &these.grants {
                let text = grant(state, request);
                if !others.contains(&text) {
                    self.texts.push(format!("{verb} {text}"));
                    self.secrets.extend(state.ingredients_of(request.secret).map(|it| it.id));
                }
            }
        }
        self.compare("constraint", &before.constraints, &next.constraints);
        self.compare("pods", &before.pods, &next.pods);
        self.label_keys(&before.labels, &next.labels);
    }

    fn compare<T: PartialEq + std::fmt::Display>(&mut self, kind: &str, before: &[T], next: &[T]) {
        for (verb, these, others) in [("removed", before, next), ("added", next, before)] {
            let changed = these.iter().filter(|it| !others.contains(it));
            self.texts.extend(changed.map(|it| format!("{verb} {kind} {it}")));
        }
    }

    /// The values stay out, because they can be long, and people put all kinds of things there.
    fn label_keys(&mut self, before: &Labels, next: &Labels) {
        let [before, next] = [before, next].map(Labels::as_map);
        let gone = before.keys().filter(|key| !next.contains_key(*key));
        self.texts.extend(gone.map(|key| format!("removed label {key}")));
        let set = next.iter().filter(|(key, value)| before.get(*key) != Some(value));
        self.texts.extend(set.map(|(key, _)| format!("set label {key}")));
    }

    fn cluster(&mut self, change: &ClusterChange) {
        let ClusterChange { unconstrained, quota_bytes, certificate_seconds, address } = change;
        let settings = [
            unconstrained.map(|policy| format!("unconstrained {policy:?}").to_lowercase()),
            quota_bytes.map(|bytes| format!("quota {bytes} bytes")),
            certificate_seconds.map(|seconds| format!("cert-expiry {seconds}s")),
            address.as_ref().map(|(member, address)| format!("manager {member} at {address}")),
        ];
        self.texts.extend(settings.into_iter().flatten());
    }
}

/// Such as `payroll as payroll, uid 0, mode 0444`.
fn grant(state: &State, request: &GrantRequest) -> String {
    let GrantRequest { secret, target, uid, gid, mode, pinned, reads } = request;
    let mut names = state.ingredients_of(*secret).map(|it| it.name.as_str());
    let mut text = names.next().map_or_else(|| secret.to_string(), str::to_owned);
    text.extend(pinned.map(|version| format!(" v{version}")));
    let inputs = Vec::from_iter(names).join(" and ");
    text.extend((!inputs.is_empty()).then(|| format!(" (from {inputs})")));
    text += &format!(" as {target}, uid {uid}");
    text.extend((*gid != 0).then(|| format!(", gid {gid}")));
    text += &format!(", mode {:04o}", mode.bits());
    text.extend((*reads != keyhole_domain::ReadPattern::Once).then(|| format!(", reads {reads}")));
    text
}
