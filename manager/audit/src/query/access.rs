//! `secret access`: who can currently get a secret, and who has lost access.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use keyhole_domain::SecretId;
use keyhole_state::{ContainedInput, Node, Role, Scope, Secret, Service, State};

use super::walk::{DeliverySnapshot, Subject};
use super::{Log, Query, QueryResult};
use crate::event::{ChangeKind, Event, Object};
use crate::gap::{Gap, Gaps};
use keyhole_evidence::{Effect, Holder, HolderCheck, Reason};

/// A party with current or former access to a secret.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccessRow {
    pub kind: AccessKind,
    /// The party's name or host name.
    pub name: String,
    /// How the party gets the secret, such as `has a grant`.
    pub how: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessKind {
    Service,
    Node,
    Operator,
    Manager,
    Template,
}

impl AccessKind {
    /// The value of the KIND column.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Node => "node",
            Self::Operator => "operator",
            Self::Manager => "manager",
            Self::Template => "template",
        }
    }

    fn row(self, name: impl ToString, how: impl Into<String>) -> AccessRow {
        AccessRow { kind: self, name: name.to_string(), how: how.into() }
    }
}

/// Everything in `scope` that can currently get a secret, directly or through a template.
pub fn current_access(
    state: &State,
    scope: &Scope,
    secret: SecretId,
    holders: &[Holder],
) -> Vec<AccessRow> {
    let visible = state.scoped_to(scope);
    let mut services = grantees(state, secret);
    services.retain(|(service, _)| visible.service(service.id).is_some());
    let mut rows = Vec::new();
    for (service, carrier) in &services {
        let how = match visible.secret(carrier.id) {
            Some(carrier) if carrier.id == secret => "has a grant".to_owned(),
            Some(carrier) => format!("has a grant of {}", carrier.name),
            None => "has a grant of a template's result".to_owned(),
        };
        rows.push(AccessKind::Service.row(&service.name, how));
    }
    rows.extend(eligible_nodes(state, &services));
    rows.extend(nodes_without_grant(state, scope, holders));
    if !scope.is_limited() {
        for operator in state.operators().values() {
            if let Some(way) = access_path(state, operator.role, &operator.scope, secret) {
                let how = format!("{}: {way}", operator.role);
                rows.push(AccessKind::Operator.row(&operator.name, how));
            }
        }
    }
    for member in state.members().values().filter(|member| member.voter) {
        rows.push(
            AccessKind::Manager.row(&member.hostname, "root and the group keyhole are admins"),
        );
    }
    rows
}

/// The nodes that may run any of `services`, sorted by host name.
fn eligible_nodes(state: &State, services: &[(&Service, &Secret)]) -> Vec<AccessRow> {
    let mut nodes: Vec<&Node> = state.nodes().values().collect();
    nodes.sort_by_key(|node| &node.hostname);
    let mut rows = Vec::new();
    for node in nodes {
        let admitted = services.iter().filter(|(service, _)| may_run(state, node, service));
        let names: BTreeSet<&str> = admitted.map(|(service, _)| service.name.as_str()).collect();
        if !names.is_empty() {
            let names: Vec<&str> = names.into_iter().collect();
            rows.push(
                AccessKind::Node.row(&node.hostname, format!("may run {}", names.join(", "))),
            );
        }
    }
    rows
}

/// The services with access to a secret, each with the granted secret that contains it.
fn grantees(state: &State, secret: SecretId) -> Vec<(&Service, &Secret)> {
    let mut services = Vec::new();
    for carrier in state.secret_and_results(secret) {
        for service in state.users_of(carrier.id) {
            let has_secret = service.live_grants().any(|grant| {
                let version = service.fixed_version(grant).unwrap_or(carrier.current);
                grant.secret == carrier.id
                    && carrier.contained_input(version, secret) != ContainedInput::Absent
            });
            if has_secret {
                services.push((service, carrier));
            }
        }
    }
    services
}

fn may_run(state: &State, node: &Node, service: &Service) -> bool {
    let supports_pods = service.spec.pods.is_empty() || node.is_in_kubernetes();
    supports_pods && state.may_serve(node.id, service)
}

/// The nodes that may still hold a secret for a service that is no longer entitled to it there.
fn nodes_without_grant(state: &State, scope: &Scope, holders: &[Holder]) -> Vec<AccessRow> {
    let mut reasons = BTreeMap::new();
    for holder in holders {
        let Some(node) = holder.node.and_then(|node| state.nodes().get(&node)) else { continue };
        if HolderCheck::Access.effect(&holder.reason) == Effect::Ignored
            || holder.service_id.is_some_and(|id| state.is_entitled(node.id, id, holder.carrier))
            || !scope.has_service_named(&holder.service)
        {
            continue;
        }
        let key = (&node.hostname, node.id, &holder.service);
        if matches!(holder.reason, Reason::Revocation { .. } | Reason::File) {
            reasons.insert(key, "has not confirmed the revocation for");
        } else {
            reasons.entry(key).or_insert("may still have it in a process of");
        }
    }
    reasons
        .into_iter()
        .map(|((hostname, _, service), reason)| {
            AccessKind::Node.row(hostname, format!("{reason} {service}"))
        })
        .collect()
}

/// How an operator with this role and scope could get a secret.
pub(super) fn access_path(
    state: &State,
    role: Role,
    scope: &Scope,
    secret: SecretId,
) -> Option<&'static str> {
    let visible = state.scoped_to(scope);
    match role {
        Role::Admin | Role::Writer => state
            .secret_and_results(secret)
            .any(|carrier| visible.secret(carrier.id).is_some())
            .then_some("can grant it to a task"),
        Role::Rotator => {
            let stored = visible.secret(secret)?;
            let has_source = state.rotations().contains_key(&secret) || stored.origin.is_some();
            has_source.then_some("makes its values")
        }
        Role::Backup => Some("makes backups, which its recipients can open"),
        Role::Auditor => None,
    }
}

impl Query {
    /// The services and templates that lost access to the filter's secret during the period.
    pub fn lost_access(
        &self,
        log: &impl Log,
        snapshot: DeliverySnapshot,
    ) -> io::Result<QueryResult<Vec<AccessRow>>> {
        let subject = Subject::Secret(self.filter.clone());
        let mut gaps = Gaps::default();
        // The actor who revoked each service's grant, or `None` if the service still has it.
        let mut services: BTreeMap<String, Option<String>> = BTreeMap::new();
        let mut rows = BTreeSet::new();
        self.walk_back(
            log,
            snapshot,
            &subject,
            &mut gaps,
            |walk, actor| {
                for finding in std::mem::take(&mut walk.findings.0).into_keys() {
                    if let Some(service) = finding.service {
                        services.entry(service).or_insert_with(|| actor.map(ToString::to_string));
                    }
                }
            },
            |event| rows.extend(self.dropped_input_row(event)),
        )?;
        for (service, actor) in services {
            if !self.scope.has_service_named(&service) {
                gaps.add(Gap::HIDDEN_SERVICES);
            } else if let Some(actor) = actor {
                rows.insert(
                    AccessKind::Service.row(service, format!("had a grant, which {actor} revoked")),
                );
            }
        }
        Ok(QueryResult { found: rows.into_iter().collect(), gaps, is_subject_known: true })
    }

    fn dropped_input_row(&self, event: Event) -> Option<AccessRow> {
        let drops_secret = event.facts.changes.iter().any(|change| match &change.what {
            ChangeKind::InputDropped(input) => self.filter.matches_secret(&input.name, &input.id),
            _ => false,
        });
        if !event.succeeded() || !drops_secret {
            return None;
        }
        let Some(Object::Version(result)) = event.facts.objects.first() else { return None };
        let how = format!("had it as an input, which {} dropped", event.actor);
        result.is_in(&self.scope).then(|| AccessKind::Template.row(&result.secret, how))
    }
}
