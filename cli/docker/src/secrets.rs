//! Handles Docker's `/secrets` endpoints, without the engine.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::labels;
use keyhole_client::secrets::apply;
use keyhole_domain::{SHORT_ID_LEN, SecretName, check_value_len};
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::text::time;
use serde_json::{Value, json};
use tonic::Status;

use crate::http::{empty_response, json_response, read_json, refused, text};
use crate::plan::{DockerRequest, Owner, SecretKind, UpdateTrigger, WantedSecret};
use crate::reconcile::Reconciler;
use crate::record::FileAccess;
use crate::session::DockerSession;
use crate::{spec, templates};

/// Routes a request. `rest` is the path after `/secrets`.
pub(crate) async fn handle(
    session: &DockerSession,
    rest: &[&str],
    request: Request,
) -> Result<Response, Failure> {
    match (request.method().clone(), rest) {
        (Method::GET, []) => list(session, request.uri().query().unwrap_or_default()).await,
        (Method::POST, ["create"]) => create(session, request.into_body()).await,
        (Method::GET, [secret]) => {
            let found =
                find(&mut session.manager().await?, secret, session.accepts_short_ids).await?;
            Ok(json_response(StatusCode::OK, &to_docker_json(&found)))
        }
        (Method::POST, [secret, "update"]) => update(session, secret, request.into_body()).await,
        (Method::DELETE, [secret]) => {
            Reconciler::connect(session)
                .await?
                .remove_secret(secret)
                .await
                .map_err(failure_about(secret))?;
            Ok(empty_response(StatusCode::NO_CONTENT))
        }
        _ => Ok(json_response(StatusCode::NOT_FOUND, &json!({"message": "page not found"}))),
    }
}

/// Looks up a secret. A short id prefix matches only with `accepts_short_ids`.
///
/// A name such as `db` may be a prefix of another secret's id. A client that asks whether this name
/// is free would then change that secret.
async fn find(
    manager: &mut ManagerClient,
    name_or_id: &str,
    accepts_short_ids: bool,
) -> Result<v1::SecretInfo, Failure> {
    let allows_prefix = accepts_short_ids || name_or_id.len() >= SHORT_ID_LEN;
    let not_found = || Status::not_found(format!("secret {name_or_id} not found"));
    let found = match manager.api.inspect_secret(object_request(name_or_id)).await {
        Ok(found) if allows_prefix || found.get_ref().name == name_or_id => Ok(found.into_inner()),
        Ok(_) => Err(not_found()),
        Err(ambiguous) if !allows_prefix && ambiguous.code() == tonic::Code::InvalidArgument => {
            Err(not_found())
        }
        Err(status) => Err(status),
    };
    found.map_err(failure_about(name_or_id))
}

async fn list(session: &DockerSession, query: &str) -> Result<Response, Failure> {
    let filters = filters(query)?;
    templates::write_deferred(session).await?;
    let mut secrets = session
        .manager()
        .await?
        .api
        .list_secrets(v1::ListObjectsRequest::default())
        .await?
        .into_inner()
        .secrets;
    secrets.retain(|secret| {
        let subject = FilterSubject {
            id: &secret.id,
            name: &secret.name,
            labels: Some(&secret.labels),
            properties: &[],
        };
        Filter::matches(&filters, &subject)
    });
    let simulated = session.dry_run.iter().flat_map(|dry_run| dry_run.objects("secrets"));
    Ok(json_response(
        StatusCode::OK,
        &secrets.iter().map(to_docker_json).chain(simulated).collect(),
    ))
}

/// The filters of a query. Docker's clients write them as `{"label":["a=b"]}` or as
/// `{"label":{"a=b":true}}`.
fn filters(query: &str) -> Result<Vec<Filter>, Failure> {
    let mut pairs = form_urlencoded::parse(query.as_bytes());
    let Some((_, text)) = pairs.find(|(name, _)| name == "filters") else {
        return Ok(Vec::new());
    };
    let invalid = |reason: &dyn std::fmt::Display| refused(&format!("invalid filters: {reason}"));
    let value: Value = serde_json::from_str(&text).map_err(|error| invalid(&error))?;
    let mut filters = Vec::new();
    for (key, values) in value.as_object().ok_or_else(|| invalid(&"not an object"))? {
        let texts: Vec<&str> = match values {
            Value::Array(list) => list.iter().filter_map(Value::as_str).collect(),
            Value::Object(map) => map.keys().map(String::as_str).collect(),
            _ => return Err(invalid(key)),
        };
        for text in texts {
            filters.push(
                format!("{key}={text}").parse::<Filter>().map_err(|reason| invalid(&reason))?,
            );
        }
    }
    Filter::check(&filters, &["id", "name", "names", "label"])
        .map_err(|reason| refused(&reason))?;
    Ok(filters)
}

async fn create(session: &DockerSession, body: Body) -> Result<Response, Failure> {
    let mut spec = read_json(body).await?;
    let name = text(&spec["Name"]).to_owned();
    name.parse::<SecretName>().map_err(|error| refused(&error.to_string()))?;
    let labels = parse_labels(&spec)?;
    let value = take_value(&mut spec)?;
    if !spec["Templating"].is_null() {
        let id = templates::submit(session, &spec, labels, value).await?;
        return Ok(match &session.dry_run {
            Some(dry_run) => dry_run.create("secrets", &spec),
            None => json_response(StatusCode::CREATED, &json!({"ID": id.unwrap_or_default()})),
        });
    }
    // In a dry run, a value from standard input is empty.
    if let Some(dry_run) = &session.dry_run {
        session.templates.lock().simulated.insert(name, value);
        return Ok(dry_run.create("secrets", &spec));
    }
    let value =
        value.ok_or_else(|| refused(&format!("secret {name} has no value: set the Data field")))?;
    let created = Reconciler::connect(session).await?.create_secret(&name, labels, &value).await?;
    created.warnings.iter().for_each(|warning| session.warn(warning));
    Ok(json_response(StatusCode::CREATED, &json!({"ID": created.id})))
}

/// Changes the labels, and rotates the secret if there is a new value, which Docker itself would
/// refuse. This lets `docker stack deploy` apply a changed file without restarting containers.
async fn update(session: &DockerSession, secret: &str, body: Body) -> Result<Response, Failure> {
    let mut spec = read_json(body).await?;
    let labels = parse_labels(&spec)?;
    let mut reconciler = Reconciler::connect(session).await?;
    let accepts_short_ids = false;
    let old = find(&mut reconciler.manager, secret, accepts_short_ids).await?;
    if ![old.name.as_str(), ""].contains(&text(&spec["Name"])) {
        return Err(refused(&format!(
            "secret {} cannot be renamed: create a new secret",
            old.name
        )));
    }

    match (spec::owner(&spec), take_value(&mut spec)?) {
        (owner, Some(value)) if !spec["Templating"].is_null() => {
            if matches!(owner, Owner::Stack(_)) && !super::plan::owns_secret(&owner, &old) {
                return Err(refused(&format!(
                    "secret {} was not created by this stack: choose another name, or set \
                     'external: true' to use the existing secret",
                    old.name
                )));
            }
            spec["Name"] = old.name.into();
            templates::submit(session, &spec, labels, Some(value)).await?;
        }
        (owner @ Owner::Stack(_), Some(value)) => {
            let wanted = WantedSecret {
                name: old.name.clone(),
                labels,
                source: "its file".to_owned(),
                access: FileAccess::DEFAULT,
                kind: SecretKind::Value,
                trigger: UpdateTrigger::Deploy,
            };
            let request = DockerRequest { owner, secrets: vec![wanted], services: Vec::new() };
            let values = [(old.name, value)].into();
            reconciler.reconcile(&request, &values).await?;
            if session.dry_run.is_some() {
                let values = values.into_iter().map(|(name, value)| (name, Some(value)));
                session.templates.lock().simulated.extend(values);
            }
        }
        (_, value) => {
            if session.dry_run.is_none() {
                replace(&mut reconciler.manager, old, labels, value).await?;
            }
        }
    }
    Ok(empty_response(StatusCode::OK))
}

/// Sets the value and the labels directly, without the ownership rules of a stack.
async fn replace(
    manager: &mut ManagerClient,
    old: v1::SecretInfo,
    labels: BTreeMap<String, String>,
    value: Option<SecretBytes>,
) -> Result<(), Failure> {
    if let Some(value) = value {
        let consent = Some(v1::Consent { is_piecewise: true, ..Default::default() });
        let request = v1::ApplySecretsRequest { consent, ..Default::default() };
        let applied = apply(manager, [Ok((old.name.clone(), value))], request).await;
        applied.map_err(crate::reconcile::add_remedy)?;
    }
    if old.labels != labels {
        let label_rm = old.labels.into_keys().filter(|key| !labels.contains_key(key)).collect();
        let request = v1::UpdateSecretRequest {
            secret: old.id,
            label_add: labels,
            label_rm,
            ..Default::default()
        };
        manager.api.update_secret(request).await.map_err(failure_about(&old.name))?;
    }
    Ok(())
}

fn parse_labels(spec: &Value) -> Result<BTreeMap<String, String>, Failure> {
    if !spec["Driver"].is_null() {
        let name = text(&spec["Name"]);
        return Err(refused(&format!(
            "secret {name}: Keyhole does not support secret drivers: remove 'driver'"
        )));
    }
    let labels = spec["Labels"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.clone(), text(value).to_owned()))
        .collect();
    labels::validate(labels)
}

/// Takes the value out of a spec. The program's allocator wipes the intermediate buffers.
fn take_value(spec: &mut Value) -> Result<Option<SecretBytes>, Failure> {
    let Value::String(text) = spec["Data"].take() else {
        return Ok(None);
    };
    // Some clients use the URL-safe alphabet.
    let text = text.replace('-', "+").replace('_', "/");
    let decoded = STANDARD.decode(text);
    // The library's error would reveal a byte of the value.
    let mut bytes = decoded.map_err(|_| refused("the Data field is not valid Base64"))?;
    if bytes.is_empty() {
        return Ok(None);
    }
    check_value_len(bytes.len() as u64).map_err(|error| {
        refused(&format!("secret {}: {error}", super::http::text(&spec["Name"])))
    })?;
    Ok(Some(SecretBytes::copy_and_wipe(&mut bytes).map_err(Failure::new)?))
}

/// A secret as Docker describes it.
fn to_docker_json(secret: &v1::SecretInfo) -> Value {
    json!({
        "ID": secret.id,
        "Version": {"Index": secret.index},
        "CreatedAt": time::rfc3339(secret.created_at),
        "UpdatedAt": time::rfc3339(secret.updated_at),
        "Spec": {"Name": secret.name, "Labels": secret.labels},
    })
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
    fn values_are_decoded_and_kept_out_of_errors() {
        let value = |text: &str| take_value(&mut json!({"Data": text}));
        assert_eq!(value("/wB2").unwrap().unwrap().as_slice(), b"\xff\0v");
        assert_eq!(value("_wB2").unwrap().unwrap().as_slice(), b"\xff\0v");
        assert!(value("").unwrap().is_none());
        assert!(super::take_value(&mut json!({})).unwrap().is_none());
        assert_eq!(
            value("hunter2!").unwrap_err().to_string(),
            "the Data field is not valid Base64"
        );
    }
}
