//! The types with which Keyhole uses openraft.
//!
//! Invariant: a term has at most one leader, as in standard Raft. So term and index together
//! identify a log entry.
use crate::store::LogPosition;
use keyhole_state::{CommandEffects, Envelope, Member, Rejection};
use openraft::alias::{
    CommittedLeaderIdOf, EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf,
};
use std::fmt;
use std::sync::Arc;

/// A manager in Raft's membership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    /// The manager's address, `HOST:PORT`.
    pub address: String,
    /// The id in the manager's certificate.
    pub name: String,
}

impl From<&Member> for Peer {
    fn from(member: &Member) -> Self {
        Self { address: member.address.clone(), name: member.node.to_string() }
    }
}

/// A command in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogCommand {
    /// The command, with its actor and time.
    pub envelope: Arc<Envelope>,
    /// A random number that identifies the command. A manager that forwarded the command finds the
    /// result by this number. 0 means that no manager looks for the result.
    pub proposal: u64,
}

impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("command")
    }
}

/// Gets the reason why this manager has to stop. Any thread may call this function, and more than
/// once.
pub type OnStop = Arc<dyn Fn(String) + Send + Sync>;

/// The result of applying a command.
pub(crate) type CommandResult = Result<CommandEffects, Rejection>;
/// The result of applying an entry. It is `None` if the entry is not a command.
pub type EntryResult = Option<Result<CommandEffects, Rejection>>;

openraft::declare_raft_types!(
    /// Keyhole's types for the type parameters of openraft.
    pub TypeConfig:
        D = LogCommand,
        R = EntryResult,
        NodeId = u64,
        Node = Peer,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub(crate) type LogId = LogIdOf<TypeConfig>;
pub(crate) type Entry = EntryOf<TypeConfig>;
/// A vote in Raft: a term, a candidate, and whether a majority has elected the candidate.
pub type Vote = VoteOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<TypeConfig>;

pub(crate) fn log_id(position: LogPosition) -> LogId {
    LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(position.term), position.index)
}

pub(crate) fn position(id: &LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}
