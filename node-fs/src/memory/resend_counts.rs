//! Counts how often the kernel has resent a request because its worker died.
//!
//! After a worker's death, the kernel resends the unanswered requests (`FUSE_NOTIFY_RESEND`), with
//! bit 63 set in their ids. A request that kills every worker would be resent forever, so it gets
//! `EIO` after [`MAX_RESENDS`] resends. The counts are in a memfd that outlives the workers.
//! Invariant: a resent request is counted before it is served again. Other requests are not
//! counted, so they are not slowed down.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;

/// `FUSE_UNIQUE_RESEND` (linux/fuse.h).
const RESENT: u64 = 1 << 63;
/// If the kernel has sent a request again this many times, the answer is `EIO`.
pub const MAX_RESENDS: u64 = 5;
/// The number of requests whose counts are kept. The count of a further request overwrites the
/// oldest count. This is enough, because far fewer requests wait for an answer at the same time.
const ENTRIES: usize = 256;
const ENTRY_LEN: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResendVerdict {
    Serve,
    /// Too many workers have died while they were serving this request. Answer `EIO`, and do
    /// nothing else for this request.
    GiveUp,
}

/// The counts of repeated requests, shared with earlier and later workers.
#[derive(Debug)]
pub struct ResendCounts {
    file: File,
    /// Locked while a thread changes a count, because this worker has several threads. Two workers
    /// never run at the same time, so one lock in each worker is enough.
    writing: Mutex<()>,
}

impl ResendCounts {
    /// Creates an empty table of counts in a new memfd.
    pub fn create() -> io::Result<Self> {
        let flags = rustix::fs::MemfdFlags::CLOEXEC;
        let file = File::from(rustix::fs::memfd_create("keyhole-attempts", flags)?);
        file.set_len((ENTRIES * ENTRY_LEN + 8) as u64)?;
        Ok(Self::from(OwnedFd::from(file)))
    }

    /// Decides whether to serve a request. `unique` is the number of the request, as the kernel
    /// sent it.
    pub fn check(&self, unique: u64) -> ResendVerdict {
        if unique & RESENT == 0 {
            return ResendVerdict::Serve;
        }
        // If the request cannot be counted, serve it anyway. If it kills one worker after the
        // other, the supervisor's pauses between workers still limit the damage.
        match self.count(unique & !RESENT) {
            Ok(resends) if resends >= MAX_RESENDS => ResendVerdict::GiveUp,
            Ok(_) => ResendVerdict::Serve,
            Err(error) => {
                tracing::warn!(%error, "cannot count a resent request");
                ResendVerdict::Serve
            }
        }
    }

    /// Resets a request's count, because it is waiting for files and has not killed a worker.
    pub fn forget(&self, unique: u64) {
        let _writing = self.writing.lock();
        if unique & RESENT != 0
            && let Some(index) = (0..ENTRIES).find(|index| {
                self.read(index * ENTRY_LEN).is_ok_and(|other| other == unique & !RESENT)
            })
            && let Err(error) = self.write(index * ENTRY_LEN + 8, 0)
        {
            tracing::warn!(%error, "cannot change the count of a resent request");
        }
    }

    fn count(&self, unique: u64) -> io::Result<u64> {
        let _writing = self.writing.lock();
        for index in 0..ENTRIES {
            if self.read(index * ENTRY_LEN)? == unique {
                let resends = self.read(index * ENTRY_LEN + 8)? + 1;
                self.write(index * ENTRY_LEN + 8, resends)?;
                return Ok(resends);
            }
        }
        let cursor = ENTRIES * ENTRY_LEN;
        let next = self.read(cursor)?;
        let index = usize::try_from(next % ENTRIES as u64).unwrap_or_default();
        self.write(index * ENTRY_LEN + 8, 1)?;
        self.write(index * ENTRY_LEN, unique)?;
        self.write(cursor, next + 1)?;
        Ok(1)
    }

    fn read(&self, offset: usize) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, offset as u64)?;
        Ok(u64::from_ne_bytes(bytes))
    }

    fn write(&self, offset: usize, value: u64) -> io::Result<()> {
        self.file.write_all_at(&value.to_ne_bytes(), offset as u64)
    }
}

impl From<OwnedFd> for ResendCounts {
    fn from(fd: OwnedFd) -> Self {
        Self { file: File::from(fd), writing: Mutex::new(()) }
    }
}

impl AsFd for ResendCounts {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_fails_after_five_resends() {
        let supervisor = ResendCounts::create().unwrap();
        let worker = || ResendCounts::from(supervisor.as_fd().try_clone_to_owned().unwrap());
        assert_eq!(worker().check(42), ResendVerdict::Serve);
        for _ in 1..MAX_RESENDS {
            assert_eq!(worker().check(42 | RESENT), ResendVerdict::Serve);
            assert_eq!(worker().check(43), ResendVerdict::Serve);
        }
        assert_eq!(worker().check(42 | RESENT), ResendVerdict::GiveUp);
        assert_eq!(worker().check(44 | RESENT), ResendVerdict::Serve);
    }

    #[test]
    fn a_request_that_waits_for_files_is_never_given_up() {
        let counts = ResendCounts::create().unwrap();
        for _ in 0..3 * MAX_RESENDS {
            assert_eq!(counts.check(42 | RESENT), ResendVerdict::Serve);
            counts.forget(42 | RESENT);
        }
    }

    #[test]
    fn the_oldest_counts_are_overwritten() {
        let counts = ResendCounts::create().unwrap();
        for unique in 0..3 * ENTRIES as u64 {
            assert_eq!(counts.count(unique + 1).unwrap(), 1);
        }
        assert_eq!(counts.count(3 * ENTRIES as u64).unwrap(), 2);
        assert_eq!(counts.count(1).unwrap(), 1);
    }

    #[test]
    fn a_broken_table_lets_requests_through() {
        let counts = ResendCounts::from(OwnedFd::from(File::open("/dev/null").unwrap()));
        assert_eq!(counts.check(RESENT | 1), ResendVerdict::Serve);
    }
}
