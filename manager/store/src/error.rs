//! The errors of the store. Each error says what is wrong, and most errors also say how to fix it.
//!
//! Invariant: an error about a file names the file. No error contains a key, or the content or name
//! of a row.
use std::io;

/// What to do with a store that cannot be used. The only manager of a cluster has nothing to join, and
/// its directory may be the last copy of all secrets.
const ADVICE: &str = "If other managers run: remove this one with 'keyhole manager rm', empty its data folder and \
                      join again. If this is the only one: keep this folder, and restore a backup with 'keyhole \
                      cluster restore' into an empty one";

/// Why the store refused something or failed. The error can be cloned, because one failure is
/// reported to every waiting caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error(
        "{dir} holds no store. If this manager had one, is its disk mounted? To begin, use 'keyhole cluster init' or \
         'keyhole cluster join', or --init or --join"
    )]
    NotInitialised { dir: String },
    #[error("{dir} already holds a store; start without --init, or choose another data folder")]
    AlreadyInitialised { dir: String },
    #[error("{dir} is in use by another manager; stop that one first")]
    InUse { dir: String },
    #[error("{file} is missing although {other} is there. If it was moved, put it back. {ADVICE}")]
    Missing { file: String, other: String },
    #[error(
        "{old} and {new} belong to two different stores; move away either the files store.*, or the files snapshot-*, \
         log-* and mark-*"
    )]
    TwoStores { old: String, new: String },
    #[error(
        "{file} has format {found}, this keyhole knows formats up to {known}; start a newer keyhole"
    )]
    NewerFormat { file: String, found: u32, known: u32 },
    #[error("this keyhole is too old for {file}: {what}. Nothing is lost: start a newer keyhole")]
    Newer { file: String, what: String },
    /// The given key does not open the store. The key may belong to another store, or the store may
    /// have a new key by now.
    #[error(
        "the key in {kek} does not open {file}; give the key file that the store was created with (--kek-file)"
    )]
    WrongKey { file: String, kek: String },
    /// The file's content is not what the store wrote. For example, a bit was flipped, the file was
    /// cut off, or a row is missing.
    #[error("{file} is damaged: {what}; nothing of it is served. {ADVICE}")]
    Damaged { file: String, what: String },
    #[error(
        "{file} is older than what this manager acknowledged (commit {found}, acknowledged {acknowledged}), so this \
         manager must not vote again. {ADVICE}. Without a backup, --force-new-cluster takes what is left"
    )]
    RolledBack { file: String, found: u64, acknowledged: u64 },
    #[error("no space left to write {file}; free space on its file system and start again")]
    Full { file: String },
    #[error("cannot {doing} {file}: {reason}")]
    Io { doing: &'static str, file: String, reason: String },
    /// The new entries do not follow the last entry of the log. They would leave a gap, or
    /// overwrite old entries.
    #[error("the next log entry must be {expected}, but it is {found}")]
    Hole { expected: u64, found: u64 },
    #[error("cannot {doing}: {reason}")]
    Keys { doing: &'static str, reason: String },
    #[error("the store is stopped")]
    Stopped,
}

impl StoreError {
    /// An error of the operating system on `file`. A full disk and unreadable content have their
    /// own variants.
    pub fn io(doing: &'static str, file: &str, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::FileTooLarge => Self::Full { file: file.to_owned() },
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                Self::damaged(file, error.to_string())
            }
            io::ErrorKind::Unsupported => {
                Self::Newer { file: file.to_owned(), what: error.to_string() }
            }
            _ => Self::Io { doing, file: file.to_owned(), reason: error.to_string() },
        }
    }

    /// The content of `file` is not what was written.
    pub(crate) fn damaged(file: &str, what: impl Into<String>) -> Self {
        Self::Damaged { file: file.to_owned(), what: what.into() }
    }

    /// A key could not be generated or used, or there were no random bytes.
    pub(crate) fn keys(doing: &'static str, reason: impl std::fmt::Display) -> Self {
        Self::Keys { doing, reason: reason.to_string() }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        io::Error::other(error)
    }
}
