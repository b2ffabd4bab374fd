//! Passes descriptors and settings from the supervisor to a worker. Both sides are in this module,
//! so that they stay in step.
//!
//! A list, the manifest, says what each descriptor is for. The manifest is in a memfd, never in
//! argv or the environment. Invariant: a worker dies when its supervisor dies.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use keyhole_secmem::SecretFd;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::kernel::sys;
use crate::memory::handles::HandleCounts;
use crate::memory::resend_counts::ResendCounts;
use crate::process::report::Reporter;

/// The format of the manifest. This number goes up when a field changes its meaning. The worker
/// checks the number, because the supervisor may be another build.
const FORMAT: u32 = 4;
const MAX_MANIFEST: usize = 1 << 20;

// The names of the descriptors. Those that have no comment "only for workers" also go to the next
// supervisor, which may be of another version.
/// The FUSE connection to the kernel; only for workers.
pub(super) const DEVICE: &str = "device";
/// The node's mount, which is attached when the first worker serves; only for workers.
pub(super) const MOUNT: &str = "mount";
/// A memfd with the bytes of the `FUSE_INIT` request.
pub(super) const INIT: &str = "init";
/// A memfd with the counts of resent requests.
pub(super) const RESEND_COUNTS: &str = "attempts";
/// A memfd with the counts of open handles.
pub(super) const HANDLES: &str = "handles";
/// A memfd for the worker's sealed state.
pub(super) const STATE: &str = "state";
/// A memfd for sealed values.
pub(super) const VALUES: &str = "values";
/// A memfd with the journal of who has read what.
pub(super) const READERS: &str = "readers";
/// The secret memory with the key for the sealed state and the sealed values.
pub(super) const KEY: &str = "key";
/// The control socket.
pub(super) const CONTROL: &str = "control";
/// The socket that `keyhole-credentials.socket` gives to the node.
pub(super) const CREDENTIALS: &str = "credentials";
/// The node's own socket for credentials, if there is no such unit.
pub(super) const OWN_CREDENTIALS: &str = "own-credentials";
/// The socket that `keyhole-plugin.socket` gives to the node.
pub(super) const PLUGIN: &str = "plugin";
/// The node's own socket for container engines.
pub(super) const OWN_PLUGIN: &str = "own-plugin";
/// The pipe for reports to the supervisor; only for workers.
pub(super) const REPORT: &str = "report";
/// A pipe that closes when the supervisor dies; only for workers.
pub(super) const LIFE: &str = "life";

/// Why a worker cannot start with what it inherited.
#[derive(Debug, thiserror::Error)]
pub enum InheritanceError {
    #[error(
        "descriptor {fd} holds no manifest of a Keyhole supervisor ({source}): workers are started by \"keyhole node run\", not by hand"
    )]
    NoManifest { fd: RawFd, source: io::Error },
    #[error(
        "the supervisor uses handover format {found}, but this worker uses format {FORMAT}: \
         restart the node"
    )]
    Format { found: u32 },
    #[error("the supervisor (pid {supervisor}) is gone, so this worker is exiting")]
    Orphan { supervisor: u32 },
    #[error("the inherited descriptor '{what}' cannot be used: {source}")]
    Descriptor { what: &'static str, source: io::Error },
}

/// Descriptors for another process, each with its name.
pub(crate) type NamedFds<'a> = Vec<(String, BorrowedFd<'a>)>;

/// While this value exists, new child processes and programs inherit the descriptors. Call
/// [`InheritGuard::set`] only in a process without other threads. Another thread could start a
/// child process, which would then inherit everything.
#[derive(Debug)]
pub(super) struct InheritGuard<'a>(NamedFds<'a>);

impl<'a> InheritGuard<'a> {
    pub(super) fn set(descriptors: NamedFds<'a>) -> io::Result<Self> {
        let guard = Self(descriptors);
        for (_, fd) in &guard.0 {
            fcntl_setfd(fd, FdFlags::empty())?;
        }
        Ok(guard)
    }
}

impl Drop for InheritGuard<'_> {
    fn drop(&mut self) {
        for (name, fd) in &self.0 {
            if let Err(error) = fcntl_setfd(fd, FdFlags::CLOEXEC) {
                tracing::error!(%error, name, "later child processes may inherit this descriptor");
            }
        }
    }
}

/// The content of the manifest.
#[derive(Debug, Serialize, Deserialize)]
struct Manifest {
    format: u32,
    supervisor: u32,
    mount_point: PathBuf,
    descriptors: Vec<(String, RawFd)>,
    app: serde_json::Value,
}

/// The manifest and its descriptors. Until this value is dropped, every new child process inherits
/// them.
#[derive(Debug)]
pub(crate) struct OutgoingManifest<'a> {
    manifest: OwnedFd,
    _inheritable: InheritGuard<'a>,
}

impl<'a> OutgoingManifest<'a> {
    /// Writes the manifest, and makes the descriptors inheritable.
    pub(crate) fn prepare(
        descriptors: NamedFds<'a>,
        mount_point: PathBuf,
        app: serde_json::Value,
    ) -> io::Result<Self> {
        let numbers = descriptors.iter().map(|(name, fd)| (name.clone(), fd.as_raw_fd()));
        let manifest = Manifest {
            format: FORMAT,
            supervisor: std::process::id(),
            mount_point,
            descriptors: numbers.collect(),
            app,
        };
        let manifest = memfd_with("keyhole-manifest", &serde_json::to_vec(&manifest)?)?;
        fcntl_setfd(&manifest, FdFlags::empty())?;
        Ok(Self { manifest, _inheritable: InheritGuard::set(descriptors)? })
    }

    /// The descriptor number of the manifest, for the worker's command line.
    pub(crate) fn number(&self) -> RawFd {
        self.manifest.as_raw_fd()
    }
}

/// Creates a memfd with this content. The descriptor is closed on exec.
pub(crate) fn memfd_with(name: &str, content: &[u8]) -> io::Result<OwnedFd> {
    let memfd = rustix::fs::memfd_create(name, rustix::fs::MemfdFlags::CLOEXEC)?;
    let file = File::from(memfd);
    file.write_all_at(content, 0)?;
    Ok(file.into())
}

/// Everything that a worker starts with.
#[derive(Debug)]
pub struct WorkerInheritance {
    /// The FUSE connection to the kernel, for [`adopt`](crate::kernel::handover::adopt).
    pub device: OwnedFd,
    /// The node's mount, for the [`Mounter`](crate::serve::mounter::Mounter).
    pub mount: OwnedFd,
    /// The kernel's `FUSE_INIT` request, for [`adopt`](crate::kernel::handover::adopt).
    pub init: Vec<u8>,
    /// The counts of resent requests.
    pub resend_counts: ResendCounts,
    /// The counts of open handles.
    pub handles: HandleCounts,
    /// The memory for the sealed state. This memory outlives the worker. It is empty in the node's
    /// first worker.
    pub state: File,
    /// The memory for the sealed values. This memory outlives the worker.
    pub values: File,
    /// The memory for the journal of readers. This memory outlives the worker.
    pub readers: File,
    /// The key for the sealed state and the sealed values. The supervisor generates this key when
    /// the node starts.
    pub key: SecretFd,
    /// The control socket, which is already listening.
    pub listener: UnixListener,
    /// The socket for systemd units.
    pub credentials: UnixListener,
    /// The sockets for container engines. Normally there is one.
    pub plugins: Vec<UnixListener>,
    /// Sends reports to the supervisor.
    pub reporter: Reporter,
    /// The path where the filesystem is mounted or will be mounted. Never look up this path. The
    /// lookup would wait for this worker itself.
    pub mount_point: PathBuf,
    /// The settings of this worker.
    pub app: serde_json::Value,
}

impl WorkerInheritance {
    /// Takes over everything in the manifest. Also unblocks the signals that the supervisor had
    /// blocked. From now on, this process dies when the supervisor dies.
    ///
    /// Call this function once, before anything else and before other threads start. `manifest_fd`
    /// is the number from the command line.
    pub fn receive(manifest_fd: RawFd) -> Result<Self, InheritanceError> {
        let no_manifest = |source| InheritanceError::NoManifest { fd: manifest_fd, source };
        let bytes = sys::inherit_fd(manifest_fd).and_then(read_whole).map_err(no_manifest)?;
        let manifest: Manifest =
            serde_json::from_slice(&bytes).map_err(|error| no_manifest(error.into()))?;
        if manifest.format != FORMAT {
            return Err(InheritanceError::Format { found: manifest.format });
        }

        let named = |names: &'static [&'static str]| {
            manifest
                .descriptors
                .iter()
                .filter(|(name, _)| names.contains(&name.as_str()))
                .map(|(_, fd)| sys::inherit_fd(*fd).map_err(unusable(names[0])))
        };
        let take = |names: &'static [&'static str]| {
            named(names)
                .next()
                .unwrap_or_else(|| Err(unusable(names[0])(io::ErrorKind::NotFound.into())))
        };

        sys::unblock_signals().map_err(no_manifest)?;
        raise_descriptor_limit();
        die_with(manifest.supervisor, take(&[LIFE])?)?;

        let plugins = named(&[PLUGIN, OWN_PLUGIN]).map(|fd| fd.map(UnixListener::from));
        Ok(Self {
            readers: File::from(take(&[READERS])?),
            device: take(&[DEVICE])?,
            mount: take(&[MOUNT])?,
            init: read_whole(take(&[INIT])?).map_err(unusable(INIT))?,
            resend_counts: ResendCounts::from(take(&[RESEND_COUNTS])?),
            handles: HandleCounts::load(take(&[HANDLES])?).map_err(unusable(HANDLES))?,
            state: File::from(take(&[STATE])?),
            values: File::from(take(&[VALUES])?),
            key: SecretFd::adopt(take(&[KEY])?)
                .map_err(|error| unusable(KEY)(io::Error::other(error)))?,
            listener: UnixListener::from(take(&[CONTROL])?),
            credentials: UnixListener::from(take(&[CREDENTIALS, OWN_CREDENTIALS])?),
            plugins: plugins.collect::<Result<_, _>>()?,
            reporter: Reporter::from(take(&[REPORT])?),
            mount_point: manifest.mount_point,
            app: manifest.app,
        })
    }
}

fn unusable(what: &'static str) -> impl FnOnce(io::Error) -> InheritanceError {
    move |source| InheritanceError::Descriptor { what, source }
}

fn read_whole(fd: OwnedFd) -> io::Result<Vec<u8>> {
    let file = File::from(fd);
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if length == 0 || length > MAX_MANIFEST {
        return Err(io::Error::other(format!("it has {length} bytes")));
    }
    let mut bytes = vec![0; length];
    // An earlier worker may have moved the position of this descriptor, because all workers share
    // it. So always read from offset 0.
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Kills this process when the supervisor exits, by two mechanisms. The parent-death signal arrives
/// when the thread that started this process exits. The pipe closes when the whole supervisor is
/// gone.
fn die_with(supervisor: u32, life: OwnedFd) -> Result<(), InheritanceError> {
    let orphan = || InheritanceError::Orphan { supervisor };
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|_refused| orphan())?;
    // The supervisor may have died before this signal was requested. Then this process already has
    // another parent.
    let parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get());
    if parent.and_then(|pid| u32::try_from(pid).ok()) != Some(supervisor) {
        return Err(orphan());
    }
    std::thread::Builder::new()
        .name("life-line".to_owned())
        .spawn(move || die_when_closed(&life))
        .map_err(|source| InheritanceError::Descriptor { what: LIFE, source })?;
    Ok(())
}

fn die_when_closed(life: &OwnedFd) {
    let mut byte = [0];
    loop {
        match rustix::io::read(life, &mut byte) {
            Err(rustix::io::Errno::INTR) => continue,
            _ => kill_self(),
        }
    }
}

/// Raises the limit of open files to its maximum. Each connection needs a descriptor. Each caller
/// that is identified by a pidfd needs one too.
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

fn kill_self() -> ! {
    let _refused = rustix::process::kill_process(rustix::process::getpid(), Signal::KILL);
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use rustix::io::fcntl_getfd;

    use super::*;

    #[test]
    fn a_worker_started_by_hand_reports_the_missing_manifest() {
        let error = WorkerInheritance::receive(987_654).unwrap_err().to_string();
        assert!(error.contains("keyhole node run"), "{error}");
        let junk = memfd_with("junk", b"{}").unwrap();
        let number = std::os::fd::IntoRawFd::into_raw_fd(junk);
        let error = WorkerInheritance::receive(number).unwrap_err().to_string();
        assert!(error.contains("no manifest"), "{error}");
    }

    #[test]
    fn descriptors_are_inheritable_only_while_a_worker_is_started() {
        let fds: Vec<OwnedFd> = (0..3).map(|_| memfd_with("x", b"x").unwrap()).collect();
        let closes = |fd: &OwnedFd| fcntl_getfd(fd).unwrap().contains(FdFlags::CLOEXEC);
        let descriptors = fds.iter().map(|fd| ("x".to_owned(), fd.as_fd())).collect();
        let outgoing =
            OutgoingManifest::prepare(descriptors, "/m".into(), serde_json::Value::Null).unwrap();
        assert!(!fds.iter().any(closes));
        drop(outgoing);
        assert!(fds.iter().all(closes));
    }
}
