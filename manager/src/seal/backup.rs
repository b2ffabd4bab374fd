//! Writes and reads backups. A backup is one file in the encrypted format `age`. It has all rows of
//! the replicated state at one log index. It also has the keys that open the sealed values in these
//! rows.
//!
//! Invariant: keys leave this process only encrypted with `age`. A file that was cut off or changed
//! is never accepted as a backup. The same holds for a file of another kind.

mod passphrase;
mod read;
mod restore;
mod write;

pub use read::{BackupError, BackupKey, BackupReader};
pub(crate) use restore::RestoredKeys;
pub(crate) use write::{BackupEncryption, MAX_RECIPIENTS, PendingBackup, check_recipients};

use std::io::{self, Read, Write};

use sha2::{Digest, Sha256};

/// The first line of each backup, after decryption.
const MAGIC: &[u8] = b"keyhole backup\n";
/// The version of the format of the records, which follow the first line.
pub const FORMAT: u32 = 1;
/// The scrypt work factor of new backups is 2 to this power. To open such a backup, a machine needs
/// 128 MiB of memory and about half a second of CPU time. The factor is fixed, so that every
/// machine can read the backups of every other machine.
const WORK_FACTOR: u8 = 17;
/// The largest work factor that a backup may have. It takes 4 GiB of memory. Earlier versions of
/// keyhole chose the factor by the speed of the machine. So their backups can have more than
/// [`WORK_FACTOR`].
const MAX_WORK_FACTOR: u8 = 22;
/// The largest record, in bytes. Rows are written in records of about 1 MiB, and the largest row
/// has little more than 512 kB.
const MAX_RECORD: u32 = 8 << 20;

/// Hashes all bytes that are read or written through this value.
struct HashingStream<T> {
    inner: T,
    hash: Sha256,
}

impl<T> HashingStream<T> {
    fn new(inner: T) -> Self {
        Self { inner, hash: Sha256::new() }
    }

    fn digest(&self) -> [u8; 32] {
        self.hash.clone().finalize().into()
    }
}

impl<W: Write> Write for HashingStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(bytes.get(..written).unwrap_or(bytes));
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for HashingStream<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.hash.update(bytes.get(..read).unwrap_or(bytes));
        Ok(read)
    }
}
