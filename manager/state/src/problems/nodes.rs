//! Problems of nodes that are offline or report incompletely, and of tasks without files.

use std::collections::BTreeMap;

use keyhole_domain::{NodeId, Timestamp};

use super::{Collector, NodePollResult, Outage, Problem, ProblemKind, TaskWithoutFiles};
use crate::Node;

impl Collector<'_> {
    pub(super) fn check_nodes(&mut self) {
        let state = self.visible.state;
        let former_ca_deadline = state.cluster().and_then(|cluster| cluster.former_ca_deadline());
        let connected: BTreeMap<_, _> = state
            .nodes()
            .values()
            .filter(|node| {
                !matches!(self.facts.nodes.get(&node.id), Some(NodePollResult::Offline(_)))
            })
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
                        && let Some(deadline) = former_ca_deadline
                    {
                        let detail =
                            "it has to connect while the previous root CA is trusted; there";
                        self.add(self.expiry_problem(
                            "node",
                            &node.hostname,
                            deadline,
                            detail,
                            "keyhole node status",
                        ));
                    }
                    offline_node_problem(node, *since, connected.get(&node.hostname).copied())
                }
                NodePollResult::TimedOut => {
                    unknown("does not say what its tasks have read; there", "keyhole node status")
                }
                NodePollResult::LostRecords => unknown(
                    "has lost a record of what its tasks have read; this clears at the next read, or in 10 minutes; there",
                    "journalctl -u keyhole-node -g 'state file'",
                ),
                NodePollResult::Truncated => unknown(
                    "has more old versions in use than it can list",
                    &format!("keyhole node ps {id}"),
                ),
                NodePollResult::TooOld => unknown(
                    "is too old to vouch for its tasks; after its upgrade",
                    "keyhole node reload",
                ),
            };
            self.add(problem);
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
                (Some(reason), 1) => format!("1 task on {hostname} has none: {reason}"),
                (Some(reason), _) => format!("{count} tasks on {hostname} have none: {reason}"),
                (None, 1) => format!("1 task on {hostname} waits for them"),
                (None, _) => format!("{count} tasks on {hostname} wait for them"),
            };
            let name = visible_service.map_or(service, |service| service.name.as_str());
            let command = match visible_service {
                Some(_) => format!("keyhole service ps {name}"),
                None => {
                    text += "; there";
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

/// `namesake` is a connected node with the same host name.
fn offline_node_problem(node: &Node, since: Timestamp, namesake: Option<&Node>) -> Problem {
    let id = node.id;
    let (text, command) = match namesake {
        Some(new) if new.joined_at > node.joined_at => (
            "is not connected, and a new node has its name; if that is the same machine",
            format!("keyhole node replace {id} {}", new.id),
        ),
        _ => ("is not connected, so its tasks get no changes", format!("keyhole node ps {id}")),
    };
    Problem { at: since, ..Problem::new(ProblemKind::NodeOffline, &node.hostname, text, command) }
}
