//! Connects to a manager. If this fails, the error says what to do.
//!
//! Invariant: a [`Channel`] from this module never reconnects. All of its calls therefore use the
//! connection to which its [`Exporter`] belongs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use keyhole_domain::ClusterId;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error as RustlsError};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::live::danger_unverified_config;
use super::{EXPORTER_LABEL, LiveTls, PeerIdentity, SERVER_NAME, unix_now};
use crate::http2::{self, HandshakeError};

/// The head start of each resolved address over the next (RFC 8305). An unresponsive address would
/// otherwise use up the whole timeout.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Keying material exported from one TLS connection. Only its two ends know it.
pub type Exporter = [u8; 32];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// How long the connection may take to be established.
    pub connect: Duration,
    /// The idle time before a keepalive ping is sent.
    pub keepalive_interval: Duration,
    /// The connection is closed if a ping is not acknowledged within this time.
    pub keepalive_timeout: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let five_seconds = Duration::from_secs(5);
        Self {
            connect: five_seconds,
            keepalive_interval: five_seconds,
            keepalive_timeout: five_seconds,
        }
    }
}

/// Why a connection to a manager failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    #[error("{addr}: {source}; give the address of a manager as HOST:PORT")]
    Address { addr: String, source: io::Error },
    #[error(
        "{addr}: connection refused; the manager there is stopped, is waiting to be unlocked, or \
         has a different --listen address"
    )]
    Refused { addr: String },
    #[error(
        "{addr}: no answer within {} s; check the address, the firewall and that the manager is \
         running",
        .within.as_secs()
    )]
    TimedOut { addr: String, within: Duration },
    #[error("{addr}: {source}")]
    Network { addr: String, source: io::Error },
    #[error(
        "{addr}: the manager's certificate is {state} by this machine's clock; check the clocks of both machines"
    )]
    Clock { addr: String, state: &'static str },
    #[error(
        "{addr}: the manager's certificate is not signed by this cluster's CA; is it a manager of another cluster?"
    )]
    UnknownIssuer { addr: String },
    #[error(
        "{addr}: the server's certificate is not a manager certificate; give the address of a \
         manager"
    )]
    NotAManager { addr: String },
    #[error("{addr}: the manager rejected this client's certificate: {reason}")]
    OwnCertificate { addr: String, reason: &'static str },
    /// Our certificate was signed by a root CA that the cluster no longer trusts. This refusal can
    /// be trusted, because the manager's own certificate was verified.
    #[error(
        "{addr}: the cluster no longer trusts this client's certificate, because the root CA that \
         signed it was replaced"
    )]
    RetiredCa { addr: String },
    #[error("{addr}: the server does not speak TLS 1.3; is it a keyhole manager? ({source})")]
    NotTls { addr: String, source: RustlsError },
    #[error("{addr}: the manager closed the connection: {source}")]
    Closed { addr: String, source: io::Error },
    #[error("{addr}: {source}")]
    Setup { addr: String, source: Box<dyn std::error::Error + Send + Sync> },
}

/// Connects to the manager at `addr` (`HOST:PORT`), with the current certificate and root CAs of
/// `live`. The channel does not reconnect; call this function again instead.
pub async fn connect(addr: &str, live: &LiveTls) -> Result<(Channel, Exporter), ConnectError> {
    let (channel, exporter, _) =
        connect_with(addr, live.client_config(), Timeouts::default()).await?;
    Ok((channel, exporter))
}

/// A connection to a manager whose certificate was verified.
#[derive(Debug, Clone)]
pub struct ManagerConnection {
    /// Does not reconnect.
    pub channel: Channel,
    pub exporter: Exporter,
    /// The identity in the manager's certificate.
    pub manager: PeerIdentity,
}

/// Connects like [`connect`], and also returns which manager answered.
pub async fn connect_manager(
    addr: &str,
    live: &LiveTls,
    timeouts: Timeouts,
) -> Result<ManagerConnection, ConnectError> {
    let (channel, exporter, leaf) = connect_with(addr, live.client_config(), timeouts).await?;
    let manager =
        PeerIdentity::from_der(&leaf, unix_now()).map_err(|source| setup_error(addr, source))?;
    Ok(ManagerConnection { channel, exporter, manager })
}

/// Connects without verifying the manager. Use the channel only to fetch the root CA, and check the
/// root CA against a join token. Send nothing secret on this channel, and do not trust any other
/// answer on it.
pub async fn connect_unverified(addr: &str) -> Result<Channel, ConnectError> {
    let config = danger_unverified_config().map_err(|source| setup_error(addr, source))?;
    connect_with(addr, config, Timeouts::default()).await.map(|(channel, _, _)| channel)
}

/// The cluster of the manager at `addr`, as the manager's certificate says. The certificate is not
/// verified, so anybody who answers at `addr` could claim any cluster.
pub async fn claimed_cluster(addr: &str, within: Duration) -> Result<ClusterId, ConnectError> {
    let config = danger_unverified_config().map_err(|source| setup_error(addr, source))?;
    let timeouts = Timeouts { connect: within, ..Timeouts::default() };
    let (.., leaf) = connect_with(addr, config, timeouts).await?;
    let manager =
        PeerIdentity::from_der(&leaf, unix_now()).map_err(|source| setup_error(addr, source))?;
    Ok(manager.cluster)
}

async fn connect_with(
    addr: &str,
    config: Arc<ClientConfig>,
    timeouts: Timeouts,
) -> Result<(Channel, Exporter, Vec<u8>), ConnectError> {
    let within = timeouts.connect;
    match timeout(within, establish(addr, config, timeouts)).await {
        Ok(connected) => connected,
        Err(_elapsed) => Err(ConnectError::TimedOut { addr: addr.to_owned(), within }),
    }
}

async fn establish(
    addr: &str,
    config: Arc<ClientConfig>,
    timeouts: Timeouts,
) -> Result<(Channel, Exporter, Vec<u8>), ConnectError> {
    let tcp = dial(addr, timeouts).await?;
    let name = ServerName::try_from(SERVER_NAME).map_err(|source| setup_error(addr, source))?;
    let tls = TlsConnector::from(config)
        .connect(name, tcp)
        .await
        .map_err(|error| classify_error(addr, error))?;

    let (_, session) = tls.get_ref();
    let exporter = session
        .export_keying_material([0; 32], EXPORTER_LABEL, None)
        .map_err(|source| setup_error(addr, source))?;
    let leaf = session.peer_certificates().and_then(<[_]>::first);
    let leaf = leaf.map(|leaf| leaf.to_vec()).unwrap_or_default();
    let channel = http2_handshake(addr, tls, timeouts).await?;
    Ok((channel, exporter, leaf))
}

async fn dial(addr: &str, timeouts: Timeouts) -> Result<TcpStream, ConnectError> {
    let resolved = lookup_host(addr)
        .await
        .map_err(|source| ConnectError::Address { addr: addr.to_owned(), source })?;
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve");
    let mut attempts = FuturesUnordered::new();
    for (index, candidate) in (0..).zip(resolved) {
        attempts.push(async move {
            // Even a zero sleep lasts until the timer's next tick.
            if index > 0 {
                tokio::time::sleep(NEXT_ADDRESS_DELAY * index).await;
            }
            TcpStream::connect(candidate).await
        });
    }

    while let Some(connected) = attempts.next().await {
        match connected {
            Ok(tcp) => {
                tcp.set_nodelay(true).map_err(|error| classify_error(addr, error))?;
                return Ok(tcp);
            }
            Err(error) => last_error = error,
        }
    }
    Err(match last_error.kind() {
        io::ErrorKind::ConnectionRefused => ConnectError::Refused { addr: addr.to_owned() },
        io::ErrorKind::TimedOut => {
            ConnectError::TimedOut { addr: addr.to_owned(), within: timeouts.connect }
        }
        io::ErrorKind::NotFound => {
            ConnectError::Address { addr: addr.to_owned(), source: last_error }
        }
        _ => ConnectError::Network { addr: addr.to_owned(), source: last_error },
    })
}

/// Starts HTTP/2 and waits for the manager's first bytes. In TLS 1.3, the client's handshake
/// succeeds even if the manager refuses the client's certificate. The client learns of the refusal
/// only when it reads.
async fn http2_handshake(
    addr: &str,
    tls: TlsStream<TcpStream>,
    timeouts: Timeouts,
) -> Result<Channel, ConnectError> {
    let endpoint = Endpoint::from_static("http://manager")
        .http2_keep_alive_interval(timeouts.keepalive_interval)
        .keep_alive_timeout(timeouts.keepalive_timeout)
        .keep_alive_while_idle(true);
    http2::handshake(endpoint, tls).await.map_err(|error| match error {
        HandshakeError::Setup(source) => setup_error(addr, source),
        HandshakeError::Stream(source)
            if is_alert(&source, AlertDescription::CertificateRevoked) =>
        {
            ConnectError::RetiredCa { addr: addr.to_owned() }
        }
        HandshakeError::Stream(source) => classify_error(addr, source),
        HandshakeError::ClosedEarly => {
            ConnectError::Closed { addr: addr.to_owned(), source: closed_error() }
        }
    })
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the connection to the manager closed")
}

fn setup_error(
    addr: &str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> ConnectError {
    ConnectError::Setup { addr: addr.to_owned(), source: source.into() }
}

fn tls_error(error: &io::Error) -> Option<&RustlsError> {
    error.get_ref()?.downcast_ref()
}

fn is_alert(error: &io::Error, alert: AlertDescription) -> bool {
    tls_error(error) == Some(&RustlsError::AlertReceived(alert))
}

/// Converts an I/O error into one that tells the user what to do.
fn classify_error(addr: &str, error: io::Error) -> ConnectError {
    let addr = addr.to_owned();
    match tls_error(&error) {
        Some(RustlsError::InvalidCertificate(reason)) => classify_certificate_error(addr, reason),
        Some(RustlsError::AlertReceived(alert)) => classify_alert(addr, *alert),
        Some(other) => ConnectError::NotTls { addr, source: other.clone() },
        None => ConnectError::Closed { addr, source: error },
    }
}

fn classify_certificate_error(addr: String, reason: &CertificateError) -> ConnectError {
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            ConnectError::Clock { addr, state: "expired" }
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            ConnectError::Clock { addr, state: "not valid yet" }
        }
        CertificateError::NotValidForName
        | CertificateError::NotValidForNameContext { .. }
        | CertificateError::InvalidPurpose
        | CertificateError::InvalidPurposeContext { .. } => ConnectError::NotAManager { addr },
        _ => ConnectError::UnknownIssuer { addr },
    }
}

fn classify_alert(addr: String, alert: AlertDescription) -> ConnectError {
    let reason = match alert {
        AlertDescription::CertificateExpired => {
            "it expired too long ago or is not valid yet by the manager's clock; check the clocks of both machines, or \
             join again"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it is not signed by the manager's CA; was this machine joined to another cluster?"
        }
        AlertDescription::CertificateRevoked => "it was revoked; join again",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => "it is not a cluster's client certificate; join again",
        other => {
            return ConnectError::NotTls { addr, source: RustlsError::AlertReceived(other) };
        }
    };
    ConnectError::OwnCertificate { addr, reason }
}
