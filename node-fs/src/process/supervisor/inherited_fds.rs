//! What a worker inherits, except the FUSE connection. When the connection is replaced, everything
//! here stays the same.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::{Duration, Instant};

use keyhole_secmem::SecretFd;
use keyhole_wire::private_socket::ListenerError;

use super::listener::ControlListener;
use super::upgrade::ReceivedFds;
use super::{SupervisorError, system_error};
use crate::process::inheritance::{
    CONTROL, CREDENTIALS, KEY, NamedFds, OWN_CREDENTIALS, OWN_PLUGIN, PLUGIN, READERS, STATE,
    VALUES, memfd_with,
};

/// The descriptors that systemd gives to each process of the node, so that it need not store them.
pub(super) const FROM_SYSTEMD: [&str; 2] = [CREDENTIALS, PLUGIN];

/// How long the worker of a killed supervisor may take to exit.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct InheritedFds {
    pub(super) state: OwnedFd,
    pub(super) values: OwnedFd,
    pub(super) readers: OwnedFd,
    pub(super) key: SecretFd,
    pub(super) listener: ControlListener,
    pub(super) credentials: HeldSocket,
    /// The sockets for container engines.
    pub(super) plugins: Vec<HeldSocket>,
    pub(super) life: OwnedFd,
    /// Never written to. The pipe closes when the supervisor exits, which the worker notices.
    _life_write: OwnedFd,
}

/// A socket that a systemd unit can hold for the node.
pub(super) enum HeldSocket {
    /// systemd made it, and removes it.
    FromSystemd(OwnedFd),
    Own(ControlListener),
}

impl AsFd for HeldSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::FromSystemd(fd) => fd.as_fd(),
            Self::Own(listener) => listener.as_fd(),
        }
    }
}

impl HeldSocket {
    fn is_from_systemd(&self) -> bool {
        matches!(self, Self::FromSystemd(_))
    }
}

impl InheritedFds {
    /// Takes over what the last supervisor has left, and makes what is missing. `plugin` is the
    /// path of the socket for container engines.
    pub(super) fn open(
        inherited: &mut ReceivedFds,
        control_socket: &Path,
        plugin: Option<&Path>,
    ) -> Result<Self, SupervisorError> {
        let (life, life_write) = io::pipe().map_err(system_error("create a pipe"))?;
        let key = inherited.take(KEY).and_then(|key| SecretFd::adopt(key).ok());
        // State and values can be read only with their key.
        let (state, values, key) = match (inherited.take(STATE), inherited.take(VALUES), key) {
            (Some(state), Some(values), Some(key)) => (state, values, key),
            _ => (
                memfd_with("keyhole-state", b"")
                    .map_err(system_error("create the memfd for the worker's state"))?,
                memfd_with("keyhole-values", b"")
                    .map_err(system_error("create the memfd for encrypted values"))?,
                SecretFd::create()?,
            ),
        };
        if let Some(reason) = key.refusal() {
            tracing::info!(%reason, "memfd_secret is unavailable, so the node's key is on a ramfs");
        }
        let readers = match inherited.take(READERS) {
            Some(readers) => readers,
            None => memfd_with("keyhole-readers", b"")
                .map_err(system_error("create the memfd for the reader journal"))?,
        };
        let listener = open_control(control_socket, inherited.take(CONTROL))?;
        let credentials = match inherited.take(CREDENTIALS) {
            Some(socket) => HeldSocket::FromSystemd(socket),
            None => {
                HeldSocket::Own(own_credentials(control_socket, inherited.take(OWN_CREDENTIALS))?)
            }
        };
        Ok(Self {
            state,
            values,
            readers,
            key,
            listener,
            credentials,
            plugins: plugins(inherited, plugin),
            life: life.into(),
            _life_write: life_write.into(),
        })
    }

    /// The descriptors for the next supervisor.
    pub(super) fn named(&self) -> NamedFds<'_> {
        let credentials =
            if self.credentials.is_from_systemd() { CREDENTIALS } else { OWN_CREDENTIALS };
        let plugins = self.plugins.iter().map(|socket| {
            (if socket.is_from_systemd() { PLUGIN } else { OWN_PLUGIN }, socket.as_fd())
        });
        let all = [
            (STATE, self.state.as_fd()),
            (VALUES, self.values.as_fd()),
            (READERS, self.readers.as_fd()),
            (KEY, self.key.as_fd()),
            (CONTROL, self.listener.as_fd()),
            (credentials, self.credentials.as_fd()),
        ];
        all.into_iter().chain(plugins).map(|(name, fd)| (name.to_owned(), fd)).collect()
    }

    /// Leaves the files of the sockets to the next supervisor.
    pub(super) fn keep_files(self) {
        self.listener.keep_files();
        for socket in self.plugins.into_iter().chain([self.credentials]) {
            if let HeldSocket::Own(listener) = socket {
                listener.keep_files();
            }
        }
    }
}

/// Opens the control socket. If somebody still listens there, waits a moment: the worker of a
/// killed supervisor holds the sockets until it exits too.
fn open_control(
    path: &Path,
    mut inherited: Option<OwnedFd>,
) -> Result<ControlListener, ListenerError> {
    let begin = Instant::now();
    loop {
        match ControlListener::open(path, inherited.take()) {
            Err(ListenerError::InUse { .. }) if begin.elapsed() < WORKER_EXIT_TIMEOUT => {
                std::thread::sleep(CHECK_INTERVAL);
            }
            opened => return opened,
        }
    }
}

/// The node's own socket for systemd units, beside its control socket. If several nodes have their
/// control sockets in one directory, only the first of them has the usual name there.
fn own_credentials(
    control_socket: &Path,
    inherited: Option<OwnedFd>,
) -> Result<ControlListener, ListenerError> {
    let usual = control_socket.with_file_name("credentials.sock");
    let other = control_socket.with_extension("credentials.sock");
    let inherited = inherited.map(UnixListener::from);
    let address = inherited.as_ref().and_then(|listener| listener.local_addr().ok());
    let has_other = address.is_some_and(|address| address.as_pathname() == Some(&other));
    let first = if has_other { &other } else { &usual };
    match ControlListener::open(first, inherited.map(OwnedFd::from)) {
        Err(ListenerError::InUse { .. }) => {
            tracing::warn!(
                usual = %usual.display(), socket = %other.display(),
                "another node is using the default credentials socket; to use this node, systemd \
                 units must set LoadCredential= to its socket"
            );
            ControlListener::open(&other, None)
        }
        opened => opened,
    }
}

/// The socket that systemd holds for container engines, and one at `path` if that is another path.
/// A node without such a socket still serves its other tasks.
fn plugins(inherited: &mut ReceivedFds, path: Option<&Path>) -> Vec<HeldSocket> {
    let from_systemd = inherited.take(PLUGIN).map(UnixListener::from);
    let address = from_systemd.as_ref().and_then(|listener| listener.local_addr().ok());
    let systemd_path = address.as_ref().and_then(|address| address.as_pathname());
    let mut sockets = Vec::new();
    if let Some(listener) = from_systemd {
        sockets.push(HeldSocket::FromSystemd(listener.into()));
    }
    if let Some(path) = path
        && Some(path) != systemd_path
    {
        match ControlListener::open(path, inherited.take(OWN_PLUGIN)) {
            Ok(listener) => sockets.push(HeldSocket::Own(listener)),
            // This happens if several nodes run on one machine.
            Err(ListenerError::InUse { path }) => {
                tracing::warn!(
                    path = %path.display(),
                    "another process is using the volume plugin socket"
                );
            }
            Err(error) => tracing::error!(
                %error,
                "cannot open the volume plugin socket; containers cannot mount Keyhole volumes"
            ),
        }
    }
    sockets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_have_their_sockets_in_one_directory() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str, own| own_credentials(&dir.path().join(name), own).unwrap();
        let at = |listener: &ControlListener| {
            let address = UnixListener::from(listener.as_fd().try_clone_to_owned().unwrap());
            let path = address.local_addr().unwrap().as_pathname().unwrap().to_owned();
            path.file_name().unwrap().to_str().unwrap().to_owned()
        };
        let first = open("one.sock", None);
        let second = open("two.sock", None);
        assert_eq!(at(&first), "credentials.sock");
        assert_eq!(at(&second), "two.credentials.sock");
        // The next supervisor of the second node takes over this socket, while the last one has it.
        let kept = second.as_fd().try_clone_to_owned().unwrap();
        drop(first);
        assert_eq!(at(&open("two.sock", Some(kept))), "two.credentials.sock");
    }

    #[test]
    fn the_next_node_waits_for_the_worker_of_a_killed_supervisor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.sock");
        let left = open_control(&path, None).unwrap();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| open_control(&path, None));
            std::thread::sleep(10 * CHECK_INTERVAL);
            assert!(!next.is_finished());
            left.keep_files();
            next.join().unwrap().unwrap();
        });
        let _serves = open_control(&path, None).unwrap();
        assert!(matches!(open_control(&path, None), Err(ListenerError::InUse { .. })));
    }

    #[test]
    fn the_first_node_keeps_the_plugin_socket_and_removes_it_on_exit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plugins/keyhole.sock");
        let open = || plugins(&mut ReceivedFds::default(), Some(&path));
        let first = open();
        assert_eq!((first.len(), open().len()), (1, 0));
        assert!(path.exists());
        drop(first);
        assert!(!path.exists());
    }
}
