//! `SecretFd`: a key that outlives its process. The key is in secret memory (memfd_secret), which
//! even the kernel does not map. Kernels before 6.5 usually do not offer it. There, the key is in a
//! file on a ramfs that is mounted nowhere: such a file never reaches a disk or swap. An ordinary
//! memfd would stay out of swap only while a process has it mapped and locked.
//!
//! A supervisor creates this memory and passes the descriptor to other processes. A process that
//! has the descriptor maps the page when it needs the key.
//!
//! Invariant: after `create`, nothing writes to the page except [`SecretFd::erase`].
#![expect(unsafe_code, reason = "memfd_secret and mmap deal in raw descriptors and addresses")]

use std::fmt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::{self, NonNull};

use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use crate::mapping::page_size;
use crate::wipe::{ct_eq, memzero};

/// `SECRETMEM_MAGIC` of linux/magic.h: the type that `fstatfs` returns for a memfd_secret.
const SECRETMEM_MAGIC: libc::__fsword_t = 0x5345_434d;
/// `RAMFS_MAGIC` of linux/magic.h.
const RAMFS_MAGIC: libc::__fsword_t = 0x8584_58f6;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretFdError {
    #[error("descriptor {fd} is not one page of secret memory")]
    NotSecret { fd: RawFd },
    #[error("secret memory: {call}: {source}")]
    Io { call: &'static str, source: io::Error },
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(getrandom::Error),
}

/// One page of secret memory that begins with a 32 byte key.
///
/// The key exists until the last descriptor is closed and the last mapping is removed. The
/// descriptor is closed on exec, unless [`SecretFd::set_inheritable`] changes that.
#[derive(Debug)]
pub struct SecretFd {
    fd: OwnedFd,
    refusal: Option<SecretFdError>,
}

impl SecretFd {
    /// Creates a page with a new random key.
    pub fn create() -> Result<Self, SecretFdError> {
        Self::init_with(|key| getrandom::fill(key).map_err(SecretFdError::Random))
    }

    /// Creates a page with a key. `fill` writes the key directly into secret memory.
    pub fn init_with(
        fill: impl FnOnce(&mut [u8; 32]) -> Result<(), SecretFdError>,
    ) -> Result<Self, SecretFdError> {
        // The kernel may have no such memory, and a container or SELinux may refuse any use of it.
        let (secret, mut page) = match memfd_secret().and_then(Self::prepare) {
            Ok(prepared) => prepared,
            Err(refusal) => {
                let (secret, page) = Self::prepare(detached_ramfs_file()?)?;
                (Self { refusal: Some(refusal), ..secret }, page)
            }
        };
        fill(page.key_mut())?;
        Ok(secret)
    }

    /// Makes all calls that a later user of the descriptor needs.
    fn prepare(fd: OwnedFd) -> Result<(Self, Page), SecretFdError> {
        // SAFETY: ftruncate takes no pointers. A page's size fits an off_t.
        let sized = unsafe { libc::ftruncate(fd.as_raw_fd(), page_size() as libc::off_t) };
        check(sized, "ftruncate")?;
        let secret = Self::adopt(fd)?;
        let page = Page::map(secret.fd.as_fd(), libc::PROT_READ | libc::PROT_WRITE)?;
        Ok((secret, page))
    }

    /// Why this process has created the key on a ramfs, if it has.
    pub fn refusal(&self) -> Option<&SecretFdError> {
        self.refusal.as_ref()
    }

    /// Takes over a descriptor that another process created and passed on. From now on, the
    /// descriptor is closed on exec again.
    pub fn adopt(fd: OwnedFd) -> Result<Self, SecretFdError> {
        secret_fs_type(fd.as_fd())?;
        let secret = Self { fd, refusal: None };
        secret.set_inheritable(false)?;
        Ok(secret)
    }

    /// Sets whether programs that this process executes inherit the descriptor.
    pub fn set_inheritable(&self, inheritable: bool) -> Result<(), SecretFdError> {
        let flags = if inheritable { 0 } else { libc::FD_CLOEXEC };
        // SAFETY: F_SETFD takes no pointers.
        check(unsafe { libc::fcntl(self.fd.as_raw_fd(), libc::F_SETFD, flags) }, "fcntl(F_SETFD)")
    }

    /// Maps the key for reading.
    pub fn map(&self) -> Result<MappedKey, SecretFdError> {
        Ok(MappedKey { page: Page::map(self.fd.as_fd(), libc::PROT_READ)? })
    }

    /// Wipes the key if the kernel will not: it clears a memfd_secret on the last close, but not a
    /// ramfs file. Call this only when no process uses the key any more. The file cannot be adopted
    /// afterwards.
    pub fn erase(self) -> Result<(), SecretFdError> {
        if secret_fs_type(self.fd.as_fd())? == RAMFS_MAGIC {
            memzero(Page::map(self.fd.as_fd(), libc::PROT_READ | libc::PROT_WRITE)?.key_mut());
            // SAFETY: ftruncate takes no pointers, and nobody has the page mapped.
            check(unsafe { libc::ftruncate(self.fd.as_raw_fd(), 0) }, "ftruncate")?;
        }
        Ok(())
    }
}

impl AsFd for SecretFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for SecretFd {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl From<SecretFd> for OwnedFd {
    fn from(secret: SecretFd) -> Self {
        secret.fd
    }
}

/// The key of a [`SecretFd`], mapped only for reading. It is unmapped when this value is dropped.
/// Forked children do not have the mapping.
pub struct MappedKey {
    page: Page,
}

impl MappedKey {
    /// The key itself. A caller that copies the key has to wipe the copy.
    ///
    /// In a memfd_secret, a system call such as `write` cannot read this memory, and fails with
    /// EFAULT, so the key cannot be written to a descriptor.
    #[must_use]
    pub fn expose(&self) -> &[u8; 32] {
        self.page.key()
    }
}

impl PartialEq for MappedKey {
    fn eq(&self, other: &Self) -> bool {
        ct_eq(self.expose(), other.expose())
    }
}

impl Eq for MappedKey {}

impl fmt::Debug for MappedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MappedKey(..)")
    }
}

/// A mapping of one secret page.
struct Page {
    start: NonNull<u8>,
}

// SAFETY: the page is written only by `SecretFd::create`, before any other code can have mapped it,
// and by `SecretFd::erase`, after its last use.
unsafe impl Send for Page {}
// SAFETY: as above.
unsafe impl Sync for Page {}

impl Page {
    fn map(fd: BorrowedFd<'_>, prot: libc::c_int) -> Result<Self, SecretFdError> {
        // SAFETY: the kernel chooses the address, so the new mapping touches no memory in use.
        let start = unsafe {
            libc::mmap(ptr::null_mut(), page_size(), prot, libc::MAP_SHARED, fd.as_raw_fd(), 0)
        };
        let to_error = |call| SecretFdError::Io { call, source: io::Error::last_os_error() };
        if start == libc::MAP_FAILED {
            return Err(to_error("mmap"));
        }
        let start = NonNull::new(start.cast()).ok_or_else(|| to_error("mmap"))?;
        let page = Self { start };
        let advise = |advice| {
            // SAFETY: the range is the mapping just made, and the two advices below change no content.
            unsafe { libc::madvise(start.as_ptr().cast(), page_size(), advice) }
        };
        check(advise(libc::MADV_DONTFORK), "madvise(MADV_DONTFORK)")?;
        check(advise(libc::MADV_DONTDUMP), "madvise(MADV_DONTDUMP)")?;
        Ok(page)
    }

    fn key(&self) -> &[u8; 32] {
        // SAFETY: the page is mapped for reading while `self` lives, and holds 32 bytes at least.
        unsafe { self.start.cast().as_ref() }
    }

    /// Call this only for a page that is mapped with PROT_WRITE. Only `SecretFd::init_with` and
    /// `SecretFd::erase` have such a page.
    fn key_mut(&mut self) -> &mut [u8; 32] {
        // SAFETY: the caller has mapped the page for writing, and `&mut self` makes this the only
        // reference.
        unsafe { self.start.cast().as_mut() }
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // SAFETY: the range is exactly the mapping made in `map`; no reference outlives `self`.
        unsafe { libc::munmap(self.start.as_ptr().cast(), page_size()) };
    }
}

/// The filesystem type of `fd`, which has to be one page of secret memory.
fn secret_fs_type(fd: BorrowedFd<'_>) -> Result<libc::__fsword_t, SecretFdError> {
    // SAFETY: all-zero is a valid value of both structs, and both calls write within them.
    let (filesystem, file) = unsafe {
        let mut filesystem: libc::statfs = std::mem::zeroed();
        let mut file: libc::stat = std::mem::zeroed();
        check(libc::fstatfs(fd.as_raw_fd(), &raw mut filesystem), "fstatfs")?;
        check(libc::fstat(fd.as_raw_fd(), &raw mut file), "fstat")?;
        (filesystem, file)
    };
    let is_page = matches!(filesystem.f_type, SECRETMEM_MAGIC | RAMFS_MAGIC)
        && file.st_size == page_size() as libc::off_t;
    if is_page {
        Ok(filesystem.f_type)
    } else {
        Err(SecretFdError::NotSecret { fd: fd.as_raw_fd() })
    }
}

fn memfd_secret() -> Result<OwnedFd, SecretFdError> {
    // SAFETY: memfd_secret takes flags only.
    let fd = unsafe { libc::syscall(libc::SYS_memfd_secret, libc::O_CLOEXEC) };
    match RawFd::try_from(fd) {
        // SAFETY: the kernel just gave us this descriptor; nobody else owns it.
        Ok(fd) if fd >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(SecretFdError::Io { call: "memfd_secret", source: io::Error::last_os_error() }),
    }
}

/// Creates a file on a new, detached ramfs, which is destroyed with the file. Needs CAP_SYS_ADMIN.
fn detached_ramfs_file() -> Result<OwnedFd, SecretFdError> {
    create_on_ramfs().map_err(|error| SecretFdError::Io {
        call: "create a file on a ramfs",
        source: error.into(),
    })
}

fn create_on_ramfs() -> rustix::io::Result<OwnedFd> {
    let context = rustix::mount::fsopen("ramfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&context)?;
    let flags = FsMountFlags::FSMOUNT_CLOEXEC;
    let attributes = MountAttrFlags::empty();
    let root = rustix::mount::fsmount(&context, flags, attributes)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = rustix::fs::openat(&root, "key", flags, Mode::RUSR | Mode::WUSR)?;
    rustix::fs::unlinkat(&root, "key", AtFlags::empty())?;
    Ok(file)
}

fn check(result: libc::c_int, call: &'static str) -> Result<(), SecretFdError> {
    if result < 0 {
        return Err(SecretFdError::Io { call, source: io::Error::last_os_error() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::testing::{closes_on_exec, in_child_with, memory_at};

    #[test]
    fn every_map_of_one_descriptor_shows_one_random_key() {
        let one = SecretFd::create().unwrap();
        let other = SecretFd::create().unwrap();
        assert!(one.map().unwrap() == one.map().unwrap());
        assert!(one.map().unwrap() != other.map().unwrap());
        assert_ne!(one.map().unwrap().expose(), &[0; 32]);
        assert_eq!(format!("{:?}", one.map().unwrap()), "MappedKey(..)");
    }

    #[test]
    fn the_kernel_itself_cannot_read_the_key_in_a_memfd_secret() {
        let secret = SecretFd::create().unwrap();
        let hidden = secret_fs_type(secret.as_fd()).unwrap() == SECRETMEM_MAGIC;
        let key = secret.map().unwrap();
        assert_eq!(memory_at(key.expose().as_ptr() as usize, 32).is_empty(), hidden);
    }

    #[test]
    fn is_close_on_exec_unless_made_inheritable() {
        let secret = SecretFd::create().unwrap();
        assert!(closes_on_exec(secret.as_raw_fd()));
        secret.set_inheritable(true).unwrap();
        assert!(!closes_on_exec(secret.as_raw_fd()));
        let adopted = SecretFd::adopt(secret.into()).unwrap();
        assert!(closes_on_exec(adopted.as_raw_fd()));
    }

    #[test]
    fn a_program_maps_the_key_that_its_parent_made() {
        let name = "fd::tests::a_program_maps_the_key_that_its_parent_made";
        let secret = SecretFd::create().unwrap();
        secret.set_inheritable(true).unwrap();
        let sum = |key: &MappedKey| key.expose().iter().map(|b| u64::from(*b)).sum::<u64>();
        let expected = sum(&secret.map().unwrap());
        in_child_with(name, &secret.as_raw_fd().to_string(), |number| {
            // SAFETY: the parent left this descriptor open for us; nothing else here knows its
            // number.
            let inherited = unsafe { OwnedFd::from_raw_fd(number.parse().unwrap()) };
            let inherited = SecretFd::adopt(inherited).unwrap();
            assert!(closes_on_exec(inherited.as_raw_fd()));
            println!("sum {}", sum(&inherited.map().unwrap()));
        })
        .assert_prints(&format!("sum {expected}\n"));
    }

    #[test]
    fn another_kind_of_file_is_refused() {
        let file = File::open("/dev/null").unwrap();
        let number = file.as_raw_fd();
        let refused = SecretFd::adopt(file.into()).unwrap_err();
        assert!(matches!(refused, SecretFdError::NotSecret { fd } if fd == number), "{refused}");
    }

    #[test]
    #[ignore = "needs root"]
    fn without_memfd_secret_the_key_is_in_a_file_that_nobody_else_can_find() {
        let (secret, mut page) = SecretFd::prepare(detached_ramfs_file().unwrap()).unwrap();
        *page.key_mut() = [7; 32];
        drop(page);
        assert!(closes_on_exec(secret.as_raw_fd()));
        let link = std::fs::read_link(format!("/proc/self/fd/{}", secret.as_raw_fd())).unwrap();
        assert_eq!(link.to_str(), Some("/key (deleted)"));
        let adopted = SecretFd::adopt(secret.into()).unwrap();
        assert_eq!(adopted.map().unwrap().expose(), &[7; 32]);
        let stored = std::fs::File::from(adopted.as_fd().try_clone_to_owned().unwrap());
        adopted.erase().unwrap();
        assert_eq!(stored.metadata().unwrap().len(), 0);
        assert!(SecretFd::adopt(stored.into()).is_err());
    }
}
