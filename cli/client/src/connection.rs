//! Connects to the manager (`--host`) and to the node (`--node-socket`).
//!
//! A connection is made immediately, not with the first request, so that an error can name the
//! address and say what to do.

use std::error::Error;
use std::fmt;
use std::io;
use std::path::Path;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::control_client::ControlClient;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_terminal::failure::Failure;
use keyhole_wire::http2::{self, HandshakeError};
use keyhole_wire::tls::{self, ConnectError, Exporter, LiveTls};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::options::host::MANAGER_SOCKET;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a response. A manager without a quorum responds earlier, with an error.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects to the manager at a unix socket.
pub async fn manager_over_unix(path: &Path) -> Result<Channel, Failure> {
    manager_over_unix_waiting(path, Duration::ZERO).await
}

/// As [`manager_over_unix`], but extends the response timeout by `wait`.
pub(crate) async fn manager_over_unix_waiting(
    path: &Path,
    wait: Duration,
) -> Result<Channel, Failure> {
    unix(path, RESPONSE_TIMEOUT.saturating_add(wait)).await.map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::PermissionDenied => {
                "run this as root or as a member of the group keyhole"
            }
            _ if path == Path::new(MANAGER_SOCKET)
                && std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() =>
            {
                "it may still be joining; see this pod's log with 'kubectl logs'"
            }
            _ if path == Path::new(MANAGER_SOCKET) => {
                "is it running? see 'systemctl status keyhole-manager'"
            }
            _ => "is it running? set --host or KEYHOLE_HOST if it is elsewhere",
        };
        Failure::new(format!(
            "cannot reach the manager at unix://{}: {}; {advice}",
            path.display(),
            without_error_number(&error)
        ))
    })
}

/// Why a manager cannot be used.
#[derive(Debug)]
pub(crate) enum UnusableManager {
    Connect(ConnectError),
    /// The manager refuses all requests at the moment; the text is its message.
    Unavailable(String),
}

impl fmt::Display for UnusableManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect(error) => error.fmt(f),
            Self::Unavailable(reason) => f.write_str(reason),
        }
    }
}

/// A connection to a manager that accepts requests.
pub(crate) struct ManagerConnection {
    pub(crate) channel: Channel,
    /// The TLS exporter: bytes that only the two ends of this connection know.
    pub(crate) exporter: Exporter,
    /// The addresses of all managers that this manager knows. Empty if this manager did not send
    /// them.
    pub(crate) managers: Vec<String>,
}

/// Connects to the first manager that accepts requests. The next address is tried when the previous
/// address fails, or gives no answer within 300 ms. If no manager accepts requests, the error has
/// the reason for each manager.
pub(crate) async fn manager_over_tls(
    addresses: &[String],
    live: &LiveTls,
) -> Result<ManagerConnection, Vec<UnusableManager>> {
    const NEXT_MANAGER_DELAY: Duration = Duration::from_millis(300);
    let mut attempts = JoinSet::new();
    let mut errors = Vec::new();
    let mut remaining = addresses.iter().cloned();
    loop {
        if let Some(address) = remaining.next() {
            attempts.spawn(connect_and_probe(address, live.clone()));
        }
        tokio::select! {
            joined = attempts.join_next() => match joined {
                Some(Ok(Ok(connection))) => return Ok(connection),
                Some(Ok(Err(error))) => errors.push(error),
                // The attempt panicked, but another one may succeed.
                Some(Err(_)) => {}
                None => return Err(errors),
            },
            () = sleep(NEXT_MANAGER_DELAY), if remaining.len() > 0 => {}
        }
    }
}

/// Connects and probes the manager with a read-only call that every operator may make. A manager
/// refuses the call if it is partitioned from the others, was demoted or is still joining.
///
/// The real request must not be sent twice, so it goes only to a manager that can answer.
async fn connect_and_probe(
    address: String,
    live: LiveTls,
) -> Result<ManagerConnection, UnusableManager> {
    let (channel, exporter) =
        tls::connect(&address, &live).await.map_err(UnusableManager::Connect)?;
    let request = v1::FindManagersRequest {};
    match OperatorClient::new(channel.clone()).find_managers(request).await {
        Err(status) if status.code() == Code::Unavailable || status.source().is_some() => {
            Err(UnusableManager::Unavailable(format!("{address}: {}", Failure::from(status))))
        }
        // Ignore any other refusal here. The real request will get the same refusal and report it.
        response => {
            let managers = response.map_or(Vec::new(), |found| found.into_inner().managers);
            Ok(ManagerConnection { channel, exporter, managers })
        }
    }
}

/// Connects to the node at a unix socket.
pub async fn node(path: &Path) -> Result<ControlClient<Channel>, Failure> {
    node_waiting(path, Duration::ZERO).await
}

/// As [`node`], but extends the response timeout by `wait`.
pub async fn node_waiting(path: &Path, wait: Duration) -> Result<ControlClient<Channel>, Failure> {
    let response_timeout = RESPONSE_TIMEOUT.saturating_add(wait);
    let channel = unix(path, response_timeout).await.map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::PermissionDenied => "run this as root",
            _ => "is 'keyhole node run' running? set --node-socket or KEYHOLE_NODE_SOCKET if it is elsewhere",
        };
        Failure::new(format!(
            "cannot reach the node at {}: {}; {advice}",
            path.display(),
            without_error_number(&error)
        ))
    })?;
    Ok(ControlClient::new(channel))
}

/// Connects to a unix socket without the gRPC library, which would hide the operating system's error.
async fn unix(path: &Path, response_timeout: Duration) -> io::Result<Channel> {
    let stream = timeout(CONNECT_TIMEOUT, UnixStream::connect(path))
        .await
        .map_err(|_| connect_timed_out())??;
    let endpoint = Endpoint::from_static("http://keyhole.invalid").timeout(response_timeout);
    let handshake = timeout(CONNECT_TIMEOUT, http2::handshake(endpoint, stream)).await;
    handshake.map_err(|_| connect_timed_out())?.map_err(|error| match error {
        HandshakeError::Stream(error) => error,
        other => io::Error::other(other),
    })
}

fn connect_timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no answer within 5 seconds")
}

/// The text of the error without the error number, for example "No such file or directory".
fn without_error_number(error: &io::Error) -> String {
    let text = error.to_string();
    match text.find(" (os error") {
        Some(end) => text[..end].to_owned(),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_socket_is_reported_with_advice() {
        let path = Path::new("/nonexistent/manager.sock");
        let error = manager_over_unix(path).await.unwrap_err().to_string();
        assert_eq!(
            error,
            "cannot reach the manager at unix:///nonexistent/manager.sock: No such file or directory; is it \
             running? set --host or KEYHOLE_HOST if it is elsewhere"
        );
        let error = node(path).await.unwrap_err().to_string();
        assert!(error.contains("KEYHOLE_NODE_SOCKET"), "{error}");
    }
}
