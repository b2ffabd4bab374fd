//! Executes the calls of other managers, after `authz` has admitted the caller.
//!
//! Invariant: votes, entries and snapshots that are meant for another member are refused. Each
//! message is checked completely before openraft sees any of it.
use super::error::ProposeError;
use super::handle::RaftHandle;
use super::peer_codec as codec;
use super::snapshot::SnapshotInput;
use super::types::{LogCommand, TypeConfig};
use super::wire::{vote_in, vote_out};
use crate::status::invalid;
use futures::{Stream, StreamExt};
use keyhole_proto::v1;
use openraft::alias::SnapshotOf;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::VoteResponse;
use std::io;
use tonic::{Code, Status};

/// The calls that other managers may make on this manager. Clones share the same Raft.
#[derive(Clone)]
pub struct PeerCalls(RaftHandle);

fn stopped(error: RaftError<TypeConfig>) -> Status {
    Status::unavailable(format!("this manager is stopping: {error}"))
}

fn fatal(error: Fatal<TypeConfig>) -> Status {
    Status::unavailable(format!("this manager is stopping: {error}"))
}

/// The status for a caller whose command or read failed. `Code::Unknown` means that the command may
/// have been done.
pub(crate) fn unavailable(error: &ProposeError) -> Status {
    let code = match error {
        ProposeError::Unknown { .. } => Code::Unknown,
        ProposeError::TooLarge { .. } => Code::InvalidArgument,
        // The leader refused this manager, not the caller. So the caller must not see
        // `PermissionDenied`.
        ProposeError::Refused { .. }
        | ProposeError::NotLeader { .. }
        | ProposeError::Stopped { .. } => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}

impl PeerCalls {
    #[must_use]
    pub fn new(replica: RaftHandle) -> Self {
        Self(replica)
    }

    fn check_recipient(&self, member: u64) -> Result<(), Status> {
        let own_id = self.0.identity().member;
        if member == own_id {
            Ok(())
        } else {
            Err(Status::failed_precondition(format!("this is member {own_id}, not {member}")))
        }
    }

    fn refuse(&self, error: &io::Error) -> Status {
        self.0.stop_if_too_old(error);
        invalid(error)
    }

    /// Appends entries to the log, or accepts a heartbeat.
    pub async fn append(&self, request: v1::AppendRequest) -> Result<v1::AppendReply, Status> {
        self.check_recipient(request.to)?;
        let call = codec::append_in(request).map_err(|error| self.refuse(&error))?;
        let positions = call.entries.iter().map(|entry| entry.log_id).chain(call.prev_log_id);
        self.0.stop_if_ahead(&call.vote, positions).map_err(Status::failed_precondition)?;
        let leader = call.vote.leader_id.voted_for;
        let last = call.last_log_id();
        let reply = self.0.raft().append_entries(call).await.map_err(stopped)?;
        let stalls = self.0.peers().stalls();
        stalls.record_heartbeat(leader, false);
        Ok(v1::AppendReply {
            cannot_call_leader: stalls.cannot_call(leader),
            ..codec::append_reply_out(reply, last)
        })
    }

    /// Answers a candidate that asks for this manager's vote.
    pub async fn vote(&self, request: v1::VoteRequest) -> Result<v1::VoteReply, Status> {
        self.check_recipient(request.to)?;
        let call = codec::vote_request_in(request, self.0.vote()).map_err(invalid)?;
        let reply = self.0.raft().vote(call).await.map_err(stopped)?;
        Ok(codec::vote_reply_out(&reply))
    }

    /// Says whether this manager would vote for a candidate, without giving its vote.
    pub async fn pre_vote(&self, request: v1::VoteRequest) -> Result<v1::VoteReply, Status> {
        self.check_recipient(request.to)?;
        let call = codec::vote_request_in(request, self.0.vote()).map_err(invalid)?;
        let reply = if self.0.voting.is_in_progress() {
            VoteResponse::new(self.0.vote(), None, false)
        } else {
            self.0.raft().pre_vote(call).await.map_err(stopped)?
        };
        Ok(codec::vote_reply_out(&reply))
    }

    /// Receives all parts of a snapshot, then installs the snapshot.
    pub async fn install_snapshot(
        &self,
        mut parts: impl Stream<Item = Result<v1::SnapshotPart, Status>> + Unpin,
    ) -> Result<v1::SnapshotReply, Status> {
        use v1::snapshot_part::Part;
        let Some(v1::SnapshotPart { part: Some(Part::Start(start)) }) =
            parts.next().await.transpose()?
        else {
            return Err(invalid("a snapshot must begin with its vote"));
        };
        self.check_recipient(start.to)?;
        let vote = start.vote.ok_or_else(|| invalid("a snapshot without a vote"))?;
        let vote = vote_in(vote).map_err(invalid)?;
        let mut input = SnapshotInput::default();
        while let Some(part) = parts.next().await.transpose()? {
            match part.part {
                Some(Part::Chunk(chunk)) => {
                    input.push(chunk).map_err(|error| self.refuse(&error))?;
                }
                Some(Part::Start(_)) | None => return Err(invalid("a snapshot part has no chunk")),
            }
        }
        let (meta, snapshot) = input.finish().map_err(invalid)?;
        tracing::info!(last = ?meta.last_log_id.map(|id| id.index), "installing a snapshot");
        self.0.stop_if_ahead(&vote, meta.last_log_id).map_err(Status::failed_precondition)?;
        // After many later entries, the leader sends a snapshot instead of the contradicting ones.
        let last = meta.last_log_id.map_or(0, |last| last.index);
        if self.0.read(|state| state.index() < last && snapshot.has_older_audit_heads(state)) {
            return Err(Status::failed_precondition(self.0.stop_ahead()));
        }
        let snapshot = SnapshotOf::<TypeConfig, _> { meta, snapshot };
        let reply = self.0.raft().install_full_snapshot(vote, snapshot).await.map_err(fatal)?;
        Ok(v1::SnapshotReply { vote: Some(vote_out(&reply.vote)) })
    }

    /// Learns from the old leader which manager is to lead next. The old leader tells all managers,
    /// so that they need not wait until the old leader's lease expires.
    pub async fn transfer_leader(
        &self,
        request: v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderReply, Status> {
        let call = codec::transfer_in(request).map_err(invalid)?;
        // Otherwise, the old leader would be elected again while its successor flushes its vote.
        self.0.voting.expect_result();
        let reply = self.0.raft().handle_transfer_leader(call).await.map_err(fatal)?;
        Ok(codec::transfer_reply_out(reply))
    }

    /// Proposes a command that another manager has forwarded, if this manager leads in `term`.
    /// Returns the command's index when the command is committed.
    ///
    /// The caller has to check first whether the other manager may propose this command.
    pub async fn propose(&self, command: LogCommand, term: u64) -> Result<u64, Status> {
        match self.0.propose_local(command, term).await {
            Ok(committed) => Ok(committed.index),
            Err(error @ ProposeError::NotLeader { .. }) => {
                Err(Status::failed_precondition(error.to_string()))
            }
            Err(error) => Err(unavailable(&error)),
        }
    }

    /// The read index. When a manager has applied all entries up to this index, it has everything
    /// that was committed before this call. Fails if this manager does not lead.
    pub async fn read_index(&self) -> Result<u64, Status> {
        self.0.read_index().await.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}
