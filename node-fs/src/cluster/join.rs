//! Manages the node's identity. The node joins a cluster once, stores its certificate, and renews
//! the certificate in time.
//!
//! The file `identity` in the data directory has the certificate, its key, the root CAs and the
//! managers' addresses. The file has the mode 0600, and the directory 0700. With this file, a node
//! needs no token to start again. Invariant: before TLS has verified a manager, the node sends this
//! manager only the request for the root CA's certificate.

mod renewal;
mod store;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keyhole_domain::{ClusterId, NodeId};
use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::tls::certificate::{CertificateError, key_and_csr};
use keyhole_wire::tls::{
    ConnectError, Identity, IdentityError, LiveTls, Role, TlsError, connect, connect_unverified,
};
use keyhole_wire::token::{JoinToken, TokenError};
use tonic::Code;
use zeroize::Zeroizing;

pub use renewal::CertificateRenewal;
pub use store::{IdentityStore, StoreError, StoredIdentity};

const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);

/// What lets a machine join.
#[derive(Debug)]
pub enum JoinCredential {
    Token(JoinToken),
    /// The token of a service account, and the root CA. Kubernetes replaces both files by itself.
    Pod {
        token_file: PathBuf,
        root_file: PathBuf,
    },
}

/// A node that has just joined.
#[derive(Debug)]
pub struct Joined {
    pub membership: Membership,
    pub warning: Option<String>,
}

/// Why this node could not join a cluster or renew its certificate.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "this node has not joined a cluster yet ({} does not exist): pass --join ADDR and \
         --token-file FILE; `keyhole cluster join-token node` shows the token", .identity.display()
    )]
    NotJoined { identity: PathBuf },
    #[error("cannot read the token file {}: {source}", .path.display())]
    TokenFile { path: PathBuf, source: std::io::Error },
    #[error("cannot use the root CA in {}: {reason}", .path.display())]
    RootFile { path: PathBuf, reason: String },
    #[error("{}: {source}", .path.display())]
    Token { path: PathBuf, source: TokenError },
    #[error(
        "the manager at {addr} does not match the join token: its root CA has a different digest; \
         check the address, or get the current token with 'keyhole cluster join-token node' and the \
         options of the old one"
    )]
    WrongCluster { addr: String },
    /// The manager cannot be reached, or cannot prove its identity.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the manager at {addr} refused to let this node join: {reason}")]
    Refused { addr: String, reason: String },
    #[error("the request to the manager at {addr} failed: {reason}")]
    Failed { addr: String, reason: String },
    #[error(
        "this machine's clock is outside the validity period of the node's new certificate \
         ({not_before} to {not_after}, now {now}, in Unix time): correct the clock of this \
         machine or of the manager"
    )]
    Clock { not_before: u64, not_after: u64, now: u64 },
    #[error(
        "the certificate of this node expired {days} days ago, and after 30 days only a cluster's \
         single manager on the same machine renews it: start or unlock that one; otherwise, if the clock \
         is right, stop the node, remove {}, and join again with a token", .identity.display()
    )]
    TooOld { days: u64, identity: PathBuf },
    /// The certificate in the reply is not valid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the manager at {addr} issued a certificate for {found}, not for this node")]
    NotOurs { addr: String, found: String },
    /// The key or the certificate request could not be created.
    #[error(transparent)]
    Request(#[from] CertificateError),
    /// TLS could not be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The identity could not be stored or read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl JoinError {
    /// Whether a later attempt may succeed without any action by an operator.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Connect(error) => matches!(
                error,
                ConnectError::Refused { .. }
                    | ConnectError::TimedOut { .. }
                    | ConnectError::Network { .. }
                    | ConnectError::Closed { .. }
                    | ConnectError::Address { .. }
            ),
            Self::Failed { .. } => true,
            _ => false,
        }
    }
}

/// The node's identity in its cluster.
#[derive(Debug, Clone)]
pub struct Membership {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The certificate and root CAs that the node uses for connections.
    pub tls: LiveTls,
    /// The managers' addresses, as the cluster gave them.
    pub managers: Vec<String>,
    /// The addresses that the operator gave. They may lead to managers that are not in `managers`.
    pub join: Vec<String>,
    /// As of the last join or renewal. Without it, a node of a large cluster would open its first
    /// connection with the wrong timeouts, and would have to replace it.
    pub cluster_size: ClusterSize,
    /// The file with this identity.
    file: PathBuf,
}

impl Membership {
    /// Loads the stored identity, even if its certificate has expired. `None` if no identity is
    /// stored.
    pub fn load(store: &IdentityStore) -> Result<Option<Self>, JoinError> {
        let Some(stored) = store.load()? else { return Ok(None) };
        let (node, cluster) = subject(&stored.identity)?;
        let tls = LiveTls::new(Some(stored.identity), stored.roots)?;
        let file = store.path().to_owned();
        let StoredIdentity { managers, join, cluster_size, .. } = stored;
        Ok(Some(Self { node, cluster, tls, managers, join, cluster_size, file }))
    }

    /// Returns an error if the node's certificate expired too long ago to be renewed. The clock of
    /// this machine decides.
    pub fn check_renewable(&self) -> Result<(), JoinError> {
        let not_after = self.tls.identity().map_or(u64::MAX, |own| own.subject().not_after);
        let expired = now().saturating_sub(not_after);
        if expired > keyhole_wire::tls::CERTIFICATE_GRACE_PERIOD.as_secs() {
            Err(JoinError::TooOld { days: expired / 86_400, identity: self.file.clone() })
        } else {
            Ok(())
        }
    }

    /// Joins the cluster, and stores the new identity. Tries the managers in turn until one answers, or
    /// `patience` has passed. `on_wait` gets each new reason for the wait.
    pub async fn join(
        addrs: &[String],
        credential: &JoinCredential,
        hostname: &str,
        store: &IdentityStore,
        patience: Duration,
        mut on_wait: impl FnMut(&str),
    ) -> Result<Joined, JoinError> {
        let started = Instant::now();
        let mut last_reason = None;
        for addr in addrs.iter().cycle() {
            let error = match Self::join_once(addr, credential, hostname, store).await {
                Ok(joined) => return Ok(joined),
                Err(error) => error,
            };
            let may_pass = error.is_transient() || matches!(credential, JoinCredential::Pod { .. });
            if !may_pass || started.elapsed() >= patience {
                return Err(error);
            }
            let reason = error.to_string();
            if last_reason.as_ref() != Some(&reason) {
                on_wait(&reason);
                last_reason = Some(reason);
            }
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        }
        Err(JoinError::NotJoined { identity: store.path().to_owned() })
    }

    async fn join_once(
        addr: &str,
        credential: &JoinCredential,
        hostname: &str,
        store: &IdentityStore,
    ) -> Result<Joined, JoinError> {
        let (root, token) = match credential {
            JoinCredential::Token(token) => (pinned_root(addr, token).await?, token.reveal()),
            JoinCredential::Pod { token_file, root_file } => {
                (read_root(root_file)?, read_text(token_file)?)
            }
        };
        let (channel, _) = connect(addr, &LiveTls::new(None, vec![root.clone()])?).await?;
        let (key, csr) = key_and_csr()?;
        let request = v1::JoinRequest {
            token: token.trim().to_owned(),
            csr: csr.into(),
            hostname: hostname.to_owned(),
            ..v1::JoinRequest::default()
        };
        let reply = CaClient::new(channel)
            .join(request)
            .await
            .map_err(|status| refused(addr, &status))?
            .into_inner();
        let warning = reply.warning.clone();
        let IssuedCertificate { identity, roots, managers, cluster_size } =
            IssuedCertificate::new(addr, reply, key, vec![root])?;
        let (node, cluster) = subject(&identity)?;
        let join = vec![addr.to_owned()];
        store.save(&identity, &roots, &managers, &join, cluster_size)?;
        let tls = LiveTls::new(Some(identity), roots)?;
        let file = store.path().to_owned();
        let membership = Self { node, cluster, tls, managers, join, cluster_size, file };
        Ok(Joined { membership, warning })
    }
}

/// A certificate from the CA, after it was checked.
struct IssuedCertificate {
    identity: Identity,
    roots: Vec<Vec<u8>>,
    managers: Vec<String>,
    cluster_size: ClusterSize,
}

impl IssuedCertificate {
    /// Checks the CA's reply. If the reply names no root CAs, `roots` stay trusted.
    fn new(
        addr: &str,
        reply: v1::Certificate,
        key: keyhole_secmem::SecretBytes,
        roots: Vec<Vec<u8>>,
    ) -> Result<Self, JoinError> {
        let chain = reply.chain.iter().map(|der| der.to_vec()).collect();
        let identity = Identity::new(chain, key)?;
        let found = identity.subject();
        let ours = found.role == Role::Node
            && found.id == reply.id
            && found.cluster.as_str() == reply.cluster;
        if !ours {
            let found =
                format!("{} {} of cluster {}", found.role.as_str(), found.id, found.cluster);
            return Err(JoinError::NotOurs { addr: addr.to_owned(), found });
        }
        let not_before = found.not_before;
        let not_after = found.not_after;
        let now = now();
        if now < not_before || now > not_after {
            return Err(JoinError::Clock { not_before, not_after, now });
        }
        let offered: Vec<Vec<u8>> = reply.roots.iter().map(|der| der.to_vec()).collect();
        let roots = if offered.is_empty() { roots } else { offered };
        let cluster_size = ClusterSize { nodes: reply.cluster_size };
        Ok(Self { identity, roots, managers: reply.managers, cluster_size })
    }
}

fn read_text(path: &Path) -> Result<Zeroizing<String>, JoinError> {
    std::fs::read_to_string(path)
        .map(Zeroizing::new)
        .map_err(|source| JoinError::TokenFile { path: path.to_owned(), source })
}

fn read_root(path: &Path) -> Result<Vec<u8>, JoinError> {
    let unusable = |reason: String| JoinError::RootFile { path: path.to_owned(), reason };
    let pem = std::fs::read(path).map_err(|error| unusable(error.to_string()))?;
    let roots =
        keyhole_wire::pem::certificates(&pem).map_err(|error| unusable(error.to_string()))?;
    Ok(roots.into_iter().next().unwrap_or_default())
}

pub(crate) fn read_token(path: &Path) -> Result<JoinToken, JoinError> {
    let bytes = std::fs::read(path)
        .map(Zeroizing::new)
        .map_err(|source| JoinError::TokenFile { path: path.to_owned(), source })?;
    JoinToken::parse(&bytes).map_err(|source| JoinError::Token { path: path.to_owned(), source })
}

/// Gets the root CA's certificate from a manager that is not verified yet. The certificate is
/// trusted only if its digest is the same as in the token.
async fn pinned_root(addr: &str, token: &JoinToken) -> Result<Vec<u8>, JoinError> {
    let channel = connect_unverified(addr).await?;
    let root = CaClient::new(channel)
        .get_root_ca(v1::GetRootCaRequest {})
        .await
        .map_err(|status| status_error(addr, &status))?
        .into_inner()
        .certificate;
    if token.pins(&root) {
        Ok(root.to_vec())
    } else {
        Err(JoinError::WrongCluster { addr: addr.to_owned() })
    }
}

fn subject(identity: &Identity) -> Result<(NodeId, ClusterId), JoinError> {
    let subject = identity.subject();
    let node = subject
        .id
        .parse()
        .map_err(|_| JoinError::Identity(keyhole_wire::tls::PeerIdentityError::Id.into()))?;
    Ok((node, subject.cluster))
}

fn refused(addr: &str, status: &tonic::Status) -> JoinError {
    match status.code() {
        Code::Unauthenticated
        | Code::PermissionDenied
        | Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::NotFound => {
            JoinError::Refused { addr: addr.to_owned(), reason: status.message().to_owned() }
        }
        _ => status_error(addr, status),
    }
}

fn status_error(addr: &str, status: &tonic::Status) -> JoinError {
    let reason = format!("{}: {}", status.code(), status.message());
    JoinError::Failed { addr: addr.to_owned(), reason }
}

fn now() -> u64 {
    crate::kernel::clock::now().0 / 1_000_000_000
}
