//! A dry run of `docker stack deploy`. Docker's client creates one object after another, so only a
//! dry run can refuse the last object before the first is created.

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use keyhole_terminal::failure::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::engine::DockerEngine;
use crate::http::{edit_response, items, json_response, read_json, segments};

/// The objects that a dry run has simulated, and Keyhole's first refusal.
#[derive(Debug, Default)]
pub(crate) struct DryRun(Mutex<DryRunState>);

#[derive(Debug, Default)]
struct DryRunState {
    /// Each object's kind, and its description as the engine would give it.
    objects: Vec<(String, Value)>,
    refusal: Option<String>,
}

impl DryRun {
    /// Simulates creating an object of a kind such as `secrets`.
    pub(crate) fn create(&self, kind: &str, spec: &Value) -> Response {
        let mut state = self.0.lock();
        let id = format!("rehearsal{}", state.objects.len());
        state.objects.push((kind.to_owned(), json!({"ID": id, "Spec": spec})));
        json_response(StatusCode::CREATED, &json!({"ID": id}))
    }

    pub(crate) fn objects(&self, kind: &str) -> Vec<Value> {
        let state = self.0.lock();
        state
            .objects
            .iter()
            .filter(|(other, _)| other == kind)
            .map(|(_, object)| object.clone())
            .collect()
    }

    pub(crate) fn record_refusal(&self, refusal: &Failure) {
        self.0.lock().refusal.get_or_insert_with(|| refusal.to_string());
    }

    pub(crate) fn refusal(&self) -> Option<String> {
        self.0.lock().refusal.clone()
    }

    /// Forwards reads to the engine, and simulates writes.
    pub(crate) async fn forward(
        &self,
        engine: &DockerEngine,
        request: Request,
    ) -> Result<Response, Failure> {
        let path = request.uri().path().to_owned();
        match (request.method(), segments(&path).as_slice()) {
            (&Method::GET, ["configs"]) => {
                edit_response(engine.forward(request).await?, |configs| {
                    *configs = [items(configs), &self.objects("configs")].concat().into();
                })
                .await
            }
            // Keeps the client from waiting for a registry or for containers.
            (&Method::GET, ["distribution" | "tasks", ..]) => Ok(json_response(
                StatusCode::NOT_FOUND,
                &json!({"message": "not available in a dry run"}),
            )),
            (&Method::GET | &Method::HEAD, _) => engine.forward(request).await,
            (_, [kind, "create"]) => Ok(self.create(kind, &read_json(request.into_body()).await?)),
            _ => Ok(json_response(StatusCode::OK, &json!({}))),
        }
    }
}
