//! Anonymous private mappings for secrets. They are locked, left out of core dumps, empty in forked
//! children, and wiped before they are freed.
//!
//! Invariant: a `LockedMapping` exists only if the kernel granted all of these properties.
//!
//! Setting up and unmapping a mapping costs ten system calls and an interrupt on every core, and
//! each value and derived key needs one. A few single-page mappings are therefore cached. They are
//! wiped, and stay locked.
#![expect(unsafe_code, reason = "mmap and its relatives deal in raw addresses")]

use std::io;
use std::ptr::{self, NonNull};
use std::slice;
use std::sync::OnceLock;

use parking_lot::{Mutex, MutexGuard};

use crate::wipe::memzero;

/// Why secret memory could not be allocated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    #[error("{len} bytes is more than can be mapped")]
    TooLong { len: usize },
    #[error("cannot set up {len} bytes of secret memory: {call}: {source}")]
    Map { len: usize, call: &'static str, source: io::Error },
    #[error(
        "cannot lock {len} bytes in memory: {source}; raise RLIMIT_MEMLOCK (`ulimit -l`, LimitMEMLOCK= in a unit)"
    )]
    Lock { len: usize, source: io::Error },
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(getrandom::Error),
}

/// Whether there are unreadable pages before and after the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guards {
    None,
    Both,
}

/// The number of cached mappings of each kind, with and without guard pages. A burst of requests
/// needs about one per core.
const MAX_CACHED: usize = 32;

/// The cached mappings: index 0 without guard pages, index 1 with them.
static CACHE: [Mutex<Vec<Pages>>; 2] = [Mutex::new(Vec::new()), Mutex::new(Vec::new())];

fn lock_cache(guards: Guards) -> MutexGuard<'static, Vec<Pages>> {
    match guards {
        Guards::None => CACHE[0].lock(),
        Guards::Both => CACHE[1].lock(),
    }
}

/// Secret memory, as described in the module header. It deliberately implements neither `Clone` nor
/// `Debug`.
pub(crate) struct LockedMapping {
    pages: Pages,
    guards: Guards,
}

/// The addresses of a mapping. When this value is dropped, the memory stays mapped.
struct Pages {
    base: NonNull<u8>,
    total: usize,
    data: NonNull<u8>,
    capacity: usize,
}

// SAFETY: the mapping is owned memory like a `Box<[u8]>`: `&self` only reads, `&mut self` writes.
unsafe impl Send for Pages {}
// SAFETY: as above.
unsafe impl Sync for Pages {}

impl LockedMapping {
    /// Maps at least `len` bytes, all zero. The size is rounded up to whole pages, and is at least
    /// one page.
    pub(crate) fn new(len: usize, guards: Guards) -> Result<Self, LockError> {
        let cached = if len <= page_size() { lock_cache(guards).pop() } else { None };
        let pages = match cached {
            Some(pages) => pages,
            None => Pages::map(len, guards)?,
        };
        Ok(Self { pages, guards })
    }

    /// The usable size, in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.pages.capacity
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        let Pages { data, capacity, .. } = self.pages;
        // SAFETY: `data` is valid for `capacity` bytes while `self` lives, and always initialised.
        unsafe { slice::from_raw_parts(data.as_ptr(), capacity) }
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        let Pages { data, capacity, .. } = self.pages;
        // SAFETY: as for `as_slice`, and `&mut self` makes this the only reference.
        unsafe { slice::from_raw_parts_mut(data.as_ptr(), capacity) }
    }
}

impl Drop for LockedMapping {
    fn drop(&mut self) {
        memzero(self.as_mut_slice());
        let Pages { base, total, data, capacity } = self.pages;
        let mut cache = lock_cache(self.guards);
        if capacity == page_size() && cache.len() < MAX_CACHED {
            cache.push(Pages { base, total, data, capacity });
            return;
        }
        drop(cache);
        // SAFETY: the range is exactly the mapping made in `map`, and no reference outlives `self`.
        // munmap also unlocks the pages. It can fail only if it would have to split a mapping when
        // the process already has vm.max_map_count of them. Then the wiped pages stay mapped.
        unsafe { libc::munmap(base.as_ptr().cast(), total) };
    }
}

impl Pages {
    fn map(len: usize, guards: Guards) -> Result<Self, LockError> {
        let page = page_size();
        let guard = if guards == Guards::Both { page } else { 0 };
        let capacity =
            len.max(1).checked_next_multiple_of(page).ok_or(LockError::TooLong { len })?;
        let total = capacity.checked_add(2 * guard).ok_or(LockError::TooLong { len })?;
        let base = map_anonymous(total)?;
        // SAFETY: `guard` is at most a page, and the mapping is at least a page longer than that.
        let data = unsafe { base.add(guard) };
        let pages = Self { base, total, data, capacity };
        pages.set_up(guard).inspect_err(|_| {
            // SAFETY: the range is exactly the mapping just made, and nothing refers to it.
            unsafe { libc::munmap(base.as_ptr().cast(), total) };
        })?;
        Ok(pages)
    }

    fn set_up(&self, guard: usize) -> Result<(), LockError> {
        if guard > 0 {
            self.protect(self.base, guard)?;
            // SAFETY: `total` = guard + capacity + guard.
            self.protect(unsafe { self.data.add(self.capacity) }, guard)?;
        }
        #[cfg(target_os = "linux")]
        self.advise(libc::MADV_DONTDUMP, "madvise(MADV_DONTDUMP)")?;
        #[cfg(target_os = "linux")]
        self.advise(libc::MADV_WIPEONFORK, "madvise(MADV_WIPEONFORK)")?;
        self.lock()
    }

    fn protect(&self, at: NonNull<u8>, len: usize) -> Result<(), LockError> {
        // SAFETY: the range lies within this mapping, and nothing refers to it yet.
        match unsafe { libc::mprotect(at.as_ptr().cast(), len, libc::PROT_NONE) } {
            0 => Ok(()),
            _ => Err(self.map_error("mprotect")),
        }
    }

    #[cfg(target_os = "linux")]
    fn advise(&self, advice: libc::c_int, call: &'static str) -> Result<(), LockError> {
        // SAFETY: the range is exactly this mapping's data.
        match unsafe { libc::madvise(self.data.as_ptr().cast(), self.capacity, advice) } {
            0 => Ok(()),
            _ => Err(self.map_error(call)),
        }
    }

    fn lock(&self) -> Result<(), LockError> {
        // SAFETY: the range is exactly this mapping's data.
        if unsafe { memsec::mlock(self.data.as_ptr(), self.capacity) } {
            Ok(())
        } else {
            Err(LockError::Lock { len: self.capacity, source: io::Error::last_os_error() })
        }
    }

    fn map_error(&self, call: &'static str) -> LockError {
        LockError::Map { len: self.total, call, source: io::Error::last_os_error() }
    }
}

fn map_anonymous(len: usize) -> Result<NonNull<u8>, LockError> {
    // SAFETY: the kernel chooses the address, so the new mapping touches no memory in use.
    let base = unsafe {
        libc::mmap(
            ptr::null_mut(),
            len,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    let to_error = || LockError::Map { len, call: "mmap", source: io::Error::last_os_error() };
    if base == libc::MAP_FAILED {
        return Err(to_error());
    }
    NonNull::new(base.cast()).ok_or_else(to_error)
}

/// The size of a memory page, in bytes.
pub(crate) fn page_size() -> usize {
    static PAGE: OnceLock<usize> = OnceLock::new();
    *PAGE.get_or_init(|| {
        // SAFETY: sysconf has no preconditions.
        let size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        usize::try_from(size).ok().filter(|size| size.is_power_of_two()).unwrap_or(4096)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{in_child, in_own_process, memory_at, smaps_flags, vm_locked_kib};

    #[test]
    fn pages_are_locked_and_left_out_of_dumps_and_forks() {
        in_own_process("mapping::tests::pages_are_locked_and_left_out_of_dumps_and_forks", || {
            let before = vm_locked_kib();
            let mapping = LockedMapping::new(1 << 20, Guards::None).unwrap();
            assert!(vm_locked_kib() >= before + 1024);
            let flags = smaps_flags(mapping.as_slice().as_ptr() as usize);
            for flag in ["lo", "dd", "wf"] {
                assert!(flags.iter().any(|f| f == flag), "{flag} is missing in {flags:?}");
            }
        });
    }

    #[test]
    fn guard_pages_stand_on_both_sides() {
        let mapping = LockedMapping::new(32, Guards::Both).unwrap();
        let start = mapping.as_slice().as_ptr() as usize;
        let end = mapping.capacity();
        for beyond in [start - 1, start + end] {
            let flags = smaps_flags(beyond);
            let open = flags.iter().any(|f| f == "rd" || f == "wr");
            assert!(!open, "{flags:?}");
        }
    }

    #[test]
    fn a_forked_child_sees_zeros() {
        let mut mapping = LockedMapping::new(100, Guards::None).unwrap();
        mapping.as_mut_slice().fill(0x5a);
        // SAFETY: the child only reads memory and leaves through _exit.
        let child = unsafe { libc::fork() };
        if child == 0 {
            let wiped = mapping.as_slice().iter().all(|b| *b == 0);
            // SAFETY: _exit has no preconditions.
            unsafe { libc::_exit(if wiped { 0 } else { 1 }) };
        }
        let mut status = 0;
        // SAFETY: `child` is our own child and `status` a valid place.
        assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
        assert_eq!(status, 0, "the child read the parent's bytes");
        assert!(mapping.as_slice().iter().all(|b| *b == 0x5a));
    }

    #[test]
    fn dropping_unmaps() {
        let mapping = LockedMapping::new(page_size() + 1, Guards::Both).unwrap();
        let address = mapping.as_slice().as_ptr() as usize;
        assert!(!memory_at(address, 1).is_empty());
        drop(mapping);
        assert!(memory_at(address, 1).is_empty());
    }

    #[test]
    fn cached_page_is_wiped_and_stays_locked() {
        in_own_process("mapping::tests::cached_page_is_wiped_and_stays_locked", || {
            for guards in [Guards::None, Guards::Both] {
                let mut mapping = LockedMapping::new(100, guards).unwrap();
                let address = mapping.as_slice().as_ptr() as usize;
                mapping.as_mut_slice().fill(0x5a);
                drop(mapping);
                let cached = memory_at(address, page_size());
                assert!(cached.len() == page_size() && cached.iter().all(|b| *b == 0));
                let flags = smaps_flags(address);
                assert!(["lo", "dd", "wf"].iter().all(|flag| flags.iter().any(|f| f == flag)));
                let next = LockedMapping::new(page_size(), guards).unwrap();
                assert_eq!(next.as_slice().as_ptr() as usize, address);
                let other = LockedMapping::new(1, guards).unwrap();
                assert_ne!(
                    other.as_slice().as_ptr(),
                    next.as_slice().as_ptr(),
                    "it is one holder's"
                );
            }
        });
    }

    #[test]
    fn page_cache_is_bounded() {
        in_own_process("mapping::tests::page_cache_is_bounded", || {
            let before = vm_locked_kib();
            let kib = |pages: usize| (pages * page_size() / 1024) as u64;
            let many: Vec<_> = (0..1000).map(|_| LockedMapping::new(1, Guards::None)).collect();
            assert!(vm_locked_kib() >= before + kib(1000));
            drop(many);
            assert!(vm_locked_kib() <= before + kib(MAX_CACHED));
        });
    }

    #[test]
    fn a_refused_lock_is_an_error_that_says_what_to_raise() {
        let name = "mapping::tests::a_refused_lock_is_an_error_that_says_what_to_raise";
        in_child(name, |_| {
            let none = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
            // SAFETY: `none` is a valid limit, and the calls change only this child process.
            unsafe {
                assert_eq!(libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const none), 0);
                // The limit does not apply to root.
                if libc::geteuid() == 0 {
                    assert_eq!(libc::setgid(65534), 0);
                    assert_eq!(libc::setuid(65534), 0);
                }
            }
            let error = LockedMapping::new(100, Guards::None).err().unwrap().to_string();
            assert!(error.contains("RLIMIT_MEMLOCK"), "{error}");
            println!("child is done");
        })
        .assert_prints("child is done");
    }

    #[test]
    fn an_impossible_length_is_refused() {
        assert!(matches!(
            LockedMapping::new(usize::MAX, Guards::None),
            Err(LockError::TooLong { .. })
        ));
        assert!(matches!(
            LockedMapping::new(usize::MAX / 2, Guards::None),
            Err(LockError::Map { .. })
        ));
    }
}
