//! `keyhole secret rm`: removes secrets that no service uses any more.

use std::pin::Pin;

use clap::Args;
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets::remove;
use keyhole_domain::PROJECT_LABEL;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use tonic::Code;

use super::remedy::suggest_secrets;

/// The most commands that an error lists.
const MAX_COMMANDS: usize = 10;

/// Arguments of `keyhole secret rm`.
#[derive(Debug, Args)]
pub struct SecretRmArgs {
    /// Keep nothing for 'keyhole secret restore', as after a leak; also for removed secrets
    #[arg(long)]
    purge: bool,
    /// Names or ids; the first 12 characters of an id are enough
    #[arg(required = true, value_name = "SECRET")]
    secrets: Vec<String>,
    /// Set by a program that can ask this machine's container engine.
    #[arg(skip)]
    pub release: Option<ReleaseSecret>,
}

/// Takes a secret from the Compose services that `down` has kept.
type ReleaseSecret = for<'a> fn(
    &'a GlobalOptions,
    &'a str,
) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

impl SecretRmArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let mut restorable = Vec::new();
        let remove = async |console: &mut Console, name: &str| {
            let removed = self.remove(global, &mut manager, name).await?;
            removed.warnings.iter().for_each(|warning| console.warn(warning));
            if removed.can_be_restored {
                // A template is removed before its inputs, and restored after them.
                restorable.insert(0, removed.name.clone());
            }
            console.line(&removed.name)
        };
        let (_, outcome) = for_each(console, &self.secrets, remove).await;
        if !restorable.is_empty() {
            console.hint(&format!(
                "To undo this within 7 days: keyhole secret restore {}",
                restorable.join(" ")
            ));
        }
        outcome
    }

    async fn remove(
        &self,
        global: &GlobalOptions,
        manager: &mut ManagerClient,
        name: &str,
    ) -> Result<v1::Removed, Failure> {
        let mut may_release = self.release;
        loop {
            let failure = match remove(manager, name, self.purge).await {
                Err(failure) if failure.grpc_code() == Some(Code::FailedPrecondition) => failure,
                outcome => return outcome.map_err(suggest_secrets),
            };
            let Some((secret, services)) = find_users(manager, name).await else {
                return Err(failure);
            };
            let is_released = match may_release.take() {
                // Without an engine, the first refusal says best what to do.
                Some(release) if is_used_only_by_projects(&secret, &services) => {
                    release(global, name).await.is_ok()
                }
                _ => false,
            };
            if !is_released {
                return Err(add_remedy(failure, secret, &services));
            }
        }
    }
}

/// A secret, and at least the services and grants that have it.
async fn find_users(
    manager: &mut ManagerClient,
    secret: &str,
) -> Option<(v1::SecretInfo, Vec<v1::ServiceInfo>)> {
    let secret = manager.api.inspect_secret(object_request(secret)).await.ok()?.into_inner();
    let request = v1::ListObjectsRequest { holding: secret.id.clone(), ..Default::default() };
    Some((secret, manager.api.list_services(request).await.ok()?.into_inner().services))
}

fn is_used_only_by_projects(secret: &v1::SecretInfo, services: &[v1::ServiceInfo]) -> bool {
    let is_in_project = |name: &String| {
        let spec = services
            .iter()
            .find(|service| service.name == *name)
            .and_then(|service| service.spec.as_ref());
        spec.is_some_and(|spec| spec.labels.contains_key(PROJECT_LABEL))
    };
    !secret.services.is_empty() && secret.services.iter().all(is_in_project)
}

/// Adds the commands that revoke a secret that is still in use.
fn add_remedy(failure: Failure, secret: v1::SecretInfo, services: &[v1::ServiceInfo]) -> Failure {
    let v1::SecretInfo { name, mut templates, .. } = secret;
    // A field is rendered like a template, but is removed with its last grant.
    let specs = services.iter().flat_map(|service| service.spec.iter().chain(&service.previous));
    for grant in specs.flat_map(|spec| &spec.grants).filter(|grant| grant.field.is_some()) {
        templates.retain(|template| *template != grant.secret_name);
    }
    let mut lines: Vec<_> =
        services.iter().filter_map(|service| release_command(service, &name)).collect();
    lines.sort();
    lines.extend(templates.iter().map(|template| format!("keyhole secret rm {template}")));
    if lines.len() > MAX_COMMANDS {
        lines.truncate(MAX_COMMANDS);
        lines.push(format!("to list the others: keyhole secret access {name}"));
    }
    if !lines.is_empty() {
        lines.push("Running tasks lose a file as soon as its grant is removed.".to_owned());
    }
    failure.with_details(lines)
}

/// The next command that frees a secret from a service. `None` if the service does not hold it.
fn release_command(service: &v1::ServiceInfo, secret: &str) -> Option<String> {
    let name = &service.name;
    let is_granted = service
        .spec
        .iter()
        .flat_map(|spec| &spec.grants)
        .any(|grant| grant.secret_name == secret || grant.field_source == secret);
    if is_granted {
        return Some(format!("keyhole service update --secret-rm {secret} {name}"));
    }
    // The manager clears the plain grants of a previous spec by itself.
    let is_kept = service.previous.iter().flat_map(|spec| &spec.grants).any(|grant| {
        (grant.secret_name == secret && grant.pinned != 0) || grant.field_source == secret
    });
    // Any update discards the previous spec, and a label changes nothing for the tasks.
    is_kept.then(|| format!("keyhole service update --label-add updated=true {name}"))
}
