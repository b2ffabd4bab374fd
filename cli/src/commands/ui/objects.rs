//! The pages of one service and of one node.

use keyhole_client::manager::object_request;
use keyhole_domain::OnRotate;
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::truncate_id;
use maud::{Markup, html};

use super::components::{
    Page, PageContext, Tone, command, heading, labels, link, node_link, node_state, state, table,
    text,
};
use super::route::ObjectKind;

pub(super) async fn service(name: &str, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let service = ctx.manager.api.inspect_service(object_request(name)).await?.into_inner();
    let tasks =
        ctx.manager.api.service_tasks(object_request(&service.id)).await?.into_inner().tasks;
    let mut spec = service.spec.unwrap_or_default();
    let on_rotate = spec.labels.remove(OnRotate::LABEL);
    let facts = html! {
        p { (labels(&spec.labels)) }
        dl.card {
            dt { "Nodes" }
            dd { @for constraint in &spec.constraints { code { (constraint) } " " } @if spec.constraints.is_empty() { "no constraint" } }
            @if !spec.pods.is_empty() { dt { "Pods" } dd { @for pods in &spec.pods { code { (pods) } " " } } }
            dt { "After a rotation" }
            dd { @match &on_rotate { Some(action) => code { (action) }, None => "its programs are not told" } }
            dt { "Changed" }
            dd { (ctx.ago(service.updated_at)) }
        }
    };
    let empty = html! { "It has no secret yet. " (command(&format!("keyhole service update --secret-add SECRET {}", service.name))) };
    let grants = html! { h2 { "Secrets" } (table(["Secret", "File", "Owner", "Mode", "Version"], spec.grants.iter().map(grant_row), &empty)) };
    let sections = vec![
        heading("service", &service.name, &service.name, &facts),
        grants,
        task_table(tasks, ctx),
    ];
    Ok(Page { title: service.name, sections })
}

fn grant_row(grant: &v1::GrantInfo) -> [Markup; 5] {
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
        secret,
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
        p { (labels(&node.labels)) }
        dl.card {
            dt { "State" } dd { (node_state(&node, ctx)) }
            @if node.connected { dt { "Address" } dd { (node.address) } dt { "Version" } dd { (node.version) } }
            dt { "Joined" } dd { (ctx.ago(node.joined_at)) }
            dt { "What it has got" } dd { (command(&format!("keyhole audit exposed --node {}", node.id))) }
        }
    };
    let sections = vec![heading("node", &node.id, &node.hostname, &facts), task_table(tasks, ctx)];
    Ok(Page { title: node.hostname, sections })
}

fn task_table(mut tasks: Vec<v1::TaskInfo>, ctx: &PageContext<'_>) -> Markup {
    tasks.sort_by_key(|task| {
        (task.ended_at != 0, task.state == "Running", std::cmp::Reverse(task.claimed_at))
    });
    let rows = tasks.iter().map(|task| {
        let tone = match task.state.as_str() {
            "Running" => Tone::Good,
            "Complete" => Tone::Plain,
            "Rejected" => Tone::Bad,
            _ => Tone::Uncertain,
        };
        [
            html! { (state(tone, &task.state.to_lowercase())) " " bdi.quiet { (task.reason) } },
            link(ObjectKind::Service, &task.service_name),
            node_link(&task.node_id, &task.node_hostname),
            html! { code { @if task.pod.is_empty() { (truncate_id(&task.id, false)) } @else { (task.pod) } } },
            ctx.ago(task.claimed_at),
        ]
    });
    html! { h2 { "Tasks" } (table(["State", "Service", "Node", "Task", "Started"], rows, &text("You see no task."))) }
}
