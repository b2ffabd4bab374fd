//! The HTTP interface of a volume plugin, which Docker and Podman call on a unix socket.
//!
//! An answer has the status 200 and an empty `Err`, or the status 500 and the reason in `Err`. The
//! engine shows this reason to the user.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use keyhole_domain::Target;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Volumes;
use super::store::ContainerEngine;

/// The fields of all requests. Each request uses only some of them.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Call {
    name: String,
    #[serde(rename = "ID")]
    id: String,
    opts: Option<std::collections::BTreeMap<String, String>>,
}

type Reply = Result<String, PluginError>;

/// The reason for refusing a request.
struct PluginError(String);

impl From<String> for PluginError {
    fn from(reason: String) -> Self {
        Self(reason)
    }
}

impl IntoResponse for PluginError {
    fn into_response(self) -> Response {
        let Self(error) = self;
        tracing::info!(error, "refused a container engine's request");
        let text = json!({ "Err": format!("keyhole: {error}") }).to_string();
        (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
    }
}

fn ok(body: Value) -> Reply {
    Ok(body.to_string())
}

pub(crate) fn parse_request(body: &Bytes) -> Result<Call, String> {
    // If the connection breaks, Docker repeats its request with an empty body.
    let call = if body.is_empty() { Ok(Call::default()) } else { serde_json::from_slice(body) };
    match call {
        Ok(call) if call.name.is_empty() => {
            Err("the node restarted during this request: start the container again, or repeat the command".to_owned())
        }
        Ok(call) => Ok(call),
        Err(error) => Err(format!("the request cannot be read: {error}")),
    }
}

/// Which engine is calling. Podman sets `Content-Type`, and Docker only `Accept`. The peer's pid
/// would not help a node in a container, which does not see the machine's processes.
fn engine(headers: &HeaderMap) -> ContainerEngine {
    let sent = headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
    if sent.is_some_and(|sent| sent.starts_with(b"application/vnd.docker.plugins")) {
        ContainerEngine::Podman
    } else {
        ContainerEngine::Docker
    }
}

pub(super) fn routes(volumes: Arc<Volumes>) -> Router {
    Router::new()
        .route("/Plugin.Activate", post(activate))
        .route("/VolumeDriver.Create", post(create))
        .route("/VolumeDriver.Remove", post(remove))
        .route("/VolumeDriver.Mount", post(mount))
        .route("/VolumeDriver.Unmount", post(unmount))
        .route("/VolumeDriver.Path", post(get))
        .route("/VolumeDriver.Get", post(get))
        .route("/VolumeDriver.List", post(list))
        .route("/VolumeDriver.Capabilities", post(capabilities))
        .with_state(volumes)
}

/// The routes of a node that cannot serve volumes.
pub(super) fn refusals(reason: &'static str) -> Router {
    Router::new()
        .route("/Plugin.Activate", post(|| async { ok(json!({ "Implements": ["VolumeDriver"] })) }))
        .fallback(move || async move { PluginError(reason.to_owned()) })
}

async fn activate(State(volumes): State<Arc<Volumes>>) -> Reply {
    volumes.request_scan();
    ok(json!({ "Implements": ["VolumeDriver"] }))
}

async fn capabilities() -> Reply {
    ok(json!({ "Capabilities": { "Scope": "local" } }))
}

async fn create(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Reply {
    ok(volumes.create(engine(&headers), parse_request(&body)?).await?)
}

async fn remove(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Reply {
    volumes.delete(engine(&headers), &parse_request(&body)?.name).await?;
    ok(json!({ "Err": "" }))
}

async fn mount(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Reply {
    let call = parse_request(&body)?;
    let mount_point = volumes.mount(engine(&headers), &call.name, &call.id).await?;
    ok(json!({ "Mountpoint": mount_point, "Err": "" }))
}

async fn unmount(State(volumes): State<Arc<Volumes>>, body: Bytes) -> Reply {
    let call = parse_request(&body)?;
    volumes.unmount(&call.name, &call.id).await;
    ok(json!({ "Err": "" }))
}

async fn get(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Reply {
    let name = parse_request(&body)?.name;
    // The protocol has an empty path for a volume that is not mounted.
    let mount_point = volumes.mount_point(engine(&headers), &name).await?.unwrap_or_default();
    let volume = json!({ "Name": name, "Mountpoint": mount_point });
    ok(json!({ "Volume": volume, "Mountpoint": mount_point, "Err": "" }))
}

async fn list(State(volumes): State<Arc<Volumes>>, headers: HeaderMap) -> Reply {
    let names = volumes.names(engine(&headers)).await;
    let volumes: Vec<Value> = names.into_iter().map(|name| json!({ "Name": name })).collect();
    ok(json!({ "Volumes": volumes, "Err": "" }))
}

impl Volumes {
    async fn create(&self, engine: ContainerEngine, call: Call) -> Result<Value, String> {
        let opts = call.opts.unwrap_or_default();
        if let Some(other) = opts.keys().find(|key| !["service", "file"].contains(&key.as_str())) {
            return Err(format!(
                "unknown option {other:?}; the options are \"service\" and \"file\""
            ));
        }
        let service = opts.get("service").cloned().unwrap_or_else(|| call.name.clone());
        let file = opts.get("file").map(|file| file.parse::<Target>()).transpose();
        self.add(engine, call.name, service, file.map_err(|error| error.to_string())?).await?;
        Ok(json!({ "Err": "" }))
    }
}
