//! Builds a command's audit event from the state before and after the command.

mod changes;
mod deliveries;
mod objects;
mod routes;

use std::collections::BTreeSet;

use keyhole_domain::{SecretId, ServiceId, Version};
use keyhole_state::{
    Actor, Command, CommandEffects, Envelope, FallbackDecision, FallbackUpdate, Finding,
    FindingKind, Rejection, RejectionKind, RowKey, State, UnconstrainedPolicy,
};

pub use changes::service_changes;
pub(super) use deliveries::{count_tasks, granted_values};
pub(super) use objects::operator_rights;

use super::event::{
    ChangeKind, Event, EventActor, Facts, Object, Refusal, RefusalKind, ServiceRef,
};
use super::value::{SecretRef, SecretVersionRef};
use changes::ChangeList;
use deliveries::Deliveries;

/// The limit for [`Refusal::users`].
const MAX_USERS: usize = 100;

/// The part of an event that must be captured before its command is applied, because the names of
/// removed objects are gone afterwards.
#[derive(Debug)]
pub struct EventDraft {
    event: Event,
    secrets: BTreeSet<SecretRef>,
    changes: ChangeList,
    deliveries: Deliveries,
    /// The canary versions before the command.
    canaries: Vec<(SecretId, Version)>,
    policy: Option<UnconstrainedPolicy>,
}

impl EventDraft {
    /// Call this before the command is applied at the log index `index`.
    ///
    /// Returns `None` for unaudited commands, in which a machine only reports about itself.
    /// Auditing [`Command::NoteAuditHead`] would append a line, which the manager would have to
    /// report again.
    pub fn begin(state: &State, index: u64, envelope: &Envelope) -> Option<Self> {
        let Envelope { at, actor, via, command } = envelope;
        let action = objects::action(command)?;
        let name = match actor {
            Actor::Operator { id, .. } => {
                state.operators().get(id).map(|operator| operator.name.as_str())
            }
            _ => None,
        };
        let event = Event {
            via: *via,
            may_predate_facts: state.is_below_floor(),
            facts: Facts { objects: objects::objects(state, command), ..Facts::default() },
            ..Event::new(index, at.0, EventActor::new(actor, name), action)
        };
        let changes = ChangeList::new(state, command);
        let named = objects::named_secrets(state, command)
            .into_iter()
            .chain(changes.secrets.iter().copied());
        let archived = match command {
            Command::PurgeSecret { id, name } | Command::RestoreSecret { id, name, .. } => {
                Some(SecretRef::named(*id, name))
            }
            _ => None,
        };
        Some(Self {
            event,
            secrets: named.filter_map(|id| SecretRef::lookup(state, id)).chain(archived).collect(),
            changes,
            deliveries: Deliveries::before(state, command),
            canaries: state
                .canary_versions()
                .map(|(secret, canary_version)| (secret.id, canary_version.version))
                .collect(),
            policy: state.cluster().map(|cluster| cluster.unconstrained),
        })
    }

    /// Completes the event. Call this with the state that has applied or refused the command.
    pub fn finish(
        mut self,
        state: &State,
        command: &Command,
        result: &Result<CommandEffects, Rejection>,
    ) -> Event {
        match result {
            Err(rejection) => self.event.facts.refusal = Some(refusal(state, rejection)),
            Ok(effects) => {
                self.changes.add_effects(command, effects);
                self.add_new_versions(state, effects);
                if let Command::UpdateFallback(update) = command {
                    self.add_fallback_versions(state, update.service);
                    let cause = describe_decision(state, update);
                    self.event.facts.objects.push(Object::Setting(cause));
                }
                if !matches!(command, Command::EndTrial { .. }) {
                    self.add_ended_canaries(state);
                }
                self.event.undo = self.deliveries.undo(state, command);
                if matches!(
                    self.event.actor,
                    EventActor::Operator { .. } | EventActor::Local { .. }
                ) {
                    self.event.facts.routes =
                        routes::changed_routes(state, effects, &self.event, self.policy);
                }
            }
        }
        let mut event = self.event;
        event.facts.changes = self.changes.changes;
        event.facts.secrets = self.secrets.into_iter().collect();
        event
    }

    fn add_new_versions(&mut self, state: &State, effects: &CommandEffects) {
        for row in &effects.rows {
            let RowKey::Version(id, version) = *row else { continue };
            let stored = state.secrets().get(&id).and_then(|secret| secret.versions.get(version));
            if stored.is_none_or(|stored| stored.index != self.event.index) {
                continue;
            }
            let Some(value) = SecretVersionRef::stored(state, id, version) else { continue };
            self.secrets.insert(value.secret_ref());
            if value.inputs.is_empty() {
                self.event.written.push(value);
            }
        }
    }

    /// Adds the versions that the service has after a decision on its fallback.
    fn add_fallback_versions(&mut self, state: &State, id: ServiceId) {
        let Some((service, rollout)) = state.services().get(&id).zip(state.rollouts().get(&id))
        else {
            return;
        };
        for secret in
            rollout.change.secrets.iter().filter_map(|changed| state.secrets().get(&changed.id))
        {
            let version = match service.fallback_version(secret.id) {
                Some(older) if rollout.change.gives_older_versions() => older,
                _ => secret.current,
            };
            let value = SecretVersionRef::plain(secret.id, &secret.name, version);
            self.secrets.insert(value.secret_ref());
            self.event.facts.objects.push(Object::Version(value));
        }
    }

    fn add_ended_canaries(&mut self, state: &State) {
        for &(id, version) in &self.canaries {
            let canary_version = state.secrets().get(&id).and_then(|secret| secret.canary.as_ref());
            if canary_version.is_some_and(|canary_version| canary_version.version == version) {
                continue;
            }
            let Some(secret) = SecretRef::lookup(state, id) else { continue };
            self.secrets.insert(secret.clone());
            self.changes
                .add(None, ChangeKind::CanaryEnded(SecretVersionRef::new(secret, version.get())));
        }
    }
}

fn refusal(state: &State, rejection: &Rejection) -> Refusal {
    let kind = match rejection.kind() {
        RejectionKind::NotFound => RefusalKind::NotFound,
        RejectionKind::AlreadyExists => RefusalKind::AlreadyExists,
        RejectionKind::FailedPrecondition => RefusalKind::FailedPrecondition,
        RejectionKind::Aborted => RefusalKind::Aborted,
        RejectionKind::InvalidArgument => RefusalKind::InvalidArgument,
        RejectionKind::ResourceExhausted => RefusalKind::ResourceExhausted,
        RejectionKind::PermissionDenied => RefusalKind::PermissionDenied,
    };
    let users = match rejection {
        Rejection::InUse { services, .. } => services
            .iter()
            .filter_map(|name| state.find_service(name, keyhole_state::LookupIntent::Grant).ok())
            .map(|service| Object::Service(ServiceRef::lookup(state, service.id)))
            .take(MAX_USERS)
            .collect(),
        Rejection::IsInput { templates, .. } => templates
            .iter()
            .filter_map(|name| state.secret_id(&name.parse().ok()?))
            .filter_map(|id| SecretRef::lookup(state, id))
            .map(Object::Secret)
            .take(MAX_USERS)
            .collect(),
        _ => Vec::new(),
    };
    Refusal { kind, users, text: Some(rejection.to_string()) }
}

impl SecretRef {
    /// `None` if there is no such secret.
    pub fn lookup(state: &State, id: SecretId) -> Option<Self> {
        Some(Self {
            id: id.to_string(),
            name: state.secrets().get(&id)?.name.to_string(),
            field_of: state.source_of_field(id).map(|source| source.name.to_string()),
        })
    }

    fn lookup_or_id(state: &State, id: SecretId) -> Self {
        Self::lookup(state, id).unwrap_or_else(|| Self::named(id, &id))
    }

    pub fn named(id: SecretId, name: &impl ToString) -> Self {
        Self { id: id.to_string(), name: name.to_string(), field_of: None }
    }
}

impl ServiceRef {
    fn lookup(state: &State, id: ServiceId) -> Self {
        let name = state.services().get(&id).map(|service| service.name.to_string());
        Self { id: id.to_string(), name: name.unwrap_or_default() }
    }
}

impl SecretVersionRef {
    /// A version of an ordinary secret: not a field, and without inputs.
    pub fn plain(id: SecretId, name: &impl ToString, version: Version) -> Self {
        Self::new(SecretRef::named(id, name), version.get())
    }

    /// A version of a secret with its inputs. If the version was pruned, its inputs have version 0.
    pub fn stored(state: &State, id: SecretId, version: Version) -> Option<Self> {
        let plain = |id, version| Some(Self::new(SecretRef::lookup(state, id)?, version));
        let inputs = match state.secrets().get(&id)?.versions.get(version) {
            Some(stored) => {
                let inputs = stored.inputs.iter();
                inputs.filter_map(|input| plain(input.secret, input.version.get())).collect()
            }
            None => state
                .secret_and_inputs(id)
                .skip(1)
                .filter_map(|input| plain(input.id, Self::UNKNOWN_VERSION))
                .collect(),
        };
        Some(Self { inputs, ..plain(id, version.get())? })
    }
}

fn describe_decision(state: &State, update: &FallbackUpdate) -> String {
    let Finding { replica, kind, detail, .. } = &update.evidence;
    match (update.decision, kind, detail) {
        // Nothing has happened to this replica. It is only the one that was chosen.
        (FallbackDecision::Attempt, FindingKind::Monitored, Some(reason)) => {
            format!("in {}, because {reason}", replica.name)
        }
        (FallbackDecision::AttemptInterrupted, ..) => {
            format!("because {} was stopped or replaced during its attempt", replica.name)
        }
        _ => format!("because {}", state.describe_cause(&update.evidence)),
    }
}
