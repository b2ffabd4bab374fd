//! The pages of one service and of one node.

use keyhole_client::manager::object_request;
use keyhole_domain::OnRotate;
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use maud::{Html, html};

use super::components::{
    Page, ago, command, heading, keyed, labels, link, node_state, table, text,
};
use super::context::PageContext;
use super::problems::object_problems;
use super::rollouts::{is_uneventful, rollout_section};
use super::route::ObjectKind;
use super::tasks::{granted_secrets, running_services, secret_names, task_section};

pub(super) async fn service(name: &str, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let service = ctx.manager.api.inspect_service(object_request(name)).await?.into_inner();
    let tasks =
        ctx.manager.api.service_tasks(object_request(&service.id)).await?.into_inner().tasks;
    let secrets = secret_names(&service);
    let health = ctx.health_of_services(vec![service.id]).await?;
    let problems = ctx.problems().await?;
    let mut spec = service.spec.unwrap_or_default();
    let on_rotate = spec.labels.remove(OnRotate::LABEL);
    let facts = html! {
        p { (labels(ObjectKind::Service, &spec.labels)) }
        dl.card {
            dt { "Nodes" }
            dd { @for constraint in &spec.constraints { code { (constraint) } " " } @if spec.any_node { "any node" } @else if spec.constraints.is_empty() { "no constraint" } }
            @if !spec.pods.is_empty() { dt { "Pods" } dd { @for pods in &spec.pods { code { (pods) } " " } } }
            dt { "After a rotation" }
            dd { @match &on_rotate { Some(action) => code { (action) }, None => "programs are not notified" } }
            dt { "Changed" }
            dd { (ago(service.updated_at, ctx.now)) }
        }
    };
    let empty = html! { "No secrets are granted yet. " (command(&format!("keyhole service update --secret-add SECRET {}", service.name))) };
    let grants = html! { h2 { "Secrets" } (table(["Secret", "File", "Owner", "Mode", "Version"], spec.grants.iter().map(grant_row), &empty)) };
    let sections = vec![
        heading("service", &service.name, &service.name, &facts),
        object_problems(&problems, ObjectKind::Service, &service.name),
        // Without notifications, nothing rolls out, and the table of tasks shows who is outdated.
        html! { @if on_rotate.is_some() || !health.iter().all(is_uneventful) { (rollout_section(&health, &[])) } },
        task_section(&tasks, secrets, &health, ctx).await?,
        grants,
    ];
    Ok(Page { title: service.name, sections })
}

fn grant_row(grant: &v1::GrantInfo) -> [Html; 5] {
    let secret = html! {
        @match (grant.secret_name.as_str(), &grant.field) {
            ("", _) => span.quiet { "outside your scope" },
            (_, Some(field)) => { (link(ObjectKind::Secret, &grant.field_source)) span.quiet { ", field " (field) } },
            (name, None) => (link(ObjectKind::Secret, name)),
        }
    };
    let version = if grant.pinned == 0 {
        text("current")
    } else {
        text(format!("pinned to {}", grant.pinned))
    };
    [
        keyed(&grant.target, secret),
        html! { code { (grant.target) } },
        text(format!("{}:{}", grant.uid, grant.gid)),
        text(format!("{:04o}", grant.mode)),
        version,
    ]
}

pub(super) async fn node(name: &str, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let node = ctx.manager.api.inspect_node(object_request(name)).await?.into_inner();
    let tasks = ctx.manager.api.node_tasks(object_request(&node.id)).await?.into_inner().tasks;
    let facts = html! {
        p { (labels(ObjectKind::Node, &node.labels)) }
        dl.card {
            dt { "State" } dd { (node_state(&node, ctx.now)) }
            @if node.connected { dt { "Address" } dd { (node.address) } dt { "Version" } dd { (node.version) } }
            dt { "Joined" } dd { (ago(node.joined_at, ctx.now)) }
            dt { "Secrets it has received" } dd { (command(&format!("keyhole audit exposed --node {}", node.id))) }
        }
    };
    let secrets = granted_secrets(&tasks, ctx).await?;
    let health = ctx.health_of_services(running_services(&tasks)).await?;
    let sections = vec![
        heading("node", &node.id, &node.hostname, &facts),
        task_section(&tasks, secrets, &health, ctx).await?,
    ];
    Ok(Page { title: node.hostname, sections })
}
