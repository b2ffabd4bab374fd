//! The FUSE connection to the kernel, with the node's mount.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

use super::upgrade::ReceivedFds;
use super::{SupervisorError, system_error};
use crate::kernel::mount::{AttachedMount, FuseControl, MountError, MountPoint, Superblock};
use crate::kernel::security_policy::{self, DEFAULT_CONTEXT};
use crate::memory::handles::HandleCounts;
use crate::memory::resend_counts::ResendCounts;
use crate::process::inheritance::{HANDLES, INIT, RESEND_COUNTS, memfd_with};

/// The name of the descriptor that has the mount point locked.
pub(super) const LOCK: &str = "lock";
/// The name of the `/dev/fuse` descriptor is this prefix and the connection's number. FUSE_INIT is
/// answered only once, and a mount never changes its options. So if a version needs another answer
/// or other options, change this prefix. The new version then mounts again.
pub(super) const DEVICE_PREFIX: &str = "fuse-1-";

/// A FUSE connection, with everything that is replaced together with it.
pub(super) struct FuseConnection {
    pub(super) device: OwnedFd,
    pub(super) init: OwnedFd,
    pub(super) resend_counts: ResendCounts,
    pub(super) handles: OwnedFd,
    mount: Mount,
    /// The same mount, for the workers.
    pub(super) shared_mount: OwnedFd,
    aborted: bool,
}

enum Mount {
    Detached(Superblock),
    Attached(AttachedMount),
    /// A placeholder while the mount is being attached.
    Gone,
}

impl FuseConnection {
    /// `label` is the SELinux context that an administrator has chosen.
    pub(super) fn create(at: &MountPoint, label: Option<&str>) -> Result<Self, SupervisorError> {
        let superblock = match label {
            _ if !security_policy::has_selinux() => Superblock::create(at, None)?,
            Some(label) => Superblock::create(at, Some(label))
                .map_err(|source| SupervisorError::Label { label: label.to_owned(), source })?,
            None => Superblock::create(at, Some(DEFAULT_CONTEXT)).or_else(|error| {
                tracing::warn!(
                    %error,
                    "cannot give the mount its SELinux label, so confined programs may be refused \
                     their files; choose a label with --selinux-context"
                );
                Superblock::create(at, None)
            })?,
        };
        let device = superblock.device().try_clone_to_owned();
        let mount = superblock.mount().try_clone_to_owned();
        Ok(Self {
            device: device.map_err(system_error("share the FUSE device"))?,
            init: memfd_with("keyhole-init", superblock.init())
                .map_err(system_error("save FUSE_INIT"))?,
            resend_counts: ResendCounts::create()
                .map_err(system_error("create the resend counters"))?,
            handles: HandleCounts::create()
                .map_err(system_error("create the file handle counters"))?,
            mount: Mount::Detached(superblock),
            shared_mount: mount.map_err(system_error("share the FUSE mount"))?,
            aborted: false,
        })
    }

    /// The connection and the mount point of the last supervisor, or else new ones.
    pub(super) fn open(
        inherited: &mut ReceivedFds,
        path: &Path,
        label: Option<&str>,
    ) -> Result<(MountPoint, Self), SupervisorError> {
        if let Some(lock) = inherited.take(LOCK) {
            if let Some(connection) = Self::inherit(inherited, path)? {
                return Ok((MountPoint::inherit(path.to_owned(), lock), connection));
            }
            // Closing it would not do, because systemd has a copy.
            flock(&lock, FlockOperation::Unlock)
                .map_err(|error| system_error("unlock the mount point")(error.into()))?;
        }
        let mount_point = MountPoint::claim(path)?;
        let connection = Self::create(&mount_point, label)?;
        Ok((mount_point, connection))
    }

    /// `None` if a descriptor is missing, or if the mount is not at `path`. In that case, it is removed.
    fn inherit(inherited: &mut ReceivedFds, path: &Path) -> Result<Option<Self>, SupervisorError> {
        let Some((number, device)) = inherited.take_numbered(DEVICE_PREFIX) else {
            return Ok(None);
        };
        let mut take = |name| inherited.take(name);
        let (Some(init), Some(resend_counts), Some(handles)) =
            (take(INIT), take(RESEND_COUNTS), take(HANDLES))
        else {
            return Ok(None);
        };
        let device_of_mount = device.try_clone().map_err(system_error("share the FUSE device"))?;
        let Some(mount) = AttachedMount::inherit(device_of_mount, number)? else { return Ok(None) };
        if mount.path() != path {
            mount.detach()?;
            return Ok(None);
        }
        let shared_mount = mount.mount().try_clone_to_owned();
        Ok(Some(Self {
            device,
            init,
            resend_counts: ResendCounts::from(resend_counts),
            handles,
            mount: Mount::Attached(mount),
            shared_mount: shared_mount.map_err(system_error("share the FUSE mount"))?,
            aborted: false,
        }))
    }

    /// The descriptors for the next supervisor, unless nobody can see the mount yet.
    pub(super) fn named_fds(&self) -> Option<[(String, BorrowedFd<'_>); 4]> {
        let Mount::Attached(mount) = &self.mount else { return None };
        Some([
            (format!("{DEVICE_PREFIX}{}", mount.connection()?), self.device.as_fd()),
            (INIT.to_owned(), self.init.as_fd()),
            (RESEND_COUNTS.to_owned(), self.resend_counts.as_fd()),
            (HANDLES.to_owned(), self.handles.as_fd()),
        ])
    }

    /// Attaches the mount. Returns false if it is attached already.
    pub(super) fn attach(&mut self, at: &MountPoint) -> Result<bool, MountError> {
        match std::mem::replace(&mut self.mount, Mount::Gone) {
            Mount::Detached(superblock) => {
                self.mount = Mount::Attached(superblock.attach(at)?);
                Ok(true)
            }
            other => {
                self.mount = other;
                Ok(false)
            }
        }
    }

    /// Checks that the machine's first process sees the mount. If it does not, no task does.
    pub(super) fn check_visible(&self) -> Result<(), MountError> {
        match &self.mount {
            Mount::Attached(mount) => mount.check_visible(),
            Mount::Detached(_) | Mount::Gone => Ok(()),
        }
    }

    pub(super) fn detach(&self) -> Result<(), MountError> {
        match &self.mount {
            Mount::Attached(mount) => mount.detach(),
            Mount::Detached(_) | Mount::Gone => Ok(()),
        }
    }

    /// Aborts the connection. All waiting callers get an error, and open files are lost.
    pub(super) fn abort(&mut self, control: &FuseControl) {
        let Mount::Attached(mount) = &self.mount else { return };
        let aborted = mount.connection().map(|connection| control.abort(connection));
        self.aborted = matches!(aborted, Some(Ok(())));
        tracing::error!(
            aborted = self.aborted,
            "the killed worker is blocked on its own mount: aborting the FUSE connection"
        );
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.aborted
    }

    /// The number of requests that wait for an answer, or 0 if this number is unknown.
    pub(super) fn waiting(&self, control: &FuseControl) -> u64 {
        let Mount::Attached(mount) = &self.mount else { return 0 };
        let waiting = mount.connection().map(|connection| control.waiting(connection));
        waiting.and_then(Result::ok).unwrap_or(0)
    }
}
