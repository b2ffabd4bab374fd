//! One HTTP connection to a server that speaks JSON. Invariant: no error has a part of a request.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderMap};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use keyhole_domain::strip_bom;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Failure, MAX_INPUT_BYTES};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Where Debian and Red Hat keep the trusted certificates.
const SYSTEM_ROOTS: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

type AnyError = Box<dyn std::error::Error + Send + Sync>;
type Sender = SendRequest<Full<Bytes>>;

pub(super) struct HttpServer {
    address: Uri,
    ca: Option<String>,
    sender: Option<Sender>,
    /// They are sent with each request.
    pub(super) headers: HeaderMap,
}

impl HttpServer {
    /// `ca` is a file with the certificates to trust, in the place of the system's.
    pub(super) fn new(address: &str, ca: Option<String>) -> Result<Self, Failure> {
        let is_valid = |uri: &Uri| {
            matches!(uri.scheme_str(), Some("http" | "https")) && !address.contains(['@', '?'])
        };
        let address = address.parse().ok().filter(is_valid);
        let address = address
            .ok_or_else(|| Failure::new("the address is not valid: write https://HOST:PORT"))?;
        Ok(Self { address, ca, sender: None, headers: HeaderMap::new() })
    }

    pub(super) async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, Failure> {
        let answer = tokio::time::timeout(CALL_TIMEOUT, self.exchange(method, path, body)).await;
        answer.unwrap_or_else(|_| Err("no answer in time".into())).map_err(|why| {
            let hint = if has_unknown_issuer(&why) {
                "; name the file of its CA with the setting ca"
            } else {
                ""
            };
            Failure::new(format!("cannot reach {}: {why}{hint}", self.address))
        })
    }

    async fn exchange(
        &mut self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, AnyError> {
        let uri = format!("{}{path}", self.address.path().trim_end_matches('/'));
        let host = self.address.authority().map_or("", |it| it.as_str());
        let mut request =
            Request::builder().method(method).uri(uri).header(HOST, host).body(Full::from(body))?;
        request.headers_mut().extend(self.headers.clone());
        let mut kept = self.sender.take();
        if let Some(sender) = &mut kept
            && sender.ready().await.is_err()
        {
            kept = None;
        }
        let mut sender = match kept {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_INPUT_BYTES).collect().await?.to_bytes();
        self.sender = Some(sender);
        Ok(Response::from_parts(head, body))
    }

    async fn connect(&self) -> Result<Sender, AnyError> {
        let has_tls = self.address.scheme_str() == Some("https");
        let host = self.address.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.address.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        if !has_tls {
            return handshake(stream).await;
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(self.roots()?)
            .with_no_client_auth();
        let name = ServerName::try_from(host.to_owned())?;
        handshake(TlsConnector::from(Arc::new(tls)).connect(name, stream).await?).await
    }

    fn roots(&self) -> Result<RootCertStore, AnyError> {
        let system = || SYSTEM_ROOTS.into_iter().find(|path| std::path::Path::new(path).exists());
        let path = self
            .ca
            .as_deref()
            .or_else(system)
            .ok_or("this machine trusts no CA; name a file with the setting ca")?;
        let text = std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
        let text = strip_bom(&text);
        let mut roots = RootCertStore::empty();
        match roots.add_parsable_certificates(CertificateDer::pem_slice_iter(text).flatten()) {
            (0, _) => Err(format!("{path} has no certificate in PEM").into()),
            _ => Ok(roots),
        }
    }
}

fn has_unknown_issuer(error: &AnyError) -> bool {
    let cause = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    matches!(
        cause.and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer))
    )
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<Sender, AnyError> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // It ends when the sender is dropped.
    tokio::spawn(connection);
    Ok(sender)
}
