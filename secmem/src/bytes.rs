//! `SecretBytes`: one value of any length, in its own locked memory.
//!
//! Invariant: the bytes are only in this memory. When a value is read from a descriptor, it passes
//! through no other buffer of this process.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::BorrowedFd;

use crate::mapping::{Guards, LockError, LockedMapping};
use crate::wipe::{ct_eq, memzero};

/// If an input is too large, the error reports its size. To find the size, the bytes are counted up
/// to this limit.
const COUNT_LIMIT: u64 = 64 << 20;

/// The initial buffer size, which suffices for most values. Locking memory for the largest possible
/// value takes a hundred times as long.
const INITIAL_BUFFER_BYTES: usize = 4096;

/// A value in locked memory. The memory is left out of core dumps, and wiped when the value is
/// dropped.
///
/// The value cannot be cloned, printed or serialised. The time that `==` takes depends only on the
/// lengths.
pub struct SecretBytes {
    mapping: LockedMapping,
    len: usize,
}

/// Why a value could not be read from a descriptor.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    #[error("the value has {size} bytes; the limit is {limit}")]
    TooLarge { limit: usize, size: u64 },
    /// The counting has stopped before the end of a pipe.
    #[error("the value has more than {} MiB; the limit is {limit} bytes", COUNT_LIMIT >> 20)]
    FarTooLarge { limit: usize },
    #[error("the value is empty")]
    Empty,
    #[error("cannot read the value: {0}")]
    Io(#[from] io::Error),
    /// There is no locked memory for the value.
    #[error(transparent)]
    Lock(#[from] LockError),
}

impl SecretBytes {
    /// Allocates `len` zero bytes.
    pub fn zeroed(len: usize) -> Result<Self, LockError> {
        Ok(Self { mapping: LockedMapping::new(len, Guards::None)?, len })
    }

    /// Moves the contents of `source` into locked memory. `source` is wiped, even if this fails.
    pub fn copy_and_wipe(source: &mut [u8]) -> Result<Self, LockError> {
        let result = Self::zeroed(source.len()).map(|mut secret| {
            secret.as_mut_slice().copy_from_slice(source);
            secret
        });
        memzero(source);
        result
    }

    /// Copies `parts` into locked memory, one after the other. The caller has to wipe parts that are
    /// secret and not in locked memory.
    pub fn concat(parts: &[&[u8]]) -> Result<Self, LockError> {
        let mut joined = Self::zeroed(parts.iter().map(|part| part.len()).sum())?;
        let mut offset = 0;
        for part in parts {
            joined.as_mut_slice()[offset..][..part.len()].copy_from_slice(part);
            offset += part.len();
        }
        Ok(joined)
    }

    /// Reads `fd` to its end, directly into locked memory.
    ///
    /// More than `limit` bytes are an error, which reports the size of the input. To count the
    /// bytes, the rest of the input is read and dropped, up to 64 MiB.
    pub fn read_from(fd: BorrowedFd<'_>, limit: usize) -> Result<Self, ReadError> {
        // `File` closes its descriptor when it is dropped. `fd` belongs to the caller, so `File`
        // gets a duplicate.
        let mut file = File::from(fd.try_clone_to_owned()?);

        // One byte more than the limit shows that the input is too large.
        let max_len = limit.saturating_add(1);
        let mut secret = Self::zeroed(max_len.min(INITIAL_BUFFER_BYTES))?;
        let mut read = read_until_full(&mut file, secret.as_mut_slice())?;
        while read == secret.len() && read < max_len {
            let mut larger = Self::zeroed(max_len.min(read.saturating_mul(8)))?;
            larger.as_mut_slice()[..read].copy_from_slice(secret.as_slice());
            secret = larger;
            read += read_until_full(&mut file, &mut secret.as_mut_slice()[read..])?;
        }

        if read > limit {
            let size = count_rest(&mut file, secret.as_mut_slice(), read as u64)?;
            return Err(size.map_or(ReadError::FarTooLarge { limit }, |size| {
                ReadError::TooLarge { limit, size }
            }));
        }
        if read == 0 {
            return Err(ReadError::Empty);
        }
        Ok(secret.shrunk_to(read)?)
    }

    /// The bytes. A caller that copies them has to wipe the copy.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.mapping.as_slice()[..self.len]
    }

    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.mapping.as_mut_slice()[..self.len]
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Keeps the first `len` bytes and wipes the rest. If the value is not longer than `len`,
    /// nothing changes.
    pub fn truncate(&mut self, len: usize) {
        if len < self.len {
            memzero(&mut self.as_mut_slice()[len..]);
            self.len = len;
        }
    }

    /// The first `len` bytes, moved to a smaller mapping if that saves pages.
    fn shrunk_to(mut self, len: usize) -> Result<Self, LockError> {
        let page = crate::mapping::page_size();
        if len.div_ceil(page) * page >= self.mapping.capacity() {
            self.truncate(len);
            return Ok(self);
        }
        let mut smaller = Self::zeroed(len)?;
        smaller.as_mut_slice().copy_from_slice(&self.as_slice()[..len]);
        Ok(smaller)
    }
}

fn read_until_full(file: &mut File, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

fn count_rest(file: &mut File, scratch: &mut [u8], mut size: u64) -> io::Result<Option<u64>> {
    while size < COUNT_LIMIT {
        match read_until_full(file, scratch)? {
            0 => return Ok(Some(size)),
            read => size += read as u64,
        }
    }
    // Only a regular file has a length.
    let length = file.metadata()?.len();
    Ok((length >= size).then_some(length))
}

impl PartialEq for SecretBytes {
    fn eq(&self, other: &Self) -> bool {
        ct_eq(self.as_slice(), other.as_slice())
    }
}

impl Eq for SecretBytes {}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretBytes({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;
    use crate::testing::{in_own_process, pipe_with, smaps_flags, vm_locked_kib};

    #[test]
    fn copy_from_wipes_the_source() {
        let mut source = *b"hunter2";
        let secret = SecretBytes::copy_and_wipe(&mut source).unwrap();
        assert_eq!(secret.as_slice(), b"hunter2");
        assert_eq!(source, [0; 7]);
    }

    #[test]
    fn truncating_wipes_the_tail() {
        let mut secret = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        secret.truncate(99);
        assert_eq!(secret.len(), 7);
        secret.truncate(3);
        assert_eq!(secret.as_slice(), b"hun");
        assert_eq!(&secret.mapping.as_slice()[..7], b"hun\0\0\0\0");
    }

    #[test]
    fn debug_shows_only_the_length() {
        let secret = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        assert_eq!(format!("{secret:?}"), "SecretBytes(7 bytes)");
    }

    #[test]
    fn equality_compares_contents() {
        let make = |text: &[u8]| SecretBytes::copy_and_wipe(&mut text.to_vec()).unwrap();
        assert!(make(b"one") == make(b"one"));
        assert!(make(b"one") != make(b"two"));
        assert!(make(b"one") != make(b"ones"));
        assert!(make(b"").is_empty());
    }

    #[test]
    fn a_value_is_locked_as_long_as_it_lives() {
        in_own_process("bytes::tests::a_value_is_locked_as_long_as_it_lives", || {
            let before = vm_locked_kib();
            let secret = SecretBytes::zeroed(500_000).unwrap();
            assert!(vm_locked_kib() >= before + 488);
            assert!(smaps_flags(secret.as_slice().as_ptr() as usize).iter().any(|f| f == "lo"));
            drop(secret);
            assert_eq!(vm_locked_kib(), before);
        });
    }

    #[test]
    fn reading_takes_exactly_the_limit_and_refuses_one_more() {
        let limit = 512_000;
        let value: Vec<u8> = (0..limit).map(|i| (i % 251) as u8).collect();
        for length in [
            1,
            INITIAL_BUFFER_BYTES - 1,
            INITIAL_BUFFER_BYTES,
            INITIAL_BUFFER_BYTES + 1,
            8 * INITIAL_BUFFER_BYTES,
            limit,
        ] {
            let pipe = pipe_with(value[..length].to_vec());
            let secret = SecretBytes::read_from(pipe.as_fd(), limit).unwrap();
            assert!(secret.as_slice() == &value[..length], "{length}");
        }

        let pipe = pipe_with(vec![7; limit + 1]);
        let error = SecretBytes::read_from(pipe.as_fd(), limit).unwrap_err();
        assert_eq!(error.to_string(), "the value has 512001 bytes; the limit is 512000");
    }

    #[test]
    fn an_oversized_input_is_counted_to_its_end_within_bounds() {
        let pipe = pipe_with(vec![7; 3_000_000]);
        let error = SecretBytes::read_from(pipe.as_fd(), 1000).unwrap_err();
        assert!(matches!(error, ReadError::TooLarge { limit: 1000, size: 3_000_000 }), "{error}");

        let sparse = File::from(memfd_create("sparse", MemfdFlags::CLOEXEC).unwrap());
        sparse.set_len(3 << 30).unwrap();
        let error = SecretBytes::read_from(sparse.as_fd(), 1 << 20).unwrap_err();
        assert!(matches!(error, ReadError::TooLarge { size, .. } if size == 3 << 30), "{error}");

        let endless = File::open("/dev/zero").unwrap();
        let error = SecretBytes::read_from(endless.as_fd(), 1 << 20).unwrap_err();
        assert!(matches!(error, ReadError::FarTooLarge { .. }), "{error}");
    }

    #[test]
    fn empty_input_and_io_error_are_distinguished() {
        let nothing = File::open("/dev/null").unwrap();
        assert!(matches!(SecretBytes::read_from(nothing.as_fd(), 10), Err(ReadError::Empty)));
        let dir = File::open("/").unwrap();
        assert!(matches!(SecretBytes::read_from(dir.as_fd(), 10), Err(ReadError::Io(_))));
    }

    #[test]
    fn a_small_value_read_under_a_large_limit_holds_one_page() {
        in_own_process(
            "bytes::tests::a_small_value_read_under_a_large_limit_holds_one_page",
            || {
                let before = vm_locked_kib();
                let pipe = pipe_with(b"small".to_vec());
                let secret = SecretBytes::read_from(pipe.as_fd(), 512_000).unwrap();
                assert_eq!(secret.as_slice(), b"small");
                assert_eq!(vm_locked_kib() - before, crate::mapping::page_size() as u64 / 1024);
            },
        );
    }
}
