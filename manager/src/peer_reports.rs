//! Polls the other managers for what is not replicated: their node sessions and their own health.
//!
//! Invariant: a manager that stops answering is left out, and its nodes count as not
//! connected.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use keyhole_domain::{
    GrantId, NEWEST_LEVEL, NodeId, Revision, SecretName, SectionName, TaskId, Version,
};
use keyhole_proto::v1;
use keyhole_proto::v1::peer_client::PeerClient;
use keyhole_state::raise::ManagerRelease;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::authz::AuthorizedCaller;
use crate::codec::{problem_out, revision_in, revision_out};
use crate::manager::Manager;
use crate::node_poller::POLL_LIMIT;
use crate::raft::{Peer, StateDigest};
use crate::sessions::{self, NodeSessions, Peer as NodePeer, SessionView, ShownSecrets};

/// How long another manager may be silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a manager may work on an answer, which may include a poll of its nodes.
const WORK_LIMIT: Duration = POLL_LIMIT.saturating_add(ANSWER_TIMEOUT);

/// How long a manager may take to apply what another one already has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a lagging manager is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The nodes that are connected to any manager, as of the moment when the managers were asked.
#[derive(Debug)]
pub(crate) struct ClusterSessions {
    local: NodeSessions,
    remote: BTreeMap<NodeId, SessionView>,
    /// Each manager's reply by Raft id, without the nodes, which are moved to `remote`.
    replies: BTreeMap<u64, v1::SessionsReply>,
    /// The time since each node last disconnected from any manager.
    offline: BTreeMap<NodeId, Duration>,
}

impl ClusterSessions {
    /// Asks all other managers for their nodes. For the nodes in `shown_on`, they also say which
    /// secrets each node shows to its tasks.
    pub(crate) async fn gather(manager: &Manager, shown_on: BTreeSet<NodeId>) -> Self {
        let shown_on = shown_on.iter().map(ToString::to_string).collect();
        Self::poll(manager, v1::SessionsRequest { shown_on, ..Default::default() }).await
    }

    /// As [`Self::gather`], but also collects the offline nodes and the rotators' reports.
    pub(crate) async fn gather_detailed(manager: &Manager) -> Self {
        let request = v1::SessionsRequest { away: true, ..Default::default() };
        let mut sessions = Self::poll(manager, request).await;
        let own = sessions.replies.entry(manager.own.member).or_default();
        own.watched = manager.rotators.recent();
        own.sections = manager.rotators.sections();
        own.rotator_processes = manager.rotators.processes();
        own.clones = manager.sessions.clones();

        let remote = sessions
            .replies
            .values_mut()
            .flat_map(|reply| std::mem::take(&mut reply.away))
            .filter_map(|offline| {
                Some((offline.node.parse().ok()?, Duration::from_millis(offline.millis)))
            });
        for (node, duration) in remote.chain(manager.sessions.offline_nodes()) {
            let shortest = sessions.offline.entry(node).or_insert(duration);
            *shortest = duration.min(*shortest);
        }
        sessions
    }

    async fn poll(manager: &Manager, request: v1::SessionsRequest) -> Self {
        let mut remote = BTreeMap::new();
        let mut replies = BTreeMap::from([(manager.own.member, local_report(manager))]);
        for (member, mut reply) in poll_peers(manager, request).await {
            let nodes = std::mem::take(&mut reply.nodes);
            remote.extend(nodes.into_iter().filter_map(session_in));
            replies.insert(member, reply);
        }
        Self { local: manager.sessions.clone(), remote, replies, offline: BTreeMap::new() }
    }

    /// How long a node has been offline. `None` if it is connected, or if the duration is unknown
    /// because a manager has restarted since, and may have served the node until then.
    pub(crate) fn offline_duration(&self, node: NodeId) -> Option<Duration> {
        let duration = *self.offline.get(&node)?;
        if self.view(node).connected {
            return None;
        }
        let none_restarted = self.replies.values().all(|reply| {
            reply.running_millis == 0 || Duration::from_millis(reply.running_millis) >= duration
        });
        none_restarted.then_some(duration)
    }

    /// The time since any of the running managers last had a node connected.
    pub(crate) fn since_contact(&self, node: NodeId) -> Option<Duration> {
        if self.view(node).connected {
            Some(Duration::ZERO)
        } else {
            self.offline.get(&node).copied()
        }
    }

    /// How long all managers have been running.
    pub(crate) fn shortest_uptime(&self) -> Duration {
        Duration::from_millis(
            self.replies.values().map(|reply| reply.running_millis).min().unwrap_or(0),
        )
    }

    /// The addresses of the refused clones, except for those that have since become the node.
    pub(crate) fn clones(&self) -> BTreeMap<NodeId, String> {
        let mut addresses = BTreeMap::new();
        for clone in self.replies.values().flat_map(|reply| &reply.clones) {
            if let Ok(node) = clone.node.parse()
                && self.view(node).peer.run != clone.run
            {
                addresses.insert(node, clone.address.clone());
            }
        }
        addresses
    }

    /// What is known about a node, from the manager that it is connected to.
    pub(crate) fn view(&self, node: NodeId) -> SessionView {
        let local = self.local.view(node);
        match self.remote.get(&node) {
            Some(remote) if !local.connected => remote.clone(),
            _ => local,
        }
    }

    /// What rotators have reported to any manager. Only [`Self::gather_detailed`] asks for it.
    pub(crate) fn rotators(&self) -> BTreeMap<SecretName, &v1::WatchedSecret> {
        let watched = self.replies.values().flat_map(|reply| &reply.watched);
        watched.filter_map(|report| Some((report.secret.parse().ok()?, report))).collect()
    }

    /// Whether this process of a rotator has reported to a manager. Only [`Self::gather_detailed`] asks for that.
    pub(crate) fn knows_rotator(&self, process: u64) -> bool {
        self.replies.values().any(|reply| reply.rotator_processes.contains(&process))
    }

    /// Whether a rotator has just reported that it runs as root. Only [`Self::gather_detailed`]
    /// asks for that.
    pub(crate) fn has_unsandboxed_rotator(&self) -> bool {
        self.replies.values().any(|reply| {
            reply.watched.iter().any(|secret| secret.is_unsandboxed)
                || reply
                    .sections
                    .iter()
                    .any(|section| section.is_followed && section.is_unsandboxed)
        })
    }

    /// The worst of the recent reports about each section with an external store. Only
    /// [`Self::gather_detailed`] asks for them.
    pub(crate) fn sections(&self) -> BTreeMap<SectionName, v1::SectionReport> {
        let mut reports: Vec<_> = self.replies.values().flat_map(|reply| &reply.sections).collect();
        reports.sort_by_key(|report| {
            (
                report.is_followed,
                !report.problem.is_empty(),
                report.warnings.len(),
                report.last_success,
            )
        });
        reports
            .into_iter()
            .filter_map(|report| Some((report.section.parse().ok()?, report.clone())))
            .collect()
    }

    /// The status of a manager's database maintenance.
    pub(crate) fn store_work(&self, member: u64) -> &str {
        self.replies.get(&member).map_or("", |reply| &reply.store_work)
    }

    /// What a manager has found on its own machine.
    pub(crate) fn problems(&self, member: u64) -> &[v1::Problem] {
        self.replies.get(&member).map_or(&[], |reply| &reply.problems)
    }

    /// Whether a manager runs with `--unlock-with`. `None` if it has not said so.
    pub(crate) fn has_unlock_program(&self, member: u64) -> Option<bool> {
        self.replies.get(&member)?.has_unlock_program
    }

    /// The managers whose auto-unlock would fail, each with the reason.
    pub(crate) fn unlock_errors(&self) -> impl Iterator<Item = (u64, &str)> {
        self.errors(|reply| &reply.unlock_trouble)
    }

    /// What the leader has found in Kubernetes.
    pub(crate) fn kubernetes_problems(&self) -> impl Iterator<Item = &v1::Problem> {
        self.replies.values().flat_map(|reply| &reply.kubernetes_problems)
    }

    /// What the managers cannot do in Kubernetes, by their own reports.
    pub(crate) fn kubernetes_errors(&self) -> impl Iterator<Item = (u64, &str)> {
        self.errors(|reply| &reply.kubernetes_trouble)
    }

    /// The managers that have set the error `field`, each with its text.
    fn errors(&self, field: fn(&v1::SessionsReply) -> &str) -> impl Iterator<Item = (u64, &str)> {
        self.replies
            .iter()
            .map(move |(member, reply)| (*member, field(reply)))
            .filter(|(_, error)| !error.is_empty())
    }

    /// The version of a manager's program. `None` if the manager did not answer.
    pub(crate) fn version(&self, member: u64) -> Option<&str> {
        self.replies.get(&member).map(|reply| reply.version.as_str())
    }

    /// What a manager says about its program. `None` if the manager did not answer.
    pub(crate) fn release(&self, member: u64) -> Option<ManagerRelease> {
        let reply = self.replies.get(&member)?;
        Some(ManagerRelease::Running {
            version: reply.version.clone(),
            level: reply.level,
            uptime: Duration::from_millis(reply.running_millis),
        })
    }

    /// The newest cluster level that a manager knows. `None` if the manager did not answer.
    pub(crate) fn level(&self, member: u64) -> Option<u32> {
        self.replies.get(&member).map(|reply| reply.level)
    }

    /// The managers whose secrets or settings differ from those of `manager`. All managers have the
    /// same state after the same log entry, so something has gone wrong.
    pub(crate) async fn diverged(&self, manager: &Manager, by: &AuthorizedCaller) -> Vec<u64> {
        // Others may have applied entries that this manager gets in a moment.
        manager.wait_applied(by, self.max_applied_index(), CATCH_UP_TIMEOUT).await;
        let mut diverged = Vec::new();
        for (member, reply) in &self.replies {
            let state = StateDigest { index: reply.state_index, digest: reply.state_digest };
            if state.digest != 0 && manager.differs(by, state) == Some(true) {
                diverged.push(*member);
            }
        }
        diverged
    }

    /// The last log entry that any manager has applied.
    fn max_applied_index(&self) -> u64 {
        self.replies.values().map(|reply| reply.state_index).max().unwrap_or(0)
    }

    /// The managers that answer, but do not apply what another one has applied. `applied_index` is the last log
    /// entry that this manager had applied before it asked the others.
    pub(crate) async fn lagging(
        &self,
        manager: &Manager,
        by: &AuthorizedCaller,
        applied_index: u64,
    ) -> Vec<u64> {
        if !manager.wait_applied(by, self.max_applied_index(), CATCH_UP_TIMEOUT).await {
            return vec![manager.own.member];
        }
        let start = Instant::now();
        let mut lagging = self.behind(applied_index);
        while !lagging.is_empty() && start.elapsed() < CATCH_UP_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            lagging = Self::gather(manager, BTreeSet::new()).await.behind(applied_index);
        }
        lagging
    }

    /// The managers that have not applied `index`.
    fn behind(&self, index: u64) -> Vec<u64> {
        self.replies
            .iter()
            .filter(|(_, reply)| reply.state_index < index)
            .map(|(member, _)| *member)
            .collect()
    }

    /// The managers that cannot write their audit log, each with the reason.
    pub(crate) fn audit_write_errors(&self) -> impl Iterator<Item = (u64, &str)> {
        self.errors(|reply| &reply.audit_waits)
    }

    /// The managers whose disks are slow, each with a description.
    pub(crate) fn slow_disks(&self) -> impl Iterator<Item = (u64, &str)> {
        self.errors(|reply| &reply.slow_disk)
    }

    /// How slow a manager's disk is, by its own report. Empty if the disk is fast enough.
    pub(crate) fn slow_disk(&self, member: u64) -> &str {
        self.replies.get(&member).map_or("", |reply| &reply.slow_disk)
    }

    /// How many nodes are connected to any manager.
    pub(crate) fn connected_count(&self) -> usize {
        let mut nodes: BTreeSet<NodeId> = self.local.connected_nodes().into_iter().collect();
        nodes.extend(self.remote.keys());
        nodes.len()
    }
}

/// The address of another process with the identity of this node, if one is connected to another
/// manager.
pub(crate) async fn find_duplicate_node(manager: &Manager, run: v1::NodeRun) -> Option<String> {
    let request = v1::SessionsRequest { run: Some(run), ..v1::SessionsRequest::default() };
    let replies = poll_peers(manager, request).await;
    replies.into_iter().map(|(_, reply)| reply.other_run).find(|address| !address.is_empty())
}

/// Asks all other managers. Those that fail or fall silent are left out.
pub(crate) async fn poll_peers(
    manager: &Manager,
    request: v1::SessionsRequest,
) -> Vec<(u64, v1::SessionsReply)> {
    let calls = manager.other_managers().into_iter().map(|(member, peer)| {
        let request = &request;
        async move {
            let reply = poll_peer(manager, member, &peer, request).await.inspect_err(|status| {
                tracing::debug!(why = status.message(), "cannot get a manager's node sessions");
            });
            Some((member, reply.ok()?))
        }
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// Waits for a manager's reply as long as the manager answers probes.
async fn poll_peer(
    manager: &Manager,
    member: u64,
    peer: &Peer,
    request: &v1::SessionsRequest,
) -> Result<v1::SessionsReply, Status> {
    let call = |mut client: PeerClient<Channel>| {
        let request = request.clone();
        async move { client.sessions(request).await }
    };
    let silence = async {
        loop {
            sleep(ANSWER_TIMEOUT / 2).await;
            let probe = timeout(ANSWER_TIMEOUT / 2, manager.peers().probe(member, peer)).await;
            if !matches!(probe, Ok(Ok(()))) {
                return Status::unavailable("it does not answer");
            }
        }
    };
    tokio::select! {
        biased;
        reply = manager.peers().request_within(WORK_LIMIT, member, peer, call) => reply,
        status = silence => Err(status),
    }
}

/// Parses another manager's answer and drops the result. Tests call this with arbitrary bytes.
pub fn decode_sessions_reply(bytes: &[u8]) -> io::Result<()> {
    let reply = v1::SessionsReply::decode(bytes)?;
    reply.nodes.into_iter().for_each(|node| drop(session_in(node)));
    Ok(())
}

/// Parses what another manager says about one node. Returns `None` if the node's id is invalid.
/// Tasks with invalid content are left out.
fn session_in(session: v1::NodeSession) -> Option<(NodeId, SessionView)> {
    let view = SessionView {
        connected: true,
        peer: NodePeer {
            address: session.address,
            version: session.version,
            level: session.level,
            run: session.run,
        },
        revision: revision_in(session.revision),
        shown: ShownSecrets::Remote(Arc::new(
            session.shown.into_iter().filter_map(shown_task_in).collect(),
        )),
    };
    Some((session.node.parse().ok()?, view))
}

fn shown_task_in(shown: v1::ShownTask) -> Option<(TaskId, Vec<(GrantId, Version)>)> {
    let grants = shown
        .grants
        .into_iter()
        .map(|grant| Some((GrantId(grant.id), Version::new(grant.version)?)))
        .collect::<Option<_>>()?;
    Some((shown.task.parse().ok()?, grants))
}

fn session_out(node: NodeId, view: SessionView, with_tasks: bool) -> v1::NodeSession {
    let mut shown = Vec::new();
    if with_tasks {
        for (task, grants) in view.shown.tasks() {
            let grants = grants
                .into_iter()
                .map(|(id, version)| v1::ShownGrant { id: id.0, version: version.get() })
                .collect();
            shown.push(v1::ShownTask { task: task.to_string(), grants });
        }
    }
    v1::NodeSession {
        node: node.to_string(),
        address: view.peer.address,
        version: view.peer.version,
        level: view.peer.level,
        run: view.peer.run,
        revision: Some(revision_out(view.revision)),
        shown,
    }
}

/// What this manager reports about itself, without its nodes.
fn local_report(manager: &Manager) -> v1::SessionsReply {
    let audit_waits = manager.audit.write_error().unwrap_or_default();
    let store_work = manager.store_work();
    let state = manager.digest();
    let slow_disk = manager.slow_disk().unwrap_or_default();
    v1::SessionsReply {
        store_work,
        state_index: state.index,
        state_digest: state.digest,
        audit_waits,
        slow_disk,
        kubernetes_trouble: manager.kubernetes_error.lock().clone().unwrap_or_default(),
        kubernetes_problems: manager
            .kubernetes_problems
            .lock()
            .iter()
            .cloned()
            .map(problem_out)
            .collect(),
        unlock_trouble: manager.unlock_error.lock().clone().unwrap_or_default(),
        problems: manager.own_problems.lock().iter().cloned().map(problem_out).collect(),
        has_unlock_program: Some(manager.has_unlock_program.load(Ordering::Relaxed)),
        voters: manager.voters().into_iter().collect(),
        level: NEWEST_LEVEL,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        running_millis: u64::try_from(manager.sessions.uptime().as_millis()).unwrap_or(u64::MAX),
        ..v1::SessionsReply::default()
    }
}

/// The answer to another manager that asks for this manager's nodes.
pub(crate) fn sessions_reply(
    manager: &Manager,
    request: &v1::SessionsRequest,
) -> v1::SessionsReply {
    let sessions = &manager.sessions;
    if let Some(run) = &request.run {
        let node = run.node.parse().ok();
        let other = node.and_then(|node| sessions.duplicate_address(node, run.run, run.suspected));
        let other_run = other.unwrap_or_default();
        return v1::SessionsReply { other_run, ..v1::SessionsReply::default() };
    }
    let shown_on: BTreeSet<&str> = request.shown_on.iter().map(String::as_str).collect();
    let nodes = sessions
        .connected_nodes()
        .into_iter()
        .map(|node| session_out(node, sessions.view(node), shown_on.contains(node.as_str())))
        .collect();
    if !request.away {
        return v1::SessionsReply { nodes, ..local_report(manager) };
    }
    let offline = sessions.offline_nodes().into_iter().map(|(node, duration)| v1::AwayNode {
        node: node.to_string(),
        millis: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
    });
    v1::SessionsReply {
        nodes,
        away: offline.collect(),
        watched: manager.rotators.recent(),
        sections: manager.rotators.sections(),
        rotator_processes: manager.rotators.processes(),
        clones: sessions.clones(),
        ..local_report(manager)
    }
}

/// Tracks the delivery of a change to the nodes of the other managers.
pub(crate) struct RemoteDelivery {
    reports: watch::Receiver<BTreeMap<u64, ManagerReport>>,
    others: usize,
    /// When to stop waiting for the first reports.
    deadline: Instant,
    _watchers: JoinSet<()>,
}

/// The last report of one manager: for each node that is connected to it, whether the node has the
/// change.
#[derive(Debug, Default)]
struct ManagerReport {
    nodes: BTreeMap<NodeId, bool>,
}

impl RemoteDelivery {
    pub(crate) fn watch(
        manager: &Arc<Manager>,
        revision: Revision,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Self {
        let request = v1::WatchSessionsRequest {
            revision: Some(revision_out(revision)),
            nodes: nodes.map(|node| node.to_string()).collect(),
        };
        let (sender, reports) = watch::channel(BTreeMap::new());
        let others = manager.other_managers();
        let count = others.len();
        let mut watchers = JoinSet::new();
        for (member, peer) in others {
            let manager = manager.clone();
            let request = request.clone();
            let sender = sender.clone();
            watchers.spawn(async move {
                if let Err(reason) = watch_peer(&manager, member, &peer, request, &sender).await {
                    tracing::debug!(
                        member,
                        why = reason,
                        "cannot get the progress of a manager's nodes"
                    );
                }
                sender.send_modify(|reports| {
                    reports.insert(member, ManagerReport::default());
                });
            });
        }
        Self {
            reports,
            others: count,
            deadline: Instant::now() + ANSWER_TIMEOUT,
            _watchers: watchers,
        }
    }

    /// Whether a node that is connected to another manager has the change. `None` if no other
    /// manager has reported this node.
    pub(crate) fn is_delivered(&self, node: NodeId) -> Option<bool> {
        self.reports
            .borrow()
            .values()
            .filter_map(|report| report.nodes.get(&node).copied())
            .reduce(|a, b| a || b)
    }

    /// Whether to wait for a manager that has not sent its first report yet.
    pub(crate) fn awaits_first_reports(&self) -> bool {
        self.reports.borrow().len() < self.others && Instant::now() < self.deadline
    }

    /// Waits for the next report. If a manager has not sent its first report yet, this returns at
    /// `deadline` at the latest.
    pub(crate) async fn changed(&mut self) {
        let deadline = self.deadline;
        let awaited = self.awaits_first_reports();
        tokio::select! {
            changed = self.reports.changed() => if changed.is_err() {
                // No other manager will send another report.
                std::future::pending::<()>().await;
            },
            () = sleep_until(deadline), if awaited => {}
        }
    }
}

async fn watch_peer(
    manager: &Manager,
    member: u64,
    peer: &Peer,
    request: v1::WatchSessionsRequest,
    sender: &watch::Sender<BTreeMap<u64, ManagerReport>>,
) -> Result<(), String> {
    let error_text = |status: Status| status.message().to_owned();
    let call = |mut client: PeerClient<Channel>| {
        let request = request.clone();
        async move { client.watch_sessions(request).await }
    };
    let mut replies = manager.peers().request(member, peer, call).await.map_err(error_text)?;
    while let Some(reply) = replies.message().await.map_err(error_text)? {
        let parse = |ids: Vec<String>, is_delivered: bool| {
            ids.into_iter().filter_map(move |id| Some((id.parse().ok()?, is_delivered)))
        };
        let nodes = parse(reply.delivered, true).chain(parse(reply.waiting, false)).collect();
        sender.send_modify(|reports| {
            reports.insert(member, ManagerReport { nodes });
        });
    }
    Ok(())
}

/// Answers another manager that wants to know how far a change has been delivered. Each message
/// says which of the requested nodes are connected here, and whether they have the change.
pub(crate) fn stream_progress(
    sessions: NodeSessions,
    request: &v1::WatchSessionsRequest,
) -> ReceiverStream<Result<v1::WatchSessionsReply, Status>> {
    let revision = revision_in(request.revision);
    let nodes: Vec<NodeId> = request.nodes.iter().filter_map(|node| node.parse().ok()).collect();
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut changes = sessions.subscribe();
        let mut last = None;
        loop {
            changes.borrow_and_update();
            let mut reply = v1::WatchSessionsReply::default();
            for node in &nodes {
                match sessions.has_revision(*node, revision) {
                    Some(true) => reply.delivered.push(node.to_string()),
                    Some(false) => reply.waiting.push(node.to_string()),
                    None => {}
                }
            }
            if last.as_ref() != Some(&reply) {
                last = Some(reply.clone());
                if sender.send(Ok(reply)).await.is_err() {
                    return;
                }
            }
            sessions::throttle(nodes.len()).await;
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = sender.closed() => return,
            }
        }
    });
    ReceiverStream::new(receiver)
}
