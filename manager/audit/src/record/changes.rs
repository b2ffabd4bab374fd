//! Lists what a command changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

use keyhole_domain::{
    Labels, NodeId, OnRotate, ReadPattern, SecretId, ServiceId, TaskId, UpdateConfig,
};
use keyhole_state::{
    ClusterChange, Command, CommandEffects, GrantRequest, NewNode, NewTemplate, NodeChange,
    Outcome, RowKey, ServiceChange, ServiceRequest, State,
};

use crate::event::{Change, ChangeKind, Grant, ServiceRef};
use crate::value::SecretRef;

/// A restarted manager must find the same facts in the lines that an earlier release has written.
const ON_ROTATE_LEVEL: u32 = 7;

/// The changes of one command, and the secrets that they mention.
#[derive(Debug, Default)]
pub(super) struct ChangeList {
    pub(super) changes: Vec<Change>,
    pub(super) secrets: BTreeSet<SecretId>,
    /// The tasks that the command may end implicitly, each with its service's name.
    unlisted_tasks: Vec<(TaskId, String)>,
}

/// What a change does to the spec of its service.
pub fn service_changes(state: &State, change: &ServiceChange) -> Vec<ChangeKind> {
    let changes = ChangeList::new(state, &change.to_command()).changes;
    changes.into_iter().map(|change| change.what).collect()
}

impl ChangeList {
    /// Call this before the command is applied.
    pub(super) fn new(state: &State, command: &Command) -> Self {
        let mut list = Self::default();
        list.add_command(state, command);
        list
    }

    pub(super) fn add(&mut self, service: Option<&str>, what: ChangeKind) {
        self.changes.push(Change { service: service.map(Into::into), what });
    }

    fn add_command(&mut self, state: &State, command: &Command) {
        let name = |id: ServiceId| ServiceRef::lookup(state, id).name;
        let spec = |id| state.services().get(id).map(|old| old.spec.request()).unwrap_or_default();
        let empty = &ServiceRequest::default();
        match command {
            Command::CreateService { name, spec, .. } => {
                self.add_spec(state, name.as_str(), empty, spec);
            }
            Command::UpdateService { id, spec: next, .. } => {
                self.add_spec(state, &name(*id), &spec(id), next);
            }
            Command::RollbackService { id } => {
                if let Some(previous) =
                    state.services().get(id).and_then(|old| old.previous.as_ref())
                {
                    self.add_spec(state, &name(*id), &spec(id), &previous.request());
                }
            }
            Command::RemoveService { id } => self.add_spec(state, &name(*id), &spec(id), empty),
            Command::ApplyServices { changes } => {
                for change in changes {
                    self.add_service_change(state, change);
                }
            }
            Command::BeginTrial { tasks, .. } => {
                for id in tasks {
                    let service = state.running_or_ended_task(id).map(|task| name(task.service));
                    self.add(service.as_deref(), ChangeKind::CanaryTask { task: id.to_string() });
                }
            }
            Command::RollbackSecrets { targets, .. } if targets.len() > 1 => {
                for target in targets {
                    let secret = SecretRef::lookup_or_id(state, target.secret);
                    self.add(
                        None,
                        ChangeKind::SecretRolledBack { secret, version: target.version.get() },
                    );
                }
            }
            Command::EndTrial { reason, .. } => self.add(None, text(reason.clone())),
            Command::WriteTemplate(new) => self.add_dropped_inputs(state, new),
            Command::SyncItems { items, .. } => {
                let item = match &items[..] {
                    [] => return,
                    [only] => only.item.to_string(),
                    // A viewer may have only one of them in its scope.
                    [first, ..] => {
                        format!("items of {} (section {})", first.item.store, first.item.section)
                    }
                };
                self.add(None, ChangeKind::Synced { item });
            }
            Command::ForbidFallback { .. } => self.add_setting("fallback", "no".to_owned()),
            Command::ForgetOrigin { .. } => self.add(None, ChangeKind::OriginRemoved),
            Command::SetSecretLabels { id, labels, .. } => {
                if let Some(secret) = state.secrets().get(id) {
                    self.add_label_keys(None, secret.labels.as_map(), labels.as_map());
                }
            }
            Command::SetExpiry { at, .. } => {
                let at = UNIX_EPOCH + Duration::from_nanos(at.0);
                self.add_setting("expires", humantime::format_rfc3339_seconds(at).to_string());
            }
            Command::ChangeNode { id, change } => self.add_node(state, *id, change),
            Command::JoinNode(NewNode { terms: Some(terms), .. })
            | Command::ShowGroupToken { terms, .. } => {
                self.add(None, text(terms.options().join(" ")))
            }
            Command::ChangeCluster(change) => self.add_cluster(change),
            Command::RaiseLevel { level, .. } => {
                for service in state.services().values() {
                    if let Some(next) = state.spec_after_raise(service, *level) {
                        let before = service.spec.request();
                        self.add_spec(state, service.name.as_str(), &before, &next.request());
                    }
                }
            }
            Command::NoteLevel { node, level } => {
                let from_level = state.nodes().get(node).map_or(0, |node| node.level);
                let is_new =
                    from_level == 0 && state.tasks_of_node(*node).with_ended().next().is_none();
                if from_level < *level && !is_new {
                    self.add(None, ChangeKind::NodeUpgraded { from_level });
                }
            }
            Command::ShowToken { is_lasting: true, .. } => {
                self.add(None, ChangeKind::TokenWithoutEnd);
            }
            Command::SyncTasks { node, live, .. } => {
                let listed: BTreeSet<_> = live.iter().collect();
                let unlisted =
                    state.tasks_of_node(*node).running().filter(|task| !listed.contains(&task.id));
                self.unlisted_tasks = unlisted.map(|task| (task.id, name(task.service))).collect();
            }
            _ => {}
        }
    }

    fn add_service_change(&mut self, state: &State, change: &ServiceChange) {
        let name = change.name.as_str();
        match &change.spec {
            None => self.add(Some(name), ChangeKind::Removed),
            Some(_) if change.expected == 0 => self.add(Some(name), ChangeKind::Created),
            Some(_) => {}
        }
        let first = self.changes.len();
        self.add_command(state, &change.to_command());
        // A refused command may name a service that does not exist.
        for added in &mut self.changes[first..] {
            added.service = Some(name.to_owned());
        }
    }

    /// Adds what only the result of the command shows.
    pub(super) fn add_effects(&mut self, command: &Command, effects: &CommandEffects) {
        match (command, &effects.outcome) {
            (
                Command::RollbackSecret { .. } | Command::RollbackSecrets { .. },
                Outcome::Secrets(current),
            ) => {
                if let [(_, version)] = current[..] {
                    self.add(None, ChangeKind::RolledBack { version: version.get() });
                }
            }
            (Command::ClaimTask { .. }, Outcome::Claimed { rejected: Some(reason) }) => {
                self.add(None, text(format!("rejected: {reason}")));
            }
            _ => {}
        }
        for (task, service) in std::mem::take(&mut self.unlisted_tasks) {
            if effects.rows.contains(&RowKey::Task(task)) {
                self.add(Some(&service), ChangeKind::TaskEnded { task: task.to_string() });
            }
        }
    }

    fn add_spec(
        &mut self,
        state: &State,
        name: &str,
        before: &ServiceRequest,
        next: &ServiceRequest,
    ) {
        let service = Some(name);
        for revoked in self.grants_missing_in(state, next, before) {
            self.add(service, ChangeKind::Revoked(revoked));
        }
        for granted in self.grants_missing_in(state, before, next) {
            self.add(service, ChangeKind::Granted(granted));
        }
        self.add_items(service, "constraint", &before.constraints, &next.constraints);
        let any_node = |spec: &ServiceRequest| if spec.any_node { &["any-node"][..] } else { &[] };
        self.add_items(service, "option", any_node(before), any_node(next));
        self.add_items(service, "pods", &before.pods, &next.pods);
        self.add_items(service, "update", &update_items(before.update), &update_items(next.update));
        let [mut before, mut next] = [before, next].map(|spec| spec.labels.as_map().clone());
        if state.level() >= ON_ROTATE_LEVEL {
            let (before, after) = (before.remove(OnRotate::LABEL), next.remove(OnRotate::LABEL));
            if before != after {
                self.add(service, ChangeKind::OnRotate { before, after });
            }
        }
        self.add_label_keys(service, &before, &next);
    }

    /// The grants of `spec` that `other` does not have. Their secrets are added to those of the
    /// command.
    fn grants_missing_in(
        &mut self,
        state: &State,
        other: &ServiceRequest,
        spec: &ServiceRequest,
    ) -> Vec<Grant> {
        let others: BTreeSet<Grant> =
            other.grants.iter().map(|request| grant(state, request)).collect();
        let mut missing = Vec::new();
        for request in &spec.grants {
            let grant = grant(state, request);
            if !others.contains(&grant) {
                missing.push(grant);
                self.secrets
                    .extend(state.secret_and_inputs(request.secret).map(|secret| secret.id));
            }
        }
        missing
    }

    fn add_dropped_inputs(&mut self, state: &State, new: &NewTemplate) {
        let Some(before) = state.template(new.result.id) else { return };
        for id in &before.inputs {
            if new.inputs.iter().all(|input| input.secret != *id)
                && let Some(input) = SecretRef::lookup(state, *id)
            {
                self.add(None, ChangeKind::InputDropped(input));
                self.secrets.insert(*id);
            }
        }
    }

    fn add_node(&mut self, state: &State, id: NodeId, change: &NodeChange) {
        let Some(node) = state.nodes().get(&id) else { return };
        // Unlike other labels, these are logged with their values, because constraints match on
        // them.
        let pairs = |labels: &Labels| -> Vec<String> {
            labels.as_map().iter().map(|(key, value)| format!("{key}={value}")).collect()
        };
        let next = change.labels.as_ref().unwrap_or(&node.labels);
        self.add_items(None, "label", &pairs(&node.labels), &pairs(next));
        if let Some(availability) = change.availability {
            self.add_setting("availability", format!("{availability:?}").to_lowercase());
        }
    }

    fn add_cluster(&mut self, change: &ClusterChange) {
        let ClusterChange { unconstrained, quota_bytes, certificate_seconds, address } = change;
        if let Some(policy) = unconstrained {
            self.add_setting("unconstrained", format!("{policy:?}").to_lowercase());
        }
        if let Some(bytes) = quota_bytes {
            self.add_setting("quota", format!("{bytes} bytes"));
        }
        if let Some(seconds) = certificate_seconds {
            self.add_setting("cert-expiry", format!("{seconds}s"));
        }
        if let Some((member, address)) = address {
            self.add_setting("manager", format!("{member} at {address}"));
        }
    }

    fn add_setting(&mut self, name: &str, value: String) {
        self.add(None, ChangeKind::Setting { name: name.to_owned(), value });
    }

    fn add_items<T: PartialEq + Display>(
        &mut self,
        service: Option<&str>,
        list: &str,
        before: &[T],
        next: &[T],
    ) {
        for item in before.iter().filter(|item| !next.contains(item)) {
            self.add(
                service,
                ChangeKind::ItemRemoved { list: list.into(), item: item.to_string() },
            );
        }
        for item in next.iter().filter(|item| !before.contains(item)) {
            self.add(service, ChangeKind::ItemAdded { list: list.into(), item: item.to_string() });
        }
    }

    fn add_label_keys(
        &mut self,
        service: Option<&str>,
        before: &BTreeMap<String, String>,
        next: &BTreeMap<String, String>,
    ) {
        for key in before.keys().filter(|key| !next.contains_key(*key)) {
            self.add(service, ChangeKind::LabelRemoved { key: key.clone() });
        }
        for (key, _) in next.iter().filter(|(key, value)| before.get(*key) != Some(value)) {
            self.add(service, ChangeKind::LabelSet { key: key.clone() });
        }
    }
}

fn update_items(config: UpdateConfig) -> Vec<String> {
    let parallelism = config.parallelism.map(|count| format!("parallelism={count}"));
    let monitor = config.monitor_millis.map(Duration::from_millis).map(humantime::format_duration);
    let action = config.failure_action.map(|action| format!("failure-action={}", action.as_str()));
    parallelism
        .into_iter()
        .chain(monitor.map(|time| format!("monitor={time}")))
        .chain(action)
        .collect()
}

fn text(text: String) -> ChangeKind {
    ChangeKind::Text { text, secrets: Vec::new() }
}

fn grant(state: &State, request: &GrantRequest) -> Grant {
    let GrantRequest { secret, target, uid, gid, mode, pinned, reads, window } = request;
    let inputs = state.secret_and_inputs(*secret).skip(1);
    Grant {
        secret: SecretRef::lookup_or_id(state, *secret),
        inputs: inputs.filter_map(|input| SecretRef::lookup(state, input.id)).collect(),
        pinned: pinned.map(|version| version.get()),
        target: target.to_string(),
        uid: *uid,
        gid: *gid,
        mode: mode.bits().into(),
        reads: (*reads != ReadPattern::Once).then(|| reads.to_string()),
        window: window.is_on().then(|| window.to_string()),
    }
}
