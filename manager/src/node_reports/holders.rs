//! Gathers the inputs from which `keyhole_evidence` finds the holders of a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use futures::stream::{self, StreamExt};
use keyhole_domain::{NodeId, SecretId};
use keyhole_evidence::{Holder, NodeReport, Reports};
use keyhole_proto::v1;
use keyhole_state::{Secret, State};

use super::records::{answer_in, reads_in};
use crate::manager::Manager;
use crate::node_poller::NodeAnswers;
use crate::peer_reports::ClusterSessions;

/// How many polls a node receives at a time.
const CONCURRENT_POLLS: usize = 8;

type NodesBySecret = BTreeMap<SecretId, BTreeSet<NodeId>>;

/// What the managers and the nodes have reported about one secret.
pub(crate) struct HolderReports {
    pub(crate) sessions: Arc<ClusterSessions>,
    /// For each carrier of the secret, the nodes that were asked and their answers.
    pub(crate) answers: Vec<(SecretId, BTreeSet<NodeId>, NodeAnswers)>,
}

impl HolderReports {
    /// Sends the [`questions`](keyhole_evidence::questions) for a secret. `template` supplies the other
    /// fields of each request.
    pub(crate) async fn gather(
        manager: &Manager,
        template: &v1::ReadsQuestion,
        nodes_by_secret: NodesBySecret,
    ) -> Self {
        let nodes = nodes_by_secret.values().flatten().copied().collect();
        let sessions = Arc::new(ClusterSessions::gather(manager, nodes).await);
        Self::poll(manager, sessions, template, nodes_by_secret).await
    }

    /// As [`Self::gather`], for several secrets. They share the sessions, which list every file of
    /// their nodes. The polls run concurrently, so that a node that hangs delays them only once.
    pub(crate) async fn gather_many(
        manager: &Manager,
        polls: Vec<(v1::ReadsQuestion, NodesBySecret)>,
    ) -> Vec<Self> {
        let nodes = polls.iter().flat_map(|(_, nodes)| nodes.values().flatten()).copied().collect();
        let sessions = &Arc::new(ClusterSessions::gather(manager, nodes).await);
        join_all(polls.into_iter().map(|(template, nodes)| async move {
            Self::poll(manager, sessions.clone(), &template, nodes).await
        }))
        .await
    }

    /// The sessions come first, so that no node answers from a view older than its confirmed revision.
    async fn poll(
        manager: &Manager,
        sessions: Arc<ClusterSessions>,
        template: &v1::ReadsQuestion,
        nodes_by_secret: NodesBySecret,
    ) -> Self {
        let answers =
            poll_per_secret(manager, template, nodes_by_secret.into_iter().collect()).await;
        Self { sessions, answers }
    }

    pub(crate) fn holders(&self, state: &State, secret: &Secret) -> Vec<Holder> {
        keyhole_evidence::holders(state, &self.reports(state), secret)
    }

    pub(crate) fn reports(&self, state: &State) -> Reports {
        let mut reports = Reports::new();
        for node in state.nodes().keys() {
            let session = self.sessions.view(*node);
            if session.connected {
                reports.insert(
                    *node,
                    NodeReport { confirmed: session.revision, ..Default::default() },
                );
            }
        }
        for (carrier, _, answers) in &self.answers {
            for (node, answer) in answers.iter() {
                if let Some(report) = reports.get_mut(&node) {
                    report.answers.insert(*carrier, answer_in(answer));
                }
            }
        }
        reports
    }
}

/// The holders in a node's answer about all secrets, each with its secret.
pub(crate) fn reported_holders<'a>(
    state: &'a State,
    node: NodeId,
    answer: &v1::ReadsAnswer,
) -> Vec<(&'a Secret, Holder)> {
    let mut holders = Vec::new();
    for reads in &answer.reads {
        let (Ok(task), Ok(carrier)) = (reads.task.parse(), reads.secret.parse()) else { continue };
        holders.extend(keyhole_evidence::reported_holders(
            state,
            node,
            task,
            carrier,
            &reads_in(reads),
        ));
    }
    holders
}

/// Polls each secret's nodes about that secret. `template` supplies the other fields of the request.
pub(crate) async fn poll_per_secret(
    manager: &Manager,
    template: &v1::ReadsQuestion,
    nodes_by_secret: Vec<(SecretId, BTreeSet<NodeId>)>,
) -> Vec<(SecretId, BTreeSet<NodeId>, NodeAnswers)> {
    stream::iter(nodes_by_secret)
        .map(|(secret, nodes): (SecretId, BTreeSet<NodeId>)| async move {
            let answers = if nodes.is_empty() {
                NodeAnswers::default()
            } else {
                let request = v1::ReadsQuestion { secret: secret.to_string(), ..template.clone() };
                super::poll_nodes(manager, request, &nodes).await
            };
            (secret, nodes, answers)
        })
        .buffered(CONCURRENT_POLLS)
        .collect()
        .await
}
