//! Auto-unlock: a program unlocks this manager instead of an operator
//! (docs/decisions.md#auto-unlock). The program *wraps* the unlock key, and the manager stores the
//! result in `wrapped-key-N`, where N is the number of the store key request.
//!
//! Invariant: a wrapped key is written only after the program has unwrapped it successfully.

mod program;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use keyhole_secmem::Key32;

pub use program::{ErrorOutput, UnlockError, UnlockProgram};

use crate::key_file::destroy;
use crate::keys::KeyError;
use crate::store::SealedFor;

const PREFIX: &str = "wrapped-key-";

/// The wrapped keys in a data directory, and the program that opens them.
#[derive(Debug, Clone)]
pub(crate) struct WrappedKeys {
    pub(crate) program: UnlockProgram,
    pub(crate) dir: PathBuf,
}

impl WrappedKeys {
    /// The unlock key with this number.
    pub(crate) async fn open(&self, number: u64) -> Result<Key32, UnlockError> {
        let file = self.file(number);
        let wrapped = fs::read(&file).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => {
                UnlockError::NotWrapped { program: self.program.to_string() }
            }
            _ => UnlockError::File { doing: "read", file, source },
        })?;
        self.program.unwrap_key(&wrapped).await
    }

    /// Makes sure that [`Self::open`] returns this key, also after a power cut.
    pub(crate) async fn ensure_wrapped(&self, number: u64, key: &Key32) -> Result<(), UnlockError> {
        let file = self.file(number);
        let new = match self.open(number).await {
            Ok(stored) if stored == *key => None,
            // The file is probably good, and a second call would only hang, too.
            Err(timeout @ UnlockError::TimedOut { .. }) => return Err(timeout),
            Ok(_) | Err(_) => Some(self.program.wrap_key(key).await?),
        };
        write_wrapped(file, &self.dir, new.as_deref())
    }

    /// When the program and the wrapped key were last changed. `None` stands for a missing file.
    pub(crate) fn change_times(&self, number: u64) -> [Option<(i64, i64)>; 2] {
        let changed = |file: PathBuf| {
            fs::metadata(file).ok().map(|metadata| (metadata.ctime(), metadata.ctime_nsec()))
        };
        [self.program.file().and_then(changed), changed(self.file(number))]
    }

    fn file(&self, number: u64) -> PathBuf {
        file_in(&self.dir, number)
    }
}

/// The unlock key of a store that does not exist yet.
pub struct FirstUnlockKey {
    pub(crate) key: Key32,
    /// With auto-unlock, what the program has wrapped, and unwrapped again.
    wrapped: Option<Vec<u8>>,
}

impl FirstUnlockKey {
    pub(crate) const NUMBER: u64 = 1;

    /// Generates the key, and tries both verbs of the program with it.
    pub async fn new(program: &UnlockProgram) -> Result<Self, UnlockError> {
        let key = program.generate_key()?;
        Ok(Self { wrapped: Some(program.wrap_key(&key).await?), key })
    }

    /// Generates a key that an operator enters at each start.
    pub fn manual() -> io::Result<Self> {
        Ok(Self { key: Key32::generate().map_err(io::Error::other)?, wrapped: None })
    }

    /// The key that the operator has to keep.
    #[must_use]
    pub fn key(&self) -> &Key32 {
        &self.key
    }

    pub(crate) fn path(dir: &Path) -> PathBuf {
        file_in(dir, Self::NUMBER)
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<(), UnlockError> {
        let Some(wrapped) = &self.wrapped else { return Ok(()) };
        write_wrapped(Self::path(dir), dir, Some(wrapped))
    }
}

fn file_in(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{number}"))
}

/// Without `new`, the file is only synced. A torn write is harmless, because the previous content was
/// unusable too.
fn write_wrapped(file: PathBuf, dir: &Path, new: Option<&[u8]>) -> Result<(), UnlockError> {
    let write = || {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(new.is_some()).mode(0o600);
        let mut handle = options.open(&file)?;
        handle.write_all(new.unwrap_or_default())?;
        handle.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|source| UnlockError::File { doing: "write", file, source })
}

/// Overwrites and removes each wrapped key that does not open a store with these keys.
pub(crate) fn destroy_stale_wrapped_keys(dir: &Path, store: SealedFor) -> Result<(), KeyError> {
    let failed = |source| KeyError::Io { doing: "find", file: dir.display().to_string(), source };
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u64>().ok());
        if number.is_some_and(|number| !store.locked || number != store.number) {
            destroy(&entry.path())?;
        }
    }
    Ok(())
}
