//! Readiness notification and systemd's descriptor store. Without systemd, nothing here has an
//! effect.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::process::Command;

use sd_notify::NotifyState::{Custom, FdName, FdStore, FdStoreRemove, Ready};

use super::inherited_fds::FROM_SYSTEMD;

use crate::kernel::processes;

/// systemd must not watch the descriptors that it keeps. It would wake up at each request to the
/// FUSE device. So it also does not notice when one of them is dead.
const UNWATCHED: &str = "FDPOLL=0";

/// The names of the descriptors that systemd keeps when this process exits, and gives to the next
/// one, unless the service is stopped. The unit needs `FileDescriptorStoreMax=`.
#[derive(Debug, Default)]
pub(super) struct StoredFdNames(BTreeSet<String>);

impl StoredFdNames {
    /// `inherited` are the names of all descriptors that this process got.
    pub(super) fn new(inherited: BTreeSet<String>) -> Self {
        Self(inherited)
    }

    /// Makes systemd keep these descriptors, and no others.
    pub(super) fn replace(&mut self, fds: &[(String, BorrowedFd<'_>)]) {
        let stored = fds.iter().filter(|(name, _)| !FROM_SYSTEMD.contains(&name.as_str()));
        if let Err(error) = self.try_replace(stored) {
            tracing::warn!(
                %error,
                "cannot store file descriptors in systemd; the mount will not survive a restart \
                 of the node"
            );
        }
    }

    fn try_replace<'a>(
        &mut self,
        stored: impl Iterator<Item = &'a (String, BorrowedFd<'a>)>,
    ) -> io::Result<()> {
        let mut old = std::mem::take(&mut self.0);
        for (name, fd) in stored {
            sd_notify::notify(&[FdStoreRemove, FdName(name)])?;
            sd_notify::notify_with_fds(&[FdStore, FdName(name), Custom(UNWATCHED)], &[*fd])?;
            old.remove(name);
            self.0.insert(name.clone());
        }
        old.iter().try_for_each(|name| sd_notify::notify(&[FdStoreRemove, FdName(name)]))
    }
}

/// Tells systemd that the node has started. Then the units that are ordered after it start.
pub(super) fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[Ready]) {
        tracing::warn!(%error, "cannot notify systemd that the node is ready");
    }
}

/// Whether systemd is restarting this service rather than stopping it. The signal is the same for
/// both.
pub(super) fn is_restarting() -> bool {
    let Some(unit) = std::env::var_os("NOTIFY_SOCKET").and_then(|_| own_unit()) else {
        return false;
    };
    // Each line has the number of a job, the unit, the job's type and its state.
    let jobs = Command::new("systemctl").args(["list-jobs", "--no-legend", &unit]).output();
    match jobs {
        Ok(jobs) => String::from_utf8_lossy(&jobs.stdout)
            .lines()
            .any(|line| line.split_whitespace().any(|word| word == "restart")),
        Err(error) => {
            tracing::warn!(%error, "cannot ask systemd whether it is restarting the node");
            false
        }
    }
}

/// The systemd service of this process.
fn own_unit() -> Option<String> {
    let cgroups = processes::own_cgroups().ok()?;
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::"))?;
    path.rsplit('/').find(|name| name.ends_with(".service")).map(str::to_owned)
}
