//! Request and response bodies of the Docker engine's HTTP API.

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use keyhole_terminal::failure::Failure;
use serde_json::Value;

/// Largest body that is buffered. Responses grow with the number of services.
const MAX_BODY_BYTES: usize = 1 << 30;

/// Reads a whole body as JSON. An empty body is `null`.
pub(crate) async fn read_json(body: Body) -> Result<Value, Failure> {
    let bytes = axum::body::to_bytes(body, MAX_BODY_BYTES).await.map_err(Failure::new)?;
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&bytes).map_err(|error| Failure::new(format!("invalid JSON: {error}")))
}

/// Builds a new body, and removes the headers that described the old one.
pub(crate) fn replace_body(headers: &mut HeaderMap, value: &Value) -> Body {
    headers.remove(CONTENT_LENGTH);
    headers.remove(TRANSFER_ENCODING);
    Body::from(value.to_string())
}

/// Edits the JSON body of a successful response.
pub(crate) async fn edit_response(
    response: Response,
    edit: impl FnOnce(&mut Value),
) -> Result<Response, Failure> {
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let mut value = read_json(body).await?;
    edit(&mut value);
    let body = replace_body(&mut parts.headers, &value);
    Ok(Response::from_parts(parts, body))
}

pub(crate) fn json_response(status: StatusCode, value: &Value) -> Response {
    let mut response = Response::new(Body::from(value.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn empty_response(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// A failure that the proxy reports as 400 Bad Request.
pub(crate) fn refused(reason: &str) -> Failure {
    Failure::from(tonic::Status::invalid_argument(reason))
}

/// The parts of a request's path, without the version of the API that may come first: `/v1.41/secrets`.
pub(crate) fn segments(path: &str) -> Vec<&str> {
    let mut segments: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    if segments.first().is_some_and(|first| first.starts_with('v') && first.contains('.')) {
        segments.remove(0);
    }
    segments
}

/// The string in a JSON value, or `""` for any other type.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The items of a JSON array. The engine writes `null` for an empty one.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
