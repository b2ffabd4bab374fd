//! How the descriptors of a supervisor reach the next supervisor, which may be of another version.
//!
//! Either systemd keeps them in its descriptor store between two processes of the service. Or the
//! supervisor executes the new program in its own place. In both cases, the new program finds them
//! by name, through the variables of sd_listen_fds(3).
//!
//! If you change what is behind a descriptor, give it a new name. A newer program has to read the
//! state of the previous version, and `tests/fixtures/golden/node-state` has such a state.
//!
//! Invariant: the old program keeps running until a dry run of the new program has read the node's
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io};

use keyhole_secmem::SecretFd;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags};

use crate::kernel::processes;
use crate::kernel::sys;
use crate::memory::state_memfd;
use crate::process::inheritance::InheritGuard;

/// The last argument of a dry run. The program must then call [`check_inherited_state`], and do nothing else.
pub const DRY_RUN_FLAG: &str = "--trial";
/// The name of the connection to the keeper. It also stands in place of the supervisor's process
/// id, which the keeper cannot know before the start.
pub(in crate::process) const KEEPER: &str = "keeper";
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of the first descriptor in `LISTEN_FDNAMES`.
const LISTEN_FDS_START: RawFd = 3;

/// Descriptors that this process got from the last supervisor or from systemd, by name.
#[derive(Debug, Default)]
pub(super) struct ReceivedFds(BTreeMap<String, OwnedFd>);

impl ReceivedFds {
    /// Takes the descriptors that were meant for this process. Call this once, before this process
    /// opens any file.
    pub(super) fn receive() -> Self {
        if env::var_os("LISTEN_PID").is_some_and(|process| process == KEEPER) {
            return Self::meant_for(KEEPER);
        }
        Self::meant_for(&std::process::id().to_string())
    }

    fn meant_for(process: &str) -> Self {
        let variable = |name| env::var(name).unwrap_or_default();
        if variable("LISTEN_PID") != process {
            return Self::default();
        }
        let names = variable("LISTEN_FDNAMES");
        let named = names.split(':').zip(LISTEN_FDS_START..).filter(|(name, _)| !name.is_empty());
        Self(
            named
                .filter_map(|(name, fd)| Some((name.to_owned(), sys::inherit_fd(fd).ok()?)))
                .collect(),
        )
    }

    pub(super) fn names(&self) -> BTreeSet<String> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn take(&mut self, name: &str) -> Option<OwnedFd> {
        self.0.remove(name)
    }

    /// A descriptor whose name is `prefix` and a number.
    pub(super) fn take_numbered(&mut self, prefix: &str) -> Option<(u32, OwnedFd)> {
        let number = |name: &String| name.strip_prefix(prefix)?.parse().ok();
        let (name, number) = self.0.keys().find_map(|name| Some((name.clone(), number(name)?)))?;
        Some((number, self.take(&name)?))
    }
}

/// How this process was started. The next program is started in the same way.
#[derive(Debug)]
pub(in crate::process) struct StartCommand {
    program: PathBuf,
    arguments: Vec<OsString>,
    dir: PathBuf,
}

impl StartCommand {
    pub(in crate::process) fn current() -> io::Result<Self> {
        let dir = env::current_dir()?;
        let mut arguments = env::args_os();
        let first = arguments.next().map(PathBuf::from).unwrap_or_default();
        // The path that was typed may be a link, which an upgrade points to the new program. If it
        // was found through PATH, only the kernel knows the path.
        let program = match first.components().count() {
            0 | 1 => env::current_exe()?,
            _ => dir.join(first),
        };
        let program =
            if processes::is_process_link(&program) { env::current_exe()? } else { program };
        Ok(Self { program, arguments: arguments.collect(), dir })
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// Starts the program that is now at the same path, and lets it read the node's state. It is an
    /// error if it cannot continue the node.
    pub(super) fn dry_run(&self, fds: &[(String, BorrowedFd<'_>)]) -> io::Result<()> {
        let _inheritable = InheritGuard::set(fds.to_vec())?;
        let mut command = self.command(fds, "trial");
        let mut child =
            command.arg(DRY_RUN_FLAG).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        let pidfd = rustix::process::pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        let limit = Timespec { tv_sec: DRY_RUN_TIMEOUT.as_secs().cast_signed(), tv_nsec: 0 };
        if rustix::event::poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&limit))? == 0 {
            child.kill()?;
        }
        match child.wait()? {
            status if status.success() => Ok(()),
            status => Err(io::Error::other(format!(
                "{} cannot take over from the running node ({status}); the reason is above",
                self.program.display()
            ))),
        }
    }

    /// Executes the program that is now at the same path, in this process. Returns only if that
    /// fails.
    pub(super) fn execute(&self, fds: &[(String, BorrowedFd<'_>)]) -> io::Error {
        let _inheritable = match InheritGuard::set(fds.to_vec()) {
            Ok(inheritable) => inheritable,
            Err(error) => return error,
        };
        let error = self.command(fds, &std::process::id().to_string()).exec();
        let _unchanged = env::set_current_dir("/");
        error
    }

    pub(in crate::process) fn command(
        &self,
        fds: &[(String, BorrowedFd<'_>)],
        process: &str,
    ) -> Command {
        // A descriptor keeps its number. Numbers in between that mean nothing have no name.
        let named: BTreeMap<RawFd, &str> =
            fds.iter().map(|(name, fd)| (fd.as_raw_fd(), name.as_str())).collect();
        let last = named.keys().next_back().copied().unwrap_or(LISTEN_FDS_START);
        let names = (LISTEN_FDS_START..=last).map(|fd| named.get(&fd).copied().unwrap_or_default());
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).current_dir(&self.dir).env("LISTEN_PID", process);
        command.env("LISTEN_FDS", (last - LISTEN_FDS_START + 1).to_string());
        command.env("LISTEN_FDNAMES", names.collect::<Vec<_>>().join(":"));
        command
    }
}

/// The dry run: checks that this program can take over from the node that started it. Changes
/// nothing.
pub fn check_inherited_state() -> Result<(), String> {
    super::harden().map_err(|error| error.to_string())?;
    let mut inherited = ReceivedFds::meant_for("trial");
    let (Some(state), Some(key)) = (inherited.take("state"), inherited.take("key")) else {
        return Err("the new binary did not receive the state of the running node".to_owned());
    };
    let key = SecretFd::adopt(key).and_then(|key| key.map()).map_err(|error| error.to_string())?;
    state_memfd::check(&state.into(), key).map_err(|error| error.to_string())
}
