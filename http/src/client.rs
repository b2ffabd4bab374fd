//! The HTTP client for other systems: identity providers, Vault and Kubernetes
//! (docs/decisions.md#logins).
//!
//! Invariants: it follows no redirect, and each request is limited in size and time. A request that
//! has a proxy never bypasses it. No error contains a part of a request, which may be a token.

mod proxy;
mod roots;

use std::error::Error;
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{io, iter};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Request, Response, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{CertificateError, ClientConfig};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt, service_fn};

pub use self::proxy::ProxySettings;
pub use self::roots::Roots;

/// From connecting to the last byte of the response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A load balancer may drop an idle connection without a word, which would cost the next call its timeout.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);

pub type BoxError = Box<dyn Error + Send + Sync>;
type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;

#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct HttpError {
    text: String,
    /// Whether no trusted CA has signed the server's certificate.
    pub has_unknown_issuer: bool,
    /// Whether a connection broke, as when the server has just closed an idle one.
    pub is_interrupted: bool,
}

#[derive(Debug)]
pub struct HttpClient {
    client: Client<BoxCloneSyncService<Uri, Stream, BoxError>, Full<Bytes>>,
    proxies: Arc<ProxySettings>,
    ignored_roots: Option<String>,
    max_response_bytes: usize,
}

impl HttpClient {
    /// Honours `HTTPS_PROXY` and `NO_PROXY`.
    pub fn new(roots: Roots, max_response_bytes: usize) -> Result<Self, BoxError> {
        static WARNING: Once = Once::new();
        let proxies = ProxySettings::from_env();
        if let Some(warning) = &proxies.warning {
            WARNING.call_once(|| tracing::warn!("{warning}"));
        }
        Self::with_proxies(roots, max_response_bytes, proxies)
    }

    pub fn without_proxy(roots: Roots, max_response_bytes: usize) -> Result<Self, BoxError> {
        Self::with_proxies(roots, max_response_bytes, ProxySettings::none())
    }

    fn with_proxies(
        roots: Roots,
        max_response_bytes: usize,
        proxies: ProxySettings,
    ) -> Result<Self, BoxError> {
        // Other systems may lack the version and the key exchange that Keyhole's own connections require.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots.store)
            .with_no_client_auth();
        let tls = Arc::new(tls);
        let proxies = Arc::new(proxies);
        let connector = service_fn({
            let proxies = proxies.clone();
            move |uri: Uri| connect(proxies.proxy_for(&uri), uri, tls.clone())
        });
        let client = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(MAX_IDLE_TIME)
            .build(BoxCloneSyncService::new(connector));
        Ok(Self { client, proxies, ignored_roots: roots.ignored, max_response_bytes })
    }

    /// Reads the whole response.
    pub async fn send(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut error = match timeout(CALL_TIMEOUT, self.exchange(request.clone())).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => error,
            Err(_) => HttpError::new(&io::Error::other("the request timed out")),
        };
        if let Some(reason) = &self.ignored_roots {
            error.text = format!("{error}; {reason}");
        }
        if self.proxies.proxy_for(request.uri()).is_some() {
            error.text = format!(
                "through the proxy: {error}; to connect directly, add the server to NO_PROXY, without its port"
            );
        } else if let Some(warning) = &self.proxies.warning {
            error.text = format!("{error}; {warning}");
        }
        Err(error)
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.client.request(request.map(Full::new)).await.map_err(|error| {
            HttpError { is_interrupted: !error.is_connect(), ..HttpError::new(&error) }
        })?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, self.max_response_bytes).collect().await;
        Ok(Response::from_parts(head, body.map_err(|error| HttpError::new(&*error))?.to_bytes()))
    }
}

async fn connect(
    proxy: Option<Intercept>,
    uri: Uri,
    tls: Arc<ClientConfig>,
) -> Result<Stream, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    tcp.enforce_http(false);
    let Some(proxy) = proxy else { return HttpsConnector::from((tcp, tls)).oneshot(uri).await };
    let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    HttpsConnector::from((tunnel, tls)).oneshot(uri).await
}

impl HttpError {
    fn new(error: &(dyn Error + 'static)) -> Self {
        let cause = root_cause(error);
        let unknown_issuer = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let has_unknown_issuer = cause.downcast_ref() == Some(&unknown_issuer);
        let mut text = cause.to_string();
        // rustls has no variant for this, and prints only the name of webpki's.
        if text.contains("CaUsedAsEndEntity") {
            text = "the server presents a CA's certificate as its own; give it one with CA:FALSE"
                .to_owned();
        }
        Self { text, has_unknown_issuer, is_interrupted: false }
    }
}

/// An [`io::Error`] does not list the error that it wraps among its sources.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let causes = iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    });
    causes.last().unwrap_or(error)
}
