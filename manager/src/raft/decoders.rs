//! Parsers of log records and of other managers' calls, for tests that try arbitrary bytes.
//!
//! Invariant: each function uses the manager's own decoder, and drops the result.
use super::peer_codec as peer;
use super::types::{Vote, log_id};
use super::wire;
use crate::store::LogPosition;
use keyhole_proto::v1;
use prost::Message;
use std::io;

fn decode<M: Message + Default>(bytes: &[u8]) -> io::Result<M> {
    M::decode(bytes).map_err(|e| wire::invalid(e.to_string()))
}

/// Decodes a log record, then encodes and decodes it again.
pub fn log_entry(bytes: &[u8]) -> io::Result<()> {
    let entry = wire::entry_in(decode(bytes)?)?;
    wire::entry_in(wire::entry_out(&entry)).map(drop)
}

/// Decodes a stored vote.
pub fn vote(bytes: &[u8]) -> io::Result<()> {
    wire::decode_vote(bytes).map(drop)
}

/// Decodes the stored record of the last applied entry and of the membership at that entry.
pub fn applied(bytes: &[u8]) -> io::Result<()> {
    wire::decode_meta(bytes).map(drop)
}

/// Decodes a call that appends log entries.
pub fn append(bytes: &[u8]) -> io::Result<()> {
    peer::append_in(decode::<v1::AppendRequest>(bytes)?).map(drop)
}

/// Decodes a request for a vote.
pub fn ballot(bytes: &[u8]) -> io::Result<()> {
    peer::vote_request_in(decode::<v1::VoteRequest>(bytes)?, Vote::new_committed(1, 1)).map(drop)
}

/// Decodes a call that transfers leadership.
pub fn transfer(bytes: &[u8]) -> io::Result<()> {
    peer::transfer_in(decode::<v1::TransferLeaderRequest>(bytes)?).map(drop)
}

/// Decodes the answers to the calls that [`append`], [`ballot`] and [`transfer`] decode.
pub fn answers(bytes: &[u8]) -> io::Result<()> {
    let at = |index| Some(log_id(LogPosition { term: 1, index }));
    let appended = peer::append_reply_in(decode(bytes)?, at(0), at(u64::MAX)).map(drop);
    let voted = peer::vote_reply_in(decode(bytes)?).map(drop);
    appended.and(voted).and(peer::transfer_reply_in(decode(bytes)?).map(drop))
}
