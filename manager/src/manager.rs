//! What all gRPC services of one manager share, such as the replicated state, the keys and the
//! sessions of nodes.
//!
//! Invariant: the handlers of the API read the state and propose commands only through [`Manager`].
//! Each time, they have to show an [`Authorized`], the proof that the caller may do this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use keyhole_domain::{ClusterId, NodeId, Revision, Selection, Timestamp};
use keyhole_proto::v1;
use keyhole_proto::v1::peer_client::PeerClient;
use keyhole_secmem::Key32;
use keyhole_state::problems::Problem;
use keyhole_state::{Actor, Cluster, Command, Envelope, Outcome, Rejection, ScopedState, State};
use keyhole_wire::seal::EdgeKeyPair;
use keyhole_wire::tls::{ChosenConnections, Connections, LiveTls, Role};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::audit::AuditLog;
use crate::authz::{Action, AuthorizationGate, Authorized, OperatorSubject, OwnWork, act};
use crate::kubernetes::KubernetesApi;
use crate::questions::NodeQuestions;
use crate::raft::{
    self, FollowerProgress, Peer, PeerCalls, Peers, ProposeError, RaftHandle, RaftStatus,
    SnapshotData, Stall, StateChange, StateDigest, unavailable,
};
use crate::rotators::RotatorReports;
use crate::seal::Keyring;
use crate::sessions::NodeSessions;
use crate::store::LogPosition;
use crate::{clock, status};

/// How many times a command is made and proposed at most. A command is made from the present state.
/// If another command changes that state first, the command has to be made again.
pub(crate) const ATTEMPTS: usize = 8;

/// How many objects of a list are read at a time. Reading them takes a few milliseconds.
pub(crate) const PIECE: usize = 500;

/// How long a removed caller may stay connected, so that it can read why it was removed.
const REMOVED_CALLER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request that also answers without a quorum waits for the leader.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(3);

/// This manager's identity.
#[derive(Debug, Clone)]
pub struct OwnIdentity {
    /// The cluster to which this manager belongs.
    pub cluster: ClusterId,
    /// The id in this manager's certificate.
    pub manager: NodeId,
    /// This manager's Raft id.
    pub member: u64,
    /// The address where other machines reach this manager, `host:port`.
    pub address: String,
}

/// What all gRPC services of one manager share.
pub struct Manager {
    pub(crate) own: OwnIdentity,
    pub(crate) keyring: Keyring,
    /// The key pair to which operators seal values. A manager makes a new pair at each start, and
    /// never stores it.
    pub(crate) input_key: EdgeKeyPair,
    pub(crate) sessions: NodeSessions,
    pub(crate) questions: NodeQuestions,
    pub(crate) rotators: RotatorReports,
    pub(crate) audit: Arc<AuditLog>,
    /// A scan takes a processor and some memory, so further ones wait.
    pub(crate) audit_scans: tokio::sync::Semaphore,
    pub(crate) tls: LiveTls,
    pub(crate) connections: Connections,
    /// `None` outside Kubernetes.
    pub(crate) kubernetes: Option<KubernetesApi>,
    /// Why this manager cannot do the leader's work in Kubernetes.
    pub(crate) kubernetes_trouble: Mutex<Option<String>>,
    /// What this manager has found in Kubernetes while it leads.
    pub(crate) kubernetes_problems: Mutex<Vec<Problem>>,
    /// Why this manager would not unlock itself, although it has a program for that.
    pub(crate) unlock_trouble: Mutex<Option<String>>,
    /// What the last check of this manager's own machine has found.
    pub(crate) own_problems: Mutex<Vec<Problem>>,
    pub(crate) has_unlock_program: AtomicBool,
    /// Held by a command that is made again, because another one was faster.
    pub(crate) repetitions: tokio::sync::Mutex<()>,
    gate: AuthorizationGate,
    replica: RaftHandle,
    work_due: watch::Sender<()>,
    /// What is being done to the store, or why this work has to wait. Empty if there is nothing to
    /// do.
    store_work: Mutex<String>,
    /// Whether this manager has been without contact to a majority of the managers for too long.
    cut_off: AtomicBool,
    /// How many managers had another state than this manager when it last asked them.
    pub(crate) differing: AtomicUsize,
    unconfirmed_backups: Mutex<BTreeMap<Timestamp, Vec<String>>>,
}

/// Why a command was not done.
#[derive(Debug)]
pub enum CommandRefusal {
    /// The replicated state refused the command.
    Rejected(Rejection),
    /// Raft did not confirm the command. The error says whether the command may still be applied.
    Unavailable(ProposeError),
}

impl From<CommandRefusal> for Status {
    fn from(refused: CommandRefusal) -> Self {
        match refused {
            CommandRefusal::Rejected(reason) => status::rejected(&reason),
            CommandRefusal::Unavailable(error) => unavailable(&error),
        }
    }
}

/// A command that was applied.
#[derive(Debug)]
pub struct AppliedCommand {
    /// The revision that the command has made.
    pub revision: Revision,
    /// The command's result.
    pub outcome: Outcome,
}

impl Manager {
    pub(crate) fn new(
        own: OwnIdentity,
        replica: RaftHandle,
        audit: Arc<AuditLog>,
        keyring: Keyring,
        input_key: EdgeKeyPair,
        tls: LiveTls,
        kubernetes: Option<KubernetesApi>,
    ) -> Self {
        Self {
            kubernetes,
            kubernetes_trouble: Mutex::default(),
            kubernetes_problems: Mutex::default(),
            unlock_trouble: Mutex::default(),
            own_problems: Mutex::default(),
            has_unlock_program: AtomicBool::new(false),
            repetitions: tokio::sync::Mutex::default(),
            own,
            keyring,
            input_key,
            sessions: NodeSessions::default(),
            questions: NodeQuestions::default(),
            audit_scans: tokio::sync::Semaphore::new(2),
            rotators: RotatorReports::default(),
            gate: AuthorizationGate::new(replica.clone(), audit.clone()),
            audit,
            tls,
            connections: Connections::new(),
            work_due: watch::Sender::default(),
            store_work: Mutex::default(),
            cut_off: AtomicBool::new(false),
            differing: AtomicUsize::new(0),
            unconfirmed_backups: Mutex::default(),
            replica,
        }
    }

    /// Checks whether the caller may do the action `A`, and records a refusal in the audit. Also
    /// fails if `A` needs the cluster's keys and this manager has none.
    pub(crate) fn authorize<A: Action, T>(
        &self,
        request: &Request<T>,
    ) -> Result<Authorized<A>, Status> {
        let by = self.gate.authorize(request)?;
        match self.without_keys().filter(|_| A::NEEDS_KEYS) {
            Some(why) => Err(why),
            None => Ok(by),
        }
    }

    /// Proposes a command in the caller's name and waits until it is applied here.
    pub(crate) async fn propose<A: Action>(
        &self,
        by: &Authorized<A>,
        command: Command,
    ) -> Result<AppliedCommand, CommandRefusal> {
        self.propose_of(by, clock::now(), command).await
    }

    /// As [`Self::propose`], for a request that the caller began at `at`.
    pub(crate) async fn propose_of<A: Action>(
        &self,
        by: &Authorized<A>,
        at: Timestamp,
        command: Command,
    ) -> Result<AppliedCommand, CommandRefusal> {
        let mut actor = by.actor().clone();
        if let Actor::Local { login_uid: login_uid @ Some(_), .. } = &mut actor
            && self.replica.read(State::level) < 2
        {
            *login_uid = None;
        }
        let via = self.keyring.own().member();
        let envelope = Envelope { at, actor, via, command };
        // Refuse the command now if the replicated state would refuse it later. This saves a log
        // entry. Also, the audit limits how many refusals of this kind get a line. The state checks
        // the command again when it is applied.
        let permitted = |state: &State| state.permit(&envelope);
        if self.replica.read(permitted).is_err()
            && let Err(refused) =
                self.replica.read_latest(permitted).await.map_err(CommandRefusal::Unavailable)?
        {
            self.audit.refused(&envelope.actor, A::NAME, &refused.to_string());
            return Err(CommandRefusal::Rejected(refused));
        }
        let committed = self.replica.propose(envelope).await;
        let committed = committed.map_err(CommandRefusal::Unavailable)?;
        let applied = committed.result.map_err(CommandRefusal::Rejected)?;
        let incarnation = self.replica.read(|state| state.revision().incarnation);
        Ok(AppliedCommand {
            revision: Revision { incarnation, index: committed.index },
            outcome: applied.outcome,
        })
    }

    /// Checks that the state would take all of these commands, and records a refusal in the audit.
    pub(crate) fn check_together<A: Action>(
        &self,
        by: &Authorized<A>,
        commands: Vec<Command>,
    ) -> Result<Vec<Command>, CommandRefusal> {
        let at = clock::now();
        let via = self.keyring.own().member();
        let envelope = |command| Envelope { at, actor: by.actor().clone(), via, command };
        let envelopes: Vec<Envelope> = commands.into_iter().map(envelope).collect();
        if let Err(refused) = self.replica.read(|state| state.check_together(&envelopes)) {
            self.audit.refused(by.actor(), A::NAME, &refused.to_string());
            return Err(CommandRefusal::Rejected(refused));
        }
        Ok(envelopes.into_iter().map(|envelope| envelope.command).collect())
    }

    /// Whether the caller may do `A`. A refusal is not recorded.
    pub(crate) fn allows<A: Action, T>(&self, request: &Request<T>) -> bool {
        !self.gate.refuses::<A, T>(request)
    }

    /// Catches up with the leader if that takes no longer than an election. Returns whether this has worked.
    pub(crate) async fn catch_up_briefly(&self) -> bool {
        matches!(tokio::time::timeout(BRIEF_TIMEOUT, self.replica.catch_up()).await, Ok(Ok(_)))
    }

    /// Proposes a command of the background work. If the state refuses it, another manager was faster.
    /// That is no error, and the caller checks again what is due.
    pub(crate) async fn propose_if_due(
        &self,
        by: &Authorized<OwnWork>,
        command: Command,
    ) -> Result<(), String> {
        match self.propose(by, command).await {
            Ok(_) | Err(CommandRefusal::Rejected(_)) => Ok(()),
            Err(CommandRefusal::Unavailable(error)) => Err(error.to_string()),
        }
    }

    /// Proposes a command that `make` makes from the current state. Another command may change the
    /// state first, even through another manager. Then `make` is called again, and its new command
    /// is proposed.
    pub(crate) async fn propose_from_state<A: Action, I>(
        &self,
        by: &Authorized<A>,
        make: impl Fn() -> Result<(I, Command), Status>,
    ) -> Result<(I, AppliedCommand), Status> {
        let mut attempt = 1;
        loop {
            let (id, command) = make()?;
            match self.propose(by, command).await {
                Ok(done) => return Ok((id, done)),
                Err(CommandRefusal::Rejected(Rejection::OutOfSequence { .. }))
                    if attempt < ATTEMPTS =>
                {
                    attempt += 1;
                }
                Err(refused) => return Err(refused.into()),
            }
        }
    }

    /// As [`Self::view`], with every change that was committed before this call.
    pub(crate) async fn view_latest<A: Action, R>(
        &self,
        _by: &Authorized<A>,
        look: impl FnOnce(&State) -> R,
    ) -> Result<R, Status> {
        self.replica.read_latest(look).await.map_err(|error| unavailable(&error))
    }

    /// As [`Self::authorize`], but first waits until this manager has every change that was
    /// committed before this call. So the handler sees all these changes.
    pub(crate) async fn authorize_latest<A: Action, T: Send + Sync>(
        &self,
        request: &Request<T>,
    ) -> Result<Authorized<A>, Status> {
        self.replica.catch_up().await.map_err(|error| unavailable(&error))?;
        self.authorize(request)
    }

    /// As [`Self::authorize`], but does not refuse an unknown caller at once. Another manager may
    /// have admitted the caller just now. So this manager first catches up and checks again.
    pub(crate) async fn authorize_or_catch_up<A: Action, T: Send + Sync>(
        &self,
        request: &Request<T>,
    ) -> Result<Authorized<A>, Status> {
        if self.gate.refuses::<A, T>(request) {
            self.authorize_latest(request).await
        } else {
            self.authorize(request)
        }
    }

    /// Proposes a command that another manager forwarded, if this manager leads in `term`. Returns
    /// the command's log index once it is committed.
    pub(crate) async fn propose_forwarded(
        &self,
        _by: &Authorized<act::Forward>,
        command: raft::LogCommand,
        term: u64,
    ) -> Result<u64, Status> {
        self.peer_calls().propose(command, term).await
    }

    /// If this manager leads, returns a log index for a read on any manager. The read has to wait
    /// until that manager has applied this index. Then it sees every change that was committed
    /// before this call.
    pub(crate) async fn read_index(&self, _by: &Authorized<act::Forward>) -> Result<u64, Status> {
        self.peer_calls().read_index().await
    }

    /// Transfers leadership from this manager to member `to`, and returns the new leader. If `to`
    /// is 0, the member with the most log entries becomes the leader. Fails if this manager does
    /// not lead.
    pub(crate) async fn hand_over_here(&self, to: u64) -> Result<u64, String> {
        self.replica.hand_over((to != 0).then_some(to)).await
    }

    /// Transfers leadership to member `to`, even if another manager leads now. Returns the new
    /// leader. If `to` is 0, the member with the most log entries becomes the leader.
    pub(crate) async fn hand_over(&self, to: u64) -> Result<u64, Status> {
        let refused = Status::failed_precondition;
        let status = self.replica.status();
        if status.is_leader {
            return self.hand_over_here(to).await.map_err(refused);
        }
        let (leader, peer) = self.leader(&status)?;
        let question = |mut client: PeerClient<Channel>| async move {
            client.hand_over(v1::HandOverRequest { to }).await
        };
        Ok(self.peers().ask(leader, &peer, question).await?.to)
    }

    /// The index of the leader's last log entry, and how much of the log each other manager has.
    pub(crate) async fn progress(&self) -> Result<(u64, BTreeMap<u64, FollowerProgress>), Status> {
        let reply = loop {
            let status = self.replica.status();
            if status.is_leader {
                return Ok((status.last_log, status.others));
            }
            let (leader, peer) = self.leader(&status)?;
            let question = |mut client: PeerClient<Channel>| async move {
                client.progress(v1::ProgressRequest {}).await
            };
            let another = |now: &RaftStatus| now.leader.is_some_and(|now| now != leader);
            tokio::select! {
                reply = self.peers().ask(leader, &peer, question) => break reply?,
                // If another manager leads now, do not wait for the previous leader's answer.
                () = self.replica.until_status(another) => {}
            }
        };
        let progress = |member: v1::MemberProgress| {
            let progress = FollowerProgress {
                matched: member.matched,
                silent: member.silent_millis.map(Duration::from_millis),
                went_back: member.went_back,
                stall: match (member.takes_no_entries, member.cannot_call_leader) {
                    (true, _) => Some(Stall::TakesNoEntries),
                    (_, true) => Some(Stall::CannotCallLeader),
                    _ => None,
                },
                failure: member.failure,
                failing: member.failing_millis.map(Duration::from_millis),
            };
            (member.member, progress)
        };
        Ok((reply.last_log, reply.members.into_iter().map(progress).collect()))
    }

    fn leader(&self, status: &RaftStatus) -> Result<(u64, Peer), Status> {
        let leader = status.leader.filter(|leader| *leader != self.own.member);
        let peer = leader.and_then(|id| Some((id, status.members.get(&id)?.0.clone())));
        peer.ok_or_else(|| unavailable(&ProposeError::NotLeader { leader: None }))
    }

    /// Handles calls from other managers. This checks no rights, so the API has to authorize the
    /// caller first.
    pub(crate) fn peer_calls(&self) -> PeerCalls {
        PeerCalls::new(self.replica.clone())
    }

    /// All other managers, by Raft id.
    pub(crate) fn other_managers(&self) -> Vec<(u64, Peer)> {
        let others = |state: &State| {
            let members = state.members().values().filter(|member| member.id != self.own.member);
            members.map(|member| (member.id, Peer::from(member))).collect()
        };
        self.replica.read(others)
    }

    /// The Raft ids of the managers with a vote in this manager's state.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.replica.read(State::voters)
    }

    /// The connections to the other managers.
    pub(crate) fn peers(&self) -> &Peers {
        self.replica.peers()
    }

    /// Reads the replicated state. No command can be applied until `look` returns.
    pub(crate) fn view<A: Action, R>(
        &self,
        _by: &Authorized<A>,
        look: impl FnOnce(&State) -> R,
    ) -> R {
        self.replica.read(look)
    }

    /// As [`Self::view`], but `look` sees only what is in the operator's scope.
    pub(crate) fn read_scoped<A: Action<Subject = OperatorSubject>, R>(
        &self,
        by: &Authorized<A>,
        look: impl FnOnce(ScopedState<'_>) -> R,
    ) -> R {
        self.replica.read(|state| look(state.scoped_to(by.scope())))
    }

    /// Reads a long list in short pieces, because no command can be applied during a read. `piece`
    /// returns the objects that follow the given id, each with its own id.
    ///
    /// An object that exists during the whole call is in the answer exactly once. If the state
    /// changes during the call, some objects are shown as before the change and others as after it.
    pub(crate) async fn view_all<A: Action<Subject = OperatorSubject>, I: Copy, R>(
        &self,
        by: &Authorized<A>,
        piece: impl Fn(ScopedState<'_>, Option<I>) -> Vec<(I, R)>,
    ) -> Vec<R> {
        let mut all = Vec::new();
        let mut last = None;
        loop {
            let next = self.read_scoped(by, |seen| piece(seen, last));
            let Some((id, _)) = next.last() else { return all };
            last = Some(*id);
            all.extend(next.into_iter().map(|(_, object)| object));
            // Let the other tokio tasks of this thread run, too.
            tokio::task::yield_now().await;
        }
    }

    /// As [`Self::view`], but `look` also gets the cluster's settings. Fails if this manager does
    /// not have them yet.
    pub(crate) fn view_cluster<A: Action, R>(
        &self,
        by: &Authorized<A>,
        look: impl FnOnce(&State, &Cluster) -> Result<R, Status>,
    ) -> Result<R, Status> {
        self.view(by, |state| match state.cluster() {
            Some(cluster) => look(state, cluster),
            // Only the first manager creates the cluster. All other managers receive the cluster's
            // state from the leader.
            None if self.own.member > 1 => Err(Status::unavailable(format!(
                "this manager has joined, but has not received the cluster's state yet. If the other managers cannot \
                 reach it at {}, remove it there, empty its folder, and join it again with another --advertise",
                self.own.address
            ))),
            None => Err(status::rejected(&Rejection::NotInitialised)),
        })
    }

    /// The digest of this manager's state.
    pub(crate) fn digest(&self) -> StateDigest {
        self.replica.digest()
    }

    /// Whether another manager's state differs from the state that this manager had after the same
    /// log entry. `None` if this manager does not know.
    pub(crate) fn differs<A: Action>(
        &self,
        _by: &Authorized<A>,
        other: StateDigest,
    ) -> Option<bool> {
        self.replica.differs(other)
    }

    /// Waits until this manager has applied the log entry `index`. Returns `false` if that takes
    /// longer than `within`.
    pub(crate) async fn wait_applied<A: Action>(
        &self,
        _by: &Authorized<A>,
        index: u64,
        within: Duration,
    ) -> bool {
        self.replica.wait_applied(index, within).await
    }

    /// All rows of the replicated state, with their position in the log. They include every change
    /// that was applied before this call.
    pub(crate) async fn rows(
        &self,
        _by: &Authorized<act::Backup>,
    ) -> Result<(LogPosition, SnapshotData), Status> {
        let rows = self.replica.rows().await;
        rows.map_err(|error| status::internal("cannot read the state", error))
    }

    /// The key under which new values are sealed, and the number of this key, its epoch.
    pub(crate) fn value_key(&self, cluster: &Cluster) -> Result<(u32, Arc<Key32>), Status> {
        let key = self.keyring.key(cluster, cluster.epoch);
        let key = key.map_err(|e| status::internal("cannot use the keyring", e))?;
        Ok((cluster.epoch, key))
    }

    /// Closes the connections whose certificates are no longer trusted, and returns how many were
    /// closed.
    pub(crate) async fn end_strange<A: Action>(&self, _by: &Authorized<A>) -> usize {
        let connections = self.connections.clone();
        let tls = self.tls.clone();
        let ended = tokio::task::spawn_blocking(move || connections.strange(&tls).close()).await;
        // If the check has panicked, close all connections. The machines at the other ends may
        // connect again.
        ended.unwrap_or_else(|_panicked| self.connections.close_all())
    }

    /// A channel that signals each change after which background work may be due.
    pub(crate) fn work_due(&self, _by: &Authorized<OwnWork>) -> watch::Receiver<()> {
        self.work_due.subscribe()
    }

    /// This manager's Raft and store, for its own background work.
    pub(crate) fn own_replica(&self, _by: &Authorized<OwnWork>) -> &RaftHandle {
        &self.replica
    }

    /// Sets the text that says what is being done to the store. Returns whether the text has
    /// changed.
    pub(crate) fn set_store_work(&self, text: String) -> bool {
        let mut work = self.store_work.lock();
        std::mem::replace(&mut *work, text) != *work
    }

    /// The text that says what is being done to the store.
    pub(crate) fn store_work(&self) -> String {
        let work = self.store_work.lock().clone();
        self.replica.store_trouble().filter(|_| work.is_empty()).unwrap_or(work)
    }

    /// The recipients of backups that the clients have not stored yet, by the time when each backup
    /// began.
    pub(crate) fn unconfirmed_backups(&self) -> MutexGuard<'_, BTreeMap<Timestamp, Vec<String>>> {
        self.unconfirmed_backups.lock()
    }

    /// How slow this manager's disk is, in words. `None` if it is fast enough.
    pub(crate) fn slow_disk(&self) -> Option<String> {
        let took = self.replica.store().slow_disk()?.as_secs_f32();
        Some(format!("a write takes {took:.1} s"))
    }

    /// Waits until this manager has every change that was committed before this call.
    pub(crate) async fn catch_up<A: Action>(&self, _by: &Authorized<A>) -> Result<(), String> {
        self.replica.catch_up().await.map_err(|error| error.to_string())
    }

    /// Sets whether this manager is cut off from the other managers, and returns whether that has
    /// changed. After a change, the streams to nodes are woken, so that they can end.
    pub(crate) fn set_cut_off(&self, cut_off: bool) -> bool {
        let new = self.cut_off.swap(cut_off, Ordering::Relaxed) != cut_off;
        if new {
            self.sessions.applied(self.replica.read(State::revision), Selection::All);
        }
        new
    }

    /// Whether this manager has been without contact to a majority of the managers for too long.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Relaxed)
    }

    /// Why this manager cannot serve nodes now; `None` if it can.
    pub(crate) fn without_nodes(&self) -> Option<Status> {
        if self.is_cut_off() {
            Some(Status::unavailable(
                "this manager is cut off from the other managers; connect to another one",
            ))
        } else {
            self.without_keys()
        }
    }

    /// Why this manager cannot open values or sign certificates; `None` if it can.
    pub(crate) fn without_keys(&self) -> Option<Status> {
        let (member, others) = self.replica.read(|state| {
            let holders = state.members().values().filter(|member| member.voter);
            let others: Vec<_> = holders.map(|member| member.address.clone()).collect();
            (state.members().get(&self.own.member).map(|member| member.voter), others)
        });
        match member {
            Some(true) => None,
            Some(false) => Some(Status::unavailable(format!(
                "this manager was demoted and holds no keys; ask another one ({})",
                others.join(", ")
            ))),
            None => Some(Status::unavailable(
                "this manager has joined, but has not received the cluster's state yet; try again",
            )),
        }
    }

    /// Whether a node is still in the cluster. It was authorised earlier, but may have been removed
    /// since.
    pub(crate) fn still_member(&self, node: NodeId) -> bool {
        self.gate.still_member(node)
    }

    /// Fails if the caller is an operator who was removed since the authorisation.
    pub(crate) fn still_operator<A: Action>(&self, by: &Authorized<A>) -> Result<(), Rejection> {
        self.gate.still_operator(by.actor())
    }

    /// What Raft on this manager reports, such as the leader, the term and the members.
    pub(crate) fn replica_status<A: Action>(&self, _by: &Authorized<A>) -> RaftStatus {
        self.replica.status()
    }

    /// Waits until `is` accepts Raft's status. Returns `false` if that takes longer than `within`.
    pub(crate) async fn wait_raft<A: Action>(
        &self,
        _by: &Authorized<A>,
        within: Duration,
        is: impl Fn(&RaftStatus) -> bool,
    ) -> bool {
        self.replica.wait_status(within, is).await
    }

    /// Tells the sessions of nodes about each change that is applied from now on. This ends when
    /// the manager stops.
    pub(crate) fn follow_changes(self: Arc<Self>) -> impl Future<Output = ()> {
        // Subscribe now, and not only when the returned future runs. A node may open its stream
        // before that, and would miss changes.
        let changes = self.replica.subscribe();
        self.pass_on(changes)
    }

    async fn pass_on(self: Arc<Self>, mut changes: Receiver<StateChange>) {
        self.drop_keys_and_wake_work(false);
        loop {
            match changes.recv().await {
                Ok(change) => self.changed(&change),
                // This task was too slow and has missed some changes. They may concern any node.
                Err(RecvError::Lagged(_)) => {
                    let revision = self.replica.read(State::revision);
                    self.sessions.applied(revision, Selection::All);
                    self.end_removed_callers();
                    self.drop_keys_and_wake_work(false);
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Removes the keys from memory that the replicated state no longer has, and wakes the background
    /// work. A change of secrets matters to that work only if an old value key may be unused now.
    fn drop_keys_and_wake_work(&self, only_secrets: bool) {
        let follow = |cluster: &Cluster| {
            self.keyring.follow(cluster);
            cluster.keyring.len()
        };
        let keys = self.replica.read(|state| state.cluster().map(follow));
        self.work_due.send_if_modified(|()| !only_secrets || keys > Some(1));
    }

    fn changed(&self, change: &StateChange) {
        self.drop_keys_and_wake_work(change.only_secrets);
        if change.callers {
            self.end_removed_callers();
        }
        let incarnation = self.replica.read(|state| state.revision().incarnation);
        let revision = Revision { incarnation, index: change.index };
        self.sessions.applied(revision, Selection::Only(&change.nodes));
        for node in change.nodes.iter().filter(|node| !self.still_member(**node)) {
            self.sessions.forget(*node);
            close_soon(self.connections.of_peer(node.as_str()));
        }
    }

    /// Closes the connections of removed operators and managers. If a removed manager connects
    /// again, it gets the answer that it was removed.
    fn end_removed_callers(&self) {
        close_soon(self.connections.gone(Role::Operator, |id| {
            let known =
                |state: &State| id.parse().is_ok_and(|id| state.operators().contains_key(&id));
            self.replica.read(known)
        }));
        let stays = |id: &str| !self.replica.read(|state| state.was_removed(id));
        close_soon(self.connections.gone(Role::Manager, stays));
    }
}

/// Closes connections after [`REMOVED_CALLER_TIMEOUT`], so that the callers can first read the reason. Until then,
/// their requests are refused.
fn close_soon(connections: ChosenConnections) {
    tokio::spawn(async move {
        tokio::time::sleep(REMOVED_CALLER_TIMEOUT).await;
        connections.close();
    });
}

/// 16 random bytes for a new id.
pub(crate) fn entropy() -> Result<[u8; 16], Status> {
    let mut bytes = [0; 16];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) => Err(status::internal("the kernel gave no random bytes", error)),
    }
}
