//! `keyhole node replace`: lets a new node take the place of one that is gone.

use std::collections::BTreeSet;

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::places;
use keyhole_domain::{
    Constraint, DOCKER_RECORD_LABEL, Labels, NodeFacts, PROJECT_LABEL, shell_quote,
};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

/// Arguments of `keyhole node replace`.
#[derive(Debug, Args)]
pub struct NodeReplaceArgs {
    /// Host name or id of the old node, which must be offline
    old: String,
    /// Host name or id of the new node
    new: String,
    /// Also put the new node's name or id into the constraints that have the old one's
    #[arg(long)]
    update_constraints: bool,
}

impl NodeReplaceArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let old = fetch_node(&mut manager, &self.old).await?;
        let new = fetch_node(&mut manager, &self.new).await?;
        if old.connected {
            let reason = format!(
                "node {} is connected, so it cannot be replaced; specify the old, offline node \
                 first",
                self.old
            );
            return Err(Failure::new(reason).about(&self.old));
        }
        if old.id == new.id {
            return Err(Failure::usage(
                "both arguments refer to the same node; use the ids from 'keyhole node ls'",
            ));
        }

        let is_active = old.availability() == v1::Availability::Active;
        let request = v1::UpdateNodeRequest {
            node: new.id.clone(),
            label_add: old.labels.clone(),
            consent: Some(v1::Consent { force: true, ..Default::default() }),
            availability: if is_active {
                v1::Availability::Unspecified.into()
            } else {
                old.availability
            },
            ..Default::default()
        };
        let changed = manager.api.update_node(request).await?.into_inner();
        changed.warnings.iter().for_each(|warning| console.warn(warning));
        // The old node goes last, so that an interrupted command can be repeated.
        self.move_constraints(&mut manager, &old, &new, console).await?;
        move_places(&mut manager, &old, &new).await?;
        manager
            .api
            .remove_node(v1::RemoveNodeRequest {
                node: old.id.clone(),
                successor: Some(new.id.clone()),
                ..Default::default()
            })
            .await?;
        console.line(&new.hostname)
    }

    /// Updates each constraint that refers to the old node, or says how to.
    async fn move_constraints(
        &self,
        manager: &mut ManagerClient,
        old: &v1::NodeInfo,
        new: &v1::NodeInfo,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let no_labels = Labels::default();
        let old_facts = facts(old, &no_labels)?;
        let new_facts = facts(new, &no_labels)?;
        let mut projects = BTreeSet::new();
        for service in manager
            .api
            .list_services(v1::ListObjectsRequest::default())
            .await?
            .into_inner()
            .services
        {
            let spec = service.spec.clone().unwrap_or_default();
            let constraints = spec.constraints.iter().map(|text| text.parse());
            let constraints: Vec<Constraint> =
                constraints.collect::<Result<_, _>>().map_err(Failure::new)?;
            let needs_id = needs_id(old, new, &constraints);
            for before in &constraints {
                let admits_old = before.admits(&old_facts);
                let after = if needs_id {
                    before.replacing_with_id(&old_facts, &new_facts)
                } else {
                    before.replacing(&old_facts, &new_facts)
                };
                let kept = after.as_ref().unwrap_or(before);
                if needs_id && admits_old && kept.is_list() && kept.hostname().is_some() {
                    console.warn(&format!(
                        "service {} gets nothing on the new node, which no host name admits; \
                         replace its constraint {} with one on a label or on the id {}",
                        service.name,
                        shell_quote(&kept.to_string()),
                        new.id
                    ));
                }
                let Some(after) = after else { continue };
                if let Some(project) = managing_project(&spec, &before.to_string()) {
                    projects.insert(project.clone());
                    continue;
                }
                let request = v1::UpdateServiceRequest {
                    service: service.id.clone(),
                    constraint_rm: vec![before.to_string()],
                    constraint_add: vec![after.to_string()],
                    is_loss_expected: admits_old,
                    ..Default::default()
                };
                self.update_or_advise(manager, &service.name, request, console).await?;
            }
        }
        for project in projects {
            console.note(&format!(
                "Project {project} gets its secrets on {} once you start it there with 'keyhole docker'.",
                new.hostname
            ));
        }
        Ok(())
    }

    async fn update_or_advise(
        &self,
        manager: &mut ManagerClient,
        name: &str,
        request: v1::UpdateServiceRequest,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let before = request.constraint_rm.concat();
        let after = request.constraint_add.concat();
        if !self.update_constraints {
            console.warn(&format!(
                "service {name} still has a constraint on the old node: keyhole service update \
                 --constraint-rm {} --constraint-add {} {name}",
                shell_quote(&before),
                shell_quote(&after)
            ));
            return Ok(());
        }
        let changed = manager.api.update_service(request).await.map_err(failure_about(name))?;
        console.note(&format!("Service {name} now has the constraint {after}."));
        changed.get_ref().warnings.iter().for_each(|warning| console.warn(warning));
        Ok(())
    }
}

/// Lets the new machine change the Compose projects' secrets that the old one could.
async fn move_places(
    manager: &mut ManagerClient,
    old: &v1::NodeInfo,
    new: &v1::NodeInfo,
) -> Result<(), Failure> {
    for secret in
        manager.api.list_secrets(v1::ListObjectsRequest::default()).await?.into_inner().secrets
    {
        let mut label_add = places::hand_over(&secret, &old.hostname, &new.hostname);
        // While a node has no right to its name, its places have its id.
        if label_add.is_empty() {
            label_add = places::hand_over(&secret, &new.id, &new.hostname);
        }
        if !label_add.is_empty() {
            let request =
                v1::UpdateSecretRequest { secret: secret.id, label_add, ..Default::default() };
            manager.api.update_secret(request).await.map_err(failure_about(&secret.name))?;
        }
    }
    Ok(())
}

/// Whether the new node's host name would not admit it to a service with these constraints.
fn needs_id(old: &v1::NodeInfo, new: &v1::NodeInfo, constraints: &[Constraint]) -> bool {
    // The old node passes on only its own name.
    let stays_withheld = new.is_name_withheld && !new.hostname.eq_ignore_ascii_case(&old.hostname);
    stays_withheld
        || (new.is_restricted && !constraints.iter().any(Constraint::requires_label_or_id))
}

async fn fetch_node(manager: &mut ManagerClient, name: &str) -> Result<v1::NodeInfo, Failure> {
    Ok(manager
        .api
        .inspect_node(object_request(name))
        .await
        .map_err(failure_about(name))?
        .into_inner())
}

fn facts<'a>(node: &'a v1::NodeInfo, labels: &'a Labels) -> Result<NodeFacts<'a>, Failure> {
    Ok(NodeFacts { id: node.id.parse().map_err(Failure::new)?, hostname: &node.hostname, labels })
}

/// The Compose project that has set this constraint. It would stop managing one that others change.
fn managing_project<'a>(spec: &'a v1::SpecInfo, constraint: &str) -> Option<&'a String> {
    let record: serde_json::Value =
        serde_json::from_str(spec.labels.get(DOCKER_RECORD_LABEL)?).ok()?;
    record["constraints"].as_array()?.iter().find(|own| *own == constraint)?;
    spec.labels.get(PROJECT_LABEL)
}
