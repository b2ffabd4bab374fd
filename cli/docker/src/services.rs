//! Handles Docker's `/services` endpoints: the engine runs the services, and Keyhole supplies their
//! secrets.
//!
//! No container may start without its files, so Keyhole's service changes first and the Swarm's second.
//! If the engine refuses its change, Keyhole's is rolled back.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use keyhole_domain::ServiceName;
use keyhole_terminal::failure::Failure;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::http::{edit_response, items, read_json, refused, replace_body, text};
use crate::plan::{ContainerStage, DockerRequest, WantedService};
use crate::reconcile::{Reconciler, SecretValues};
use crate::record::ServiceRecord;
use crate::session::DockerSession;
use crate::spec;

/// How long the Swarm waits for a container that stops, unless the service says otherwise.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last container of a removed service may take in addition.
const STOP_MARGIN_DELAY: Duration = Duration::from_secs(30);
/// The tasks of a removed service are polled, because the engine has no events for them.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A spec of the Swarm, and the secrets that were taken out of it.
struct SwarmSpec {
    spec: Value,
    secrets: Vec<Value>,
}

impl SwarmSpec {
    fn new(mut spec: Value) -> Self {
        let secrets = spec::take_secrets(&mut spec);
        Self { spec, secrets }
    }

    fn name(&self) -> &str {
        text(&self.spec["Name"])
    }

    fn record(&self) -> Result<ServiceRecord, Failure> {
        spec::record(&self.spec, &self.secrets)
    }

    /// What this spec asks of the Keyhole service `name`.
    fn request(
        &self,
        name: &str,
        before: Option<ServiceRecord>,
        stage: ContainerStage,
    ) -> Result<DockerRequest, Failure> {
        let service =
            WantedService { name: name.to_owned(), wanted: self.record()?, before, stage };
        Ok(DockerRequest {
            owner: spec::owner(&self.spec),
            secrets: Vec::new(),
            services: vec![service],
        })
    }

    /// The client's request, with the volumes of the Keyhole service `name` in place of the secrets.
    fn for_engine(&self, name: &str, mut parts: Parts) -> Result<Request, Failure> {
        let mut spec = self.spec.clone();
        spec::insert_volumes(&mut spec, name, &self.secrets)?;
        let body = replace_body(&mut parts.headers, &spec);
        Ok(Request::from_parts(parts, body))
    }
}

/// Creates a service. It is refused if Keyhole does not have its secrets.
pub(crate) async fn create(session: &DockerSession, request: Request) -> Result<Response, Failure> {
    let (parts, body) = request.into_parts();
    let mut wanted = SwarmSpec::new(read_json(body).await?);
    if wanted.secrets.is_empty() {
        return session.forward(wanted.for_engine("", parts)?).await;
    }
    if wanted.name().is_empty() {
        // The engine would make up a name, but Keyhole needs it first.
        wanted.spec["Name"] =
            format!("service_{:08x}", RandomState::new().hash_one(0) >> 32).into();
    }
    let name = wanted.name().to_owned();
    name.parse::<ServiceName>().map_err(|error| refused(&error.to_string()))?;

    let _guard = session.change_lock.lock().await;
    let mut reconciler = Reconciler::connect(session).await?;
    resolve_secrets(session, &mut reconciler, &mut wanted).await?;
    let for_engine = wanted.for_engine(&name, parts)?;
    if find_by_name(session, &name).await?.is_some() {
        // The engine refuses the request, and the other service keeps its secrets.
        return session.forward(for_engine).await;
    }
    reconciler.find_swarm_machines(&name, &wanted.spec).await?;
    let request = wanted.request(&name, None, ContainerStage::Replacing)?;
    change_both(session, reconciler, request, for_engine, Vec::new()).await
}

/// Changes a service, or rolls it back.
pub(crate) async fn update(
    session: &DockerSession,
    id: &str,
    request: Request,
) -> Result<Response, Failure> {
    let Some(mut service) = session.engine.get(&format!("/services/{id}")).await? else {
        return session.forward(request).await;
    };
    let (parts, body) = request.into_parts();
    let old = SwarmSpec::new(service["Spec"].take());
    let mut previous = SwarmSpec::new(service["PreviousSpec"].take());
    let mut sent = SwarmSpec::new(read_json(body).await?);
    // For a rollback, the Swarm takes its own previous spec, and not the one of the request.
    let is_rollback = parts.uri.query().unwrap_or_default().contains("rollback=previous");
    let next = if is_rollback { &mut previous } else { &mut sent };
    if old.secrets.is_empty() && next.secrets.is_empty() {
        return session.forward(sent.for_engine(old.name(), parts)?).await;
    }

    let _guard = session.change_lock.lock().await;
    let mut reconciler = Reconciler::connect(session).await?;
    resolve_secrets(session, &mut reconciler, next).await?;
    reconciler.find_swarm_machines(old.name(), &next.spec).await?;
    let request = next.request(
        old.name(),
        Some(old.record().unwrap_or_default()),
        ContainerStage::Replacing,
    )?;
    let warnings = warnings(next, &old);
    if !is_rollback {
        session.may_roll_back.lock().await.insert(text(&service["ID"]).to_owned());
    }
    change_both(session, reconciler, request, sent.for_engine(old.name(), parts)?, warnings).await
}

/// The Swarm's service with exactly this name. The engine would also match an id prefix.
async fn find_by_name(session: &DockerSession, name: &str) -> Result<Option<Value>, Failure> {
    let services = session.engine.list("/services", &serde_json::json!({"name": [name]})).await?;
    Ok(items(&services).iter().find(|service| service["Spec"]["Name"] == name).cloned())
}

/// Refuses what Keyhole cannot deliver, and gives each secret the id and the name that it has in Keyhole.
/// This lets a service whose secrets the Swarm had itself move to Keyhole.
async fn resolve_secrets(
    session: &DockerSession,
    reconciler: &mut Reconciler<'_>,
    wanted: &mut SwarmSpec,
) -> Result<(), Failure> {
    session.templates.lock().check_targets(&wanted.secrets)?;
    for secret in &mut wanted.secrets {
        if simulated_object(session, "secrets", &secret["SecretID"]).is_some() {
            continue;
        }
        let name = text(&secret["SecretName"]);
        let found = match reconciler.secret(text(&secret["SecretID"])).await? {
            Some(found) => Some(found),
            None => reconciler.secret(name).await?,
        };
        let found = found.ok_or_else(|| {
            refused(&format!("Keyhole has no secret {name}: create it with 'keyhole docker secret create {name} FILE'"))
        })?;
        secret["SecretID"] = found.id.into();
        secret["SecretName"] = found.name.into();
    }
    if !wanted.secrets.is_empty() {
        check_configs(session, &wanted.spec).await?;
    }
    Ok(())
}

fn simulated_object(session: &DockerSession, kind: &str, id: &Value) -> Option<Value> {
    session.dry_run.as_ref()?.objects(kind).into_iter().find(|object| object["ID"] == *id)
}

/// Refuses templated configs that read a secret, which the Swarm could not render.
async fn check_configs(session: &DockerSession, spec: &Value) -> Result<(), Failure> {
    for reference in items(&spec["TaskTemplate"]["ContainerSpec"]["Configs"]) {
        let id = &reference["ConfigID"];
        let config = match simulated_object(session, "configs", id) {
            Some(config) => config,
            None => {
                session.engine.get(&format!("/configs/{}", text(id))).await?.unwrap_or_default()
            }
        };
        if references_secret(&config["Spec"]) {
            return Err(refused(&format!(
                "config {} is a template that uses a secret, but Swarm cannot read Keyhole's \
                 secrets: move the template from 'configs' to 'secrets', with its \
                 'template_driver'",
                text(&config["Spec"]["Name"])
            )));
        }
    }
    Ok(())
}

/// Whether a config is a template with an action such as `{{ secret "pw" }}`.
fn references_secret(config: &Value) -> bool {
    let data = STANDARD.decode(text(&config["Data"])).unwrap_or_default();
    let template = String::from_utf8_lossy(&data);
    let actions = template.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
    let mut tokens = actions.flat_map(|action| action.split([' ', '\t', '\n', '(', ')', '|', '-']));
    !config["Templating"].is_null() && tokens.any(|token| token == "secret")
}

/// The warnings that Docker's client shows when a service's secrets change.
fn warnings(next: &SwarmSpec, old: &SwarmSpec) -> Vec<String> {
    let name = old.name();
    let mut warnings = Vec::new();
    if old.secrets != next.secrets && next.spec["UpdateConfig"]["FailureAction"] == "rollback" {
        warnings.push(format!(
            "If Swarm rolls {name} back automatically, the restarted containers may still get the \
             new secrets. In that case, run 'keyhole docker service update --force {name}'"
        ));
    }
    warnings
}

/// Changes Keyhole's service, and then the Swarm's.
async fn change_both(
    session: &DockerSession,
    mut reconciler: Reconciler<'_>,
    mut request: DockerRequest,
    for_engine: Request,
    warnings: Vec<String>,
) -> Result<Response, Failure> {
    let before = reconciler.reconcile(&request, &SecretValues::new()).await?;
    let response = match session.forward(for_engine).await {
        Ok(response) if response.status().is_success() => response,
        unsuccessful => {
            reconciler.undo(before).await?;
            return unsuccessful;
        }
    };

    for service in &mut request.services {
        service.stage = ContainerStage::Replaced;
    }
    reconciler.reconcile(&request, &SecretValues::new()).await?;
    if warnings.is_empty() {
        return Ok(response);
    }
    edit_response(response, |value| {
        let engine_warnings = items(&value["Warnings"]).iter().cloned();
        value["Warnings"] = engine_warnings.chain(warnings.into_iter().map(Value::from)).collect();
    })
    .await
}

/// Forwards a read of services or tasks, and shows Keyhole's volumes as secrets in the response.
pub(crate) async fn show(session: &DockerSession, request: Request) -> Result<Response, Failure> {
    let mut rolled_back = None;
    let response = edit_response(session.forward(request).await?, |value| {
        if text(&value["UpdateStatus"]["State"]).starts_with("rollback") {
            rolled_back = Some(value.clone());
        }
        spec::restore_secrets(value);
    })
    .await?;
    // The engine reports an automatic rollback only to a client that waits for the update.
    let Some(mut service) = rolled_back else { return Ok(response) };
    let was_updated_here = session.may_roll_back.lock().await.remove(text(&service["ID"]));
    if was_updated_here {
        let restored = SwarmSpec::new(service["Spec"].take());
        session.warn_if_failed(sync_from_engine(session, &restored).await);
    }
    Ok(response)
}

/// Removes a service. Its containers keep their files until they have stopped.
pub(crate) async fn remove(
    session: &Arc<DockerSession>,
    id: &str,
    request: Request,
) -> Result<Response, Failure> {
    let service = session.engine.get(&format!("/services/{id}")).await?;
    let response = session.forward(request).await?;
    let is_removed = response.status().is_success() && session.dry_run.is_none();
    if is_removed
        && let Some(service) = service
        && has_secrets(&service)
    {
        let shared = Arc::clone(session);
        session.cleanups.add(async move {
            shared.warn_if_failed(remove_after_containers(&shared, &service).await);
        });
    }
    Ok(response)
}

fn has_secrets(service: &Value) -> bool {
    ["Spec", "PreviousSpec"]
        .iter()
        .any(|key| !SwarmSpec::new(service[key].clone()).secrets.is_empty())
}

async fn remove_after_containers(session: &DockerSession, service: &Value) -> Result<(), Failure> {
    let container = &service["Spec"]["TaskTemplate"]["ContainerSpec"];
    let grace = container["StopGracePeriod"].as_u64().map_or(STOP_TIMEOUT, Duration::from_nanos);
    let deadline = Instant::now() + grace + STOP_MARGIN_DELAY;
    while Instant::now() < deadline {
        let tasks = session.engine.get("/tasks").await?.unwrap_or_default();
        if !items(&tasks).iter().any(|task| task["ServiceID"] == service["ID"] && is_alive(task)) {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    sync_from_engine(session, &SwarmSpec::new(service["Spec"].clone())).await
}

/// Updates Keyhole's service from the Swarm's service of the same name, which may be a successor of
/// `last`. Another command may create one at any moment, so this checks again after a removal.
async fn sync_from_engine(session: &DockerSession, last: &SwarmSpec) -> Result<(), Failure> {
    let _guard = session.change_lock.lock().await;
    let mut reconciler = Reconciler::connect(session).await?;
    let name = last.name();
    let mut service = find_by_name(session, name).await?.filter(has_secrets);
    if service.is_none() {
        let request = last.request(name, last.record().ok(), ContainerStage::Removed)?;
        reconciler.reconcile(&request, &SecretValues::new()).await?;
        service = find_by_name(session, name).await?.filter(has_secrets);
    }
    if let Some(mut service) = service {
        let current = SwarmSpec::new(service["Spec"].take());
        reconciler.find_swarm_machines(name, &current.spec).await?;
        let request = current.request(name, last.record().ok(), ContainerStage::Replaced)?;
        reconciler.reconcile(&request, &SecretValues::new()).await?;
    }
    Ok(())
}

/// Gives each service with secrets the Swarm's present machines, and restarts nothing. Returns a line
/// for each service.
pub(crate) async fn admit_machines(session: &DockerSession) -> Result<Vec<String>, Failure> {
    let services = session.engine.get("/services").await?.unwrap_or_default();
    let mut reconciler = Reconciler::connect(session).await?;
    let mut lines = Vec::new();
    for service in items(&services) {
        let current = SwarmSpec::new(service["Spec"].clone());
        let name = current.name();
        // The others have Swarm's own secrets, or none.
        if current.secrets.is_empty() || reconciler.service(name).await?.is_none() {
            continue;
        }
        reconciler.find_swarm_machines(name, &current.spec).await?;
        let request = current.request(name, None, ContainerStage::Replaced)?;
        reconciler.reconcile(&request, &SecretValues::new()).await?;
        let found = reconciler.service(name).await?.unwrap_or_default();
        let is_renewed =
            ServiceRecord::from_service(&found).is_some_and(|own| !own.constraints.is_empty());
        let spec = found.spec.unwrap_or_default();
        let machines =
            if spec.any_node { "any node".to_owned() } else { spec.constraints.join(", ") };
        let remark = if is_renewed { "" } else { " (unchanged, because an operator has set that)" };
        lines.push(format!("{name}: {machines}{remark}"));
    }
    Ok(lines)
}

/// Whether a task may still have a container that runs.
fn is_alive(task: &Value) -> bool {
    const TERMINAL_STATES: [&str; 6] =
        ["complete", "failed", "shutdown", "rejected", "orphaned", "remove"];
    task["Status"]["State"].as_str().is_some_and(|state| !TERMINAL_STATES.contains(&state))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_template_with_the_function_secret_asks_for_one() {
        let asks = |text: &str, templating: Value| {
            references_secret(&json!({"Data": STANDARD.encode(text), "Templating": templating}))
        };
        let golang = || json!({"Name": "golang"});
        assert!(
            asks("a {{secret \"pw\"}}", golang()) && asks("{{- print (secret \"pw\") }}", golang())
        );
        assert!(!asks("secret = {{ env \"secret\" }} secret", golang()));
        assert!(!asks("{{ secret \"pw\" }}", Value::Null));
    }
}
