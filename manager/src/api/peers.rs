//! The gRPC service `Peer`, which other managers call.
//!
//! A manager that was offline does not know who has joined meanwhile. So Raft's calls need only a
//! certificate of this cluster whose holder was not removed or demoted. For all other calls, the caller also has
//! to be a member in this manager's state.
//!
//! Invariant: only managers that were admitted to this cluster and not removed may call this
//! service.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_state::{Envelope, Scope, State};
use parking_lot::Mutex;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::audit_query;
use crate::authz::{Action, Authorized, act};
use crate::codec::decode_envelope;
use crate::manager::Manager;
use crate::node_reports;
use crate::peer_reports;
use crate::raft::{LogCommand, Stall};
use crate::status::invalid;

type Reply<T> = Result<Response<T>, Status>;

/// The shortest time between two polls of the voters about promotions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The gRPC service `Peer`. Its clones share one manager.
#[derive(Clone)]
pub(crate) struct PeerApi {
    manager: Arc<Manager>,
    promotions: Arc<Mutex<Promotions>>,
}

/// The voters' view of the membership, which reveals promotions that this manager has missed.
#[derive(Default)]
struct Promotions {
    polled_at: Option<Instant>,
    /// The index of the newest state that a voter has reported.
    index: u64,
    /// The voters in that state.
    voters: Vec<u64>,
}

impl PeerApi {
    pub(crate) fn new(manager: Arc<Manager>) -> Self {
        Self { manager, promotions: Arc::default() }
    }

    /// Refuses Raft calls from a demoted manager, because Raft would follow any caller with a higher
    /// term. That manager may still lead or vote until Raft's membership has changed. A refusal also
    /// polls the voters, since only they can confirm a promotion that this manager has missed.
    fn refuse_demoted(&self, by: Authorized<act::Raft>) -> Result<(), Status> {
        let Some(member) = by.subject().demoted() else { return Ok(()) };
        let status = self.manager.replica_status(&by);
        let mut promotions = self.promotions.lock();
        let is_promoted = promotions.index > status.applied && promotions.voters.contains(&member);
        let still_votes = status.members.get(&member).is_some_and(|(_, votes)| *votes);
        if still_votes || status.voters.contains(&member) || is_promoted {
            return Ok(());
        }
        let reason =
            format!("manager {member} was demoted, so it can neither lead nor ask for votes");
        if promotions.polled_at.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            promotions.polled_at = Some(Instant::now());
            self.manager.audit.record_refusal(by.actor(), act::Raft::NAME, &reason);
            tokio::spawn(self.clone().poll_voters(by));
        }
        Err(Status::permission_denied(reason))
    }

    async fn poll_voters(self, by: Authorized<act::Raft>) {
        let mut replies =
            peer_reports::poll_peers(&self.manager, v1::SessionsRequest::default()).await;
        let voters = self.manager.view(&by, State::voters);
        replies.retain(|(member, _)| voters.contains(member));
        let newest = replies.into_iter().map(|(_, reply)| (reply.state_index, reply.voters)).max();
        let mut promotions = self.promotions.lock();
        (promotions.index, promotions.voters) = newest.unwrap_or_default();
    }
}

#[tonic::async_trait]
impl v1::peer_server::Peer for PeerApi {
    type WatchSessionsStream = ReceiverStream<Result<v1::WatchSessionsReply, Status>>;

    async fn append(&self, request: Request<v1::AppendRequest>) -> Reply<v1::AppendReply> {
        self.refuse_demoted(self.manager.authorize(&request)?)?;
        self.manager.peer_calls().append(request.into_inner()).await.map(Response::new)
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Reply<v1::VoteReply> {
        self.refuse_demoted(self.manager.authorize(&request)?)?;
        self.manager.peer_calls().vote(request.into_inner()).await.map(Response::new)
    }

    async fn pre_vote(&self, request: Request<v1::VoteRequest>) -> Reply<v1::VoteReply> {
        self.refuse_demoted(self.manager.authorize(&request)?)?;
        self.manager.peer_calls().pre_vote(request.into_inner()).await.map(Response::new)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Reply<v1::SnapshotReply> {
        self.refuse_demoted(self.manager.authorize(&request)?)?;
        self.manager.peer_calls().install_snapshot(request.into_inner()).await.map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Reply<v1::TransferLeaderReply> {
        self.refuse_demoted(self.manager.authorize(&request)?)?;
        self.manager.peer_calls().transfer_leader(request.into_inner()).await.map(Response::new)
    }

    async fn propose(&self, request: Request<v1::ProposeRequest>) -> Reply<v1::ProposeReply> {
        let by = self.manager.authorize::<act::Forward, _>(&request)?;
        let v1::ProposeRequest { envelope, proposal, term } = request.into_inner();
        let envelope = envelope.ok_or_else(|| invalid("the request has no command"))?;
        let from = by.subject().member();
        // The certificate says which manager forwards the command, so ignore what the request says
        // about this.
        let envelope = Envelope { via: from, ..decode_envelope(envelope).map_err(invalid)? };
        let admit = || self.manager.view(&by, |state| state.admit_forwarded(from, &envelope));
        if admit().is_err() {
            // This manager may be a new leader that has not applied all earlier commands yet. Then
            // the refusal may be wrong. So wait until these commands are applied, and check again.
            self.manager.read_index(&by).await?;
        }
        if let Err(reason) = admit() {
            let refused = reason.to_string();
            self.manager.audit.record_forwarded_refusal(&envelope, act::Forward::NAME, &refused);
            return Ok(Response::new(v1::ProposeReply { index: 0, refused }));
        }
        let command = LogCommand { envelope: Arc::new(envelope), proposal };
        let index = self.manager.propose_forwarded(&by, command, term).await?;
        Ok(Response::new(v1::ProposeReply { index, refused: String::new() }))
    }

    async fn read_index(
        &self,
        request: Request<v1::ReadIndexRequest>,
    ) -> Reply<v1::ReadIndexReply> {
        let by = self.manager.authorize::<act::Forward, _>(&request)?;
        let index = self.manager.read_index(&by).await?;
        Ok(Response::new(v1::ReadIndexReply { index }))
    }

    async fn progress(&self, request: Request<v1::ProgressRequest>) -> Reply<v1::ProgressReply> {
        let by = self.manager.authorize::<act::Forward, _>(&request)?;
        let status = self.manager.replica_status(&by);
        if !status.is_leader {
            return Err(Status::failed_precondition("this manager is not the leader"));
        }
        let members = status
            .followers
            .into_iter()
            .map(|(member, progress)| v1::MemberProgress {
                member,
                matched: progress.matched,
                silent_millis: progress.since_contact.map(|silent| silent.as_millis() as u64),
                went_back: progress.log_reverted,
                takes_no_entries: progress.stall == Some(Stall::CannotReplicate),
                cannot_call_leader: progress.stall == Some(Stall::CannotCallLeader),
                failure: progress.failure,
                failing_millis: progress.failing_for.map(|failing| failing.as_millis() as u64),
            })
            .collect();
        Ok(Response::new(v1::ProgressReply { last_log: status.last_log, members }))
    }

    async fn hand_over(&self, request: Request<v1::HandOverRequest>) -> Reply<v1::HandOverReply> {
        self.manager.authorize::<act::Forward, _>(&request)?;
        let to = self
            .manager
            .transfer_leadership_local(request.into_inner().to)
            .await
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(v1::HandOverReply { to }))
    }

    async fn sessions(&self, request: Request<v1::SessionsRequest>) -> Reply<v1::SessionsReply> {
        self.manager.authorize::<act::Forward, _>(&request)?;
        let request = request.get_ref();
        Ok(Response::new(match &request.reads {
            Some(question) => {
                node_reports::poll_for_peer(&self.manager, question, &request.shown_on).await
            }
            None => peer_reports::sessions_reply(&self.manager, request),
        }))
    }

    async fn ask_audit(&self, request: Request<v1::ScopedAuditQuestion>) -> Reply<v1::AuditAnswer> {
        let by = self.manager.authorize_latest::<act::Forward, _>(&request).await?;
        if !self.manager.voters().contains(&by.subject().member()) {
            return Err(Status::permission_denied("a non-voting manager cannot serve operators"));
        }
        let v1::ScopedAuditQuestion { question, secrets, services } = request.into_inner();
        let scope = Scope::new(&secrets, &services).map_err(invalid)?;
        let question = question.ok_or_else(|| invalid("the request has no query"))?;
        audit_query::query_local(&self.manager, &by, &question, &scope).await.map(Response::new)
    }

    async fn watch_sessions(
        &self,
        request: Request<v1::WatchSessionsRequest>,
    ) -> Reply<Self::WatchSessionsStream> {
        self.manager.authorize::<act::Forward, _>(&request)?;
        let sessions = self.manager.sessions.clone();
        Ok(Response::new(peer_reports::stream_progress(sessions, request.get_ref())))
    }
}
