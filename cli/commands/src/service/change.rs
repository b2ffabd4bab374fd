//! `keyhole service create`, `update` and `rollback`.

use crate::consent::ConsentOptions;
use std::collections::BTreeMap;

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_client::options::update::UpdateOptions;
use keyhole_domain::{OnRotate, OnRotateError, PodPattern};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use tonic::Code;

use super::{grant_edits, parse_constraints, parse_grants};
use crate::secret::{WaitOptions, remedy};

const SPEC_HELP: &str =
    "NAME, or source=,target=,uid=,gid=,mode=[,field=,version=N,reads=,window=]";

/// An attempt fails only because another update has succeeded, so this many can run at once.
const MAX_UPDATE_ATTEMPTS: usize = 500;

/// Options that scripts for Docker have. They are about starting containers, so they change nothing
/// here.
#[derive(Debug, Args)]
struct DockerOptions {
    #[arg(short, long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    detach: Option<bool>,
    #[arg(short, long, hide = true)]
    quiet: bool,
    #[arg(long, hide = true)]
    with_registry_auth: bool,
}

/// Arguments of `keyhole service create`.
#[derive(Debug, Args)]
pub struct ServiceCreateArgs {
    /// Name of the service; --name does the same
    #[arg(required_unless_present = "name", conflicts_with = "name")]
    service: Option<String>,
    /// Name of the service, in Docker's syntax
    #[arg(long)]
    name: Option<String>,
    /// Grant a secret: NAME, or source=,target=,uid=,gid=,mode=[,field=,version=N,reads=,window=]
    #[arg(long, value_name = "SPEC", long_help = format!("Grant a secret: {SPEC_HELP}\n\n\
        target is a path below /run/secrets (default: the source's name);\n\
        uid and gid are numbers (default: 0);\n\
        mode is octal (default: 0444); version pins the grant to one version;\n\
        reads says how programs use the file: once (the default), ignore-forks or each-use"))]
    secret: Vec<String>,
    /// Allow only nodes with this node.id, node.hostname or node.labels.KEY (==, != or in)
    #[arg(long, value_name = "EXPR")]
    constraint: Vec<String>,
    /// Allow only the pods of this service account; * is a wildcard
    #[arg(long, value_name = "NAMESPACE/ACCOUNT")]
    pods: Vec<PodPattern>,
    /// Allow every node that has joined without a label, now or later
    #[arg(long)]
    any_node: bool,
    /// Add a label
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    label: Vec<Label>,
    /// Notify programs of new versions: signal:HUP, reload for units, or restart
    #[arg(long, value_name = "HOW", value_parser = on_rotate)]
    on_rotate: Option<OnRotateChoice>,
    #[command(flatten)]
    update: UpdateOptions,
    #[arg(long = "force", hide = true, id = "force")]
    _force: bool,
    /// Accept a pin to a version that --no-fallback has marked as leaked
    #[arg(long)]
    allow_leaked: bool,
    #[command(flatten)]
    _docker: DockerOptions,
}

/// Arguments of `keyhole service update`.
#[derive(Debug, Args)]
#[command(mut_arg("wait", WaitOptions::without_read))]
#[command(mut_arg("force", |force| force.help("Go ahead even if that may break an application; alone, dismiss a failed rollout")))]
pub struct ServiceUpdateArgs {
    /// Grant a secret, or change the given options of its file: NAME, or source=,target=,uid=,gid=,mode=[,field=,version=N,reads=,window=]
    #[arg(long, value_name = "SPEC")]
    secret_add: Vec<String>,
    /// Revoke a secret, by name, id or target; applied before --secret-add
    #[arg(long, value_name = "SECRET|TARGET")]
    secret_rm: Vec<String>,
    /// Add a constraint
    #[arg(long, value_name = "EXPR")]
    constraint_add: Vec<String>,
    /// Remove a constraint
    #[arg(long, value_name = "EXPR")]
    constraint_rm: Vec<String>,
    /// Add a node to the machines that the constraints list
    #[arg(long, value_name = "NODE")]
    node_add: Vec<String>,
    /// Allow every node that has joined without a label, now or later
    #[arg(long, conflicts_with = "node_add")]
    any_node: bool,
    /// Allow the pods of a service account
    #[arg(long, value_name = "NAMESPACE/ACCOUNT")]
    pods_add: Vec<PodPattern>,
    /// Stop allowing the pods of a service account
    #[arg(long, value_name = "NAMESPACE/ACCOUNT")]
    pods_rm: Vec<PodPattern>,
    /// Add or replace a label
    #[arg(long, value_name = "KEY[=VALUE]")]
    label_add: Vec<Label>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Notify programs of new versions: signal:HUP, reload for units, restart, or none
    #[arg(long, value_name = "HOW", value_parser = on_rotate)]
    on_rotate: Option<OnRotateChoice>,
    #[command(flatten)]
    update: UpdateOptions,
    #[command(flatten)]
    wait: WaitOptions,
    #[command(flatten)]
    consent: ConsentOptions,
    #[command(flatten)]
    _docker: DockerOptions,
    /// Name or id; the first 12 characters of the id are enough
    service: String,
}

/// Arguments of `keyhole service rollback`.
#[derive(Debug, Args)]
#[command(mut_arg("wait", WaitOptions::without_read))]
pub struct ServiceRollbackArgs {
    #[command(flatten)]
    consent: ConsentOptions,
    #[command(flatten)]
    wait: WaitOptions,
    #[command(flatten)]
    _docker: DockerOptions,
    /// Name or id; the first 12 characters of the id are enough
    service: String,
}

/// What `--on-rotate` asks for. `None` stands for `none`.
type OnRotateChoice = Option<OnRotate>;

fn on_rotate(text: &str) -> Result<OnRotateChoice, String> {
    match text {
        "none" => Ok(None),
        _ => text.parse().map(Some).map_err(|error: OnRotateError| match error {
            OnRotateError::Kind(_) => format!("{error}, none"),
            OnRotateError::Signal(_) => error.to_string(),
        }),
    }
}

/// Adds the label for `--on-rotate`.
fn add_on_rotate(labels: &mut BTreeMap<String, String>, choice: Option<OnRotateChoice>) {
    if let Some(Some(action)) = choice {
        labels.insert(OnRotate::LABEL.to_owned(), action.to_string());
    }
}

impl ServiceCreateArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let name = self.service.or(self.name).unwrap_or_default();
        let name = remedy::parse_service_name(&name)?;
        let mut labels = labels::to_map(&self.label)?;
        add_on_rotate(&mut labels, self.on_rotate);
        let request = v1::CreateServiceRequest {
            name: name.to_string(),
            labels,
            grants: parse_grants(&self.secret)?,
            constraints: parse_constraints(&self.constraint)?,
            pods: self.pods.iter().map(ToString::to_string).collect(),
            any_node: Some(self.any_node),
            update: self.update.applied_to(None),
            consent: None,
        };
        let mut manager = ManagerClient::connect(global).await?;
        let send = async |consent| {
            let request = v1::CreateServiceRequest { consent, ..request.clone() };
            manager.api.create_service(request).await.map_err(failure_about(name.as_str()))
        };
        let consent = v1::Consent { allow_leaked: self.allow_leaked, ..Default::default() };
        let created = send_confirmed(console, consent, send).await?.into_inner();
        if let Some(constraint) = &created.added_constraint {
            console
                .note(&format!("Service {name} runs only on the cluster's one node: {constraint}"));
        }
        print_warnings(console, &created);
        console.line(&created.id)?;
        Ok(())
    }
}

impl ServiceUpdateArgs {
    fn request(&self) -> Result<v1::UpdateServiceRequest, Failure> {
        let mut label_add = labels::to_map(&self.label_add)?;
        add_on_rotate(&mut label_add, self.on_rotate);
        Ok(v1::UpdateServiceRequest {
            service: self.service.clone(),
            secret_rm: self.secret_rm.clone(),
            secret_add: parse_grants(&self.secret_add)?,
            constraint_rm: parse_constraints(&self.constraint_rm)?,
            constraint_add: parse_constraints(&self.constraint_add)?,
            pods_rm: self.pods_rm.iter().map(ToString::to_string).collect(),
            pods_add: self.pods_add.iter().map(ToString::to_string).collect(),
            node_add: self.node_add.clone(),
            any_node: self.any_node,
            label_rm: self.label_rm.clone(),
            update: self.update.applied_to(None),
            label_add,
            ..Default::default()
        })
    }

    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        self.wait.reject_read()?;
        let mut request = self.request()?;
        let unchanged =
            v1::UpdateServiceRequest { service: request.service.clone(), ..Default::default() };
        let clears_on_rotate = self.on_rotate == Some(None);
        if clears_on_rotate || (request == unchanged && self.consent.force) {
            let mut manager = ManagerClient::connect(global).await?;
            let found = fetch_service(&mut manager, &request.service).await?;
            let label = OnRotate::LABEL.to_owned();
            let has_label = found.spec.is_some_and(|spec| spec.labels.contains_key(&label));
            if clears_on_rotate && has_label && !request.label_rm.contains(&label) {
                request.label_rm.push(label);
            }
            let dismisses_failure = self.consent.force && found.has_failed_rollout;
            if request == unchanged && !dismisses_failure {
                // Docker restarts the containers with --force. Here, it is enough that the service exists.
                return console.line(&found.name);
            }
            request.abandons_replicas = request == unchanged;
        } else if request == unchanged {
            return Err(Failure::usage(
                "nothing to update: give --secret-add, --secret-rm, --constraint-add, --constraint-rm, --label-add, \
                 --label-rm, --node-add, --any-node, --pods-add, --pods-rm, --update-parallelism, --update-monitor, \
                 --update-failure-action or --on-rotate",
            ));
        }
        self.send(request, global, console).await.map_err(|failure| {
            if self.secret_add.is_empty() {
                remedy::if_not_found(failure, "to show a service: keyhole service inspect SERVICE")
            } else {
                remedy::suggest_secrets(failure)
            }
        })
    }

    /// Sends the request until no other update comes in between, and handles `--wait`.
    async fn send(
        &self,
        request: v1::UpdateServiceRequest,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let mut attempt = 1;
        let changed = loop {
            match self.merge_and_send(request.clone(), &mut manager, console).await {
                Err(failure)
                    if failure.grpc_code() == Some(Code::Aborted)
                        && attempt < MAX_UPDATE_ATTEMPTS =>
                {
                    attempt += 1;
                }
                result => break result?,
            }
        };
        print_warnings(console, &changed);
        console.line(&changed.name)?;
        self.wait
            .run_for_services(&mut manager, console, changed.revision, vec![changed.name])
            .await
    }

    /// Completes the request with the service's current settings. The manager refuses it if those
    /// have changed since.
    async fn merge_and_send(
        &self,
        mut request: v1::UpdateServiceRequest,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<v1::ServiceChanged, Failure> {
        let mut warnings = Vec::new();
        if request.update.is_some() || !self.secret_add.is_empty() {
            let found = fetch_service(manager, &request.service).await?;
            warnings = grant_edits::merge(&found, &self.secret_add, &mut request)?;
            request.expected = found.index;
            request.update = self.update.applied_to(found.spec.and_then(|spec| spec.update));
        }

        let send = async |consent| {
            let request = v1::UpdateServiceRequest { consent, ..request.clone() };
            manager.api.update_service(request).await.map_err(failure_about(&self.service))
        };
        let changed = send_confirmed(console, self.consent.into(), send).await?.into_inner();
        warnings.iter().for_each(|warning| console.warn(warning));
        Ok(changed)
    }
}

impl ServiceRollbackArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        self.wait.reject_read()?;
        let mut manager = ManagerClient::connect(global).await?;
        let send = async |consent| {
            let request = v1::RollbackServiceRequest { object: self.service.clone(), consent };
            manager.api.rollback_service(request).await.map_err(failure_about(&self.service))
        };
        let changed = send_confirmed(console, self.consent.into(), send).await?.into_inner();
        print_warnings(console, &changed);
        console.line(&changed.name)?;
        self.wait
            .run_for_services(&mut manager, console, changed.revision, vec![changed.name])
            .await
    }
}

async fn fetch_service(
    manager: &mut ManagerClient,
    name: &str,
) -> Result<v1::ServiceInfo, Failure> {
    Ok(manager
        .api
        .inspect_service(object_request(name))
        .await
        .map_err(failure_about(name))?
        .into_inner())
}

fn print_warnings(console: &mut Console, changed: &v1::ServiceChanged) {
    for warning in &changed.warnings {
        console.warn(warning);
    }
}
