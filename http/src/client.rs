//! The HTTP client for other systems: identity providers, Vault and Kubernetes (ADR 45).
//!
//! Invariants: it follows no redirect, and each request is limited in size and time. No error contains
//! a part of a request, which may be a token.

mod pool;
mod proxy;
mod roots;

use std::error::Error;
use std::net::IpAddr;
use std::sync::{Arc, Once};
use std::{io, iter};

use hyper::body::Bytes;
use hyper::{Request, Response, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;
use rustls::{CertificateError, ClientConfig};

use self::pool::{Pool, SendError};
pub use self::proxy::ProxySettings;
pub use self::roots::Roots;

pub type BoxError = Box<dyn Error + Send + Sync>;

/// With these, a server may be refusing the proxy's address, as Vault does for a role with bound addresses.
const REFUSALS: [u16; 3] = [400, 401, 403];

#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct HttpError {
    text: String,
    /// Whether no trusted CA has signed the server's certificate.
    pub has_unknown_issuer: bool,
    /// Whether a connection broke, as when the server has just closed an idle one.
    pub is_interrupted: bool,
}

/// What a client with a proxy has learned about connecting without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectRoute {
    Untried,
    Works,
    Fails,
}

#[derive(Debug)]
pub struct HttpClient {
    direct: Pool,
    proxied: Pool,
    proxies: Arc<Matcher>,
    proxy_warning: Option<String>,
    direct_route: Mutex<DirectRoute>,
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
        max_bytes: usize,
        settings: ProxySettings,
    ) -> Result<Self, BoxError> {
        // Other systems may lack the version and the key exchange that Keyhole's own connections require.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots.0)
            .with_no_client_auth();
        let tls = Arc::new(tls);
        let proxies = Arc::new(settings.matcher);
        Ok(Self {
            direct: Pool::new(tls.clone(), None, max_bytes),
            proxied: Pool::new(tls, Some(proxies.clone()), max_bytes),
            proxies,
            proxy_warning: settings.warning,
            direct_route: Mutex::new(DirectRoute::Untried),
        })
    }

    /// Reads the whole response. If the proxy does not lead to the server, it connects directly.
    pub async fn send(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        if !self.has_proxy(request.uri()) {
            let outcome = self.direct.send(request).await.map_err(HttpError::from);
            return outcome.map_err(|error| match &self.proxy_warning {
                Some(warning) => HttpError { text: format!("{error}; {warning}"), ..error },
                None => error,
            });
        }
        let route = *self.direct_route.lock();
        if route == DirectRoute::Works {
            match self.direct.send(request).await {
                Err(SendError::Connect(_)) => {}
                outcome => return Ok(outcome?),
            }
        }
        let proxied = self.proxied.send(request).await;
        let tries_direct = match &proxied {
            Ok(response) => {
                route == DirectRoute::Untried && REFUSALS.contains(&response.status().as_u16())
            }
            Err(error) => matches!(error, SendError::Connect(_)),
        };
        if !tries_direct {
            return Ok(proxied?);
        }
        let direct = self.direct.send(request).await;
        *self.direct_route.lock() =
            if direct.is_ok() { DirectRoute::Works } else { DirectRoute::Fails };
        match (proxied, direct) {
            (_, Ok(response)) | (Ok(response), _) => Ok(response),
            (Err(proxied), Err(direct)) => Err(HttpError::from_both(proxied.into(), direct.into())),
        }
    }

    /// Without TLS, a proxy would see the tokens.
    fn has_proxy(&self, uri: &Uri) -> bool {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        uri.scheme_str() == Some("https") && !is_loopback && self.proxies.intercept(uri).is_some()
    }
}

impl HttpError {
    fn from_both(proxied: Self, direct: Self) -> Self {
        Self {
            text: format!("through the proxy: {proxied}; directly: {direct}"),
            has_unknown_issuer: proxied.has_unknown_issuer || direct.has_unknown_issuer,
            ..direct
        }
    }
}

impl From<SendError> for HttpError {
    fn from(error: SendError) -> Self {
        let is_interrupted = matches!(error, SendError::Interrupted(_));
        let (SendError::Connect(error)
        | SendError::Interrupted(error)
        | SendError::Response(error)) = error;
        let cause = root_cause(&*error);
        let unknown_issuer = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let has_unknown_issuer = cause.downcast_ref() == Some(&unknown_issuer);
        let mut text = cause.to_string();
        // rustls has no variant for this, and prints only the name of webpki's.
        if text.contains("CaUsedAsEndEntity") {
            text = "the server presents a CA's certificate as its own; give it one with CA:FALSE"
                .to_owned();
        }
        Self { text, has_unknown_issuer, is_interrupted }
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
