//! The one-time steps with which a raise of the cluster level converts older data.
//!
//! Invariant: a step belongs to a released level once that release is out, and then never changes,
//! because managers replay old raises.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{FailureAction, Labels, NodeId, Revision, SecretId, ServiceId, Timestamp};

use crate::apply::CommandEffects;
use crate::{
    ChangedSecret, EXPIRY_LABEL, Revocation, RolloutChange, RowKey, Service, State,
    has_expiry_label, min_level,
};

impl State {
    /// The services to which a raise to `level` gives the failure action `pause`.
    pub fn services_paused_by_raise(&self, level: u32) -> Vec<&Service> {
        if self.level >= min_level::FALLBACKS || level < min_level::MIGRATING_RAISE {
            return Vec::new();
        }
        self.services.values().filter(|service| service.spec.on_rotate().is_some()).collect()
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
        self.level = level;
        if reaches(min_level::MIGRATING_RAISE) {
            if before < min_level::PACED_NOTIFICATIONS {
                self.begin_missed_rollouts(at, effects);
            }
            if before < min_level::FALLBACKS {
                self.keep_pausing(effects);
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
                is_urgent: false,
                is_canary: false,
                is_fallback: false,
            };
            self.begin_rollout(service, rotated, change, effects);
        }
    }

    /// A fallback would break a script that rotates a password before it changes the database. Single
    /// replicas are included, because their number can change at any time.
    fn keep_pausing(&mut self, effects: &mut CommandEffects) {
        let mut services = Vec::from_iter(self.services.values().cloned());
        for service in &mut services {
            for spec in [&mut service.spec].into_iter().chain(&mut service.previous) {
                if spec.on_rotate().is_some() {
                    spec.update.failure_action = Some(FailureAction::Pause);
                    effects.rows.insert(RowKey::Service(service.id));
                }
            }
            service.has_inherited_pause = service.spec.on_rotate().is_some();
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
