//! The context shared by a manager's gRPC services: the replicated state, the keys and the node
//! sessions.
//!
//! Invariant: API handlers read the state and propose commands only through [`Manager`]. Every such
//! call requires an [`AuthorizedCaller`], the proof that the caller is permitted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use keyhole_domain::{ClusterId, NodeId, Revision, Selection, Timestamp};
use keyhole_proto::v1;
use keyhole_proto::v1::peer_client::PeerClient;
use keyhole_state::problems::Problem;
use keyhole_state::raise::PendingRaise;
use keyhole_state::{Cluster, Command, Envelope, Outcome, Rejection, ScopedState, State};
use keyhole_wire::tls::{Connections, LiveTls, Role, SelectedConnections};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::audit::AuditLog;
use crate::authz::{
    Action, AuthorizationGate, Authorized, AuthorizedCaller, AuthorizedOperator, OwnWork,
    Requirement, act,
};
use crate::catch_up_batch::CatchUpBatch;
use crate::kubernetes::KubernetesApi;
use crate::node_poller::NodePoller;
use crate::oidc::{Issuers, LoginLimiter};
use crate::raft::{
    self, FollowerProgress, Peer, PeerCalls, Peers, ProposeError, RaftHandle, RaftStatus,
    SnapshotData, Stall, StateChange, StateDigest, unavailable,
};
use crate::rotators::RotatorReports;
use crate::seal::{InputKey, Keyring};
use crate::sessions::NodeSessions;
use crate::store::LogPosition;
use crate::{clock, status};

/// A command is built from the current state. If another command changes that state first, it is
/// rebuilt and proposed again, up to this many attempts in total.
pub(crate) const MAX_PROPOSE_ATTEMPTS: usize = 8;

/// How many objects of a list are read at a time. Reading them takes a few milliseconds.
pub(crate) const LIST_PAGE_SIZE: usize = 500;

/// How long a removed caller may stay connected, so that it can read why it was removed.
const REMOVED_CALLER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request that also answers without a quorum waits for the leader.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_CONCURRENT_AUDIT_SCANS: usize = 2;

#[derive(Debug, Clone)]
pub struct OwnIdentity {
    pub cluster: ClusterId,
    /// The id in this manager's certificate.
    pub manager: NodeId,
    /// This manager's Raft id.
    pub member: u64,
    /// The address where other machines reach this manager, `host:port`.
    pub address: String,
}

/// The context shared by a manager's gRPC services.
pub struct Manager {
    pub(crate) own: OwnIdentity,
    pub(crate) keyring: Keyring,
    pub(crate) input_key: InputKey,
    pub(crate) sessions: NodeSessions,
    pub(crate) poller: NodePoller,
    pub(crate) rotators: RotatorReports,
    pub(crate) issuers: Issuers,
    pub(crate) login_limiter: LoginLimiter,
    pub(crate) audit: Arc<AuditLog>,
    /// Limits concurrent scans, each of which uses a core and some memory.
    pub(crate) audit_scans: tokio::sync::Semaphore,
    pub(crate) tls: LiveTls,
    pub(crate) connections: Connections,
    /// `None` outside Kubernetes.
    pub(crate) kubernetes: Option<KubernetesApi>,
    /// Why this manager cannot do the leader's work in Kubernetes.
    pub(crate) kubernetes_error: Mutex<Option<String>>,
    /// What this manager has found in Kubernetes while it leads.
    pub(crate) kubernetes_problems: Mutex<Vec<Problem>>,
    /// Why auto-unlock is configured but would fail.
    pub(crate) unlock_error: Mutex<Option<String>>,
    /// What the last check of this manager's own machine has found.
    pub(crate) own_problems: Mutex<Vec<Problem>>,
    pub(crate) has_unlock_program: AtomicBool,
    pub(crate) raise_watch: Mutex<RaiseWatch>,
    /// Serialises the retries of commands that have lost a race.
    pub(crate) retry_lock: tokio::sync::Mutex<()>,
    gate: AuthorizationGate,
    replica: RaftHandle,
    reconnecting: CatchUpBatch,
    work_due: watch::Sender<()>,
    /// The status of database maintenance, as reported to peers. Empty when idle.
    store_work: Mutex<String>,
    /// Whether this manager has been without contact to a majority of the managers for too long.
    partitioned: AtomicBool,
    /// How many managers had a different state digest at the last comparison.
    pub(crate) diverged_peers: AtomicUsize,
    unconfirmed_backups: Mutex<BTreeMap<Timestamp, Vec<String>>>,
}

/// What the polls for a raise of the cluster level have found.
#[derive(Default)]
pub(crate) struct RaiseWatch {
    /// The result of the last poll.
    pub(crate) pending: Option<PendingRaise>,
    /// When each manager has last answered, or else when it was first polled.
    pub(crate) last_answers: BTreeMap<u64, Instant>,
}

/// Why a proposal failed.
#[derive(Debug)]
pub enum CommandRefusal {
    /// The replicated state refused the command.
    Rejected(Rejection),
    /// Raft did not confirm the command. The error says whether the command may still be applied.
    Unavailable(ProposeError),
    /// The cluster level does not allow the command, so it was not proposed.
    NeedsLevel(Status),
}

impl From<CommandRefusal> for Status {
    fn from(refusal: CommandRefusal) -> Self {
        match refusal {
            CommandRefusal::Rejected(reason) => status::rejected(&reason),
            CommandRefusal::Unavailable(error) => unavailable(&error),
            CommandRefusal::NeedsLevel(status) => status,
        }
    }
}

#[derive(Debug)]
pub struct AppliedCommand {
    pub revision: Revision,
    pub outcome: Outcome,
}

impl Manager {
    pub(crate) fn new(
        own: OwnIdentity,
        replica: RaftHandle,
        audit: Arc<AuditLog>,
        keyring: Keyring,
        input_key: InputKey,
        tls: LiveTls,
        kubernetes: Option<KubernetesApi>,
    ) -> Self {
        Self {
            kubernetes,
            kubernetes_error: Mutex::default(),
            kubernetes_problems: Mutex::default(),
            unlock_error: Mutex::default(),
            own_problems: Mutex::default(),
            has_unlock_program: AtomicBool::new(false),
            raise_watch: Mutex::default(),
            retry_lock: tokio::sync::Mutex::default(),
            own,
            keyring,
            input_key,
            sessions: NodeSessions::default(),
            poller: NodePoller::default(),
            audit_scans: tokio::sync::Semaphore::new(MAX_CONCURRENT_AUDIT_SCANS),
            rotators: RotatorReports::default(),
            issuers: Issuers::default(),
            login_limiter: LoginLimiter::default(),
            gate: AuthorizationGate::new(replica.clone(), audit.clone()),
            audit,
            tls,
            connections: Connections::new(),
            reconnecting: CatchUpBatch::default(),
            work_due: watch::Sender::default(),
            store_work: Mutex::default(),
            partitioned: AtomicBool::new(false),
            diverged_peers: AtomicUsize::new(0),
            unconfirmed_backups: Mutex::default(),
            replica,
        }
    }

    /// Checks whether the caller may do the action `A`, and records a refusal in the audit log.
    /// Also fails if this manager does not meet the action's [`Requirement`].
    pub(crate) fn authorize<A: Action, T>(
        &self,
        request: &Request<T>,
    ) -> Result<Authorized<A>, Status> {
        let by = self.gate.authorize(request)?;
        if A::REQUIREMENT >= Requirement::Keys
            && let Some(status) = self.missing_keys_error()
        {
            return Err(status);
        }
        if A::REQUIREMENT >= Requirement::Floor && self.replica.read(State::is_below_floor) {
            return Err(self.level_refusal());
        }
        Ok(by)
    }

    /// The answer to a request that needs a higher cluster level.
    pub(crate) fn level_refusal(&self) -> Status {
        let pending = self.raise_watch.lock().pending.as_ref().map(PendingRaise::refusal);
        let message = pending.unwrap_or_else(|| {
            "this manager has just started, and the cluster level is too low; try again".to_owned()
        });
        // Below the floor, an older manager may serve the caller.
        if self.replica.read(State::is_below_floor) {
            Status::unavailable(message)
        } else {
            Status::failed_precondition(message)
        }
    }

    fn check_level(&self, command: &Command) -> Result<(), CommandRefusal> {
        if self.replica.read(|state| state.level_allows(command)) {
            Ok(())
        } else {
            Err(CommandRefusal::NeedsLevel(self.level_refusal()))
        }
    }

    /// Proposes a command in the caller's name and waits until it is applied here.
    pub(crate) async fn propose(
        &self,
        by: &AuthorizedCaller,
        command: Command,
    ) -> Result<AppliedCommand, CommandRefusal> {
        self.propose_at(by, clock::now(), command).await
    }

    /// As [`Self::propose`], for a request that the caller began at `at`.
    pub(crate) async fn propose_at(
        &self,
        by: &AuthorizedCaller,
        at: Timestamp,
        command: Command,
    ) -> Result<AppliedCommand, CommandRefusal> {
        self.check_level(&command)?;
        let actor = by.actor().clone();
        let via = self.own.member;
        let envelope = Envelope { at, actor, via, command };
        // Reject a forbidden command early. This saves a log entry, and the audit log rate-limits
        // such refusals. The state checks the command again when it is applied.
        let permitted = |state: &State| state.permit(&envelope);
        if self.replica.read(permitted).is_err()
            && let Err(refusal) =
                self.replica.read_latest(permitted).await.map_err(CommandRefusal::Unavailable)?
        {
            self.record_refusal(by, &refusal);
            return Err(CommandRefusal::Rejected(refusal));
        }
        let committed =
            self.replica.propose(envelope).await.map_err(CommandRefusal::Unavailable)?;
        let applied = committed.result.map_err(CommandRefusal::Rejected)?;
        let incarnation = self.replica.read(|state| state.revision().incarnation);
        Ok(AppliedCommand {
            revision: Revision { incarnation, index: committed.index },
            outcome: applied.outcome,
        })
    }

    /// Checks that the state would accept all of these commands, and records a refusal in the audit
    /// log.
    pub(crate) fn check_batch(
        &self,
        by: &AuthorizedCaller,
        commands: Vec<Command>,
    ) -> Result<Vec<Command>, CommandRefusal> {
        commands.iter().try_for_each(|command| self.check_level(command))?;
        let at = clock::now();
        let via = self.own.member;
        let envelopes: Vec<Envelope> = commands
            .into_iter()
            .map(|command| Envelope { at, actor: by.actor().clone(), via, command })
            .collect();
        if let Err(refusal) = self.replica.read(|state| state.check_batch(&envelopes)) {
            self.record_refusal(by, &refusal);
            return Err(CommandRefusal::Rejected(refusal));
        }
        Ok(envelopes.into_iter().map(|envelope| envelope.command).collect())
    }

    fn record_refusal(&self, by: &AuthorizedCaller, refusal: &Rejection) {
        let secrets = self.replica.read(|state| by.named_secrets().resolve(state, |_| true));
        self.audit.record_attempt(by.actor(), by.action(), &refusal.to_string(), secrets);
    }

    /// Whether the caller may do `A`. A refusal is not recorded.
    pub(crate) fn allows<A: Action, T>(&self, request: &Request<T>) -> bool {
        !self.gate.would_refuse::<A, T>(request)
    }

    /// Catches up with the leader if that takes no longer than an election. Returns whether this
    /// has worked.
    pub(crate) async fn catch_up_briefly(&self) -> bool {
        matches!(tokio::time::timeout(BRIEF_TIMEOUT, self.replica.catch_up()).await, Ok(Ok(_)))
    }

    /// Proposes a command for a background task. A rejection is not an error: another manager has won
    /// the race, and the caller checks again what is due.
    pub(crate) async fn propose_if_due(
        &self,
        by: &Authorized<OwnWork>,
        command: Command,
    ) -> Result<(), String> {
        match self.propose(by, command).await {
            Ok(_) | Err(CommandRefusal::Rejected(_)) => Ok(()),
            Err(CommandRefusal::Unavailable(error)) => Err(error.to_string()),
            Err(CommandRefusal::NeedsLevel(status)) => Err(status.message().to_owned()),
        }
    }

    /// Proposes the command that `build` derives from the current state. Rebuilds and retries it if
    /// another command changes the state first, possibly through another manager.
    pub(crate) async fn propose_from_state<I>(
        &self,
        by: &AuthorizedCaller,
        build: impl Fn() -> Result<(I, Command), Status>,
    ) -> Result<(I, AppliedCommand), Status> {
        let mut attempt = 1;
        loop {
            let (id, command) = build()?;
            match self.propose(by, command).await {
                Ok(done) => return Ok((id, done)),
                Err(CommandRefusal::Rejected(Rejection::OutOfSequence { .. }))
                    if attempt < MAX_PROPOSE_ATTEMPTS =>
                {
                    attempt += 1;
                }
                Err(refusal) => return Err(refusal.into()),
            }
        }
    }

    /// As [`Self::catch_up`], together with the other nodes that reconnect now.
    pub(crate) async fn catch_up_in_batch(
        &self,
        _by: &Authorized<act::Assignments>,
    ) -> Result<(), Status> {
        let replica = self.replica.clone();
        let own = async move { replica.catch_up().await };
        let caught_up = self.reconnecting.join(self.sessions.cluster_size(), own).await;
        caught_up.map_err(|error| unavailable(&error))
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
        if self.gate.would_refuse::<A, T>(request) {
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
    pub(crate) async fn transfer_leadership_local(&self, to: u64) -> Result<u64, String> {
        self.replica.transfer_leadership((to != 0).then_some(to)).await
    }

    /// Transfers leadership to member `to`, even if another manager leads now. Returns the new
    /// leader. If `to` is 0, the member with the most log entries becomes the leader.
    pub(crate) async fn transfer_leadership(&self, to: u64) -> Result<u64, Status> {
        let status = self.replica.status();
        if status.is_leader {
            return self.transfer_leadership_local(to).await.map_err(Status::failed_precondition);
        }
        let (leader, peer) = self.leader(&status)?;
        self.peers().hand_over(leader, &peer, to).await
    }

    /// The index of the leader's last log entry, and how much of the log each other manager has.
    pub(crate) async fn replication_progress(
        &self,
    ) -> Result<(u64, BTreeMap<u64, FollowerProgress>), Status> {
        let reply = loop {
            let status = self.replica.status();
            if status.is_leader {
                return Ok((status.last_log, status.followers));
            }
            let (leader, peer) = self.leader(&status)?;
            let call = |mut client: PeerClient<Channel>| async move {
                client.progress(v1::ProgressRequest {}).await
            };
            let leader_changed =
                |status: &RaftStatus| status.leader.is_some_and(|current| current != leader);
            tokio::select! {
                reply = self.peers().request(leader, &peer, call) => break reply?,
                // If another manager leads now, do not wait for the previous leader's answer.
                () = self.replica.until_status(leader_changed) => {}
            }
        };
        let followers = reply.members.into_iter().map(|member: v1::MemberProgress| {
            let progress = FollowerProgress {
                matched: member.matched,
                since_contact: member.silent_millis.map(Duration::from_millis),
                log_reverted: member.went_back,
                stall: match (member.takes_no_entries, member.cannot_call_leader) {
                    (true, _) => Some(Stall::CannotReplicate),
                    (_, true) => Some(Stall::CannotCallLeader),
                    _ => None,
                },
                failure: member.failure,
                failing_for: member.failing_millis.map(Duration::from_millis),
            };
            (member.member, progress)
        });
        Ok((reply.last_log, followers.collect()))
    }

    fn leader(&self, status: &RaftStatus) -> Result<(u64, Peer), Status> {
        if let Some(leader) = status.leader
            && leader != self.own.member
            && let Some((peer, _)) = status.members.get(&leader)
        {
            return Ok((leader, peer.clone()));
        }
        Err(unavailable(&ProposeError::NotLeader { leader: None }))
    }

    /// Handles calls from other managers. This checks no permissions, so the API has to authorize the
    /// caller first.
    pub(crate) fn peer_calls(&self) -> PeerCalls {
        PeerCalls::new(self.replica.clone())
    }

    /// All other managers, by Raft id.
    pub(crate) fn other_managers(&self) -> Vec<(u64, Peer)> {
        self.replica.read(|state| {
            state
                .members()
                .values()
                .filter(|member| member.id != self.own.member)
                .map(|member| (member.id, Peer::from(member)))
                .collect()
        })
    }

    /// The Raft ids of the managers with a vote in this manager's state.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.replica.read(State::voters)
    }

    /// The connections to the other managers.
    pub(crate) fn peers(&self) -> &Peers {
        self.replica.peers()
    }

    /// Reads the replicated state. No command can be applied until `f` returns.
    pub(crate) fn view<R>(&self, _by: &AuthorizedCaller, f: impl FnOnce(&State) -> R) -> R {
        self.replica.read(f)
    }

    /// As [`Self::view`], but `f` sees only what is in the operator's scope.
    pub(crate) fn read_scoped<R>(
        &self,
        by: &AuthorizedOperator,
        f: impl FnOnce(ScopedState<'_>) -> R,
    ) -> R {
        self.replica.read(|state| f(state.scoped_to(by.scope())))
    }

    /// Reads a long list page by page, because no command can be applied during a read. `next_page`
    /// returns the objects that follow the given id, each with its own id.
    ///
    /// An object that exists during the whole call is in the answer exactly once. If the state
    /// changes during the call, some objects are shown as before the change and others as after it.
    pub(crate) async fn list_paged<I: Copy, R>(
        &self,
        by: &AuthorizedOperator,
        next_page: impl Fn(ScopedState<'_>, Option<I>) -> Vec<(I, R)>,
    ) -> Vec<R> {
        let mut objects = Vec::new();
        let mut last = None;
        loop {
            let next = self.read_scoped(by, |scoped| next_page(scoped, last));
            let Some((id, _)) = next.last() else { return objects };
            last = Some(*id);
            objects.extend(next.into_iter().map(|(_, object)| object));
            // Let the other tokio tasks of this thread run, too.
            tokio::task::yield_now().await;
        }
    }

    /// As [`Self::view`], but `f` also gets the cluster's settings. Fails if this manager does
    /// not have them yet.
    pub(crate) fn view_cluster<R>(
        &self,
        by: &AuthorizedCaller,
        f: impl FnOnce(&State, &Cluster) -> Result<R, Status>,
    ) -> Result<R, Status> {
        self.view(by, |state| match state.cluster() {
            Some(cluster) => f(state, cluster),
            // Only the first manager creates the cluster. All other managers receive the cluster's
            // state from the leader.
            None if self.own.member > 1 => Err(Status::unavailable(format!(
                "this manager has joined, but has not received the cluster's state yet. If the \
                 other managers cannot reach it at {}, remove it with 'keyhole manager rm' on \
                 another manager, empty its data directory, and join it again with another \
                 --advertise",
                self.own.address
            ))),
            None => Err(status::rejected(&Rejection::NotInitialised)),
        })
    }

    pub(crate) fn digest(&self) -> StateDigest {
        self.replica.digest()
    }

    /// Whether another manager's state differs from the state that this manager had after the same
    /// log entry. `None` if this manager does not know.
    pub(crate) fn differs(&self, _by: &AuthorizedCaller, other: StateDigest) -> Option<bool> {
        self.replica.differs(other)
    }

    /// Waits until this manager has applied the log entry `index`. Returns `false` if that takes
    /// longer than `timeout`.
    pub(crate) async fn wait_applied(
        &self,
        _by: &AuthorizedCaller,
        index: u64,
        timeout: Duration,
    ) -> bool {
        self.replica.wait_applied(index, timeout).await
    }

    /// All rows of the replicated state, with their position in the log. They include every change
    /// that was applied before this call.
    pub(crate) async fn rows(
        &self,
        _by: &Authorized<act::Backup>,
    ) -> Result<(LogPosition, SnapshotData), Status> {
        self.replica.rows().await.map_err(|error| status::internal("cannot read the state", error))
    }

    /// Closes the connections whose certificates are no longer trusted, and returns how many were
    /// closed.
    pub(crate) async fn close_untrusted_connections(&self, _by: &AuthorizedCaller) -> usize {
        let connections = self.connections.clone();
        let tls = self.tls.clone();
        let closed = tokio::task::spawn_blocking(move || connections.untrusted(&tls).close()).await;
        // If the check has panicked, close all connections. Trusted peers can reconnect.
        closed.unwrap_or_else(|_panicked| self.connections.close_all())
    }

    /// A channel that signals each change after which background work may be due.
    pub(crate) fn work_due(&self, _by: &Authorized<OwnWork>) -> watch::Receiver<()> {
        self.work_due.subscribe()
    }

    /// This manager's Raft and store, for its own background work.
    pub(crate) fn own_replica(&self, _by: &Authorized<OwnWork>) -> &RaftHandle {
        &self.replica
    }

    /// Sets the status of database maintenance. Returns whether it has changed.
    pub(crate) fn set_store_work(&self, text: String) -> bool {
        let mut work = self.store_work.lock();
        let changed = *work != text;
        *work = text;
        changed
    }

    /// The status of database maintenance or, when idle, any database error.
    pub(crate) fn store_work(&self) -> String {
        let work = self.store_work.lock().clone();
        match self.replica.compaction_error() {
            Some(error) if work.is_empty() => error,
            _ => work,
        }
    }

    /// The recipients of backups that the clients have not stored yet, by the time when each backup
    /// began.
    pub(crate) fn unconfirmed_backups(&self) -> MutexGuard<'_, BTreeMap<Timestamp, Vec<String>>> {
        self.unconfirmed_backups.lock()
    }

    /// Describes the disk's write latency, if it is too high.
    pub(crate) fn slow_disk(&self) -> Option<String> {
        let took = self.replica.store().slow_disk()?.as_secs_f32();
        Some(format!("a write takes {took:.1} s"))
    }

    /// Waits until this manager has every change that was committed before this call.
    pub(crate) async fn catch_up(&self, _by: &AuthorizedCaller) -> Result<(), String> {
        self.replica.catch_up().await.map_err(|error| error.to_string())
    }

    /// Returns whether the flag has changed. A change wakes the node streams, so that they can close.
    pub(crate) fn set_partitioned(&self, partitioned: bool) -> bool {
        let changed = self.partitioned.swap(partitioned, Ordering::Relaxed) != partitioned;
        if changed {
            self.sessions.applied(self.replica.read(State::revision), Selection::All);
        }
        changed
    }

    /// Whether this manager has been without contact to a majority of the managers for too long.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::Relaxed)
    }

    /// Why this manager cannot serve nodes now; `None` if it can.
    pub(crate) fn cannot_serve_nodes(&self) -> Option<Status> {
        if self.is_partitioned() {
            Some(Status::unavailable(
                "this manager cannot reach a quorum; connect to another manager",
            ))
        } else {
            self.missing_keys_error()
        }
    }

    /// Why this manager cannot open values or sign certificates; `None` if it can.
    pub(crate) fn missing_keys_error(&self) -> Option<Status> {
        let (is_voter, others) = self.replica.read(|state| {
            let others: Vec<_> = state
                .members()
                .values()
                .filter(|member| member.voter)
                .map(|member| member.address.clone())
                .collect();
            (state.members().get(&self.own.member).map(|member| member.voter), others)
        });
        match is_voter {
            Some(true) => None,
            Some(false) => Some(Status::unavailable(format!(
                "this manager was demoted and holds no keys; use another manager ({})",
                others.join(", ")
            ))),
            None => Some(Status::unavailable(
                "this manager has joined, but has not received the cluster's state yet; try again",
            )),
        }
    }

    /// Whether a node is still in the cluster. It was authorised earlier, but may have been removed
    /// since.
    pub(crate) fn is_still_member(&self, node: NodeId) -> bool {
        self.gate.is_still_member(node)
    }

    /// Fails if the caller is an operator who was removed since the authorisation.
    pub(crate) fn check_still_operator(&self, by: &AuthorizedCaller) -> Result<(), Rejection> {
        self.gate.check_still_operator(by.actor())
    }

    /// What Raft on this manager reports, such as the leader, the term and the members.
    pub(crate) fn replica_status(&self, _by: &AuthorizedCaller) -> RaftStatus {
        self.replica.status()
    }

    /// Waits until `predicate` accepts Raft's status. Returns `false` if that takes longer than
    /// `timeout`.
    pub(crate) async fn wait_raft(
        &self,
        _by: &AuthorizedCaller,
        timeout: Duration,
        predicate: impl Fn(&RaftStatus) -> bool,
    ) -> bool {
        self.replica.wait_status(timeout, predicate).await
    }

    /// Notifies the node sessions of every change applied from now on, until the manager stops.
    pub(crate) fn follow_changes(self: Arc<Self>) -> impl Future<Output = ()> {
        // Subscribe now, and not only when the returned future runs. A node may open its stream
        // before that, and would miss changes.
        let changes = self.replica.subscribe();
        self.fan_out(changes)
    }

    async fn fan_out(self: Arc<Self>, mut changes: Receiver<StateChange>) {
        self.drop_stale_keys();
        self.work_due.send_replace(());
        loop {
            self.sessions.set_cluster_size(self.replica.read(|state| state.nodes().len()));
            match changes.recv().await {
                Ok(change) => self.handle_change(&change),
                // This task was too slow and has missed some changes. They may concern any node.
                Err(RecvError::Lagged(_)) => {
                    let revision = self.replica.read(State::revision);
                    self.sessions.applied(revision, Selection::All);
                    self.disconnect_removed_callers();
                    self.drop_stale_keys();
                    self.work_due.send_replace(());
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Removes the value keys from memory that the replicated state no longer has. Returns how many
    /// keys the state has.
    fn drop_stale_keys(&self) -> usize {
        self.replica.read(|state| {
            let Some(cluster) = state.cluster() else { return 0 };
            self.keyring.sync_epochs(cluster);
            cluster.keyring.len()
        })
    }

    fn handle_change(&self, change: &StateChange) {
        let key_count = self.drop_stale_keys();
        // A change of secrets matters to background work only if an old value key may be unused now.
        if !change.only_secrets || key_count > 1 {
            self.work_due.send_replace(());
        }
        if change.callers_changed {
            self.disconnect_removed_callers();
        }
        let incarnation = self.replica.read(|state| state.revision().incarnation);
        let revision = Revision { incarnation, index: change.index };
        self.sessions.applied(revision, Selection::Only(&change.nodes));
        for node in change.nodes.iter().filter(|node| !self.is_still_member(**node)) {
            self.sessions.forget(*node);
            self.poller.forget(*node);
            self.audit.forget_node(*node);
            close_soon(self.connections.for_peer(node.as_str()));
        }
    }

    /// Closes the connections of removed operators and managers. If a removed manager connects
    /// again, it gets the answer that it was removed.
    fn disconnect_removed_callers(&self) {
        close_soon(self.connections.for_removed_peers(Role::Operator, |id| {
            self.replica
                .read(|state| id.parse().is_ok_and(|id| state.operators().contains_key(&id)))
        }));
        close_soon(self.connections.for_removed_peers(Role::Manager, |id| {
            !self.replica.read(|state| state.was_removed(id))
        }));
    }
}

/// Closes connections after [`REMOVED_CALLER_TIMEOUT`], so that the callers can first read the
/// reason. Until then, their requests are refused.
fn close_soon(connections: SelectedConnections) {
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
        Err(error) => Err(status::internal("cannot get random bytes from the kernel", error)),
    }
}
