//! The one-time steps with which a raise of the cluster level converts older data.
//!
//! Invariant: a step belongs to a released level once that release is out, and then never changes,
//! because managers replay old raises.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{FailureAction, Labels, NodeId, Revision, SecretId, ServiceId, Timestamp};

use crate::apply::CommandEffects;
use crate::placement::list_of;
use crate::{
    ChangeKind, ChangedSecret, EXPIRY_LABEL, Revocation, RolloutChange, RowKey, Service,
    ServiceSpec, State, UnconstrainedPolicy, has_expiry_label, min_level,
};

impl State {
    /// The spec that a raise to `level` gives a service, if that differs.
    pub fn spec_after_raise(&self, service: &Service, level: u32) -> Option<ServiceSpec> {
        self.migrated_spec(service.id, &service.spec, level)
    }

    fn migrated_spec(&self, id: ServiceId, old: &ServiceSpec, level: u32) -> Option<ServiceSpec> {
        if self.level >= min_level::MIGRATING_RAISE || level < min_level::MIGRATING_RAISE {
            return None;
        }
        let mut spec = old.clone();
        // A fallback would break a script that rotates a password before it changes the database.
        // Single replicas are included, because their number can change at any time.
        if self.level < min_level::FALLBACKS && spec.on_rotate().is_some() {
            spec.update.failure_action = Some(FailureAction::Pause);
        }
        let is_denied = self
            .cluster()
            .is_some_and(|cluster| cluster.unconstrained == UnconstrainedPolicy::Deny);
        if !(spec.is_placed() || (is_denied && spec.is_unconstrained())) {
            self.place(id, &mut spec);
        }
        (spec != *old).then_some(spec)
    }

    /// Gives an open service all nodes that may run it now. Those that have run it would not be enough
    /// for the next failover.
    fn place(&self, id: ServiceId, spec: &mut ServiceSpec) {
        let nodes = self.nodes_meeting(&spec.constraints);
        let runs_in_group = nodes
            .iter()
            .any(|node| node.remove_after_seconds.is_some() && node.served.contains(&id));
        let mut constraints = spec.constraints.clone();
        constraints.extend(list_of(&nodes, &spec.constraints));
        if runs_in_group || Self::check_constraints(&constraints, &[]).is_err() {
            spec.any_node = true;
        } else {
            spec.constraints = constraints;
        }
    }

    /// Sets the level, and runs the steps of all levels up to it.
    pub(crate) fn migrate_to(&mut self, level: u32, at: Timestamp, effects: &mut CommandEffects) {
        let before = self.level;
        let reaches = |step: u32| before < step && step <= level;
        if reaches(min_level::REVOCATIONS) {
            self.begin_tracking_revocations(effects);
        }
        if reaches(min_level::NODE_CACHES) {
            self.begin_tracking_caches(effects);
        }
        if reaches(min_level::ROLLOUT_HISTORY) {
            self.store_inferred_histories(effects);
        }
        if reaches(min_level::MIGRATING_RAISE) {
            self.migrate_services(level, at, effects);
        }
        self.level = level;
        if reaches(min_level::MIGRATING_RAISE) {
            if before < min_level::PACED_NOTIFICATIONS {
                self.begin_missed_rollouts(at, effects);
            }
            self.move_expiry_labels(effects);
        }
    }

    /// Seeds the nodes' records with estimates.
    fn begin_tracking_revocations(&mut self, effects: &mut CommandEffects) {
        let estimated: Vec<_> =
            self.services.values().flat_map(|service| self.estimate_revocations(service)).collect();
        for service in self.services.keys() {
            for node in self.remembered_nodes(*service) {
                if let Some(node_record) = self.nodes.get_mut(&node) {
                    node_record.served.insert(*service);
                    effects.rows.insert(RowKey::Node(node));
                }
            }
        }
        // The nodes must confirm again, because 0.3 did not make them clear their caches.
        let unconfirmed = Some(self.revision());
        for (node, revocation) in estimated {
            if let Some(node_record) = self.nodes.get_mut(&node) {
                node_record.add_revocation(Revocation { unconfirmed, ..revocation });
            }
        }
    }

    fn estimate_revocations(&self, service: &Service) -> Vec<(NodeId, Revocation)> {
        let nodes = self.remembered_nodes(service.id);
        if nodes.is_empty() {
            return Vec::new();
        }
        let ever_granted = self.revoked_secrets(service.all_grants());
        let granted: BTreeSet<SecretId> = service.live_grants().map(|grant| grant.secret).collect();
        let mut revocations = Vec::new();
        for node in nodes.iter().filter_map(|id| self.nodes.get(id)) {
            let may_serve = self.may_serve(node.id, service);
            let secrets: Vec<_> = ever_granted
                .iter()
                .filter(|secret| !may_serve || !granted.contains(&secret.id))
                .cloned()
                .collect();
            if secrets.is_empty() {
                continue;
            }
            let index = if may_serve { service.index } else { service.index.max(node.index) };
            let revocation = Revocation {
                service: service.id,
                name: service.name.clone(),
                secrets,
                tasks: self.running_task_ids(node.id, service.id),
                unconfirmed: Some(Revision { index, ..self.revision() }),
            };
            revocations.push((node.id, revocation));
        }
        revocations
    }

    /// The nodes of a service's running tasks and of its remembered ended tasks.
    fn remembered_nodes(&self, service: ServiceId) -> BTreeSet<NodeId> {
        self.tasks
            .by_service(service)
            .filter(|task| task.end.as_ref().is_none_or(|end| !end.rejected))
            .map(|task| task.node)
            .collect()
    }

    /// Assumes that each node has cached all that it has run.
    fn begin_tracking_caches(&mut self, effects: &mut CommandEffects) {
        let revision = self.revision();
        for node in self.nodes.values_mut().filter(|node| !node.served.is_empty()) {
            node.cached = node.served.iter().map(|service| (*service, revision)).collect();
            effects.rows.insert(RowKey::Node(node.id));
        }
    }

    /// The leader did not restart or notify all tasks, so any of them may have an old version.
    fn begin_missed_rollouts(&mut self, at: Timestamp, effects: &mut CommandEffects) {
        let mut running: Vec<ServiceId> = self.services.keys().copied().collect();
        running.retain(|id| self.tasks_of_service(*id).running().next().is_some());
        for service in running {
            let rotated = self.track_late_task(service, effects);
            if rotated.is_empty() {
                continue;
            }
            let secrets = rotated.iter().map(|id| ChangedSecret { id: *id, previous: None });
            let change = RolloutChange {
                revision: self.revision(),
                at,
                secrets: secrets.collect(),
                kind: ChangeKind::Value,
            };
            self.begin_rollout(service, rotated, change, effects);
        }
    }

    fn migrate_services(&mut self, level: u32, at: Timestamp, effects: &mut CommandEffects) {
        let mut services = Vec::from_iter(self.services.values().cloned());
        for service in &mut services {
            let id = service.id;
            let previous = service.previous.as_ref();
            if let Some(spec) = previous.and_then(|spec| self.migrated_spec(id, spec, level)) {
                service.previous = Some(spec);
                effects.rows.insert(RowKey::Service(id));
            }
            let Some(spec) = self.spec_after_raise(service, level) else { continue };
            service.has_inherited_pause = spec.update != service.spec.update;
            if spec.is_placed() && !service.spec.is_placed() {
                service.placed_by_raise_at = Some(at);
            }
            service.spec = spec;
            // An update that was planned before the raise would undo it.
            service.index = self.index;
            effects.rows.insert(RowKey::Service(id));
        }
        self.services = services.into_iter().collect();
    }

    fn move_expiry_labels(&mut self, effects: &mut CommandEffects) {
        for secret in self.secrets.values_mut().filter(|secret| has_expiry_label(&secret.labels)) {
            for (version, at) in Vec::from_iter(secret.expiries()) {
                if let Some(stored) = secret.versions.get_mut(version) {
                    Arc::make_mut(&mut stored.value).expires_at = Some(at);
                    effects.rows.insert(RowKey::Version(secret.id, version));
                }
            }
            let mut labels = secret.labels.as_map().clone();
            labels.remove(EXPIRY_LABEL);
            if let Ok(labels) = Labels::new(labels) {
                secret.labels = labels;
            }
            effects.rows.insert(RowKey::Secret(secret.id));
        }
    }
}
