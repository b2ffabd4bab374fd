//! Serves Docker's API on a Unix socket, and routes each request to its handler.

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use keyhole_terminal::failure::Failure;
use keyhole_wire::private_socket::{ListenerError, listen};
use serde_json::json;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tonic::Code;

use crate::compose::project::ComposeProject;
use crate::compose::{containers, rollouts};
use crate::foreground::ForegroundRecords;
use crate::http::{json_response, segments};
use crate::run::RunSecrets;
use crate::session::DockerSession;
use crate::{launcher, secrets, services};

/// The state that the request handlers share.
#[derive(Debug, Clone)]
pub(crate) struct Proxy {
    pub(crate) session: Arc<DockerSession>,
    /// The project, if the client is Docker Compose and creates containers.
    pub(crate) project: Option<Arc<ComposeProject>>,
    /// The values of `--secret`, if the client is `docker run` or `docker create`.
    pub(crate) run_secrets: Option<Arc<RunSecrets>>,
    /// Set if the client ends with the containers that it starts.
    pub(crate) foreground: Option<Arc<ForegroundRecords>>,
}

impl Proxy {
    pub(crate) fn new(session: DockerSession) -> Self {
        Self { session: Arc::new(session), project: None, run_secrets: None, foreground: None }
    }

    /// Creates a socket with mode 0600 and serves it.
    pub(crate) fn listen(&self, path: &Path) -> Result<JoinHandle<()>, Failure> {
        let to_failure = |error: &dyn std::fmt::Display| {
            Failure::new(format!("cannot listen on {}: {error}", path.display()))
        };
        let listener = listen(path).map_err(|error| match error {
            ListenerError::InUse { .. } => to_failure(&"the socket is in use by another process"),
            other => Failure::new(other),
        })?;
        listener.set_nonblocking(true).map_err(|error| to_failure(&error))?;
        let listener = UnixListener::from_std(listener).map_err(|error| to_failure(&error))?;
        let router = Router::new().fallback(handle).with_state(self.clone());
        Ok(tokio::spawn(async move {
            // It serves until the task is aborted.
            let _ = axum::serve(listener, router).await;
        }))
    }

    async fn route(&self, request: Request) -> Result<Response, Failure> {
        let session = &self.session;
        let path = request.uri().path().to_owned();
        match (request.method(), segments(&path).as_slice(), &self.project) {
            (_, ["secrets", rest @ ..], _) => secrets::handle(session, rest, request).await,
            (&Method::POST, ["services", "create"], _) => services::create(session, request).await,
            (&Method::POST, ["services", id, "update"], _) => {
                services::update(session, id, request).await
            }
            (&Method::DELETE, ["services", id], _) => services::remove(session, id, request).await,
            (&Method::GET, ["services" | "tasks"] | ["services" | "tasks", _], _) => {
                services::show(session, request).await
            }
            (&Method::POST, ["containers", id, "start" | "restart"], project) => {
                if let Some(records) = &self.foreground {
                    records.add(id)?;
                }
                containers::start(session, project.as_deref(), id, request).await
            }
            (&Method::POST, ["containers", "create"], project) => match &self.run_secrets {
                Some(secrets) => secrets.create(session, request).await,
                None => containers::create(session, project.as_deref(), request).await,
            },
            (&Method::GET, ["containers", _, "json"], Some(project))
                if project.resolver.command_line.waits() =>
            {
                rollouts::inspect(session, project, request).await
            }
            (&Method::DELETE, ["containers", id], Some(project)) => {
                containers::remove(session, project, id, request).await
            }
            (&Method::POST, ["containers", id, "exec"], _) => {
                launcher::exec(session, id, request).await
            }
            (_, ["_ping"], _) => Ok(session.forward(request).await.unwrap_or_else(|_| ping())),
            _ => session.forward(request).await,
        }
    }
}

async fn handle(State(proxy): State<Proxy>, request: Request) -> Response {
    proxy.route(request).await.unwrap_or_else(|failure| {
        if let Some(dry_run) = &proxy.session.dry_run
            && failure.grpc_code() != Some(Code::NotFound)
        {
            dry_run.record_refusal(&failure);
        }
        let status = match failure.grpc_code() {
            Some(Code::NotFound) => StatusCode::NOT_FOUND,
            Some(Code::AlreadyExists) => StatusCode::CONFLICT,
            Some(Code::PermissionDenied | Code::Unauthenticated) => StatusCode::FORBIDDEN,
            Some(Code::InvalidArgument | Code::FailedPrecondition) => StatusCode::BAD_REQUEST,
            Some(Code::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        json_response(status, &json!({"message": failure.to_string()}))
    })
}

/// Returns a response to `/_ping`.
///
/// Every Docker client pings first. Answering in the engine's place lets `docker secret` work on
/// machines without an engine.
fn ping() -> Response {
    let mut response = Response::new(Body::from("OK"));
    response.headers_mut().insert("api-version", HeaderValue::from_static("1.41"));
    response
}
