//! Translates Raft's calls between openraft's types and `peer.proto`.
//!
//! Invariant: a message is checked completely before openraft sees any of it.
use super::types::{LogId, TypeConfig, Vote};
use super::wire::{entry_in, entry_out, invalid, log_in, log_out, vote_in, vote_out};
use crate::codec::DecodeError;
use keyhole_proto::v1;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use std::io;

type Append = AppendEntriesRequest<TypeConfig>;
type Appended = AppendResult<TypeConfig>;

fn log(log: &Option<LogId>) -> Option<v1::LogRef> {
    log.as_ref().map(log_out)
}

fn vote(vote: Option<v1::Vote>) -> io::Result<Vote> {
    vote_in(vote.ok_or_else(|| invalid("a call without a vote".to_owned()))?)
}

pub(super) fn append_out(to: u64, call: Append) -> v1::AppendRequest {
    v1::AppendRequest {
        to,
        vote: Some(vote_out(&call.vote)),
        previous: log(&call.prev_log_id),
        entries: call.entries.iter().map(entry_out).collect(),
        committed: log(&call.leader_commit),
    }
}

pub(super) fn append_in(call: v1::AppendRequest) -> io::Result<Append> {
    Ok(Append {
        vote: vote(call.vote)?,
        prev_log_id: call.previous.as_ref().map(log_in),
        entries: call.entries.into_iter().map(entry_in).collect::<io::Result<_>>()?,
        leader_commit: call.committed.as_ref().map(log_in),
    })
}

/// `last` is the last entry of the call, or the previous entry if the call has none.
pub(super) fn append_reply_out(reply: Appended, last: Option<LogId>) -> v1::AppendReply {
    use v1::append_reply::{Outcome, PartialSuccess};
    let outcome = match reply {
        Ok(accepted) if accepted == last => Outcome::Success(true),
        Ok(accepted) => Outcome::Partial(PartialSuccess { last: log(&accepted) }),
        // Without the hint, the leader finds the last common entry by bisection.
        Err(AppendError::Conflict { log_id: _, hint: _ }) => Outcome::Conflict(true),
        Err(AppendError::HigherVote(vote)) => Outcome::Higher(vote_out(&vote)),
    };
    v1::AppendReply { outcome: Some(outcome), cannot_call_leader: false }
}

/// `previous` and `last` are those of the call, because the reply does not repeat them.
pub(super) fn append_reply_in(
    reply: v1::AppendReply,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> io::Result<Appended> {
    use v1::append_reply::Outcome;
    Ok(match reply.outcome {
        Some(Outcome::Success(_)) => Ok(last),
        Some(Outcome::Partial(partial)) => {
            let accepted = partial.last.as_ref().map(log_in);
            if !(previous..=last).contains(&accepted) {
                return Err(invalid("a reply accepts an entry that was not sent".to_owned()));
            }
            Ok(accepted)
        }
        Some(Outcome::Conflict(_)) => {
            let log_id =
                previous.ok_or_else(|| invalid("a conflict at the start of the log".to_owned()))?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        Some(Outcome::Higher(vote)) => Err(AppendError::HigherVote(vote_in(vote)?)),
        None => return Err(invalid(DecodeError::missing("outcome").to_string())),
    })
}

pub(super) fn vote_request_out(to: u64, call: &VoteRequest<TypeConfig>) -> v1::VoteRequest {
    v1::VoteRequest {
        to,
        vote: Some(vote_out(&call.vote)),
        last: log(&call.last_log_id),
        leadership_transfer: call.leadership_transfer_from.is_some(),
    }
}

/// `own_vote` is the receiver's. A transfer of leadership overrides only the lease of the leader
/// that has asked for it. The request need not name that leader: it is the one of the term before
/// the candidate's.
pub(super) fn vote_request_in(
    call: v1::VoteRequest,
    own_vote: Vote,
) -> io::Result<VoteRequest<TypeConfig>> {
    let vote = vote(call.vote)?;
    let follows_old_leader =
        own_vote.committed && vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);
    let is_authorised = call.leadership_transfer && follows_old_leader;
    Ok(VoteRequest {
        vote,
        last_log_id: call.last.as_ref().map(log_in),
        leadership_transfer_from: is_authorised.then_some(own_vote),
    })
}

pub(super) fn vote_reply_out(reply: &VoteResponse<TypeConfig>) -> v1::VoteReply {
    v1::VoteReply {
        vote: Some(vote_out(&reply.vote)),
        granted: reply.vote_granted,
        last: log(&reply.last_log_id),
    }
}

pub(super) fn vote_reply_in(reply: v1::VoteReply) -> io::Result<VoteResponse<TypeConfig>> {
    Ok(VoteResponse::new(vote(reply.vote)?, reply.last.as_ref().map(log_in), reply.granted))
}

pub(super) fn transfer_out(call: &TransferLeaderRequest<TypeConfig>) -> v1::TransferLeaderRequest {
    v1::TransferLeaderRequest {
        to: *call.to_node_id(),
        from: Some(vote_out(call.from_leader())),
        last: call.last_log_id().map(log_out),
    }
}

pub(super) fn transfer_in(
    call: v1::TransferLeaderRequest,
) -> io::Result<TransferLeaderRequest<TypeConfig>> {
    Ok(TransferLeaderRequest::new(vote(call.from)?, call.to, call.last.as_ref().map(log_in)))
}

pub(super) fn transfer_reply_out(
    reply: TransferLeaderResponse<TypeConfig>,
) -> v1::TransferLeaderReply {
    use v1::transfer_leader_reply::{LogNotFlushed, Outcome, VoteChanged};
    let outcome = match reply {
        Ok(()) => Outcome::Accepted(true),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            let expected = Some(vote_out(&expected));
            let actual = Some(vote_out(&actual));
            Outcome::VoteChanged(VoteChanged { expected, actual })
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            Outcome::LogNotFlushed(LogNotFlushed { expected: log(&expected), actual: log(&actual) })
        }
    };
    v1::TransferLeaderReply { outcome: Some(outcome) }
}

pub(super) fn transfer_reply_in(
    reply: v1::TransferLeaderReply,
) -> io::Result<TransferLeaderResponse<TypeConfig>> {
    use v1::transfer_leader_reply::Outcome;
    Ok(match reply.outcome {
        Some(Outcome::Accepted(_)) => Ok(()),
        Some(Outcome::VoteChanged(changed)) => Err(TransferLeaderError::VoteChanged {
            expected: vote(changed.expected)?,
            actual: vote(changed.actual)?,
        }),
        Some(Outcome::LogNotFlushed(log)) => Err(TransferLeaderError::LogNotFlushed {
            expected: log.expected.as_ref().map(log_in),
            actual: log.actual.as_ref().map(log_in),
        }),
        None => return Err(invalid(DecodeError::missing("outcome").to_string())),
    })
}

#[cfg(test)]
mod tests {
    use super::super::types::log_id;
    use super::*;
    use crate::store::LogPosition;

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_previous_leader() {
        let authorised_by = |own_vote, leadership_transfer| {
            let vote = Some(vote_out(&Vote::new(8, 2)));
            let call = v1::VoteRequest { to: 3, vote, last: None, leadership_transfer };
            vote_request_in(call, own_vote).unwrap().leadership_transfer_from
        };
        let leader = Vote::new_committed(7, 1);
        assert_eq!(authorised_by(leader, true), Some(leader));
        assert_eq!(authorised_by(leader, false), None);
        for other in [Vote::new(7, 1), Vote::new_committed(6, 1), Vote::new_committed(8, 1)] {
            assert_eq!(authorised_by(other, true), None, "{other}");
        }
    }

    #[test]
    fn the_reply_to_an_append_survives_the_wire_unless_it_contradicts_the_call() {
        let at = |index| log_id(LogPosition { term: 3, index });
        let previous = Some(at(4));
        let last = Some(at(9));
        let conflict = Err(AppendError::Conflict { log_id: at(4), hint: None });
        let higher = Err(AppendError::HigherVote(Vote::new(4, 1)));
        for reply in [Ok(last), Ok(Some(at(6))), conflict.clone(), higher] {
            let sent = append_reply_out(reply.clone(), last);
            assert_eq!(append_reply_in(sent, previous, last).unwrap(), reply);
        }
        assert!(append_reply_in(append_reply_out(Ok(Some(at(10))), last), previous, last).is_err());
        assert!(append_reply_in(append_reply_out(conflict, last), None, last).is_err());
    }
}
