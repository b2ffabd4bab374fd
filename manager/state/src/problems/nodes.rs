//! Problems of nodes that are offline or report incompletely, and of tasks without files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::{
    CERTIFICATE_GRACE_PERIOD, Constraint, NodeId, PREVIOUS_RELEASE, Timestamp, time_argument,
};

use super::{Collector, NodePollResult, Outage, Problem, ProblemKind, Symptom, TaskWithoutFiles};
use crate::Node;

impl Collector<'_> {
    pub(super) fn check_nodes(&mut self) {
        let state = self.visible.state;
        let former_ca_deadline = state.cluster().and_then(|cluster| cluster.former_ca_deadline());
        let connected: BTreeMap<_, _> = state
            .nodes()
            .values()
            .filter(|node| self.is_connected(node))
            .map(|node| (&node.hostname, node))
            .collect();
        for (id, poll_result) in &self.facts.nodes {
            let Some(node) = state.nodes().get(id) else { continue };
            let unknown = |text: &str, command: &str| {
                Problem::new(ProblemKind::Unknown, &node.hostname, text, command)
            };
            let problem = match poll_result {
                NodePollResult::Complete => continue,
                NodePollResult::Offline(Outage { since }) => {
                    if node.former_certificate
                        && node.remove_after_seconds.is_none()
                        && let Some(deadline) = former_ca_deadline
                    {
                        let detail = "this offline node must connect while the previous root CA is \
                             trusted; on that node, run";
                        self.add(self.expiry_problem(
                            "node",
                            &node.hostname,
                            deadline,
                            detail,
                            "keyhole node status",
                        ));
                    }
                    self.check_stopped_tasks(node);
                    self.offline_node_problem(node, *since, connected.get(&node.hostname).copied())
                }
                NodePollResult::TimedOut => unknown(
                    "did not report in time what its tasks have read; on that node, run",
                    "keyhole node status",
                ),
                NodePollResult::LostRecords => unknown(
                    "has lost a record of what its tasks have read; this clears at the next read, \
                     or in 10 minutes; on that node, run",
                    "journalctl -u keyhole-node -g 'state file'",
                ),
                NodePollResult::Truncated => unknown(
                    "has more old versions in use than it can list",
                    &format!("keyhole node ps {id}"),
                ),
                NodePollResult::TooOld => unknown(
                    &format!(
                        "runs a release before {PREVIOUS_RELEASE}, so its tasks are neither restarted \
                         nor notified, and their health is unknown; upgrade the node, then run on it"
                    ),
                    "keyhole node reload",
                ),
            };
            self.add(problem);
            self.check_revocations(node);
        }
    }

    /// `namesake` is a connected node with the same host name.
    fn offline_node_problem(
        &self,
        node: &Node,
        since: Timestamp,
        namesake: Option<&Node>,
    ) -> Problem {
        let id = node.id;
        if let Some(seconds) = node.remove_after_seconds {
            let state = if node.shut_down_at.is_some() { "was shut down" } else { "is offline" };
            let text =
                format!("{state}, and will be removed after {} offline", time_argument(seconds));
            let command = format!("keyhole node ps {id}");
            let note = Problem::new(ProblemKind::NodeLeaving, &node.hostname, text, command);
            return Problem { at: since, ..note };
        }
        let mut symptom = None;
        let (text, command) = match namesake {
            Some(new) if new.joined_at > node.joined_at => (
                "is offline, and a new node has its name; if both are the same machine, run",
                format!("keyhole node replace {id} {}", new.id),
            ),
            _ if self.has_to_rejoin(node) => (
                "is offline, and has to rejoin, because its last known certificate is too old to \
                 renew; on that machine, run 'systemctl stop keyhole-credentials.socket keyhole-node' \
                 and 'rm /var/lib/keyhole/node/identity', and join with the token from",
                "keyhole cluster join-token node".to_owned(),
            ),
            _ if node.shut_down_at.is_some() && !node.is_in_kubernetes() => {
                symptom = Some(Symptom::MachineOffline(node.hostname.clone()));
                (
                    "was shut down, and holds no secrets; start it again, or if it is gone for good, run",
                    format!("keyhole node rm {id}"),
                )
            }
            _ if node.stopped_at.is_some() && !node.is_in_kubernetes() => (
                "is offline, because it was stopped; on that machine, run",
                "systemctl start keyhole-node".to_owned(),
            ),
            _ => {
                symptom = Some(Symptom::MachineOffline(node.hostname.clone()));
                ("is offline, so its tasks get no updates", format!("keyhole node ps {id}"))
            }
        };
        let problem = Problem::new(ProblemKind::NodeOffline, &node.hostname, text, command);
        Problem { at: since, symptom, explains: vec![Symptom::NodeBehind(id)], ..problem }
    }

    fn has_to_rejoin(&self, node: &Node) -> bool {
        let Some(cluster) = self.visible.state.cluster() else { return false };
        let issued_at = node.joined_at.max(Timestamp::from_secs(node.certified_since));
        let lifetime = Duration::from_secs(cluster.certificate_seconds);
        let is_too_old =
            self.facts.now.since(issued_at).saturating_sub(lifetime) > CERTIFICATE_GRACE_PERIOD;
        let is_distrusted = node.former_certificate
            && cluster.former_ca_deadline().is_none_or(|deadline| self.has_expired(deadline));
        // In Kubernetes, a node rejoins by itself.
        (is_too_old || is_distrusted) && !node.is_in_kubernetes()
    }

    fn check_stopped_tasks(&mut self, node: &Node) {
        let Some(at) = node.stopped_at else { return };
        let visible = self.visible;
        let services: BTreeSet<_> =
            visible.state.tasks_of_node(node.id).running().map(|task| task.service).collect();
        for service in services.into_iter().filter_map(|id| visible.service(id)) {
            let hostname = node.hostname.clone();
            let text = format!("its tasks on {hostname} lost their secrets when the node stopped");
            let command = format!("keyhole service ps {}", service.name);
            let problem = Problem::new(ProblemKind::NoFiles, service.name.as_str(), text, command);
            self.add(Problem {
                at,
                hostname,
                symptom: Some(Symptom::NodeBehind(node.id)),
                ..problem
            });
        }
    }

    /// `secret status` shows the other revocations, but a removed secret has no status.
    fn check_revocations(&mut self, node: &Node) {
        let secrets = self.visible.state.secrets();
        for revocation in &node.revocations {
            let service = revocation.name.as_str();
            if revocation.pending_secrets().any(|id| !secrets.contains_key(&id))
                && self.visible.has_service_named(service)
            {
                let text = format!(
                    "has not confirmed a revocation, so {service} may still read a removed secret \
                     there"
                );
                let command = format!("keyhole node ps {}", node.id);
                let problem = Problem::new(ProblemKind::Unknown, &node.hostname, text, command);
                self.add(Problem { symptom: Some(Symptom::NodeBehind(node.id)), ..problem });
            }
        }
    }

    fn is_connected(&self, node: &Node) -> bool {
        !matches!(self.facts.nodes.get(&node.id), Some(NodePollResult::Offline(_)))
    }

    pub(super) fn check_namesakes(&mut self) {
        let visible = self.visible;
        let mut by_name: BTreeMap<String, Vec<&Node>> = BTreeMap::new();
        for node in visible.state.nodes().values().filter(|node| {
            self.is_connected(node)
                || (node.is_name_withheld && node.remove_after_seconds.is_none())
        }) {
            by_name.entry(node.hostname.to_ascii_lowercase()).or_default().push(node);
        }
        by_name.retain(|_, nodes| nodes.len() > 1 || nodes[0].is_name_withheld);
        if by_name.is_empty() {
            return;
        }
        for service in visible.services() {
            let lists = service.spec.constraints.iter().filter_map(Constraint::hostname);
            for name in lists.flat_map(|list| list.split(',')) {
                let nodes = by_name.remove(&name.to_ascii_lowercase()).unwrap_or_default();
                if let Some(newcomer) = nodes.iter().find(|node| node.is_name_withheld) {
                    self.add(self.withheld_name_problem(newcomer));
                    continue;
                }
                let Some(newest) = nodes.iter().max_by_key(|node| node.joined_at) else { continue };
                let text = format!(
                    "{} connected nodes have this name, so the constraint of {} cannot tell them \
                     apart; remove the wrong node, or use a label; the newest is",
                    nodes.len(),
                    service.name
                );
                let command = format!("keyhole node inspect {}", newest.id);
                self.add(Problem::new(ProblemKind::SameName, &newest.hostname, text, command));
            }
        }
    }

    fn withheld_name_problem(&self, node: &Node) -> Problem {
        let advice = self.visible.state.takeover_advice(node);
        let text = format!(
            "the machine {} has joined under the name of another node, and meets no host name \
             constraint; unless you know it, remove it; {}",
            node.id, advice.lead
        );
        Problem::new(ProblemKind::SameName, &node.hostname, text, advice.command)
    }

    /// After a power cut, a node's old connection lingers and keeps it out. But that one answers no poll.
    pub(super) fn check_clones(&mut self) {
        for (id, address) in &self.facts.clones {
            if let None | Some(NodePollResult::Offline(_) | NodePollResult::TimedOut) =
                self.facts.nodes.get(id)
            {
                continue;
            }
            let text = format!(
                "a second machine with this node's identity calls from {address}, and gets no \
                 secrets; one of them is a clone and must join again; for the steps, run there"
            );
            self.add(Problem::new(
                ProblemKind::SameName,
                &self.hostname(*id),
                text,
                "keyhole node status",
            ));
        }
    }

    pub(super) fn check_tasks(&mut self) {
        let mut groups: BTreeMap<(&str, NodeId, &Option<String>), usize> = BTreeMap::new();
        for TaskWithoutFiles { node, service, refusal } in &self.facts.without_files {
            *groups.entry((service, *node, refusal)).or_default() += 1;
        }
        for ((service, node, refusal), count) in groups {
            let visible_service =
                self.visible.find_service(service, crate::LookupIntent::Grant).ok();
            if visible_service.is_none() && self.facts.cluster.is_none() {
                continue;
            }
            let hostname = self.hostname(node);
            let mut text = match (refusal, count) {
                (Some(reason), 1) => format!("1 task on {hostname} has no secrets: {reason}"),
                (Some(reason), _) => {
                    format!("{count} tasks on {hostname} have no secrets: {reason}")
                }
                (None, 1) => format!("1 task on {hostname} is waiting for its secrets"),
                (None, _) => format!("{count} tasks on {hostname} are waiting for their secrets"),
            };
            let name = visible_service.map_or(service, |service| service.name.as_str());
            let command = match visible_service {
                Some(_) => format!("keyhole service ps {name}"),
                None => {
                    text += "; on that node, run";
                    "keyhole task ls".to_owned()
                }
            };
            self.add(Problem {
                hostname,
                ..Problem::new(ProblemKind::NoFiles, name, text, command)
            });
        }
    }
}
