//! The nodes that are connected to this manager. For each node, this module knows what was sent to
//! it, and what it shows to its tasks.
//!
//! Invariant: a node *has* a revision, the state after a certain change, when it has reported this
//! revision. But a node gets no message about a change that does not concern it. So the node also
//! has a revision when it has reported the last earlier change that concerns it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::{Assignment, GrantId, NodeId, Revision, Selection, TaskId, Version};
use keyhole_proto::v1;
use keyhole_wire::cluster_size::ClusterSize;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

/// How many assignments are kept for a node that has not reported them yet. Older assignments are
/// forgotten.
const MAX_UNCONFIRMED: usize = 64;
/// A clone cannot take over a node's identity until the node has been offline this long.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);
/// A clone calls every few seconds. It counts as gone after this long without a call.
const CLONE_TIMEOUT: Duration = Duration::from_secs(20);

/// Sleeps between two scans of this many nodes. Each node reports a change separately, but 10,000
/// nodes need not be scanned more than ten times a second.
pub(crate) async fn throttle(nodes: usize) {
    let pause = Duration::from_micros(10 * nodes as u64);
    // A timer cannot wait for less than a millisecond.
    if pause >= Duration::from_millis(1) {
        tokio::time::sleep(pause).await;
    }
}

/// The nodes that are connected to this manager now. Clones share one table.
#[derive(Debug, Clone)]
pub struct NodeSessions {
    shared: Arc<SharedSessions>,
}

#[derive(Debug)]
struct SharedSessions {
    started_at: Instant,
    table: Mutex<Table>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Table {
    next: u64,
    /// The revision of the last applied change.
    latest: Revision,
    /// The size that the streams announce.
    cluster_size: ClusterSize,
    sessions: BTreeMap<NodeId, Session>,
    /// The last refusal of each node's clone.
    clones: BTreeMap<NodeId, (Instant, v1::RefusedClone)>,
}

/// The node at the other end of a stream, as operators see it.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    /// The address from which the node calls.
    pub address: String,
    /// The version of keyhole that the node reports.
    pub version: String,
    /// The newest cluster level that the node knows.
    pub level: u32,
    /// A random number that the node chooses at start.
    pub run: u64,
}

#[derive(Debug)]
struct Session {
    /// The number of the node's current stream. `None` if the node is not connected.
    stream: Option<u64>,
    /// When the node's last stream ended.
    disconnected_at: Option<Instant>,
    /// The revision at which the node has announced its shutdown on this stream.
    shutdown: Option<Revision>,
    peer: Peer,
    wake: Arc<Notify>,
    /// `changes` counts the changes that concern the node. `handled` says how many of them were
    /// handled.
    changes: u64,
    handled: u64,
    /// The revision of the last assignment that was sent.
    sent: Revision,
    /// Up to this revision, everything that concerns the node was sent. While no change is waiting,
    /// [`Self::covered`] is newer.
    covered: Revision,
    /// The last revision that the node reported.
    reported: Revision,
    /// The assignments that were sent and not reported yet.
    unconfirmed: VecDeque<(Revision, Arc<Assignment>)>,
    /// The last assignment that the node reported.
    delivered: Option<Arc<Assignment>>,
}

impl Session {
    fn has(&self, revision: Revision, latest: Revision) -> bool {
        self.reported >= revision
            || (self.covered(latest) >= revision && self.reported >= self.sent)
    }

    /// Up to which revision everything that concerns the node was sent. `latest` is the last applied
    /// change. If every change that concerns the node was handled, nothing up to `latest` is left to be
    /// sent. So most changes touch no session, however many nodes there are.
    fn covered(&self, latest: Revision) -> Revision {
        if self.handled == self.changes { self.covered.max(latest) } else { self.covered }
    }

    /// Moves the assignments that the node has reported from `unconfirmed` to `delivered`.
    fn deliver(&mut self) {
        while let Some((sent, _)) = self.unconfirmed.front()
            && *sent <= self.reported
        {
            self.delivered = self.unconfirmed.pop_front().map(|(_, sent)| sent);
        }
    }

    fn revision(&self, latest: Revision) -> Revision {
        if self.reported >= self.sent {
            self.covered(latest).max(self.reported)
        } else {
            self.reported
        }
    }
}

/// What is known about a node's session.
#[derive(Debug, Clone, Default)]
pub struct SessionView {
    pub connected: bool,
    pub peer: Peer,
    /// The revision that the node shows to its tasks, as far as the node has reported.
    pub revision: Revision,
    pub shown: ShownSecrets,
}

/// The secrets that a node shows to its tasks. The node has reported them to this manager or to
/// another manager.
#[derive(Debug, Clone)]
pub enum ShownSecrets {
    /// Reported to this manager: the node's assignment.
    Local(Option<Arc<Assignment>>),
    /// Reported to another manager: the grants of each task, with their versions.
    Remote(Arc<BTreeMap<TaskId, Vec<(GrantId, Version)>>>),
}

impl Default for ShownSecrets {
    fn default() -> Self {
        Self::Local(None)
    }
}

impl ShownSecrets {
    /// The grants of a task with their versions, in the order of the assignment. `None` if the node
    /// has not reported that task.
    pub fn task(&self, id: TaskId) -> Option<Vec<(GrantId, Version)>> {
        match self {
            Self::Remote(tasks) => tasks.get(&id).cloned(),
            Self::Local(assignment) => {
                let tasks = &assignment.as_ref()?.tasks;
                let task = &tasks[tasks.binary_search_by_key(&id, |task| task.id).ok()?];
                Some(task.grants.iter().map(|grant| (grant.id, grant.value.version)).collect())
            }
        }
    }

    /// The grants of all tasks, with their versions.
    pub fn tasks(&self) -> BTreeMap<TaskId, Vec<(GrantId, Version)>> {
        match self {
            Self::Remote(tasks) => BTreeMap::clone(tasks),
            Self::Local(assignment) => {
                let tasks = assignment.iter().flat_map(|assignment| &assignment.tasks);
                tasks.filter_map(|task| Some((task.id, self.task(task.id)?))).collect()
            }
        }
    }
}

impl Default for NodeSessions {
    fn default() -> Self {
        let started_at = Instant::now();
        let table = Mutex::default();
        let (changed, _) = watch::channel(0);
        Self { shared: Arc::new(SharedSessions { started_at, table, changed }) }
    }
}

impl NodeSessions {
    /// Adds a new stream to a node that already has the revision `last`. The new stream replaces
    /// the node's previous stream.
    pub fn open(&self, node: NodeId, peer: Peer, last: Revision) -> SessionGuard {
        let wake = Arc::new(Notify::new());
        let mut table = self.table();
        table.next += 1;
        let stream = table.next;
        let before = table.sessions.remove(&node);
        if let Some(before) = &before {
            before.wake.notify_one();
        }
        let session = Session {
            stream: Some(stream),
            disconnected_at: None,
            shutdown: None,
            peer,
            wake: wake.clone(),
            changes: 1,
            handled: 0,
            // The node got `last` on an earlier stream, but may not show it to its tasks yet. So
            // wait until the node reports this revision again.
            sent: last,
            covered: Revision::default(),
            reported: Revision::default(),
            unconfirmed: VecDeque::new(),
            delivered: before.and_then(|before| before.delivered),
        };
        table.sessions.insert(node, session);
        drop(table);
        self.notify_watchers();
        SessionGuard { sessions: self.clone(), node, stream, wake }
    }

    /// Called when a change was applied. `nodes` are those whose assignment it may have changed.
    pub fn applied(&self, revision: Revision, nodes: Selection<&BTreeSet<NodeId>>) {
        let mut table = self.table();
        let before = std::mem::replace(&mut table.latest, revision);
        let mark_changed = |session: &mut Session| {
            session.covered = session.covered(before);
            session.changes += 1;
            session.wake.notify_one();
        };
        match nodes {
            Selection::Only(nodes) => {
                for node in nodes {
                    if let Some(session) = table.sessions.get_mut(node) {
                        mark_changed(session);
                    }
                }
            }
            Selection::All => table.sessions.values_mut().for_each(mark_changed),
        }
        drop(table);
        self.notify_watchers();
    }

    /// Wakes all streams if their nodes have to learn this number of nodes.
    pub fn set_cluster_size(&self, nodes: usize) {
        let mut table = self.table();
        if let Some(next) = table.cluster_size.next_announcement(ClusterSize::new(nodes)) {
            table.cluster_size = next;
            table.sessions.values().for_each(|session| session.wake.notify_one());
        }
    }

    pub fn cluster_size(&self) -> ClusterSize {
        self.table().cluster_size
    }

    /// Called when a node reports the revision that it shows to its tasks.
    pub fn reported(&self, node: NodeId, revision: Revision) {
        if let Some(session) = self.table().sessions.get_mut(&node) {
            session.reported = session.reported.max(revision);
            session.deliver();
        }
        self.notify_watchers();
    }

    pub fn announce_shutdown(&self, node: NodeId, revision: Revision) {
        if let Some(session) = self.table().sessions.get_mut(&node) {
            session.shutdown = Some(revision);
        }
    }

    pub fn note_clone(&self, node: NodeId, run: u64, address: &str) {
        // The port changes with each call.
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let clone = v1::RefusedClone { node: node.to_string(), run, address: host.to_owned() };
        self.table().clones.insert(node, (Instant::now(), clone));
    }

    /// The clones that have just been refused.
    pub fn clones(&self) -> Vec<v1::RefusedClone> {
        let mut table = self.table();
        table.clones.retain(|_, (at, _)| at.elapsed() < CLONE_TIMEOUT);
        table.clones.values().map(|(_, clone)| clone.clone()).collect()
    }

    /// Forgets a node that was removed, and closes its stream.
    pub fn forget(&self, node: NodeId) {
        if let Some(session) = self.table().sessions.remove(&node) {
            session.wake.notify_one();
        }
        self.notify_watchers();
    }

    /// Whether a connected node has a revision. `None` if the node is not connected.
    pub fn has_revision(&self, node: NodeId, revision: Revision) -> Option<bool> {
        let table = self.table();
        let session = table.sessions.get(&node).filter(|s| s.stream.is_some())?;
        Some(session.has(revision, table.latest))
    }

    /// What is known about a node.
    pub fn view(&self, node: NodeId) -> SessionView {
        let table = self.table();
        let Some(session) = table.sessions.get(&node) else {
            return SessionView::default();
        };
        SessionView {
            connected: session.stream.is_some(),
            peer: session.peer.clone(),
            revision: session.revision(table.latest),
            shown: ShownSecrets::Local(session.delivered.clone()),
        }
    }

    /// The address of another process with the identity of this node, if one is connected. `run` is
    /// the number of the asking process. If it is `suspected` to be a copy, the other process also
    /// counts for some time after it was connected.
    pub fn duplicate_address(&self, node: NodeId, run: u64, suspected: bool) -> Option<String> {
        let table = self.table();
        let session = table.sessions.get(&node)?;
        let left_recently = session.disconnected_at.is_some_and(|at| at.elapsed() < TAKEOVER_DELAY);
        let is_present = session.stream.is_some() || (suspected && left_recently);
        let is_other = session.peer.run != 0 && session.peer.run != run;
        (is_present && is_other).then(|| session.peer.address.clone())
    }

    /// Whether this manager has run long enough to know which nodes were connected a short time ago.
    pub fn knows_recent_disconnects(&self) -> bool {
        self.shared.started_at.elapsed() >= TAKEOVER_DELAY
    }

    /// The nodes that were connected to this manager, with the time since their last stream ended.
    pub fn offline_nodes(&self) -> Vec<(NodeId, Duration)> {
        let table = self.table();
        table
            .sessions
            .iter()
            .filter_map(|(node, session)| Some((*node, session.disconnected_at?.elapsed())))
            .collect()
    }

    /// How long this manager has been running.
    pub fn uptime(&self) -> Duration {
        self.shared.started_at.elapsed()
    }

    pub fn connected_nodes(&self) -> Vec<NodeId> {
        let table = self.table();
        table.sessions.iter().filter(|(_, s)| s.stream.is_some()).map(|(node, _)| *node).collect()
    }

    /// How many nodes are connected.
    pub fn connected_count(&self) -> usize {
        self.table().sessions.values().filter(|session| session.stream.is_some()).count()
    }

    /// A counter that changes whenever this table changes.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    fn notify_watchers(&self) {
        self.shared.changed.send_modify(|count| *count += 1);
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.shared.table.lock()
    }
}

/// The entry of one stream in the table. When this value is dropped, the node counts as
/// disconnected, unless it has a newer stream.
#[derive(Debug)]
pub struct SessionGuard {
    sessions: NodeSessions,
    node: NodeId,
    stream: u64,
    wake: Arc<Notify>,
}

impl SessionGuard {
    /// Waits until a change concerns this node, or until another stream has replaced this one.
    pub async fn notified(&self) {
        self.wake.notified().await;
    }

    /// Call this before you read the state, and give the result to [`Self::finish`]. `None` if
    /// another stream has replaced this one.
    pub fn begin(&self) -> Option<u64> {
        self.with_session(|session| session.changes)
    }

    /// Call this after the state was read at `revision`, and the changes were sent. `sent` is the
    /// new assignment, or `None` if there was nothing to send.
    pub fn finish(&self, changes: u64, revision: Revision, sent: Option<Arc<Assignment>>) {
        self.with_session(|session| {
            session.handled = changes;
            session.covered = session.covered.max(revision);
            if let Some(assignment) = sent {
                session.sent = revision;
                session.unconfirmed.push_back((revision, assignment));
                if session.unconfirmed.len() > MAX_UNCONFIRMED {
                    session.unconfirmed.pop_front();
                }
                // The node may already have reported this revision on another stream. It does not
                // report a revision twice.
                session.deliver();
            }
        });
        self.sessions.notify_watchers();
    }

    /// The revision at which the node has announced its shutdown. `None` also if it has a newer stream.
    pub fn announced_shutdown(&self) -> Option<Revision> {
        self.with_session(|session| session.shutdown)?
    }

    fn with_session<R>(&self, change: impl FnOnce(&mut Session) -> R) -> Option<R> {
        let mut table = self.sessions.table();
        let session = table.sessions.get_mut(&self.node)?;
        (session.stream == Some(self.stream)).then(|| change(session))
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let disconnected = self.with_session(|session| {
            session.stream = None;
            session.disconnected_at = Some(Instant::now());
        });
        if disconnected.is_some() {
            self.sessions.notify_watchers();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId::from_entropy([n; 16])
    }

    fn at(index: u64) -> Revision {
        Revision { incarnation: 1, index }
    }

    fn send(guard: &SessionGuard, index: u64) {
        let changes = guard.begin().unwrap();
        guard.finish(changes, at(index), Some(Arc::default()));
    }

    #[test]
    fn a_node_has_what_it_reported_and_what_did_not_concern_it_since() {
        let sessions = NodeSessions::default();
        assert_eq!(sessions.has_revision(node(1), at(1)), None);
        let guard = sessions.open(node(1), Peer::default(), Revision::default());
        send(&guard, 5);
        assert_eq!(sessions.has_revision(node(1), at(5)), Some(false));
        sessions.reported(node(1), at(5));
        assert_eq!(sessions.has_revision(node(1), at(5)), Some(true));
        assert_eq!(sessions.has_revision(node(1), at(6)), Some(false));
        sessions.applied(at(6), Selection::Only(&BTreeSet::new()));
        assert_eq!(sessions.has_revision(node(1), at(6)), Some(true));
        assert_eq!(sessions.view(node(1)).revision, at(6));
    }

    #[test]
    fn an_unrelated_change_does_not_hide_an_unsent_one() {
        let sessions = NodeSessions::default();
        let guard = sessions.open(node(1), Peer::default(), Revision::default());
        send(&guard, 5);
        sessions.reported(node(1), at(5));
        sessions.applied(at(6), Selection::All);
        let changes = guard.begin().unwrap();
        sessions.applied(at(7), Selection::Only(&BTreeSet::new()));
        assert_eq!(sessions.has_revision(node(1), at(6)), Some(false));
        guard.finish(changes, at(7), Some(Arc::default()));
        assert_eq!(sessions.has_revision(node(1), at(6)), Some(false), "sent, not reported");
        sessions.reported(node(1), at(7));
        assert_eq!(sessions.has_revision(node(1), at(7)), Some(true));
    }

    /// While one change is being sent, another change may come that does not concern the node. If
    /// that change needed a message of its own, `service update --wait` would hang until a later
    /// change is sent.
    #[test]
    fn an_unrelated_change_during_a_send_needs_no_message() {
        let sessions = NodeSessions::default();
        let guard = sessions.open(node(1), Peer::default(), Revision::default());
        let changes = guard.begin().unwrap();
        sessions.applied(at(6), Selection::Only(&BTreeSet::new()));
        guard.finish(changes, at(5), Some(Arc::default()));
        sessions.reported(node(1), at(5));
        assert_eq!(sessions.has_revision(node(1), at(6)), Some(true));
        sessions.applied(at(7), Selection::All);
        let changes = guard.begin().unwrap();
        sessions.applied(at(8), Selection::Only(&BTreeSet::new()));
        sessions.applied(at(9), Selection::All);
        guard.finish(changes, at(7), None);
        assert_eq!(sessions.has_revision(node(1), at(8)), Some(false), "there is more to look at");
    }

    #[test]
    fn a_revision_from_an_earlier_stream_counts_once_reported() {
        let sessions = NodeSessions::default();
        let guard = sessions.open(node(1), Peer::default(), at(5));
        assert_eq!(
            sessions.has_revision(node(1), at(5)),
            Some(false),
            "its callers may not see it yet"
        );
        sessions.applied(at(6), Selection::Only(&BTreeSet::new()));
        assert_eq!(sessions.has_revision(node(1), at(6)), Some(false));
        sessions.reported(node(1), at(5));
        assert_eq!(sessions.has_revision(node(1), at(5)), Some(true));
        send(&guard, 5);
        assert_eq!(sessions.has_revision(node(1), at(5)), Some(true));
        let shown = sessions.view(node(1)).shown;
        assert!(
            matches!(shown, ShownSecrets::Local(Some(_))),
            "it was reported before it was sent"
        );
    }

    #[test]
    fn a_cloned_node_is_detected_during_failover() {
        let sessions = NodeSessions::default();
        let peer = |run| Peer { address: "a:1".to_owned(), run, ..Peer::default() };
        assert_eq!(sessions.duplicate_address(node(1), 7, true), None);
        let guard = sessions.open(node(1), peer(5), Revision::default());
        assert_eq!(sessions.duplicate_address(node(1), 7, false).as_deref(), Some("a:1"));
        assert_eq!(sessions.duplicate_address(node(1), 5, true), None, "it is the node itself");
        assert!(
            sessions.duplicate_address(node(1), 0, false).is_some(),
            "a copy with an older program"
        );
        drop(guard);
        assert_eq!(
            sessions.duplicate_address(node(1), 7, false),
            None,
            "a node that was started again"
        );
        assert_eq!(sessions.duplicate_address(node(1), 7, true).as_deref(), Some("a:1"));
    }

    #[test]
    fn the_second_stream_of_a_node_replaces_the_first() {
        let sessions = NodeSessions::default();
        let first = sessions.open(node(1), Peer::default(), Revision::default());
        let second = sessions.open(node(1), Peer::default(), Revision::default());
        assert!(first.begin().is_none());
        drop(first);
        assert!(sessions.view(node(1)).connected, "the old one's end is not the new one's");
        assert_eq!(sessions.offline_nodes(), []);
        drop(second);
        assert!(!sessions.view(node(1)).connected);
        assert!(matches!(*sessions.offline_nodes(), [(left, _)] if left == node(1)));
        assert_eq!(sessions.has_revision(node(1), at(0)), None);
    }
}
