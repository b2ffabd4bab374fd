//! The errors of the store. Each error says what is wrong, and most errors also say how to fix it.
//!
//! Invariant: an error about a file names the file. No error contains a key, or the content or name
//! of a row.
use std::io;

/// What to do with a store that cannot be used. The only manager of a cluster has nothing to join, and
/// its directory may be the last copy of all secrets.
const ADVICE: &str = "If other managers are running: remove this manager with 'keyhole manager rm', empty its data \
     directory and join again. If this is the only manager: keep its data directory, and restore \
     a backup into an empty directory with 'keyhole cluster restore'";

/// Why the store refused something or failed. The error can be cloned, because one failure is
/// reported to every waiting caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error(
        "{dir} contains no database. If this manager has run before, check that its disk is \
         mounted. To set up a new manager, use 'keyhole cluster init' or 'keyhole cluster join', \
         or start it with --init or --join"
    )]
    NotInitialised { dir: String },
    #[error(
        "{dir} already contains a database; start without --init, or choose another data directory"
    )]
    AlreadyInitialised { dir: String },
    #[error("{dir} is in use by another manager; stop that manager first")]
    InUse { dir: String },
    #[error("{file} is missing although {other} exists. If it was moved, put it back. {ADVICE}")]
    Missing { file: String, other: String },
    #[error(
        "{old} and {new} belong to two different databases; move away either the files store.*, \
         or the files snapshot-*, log-* and mark-*"
    )]
    TwoStores { old: String, new: String },
    #[error(
        "{file} has format {found}, but this keyhole supports only formats up to {known}; upgrade \
         keyhole"
    )]
    NewerFormat { file: String, found: u32, known: u32 },
    #[error("this keyhole is too old for {file}: {what}. No data is lost; upgrade keyhole")]
    Newer { file: String, what: String },
    /// The given key does not open the store. The key may belong to another store, or the store may
    /// have a new key by now.
    #[error(
        "the key in {kek} cannot decrypt {file}; pass this database's current key file with \
         --kek-file"
    )]
    WrongKey { file: String, kek: String },
    /// The file's content is not what the store wrote. For example, a bit was flipped, the file was
    /// cut off, or a row is missing.
    #[error("{file} is damaged: {what}; the manager will not use it. {ADVICE}")]
    Damaged { file: String, what: String },
    #[error(
        "{file} is older than what this manager acknowledged (commit {found}, acknowledged \
         {acknowledged}), so this manager must not vote again. {ADVICE}. Without a backup, \
         --force-new-cluster recovers the remaining data"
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
    #[error("the manager's database is closed")]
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
