//! The socket for systemd units: `LoadCredential=SERVICE:/run/keyhole/credentials.sock`.
//!
//! Before systemd starts a unit's program, it connects to this socket to read a credential. The
//! connecting process is already in the unit's cgroup or in a subgroup, so the node registers the
//! unit's cgroup as a task and then replies. If the files are late, the program waits for them. The reply itself holds no
//! secret, because a credential is a copy that would not follow a rotation.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::Path;
use std::sync::Arc;

use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use crate::tasks::control::TaskControl;
use crate::tasks::servers::{ShutdownSignal, accept_loop};

/// systemd refuses a credential of more than 1 MiB, and then does not start the unit. There is no
/// other way to tell it that something is wrong.
const OVERSIZED_CREDENTIAL_BYTES: usize = (1 << 20) + 1;
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// Serves the socket until this worker exits.
pub async fn serve(
    listener: UnixListener,
    tasks: Arc<TaskControl>,
    mount: &Path,
    shutdown: ShutdownSignal,
) -> io::Result<()> {
    let greeting = format!("The secrets are in {}.\n", mount.display());
    accept_loop(listener, shutdown, |connection| {
        let tasks = tasks.clone();
        let greeting = greeting.clone();
        async move {
            if let Err(error) = handle_connection(connection, &tasks, &greeting).await {
                tracing::warn!(%error, "cannot answer a systemd unit's credential request");
            }
        }
    })
    .await
}

async fn handle_connection(
    connection: UnixStream,
    tasks: &Arc<TaskControl>,
    greeting: &str,
) -> io::Result<()> {
    let pid = connection.peer_cred()?.pid().and_then(|pid| u32::try_from(pid).ok());
    let peer = connection.into_std()?;
    let address = peer.peer_addr()?;
    let request = address.as_abstract_name().and_then(parse_address).zip(pid);
    let mut connection = UnixStream::from_std(peer)?;
    let Some(((unit, service), pid)) = request else {
        return connection
            .write_all(b"This socket is for LoadCredential= in systemd units.\n")
            .await;
    };
    match tasks.add_unit(&service, &unit, pid).await {
        Ok(()) => connection.write_all(greeting.as_bytes()).await,
        Err(error) => {
            tracing::error!(
                unit, service, %error,
                "refusing to let the unit start, because it would have no secrets"
            );
            log_for_unit(&unit, &error.to_string());
            connection.write_all(&vec![b'\n'; OVERSIZED_CREDENTIAL_BYTES]).await
        }
    }
}

/// Puts the reason into `systemctl status UNIT`, where systemd itself only says "Protocol error".
fn log_for_unit(unit: &str, reason: &str) {
    let [unit, reason] = [unit, reason].map(|text| text.replace(char::is_control, " "));
    let entry = format!(
        "MESSAGE={reason}\nPRIORITY=3\nSYSLOG_IDENTIFIER=keyhole\nOBJECT_SYSTEMD_UNIT={unit}\n"
    );
    // The node's own log has the reason too, so a missing or busy journal does not matter.
    let _ = UnixDatagram::unbound().and_then(|socket| {
        socket.set_nonblocking(true)?;
        socket.send_to(entry.as_bytes(), JOURNAL_SOCKET)
    });
}

/// The unit and the credential's name, from the address to which systemd binds its end:
/// `RANDOM/unit/UNIT/CREDENTIAL`.
pub(super) fn parse_address(address: &[u8]) -> Option<(String, String)> {
    let mut parts = std::str::from_utf8(address).ok()?.split('/').skip(1);
    let kind = parts.next()?;
    let unit = parts.next()?;
    let credential = parts.next()?;
    (kind == "unit").then(|| (unit.to_owned(), credential.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credential_names_the_service() {
        let found = parse_address(b"a1b2c3d4/unit/app@1.service/web").unwrap();
        assert_eq!(found, ("app@1.service".to_owned(), "web".to_owned()));
        for other in [&b""[..], b"x", b"x/unit/app.service", b"x/other/app.service/web", b"\xff"] {
            assert_eq!(parse_address(other), None);
        }
    }
}
