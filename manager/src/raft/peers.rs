//! Keeps the connections to the other managers, and makes Raft's calls on them.
//!
//! There are three connections to each manager, so that a long call delays no other: for entries and
//! commands, for heartbeats, votes and requests, and for snapshots. A connection may take 2 s to
//! open, a pre-vote 300 ms, a vote 10 s, and entries 2 s and one more for each 256 KiB. A snapshot has
//! no limit as long as some of it arrives every 30 s. A connection is replaced when it breaks, or when
//! no call on it was answered for a second.
//!
//! Invariant: a call goes only to the member that it is meant for. A peer that was not reached is
//! reported as unreachable, never as having agreed to anything.
use super::failures::{PeerFailure, PeerFailures};
use super::peer_codec as codec;
use super::peer_connection::{ExpectedPeer, PeerConnection, PeerDialer, PeerError};
use super::shared_state::SharedState;
use super::snapshot::SnapshotData;
use super::stalls::{CallKind, Stalls};
use super::timeouts::{expire_after, scaled_timeout, with_stall_timeout};
use super::types::{LogCommand, Peer, TypeConfig, Vote};
use super::voting::Voting;
use super::wire::{vote_in, vote_out};
use crate::codec::encode_envelope;
use bytes::Bytes;
use futures::Stream;
use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_proto::v1::peer_client::PeerClient;
use keyhole_wire::http2;
use openraft::alias::SnapshotOf;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Timeout of a call with log entries. It is longer than the timeout of a heartbeat, because the
/// follower writes the entries to its disk. The time to send the entries is added.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a command that is forwarded to the leader. The leader may have to wait for a
/// majority. The time to connect and to send the command is added.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a request for the read index. The leader needs one round of heartbeats to answer it.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a vote, which the voter flushes first, perhaps after another flush.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of [`Peers::request`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request for a transfer of leadership, which waits for an election.
const HAND_OVER_TIMEOUT: Duration = VOTE_TIMEOUT.saturating_add(REQUEST_TIMEOUT);
/// How long a manager may search its audit log.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(600);
/// How many chunks of a snapshot are read from the store before the connection takes them.
const SNAPSHOT_READ_AHEAD: usize = 2;

/// What a connection is used for. Each use has its own connection, so a long call of one kind does
/// not delay calls of another kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// Log entries, and commands that are forwarded to the leader.
    Log,
    /// Heartbeats, votes and requests: small calls that need an answer soon.
    Heartbeat,
    /// Snapshots, and answers from the audit log.
    Snapshot,
}

/// The connections to all other managers. Clones share these connections.
#[derive(Clone, Default)]
pub struct Peers {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Empty until [`Peers::open`] is called. Until then, no connection is made.
    dialer: OnceLock<Dialer>,
    connections: Mutex<BTreeMap<(u64, Lane), Arc<PeerConnection>>>,
    removed: watch::Sender<Option<String>>,
    /// The latest known term and the leader of that term. Other members report both when they
    /// answer a pre-vote.
    leader: Mutex<Option<(u64, u64)>>,
    /// How far each member has acknowledged the log, while this manager leads.
    acknowledged: Mutex<BTreeMap<u64, PeerAcknowledgement>>,
    failures: PeerFailures,
    stalls: Stalls,
    /// Whether this leader sends neither heartbeats nor entries, so that the others elect another one.
    is_muted: AtomicBool,
}

/// What a member has acknowledged in one term, in which this manager led.
#[derive(Debug, Clone, Copy, Default)]
struct PeerAcknowledgement {
    term: u64,
    index: u64,
    /// Whether the member is missing entries that it had acknowledged before.
    log_reverted: bool,
}

impl PeerAcknowledgement {
    /// Evaluates a member's answer. `Ok(index)` means that the member has the leader's entries up
    /// to `index`. `Err(index)` means that the member does not have the leader's entry at `index`.
    fn record(&mut self, term: u64, at: Result<u64, u64>) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
        match at {
            // An old refusal that arrived late may have set `log_reverted` by mistake. This answer
            // corrects the mistake.
            Ok(index) if index >= self.index => {
                self.index = index;
                self.log_reverted = false;
            }
            Ok(_) => {}
            Err(index) => self.log_reverted |= index <= self.index,
        }
    }
}

/// What is needed to make connections.
struct Dialer {
    cluster: ClusterId,
    shared: SharedState,
    voting: Voting,
    dial: Arc<dyn PeerDialer>,
}

impl Peers {
    /// Allows calls from now on. `dial` makes the connections.
    pub(super) fn open(
        &self,
        cluster: ClusterId,
        shared: SharedState,
        voting: Voting,
        dial: Arc<dyn PeerDialer>,
    ) {
        // `set` fails only if `open` was called before. That call had the same arguments, so the
        // error does not matter.
        let _ = self.inner.dialer.set(Dialer { cluster, shared, voting, dial });
    }

    /// The reason why this manager was removed from the cluster. It is `None` until another manager
    /// reports the removal.
    #[must_use]
    pub fn removed(&self) -> watch::Receiver<Option<String>> {
        self.inner.removed.subscribe()
    }

    /// The latest term for which other members report a leader, and this leader's Raft id. This
    /// manager needs them if the leader only knows an old address of this manager and cannot reach
    /// it.
    pub(super) fn leader(&self) -> Option<(u64, u64)> {
        *self.inner.leader.lock()
    }

    fn record_leader(&self, vote: &Vote) {
        let term = vote.leader_id.term;
        let mut leader = self.inner.leader.lock();
        if vote.committed && leader.is_none_or(|(latest_term, _)| latest_term < term) {
            *leader = Some((term, vote.leader_id.voted_for));
        }
    }

    /// The members that have lost log entries after they had acknowledged them to this manager. For
    /// example, a member's disk was restored from an earlier copy.
    ///
    /// Raft sends such members no more entries, because they may also have lost votes that they
    /// gave.
    pub(super) fn members_with_reverted_logs(&self) -> Vec<u64> {
        let acknowledged = self.inner.acknowledged.lock();
        acknowledged
            .iter()
            .filter(|(_, reported)| reported.log_reverted)
            .map(|(member, _)| *member)
            .collect()
    }

    /// The managers that do not answer Raft's calls now, by Raft id.
    #[must_use]
    pub fn failures(&self) -> BTreeMap<u64, PeerFailure> {
        self.inner.failures.current()
    }

    pub(super) fn stalls(&self) -> &Stalls {
        &self.inner.stalls
    }

    pub(super) fn set_muted(&self, is_muted: bool) {
        self.inner.is_muted.store(is_muted, Ordering::Relaxed);
    }

    /// Asks the leader of `term` to propose a command.
    pub(super) async fn propose(
        &self,
        leader: u64,
        peer: &Peer,
        command: &LogCommand,
        term: u64,
    ) -> Result<v1::ProposeReply, PeerError> {
        let envelope = Some(encode_envelope(&command.envelope));
        let request = v1::ProposeRequest { envelope, proposal: command.proposal, term };
        let limit = expire_after(scaled_timeout(PROPOSE_TIMEOUT, request.encoded_len()));
        let call = |mut client: PeerClient<Channel>| async move { client.propose(request).await };
        let began = Instant::now();
        let answer = self.call(leader, peer, Lane::Log, limit, call).await;
        let was_answered = !answer.as_ref().is_err_and(PeerError::is_unanswered);
        self.stalls().record_call(leader, CallKind::Forward, began, was_answered);
        answer
    }

    /// Asks the leader for the read index. This manager must have applied all entries up to this
    /// index before it answers a read.
    pub(super) async fn read_index(&self, leader: u64, peer: &Peer) -> Result<u64, PeerError> {
        let call = |mut client: PeerClient<Channel>| async move {
            client.read_index(v1::ReadIndexRequest {}).await
        };
        Ok(self
            .call(leader, peer, Lane::Heartbeat, expire_after(READ_INDEX_TIMEOUT), call)
            .await?
            .index)
    }

    /// Makes a call that is not one of Raft's own calls. If the cached connection turns out to be
    /// dead, tries once more. The error is the other manager's status, or `Unavailable` without an
    /// answer.
    pub(crate) async fn request<R, F>(
        &self,
        member: u64,
        peer: &Peer,
        call: impl Fn(PeerClient<Channel>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        self.request_within(REQUEST_TIMEOUT, member, peer, call).await
    }

    /// As [`Self::request`], with another timeout.
    pub(crate) async fn request_within<R, F>(
        &self,
        limit: Duration,
        member: u64,
        peer: &Peer,
        call: impl Fn(PeerClient<Channel>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let unavailable = |error: PeerError| Status::unavailable(error.to_string());
        let mut may_retry = true;
        loop {
            let connection = self.connection(member, peer, Lane::Heartbeat).map_err(unavailable)?;
            let answer = connection.call(expire_after(limit), &call).await;
            self.drop_if_dead(&connection, &answer);
            match answer {
                Err(PeerError::Status(status)) if may_retry && http2::never_sent(&status) => {
                    may_retry = false;
                }
                Err(PeerError::Status(status)) => return Err(status),
                answer => return answer.map_err(unavailable),
            }
        }
    }

    /// Checks that a manager answers, with a request that gives it no work.
    pub(crate) async fn probe(&self, member: u64, peer: &Peer) -> Result<(), Status> {
        let call = |mut client: PeerClient<Channel>| async move {
            let run = Some(v1::NodeRun::default());
            client.sessions(v1::SessionsRequest { run, ..Default::default() }).await
        };
        self.request(member, peer, call).await.map(drop)
    }

    /// Asks the leader to transfer leadership to the member `to`, and returns the new leader.
    pub(crate) async fn hand_over(&self, leader: u64, peer: &Peer, to: u64) -> Result<u64, Status> {
        let call = |mut client: PeerClient<Channel>| async move {
            client.hand_over(v1::HandOverRequest { to }).await
        };
        Ok(self.request_within(HAND_OVER_TIMEOUT, leader, peer, call).await?.to)
    }

    /// Lets another manager search its audit log. The answer is large and may take long.
    pub(crate) async fn query_audit(
        &self,
        member: u64,
        peer: &Peer,
        query: v1::ScopedAuditQuestion,
    ) -> Result<v1::AuditAnswer, Status> {
        // Nobody should wait that long for a manager that is off.
        self.probe(member, peer).await?;
        let ask = |mut client: PeerClient<Channel>| async move { client.ask_audit(query).await };
        match self.call(member, peer, Lane::Snapshot, expire_after(AUDIT_TIMEOUT), ask).await {
            Err(PeerError::Status(status)) => Err(status),
            answer => answer.map_err(|error| Status::unavailable(error.to_string())),
        }
    }

    async fn call<R, F>(
        &self,
        member: u64,
        peer: &Peer,
        lane: Lane,
        limit: impl Future<Output = Duration>,
        call: impl FnOnce(PeerClient<Channel>) -> F,
    ) -> Result<R, PeerError>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let connection = self.connection(member, peer, lane)?;
        let answer = connection.call(limit, call).await;
        self.drop_if_dead(&connection, &answer);
        answer
    }

    /// Returns the cached connection for this member and lane, or starts a new one.
    fn connection(
        &self,
        member: u64,
        peer: &Peer,
        lane: Lane,
    ) -> Result<Arc<PeerConnection>, PeerError> {
        let Some(Dialer { cluster, shared, dial, .. }) = self.inner.dialer.get() else {
            return Err(PeerError::NotReady { address: peer.address.clone() });
        };
        // Prefer the address in the replicated state, because it is current. `peer` may still have
        // the address with which the manager joined.
        let current_address =
            shared.state().members().get(&member).map(|member| member.address.clone());
        let address = current_address.unwrap_or_else(|| peer.address.clone());
        let mut connections = self.inner.connections.lock();
        let cached = connections.get(&(member, lane));
        if let Some(connection) =
            cached.filter(|connection| connection.is_usable_for(&address, dial.identity().as_ref()))
        {
            return Ok(connection.clone());
        }
        let callee = ExpectedPeer { cluster: *cluster, name: peer.name.clone(), address };
        // The callers may have given up before the attempt ends, so they cannot record its result.
        let stalls = self.stalls().clone();
        let began = Instant::now();
        let on_result =
            move |is_connected| stalls.record_call(member, CallKind::Connect, began, is_connected);
        let connection = Arc::new(PeerConnection::open(dial.clone(), callee, on_result));
        connections.insert((member, lane), connection.clone());
        Ok(connection)
    }

    /// Drops `connection` if it may be dead, so that the next call reconnects.
    /// A single timeout does not prove that the connection is dead.
    ///
    /// If `answer` says that this manager was removed from the cluster, the reason is kept for
    /// [`Self::removed`].
    fn drop_if_dead<R>(&self, connection: &Arc<PeerConnection>, answer: &Result<R, PeerError>) {
        let is_dead = match answer {
            Ok(_) => false,
            Err(PeerError::TimedOut(_)) => connection.is_silent(),
            Err(PeerError::Status(status)) => {
                !matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument)
            }
            Err(_) => true,
        };
        if is_dead {
            // Remove only this connection. A new connection may already have replaced it.
            self.inner.connections.lock().retain(|_, cached| !Arc::ptr_eq(cached, connection));
        }
        if let Err(PeerError::Status(status)) = answer
            && is_removal(status)
        {
            self.inner.removed.send_replace(Some(status.message().to_owned()));
        }
    }
}

/// A status with these details tells a manager that it was removed from the cluster.
const REMOVED: &[u8] = b"removed";

/// The status that refuses a manager forever, because it was removed from the cluster.
pub(crate) fn removed_status(reason: String) -> Status {
    Status::with_details(Code::PermissionDenied, reason, Bytes::from_static(REMOVED))
}

fn is_removal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.details() == REMOVED
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: u64, node: &Peer) -> RaftPeer {
        RaftPeer { peers: self.clone(), target, node: node.clone(), lane: Lane::Log }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> RaftPeer {
        RaftPeer { peers: self.clone(), target, node: node.clone(), lane: Lane::Heartbeat }
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> RaftPeer {
        RaftPeer { peers: self.clone(), target, node: node.clone(), lane: Lane::Snapshot }
    }
}

/// openraft's client for one other manager.
pub struct RaftPeer {
    peers: Peers,
    target: u64,
    node: Peer,
    lane: Lane,
}

impl RaftPeer {
    /// The first part of a snapshot. It names the receiver, and has the leader's vote.
    #[must_use]
    pub fn snapshot_start(&self, vote: &Vote) -> v1::SnapshotStart {
        v1::SnapshotStart { to: self.target, vote: Some(vote_out(vote)) }
    }

    /// Sends the parts of a snapshot and waits until the snapshot is installed. There is no time
    /// limit as long as the transfer makes progress.
    pub async fn install(
        &self,
        parts: impl Stream<Item = v1::SnapshotPart> + Send + 'static,
    ) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (parts, stalled) = with_stall_timeout(parts);
        let call =
            |mut client: PeerClient<Channel>| async move { client.install_snapshot(parts).await };
        let decode = |reply: v1::SnapshotReply| {
            let vote = reply.vote.ok_or_else(|| io::Error::other("an answer without a vote"))?;
            Ok(SnapshotResponse::new(vote_in(vote)?))
        };
        let began = Instant::now();
        let installed = self.call(self.lane, stalled, call, decode).await;
        self.peers.stalls().record_call(self.target, CallKind::Replicate, began, installed.is_ok());
        installed
    }

    async fn call<R, T, F>(
        &self,
        lane: Lane,
        limit: impl Future<Output = Duration>,
        call: impl FnOnce(PeerClient<Channel>) -> F,
        decode: impl FnOnce(R) -> io::Result<T>,
    ) -> Result<T, RPCError<TypeConfig>>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let answer = self.peers.call(self.target, &self.node, lane, limit, call).await;
        let decoded = answer.and_then(|answer| Ok(decode(answer)?));
        // Calls with log entries may also fail because the other manager's disk is slow.
        if lane == Lane::Heartbeat {
            self.peers.inner.failures.record(self.target, &self.node.address, &decoded);
        }
        decoded.map_err(|error| {
            tracing::debug!(member = self.target, address = %self.node.address, %error, "a call to another manager failed");
            Unreachable::new(&error).into()
        })
    }
}

impl RaftNetworkV2<TypeConfig> for RaftPeer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if self.peers.inner.is_muted.load(Ordering::Relaxed) {
            return Err(Unreachable::new(&io::Error::other("this leader is stepping down")).into());
        }
        let has_entries = !rpc.entries.is_empty();
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let term = rpc.vote.leader_id.term;
        let request = codec::append_out(self.target, rpc);
        let within = if request.entries.is_empty() {
            option.soft_ttl()
        } else {
            scaled_timeout(APPEND_TIMEOUT, request.encoded_len())
        };
        let call = |mut client: PeerClient<Channel>| async move { client.append(request).await };
        let decode = |reply: v1::AppendReply| {
            self.peers.stalls().record_heartbeat(self.target, reply.cannot_call_leader);
            codec::append_reply_in(reply, previous, last)
        };
        let began = Instant::now();
        let reply = self.call(self.lane, expire_after(within), call, decode).await;
        // An empty call that succeeds says nothing about large ones.
        if self.lane == Lane::Log && (has_entries || reply.is_err()) {
            self.peers.stalls().record_call(self.target, CallKind::Replicate, began, reply.is_ok());
        }

        let reply = reply?;
        let at = match &reply {
            Ok(accepted) => Some(Ok(accepted.map_or(0, |id| id.index))),
            Err(AppendError::Conflict { log_id, .. }) => Some(Err(log_id.index)),
            Err(AppendError::HigherVote(_)) => None,
        };
        if let Some(at) = at {
            let mut acknowledged = self.peers.inner.acknowledged.lock();
            let acknowledged = acknowledged.entry(self.target).or_default();
            // A heartbeat names the last entry that the member has acknowledged. If the member got
            // the entry in a snapshot, only Raft knows that.
            if self.lane == Lane::Heartbeat {
                acknowledged.record(term, Ok(previous.map_or(0, |id| id.index)));
            }
            acknowledged.record(term, at);
        }
        Ok(reply)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = codec::vote_request_out(self.target, &rpc);
        let call = |mut client: PeerClient<Channel>| async move { client.vote(request).await };
        self.call(Lane::Heartbeat, expire_after(VOTE_TIMEOUT), call, codec::vote_reply_in).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.peers.inner.dialer.get().is_some_and(|dialer| dialer.voting.is_in_progress()) {
            return Err(Unreachable::new(&io::Error::other("an election is in progress")).into());
        }
        let request = codec::vote_request_out(self.target, &rpc);
        let call = |mut client: PeerClient<Channel>| async move { client.pre_vote(request).await };
        let limit = expire_after(option.soft_ttl());
        let reply = self.call(Lane::Heartbeat, limit, call, codec::vote_reply_in).await?;
        self.peers.record_leader(&reply.vote);
        Ok(reply)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = codec::transfer_out(&request);
        let call =
            |mut client: PeerClient<Channel>| async move { client.transfer_leader(request).await };
        self.call(Lane::Heartbeat, expire_after(option.soft_ttl()), call, codec::transfer_reply_in)
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (sender, parts) = mpsc::channel(SNAPSHOT_READ_AHEAD);
        let start = self.snapshot_start(&vote);
        // The snapshot is read from the database with blocking calls. They must not run on the
        // threads of async tasks.
        let reading = tokio::task::spawn_blocking(move || send_chunks(start, &snapshot, &sender));
        let sending = self.install(ReceiverStream::new(parts));
        let sent = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = sending => sent,
        };
        match reading.await {
            Ok(Err(error)) => Err(Unreachable::new(&error).into()),
            Ok(Ok(())) | Err(_) => Ok(sent?),
        }
    }
}

/// Sends a snapshot in parts. Stops early, without an error, when nobody receives the parts any
/// more.
fn send_chunks(
    start: v1::SnapshotStart,
    snapshot: &SnapshotOf<TypeConfig, SnapshotData>,
    to: &mpsc::Sender<v1::SnapshotPart>,
) -> io::Result<()> {
    use v1::snapshot_part::Part;
    let send = |part| to.blocking_send(v1::SnapshotPart { part: Some(part) }).is_ok();
    if !send(Part::Start(start)) {
        return Ok(());
    }
    snapshot.snapshot.for_each_chunk(&snapshot.meta, &mut |chunk| send(Part::Chunk(chunk)))
}

#[cfg(test)]
mod tests;
