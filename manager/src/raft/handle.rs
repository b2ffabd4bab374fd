//! The rest of the manager's interface to Raft: start, propose, read, subscribe and stop.
//!
//! Invariant: when [`RaftHandle::propose`] succeeds, a majority has the command on disk, and this
//! manager has applied it. So the caller's next read sees the change.
use super::digest::StateDigest;
use super::divergence::DivergenceGuard;
use super::error::{ProposeError, StartError};
use super::leadership::{Leadership, watch_leadership};
use super::log::{LogStore, wait_durable};
use super::machine::StateMachine;
use super::outcomes::{ProposalFate, SentProposal};
use super::peer_connection::{MAX_COMMAND_BYTES, PeerDialer};
use super::peers::{Peers, VOTE_TIMEOUT};
use super::policy::{StartOptions, raft_config};
use super::scan::RowScan;
use super::shared_state::{LogObserver, SharedState, StateChange};
use super::snapshot::SnapshotData;
use super::status::{FollowerProgress, RaftStatus, UNREACHABLE_AFTER, status};
use super::types::{LogCommand, LogId, OnStop, Peer, TypeConfig, Vote, position};
use super::voting::Voting;
use crate::codec::encode_envelope;
use crate::store::{LogPosition, OnFatal, RowLoader, Store, StoreError, StoreIdentity};
use futures::future::BoxFuture;
use keyhole_domain::ClusterId;
use keyhole_secmem::SecretBytes;
use keyhole_state::{CommandEffects, Envelope, Rejection, State};
use keyhole_wire::metrics::Counter;
use openraft::alias::{CommittedLeaderIdOf, WatchReceiverOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, ForwardToLeader, InitializeError, LinearizableReadError, RaftError,
};
use openraft::impls::ProgressResponder;
use openraft::metrics::RaftServerMetrics;
use openraft::network::NetSnapshot;
use openraft::{Raft, RaftMetrics, RaftNetworkFactory, ReadPolicy};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, timeout};

/// How long a command or a read waits for a leader. A forwarded command also waits this long for
/// its result. An election usually takes about two seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a leader waits until a majority has a command. Without this limit, a leader that has
/// lost its connections to the other managers could wait forever.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a transfer of leadership waits for its target's log. This allows for two slow flushes.
const TARGET_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a follower waits to apply the leader's entries before it asks the leader again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between two attempts, for example to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedCommand {
    /// The command's index in the log.
    pub index: u64,
    pub result: Result<CommandEffects, Rejection>,
}

/// The compiler proves for each gRPC handler that its future is `Send`, and starts afresh each time. A
/// `dyn` type keeps that proof out of openraft's large types. This and the boxed futures below save a
/// sixth of this crate's build.
type OpaqueRaft = dyn Deref<Target = Raft<TypeConfig, StateMachine>> + Send + Sync;

/// Raft on this manager. All clones use the same Raft.
#[derive(Clone)]
pub struct RaftHandle {
    raft: Arc<OpaqueRaft>,
    pub(super) store: Arc<Store>,
    pub(super) shared: SharedState,
    pub(super) options: StartOptions,
    pub(super) compaction_error: watch::Sender<Option<String>>,
    /// Follows Raft with a short delay, so wait on it, but read from Raft itself.
    pub(super) leadership: watch::Receiver<Leadership>,
    peers: Peers,
    leaders: Counter,
    pub(super) voting: Voting,
    on_stop: OnStop,
    divergence: DivergenceGuard,
    /// Held while the leader changes Raft's membership, and while a command removes a voter.
    membership_lock: Arc<tokio::sync::Mutex<()>>,
}

impl RaftHandle {
    /// Loads the replicated state from the store that `open` returns, and starts Raft. Raft calls the
    /// other managers over `network`.
    pub async fn start<N>(
        open: impl FnOnce(OnFatal, RowLoader<'_>) -> Result<Arc<Store>, StoreError>,
        network: N,
        options: StartOptions,
        observer: LogObserver,
        on_stop: OnStop,
    ) -> Result<Self, StartError>
    where
        N: RaftNetworkFactory<TypeConfig>,
        N::Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotData>,
    {
        let report_failure = on_stop.clone();
        let on_fatal: OnFatal = Box::new(move |error| report_failure(error.to_string()));
        let machine = StateMachine::load(|load| open(on_fatal, load), observer)?;
        let store = machine.store.clone();
        let shared = machine.shared.clone();
        let identity = store.identity().clone();
        let config = raft_config(&identity.cluster).map_err(|e| StartError::Raft(e.to_string()))?;
        let divergence = DivergenceGuard::new(shared.clone(), on_stop.clone());
        let log = LogStore::new(store.clone()).with_check(divergence.clone());
        let leaders = log.leaders();
        let voting = log.voting();
        let raft = Raft::new(identity.member, Arc::new(config), network, log, machine)
            .await
            .map_err(|e| StartError::Raft(e.to_string()))?;
        let report_failure = on_stop.clone();
        let handle = Self {
            leadership: watch_leadership(raft.server_metrics()),
            raft: Arc::new(Box::new(raft)),
            store,
            shared,
            options,
            compaction_error: Default::default(),
            peers: Default::default(),
            leaders,
            voting,
            on_stop,
            divergence,
            membership_lock: Default::default(),
        };
        tokio::spawn(handle.clone().run_compaction(move |reason| report_failure(reason)));
        handle.lead_if_alone().await;
        Ok(handle)
    }

    /// Stops this manager if `error` says that it does not know what the leader sends. It can follow
    /// the cluster only with a newer program.
    pub(super) fn stop_if_too_old(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::Unsupported {
            (self.on_stop)(format!("this keyhole is too old for its cluster: {error}"));
        }
    }

    /// Whether this manager has stopped because it has changes that the other managers do not have.
    /// They may exist nowhere else.
    #[must_use]
    pub fn is_ahead(&self) -> bool {
        self.divergence.is_ahead()
    }

    /// Stops this manager if one of a leader's log positions contradicts what was applied here.
    pub(super) fn stop_if_ahead(
        &self,
        vote: &Vote,
        positions: impl IntoIterator<Item = LogId>,
    ) -> Result<(), String> {
        self.divergence.check_positions(&self.raft.metrics().borrow_watched(), vote, positions)
    }

    /// Stops this manager because the leader is missing changes, and returns the reason.
    pub(super) fn stop_ahead(&self) -> String {
        self.divergence.stop()
    }

    /// If this manager is the only voter, starts an election at once, without waiting for the
    /// election timeout.
    async fn lead_if_alone(&self) {
        if self.raft.voter_ids().eq([self.identity().member]) {
            // An error means that Raft has stopped. `run_compaction` reports that.
            let _ = self.raft.trigger().elect(false).await;
        }
    }

    /// Creates a cluster with this manager as its only member, unless this manager is already in a
    /// cluster.
    pub async fn bootstrap(&self, own_peer: Peer) -> Result<(), ProposeError> {
        let members = BTreeMap::from([(self.identity().member, own_peer)]);
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(ProposeError::Stopped { reason: error.to_string() }),
        }
    }

    /// Lets this manager call the other managers through `peers`. `dial` makes the connections.
    /// Raft must have been started with the same `peers` as its network.
    #[must_use]
    pub fn with_peers(self, peers: Peers, cluster: ClusterId, dial: impl PeerDialer) -> Self {
        peers.open(cluster, self.shared.clone(), self.voting.clone(), Arc::new(dial));
        Self { peers, ..self }
    }

    /// The connections to the other managers.
    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Proposes a command, and forwards it if another manager leads. Returns when the command is
    /// committed and this manager has applied it. The command is done only once, even if the leader
    /// changes while this function waits.
    pub fn propose(
        &self,
        envelope: Envelope,
    ) -> BoxFuture<'_, Result<CommittedCommand, ProposeError>> {
        Box::pin(async move {
            // An entry that no call can carry would block all entries behind it.
            let bytes = encode_envelope(&envelope).encoded_len();
            if bytes > MAX_COMMAND_BYTES {
                return Err(ProposeError::TooLarge { bytes, limit: MAX_COMMAND_BYTES });
            }
            let envelope = Arc::new(envelope);
            let command = LogCommand { envelope, proposal: new_proposal_id()? };
            let mut leader_retry = self.leader_retry();
            loop {
                let result = self.propose_once(&command).await;
                if !matches!(result, Err(ProposeError::NotLeader { .. })) {
                    return result;
                }
                let may_retry = leader_retry.wait_for_retry().await;
                if !may_retry {
                    return result;
                }
            }
        })
    }

    /// Sends a command to the leader that other managers report. A manager needs this function when
    /// its own address has changed, because the leader then cannot reach it.
    ///
    /// `Ok` means that the command is committed. This manager applies the command later, when the
    /// leader can reach this manager again.
    pub async fn propose_to_reported_leader(&self, envelope: Envelope) -> Result<(), ProposeError> {
        let no_leader = || ProposeError::NotLeader { leader: None };
        let (term, leader) = self.peers.leader().ok_or_else(no_leader)?;
        let metrics = self.raft.server_metrics();
        let peer =
            metrics.borrow_watched().membership_config.membership().get_node(&leader).cloned();
        let command = LogCommand { envelope: Arc::new(envelope), proposal: new_proposal_id()? };
        self.forward_to_leader(term, leader, &peer.ok_or_else(no_leader)?, &command).await
    }

    /// Serialises changes to the set of voters.
    pub(super) async fn lock_membership(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.membership_lock.lock().await
    }

    /// Tries once to propose a command. After [`ProposeError::NotLeader`], the command was not done
    /// and never will be, so the caller may propose it again.
    async fn propose_once(&self, command: &LogCommand) -> Result<CommittedCommand, ProposeError> {
        let (term, leader, peer) =
            self.current_leadership().ok_or(ProposeError::NotLeader { leader: None })?;
        let after = *self.shared.applied().borrow();
        let sent = SentProposal { proposal: command.proposal, term, after };
        let result = if leader == self.identity().member {
            // Raft gives the result only to this call. After the timeout, nobody receives the
            // result any more, so `await_outcome` would wait for it in vain.
            timeout(COMMIT_TIMEOUT, self.propose_local(command.clone(), term))
                .await
                .map_err(|_elapsed| {
                    unknown("timed out waiting for a quorum to confirm the command")
                })?
                .map(Some)
        } else {
            tokio::select! {
                result = self.forward_to_leader(term, leader, &peer, command) => result.map(|()| None),
                // A dead leader never answers, so stop waiting when a later term begins.
                () = self.until_term_after(term) => Err(leadership_changed()),
            }
        };
        match result {
            Ok(Some(committed)) => Ok(committed),
            // The command is committed, or may still be committed. This manager learns the result
            // when its own state machine applies the command.
            Ok(None) | Err(ProposeError::Unknown { .. }) => {
                timeout(LEADER_TIMEOUT, self.await_outcome(sent)).await.map_err(|_elapsed| {
                    unknown("the leader did not respond, and no new leader was elected")
                })?
            }
            Err(error) => Err(error),
        }
    }

    /// Proposes a command if this manager leads in `term`.
    pub(super) async fn propose_local(
        &self,
        command: LogCommand,
        term: u64,
    ) -> Result<CommittedCommand, ProposeError> {
        // A change of the membership may be giving this member its vote. If that change came after
        // the command, the operator might have stopped the member already, and its vote would be
        // missing.
        let removes_voter = matches!(
            command.envelope.command,
            keyhole_state::Command::DemoteMember { .. }
                | keyhole_state::Command::RemoveMember { .. }
        );
        let _membership_guard =
            if removes_voter { Some(self.lock_membership().await) } else { None };
        let (responder, answer) = ProgressResponder::complete_only();
        let leader = CommittedLeaderIdOf::<TypeConfig>::new(term);
        let write = self.raft.write(command).with_leader(leader).responder(responder);
        write.await.map_err(|fatal| ProposeError::Stopped { reason: fatal.to_string() })?;
        match answer.await {
            Ok(Ok(written)) => {
                let index = written.log_id.index;
                let result = written.data.ok_or_else(leadership_changed)?;
                Ok(CommittedCommand { index, result })
            }
            Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(not_leader(to)),
            // The command may already be in the log, and another leader may still commit it.
            Ok(Err(_)) | Err(_) => Err(leadership_changed()),
        }
    }

    /// Asks the leader of `term` to propose a command.
    async fn forward_to_leader(
        &self,
        term: u64,
        leader: u64,
        peer: &Peer,
        command: &LogCommand,
    ) -> Result<(), ProposeError> {
        match self.peers.propose(leader, peer, command, term).await {
            Ok(reply) if reply.refused.is_empty() => Ok(()),
            Ok(reply) => Err(ProposeError::Refused { reason: reply.refused }),
            Err(error) => {
                tracing::debug!(leader, %error, "cannot forward a command to the leader");
                Err(if error.not_sent() {
                    ProposeError::NotLeader { leader: Some((leader, peer.clone())) }
                } else {
                    leadership_changed()
                })
            }
        }
    }

    /// Waits until this manager learns of a later term than `term`, or until Raft stops here.
    async fn until_term_after(&self, term: u64) {
        let mut leadership = self.leadership.clone();
        // An error means that Raft has stopped.
        let _ = leadership.wait_for(|now| now.vote.leader_id.term > term).await;
    }

    /// Waits until the entries that are applied here show what became of a command.
    async fn await_outcome(&self, sent: SentProposal) -> Result<CommittedCommand, ProposeError> {
        let mut applied = self.shared.applied();
        let mut leadership = self.leadership.clone();
        loop {
            applied.mark_unchanged();
            match self.shared.outcomes().fate(sent) {
                ProposalFate::Applied(index, result) => {
                    return Ok(CommittedCommand { index, result });
                }
                ProposalFate::Discarded => return Err(ProposeError::NotLeader { leader: None }),
                ProposalFate::Forgotten => return Err(leadership_changed()),
                ProposalFate::Pending => {}
            }
            tokio::select! {
                _ = applied.changed() => {}
                running = leadership.changed() => if running.is_err() {
                    let reason = self.raft.metrics().borrow_watched().running_state.clone().err();
                    let reason = reason.map_or_else(String::new, |fatal| format!(": {fatal}"));
                    return Err(unknown(&format!("this manager is stopping{reason}")));
                },
            }
        }
    }

    /// This manager's current vote.
    pub(super) fn vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// The current term, its leader and the leader's address.
    fn current_leadership(&self) -> Option<(u64, u64, Peer)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let peer = metrics.membership_config.membership().get_node(&leader)?;
        Some((metrics.vote.leader_id.term, leader, peer.clone()))
    }

    fn leader_retry(&self) -> LeaderRetry {
        let metrics = self.raft.server_metrics();
        let leader = metrics.borrow_watched().current_leader;
        LeaderRetry { metrics, leader, deadline: Instant::now() + LEADER_TIMEOUT }
    }

    /// Reads this manager's copy of the replicated state. On a follower, this copy may be older
    /// than the leader's.
    pub fn read<R>(&self, f: impl FnOnce(&State) -> R) -> R {
        f(&self.shared.state())
    }

    /// Waits until this manager's state has everything that was committed in the cluster before
    /// this call.
    pub fn catch_up(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let mut leader_retry = self.leader_retry();
            loop {
                let caught_up = match self.read_index().await {
                    Err(ProposeError::NotLeader { leader: Some((leader, peer)) }) => {
                        let term = self.current_leadership().map_or(u64::MAX, |(term, ..)| term);
                        tokio::select! {
                            caught_up = self.catch_up_with(leader, peer) => caught_up,
                            // A dead leader never answers, so stop waiting when a later term begins.
                            () = self.until_term_after(term) => Err(ProposeError::NotLeader { leader: None }),
                        }
                    }
                    local => local.map(drop),
                };
                if !matches!(caught_up, Err(ProposeError::NotLeader { .. })) {
                    return caught_up;
                }
                let may_retry = leader_retry.wait_for_retry().await;
                if !may_retry {
                    return caught_up;
                }
            }
        })
    }

    async fn catch_up_with(&self, leader: u64, peer: Peer) -> Result<(), ProposeError> {
        let before = *self.shared.applied().borrow();
        match self.peers.read_index(leader, &peer).await {
            // Everything that was applied here before the request was committed before it.
            Ok(index) if index < before => {
                return Err(ProposeError::Stopped { reason: self.stop_ahead() });
            }
            Ok(index) => {
                let is_applied = self.wait_applied(index, CATCH_UP_TIMEOUT).await;
                if is_applied {
                    return Ok(());
                }
                tracing::debug!(leader, index, "this manager is behind the leader");
            }
            Err(error) => tracing::debug!(leader, %error, "cannot ask the leader for its index"),
        }
        Err(ProposeError::NotLeader { leader: Some((leader, peer)) })
    }

    /// Waits until this manager's state has everything that was committed before this call. Returns
    /// the index of the last of these entries. Fails if this manager does not lead.
    pub async fn read_index(&self) -> Result<u64, ProposeError> {
        self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map(|read| read.index()).map_err(
            |error| match error {
                RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => not_leader(to),
                RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
                    ProposeError::NotLeader { leader: None }
                }
                other => ProposeError::Stopped { reason: other.to_string() },
            },
        )
    }

    /// Calls [`Self::catch_up`] and then reads the state. So the state has everything that was
    /// committed in the cluster before this call.
    pub async fn read_latest<R>(&self, f: impl FnOnce(&State) -> R) -> Result<R, ProposeError> {
        self.catch_up().await?;
        Ok(self.read(f))
    }

    /// Subscribes to the changes that are applied from now on.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<StateChange> {
        self.shared.changes()
    }

    /// The index of the last applied entry. It changes with each entry that is applied.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied()
    }

    /// Waits until this manager has applied the entry at `index`. Returns `false` if that takes
    /// longer than `within`.
    pub async fn wait_applied(&self, index: u64, within: Duration) -> bool {
        let mut applied = self.shared.applied();
        matches!(timeout(within, applied.wait_for(|applied| *applied >= index)).await, Ok(Ok(_)))
    }

    /// Waits until this manager knows a leader. Returns `false` if that takes longer than `within`.
    pub async fn wait_leader(&self, within: Duration) -> bool {
        self.raft
            .wait(Some(within))
            .metrics(|metrics| metrics.current_leader.is_some(), "a leader")
            .await
            .is_ok()
    }

    /// The current rows of the state, and the position of the last log entry that was applied to
    /// them.
    pub(crate) async fn rows(&self) -> std::io::Result<(LogPosition, SnapshotData)> {
        let scan = RowScan::begin(&self.shared).await;
        let (meta, rows) = self.store.run_blocking(|| Ok(scan.into_rows())).await?;
        let last = meta.last_log_id.as_ref().map(position);
        Ok((last.unwrap_or_default(), SnapshotData::Rows(rows)))
    }

    /// Transfers leadership from this manager to the member `target`, and returns the new leader's
    /// Raft id. If `target` is `None`, the voter with the most entries is asked to lead.
    ///
    /// Fails if this manager does not lead, or if the transfer does not succeed in time.
    pub async fn transfer_leadership(&self, target: Option<u64>) -> Result<u64, String> {
        let status = self.status();
        if !status.is_leader {
            return Err("this manager is not the leader".to_owned());
        }
        let is_candidate = |(id, progress): &(&u64, &FollowerProgress)| {
            let is_voter = status.members.get(id).is_some_and(|(_, voter)| *voter);
            let is_reachable =
                progress.since_contact.is_some_and(|silent| silent < UNREACHABLE_AFTER);
            is_voter && is_reachable && target.is_none_or(|to| to == **id)
        };
        let best = status
            .followers
            .iter()
            .filter(is_candidate)
            .max_by_key(|(_, progress)| progress.matched);
        let Some((&to, _)) = best else {
            return Err(match target {
                Some(to) => format!("manager {to} is not a voter, or is unreachable"),
                None => "no other voting manager is reachable".to_owned(),
            });
        };

        // A target that is missing an entry refuses, and another manager may be elected instead.
        let has_log = |now: &RaftStatus| {
            now.followers.get(&to).is_none_or(|progress| progress.matched >= status.last_log)
        };
        if target.is_some() {
            self.wait_status(TARGET_TIMEOUT, has_log).await;
        }
        self.raft.trigger().transfer_leader(to).await.map_err(|fatal| fatal.to_string())?;
        // If the target does not take over, this manager stands for election again.
        let is_decided = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some() && metrics.current_term > status.term
        };
        let decided = self.raft.wait(Some(VOTE_TIMEOUT)).metrics(is_decided, "an election").await;
        let leader = decided.ok().and_then(|metrics| metrics.current_leader);
        match leader.filter(|leader| *leader != status.member) {
            Some(leader) if leader == to || target.is_none() => Ok(leader),
            Some(leader) => Err(format!("manager {leader} became the leader, not {to}")),
            None => Err(format!(
                "manager {to} did not become the leader in time; see 'keyhole cluster status'"
            )),
        }
    }

    /// Waits until `predicate` returns `true` for Raft's status. Returns `false` if that takes
    /// longer than `within`.
    pub async fn wait_status(
        &self,
        within: Duration,
        predicate: impl Fn(&RaftStatus) -> bool,
    ) -> bool {
        timeout(within, self.until_status(predicate)).await.is_ok()
    }

    /// Waits until `predicate` returns `true` for Raft's status. If Raft stops first, this function
    /// never returns.
    pub async fn until_status(&self, predicate: impl Fn(&RaftStatus) -> bool) {
        let mut metrics = self.raft.metrics();
        while !predicate(&status(&metrics.borrow_and_update())) {
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until this manager has no vote and `predicate` returns `true` for the state. It is asked
    /// again only when the members may have changed. If Raft stops first, this function never returns.
    pub async fn until_non_voter(&self, predicate: impl Fn(&State) -> bool) {
        let own_id = self.identity().member;
        let mut leadership = self.leadership.clone();
        let mut callers = self.shared.callers_changed();
        loop {
            let is_voter =
                leadership.borrow_and_update().membership_config.voter_ids().any(|id| id == own_id);
            callers.mark_unchanged();
            if !is_voter && self.read(&predicate) {
                return;
            }
            let stopped = tokio::select! {
                moved = leadership.changed() => moved.is_err(),
                moved = callers.changed() => moved.is_err(),
            };
            if stopped {
                return std::future::pending().await;
            }
        }
    }

    /// Whether the manager with the id `name` in its certificate has a vote.
    #[must_use]
    pub fn is_voter(&self, name: &str) -> bool {
        self.status().members.values().any(|(peer, is_voter)| *is_voter && peer.name == name)
    }

    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let mut status = status(&self.raft.metrics().borrow_watched());
        for member in self.peers.members_with_reverted_logs() {
            if let Some(progress) = status.followers.get_mut(&member) {
                progress.log_reverted = true;
            }
        }
        for (member, failure) in self.peers.failures() {
            if let Some(progress) = status.followers.get_mut(&member) {
                progress.failing_for = Some(failure.since.elapsed());
                progress.failure = failure.reason;
            }
        }
        for (member, progress) in &mut status.followers {
            progress.stall =
                self.peers.stalls().follower_stall(*member, progress.matched < status.last_log);
        }
        status
    }

    /// The digest of the state after the last applied entry.
    #[must_use]
    pub fn digest(&self) -> StateDigest {
        self.shared.digests().newest()
    }

    /// Whether another manager's state differs from the state that this manager had after the same
    /// entry. `None` if this manager does not know.
    #[must_use]
    pub fn differs(&self, other: StateDigest) -> Option<bool> {
        self.shared.digests().at(other.index).map(|digest| digest != other.digest)
    }

    /// The number of leader changes that this manager has seen since it started.
    #[must_use]
    pub fn leader_changes(&self) -> u64 {
        self.leaders.get()
    }

    /// The store, for reading. Only Raft may change its log.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The cluster and the manager that the store belongs to.
    #[must_use]
    pub fn identity(&self) -> &StoreIdentity {
        self.store.identity()
    }

    /// Stores a secret that belongs only to this manager, outside the replicated state. If `secret`
    /// is `None`, the secret with this name is removed.
    pub async fn local_put(
        &self,
        name: &str,
        secret: Option<SecretBytes>,
    ) -> Result<(), StoreError> {
        wait_durable(|done| self.store.local_put(name, secret, done)).await
    }

    /// openraft's handle, for code that passes the calls of other managers to openraft.
    #[must_use]
    pub fn raft(&self) -> &Raft<TypeConfig, StateMachine> {
        &self.raft
    }

    /// Stops Raft, writes everything in the store's queue to disk, and closes the store.
    pub async fn shutdown(&self) -> Result<(), StoreError> {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "Raft did not stop cleanly");
        }
        let flushed = wait_durable(|done| self.store.flush(done)).await;
        let store = self.store.clone();
        // `stop` waits for the store's writer thread. So it must not run on a thread that runs
        // async tasks.
        let _ = tokio::task::spawn_blocking(move || store.stop()).await;
        // A generation that was under way has the lock on the directory until it has removed its files.
        self.store.wait_idle().await;
        flushed
    }
}

/// Limits how long a call is repeated while no leader accepts it.
struct LeaderRetry {
    metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    leader: Option<u64>,
    deadline: Instant,
}

impl LeaderRetry {
    /// Waits a moment for another leader. After that, the caller may also try the same leader
    /// again. Returns `false` when the caller has to give up.
    async fn wait_for_retry(&mut self) -> bool {
        if Instant::now() >= self.deadline {
            return false;
        }
        let another = self.metrics.wait_until(|metrics| metrics.current_leader != self.leader);
        // The caller tries again in both cases: when there is a new leader, and after the delay.
        let _ = timeout(RETRY_DELAY, another).await;
        self.leader = self.metrics.borrow_watched().current_leader;
        true
    }
}

/// A random number that identifies one proposal. It is never 0, because 0 means that no manager
/// looks for the result.
fn new_proposal_id() -> Result<u64, ProposeError> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes)
        .map_err(|error| ProposeError::Stopped { reason: error.to_string() })?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

fn unknown(reason: &str) -> ProposeError {
    ProposeError::Unknown { reason: reason.to_owned() }
}

fn leadership_changed() -> ProposeError {
    unknown("leadership changed while the command ran")
}

fn not_leader(to: ForwardToLeader<TypeConfig>) -> ProposeError {
    ProposeError::NotLeader { leader: to.leader_id.zip(to.leader_node) }
}
