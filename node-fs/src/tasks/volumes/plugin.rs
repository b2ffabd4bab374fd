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
use axum::routing::post;
use keyhole_domain::Target;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Volumes;
use super::store::ContainerEngine;

/// The fields of all requests. Each request uses only some of them.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Call {
    name: String,
    #[serde(rename = "ID")]
    id: String,
    opts: Option<std::collections::BTreeMap<String, String>>,
}

type Answer = (StatusCode, String);

fn answer(result: Result<Value, String>) -> Answer {
    match result {
        Ok(value) => (StatusCode::OK, value.to_string()),
        Err(error) => {
            tracing::info!(error, "refused a container engine's request");
            let text = json!({ "Err": format!("keyhole: {error}") }).to_string();
            (StatusCode::INTERNAL_SERVER_ERROR, text)
        }
    }
}

/// Reads a request about a volume.
fn read(body: &Bytes) -> Result<Call, String> {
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

/// The engine that asks. Podman names the type of what it sends, and Docker only the type that it
/// accepts. The process at the other end would not tell it to a node in a container, which does not see
/// the machine's processes.
fn engine(headers: &HeaderMap) -> ContainerEngine {
    let sent = headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
    if sent.is_some_and(|sent| sent.starts_with(b"application/vnd.docker.plugins")) {
        ContainerEngine::Podman
    } else {
        ContainerEngine::Docker
    }
}

/// The answers to an engine's requests.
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

/// The answers of a node that has no volumes yet.
pub(super) fn refusals(why: &'static str) -> Router {
    let implements = || async { answer(Ok(json!({ "Implements": ["VolumeDriver"] }))) };
    let refuse = move || async move { answer(Err(why.to_owned())) };
    Router::new().route("/Plugin.Activate", post(implements)).fallback(refuse)
}

async fn activate(State(volumes): State<Arc<Volumes>>) -> Answer {
    volumes.look_soon();
    answer(Ok(json!({ "Implements": ["VolumeDriver"] })))
}

async fn capabilities() -> Answer {
    answer(Ok(json!({ "Capabilities": { "Scope": "local" } })))
}

async fn create(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Answer {
    answer(async { volumes.create(engine(&headers), read(&body)?).await }.await)
}

async fn remove(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Answer {
    answer(
        async {
            volumes.delete(engine(&headers), &read(&body)?.name).await?;
            Ok(json!({ "Err": "" }))
        }
        .await,
    )
}

async fn mount(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Answer {
    answer(
        async {
            let call = read(&body)?;
            let place = volumes.mount(engine(&headers), &call.name, &call.id).await?;
            Ok(json!({ "Mountpoint": place, "Err": "" }))
        }
        .await,
    )
}

async fn unmount(State(volumes): State<Arc<Volumes>>, body: Bytes) -> Answer {
    answer(
        async {
            let call = read(&body)?;
            volumes.unmount(&call.name, &call.id).await;
            Ok(json!({ "Err": "" }))
        }
        .await,
    )
}

async fn get(State(volumes): State<Arc<Volumes>>, headers: HeaderMap, body: Bytes) -> Answer {
    answer(
        async {
            let name = read(&body)?.name;
            let place = volumes.place(engine(&headers), &name).await?;
            let volume = json!({ "Name": name, "Mountpoint": place });
            Ok(json!({ "Volume": volume, "Mountpoint": place, "Err": "" }))
        }
        .await,
    )
}

async fn list(State(volumes): State<Arc<Volumes>>, headers: HeaderMap) -> Answer {
    let names = volumes.names(engine(&headers)).await;
    let volumes: Vec<Value> = names.into_iter().map(|name| json!({ "Name": name })).collect();
    answer(Ok(json!({ "Volumes": volumes, "Err": "" })))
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
