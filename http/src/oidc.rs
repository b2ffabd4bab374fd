//! Requests to an OpenID Connect provider, which managers and the CLI both make.
//!
//! Invariant: every request uses verified TLS, follows no redirect, and is limited in size and time. No
//! error quotes a request or a response.

use hyper::body::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, Uri};
use keyhole_wire::tls::certificate::{CertificateError, csr_public_key, public_key_digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::client::{BoxError, HttpClient, Roots};

/// With 200 groups, a token of Microsoft Entra has about 11 KiB.
pub const MAX_TOKEN_BYTES: usize = 15 << 10;
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// What a provider publishes about itself. A provider for pipelines has no endpoints.
#[derive(Debug, Deserialize)]
pub struct ProviderMetadata {
    issuer: String,
    pub jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub device_authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
}

#[derive(Debug)]
pub struct ProviderClient {
    http: HttpClient,
    /// What to do about an untrusted certificate.
    advice: &'static str,
}

impl ProviderClient {
    /// Trusts only the certificates in `ca`, which are DER. Without any, it trusts those of this machine.
    pub fn new(ca: &[impl AsRef<[u8]>]) -> Result<Self, BoxError> {
        if ca.is_empty() {
            let advice = "point SSL_CERT_FILE at a readable file with its CA, or give the operator \
                          --issuer-ca";
            return Ok(Self { advice, ..Self::with_system_roots()? });
        }
        let http = HttpClient::new(Roots::from_der(ca)?, MAX_RESPONSE_BYTES)?;
        Ok(Self { http, advice: "check the operator's --issuer-ca" })
    }

    pub fn with_system_roots() -> Result<Self, BoxError> {
        let http = HttpClient::new(Roots::system()?, MAX_RESPONSE_BYTES)?;
        Ok(Self { http, advice: "point SSL_CERT_FILE at its CA" })
    }

    pub async fn discover(&self, issuer: &str) -> Result<ProviderMetadata, BoxError> {
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let metadata: ProviderMetadata = self.get(&url, None).await?;
        if metadata.issuer != issuer {
            return Err(
                "its metadata names another issuer; the address must match exactly, including a \
                 final slash"
                    .into(),
            );
        }
        Ok(metadata)
    }

    pub async fn get<T: DeserializeOwned>(
        &self,
        url: &str,
        bearer: Option<&str>,
    ) -> Result<T, BoxError> {
        let mut request = Request::builder();
        if let Some(token) = bearer {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let response = self.send(url, request, Vec::new()).await?;
        if !response.status().is_success() {
            return Err(format!("it answered with HTTP {}", response.status()).into());
        }
        parse(&response)
    }

    /// Also parses the answer to a refused request, because OAuth's errors are JSON.
    pub async fn post<T: DeserializeOwned>(&self, url: &str, form: &str) -> Result<T, BoxError> {
        let request = Request::builder()
            .method(Method::POST)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        parse(&self.send(url, request, form.into()).await?)
    }

    async fn send(
        &self,
        url: &str,
        request: Builder,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, BoxError> {
        let uri: Uri = url.parse()?;
        if uri.scheme_str() != Some("https") {
            return Err("one of its addresses does not begin with https://".into());
        }
        let request =
            request.uri(uri).header(ACCEPT, "application/json").header(USER_AGENT, "keyhole");
        match self.http.send(&request.body(body.into())?).await {
            Err(error) if error.has_unknown_issuer => {
                Err(format!("{error}; {}", self.advice).into())
            }
            outcome => Ok(outcome?),
        }
    }
}

fn parse<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, BoxError> {
    serde_json::from_slice(response.body()).map_err(|_| {
        format!("its answer (HTTP {}) is not the expected JSON", response.status()).into()
    })
}

/// The `nonce` that binds a token to the key in a certificate request.
pub fn nonce_for(csr: &[u8]) -> Result<String, CertificateError> {
    let digest = public_key_digest(&csr_public_key(csr)?);
    Ok(digest.iter().map(|byte| format!("{byte:02x}")).collect())
}
