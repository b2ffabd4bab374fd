//! Shows the tasks of a service or of a node, and the state of each task.
//!
//! Invariant: a task that was rejected is still shown, with the reason.

use keyhole_proto::v1;
use keyhole_state::{LookupIntent, ScopedState, State, Task, TaskAdmission};
use tonic::Status;

use crate::authz::{Authorized, act};
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;
use crate::status::rejected;

type Reply<T> = Result<T, Status>;

pub(super) async fn list_for_service(
    manager: &Manager,
    by: &Authorized<act::ServiceTasks>,
    request: v1::ObjectRequest,
) -> Reply<v1::TaskList> {
    let find = |scoped: ScopedState<'_>| {
        let service = scoped.find_service(&request.object, LookupIntent::Show);
        service.map(|service| service.id).map_err(|e| rejected(&e))
    };
    let nodes = manager.read_scoped(by, |scoped| {
        let id = find(scoped)?;
        Ok::<_, Status>(
            scoped.state.tasks_of_service(id).with_ended().map(|task| task.node).collect(),
        )
    })?;
    let sessions = ClusterSessions::gather(manager, nodes).await;
    manager.read_scoped(by, |scoped| {
        let tasks = scoped.state.tasks_of_service(find(scoped)?).with_ended();
        Ok(v1::TaskList { tasks: tasks.map(|task| info(&sessions, scoped.state, task)).collect() })
    })
}

pub(super) async fn list_for_node(
    manager: &Manager,
    by: &Authorized<act::NodeTasks>,
    request: v1::ObjectRequest,
) -> Reply<v1::TaskList> {
    let node = manager.view(by, |state| {
        let node = state.find_member_or_expired_node(&request.object, LookupIntent::Show);
        node.map(|node| node.id).map_err(|e| rejected(&e))
    })?;
    let sessions = ClusterSessions::gather(manager, [node].into()).await;
    Ok(manager.read_scoped(by, |scoped| {
        let tasks = scoped
            .state
            .tasks_of_node(node)
            .with_ended()
            .filter(|task| scoped.service(task.service).is_some());
        v1::TaskList { tasks: tasks.map(|task| info(&sessions, scoped.state, task)).collect() }
    }))
}

fn info(sessions: &ClusterSessions, state: &State, task: &Task) -> v1::TaskInfo {
    let service = state.services().get(&task.service);
    let node = state.nodes().get(&task.node);
    let (status, reason) = task_state(sessions, state, task);
    v1::TaskInfo {
        id: task.id.to_string(),
        service_id: task.service.to_string(),
        service_name: service.map(|service| service.name.to_string()).unwrap_or_default(),
        node_id: task.node.to_string(),
        node_hostname: node.map(|node| node.hostname.clone()).unwrap_or_default(),
        cgroup: task.cgroup.clone(),
        pod: task.pod.as_ref().map(ToString::to_string).unwrap_or_default(),
        claimed_at: task.claimed_at.0,
        state: status.to_owned(),
        reason,
        ended_at: task.end.as_ref().map_or(0, |end| end.at.0),
    }
}

/// The task's state in Docker's terms, with the reason.
fn task_state(sessions: &ClusterSessions, state: &State, task: &Task) -> (&'static str, String) {
    match state.admission(task) {
        TaskAdmission::Rejected(reason) => ("Rejected", reason),
        TaskAdmission::Ended => {
            let reason = task.end.as_ref().map(|end| end.reason.clone());
            ("Complete", reason.unwrap_or_default())
        }
        TaskAdmission::Admitted => admitted_task_state(sessions, state, task),
    }
}

fn admitted_task_state(
    sessions: &ClusterSessions,
    state: &State,
    task: &Task,
) -> (&'static str, String) {
    let entitled = state.assigned_task(task);
    if let Some(reason) = entitled.as_ref().and_then(|assigned| assigned.rejected.clone()) {
        return ("Rejected", reason);
    }
    let session = sessions.view(task.node);
    if !session.connected {
        return ("Unreachable", "its node is not connected".to_owned());
    }
    let assigned_grants =
        entitled.map(|assigned| assigned.grants.iter().map(|grant| grant.id).collect::<Vec<_>>());
    let served_grants =
        session.shown.task(task.id).map(|grants| grants.into_iter().map(|(id, _)| id).collect());
    if assigned_grants == served_grants {
        ("Running", String::new())
    } else {
        ("Pending", "its node has not confirmed the task's secrets yet".to_owned())
    }
}
