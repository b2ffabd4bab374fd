//! Calls the API server of Kubernetes with the token of this pod.
//!
//! Invariants: no error has a part of a request, which may be a token. Each call is safe to repeat.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER};
use hyper::{Method, Request, Response, StatusCode};
use keyhole_http::{BoxError, HttpClient, Roots};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Anybody who reaches the port can ask to join, and must not flood the API server through this manager.
const MAX_CONCURRENT_CALLS: usize = 16;
/// Enough for the metadata of 5,000 machines.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// This includes the wait for a turn.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const JSON: &str = "application/json";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("{0}; --kubernetes works only in a pod with the token of its service account")]
    NoAccount(String),
    #[error("cannot reach the Kubernetes API at {address}: {reason}")]
    Unreachable { address: String, reason: String },
    #[error("the Kubernetes API returned {status}: {message}")]
    Refused { status: StatusCode, message: String, retry_after: Option<Duration> },
    #[error("cannot parse the response of the Kubernetes API")]
    Unreadable,
}

#[derive(Debug)]
pub(super) struct ApiServer {
    host: String,
    port: u16,
    account_dir: PathBuf,
    calls: Semaphore,
    /// Dropped after a failure: the CA may have changed, or a new connection may reach a server that works.
    client: Mutex<Option<Arc<HttpClient>>>,
}

impl ApiServer {
    pub(super) fn new(account_dir: &Path) -> Result<Self, ApiError> {
        let host = std::env::var("KUBERNETES_SERVICE_HOST").ok();
        let port = std::env::var("KUBERNETES_SERVICE_PORT").ok().and_then(|port| port.parse().ok());
        let missing = "KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set";
        let (host, port) = host.zip(port).ok_or_else(|| ApiError::NoAccount(missing.to_owned()))?;
        Ok(Self {
            host,
            port,
            account_dir: account_dir.to_owned(),
            calls: Semaphore::new(MAX_CONCURRENT_CALLS),
            client: Mutex::default(),
        })
    }

    /// Reads a file of this pod's service account.
    /// Kubernetes replaces these files from time to time, so they are read for each call.
    pub(super) fn account_file(&self, name: &str) -> Result<String, ApiError> {
        let path = self.account_dir.join(name);
        std::fs::read_to_string(&path).map_err(|error| {
            ApiError::NoAccount(format!("cannot read {}: {error}", path.display()))
        })
    }

    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        self.send(method, path, JSON, body).await
    }

    /// Lists objects without their content, which is large.
    pub(super) async fn list_metadata(&self, path: &str) -> Result<Value, ApiError> {
        self.send(Method::GET, path, METADATA_LIST, None).await
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let address = if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        };
        // An object that says what it is can be applied, which also creates it.
        let content_type = match (&method, body.and_then(|body| body.get("kind"))) {
            (&Method::PATCH, Some(_)) => "application/apply-patch+yaml",
            (&Method::PATCH, None) => "application/merge-patch+json",
            _ => JSON,
        };
        let request = Request::builder()
            .method(method)
            .uri(format!("https://{address}{path}"))
            .header(AUTHORIZATION, format!("Bearer {}", self.account_file("token")?.trim()))
            .header(ACCEPT, accept)
            .header(CONTENT_TYPE, content_type)
            .body(body.map(Value::to_string).unwrap_or_default().into());
        let roots = self.account_file("ca.crt")?;
        let outcome = timeout(CALL_TIMEOUT, async { self.exchange(&roots, &request?).await }).await;
        let outcome = outcome.unwrap_or_else(|_| Err("the request timed out".into()));
        if !outcome.as_ref().is_ok_and(|response| !response.status().is_server_error()) {
            *self.client.lock() = None;
        }
        let response = outcome
            .map_err(|reason| ApiError::Unreachable { address, reason: reason.to_string() })?;
        let status = response.status();
        let json = serde_json::from_slice::<Value>(response.body());
        if status.is_success() {
            return json.map_err(|_| ApiError::Unreadable);
        }
        let message = json.unwrap_or_default()["message"].as_str().unwrap_or_default().to_owned();
        let seconds =
            response.headers().get(RETRY_AFTER).and_then(|text| text.to_str().ok()?.parse().ok());
        Err(ApiError::Refused { status, message, retry_after: seconds.map(Duration::from_secs) })
    }

    async fn exchange(
        &self,
        roots: &str,
        request: &Request<Bytes>,
    ) -> Result<Response<Bytes>, BoxError> {
        let _permit = self.calls.acquire().await?;
        let known = self.client.lock().clone();
        if let Some(client) = known {
            match client.send(request).await {
                Err(error) if error.is_interrupted || error.has_unknown_issuer => {}
                outcome => return Ok(outcome?),
            }
        }
        let roots = Roots::from_der(&keyhole_wire::pem::certificates(roots.as_bytes())?)?;
        let client = Arc::new(HttpClient::without_proxy(roots, MAX_RESPONSE_BYTES)?);
        *self.client.lock() = Some(client.clone());
        Ok(client.send(request).await?)
    }
}
