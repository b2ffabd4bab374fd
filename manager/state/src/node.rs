//! Nodes are the machines that run tasks.
//!
//! A node's labels come from its token or from an operator. Constraints choose nodes by label, so
//! a node that could change its own labels could give itself access to secrets.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    Constraint, JoinTerms, Labels, NodeFacts, NodeId, Revision, SecretId, ServiceId, TaskId,
    Timestamp,
};

use crate::min_level;
use crate::{
    NodeChange, Outcome, Rejection, Revocation, RowKey, State,
    apply::{ApplyContext, CommandEffects},
};

/// Whether a node may run tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Availability {
    /// New tasks of the node can get secrets.
    #[default]
    Active,
    /// The tasks of the node keep their secrets, but new tasks get none.
    Pause,
    /// The tasks of the node lose their secrets, and new tasks get none.
    Drain,
}

/// A machine that joined the cluster to run tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The id of the node, which is also in its certificate.
    pub id: NodeId,
    /// The host name of the machine when it joined.
    pub hostname: String,
    /// The labels that its token or operators gave the node.
    pub labels: Labels,
    /// Whether the node may run tasks.
    pub availability: Availability,
    /// When the machine joined.
    pub joined_at: Timestamp,
    /// The log index of the command that created the node or last changed its settings.
    pub index: u64,
    /// Whether the node has yet to present a certificate from the current root CA.
    pub former_certificate: bool,
    /// The highest cluster level that the node reports supporting. 0 before cluster level 1.
    pub level: u32,
    /// The machine's uid in Kubernetes. It is empty if the node has joined with a join token.
    pub machine: String,
    /// The `not_before` of the certificate on the node's last stream, in Unix seconds. 0 for its
    /// first certificate, and before cluster level 2.
    pub certified_since: u64,
    /// The services that the node has run. Empty before cluster level 3.
    pub served: BTreeSet<ServiceId>,
    /// Those of `served` whose files the node may still have, each with its last claim there. Empty
    /// before cluster level 4.
    pub cached: BTreeMap<ServiceId, Revision>,
    /// What the node or its processes may still have without a grant. Empty before cluster level 3.
    pub revocations: Vec<Revocation>,
    /// When the node was stopped while tasks ran. `None` once it is back, and before cluster level 4.
    pub stopped_at: Option<Timestamp>,
    /// When it was shut down in good order, so that it holds nothing. `None` once it is back.
    pub shut_down_at: Option<Timestamp>,
    /// Whether its token had labels. It then gets only services that require a label or its id.
    pub is_restricted: bool,
    /// It expires when it has been offline for this long.
    pub remove_after_seconds: Option<u32>,
    /// Whether it meets no host name constraint, because its name belongs to another node.
    pub is_name_withheld: bool,
}

/// A machine that joins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewNode {
    pub id: NodeId,
    pub hostname: String,
    /// Its uid in Kubernetes, or empty.
    pub machine: String,
    /// `None` for the ordinary token.
    pub terms: Option<JoinTerms>,
    pub is_name_withheld: bool,
}

impl NewNode {
    /// A machine with the ordinary token.
    pub fn new(id: NodeId, hostname: String) -> Self {
        Self { id, hostname, machine: String::new(), terms: None, is_name_withheld: false }
    }
}

/// A node that was removed with `--force`. The machine may be compromised, and may still have the
/// join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForcedRemoval {
    pub hostname: String,
    pub at: Timestamp,
}

const MAX_FORCED_REMOVALS: usize = 100;
/// A constraint may list thousands of machines, and a refusal travels in a header.
const MAX_QUOTED_BYTES: usize = 300;

impl Node {
    /// Whether the node has switched to a newer certificate than the one valid from `not_before`.
    /// If so, only a stale copy of its data directory can present that one.
    pub fn has_newer_certificate(&self, not_before: u64) -> bool {
        not_before < self.certified_since
    }

    /// Whether the certificate valid from `not_before` may be renewed. Normally only the recorded
    /// one may, if there is one. A newer one may belong to a clone, so it must first open a stream,
    /// which records it. An expired one cannot open a stream and is exempt: if the original node
    /// still ran, it would have moved on to a later certificate by now.
    pub fn may_renew(&self, not_before: u64, is_expired: bool) -> bool {
        let is_unrecorded = self.certified_since == 0;
        let is_current = self.certified_since == not_before;
        is_unrecorded || is_current || (is_expired && !self.has_newer_certificate(not_before))
    }

    /// Whether the node has joined through Kubernetes, rather than with a join token.
    pub fn is_in_kubernetes(&self) -> bool {
        !self.machine.is_empty()
    }

    /// Whether its last report was that of a stop or a shutdown.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped_at.is_some() || self.shut_down_at.is_some()
    }

    pub(crate) fn meets(&self, constraint: &Constraint, level: u32) -> bool {
        if level >= min_level::CASELESS_HOSTNAMES {
            constraint.admits(&self.facts())
        } else {
            constraint.admits_case_sensitively(&self.facts())
        }
    }

    /// Why it may not run a service with these constraints. The text follows the node's name.
    pub(crate) fn placement_refusal(
        &self,
        constraints: &[Constraint],
        level: u32,
    ) -> Option<String> {
        for constraint in constraints {
            if !self.meets(constraint, level) {
                let mut text = constraint.to_string();
                if level >= min_level::PLACEMENTS && text.len() > MAX_QUOTED_BYTES {
                    text.replace_range(text.floor_char_boundary(MAX_QUOTED_BYTES).., "...");
                }
                return Some(format!("does not meet the constraint {text}"));
            }
            if self.is_name_withheld && constraint.hostname().is_some() {
                let other = if level >= min_level::OWNED_NAMES { "another" } else { "a connected" };
                return Some(format!(
                    "has joined under the name of {other} node, so it does not meet the \
                     constraint {constraint}; see 'keyhole status'"
                ));
            }
        }
        if self.is_restricted && !constraints.iter().any(Constraint::requires_label_or_id) {
            return Some(
                "has joined with a labelled token, so it gets only services with a constraint \
                 that requires one of its labels, or its id"
                    .to_owned(),
            );
        }
        None
    }

    /// The facts that the constraints of services can refer to.
    pub fn facts(&self) -> NodeFacts<'_> {
        NodeFacts { id: self.id, hostname: &self.hostname, labels: &self.labels }
    }
}

impl NodeChange {
    /// The index that the node must still have for its labels to be replaced, if any.
    fn expected_index(&self) -> Option<u64> {
        (self.expected != 0).then_some(self.expected)
    }
}

impl State {
    pub(crate) fn note_node_stop(
        &mut self,
        node: NodeId,
        at: Timestamp,
    ) -> Result<CommandEffects, Rejection> {
        self.nodes.get_mut(&node).ok_or(Rejection::NotAMember { node })?.stopped_at = Some(at);
        Ok(CommandEffects::rows([RowKey::Node(node)], Outcome::Done))
    }

    /// The nodes with this host name, in any case.
    pub fn namesakes(&self, hostname: &str) -> impl Iterator<Item = &Node> {
        let ids = self.node_names.get(&hostname.to_ascii_lowercase());
        ids.into_iter().flatten().filter_map(|id| self.nodes.get(id))
    }

    pub(crate) fn insert_node(&mut self, node: Node) {
        self.node_names.entry(node.hostname.to_ascii_lowercase()).or_default().insert(node.id);
        self.nodes.insert(node.id, node);
    }

    /// Adds a joining node. In Kubernetes, this removes the previous node of the same name.
    pub(crate) fn add_or_replace_node(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        new: &NewNode,
    ) -> Result<CommandEffects, Rejection> {
        let NewNode { id, hostname, machine, terms, is_name_withheld } = new.clone();
        let JoinTerms { labels, remove_after_seconds } = terms.unwrap_or_default();
        if self.member_or_expired_node(id).is_some() {
            return Err(Rejection::IdTaken { kind: "node", id: id.to_string() });
        }
        let mut node = Node {
            id,
            hostname,
            is_restricted: !labels.as_map().is_empty(),
            labels,
            remove_after_seconds,
            is_name_withheld,
            shut_down_at: None,
            availability: Availability::Active,
            joined_at: at,
            index,
            former_certificate: false,
            level: 0,
            machine,
            certified_since: 0,
            served: BTreeSet::new(),
            cached: BTreeMap::new(),
            stopped_at: None,
            revocations: Vec::new(),
        };

        let mut effects = match self.node_replaced_by(&node) {
            Some(previous) => self.remove_node(previous)?,
            None => CommandEffects::rows([], Outcome::Done),
        };
        // The manager has decided whether the owner is offline, but another namesake may have joined since.
        if self.level >= min_level::OWNED_NAMES && !is_name_withheld {
            node.is_name_withheld = !self.claim_name(new, &mut effects);
        }
        self.insert_node(node);
        effects.rows.insert(RowKey::Node(id));
        Ok(CommandEffects { outcome: Outcome::Node(id), ..effects })
    }

    /// Returns the Kubernetes node whose name a joining node takes over. Node names are unique in
    /// Kubernetes, so the previous node never comes back.
    fn node_replaced_by(&self, joining: &Node) -> Option<NodeId> {
        if !joining.is_in_kubernetes() {
            return None;
        }
        self.namesakes(&joining.hostname)
            .find(|node| node.is_in_kubernetes() && node.hostname == joining.hostname)
            .map(|node| node.id)
    }

    pub(crate) fn change_node(
        &mut self,
        index: u64,
        id: NodeId,
        change: &NodeChange,
    ) -> Result<CommandEffects, Rejection> {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(not_found(id));
        };
        if let Some(labels) = &change.labels {
            let actual = node.index;
            if let Some(expected) = change.expected_index()
                && expected != actual
            {
                let name = node.hostname.clone();
                return Err(Rejection::OutOfSequence { kind: "node", name, expected, actual });
            }
            node.labels = labels.clone();
        }
        node.index = index;
        if let Some(availability) = change.availability {
            node.availability = availability;
        }

        let mut rows = vec![RowKey::Node(id)];
        if node.availability == Availability::Active {
            let admitted = self.admit_waiting_tasks(id);
            rows.extend(admitted.into_iter().map(RowKey::Task));
        }
        Ok(CommandEffects { nodes: [id].into(), ..CommandEffects::rows(rows, Outcome::Node(id)) })
    }

    /// Stops holding back the tasks that were claimed while the node was paused, and returns them.
    fn admit_waiting_tasks(&mut self, id: NodeId) -> Vec<TaskId> {
        let waiting: Vec<_> =
            self.tasks.by_node(id).filter(|task| task.waits_for_node).map(|task| task.id).collect();
        for task_id in &waiting {
            if let Some(task) = self.tasks.get_mut(task_id) {
                task.waits_for_node = false;
            }
        }
        waiting
    }

    pub(crate) fn note_node_certificate(
        &mut self,
        id: NodeId,
        not_before: u64,
    ) -> Result<CommandEffects, Rejection> {
        let node = self.nodes.get_mut(&id).ok_or(Rejection::NotAMember { node: id })?;
        node.certified_since = not_before;
        Ok(CommandEffects::rows([RowKey::Node(id)], Outcome::Node(id)))
    }

    /// Removes a node and remembers its host name, so that a rejoin can be reported.
    pub(crate) fn force_remove_node(
        &mut self,
        at: Timestamp,
        id: NodeId,
    ) -> Result<CommandEffects, Rejection> {
        let hostname =
            self.member_or_expired_node(id).ok_or_else(|| not_found(id))?.hostname.clone();
        let removals = &mut self.cluster_mut()?.forced_removals;
        removals.retain(|removal| removal.hostname != hostname);
        if removals.len() == MAX_FORCED_REMOVALS {
            removals.remove(0);
        }
        removals.push(ForcedRemoval { hostname, at });
        let mut effects = self.remove_untrusted_node(id, None)?;
        effects.rows.insert(RowKey::Cluster);
        Ok(effects)
    }

    /// Removes a node at an operator's request. The machine may be compromised, so its secrets are
    /// marked as exposed.
    pub(crate) fn remove_untrusted_node(
        &mut self,
        id: NodeId,
        successor: Option<NodeId>,
    ) -> Result<CommandEffects, Rejection> {
        let node = self.member_or_expired_node(id).ok_or_else(|| not_found(id))?;
        let secrets = self.secrets_on(node);
        let heir = self.heir_of(node, successor);
        let mut effects = match self.expired_nodes.remove(&id) {
            Some(_) => CommandEffects::rows([RowKey::ExpiredNode(id)], Outcome::Node(id)),
            None => self.remove_node(id)?,
        };
        if let Some(heir) = heir {
            self.set_name_withheld(heir, false, &mut effects);
        }
        for id in secrets {
            if let Some(secret) = self.secrets.get_mut(&id) {
                secret.on_removed_node = Some(secret.last);
                effects.rows.insert(RowKey::Secret(id));
            }
        }
        Ok(effects)
    }

    /// The secrets that a node may have had, including template inputs. Empty before cluster level
    /// 3.
    fn secrets_on(&self, node: &Node) -> BTreeSet<SecretId> {
        let mut secrets = BTreeSet::new();
        for service in node.served.iter().filter_map(|id| self.services.get(id)) {
            for grant in service.all_grants() {
                secrets.extend(self.secret_and_inputs(grant.secret).map(|secret| secret.id));
            }
        }
        for revoked in node.revocations.iter().flat_map(|revocation| &revocation.secrets) {
            secrets.extend(self.secret_and_inputs(revoked.id).map(|secret| secret.id));
            // The template may be gone by now, so the revocation has its own list of inputs.
            secrets.extend(revoked.inputs.iter().copied());
        }
        secrets
    }

    pub(crate) fn remove_node(&mut self, id: NodeId) -> Result<CommandEffects, Rejection> {
        let name =
            self.nodes.remove(&id).ok_or_else(|| not_found(id))?.hostname.to_ascii_lowercase();
        let namesakes = self.node_names.entry(name.clone()).or_default();
        namesakes.remove(&id);
        if namesakes.is_empty() {
            self.node_names.remove(&name);
        }
        let mut effects = CommandEffects::rows([RowKey::Node(id)], Outcome::Node(id));
        effects.nodes.insert(id);
        let tasks: Vec<_> = self.tasks.by_node(id).map(|task| (task.id, task.service)).collect();
        for (task, service) in tasks {
            self.tasks.remove(&task);
            self.release_grants(service, task, &mut effects);
            effects.rows.insert(RowKey::Task(task));
        }
        Ok(effects)
    }
}

fn not_found(id: NodeId) -> Rejection {
    Rejection::NotFound { kind: "node", name: id.to_string() }
}
