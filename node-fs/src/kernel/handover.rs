//! Takes over a live FUSE connection from a worker that is gone.
//!
//! The library fuser expects a FUSE_INIT request at the beginning of every session. But the kernel
//! sends this request only once. So a new worker does this:
//!
//! 1. It sends the FUSE_INIT request to fuser over a socket pair. The supervisor has kept this
//!    request.
//! 2. It writes fuser's reply to the kernel. The kernel accepts this reply only from the first
//!    worker. Later workers get the error ENOENT.
//! 3. In fuser's session, it replaces the socket by the connection to the kernel.
//! 4. It asks the kernel to send some requests again (FUSE_NOTIFY_RESEND). These are the requests
//!    that the last worker had taken and not answered.
//!
//! Kernels before Linux 6.9 cannot send a request again. There, each worker serves on a descriptor
//! of its own (FUSE_DEV_IOC_CLONE). When the worker dies, the kernel closes this descriptor. Then
//! the requests that were taken from it fail, and all others wait for the next worker. On the
//! shared descriptor, which the supervisor keeps open, their callers would wait forever.
//!
//! Invariant: no caller waits for a dead worker. From Linux 6.9 on, a request is lost only if the
//! supervisor dies. If a request kills workers, [`ResendCounts`](crate::memory::resend_counts) and
//! the supervisor's pauses limit the damage.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use fuser::{
    Config, Filesystem, InitFlags, KernelConfig, MountOption, Notifier, Session, SessionACL,
};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use crate::kernel::sys;

/// `FUSE_NOTIFY_RESEND` (linux/fuse.h, since Linux 6.9).
const NOTIFY_RESEND: i32 = 7;

/// An answer with this bit in `unique` is for the interrupt of that request (`FUSE_INT_REQ_BIT`).
const INTERRUPT: u64 = 1;

/// Why a connection could not be taken over, or why it ended.
#[derive(Debug, thiserror::Error)]
#[error("FUSE connection: cannot {doing}: {source}")]
pub struct HandoverError {
    doing: &'static str,
    source: io::Error,
}

impl HandoverError {
    fn at<E: Into<io::Error>>(doing: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self { doing, source: source.into() }
    }
}

/// A session of fuser on the connection to the kernel. The session has not read any request yet.
#[derive(Debug)]
pub struct FuseSession<F: Filesystem> {
    session: Session<F>,
    resends: bool,
}

/// Chooses the features of the connection. The kernel uses only the first worker's choice, and that
/// worker may be of another release. So no release may change how requests are encoded.
pub fn request_features(config: &mut KernelConfig) {
    // fuser asks for these by default, but did not in the workers of 0.6.
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT | InitFlags::FUSE_ASYNC_DIO);
    // Without FUSE_PARALLEL_DIROPS, one blocked LOOKUP would block all other lookups in the
    // root directory. FUSE_NO_EXPORT_SUPPORT prevents access to inodes by file handle (S41).
    // FUSE_ALLOW_IDMAP is for containers in user namespaces. All are optional, because older
    // kernels lack them.
    for wanted in [
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_NO_EXPORT_SUPPORT,
        InitFlags::FUSE_ALLOW_IDMAP,
    ] {
        if config.add_capabilities(wanted).is_err() {
            tracing::info!(?wanted, "this kernel does not support a FUSE feature");
        }
    }
}

/// Takes over the connection `device`, whose `FUSE_INIT` request was `init`. The filesystem's `init`
/// must call [`request_features`].
pub fn adopt<F: Filesystem>(
    filesystem: F,
    device: OwnedFd,
    init: &[u8],
    threads: usize,
) -> Result<FuseSession<F>, HandoverError> {
    let (ours, theirs) = rustix::net::socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )
    .map_err(HandoverError::at("create the handshake sockets"))?;
    rustix::net::send(&ours, init, SendFlags::empty())
        .map_err(HandoverError::at("pass FUSE_INIT to the session"))?;

    let mut config = Config::default();
    config.acl = SessionACL::All;
    // The supervisor has mounted with this option. Unless it is named here, fuser refuses idmapped mounts.
    config.mount_options = vec![MountOption::DefaultPermissions];
    config.n_threads = Some(threads);
    let session = Session::from_fd(filesystem, theirs, SessionACL::All, config)
        .map_err(HandoverError::at("start the session"))?;

    let mut reply = [0_u8; 4096];
    let (length, _) = rustix::net::recv(&ours, &mut reply, RecvFlags::DONTWAIT)
        .map_err(HandoverError::at("read the session's reply to FUSE_INIT"))?;
    answer_init(device.as_fd(), reply.get(..length).unwrap_or_default())
        .map_err(HandoverError::at("answer FUSE_INIT"))?;
    sys::replace_fd(device.as_fd(), session.as_fd())
        .map_err(HandoverError::at("attach the connection to the session"))?;
    let resends = request_resend(device.as_fd())
        .map_err(HandoverError::at("ask the kernel to resend requests"))?;
    if !resends {
        clone_device(device.as_fd())
            .and_then(|own| sys::replace_fd(own.as_fd(), session.as_fd()))
            .map_err(HandoverError::at("reopen the connection"))?;
    }
    Ok(FuseSession { session, resends })
}

impl<F: Filesystem> FuseSession<F> {
    /// The notifier, which tells the kernel what has changed. Never use it on a thread that answers
    /// the kernel. The kernel first waits for the reads that are being served. So the thread would
    /// wait for itself.
    pub fn notifier(&self) -> Notifier {
        self.session.notifier()
    }

    /// Whether the kernel sends again the requests that the last worker left unanswered. Kernels
    /// before Linux 6.9 do not. There, these requests fail.
    pub fn resends(&self) -> bool {
        self.resends
    }

    /// Serves requests until the connection ends. While the supervisor lives, the connection ends
    /// only if somebody aborts it.
    pub fn run(self) -> Result<(), HandoverError> {
        self.session.run().map_err(HandoverError::at("serve requests"))
    }
}

/// Clones the connection's descriptor. Requests that were read from the clone fail when it is
/// closed.
fn clone_device(device: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let clone = File::options().read(true).write(true).open("/dev/fuse")?;
    sys::clone_fuse_device(device, &clone)?;
    Ok(clone.into())
}

/// Answers FUSE_INIT. The error `ENOENT` means that an earlier worker has already answered it.
///
/// Before that, refuses all FUSE_INTERRUPT requests. Nothing here takes long, so there is nothing
/// to interrupt, and errors in this rarely used part of the kernel cannot hurt. The kernel accepts
/// the refusal for any request that has no answer yet. While this is FUSE_INIT, there is no other
/// request.
fn answer_init(device: BorrowedFd<'_>, reply: &[u8]) -> rustix::io::Result<()> {
    let unique = reply.get(8..16).and_then(|unique| unique.try_into().ok());
    let interrupt = u64::from_ne_bytes(unique.unwrap_or_default()) | INTERRUPT;
    let refusal = header(-libc::ENOSYS, interrupt);
    for answer in [refusal.as_slice(), reply] {
        match rustix::io::write(device, answer) {
            Ok(_) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// A `struct fuse_out_header { len: u32, error: i32, unique: u64 }` without anything after it.
fn header(error: i32, unique: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&16_u32.to_ne_bytes());
    bytes[4..8].copy_from_slice(&error.to_ne_bytes());
    bytes[8..].copy_from_slice(&unique.to_ne_bytes());
    bytes
}

fn request_resend(device: BorrowedFd<'_>) -> rustix::io::Result<bool> {
    // In a notification, `unique` is 0.
    match rustix::io::write(device, &header(NOTIFY_RESEND, 0)) {
        Ok(_) => Ok(true),
        Err(Errno::INVAL) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Child, Command, Stdio};

    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fd::AsRawFd;

    use super::*;
    use crate::kernel::mount::Superblock;

    struct Nothing;

    impl Filesystem for Nothing {
        fn init(&mut self, _: &fuser::Request, config: &mut KernelConfig) -> io::Result<()> {
            request_features(config);
            Ok(())
        }
    }

    #[test]
    fn the_features_are_those_of_earlier_releases() {
        // A `fuse_in_header` for FUSE_INIT, and a `fuse_init_in` of version 7.44 that offers everything.
        let mut init = [0_u32; 26];
        init[..3].copy_from_slice(&[104, 26, 2]);
        init[10..15].copy_from_slice(&[7, 44, 4096, u32::MAX, u32::MAX]);
        let (kernel, device) = std::os::unix::net::UnixDatagram::pair().unwrap();
        adopt(Nothing, device.into(), init.map(u32::to_ne_bytes).as_flattened(), 1).unwrap();

        let mut reply = [0; 80];
        while kernel.recv(&mut reply).unwrap() < reply.len() {}
        let word = |at: usize| u64::from(u32::from_ne_bytes(reply[at..][..4].try_into().unwrap()));
        let expected = InitFlags::FUSE_ASYNC_READ
            | InitFlags::FUSE_BIG_WRITES
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_MAX_PAGES
            | InitFlags::FUSE_INIT_EXT
            | InitFlags::FUSE_NO_EXPORT_SUPPORT
            | InitFlags::FUSE_ALLOW_IDMAP;
        assert_eq!(InitFlags::from_bits_retain(word(28) | word(48) << 32), expected);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_sends_no_interrupts() {
        let superblock = adopted();
        let device = superblock.device();
        let mut caller = caller(&superblock);
        let unique = take_request(device);
        // Without the refusal, the kernel now says that the caller does not wait any more.
        caller.kill().unwrap();
        let mut fds = [PollFd::new(&device, PollFlags::IN)];
        let soon = Timespec { tv_sec: 0, tv_nsec: 300_000_000 };
        assert_eq!(poll(&mut fds, Some(&soon)), Ok(0));
        // The caller exits when its request is answered.
        rustix::io::write(device, &header(-libc::ENOENT, unique)).unwrap();
        caller.wait().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn closing_a_cloned_device_fails_only_the_requests_read_from_it() {
        let superblock = adopted();
        let own = || clone_device(superblock.device()).unwrap();
        let dead = own();
        let mut lost = caller(&superblock);
        take_request(dead.as_fd());
        drop(dead);
        let message = |caller: &mut Child| {
            let mut text = String::new();
            caller.stderr.take().unwrap().read_to_string(&mut text).unwrap();
            text
        };
        assert!(message(&mut lost).contains("Software caused connection abort"));
        let mut waiting = caller(&superblock);
        let next = own();
        let unique = take_request(next.as_fd());
        rustix::io::write(&next, &header(-libc::ENOENT, unique)).unwrap();
        assert!(message(&mut waiting).contains("No such file"));
        for mut caller in [lost, waiting] {
            caller.wait().unwrap();
        }
    }

    /// A filesystem whose FUSE_INIT is answered, and which nobody serves.
    fn adopted() -> Superblock {
        let dir = tempfile::tempdir().unwrap();
        let point = crate::kernel::mount::MountPoint::claim(&dir.path().join("m")).unwrap();
        let superblock = Superblock::create(&point, None).unwrap();
        let device = superblock.device().try_clone_to_owned().unwrap();
        adopt(Nothing, device, superblock.init(), 1).unwrap();
        superblock
    }

    /// A process that looks up a name in the filesystem.
    fn caller(superblock: &Superblock) -> Child {
        let mount = superblock.mount().as_raw_fd();
        let path = format!("/proc/{}/fd/{mount}/name", std::process::id());
        let mut caller = Command::new("stat");
        caller.env("LC_ALL", "C").arg(path).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Waits for a request and returns its number.
    fn take_request(device: BorrowedFd<'_>) -> u64 {
        // There has to be room for the longest request of any filesystem.
        let mut request = vec![0; 32 << 20];
        rustix::io::read(device, &mut request).unwrap();
        u64::from_ne_bytes(request[8..16].try_into().unwrap())
    }
}
