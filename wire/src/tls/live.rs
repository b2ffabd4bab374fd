//! The certificate and root CAs that a process uses for TLS. Both can change without a restart.
//!
//! Invariant: every configuration is complete and valid. A change that fails leaves the previous
//! configuration in place.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::UnixTime;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig, version};

use super::trust::{TlsError, root_store};
use super::verify::{DangerUnverified, GraceVerifier};
use super::{ALPN, Identity, PeerIdentity, Role, URGENT_ALPN, provider};

/// A process's current TLS configuration, shared by all clones. Each new connection uses the latest
/// certificate and root CAs.
#[derive(Clone)]
pub struct LiveTls {
    shared: Arc<SharedTls>,
}

struct SharedTls {
    current: ArcSwap<TlsState>,
    update_lock: Mutex<()>,
}

struct TlsState {
    identity: Option<Arc<Identity>>,
    trust: Arc<Trust>,
    server: Option<Arc<ServerConfig>>,
    client: Arc<ClientConfig>,
}

/// The CAs that this side trusts.
struct Trust {
    roots: Vec<Vec<u8>>,
    retired: Vec<Vec<u8>>,
    store: Arc<RootCertStore>,
    client_verifier: Arc<GraceVerifier>,
}

impl Trust {
    fn new(roots: Vec<Vec<u8>>, retired: Vec<Vec<u8>>) -> Result<Arc<Self>, TlsError> {
        let store = Arc::new(root_store(&roots)?);
        let client_verifier = Arc::new(GraceVerifier::new(&roots, &store, &retired)?);
        Ok(Arc::new(Self { roots, retired, store, client_verifier }))
    }
}

impl LiveTls {
    /// Trusts the CA certificates `roots` (DER). Without an identity, this side can connect, but
    /// not accept connections.
    pub fn new(identity: Option<Identity>, roots: Vec<Vec<u8>>) -> Result<Self, TlsError> {
        let current = TlsState::new(identity.map(Arc::new), Trust::new(roots, Vec::new())?)?;
        let shared =
            SharedTls { current: ArcSwap::from_pointee(current), update_lock: Mutex::new(()) };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Sets the identity for all new connections. Open connections keep their identity.
    pub fn set_identity(&self, identity: Identity) -> Result<(), TlsError> {
        self.update(|current| TlsState::new(Some(Arc::new(identity)), Arc::clone(&current.trust)))
    }

    /// Sets the trusted root CAs, in DER, for all new connections. They replace the previous ones.
    pub fn set_roots(&self, roots: Vec<Vec<u8>>) -> Result<(), TlsError> {
        self.update(|current| {
            let trust = Trust::new(roots, current.trust.retired.clone())?;
            TlsState::new(current.identity.clone(), trust)
        })
    }

    /// Sets the CAs (DER) that are no longer trusted. A caller with a certificate of such a CA is
    /// refused with the TLS alert "certificate revoked". A CA that is also among the trusted root
    /// CAs stays trusted.
    pub fn set_retired_roots(&self, cas: Vec<Vec<u8>>) -> Result<(), TlsError> {
        self.update(|current| {
            let trust = Trust::new(current.trust.roots.clone(), cas)?;
            TlsState::new(current.identity.clone(), trust)
        })
    }

    #[must_use]
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.shared.current.load().identity.clone()
    }

    /// The trusted root CAs, in DER.
    #[must_use]
    pub fn roots(&self) -> Vec<Vec<u8>> {
        self.shared.current.load().trust.roots.clone()
    }

    /// The configuration for accepting a connection.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, TlsError> {
        self.shared.current.load().server.clone().ok_or(TlsError::NoIdentity)
    }

    /// The configuration for accepting a connection, and its verifier for client certificates.
    pub(super) fn server_config_and_verifier(
        &self,
    ) -> Result<(Arc<ServerConfig>, Arc<GraceVerifier>), TlsError> {
        let current = self.shared.current.load();
        let server = current.server.clone().ok_or(TlsError::NoIdentity)?;
        Ok((server, Arc::clone(&current.trust.client_verifier)))
    }

    /// Whether a trusted root CA has issued this client certificate, no matter when it has expired.
    #[must_use]
    pub fn has_issued(&self, leaf: &[u8], subject: &PeerIdentity) -> bool {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(subject.not_after));
        self.client_verifier().still_trusts(&[leaf.into()], at)
    }

    pub(super) fn client_verifier(&self) -> Arc<GraceVerifier> {
        Arc::clone(&self.shared.current.load().trust.client_verifier)
    }

    /// The configuration for connecting to a server.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.shared.current.load().client)
    }

    /// The CAs that are no longer trusted, in DER.
    #[must_use]
    pub fn retired_roots(&self) -> Vec<Vec<u8>> {
        self.shared.current.load().trust.retired.clone()
    }

    fn update(
        &self,
        next: impl FnOnce(&TlsState) -> Result<TlsState, TlsError>,
    ) -> Result<(), TlsError> {
        let _guard = self.shared.update_lock.lock();
        let next = next(&self.shared.current.load())?;
        self.shared.current.store(Arc::new(next));
        Ok(())
    }
}

impl fmt::Debug for LiveTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveTls").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

impl TlsState {
    fn new(identity: Option<Arc<Identity>>, trust: Arc<Trust>) -> Result<Self, TlsError> {
        let server = match &identity {
            Some(identity) => Some(Arc::new(server_config(identity, &trust.client_verifier)?)),
            None => None,
        };
        let client = Arc::new(client_config(identity.as_deref(), &trust.store)?);
        Ok(Self { identity, trust, server, client })
    }
}

fn server_config(
    identity: &Identity,
    client_verifier: &Arc<GraceVerifier>,
) -> Result<ServerConfig, TlsError> {
    let client_verifier: Arc<dyn ClientCertVerifier> = client_verifier.clone();
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(client_verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified())));
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client_config(
    identity: Option<&Identity>,
    roots: &Arc<RootCertStore>,
) -> Result<ClientConfig, TlsError> {
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), provider()).build()?;
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_webpki_verifier(verifier);
    let mut config = with_client_defaults(match identity {
        Some(identity) => builder
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified()))),
        None => builder.with_no_client_auth(),
    });
    if identity.is_some_and(|identity| identity.subject().role != Role::Node) {
        config.alpn_protocols.push(URGENT_ALPN.to_vec());
    }
    Ok(config)
}

/// A configuration that accepts every server; see [`DangerUnverified`].
pub(super) fn danger_unverified_config() -> Result<Arc<ClientConfig>, TlsError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(DangerUnverified::new()))
        .with_no_client_auth();
    Ok(Arc::new(with_client_defaults(config)))
}

fn with_client_defaults(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config
}
