//! The ways in which a process can hold a version of a secret, and which of them count for a grant.
//!
//! Nodes report every kind of hold, and the managers apply the grant's setting. Changing the
//! setting therefore involves no node, and applies retroactively.

use std::fmt;
use std::str::FromStr;

/// A process with this name puts what it reads into its environment.
pub const LAUNCHER_PROGRAM: &str = "keyhole-launch";

/// Why a process may have a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HoldKind {
    /// It has a descriptor or a mapping of the file.
    Open,
    /// The file itself is bind-mounted in the process's mount namespace.
    Mount,
    /// It read the file, or a child that has exited read the file on its behalf.
    Read,
    /// Its parent has exited, and may have held the version at the fork. Daemons start this way.
    Orphan,
    /// Its parent still runs, and had the version at the fork.
    Fork,
    /// A container of its pod has read the file and exited, and may have left a copy in a shared
    /// volume.
    InitContainer,
    /// The launcher has put it into the environment of this process or of an ancestor.
    Variable,
}

/// How a service's programs use a file: the field `reads=` of a grant. The strictest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum ReadPattern {
    /// A program keeps what it has read, and its children inherit it.
    #[default]
    Once,
    /// A program keeps what it has read, but its forked children make no use of their copies.
    IgnoreForks,
    /// A program reads the file again each time that it needs the value.
    EachUse,
}

/// An invalid value for `reads=`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid reads {text:?} in --secret: must be once, ignore-forks or each-use")]
pub struct ReadPatternError {
    text: String,
}

impl ReadPattern {
    /// Whether a process that has a version in this way may still use it.
    pub fn counts(self, hold: HoldKind) -> bool {
        match hold {
            HoldKind::Open | HoldKind::Mount | HoldKind::Variable => true,
            HoldKind::Read | HoldKind::Orphan | HoldKind::InitContainer => self != Self::EachUse,
            HoldKind::Fork => self == Self::Once,
        }
    }

    /// The encoding in records and requests. It is empty for the default, the only pattern that
    /// managers below cluster level 2 support.
    pub fn to_record(self) -> String {
        if self == Self::Once { String::new() } else { self.to_string() }
    }

    /// The inverse of [`Self::to_record`].
    pub fn from_record(text: &str) -> Result<Self, ReadPatternError> {
        if text.is_empty() { Ok(Self::Once) } else { text.parse() }
    }
}

impl FromStr for ReadPattern {
    type Err = ReadPatternError;

    fn from_str(text: &str) -> Result<Self, ReadPatternError> {
        match text {
            "once" => Ok(Self::Once),
            "ignore-forks" => Ok(Self::IgnoreForks),
            "each-use" => Ok(Self::EachUse),
            _ => Err(ReadPatternError { text: text.chars().take(32).collect() }),
        }
    }
}

impl fmt::Display for ReadPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Once => "once",
            Self::IgnoreForks => "ignore-forks",
            Self::EachUse => "each-use",
        })
    }
}
