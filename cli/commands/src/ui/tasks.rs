//! The tasks of a service or node, with their health and the versions that they use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use keyhole_client::manager::object_request;
use keyhole_domain::TaskProgress;
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::truncate_id;
use maud::{Html, html};
use tonic::Code;

use super::components::{
    Badge, MAX_ROWS, Tone, ago, badge, checking, keyed, link, node_link, table, text,
};
use super::context::PageContext;
use super::rollouts::replica_badge;
use super::route::ObjectKind;
use crate::secret::{readers, status};

/// Each secret costs one poll of its nodes.
const MAX_SECRETS: usize = 50;

struct TaskRow<'a> {
    task: &'a v1::TaskInfo,
    /// Several containers can share a task.
    replicas: Vec<&'a v1::ReplicaInfo>,
    /// The task's entry for each secret, with the secret.
    secrets: Vec<(&'a v1::SecretDelivery, &'a v1::TaskDelivery)>,
}

/// The ids of the services that have a running task.
pub(super) fn running_services(tasks: &[v1::TaskInfo]) -> Vec<String> {
    let running = tasks.iter().filter(|task| task.ended_at == 0);
    let ids: BTreeSet<_> = running.map(|task| task.service_id.clone()).collect();
    ids.into_iter().take(MAX_ROWS).collect()
}

/// The table of tasks, with the versions of `secrets` that each one uses.
pub(super) async fn task_section(
    tasks: &[v1::TaskInfo],
    mut secrets: BTreeSet<String>,
    health: &[v1::RolloutInfo],
    ctx: &mut PageContext<'_>,
) -> Result<Html, Failure> {
    let running = running_count(tasks);
    let has_many_tasks = running > MAX_ROWS;
    if running == 0 || has_many_tasks {
        secrets.clear();
    }
    let is_partial = has_many_tasks || secrets.len() > MAX_SECRETS;
    let mut deliveries = ctx.deliveries(secrets.into_iter().take(MAX_SECRETS).collect()).await?;
    for delivery in &mut deliveries {
        delivery.tasks = status::one_per_task(delivery);
    }

    let mut rows = join_by_task(tasks, health, &deliveries);
    rows.sort_by_cached_key(|row| {
        (row.state().tone.rank(), row.task.ended_at != 0, Reverse(row.task.claimed_at))
    });
    let rows = rows.iter().map(|row| row.cells(ctx));
    Ok(html! {
        h2 { "Tasks" }
        (table(["Task", "State", "Uses", "Service", "Node", "Started"], rows, &text("No tasks in your scope.")))
        @if is_partial { p.quiet { "There are too many tasks or secrets to show all versions here. Open a secret to see who uses which version." } }
    })
}

fn running_count(tasks: &[v1::TaskInfo]) -> usize {
    tasks.iter().filter(|task| task.ended_at == 0).count()
}

/// The secrets of the running tasks. Stops when it has more than [`task_section`] can show.
pub(super) async fn granted_secrets(
    tasks: &[v1::TaskInfo],
    ctx: &mut PageContext<'_>,
) -> Result<BTreeSet<String>, Failure> {
    let mut secrets = BTreeSet::new();
    if running_count(tasks) > MAX_ROWS || ctx.try_defer() {
        return Ok(secrets);
    }
    for id in running_services(tasks) {
        let service = match ctx.manager.api.inspect_service(object_request(&id)).await {
            Err(status) if status.code() == Code::NotFound => continue,
            response => response?.into_inner(),
        };
        secrets.extend(secret_names(&service));
        if secrets.len() > MAX_SECRETS {
            break;
        }
    }
    Ok(secrets)
}

/// The secrets of a service that are in the viewer's scope.
pub(super) fn secret_names(service: &v1::ServiceInfo) -> BTreeSet<String> {
    let grants = service.spec.iter().flat_map(|spec| &spec.grants);
    grants
        .map(|grant| if grant.field.is_some() { &grant.field_source } else { &grant.secret_name })
        .filter(|name| !name.is_empty())
        .cloned()
        .collect()
}

fn join_by_task<'a>(
    tasks: &'a [v1::TaskInfo],
    health: &'a [v1::RolloutInfo],
    deliveries: &'a [v1::SecretDelivery],
) -> Vec<TaskRow<'a>> {
    let mut rows: BTreeMap<_, _> = tasks
        .iter()
        .map(|task| (&task.id, TaskRow { task, replicas: Vec::new(), secrets: Vec::new() }))
        .collect();
    for replica in health.iter().flat_map(|service| &service.replicas) {
        if let Some(row) = rows.get_mut(&replica.task) {
            row.replicas.push(replica);
        }
    }
    for delivery in deliveries {
        for entry in &delivery.tasks {
            if let Some(row) = rows.get_mut(&entry.task) {
                row.secrets.push((delivery, entry));
            }
        }
    }
    rows.into_values().collect()
}

impl TaskRow<'_> {
    fn state(&self) -> Badge {
        let health = self
            .replicas
            .iter()
            .map(|replica| replica_badge(replica))
            .min_by_key(|state| state.tone);
        let is_outdated =
            self.secrets.iter().any(|(_, entry)| status::progress(entry) == TaskProgress::Outdated);
        match (self.task.state.as_str(), health) {
            ("Rejected", _) => badge(Tone::Warning, "rejected"),
            ("Running" | "Complete", Some(health)) if health.tone != Tone::Good => health,
            ("Running", _) if is_outdated => badge(Tone::Warning, "outdated"),
            ("Running", health) => health.unwrap_or_else(|| badge(Tone::Plain, "running")),
            ("Complete", _) => badge(Tone::Plain, "exited"),
            (other, _) => badge(Tone::Uncertain, other.to_lowercase()),
        }
    }

    fn name(&self) -> Option<String> {
        if !self.task.pod.is_empty() {
            return Some(self.task.pod.clone());
        }
        if !self.replicas.is_empty() {
            let names: Vec<_> = self.replicas.iter().map(|replica| replica.name.as_str()).collect();
            return Some(names.join(", "));
        }
        // The cgroup still names the unit of a task that has exited, or whose node is offline.
        let unit = self.task.cgroup.rsplit('/').find(|part| part.ends_with(".service"));
        self.secrets
            .iter()
            .find_map(|(_, entry)| readers::workload(entry))
            .or(unit)
            .map(str::to_owned)
    }

    fn cells(&self, ctx: &PageContext<'_>) -> [Html; 6] {
        let task = self.task;
        let state = if ctx.is_preview() { checking() } else { self.state() };
        let detail = self.replicas.iter().find_map(|replica| replica.detail.as_ref());
        [
            keyed(&task.id, task_name(&task.id, self.name().as_deref())),
            html! { (state) div.quiet { bdi { (detail.unwrap_or(&task.reason)) } } },
            html! { @for (secret, entry) in &self.secrets { div { (link(ObjectKind::Secret, &secret.name)) ": " (used_versions(entry)) (outdated_mark(secret, entry)) } } },
            link(ObjectKind::Service, &task.service_name),
            node_link(&task.node_id, &task.node_hostname),
            ago(task.claimed_at, ctx.now),
        ]
    }
}

/// Shows which of a task's secrets makes it outdated.
fn outdated_mark(secret: &v1::SecretDelivery, task: &v1::TaskDelivery) -> Html {
    html! {
        @if status::progress(task) == TaskProgress::Outdated {
            " " span.outdated {
                @if task.is_revoked { "(revoked)" }
                @else if task.entitled == secret.current { "(current: " (secret.current) ")" }
                @else { "(expected: " (task.entitled) ")" }
            }
        }
    }
}

/// The name of a task's unit, container or pod, and its id.
pub(super) fn task_name(id: &str, name: Option<&str>) -> Html {
    html! { @if let Some(name) = name { bdi { (name) } " " } code.quiet { (truncate_id(id, false)) } }
}

/// The versions that a task's processes use, which may differ from the version in its files.
pub(super) fn used_versions(task: &v1::TaskDelivery) -> Html {
    html! {
        @match readers::versions_in_use(task) {
            None => span.quiet { "unknown" },
            Some(versions) if versions.is_empty() => span.quiet { "not read" },
            Some(versions) => { "version " (Vec::from_iter(versions.iter().map(u64::to_string)).join(" and ")) },
        }
    }
}
