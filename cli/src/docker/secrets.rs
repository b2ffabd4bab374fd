//! The requests about secrets, which Keyhole answers.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::engine;
use super::proxy::{Proxy, reply, warn};
use crate::failure::Failure;
use crate::operator::secret::apply::apply;
use crate::operator::secret::remove::{lost_rollbacks, remove};
use crate::operator::{ManagerClient, about, labels, object};
use crate::render::filter::{Filter, Subject};
use crate::render::time;
use crate::value::Operation;

/// Answers a request. `rest` is the path after `/secrets`.
pub(super) async fn answer(
    proxy: &Proxy,
    rest: &[&str],
    request: Request,
) -> Result<Response, Failure> {
    let method = request.method().clone();
    let query = request.uri().query().unwrap_or_default().to_owned();
    let mut manager = ManagerClient::connect(&proxy.global).await?;
    match (method, rest) {
        (Method::GET, []) => list(&mut manager, &query).await,
        (Method::POST, ["create"]) => create(&mut manager, request.into_body()).await,
        (Method::GET, [secret]) => {
            let found = manager.api.inspect_secret(object(secret)).await.map_err(about(secret))?;
            Ok(reply(StatusCode::OK, &shown(found.get_ref())))
        }
        (Method::POST, [secret, "update"]) => {
            update(&mut manager, secret, request.into_body()).await
        }
        (Method::DELETE, [secret]) => {
            let mut removed = remove(&mut manager, secret).await;
            // A service that was removed a moment ago may still have the secret.
            if removed.is_err() && proxy.leaving.finished().await {
                removed = remove(&mut manager, secret).await;
            }
            let removed = removed.map_err(about(secret))?;
            lost_rollbacks(&removed).iter().for_each(|warning| warn(warning));
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Ok(reply(StatusCode::NOT_FOUND, &json!({"message": "page not found"}))),
    }
}

async fn list(manager: &mut ManagerClient, query: &str) -> Result<Response, Failure> {
    let filters = filters(query)?;
    let mut secrets = manager.api.list_secrets(v1::ListRequest {}).await?.into_inner().secrets;
    secrets.retain(|secret| {
        let (id, name) = (secret.id.as_str(), secret.name.as_str());
        Filter::admit(&filters, &Subject { id, name, labels: Some(&secret.labels), others: &[] })
    });
    Ok(reply(StatusCode::OK, &secrets.iter().map(shown).collect()))
}

/// The filters of a query. Docker's clients write them as `{"label":["a=b"]}` or as
/// `{"label":{"a=b":true}}`.
fn filters(query: &str) -> Result<Vec<Filter>, Failure> {
    let Some(text) = query.split('&').find_map(|pair| pair.strip_prefix("filters=")) else {
        return Ok(Vec::new());
    };
    let text = text.replace('+', " ");
    let bytes: Vec<u8> = percent_decode_str(&text).collect();
    let wrong = |why: &dyn std::fmt::Display| refused(&format!("invalid filters: {why}"));
    let value: Value = serde_json::from_slice(&bytes).map_err(|error| wrong(&error))?;
    let mut filters = Vec::new();
    for (key, values) in value.as_object().ok_or_else(|| wrong(&"not an object"))? {
        let texts: Vec<&str> = match values {
            Value::Array(list) => list.iter().filter_map(Value::as_str).collect(),
            Value::Object(map) => map.keys().map(String::as_str).collect(),
            _ => return Err(wrong(key)),
        };
        for text in texts {
            filters.push(format!("{key}={text}").parse::<Filter>().map_err(|why| wrong(&why))?);
        }
    }
    Filter::check(&filters, &["id", "name", "names", "label"]).map_err(|why| refused(&why))?;
    Ok(filters)
}

async fn create(manager: &mut ManagerClient, body: Body) -> Result<Response, Failure> {
    let mut spec = engine::json(body).await?;
    let name = spec["Name"].as_str().unwrap_or_default().to_owned();
    let labels = labels_of(&spec)?;
    let value = value(&mut spec)?
        .ok_or_else(|| refused(&format!("secret {name} has no value: give it in Data")))?;
    let receiver = manager.receiver().await?;
    let sealed = receiver.seal(Operation::Create, &name, &value)?;
    drop(value);
    let (name, value) = (name.clone(), Some(sealed));
    let request = v1::CreateSecretRequest { name: name.clone(), labels, value, expires_at: 0 };
    let made = manager.api.create_secret(request).await.map_err(about(&name))?;
    Ok(reply(StatusCode::CREATED, &json!({"ID": made.get_ref().id})))
}

/// Changes the labels. A new value rotates the secret; Docker itself would refuse it. So the second
/// `docker stack deploy` after a change of a secret's file works, and no container restarts.
async fn update(
    manager: &mut ManagerClient,
    secret: &str,
    body: Body,
) -> Result<Response, Failure> {
    let mut spec = engine::json(body).await?;
    let wanted = labels_of(&spec)?;
    let old = manager.api.inspect_secret(object(secret)).await.map_err(about(secret))?;
    let old = old.into_inner();
    if let Some(value) = value(&mut spec)? {
        apply(manager, [Ok((old.name.clone(), value))], BTreeMap::new(), 0, true).await?;
    }
    let label_rm: Vec<_> =
        old.labels.keys().filter(|key| !wanted.contains_key(*key)).cloned().collect();
    if old.labels != wanted {
        let request = v1::UpdateSecretRequest { secret: old.id, label_add: wanted, label_rm };
        manager.api.update_secret(request).await.map_err(about(secret))?;
    }
    Ok(empty(StatusCode::OK))
}

fn labels_of(spec: &Value) -> Result<BTreeMap<String, String>, Failure> {
    for key in ["Driver", "Templating"] {
        if !spec[key].is_null() {
            return Err(refused(&format!("Keyhole has no {key} for secrets: leave it out")));
        }
    }
    let labels = spec["Labels"].as_object().into_iter().flatten();
    let labels =
        labels.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().into()));
    labels::valid(labels.collect())
}

/// Takes the value out of a description. Its buffers are erased when they are freed, as all memory of
/// this program.
fn value(spec: &mut Value) -> Result<Option<SecretBytes>, Failure> {
    let Value::String(text) = spec["Data"].take() else {
        return Ok(None);
    };
    // Some clients use the alphabet for addresses.
    let text = text.replace('-', "+").replace('_', "/");
    let decoded = STANDARD.decode(text);
    // The error of the library names a byte of the value.
    let mut bytes = decoded.map_err(|_| refused("Data is not in Base64"))?;
    match bytes.is_empty() {
        true => Ok(None),
        false => Ok(Some(SecretBytes::copy_from(&mut bytes).map_err(Failure::new)?)),
    }
}

/// A secret as Docker describes it.
fn shown(secret: &v1::SecretInfo) -> Value {
    json!({
        "ID": secret.id,
        "Version": {"Index": secret.index},
        "CreatedAt": time::rfc3339(secret.created_at),
        "UpdatedAt": time::rfc3339(secret.updated_at),
        "Spec": {"Name": secret.name, "Labels": secret.labels},
    })
}

fn empty(status: StatusCode) -> Response {
    let mut answer = Response::new(Body::empty());
    *answer.status_mut() = status;
    answer
}

/// A request that is wrong.
pub(super) fn refused(why: &str) -> Failure {
    Failure::from(tonic::Status::invalid_argument(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_come_in_two_forms() {
        let wanted = vec!["label=a=b".parse::<Filter>().unwrap()];
        assert_eq!(filters("x=1&filters=%7B%22label%22%3A%5B%22a%3Db%22%5D%7D").unwrap(), wanted);
        let map = "filters=%7B%22label%22%3A%7B%22a%3Db%22%3Atrue%7D%7D";
        assert_eq!(filters(map).unwrap(), wanted);
        assert_eq!(filters("").unwrap(), []);
        for wrong in ["filters=%7B", "filters=[]", "filters={\"colour\":[\"red\"]}"] {
            assert!(filters(wrong).unwrap_err().to_string().contains("invalid filter"), "{wrong}");
        }
    }

    #[test]
    fn values_are_decoded_and_never_repeated() {
        let value = |text: &str| value(&mut json!({"Data": text}));
        assert_eq!(value("/wB2").unwrap().unwrap().as_slice(), b"\xff\0v");
        assert_eq!(value("_wB2").unwrap().unwrap().as_slice(), b"\xff\0v");
        assert!(value("").unwrap().is_none());
        assert!(super::value(&mut json!({})).unwrap().is_none());
        assert_eq!(value("hunter2!").unwrap_err().to_string(), "Data is not in Base64");
    }
}
