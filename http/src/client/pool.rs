//! Reusable connections along one route: directly, or through a proxy.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Request, Response, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt, service_fn};

use super::BoxError;

/// From connecting to the last byte of the response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A proxy that hangs must leave time for a direct connection.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5);
/// A load balancer may drop an idle connection without a word, which would cost the next call its timeout.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);

type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;

#[derive(Debug)]
pub(super) enum SendError {
    /// Nothing was sent.
    Connect(BoxError),
    Interrupted(BoxError),
    /// It is late, incomplete or too large.
    Response(BoxError),
}

#[derive(Debug)]
pub(super) struct Pool {
    client: Client<BoxCloneSyncService<Uri, Stream, BoxError>, Full<Bytes>>,
    max_response_bytes: usize,
}

impl Pool {
    pub(super) fn new(
        tls: Arc<ClientConfig>,
        proxies: Option<Arc<Matcher>>,
        max_response_bytes: usize,
    ) -> Self {
        let connector = service_fn(move |uri: Uri| {
            let proxy = proxies.as_ref().and_then(|proxies| proxies.intercept(&uri));
            connect(uri, tls.clone(), proxy)
        });
        let client = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(MAX_IDLE_TIME)
            .build(BoxCloneSyncService::new(connector));
        Self { client, max_response_bytes }
    }

    pub(super) async fn send(
        &self,
        request: &Request<Bytes>,
    ) -> Result<Response<Bytes>, SendError> {
        let outcome = timeout(CALL_TIMEOUT, self.exchange(request.clone())).await;
        outcome.map_err(|_| SendError::Response("the request timed out".into()))?
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, SendError> {
        let (head, body) = match self.client.request(request.map(Full::new)).await {
            Ok(response) => response.into_parts(),
            Err(error) if error.is_connect() => return Err(SendError::Connect(error.into())),
            Err(error) => return Err(SendError::Interrupted(error.into())),
        };
        let body = Limited::new(body, self.max_response_bytes).collect().await;
        Ok(Response::from_parts(head, body.map_err(SendError::Response)?.to_bytes()))
    }
}

async fn connect(
    uri: Uri,
    tls: Arc<ClientConfig>,
    proxy: Option<Intercept>,
) -> Result<Stream, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    tcp.enforce_http(false);
    let Some(proxy) = proxy else { return HttpsConnector::from((tcp, tls)).oneshot(uri).await };
    let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    let connecting = HttpsConnector::from((tunnel, tls)).oneshot(uri);
    timeout(PROXY_TIMEOUT, connecting).await.map_err(|_| "it timed out")?
}
