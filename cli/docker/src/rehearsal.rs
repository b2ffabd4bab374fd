//! A run of `docker stack deploy` that changes nothing. Docker's client makes one object after the other,
//! so only a rehearsal can refuse the last one before the first one is made.

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use keyhole_terminal::failure::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::engine::DockerEngine;
use crate::http::{edit_answer, read_json, reply, segments};

/// What a rehearsal has pretended to make, and Keyhole's first refusal.
#[derive(Debug, Default)]
pub(crate) struct Rehearsal(Mutex<PretendedObjects>);

#[derive(Debug, Default)]
struct PretendedObjects {
    /// Each object as the engine would describe it, with the first word of its path.
    objects: Vec<(String, Value)>,
    refusal: Option<String>,
}

impl Rehearsal {
    /// Pretends to make an object of a kind such as `secrets`, and returns the answer.
    pub(crate) fn create(&self, kind: &str, spec: &Value) -> Response {
        let mut pretended = self.0.lock();
        let id = format!("rehearsal{}", pretended.objects.len());
        pretended.objects.push((kind.to_owned(), json!({"ID": id, "Spec": spec})));
        reply(StatusCode::CREATED, &json!({"ID": id}))
    }

    /// The pretended objects of a kind.
    pub(crate) fn objects(&self, kind: &str) -> Vec<Value> {
        let pretended = self.0.lock();
        pretended.objects.iter().filter(|it| it.0 == kind).map(|it| it.1.clone()).collect()
    }

    pub(crate) fn note_refusal(&self, refusal: &Failure) {
        self.0.lock().refusal.get_or_insert_with(|| refusal.to_string());
    }

    pub(crate) fn refusal(&self) -> Option<String> {
        self.0.lock().refusal.clone()
    }

    /// Answers in the place of the engine, which gets only requests that read.
    pub(crate) async fn forward(
        &self,
        engine: &DockerEngine,
        request: Request,
    ) -> Result<Response, Failure> {
        let path = request.uri().path().to_owned();
        match (request.method(), segments(&path).as_slice()) {
            (&Method::GET, ["configs"]) => {
                let add = |all: &mut Value| {
                    *all = [super::http::items(all), &self.objects("configs")].concat().into();
                };
                edit_answer(engine.forward(request).await?, add).await
            }
            // Nobody has to wait for a registry or for containers.
            (&Method::GET, ["distribution" | "tasks", ..]) => {
                Ok(reply(StatusCode::NOT_FOUND, &json!({"message": "this is a rehearsal"})))
            }
            (&Method::GET | &Method::HEAD, _) => engine.forward(request).await,
            (_, [kind, "create"]) => Ok(self.create(kind, &read_json(request.into_body()).await?)),
            _ => Ok(reply(StatusCode::OK, &json!({}))),
        }
    }
}
