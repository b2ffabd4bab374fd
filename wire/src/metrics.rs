//! A daemon's HTTP endpoints: `/metrics` for Prometheus, and the health checks `/healthz` and
//! `/readyz`.
//!
//! The endpoints are unauthenticated. Invariant: they are read-only, and expose no names of
//! secrets, services, tasks or operators. Callers can hold at most [`MAX_CONNECTIONS`] connections,
//! each for [`CONNECTION_TIMEOUT`].

mod page;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub use page::{MetricsPage, duration_histogram};
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::family::Family;
pub use prometheus_client::metrics::histogram::Histogram;

/// How many callers are served at the same time. Further callers wait.
const MAX_CONNECTIONS: usize = 64;
/// How long one connection may take, with its request and the answer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest request, in bytes. This is the smallest limit that the library allows.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// The pause before the next attempt to listen, or to accept a connection.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A daemon's metrics and readiness, evaluated on each request.
pub trait DaemonReport: Send + Sync + 'static {
    /// Adds the metrics to the page. This must not wait for a disk, a network or another process.
    fn collect_metrics(&self, page: &mut MetricsPage);

    /// Whether the daemon can do its work now. The error is one line with the reason.
    fn ready(&self) -> BoxFuture<'_, Result<(), String>>;
}

/// The report of a daemon that does not serve yet.
#[derive(Debug, Clone, Copy)]
pub struct StartingReport;

impl DaemonReport for StartingReport {
    fn collect_metrics(&self, _: &mut MetricsPage) {}

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        std::future::ready(Err("still starting; the log says what it waits for".to_owned())).boxed()
    }
}

type ReportReceiver = watch::Receiver<Arc<dyn DaemonReport>>;

/// Serves the endpoints until dropped.
#[derive(Debug)]
pub struct MetricsServer {
    report: watch::Sender<Arc<dyn DaemonReport>>,
    _serving: JoinSet<()>,
}

impl std::fmt::Debug for dyn DaemonReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Report")
    }
}

impl MetricsServer {
    /// Listens on `address` (`HOST:PORT`), if one is given. Until [`Self::set_report`] is called, the
    /// endpoints report that the daemon is starting. Must be called in a tokio runtime.
    ///
    /// The daemon works without its endpoints, so a failure to bind is logged and retried.
    #[must_use]
    pub fn start(address: Option<String>) -> Self {
        let (report, current) = watch::channel(Arc::new(StartingReport) as Arc<dyn DaemonReport>);
        let mut serving = JoinSet::new();
        if let Some(address) = address {
            serving.spawn(async move { serve(&listen(&address).await, current).await });
        }
        Self { report, _serving: serving }
    }

    /// Answers all further requests from this report.
    pub fn set_report(&self, report: impl DaemonReport) {
        self.report.send_replace(Arc::new(report));
    }
}

async fn listen(address: &str) -> TcpListener {
    let mut logged = None;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                let address = listener.local_addr().map_or(address.to_owned(), |at| at.to_string());
                tracing::info!(address, "serving metrics");
                return listener;
            }
            Err(error) => {
                if logged != Some(error.kind()) {
                    logged = Some(error.kind());
                    tracing::error!(%error, address, "cannot serve metrics; retrying until this address is free");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn serve(listener: &TcpListener, current: ReportReceiver) {
    let routes = TowerToHyperService::new(routes(current));
    let mut server = Builder::new(TokioExecutor::new()).http1_only();
    server.http1().keep_alive(false).max_buf_size(MAX_REQUEST_BYTES);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((connection, _)) => {
                    let server = server.clone();
                    let routes = routes.clone();
                    connections.spawn(async move {
                        let serving = server.serve_connection(TokioIo::new(connection), routes);
                        // A client that disconnects or times out can retry.
                        let _ = timeout(CONNECTION_TIMEOUT, serving).await;
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection for metrics");
                    sleep(RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

fn routes(current: ReportReceiver) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .with_state(current)
}

async fn metrics(State(current): State<ReportReceiver>) -> Response {
    let report = current.borrow().clone();
    let mut page = MetricsPage::new();
    report.collect_metrics(&mut page);
    ([(CONTENT_TYPE, page::CONTENT_TYPE)], page.text()).into_response()
}

async fn ready(State(current): State<ReportReceiver>) -> (StatusCode, String) {
    let report = current.borrow().clone();
    match report.ready().await {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", reason.replace('\n', " ")))
        }
    }
}

#[cfg(test)]
mod tests;
