//! Translates between openraft's types and the messages of `store.proto`.
//!
//! Invariant: every value can be encoded, and decoding checks the data. Data that cannot be decoded
//! is damaged or has another format. Such data is an error, and is never skipped.
use super::types::{
    Entry, LogCommand, LogId, Membership, Peer, SnapshotMeta, StoredMembership, Vote, log_id,
    position,
};
use crate::codec::{DecodeError, decode_envelope, encode_envelope, fields, first_field};
use crate::store::LogPosition;
use keyhole_proto::v1;
use keyhole_state::RowKey;
use openraft::EntryPayload;
use prost::Message;
use prost::encoding::decode_varint;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// The version of the format of a snapshot's header. The store keeps a header of the same format
/// beside the state's rows.
const SNAPSHOT_FORMAT: u32 = 1;

pub(super) fn entry_out(entry: &Entry) -> v1::LogEntry {
    use v1::log_entry::Payload;
    let (payload, proposal) = match &entry.payload {
        EntryPayload::Blank => (Payload::Blank(v1::Blank {}), 0),
        EntryPayload::Normal(LogCommand { envelope, proposal }) => {
            (Payload::Command(encode_envelope(envelope)), *proposal)
        }
        EntryPayload::Membership(membership) => {
            (Payload::Membership(membership_out(membership)), 0)
        }
    };
    v1::LogEntry { log: Some(log_out(&entry.log_id)), payload: Some(payload), proposal }
}

pub(super) fn entry_in(entry: v1::LogEntry) -> io::Result<Entry> {
    use v1::log_entry::Payload;
    let log_id = entry
        .log
        .as_ref()
        .map(log_in)
        .ok_or_else(|| invalid("a log entry has no position".to_owned()))?;
    let entry_error =
        |error: DecodeError| error.to_io_error(format_args!("log entry {}", log_id.index));
    let payload = match entry.payload {
        Some(Payload::Blank(_)) => EntryPayload::Blank,
        Some(Payload::Command(envelope)) => {
            let envelope = decode_envelope(envelope).map_err(entry_error)?;
            let envelope = Arc::new(envelope);
            EntryPayload::Normal(LogCommand { envelope, proposal: entry.proposal })
        }
        Some(Payload::Membership(membership)) => {
            EntryPayload::Membership(membership_in(membership)?)
        }
        None => return Err(entry_error(DecodeError::missing("payload"))),
    };
    Ok(Entry { log_id, payload })
}

pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    entry_out(entry).encode_to_vec()
}

/// Decodes the entry in `bytes`, and checks that it belongs to the position `at`.
pub(crate) fn decode_entry(at: LogPosition, bytes: bytes::Bytes) -> io::Result<Entry> {
    let entry_error =
        |reason: &dyn std::fmt::Display| invalid(format!("log entry {}: {reason}", at.index));
    // Decoding a slice copies the fields. Otherwise, the state could keep a whole frame of the log.
    let entry = v1::LogEntry::decode(&*bytes).map_err(|e| entry_error(&e))?;
    if let Some(unknown) = unknown_field_error(&entry, &bytes) {
        return Err(unknown.to_io_error(format_args!("log entry {}", at.index)));
    }
    let found = entry.log.map(|log| position(&log_in(&log)));
    if found == Some(at) {
        entry_in(entry)
    } else {
        Err(entry_error(&"the stored entry belongs to another position"))
    }
}

/// An error with the number of the unknown field, if a newer keyhole wrote the entry.
fn unknown_field_error(entry: &v1::LogEntry, bytes: &[u8]) -> Option<DecodeError> {
    use v1::log_entry::Payload;
    match &entry.payload {
        None => first_field(bytes, &[1, 5]).map(|kind| DecodeError::unknown("payload", kind)),
        Some(Payload::Command(envelope)) if envelope.command.is_none() => {
            let (_, mut command) = fields(bytes).find(|(number, _)| *number == 3)?;
            decode_varint(&mut command).ok()?;
            first_field(command, &[1, 2, 3]).map(|kind| DecodeError::unknown("command", kind))
        }
        Some(_) => None,
    }
}

pub(super) fn vote_out(vote: &Vote) -> v1::Vote {
    let leader = v1::LeaderRef { term: vote.leader_id.term, member: vote.leader_id.voted_for };
    v1::Vote { leader: Some(leader), committed: vote.committed }
}

pub(super) fn vote_in(vote: v1::Vote) -> io::Result<Vote> {
    let leader = vote.leader.ok_or_else(|| invalid("vote: no leader".to_owned()))?;
    Ok(if vote.committed {
        Vote::new_committed(leader.term, leader.member)
    } else {
        Vote::new(leader.term, leader.member)
    })
}

pub(crate) fn encode_vote(vote: &Vote) -> Vec<u8> {
    vote_out(vote).encode_to_vec()
}

pub(crate) fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    vote_in(v1::Vote::decode(bytes).map_err(|e| invalid(format!("vote: {e}")))?)
}

/// The header for the state's rows: the last applied entry, and the membership at that entry.
pub(crate) fn header_out(meta: &SnapshotMeta, rows: u64) -> v1::SnapshotHeader {
    v1::SnapshotHeader {
        format: SNAPSHOT_FORMAT,
        last: meta.last_log_id.as_ref().map(log_out),
        membership: Some(v1::StoredMembership {
            log: meta.last_membership.log_id().as_ref().map(log_out),
            membership: Some(membership_out(meta.last_membership.membership())),
        }),
        rows,
    }
}

pub(crate) fn header_in(header: v1::SnapshotHeader) -> io::Result<SnapshotMeta> {
    if header.format != SNAPSHOT_FORMAT {
        return Err(invalid(format!(
            "a snapshot has format {}, but this keyhole supports only format {SNAPSHOT_FORMAT}",
            header.format
        )));
    }
    let stored = header.membership.unwrap_or_default();
    let membership = membership_in(stored.membership.unwrap_or_default())?;
    Ok(SnapshotMeta {
        last_log_id: header.last.as_ref().map(log_in),
        last_membership: StoredMembership::new(stored.log.as_ref().map(log_in), membership),
    })
}

pub(crate) fn encode_meta(meta: &SnapshotMeta) -> Vec<u8> {
    header_out(meta, 0).encode_to_vec()
}

pub(crate) fn decode_meta(bytes: &[u8]) -> io::Result<SnapshotMeta> {
    let header = v1::SnapshotHeader::decode(bytes).map_err(|e| invalid(format!("applied: {e}")))?;
    header_in(header)
}

/// The key under which a row of the state is stored.
pub(crate) fn encode_row_key(key: &RowKey) -> Vec<u8> {
    match key {
        RowKey::Cluster => "cluster".to_owned(),
        RowKey::Member(id) => format!("member/{id}"),
        RowKey::Secret(id) => format!("secret/{id}"),
        RowKey::Version(id, version) => format!("version/{id}/{}", version.get()),
        RowKey::Service(id) => format!("service/{id}"),
        RowKey::Task(id) => format!("task/{id}"),
        RowKey::Node(id) => format!("node/{id}"),
        RowKey::Operator(id) => format!("operator/{id}"),
        RowKey::Level => "level".to_owned(),
        RowKey::Rotation(id) => format!("rotation/{id}"),
        RowKey::Template(id) => format!("template/{id}"),
        RowKey::Rollout(id) => format!("rollout/{id}"),
        RowKey::ExpiredNode(id) => format!("expired-node/{id}"),
        RowKey::RemovedSecret(id) => format!("removed-secret/{id}"),
        RowKey::ArchivedVersion(key) => {
            format!("archived-version/{}/{}", key.secret, key.version.get())
        }
    }
    .into_bytes()
}

pub(super) fn log_out(id: &LogId) -> v1::LogRef {
    let LogPosition { term, index } = position(id);
    v1::LogRef { leader: Some(v1::LeaderRef { term, member: 0 }), index }
}

pub(super) fn log_in(log: &v1::LogRef) -> LogId {
    let term = log.leader.as_ref().map_or(0, |leader| leader.term);
    log_id(LogPosition { term, index: log.index })
}

fn membership_out(membership: &Membership) -> v1::Membership {
    let voters = membership
        .get_joint_config()
        .iter()
        .map(|set| v1::MemberSet { members: set.iter().copied().collect() });
    let nodes = membership.nodes().map(|(id, peer)| {
        (*id, v1::RaftNode { address: peer.address.clone(), name: peer.name.clone() })
    });
    v1::Membership { voters: voters.collect(), nodes: nodes.collect() }
}

fn membership_in(membership: v1::Membership) -> io::Result<Membership> {
    let voters: Vec<_> =
        membership.voters.into_iter().map(|set| set.members.into_iter().collect()).collect();
    let nodes: BTreeMap<u64, Peer> = membership
        .nodes
        .into_iter()
        .map(|(id, node)| (id, Peer { address: node.address, name: node.name }))
        .collect();
    if voters.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(voters, nodes).map_err(|e| invalid(format!("membership: {e}")))
}

pub(crate) fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use keyhole_domain::{NodeId, Timestamp};
    use keyhole_state::{Actor, Envelope};

    fn membership() -> Membership {
        let peer = |n: u64| Peer { address: format!("10.0.0.{n}:7000"), name: format!("m{n}") };
        let sets = vec![[1, 2].into(), [2, 3].into()];
        Membership::new(sets, (1..=4).map(|n| (n, peer(n))).collect::<BTreeMap<_, _>>()).unwrap()
    }

    /// All managers have to be updated before a new command is used. If an operator breaks this
    /// rule, a manager that was not updated fails with the error below.
    #[test]
    fn an_unknown_field_is_reported_with_its_number_and_this_version() {
        let log = v1::LogRef { leader: Some(v1::LeaderRef { term: 1, member: 1 }), index: 7 };
        let at = position(&log_in(&log));
        let entry = v1::LogEntry { log: Some(log), payload: None, proposal: 5 }.encode_to_vec();
        let actor = v1::Actor { subject: None, who: Some(v1::actor::Who::Manager(1)) };
        let mut command =
            v1::Envelope { at: 3, actor: Some(actor), via: 1, command: None }.encode_to_vec();
        prost::encoding::string::encode(99, &"new".to_owned(), &mut command);
        let mut unknown_command = entry.clone();
        prost::encoding::bytes::encode(3, &command, &mut unknown_command);
        let mut unknown_payload = entry;
        prost::encoding::bytes::encode(77, &b"new".to_vec(), &mut unknown_payload);
        let mut row = Vec::new();
        prost::encoding::string::encode(88, &"new".to_owned(), &mut row);
        let message = |bytes: Vec<u8>| decode_entry(at, bytes.into()).unwrap_err().to_string();
        for (message, location, kind) in [
            (message(unknown_command), "log entry 7: field command:", "kind 99"),
            (message(unknown_payload), "log entry 7: field payload:", "kind 77"),
            (crate::codec::row_from_bytes(&row).unwrap_err().to_string(), "field row:", "kind 88"),
        ] {
            assert!(message.contains(location) && message.contains(kind), "{message}");
            assert!(message.contains(concat!("keyhole ", env!("CARGO_PKG_VERSION"))), "{message}");
        }
    }

    #[test]
    fn votes_entries_and_headers_round_trip() {
        for vote in [Vote::new(3, 2), Vote::new_committed(4, 1)] {
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
        }
        let at = LogPosition { term: 3, index: 9 };
        let actor = Actor::Manager(2);
        let command = keyhole_state::Command::RemoveOperator { id: NodeId::from_entropy([4; 16]) };
        let envelope = Arc::new(Envelope { at: Timestamp(5), actor, via: 1, command });
        let command = EntryPayload::Normal(LogCommand { envelope, proposal: u64::MAX });
        for payload in [EntryPayload::Blank, command, EntryPayload::Membership(membership())] {
            let entry = Entry { log_id: log_id(at), payload };
            assert_eq!(decode_entry(at, encode_entry(&entry).into()).unwrap(), entry);
            let elsewhere = LogPosition { term: 3, index: 8 };
            assert!(decode_entry(elsewhere, encode_entry(&entry).into()).is_err());
        }
        for meta in [
            SnapshotMeta::default(),
            SnapshotMeta {
                last_log_id: Some(log_id(at)),
                last_membership: StoredMembership::new(Some(log_id(at)), membership()),
            },
        ] {
            assert_eq!(decode_meta(&encode_meta(&meta)).unwrap(), meta);
        }
    }

    #[test]
    fn a_newer_format_is_an_error() {
        let newer = v1::SnapshotHeader { format: 2, ..Default::default() };
        assert!(header_in(newer).unwrap_err().to_string().contains("format 2"));
        let at = LogPosition { term: 1, index: 1 };
        let unknown = v1::LogEntry { log: Some(log_out(&log_id(at))), payload: None, proposal: 0 };
        assert!(decode_entry(at, unknown.encode_to_vec().into()).is_err());
    }
}
