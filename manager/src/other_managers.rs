//! Asks the other managers which nodes are connected to them. The replicated state does not say
//! this, so managers ask each other when they need to know.
//!
//! Invariant: a manager that does not answer in time is left out, and its nodes count as not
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
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::authz::{Action, Authorized};
use crate::codec::{problem_out, revision_in, revision_out};
use crate::manager::Manager;
use crate::raft::{Peer, StateDigest};
use crate::sessions::{self, NodeSessions, Peer as NodePeer, SessionView, ShownSecrets};

/// How long other managers may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a manager may take to apply what another one already has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between two questions to a manager that has to catch up.
const ASK_INTERVAL: Duration = Duration::from_millis(50);

/// The version of managers that do not tell their version.
const SILENT_VERSION: &str = "0.1.0";

/// The nodes that are connected to any manager, as of the moment when the managers were asked.
#[derive(Debug)]
pub(crate) struct ClusterSessions {
    here: NodeSessions,
    there: BTreeMap<NodeId, SessionView>,
    /// What else each manager has answered, by the manager's Raft id. The nodes from the answers
    /// are in `there`.
    said: BTreeMap<u64, v1::SessionsReply>,
    /// The nodes that were connected to a manager, with the time since then.
    away: BTreeMap<NodeId, Duration>,
}

impl ClusterSessions {
    /// Asks all other managers for their nodes. For the nodes in `shown_on`, they also say which
    /// secrets each node shows to its tasks.
    pub(crate) async fn gather(manager: &Manager, shown_on: BTreeSet<NodeId>) -> Self {
        let shown_on = shown_on.iter().map(ToString::to_string).collect();
        Self::ask(manager, v1::SessionsRequest { shown_on, ..Default::default() }).await
    }

    /// As [`Self::gather`], but also asks since when nodes are away.
    pub(crate) async fn gather_with_away(manager: &Manager) -> Self {
        let mut all =
            Self::ask(manager, v1::SessionsRequest { away: true, ..Default::default() }).await;
        let there = all.said.values_mut().flat_map(|said| std::mem::take(&mut said.away));
        let there = there
            .filter_map(|away| Some((away.node.parse().ok()?, Duration::from_millis(away.millis))));
        let there: Vec<_> = there.collect();
        let own = all.said.entry(manager.own.member).or_default();
        own.watched = manager.rotators.recent();
        own.sections = manager.rotators.sections();
        for (node, time) in there.into_iter().chain(manager.sessions.away()) {
            let known = all.away.entry(node).or_insert(time);
            *known = time.min(*known);
        }
        all
    }

    async fn ask(manager: &Manager, request: v1::SessionsRequest) -> Self {
        let mut there = BTreeMap::new();
        let mut said = BTreeMap::from([(manager.own.member, of_itself(manager))]);
        for (member, mut reply) in ask_all(manager, request).await {
            let nodes = std::mem::take(&mut reply.nodes);
            there.extend(nodes.into_iter().filter_map(session_in));
            said.insert(member, reply);
        }
        Self { here: manager.sessions.clone(), there, said, away: BTreeMap::new() }
    }

    /// For how long a node has not been connected. `None` if it is connected, or if this is not
    /// known: a manager that was started later may have had the node before its restart.
    pub(crate) fn away(&self, node: NodeId) -> Option<Duration> {
        let time = *self.away.get(&node).filter(|_| !self.view(node).connected)?;
        let knows = |said: &v1::SessionsReply| {
            said.running_millis == 0 || Duration::from_millis(said.running_millis) >= time
        };
        self.said.values().all(knows).then_some(time)
    }

    /// What is known about a node, from the manager that it is connected to.
    pub(crate) fn view(&self, node: NodeId) -> SessionView {
        let here = self.here.view(node);
        match self.there.get(&node) {
            Some(there) if !here.connected => there.clone(),
            _ => here,
        }
    }

    /// What rotators have reported to any manager. Only [`Self::gather_with_away`] asks for it.
    pub(crate) fn rotators(&self) -> BTreeMap<SecretName, &v1::WatchedSecret> {
        let watched = self.said.values().flat_map(|said| &said.watched);
        watched.filter_map(|report| Some((report.secret.parse().ok()?, report))).collect()
    }

    /// Whether a rotator has just reported that it runs as root. Only [`Self::gather_with_away`] asks for that.
    pub(crate) fn has_unsandboxed_rotator(&self) -> bool {
        self.said.values().any(|said| {
            said.watched.iter().any(|secret| secret.is_unsandboxed)
                || said.sections.iter().any(|section| section.is_followed && section.is_unsandboxed)
        })
    }

    /// The worst of the recent reports about each section with an external store. Only [`Self::gather_with_away`] asks for them.
    pub(crate) fn sections(&self) -> BTreeMap<SectionName, v1::SectionReport> {
        let mut reports: Vec<_> = self.said.values().flat_map(|said| &said.sections).collect();
        reports.sort_by_key(|report| {
            (
                report.is_followed,
                !report.problem.is_empty(),
                report.warnings.len(),
                report.last_success,
            )
        });
        reports.into_iter().filter_map(|it| Some((it.section.parse().ok()?, it.clone()))).collect()
    }

    /// What a manager is doing to its store, by its own report.
    pub(crate) fn store_work(&self, member: u64) -> &str {
        self.said.get(&member).map_or("", |said| &said.store_work)
    }

    /// What a manager has found on its own machine.
    pub(crate) fn problems(&self, member: u64) -> &[v1::Problem] {
        self.said.get(&member).map_or(&[], |said| &said.problems)
    }

    /// Whether a manager runs with `--unlock-with`. `None` if it has not said so.
    pub(crate) fn has_unlock_program(&self, member: u64) -> Option<bool> {
        self.said.get(&member)?.has_unlock_program
    }

    /// Why managers would not unlock themselves, by their own reports.
    pub(crate) fn unlock_troubles(&self) -> impl Iterator<Item = (u64, &str)> {
        let all = self.said.iter().map(|(member, said)| (*member, said.unlock_trouble.as_str()));
        all.filter(|(_, why)| !why.is_empty())
    }

    /// What the leader has found in Kubernetes.
    pub(crate) fn kubernetes_problems(&self) -> impl Iterator<Item = &v1::Problem> {
        self.said.values().flat_map(|said| &said.kubernetes_problems)
    }

    /// What the managers cannot do in Kubernetes, by their own reports.
    pub(crate) fn kubernetes_troubles(&self) -> impl Iterator<Item = (u64, &str)> {
        let all =
            self.said.iter().map(|(member, said)| (*member, said.kubernetes_trouble.as_str()));
        all.filter(|(_, why)| !why.is_empty())
    }

    /// The version of a manager's program. `None` if the manager did not answer.
    pub(crate) fn version(&self, member: u64) -> Option<&str> {
        let version = self.said.get(&member).map(|said| said.version.as_str());
        version.map(|version| if version.is_empty() { SILENT_VERSION } else { version })
    }

    /// The newest cluster level that a manager knows. `None` if the manager did not answer.
    pub(crate) fn level(&self, member: u64) -> Option<u32> {
        self.said.get(&member).map(|said| said.level)
    }

    /// The managers whose secrets or settings differ from those of `manager`. All managers have the
    /// same state after the same log entry, so something has gone wrong.
    pub(crate) async fn differing<A: Action>(
        &self,
        manager: &Manager,
        by: &Authorized<A>,
    ) -> Vec<u64> {
        // Others may have applied entries that this manager gets in a moment.
        manager.wait_applied(by, self.newest(), CATCH_UP_TIMEOUT).await;
        let differs = |said: &v1::SessionsReply| {
            let index = said.state_index;
            let digest = said.state_digest;
            digest != 0 && manager.differs(by, StateDigest { index, digest }) == Some(true)
        };
        let all = self.said.iter().filter(|(_, said)| differs(said));
        all.map(|(member, _)| *member).collect()
    }

    /// The last log entry that any manager has applied.
    fn newest(&self) -> u64 {
        self.said.values().map(|said| said.state_index).max().unwrap_or(0)
    }

    /// The managers that answer, but do not apply what another one has applied. `known` is the last log
    /// entry that this manager had applied before it asked the others.
    pub(crate) async fn lagging<A: Action>(
        &self,
        manager: &Manager,
        by: &Authorized<A>,
        known: u64,
    ) -> Vec<u64> {
        if !manager.wait_applied(by, self.newest(), CATCH_UP_TIMEOUT).await {
            return vec![manager.own.member];
        }
        let lagging = |all: &Self| -> Vec<u64> {
            // Managers of version 0.1 do not tell their index.
            let lags =
                |said: &v1::SessionsReply| said.state_digest != 0 && said.state_index < known;
            all.said.iter().filter(|(_, said)| lags(said)).map(|(member, _)| *member).collect()
        };
        let begin = Instant::now();
        let mut found = lagging(self);
        while !found.is_empty() && begin.elapsed() < CATCH_UP_TIMEOUT {
            sleep(ASK_INTERVAL).await;
            found = lagging(&Self::gather(manager, BTreeSet::new()).await);
        }
        found
    }

    /// The managers that cannot write their audit, each with the reason.
    pub(crate) fn audits_waiting(&self) -> impl Iterator<Item = (u64, &str)> {
        let all = self.said.iter().map(|(member, said)| (*member, said.audit_waits.as_str()));
        all.filter(|(_, why)| !why.is_empty())
    }

    /// How slow a manager's disk is, by its own report. Empty if the disk is fast enough.
    pub(crate) fn slow_disk(&self, member: u64) -> &str {
        self.said.get(&member).map_or("", |said| &said.slow_disk)
    }

    /// How many nodes are connected to any manager.
    pub(crate) fn connected(&self) -> usize {
        let mut nodes: BTreeSet<NodeId> = self.here.connected_nodes().into_iter().collect();
        nodes.extend(self.there.keys());
        nodes.len()
    }
}

/// The address of another process with the identity of this node, if one is connected to another
/// manager.
pub(crate) async fn other_run(manager: &Manager, run: v1::NodeRun) -> Option<String> {
    let request = v1::SessionsRequest { run: Some(run), ..v1::SessionsRequest::default() };
    let replies = ask_all(manager, request).await;
    replies.into_iter().map(|(_, reply)| reply.other_run).find(|address| !address.is_empty())
}

/// Asks all other managers. Those that do not answer in time are left out.
pub(crate) async fn ask_all(
    manager: &Manager,
    request: v1::SessionsRequest,
) -> Vec<(u64, v1::SessionsReply)> {
    let asked = manager.other_managers().into_iter().map(|(member, peer)| {
        let request = request.clone();
        async move { (member, timeout(ANSWER_TIMEOUT, ask(manager, member, &peer, request)).await) }
    });
    let answer = |(member, answer)| match answer {
        Ok(Ok(reply)) => Some((member, reply)),
        Ok(Err(why)) => {
            tracing::debug!(why, "a manager's sessions are not known");
            None
        }
        Err(_elapsed) => {
            tracing::debug!("a manager did not tell its sessions in time");
            None
        }
    };
    join_all(asked).await.into_iter().filter_map(answer).collect()
}

async fn ask(
    manager: &Manager,
    member: u64,
    peer: &Peer,
    request: v1::SessionsRequest,
) -> Result<v1::SessionsReply, String> {
    let question = |mut client: PeerClient<Channel>| {
        let request = request.clone();
        async move { client.sessions(request).await }
    };
    let reply = manager.peers().ask(member, peer, question).await;
    reply.map_err(|status| status.message().to_owned())
}

/// Parses another manager's answer and drops the result. Tests call this with arbitrary bytes.
pub fn read_sessions(bytes: &[u8]) -> io::Result<()> {
    let reply = v1::SessionsReply::decode(bytes)?;
    reply.nodes.into_iter().for_each(|node| drop(session_in(node)));
    Ok(())
}

/// Parses what another manager says about one node. Returns `None` if the node's id is invalid.
/// Tasks with invalid content are left out.
fn session_in(session: v1::NodeSession) -> Option<(NodeId, SessionView)> {
    let task = |shown: v1::ShownTask| {
        let grant = |grant: v1::ShownGrant| Some((GrantId(grant.id), Version::new(grant.version)?));
        let grants: Option<Vec<_>> = shown.grants.into_iter().map(grant).collect();
        Some((shown.task.parse::<TaskId>().ok()?, grants?))
    };
    let view = SessionView {
        connected: true,
        peer: NodePeer {
            address: session.address,
            version: session.version,
            level: session.level,
            run: 0,
        },
        revision: revision_in(session.revision),
        shown: ShownSecrets::There(Arc::new(session.shown.into_iter().filter_map(task).collect())),
    };
    Some((session.node.parse().ok()?, view))
}

/// What this manager reports about itself, without its nodes.
fn of_itself(manager: &Manager) -> v1::SessionsReply {
    let audit_waits = manager.audit.waits().unwrap_or_default();
    let store_work = manager.store_work();
    let state = manager.digest();
    let slow_disk = manager.slow_disk().unwrap_or_default();
    v1::SessionsReply {
        store_work,
        state_index: state.index,
        state_digest: state.digest,
        audit_waits,
        slow_disk,
        kubernetes_trouble: manager.kubernetes_trouble.lock().clone().unwrap_or_default(),
        kubernetes_problems: manager
            .kubernetes_problems
            .lock()
            .iter()
            .cloned()
            .map(problem_out)
            .collect(),
        unlock_trouble: manager.unlock_trouble.lock().clone().unwrap_or_default(),
        problems: manager.own_problems.lock().iter().cloned().map(problem_out).collect(),
        has_unlock_program: Some(manager.has_unlock_program.load(Ordering::Relaxed)),
        voters: manager.voters().into_iter().collect(),
        level: NEWEST_LEVEL,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        running_millis: u64::try_from(manager.sessions.running().as_millis()).unwrap_or(u64::MAX),
        ..v1::SessionsReply::default()
    }
}

/// The answer to another manager that asks for this manager's nodes.
pub(crate) fn tell(manager: &Manager, request: &v1::SessionsRequest) -> v1::SessionsReply {
    let sessions = &manager.sessions;
    if let Some(run) = &request.run {
        let node = run.node.parse().ok();
        let other = node.and_then(|node| sessions.other_run(node, run.run, run.suspected));
        let other_run = other.unwrap_or_default();
        return v1::SessionsReply { other_run, ..v1::SessionsReply::default() };
    }
    let shown_on: BTreeSet<&str> = request.shown_on.iter().map(String::as_str).collect();
    let session = |node: NodeId| {
        let view = sessions.view(node);
        let wanted = shown_on.contains(node.as_str());
        let shown = if wanted { view.shown.tasks() } else { BTreeMap::new() };
        let grant =
            |(id, version): (GrantId, Version)| v1::ShownGrant { id: id.0, version: version.get() };
        let task = |(task, grants): (TaskId, Vec<_>)| v1::ShownTask {
            task: task.to_string(),
            grants: grants.into_iter().map(grant).collect(),
        };
        v1::NodeSession {
            node: node.to_string(),
            address: view.peer.address,
            version: view.peer.version,
            level: view.peer.level,
            revision: Some(revision_out(view.revision)),
            shown: shown.into_iter().map(task).collect(),
        }
    };
    let nodes = sessions.connected_nodes().into_iter().map(session).collect();
    let away = if request.away { sessions.away() } else { Vec::new() };
    let away = away.into_iter().map(|(node, time)| v1::AwayNode {
        node: node.to_string(),
        millis: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
    });
    let watched = if request.away { manager.rotators.recent() } else { Vec::new() };
    let sections = if request.away { manager.rotators.sections() } else { Vec::new() };
    v1::SessionsReply { nodes, away: away.collect(), watched, sections, ..of_itself(manager) }
}

/// Follows how far a change has been delivered to the nodes of the other managers.
pub(crate) struct RemoteDelivery {
    told: watch::Receiver<BTreeMap<u64, ManagerReport>>,
    others: usize,
    /// The first reports of the other managers are awaited only until this moment.
    until: Instant,
    _watching: JoinSet<()>,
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
        let (tell, told) = watch::channel(BTreeMap::new());
        let others = manager.other_managers();
        let count = others.len();
        let mut watching = JoinSet::new();
        for (member, peer) in others {
            let manager = manager.clone();
            let request = request.clone();
            let tell = tell.clone();
            watching.spawn(async move {
                if let Err(why) = listen(&manager, member, &peer, request, &tell).await {
                    tracing::debug!(member, why, "a manager does not tell how far its nodes are");
                }
                tell.send_modify(|told| drop(told.insert(member, ManagerReport::default())));
            });
        }
        Self { told, others: count, until: Instant::now() + ANSWER_TIMEOUT, _watching: watching }
    }

    /// Whether a node that is connected to another manager has the change. `None` if no other
    /// manager has reported this node.
    pub(crate) fn has(&self, node: NodeId) -> Option<bool> {
        let told = self.told.borrow();
        let said = told.values().filter_map(|told| told.nodes.get(&node).copied());
        said.reduce(|one, other| one || other)
    }

    /// Whether to wait for a manager that has not sent its first report yet.
    pub(crate) fn is_awaited(&self) -> bool {
        self.told.borrow().len() < self.others && Instant::now() < self.until
    }

    /// Waits for the next report. If a manager has not sent its first report yet, this returns at
    /// `until` at the latest.
    pub(crate) async fn moved(&mut self) {
        let until = self.until;
        let awaited = self.is_awaited();
        tokio::select! {
            moved = self.told.changed() => if moved.is_err() {
                // No other manager will send another report.
                std::future::pending::<()>().await;
            },
            () = sleep_until(until), if awaited => {}
        }
    }
}

async fn listen(
    manager: &Manager,
    member: u64,
    peer: &Peer,
    request: v1::WatchSessionsRequest,
    tell: &watch::Sender<BTreeMap<u64, ManagerReport>>,
) -> Result<(), String> {
    let said = |status: Status| status.message().to_owned();
    let question = |mut client: PeerClient<Channel>| {
        let request = request.clone();
        async move { client.watch_sessions(request).await }
    };
    let mut replies = manager.peers().ask(member, peer, question).await.map_err(said)?;
    while let Some(reply) = replies.message().await.map_err(said)? {
        let parse = |ids: Vec<String>, has: bool| {
            ids.into_iter().filter_map(move |id| Some((id.parse().ok()?, has)))
        };
        let nodes = parse(reply.delivered, true).chain(parse(reply.waiting, false)).collect();
        tell.send_modify(|told| drop(told.insert(member, ManagerReport { nodes })));
    }
    Ok(())
}

/// Answers another manager that wants to know how far a change has been delivered. Each message
/// says which of the requested nodes are connected here, and whether they have the change.
pub(crate) fn tell_progress(
    sessions: NodeSessions,
    request: &v1::WatchSessionsRequest,
) -> ReceiverStream<Result<v1::WatchSessionsReply, Status>> {
    let revision = revision_in(request.revision);
    let nodes: Vec<NodeId> = request.nodes.iter().filter_map(|node| node.parse().ok()).collect();
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut moves = sessions.subscribe();
        let mut last = None;
        loop {
            moves.borrow_and_update();
            let mut reply = v1::WatchSessionsReply::default();
            for node in &nodes {
                match sessions.has(*node, revision) {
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
            sessions::pause(nodes.len()).await;
            tokio::select! {
                moved = moves.changed() => if moved.is_err() { return },
                () = sender.closed() => return,
            }
        }
    });
    ReceiverStream::new(receiver)
}
