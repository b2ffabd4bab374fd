//! Finds the nodes that belong to a Docker engine, or to the machines of a Swarm.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_client::connection;
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use serde_json::Value;
use tonic::Code;

use crate::engine::DockerEngine;
use crate::http::{items, text};
use crate::plan::EngineMachine;
use crate::session::DockerSession;
use crate::spec;

/// A hung engine must not hold up a join.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn of_engine(
    session: &DockerSession,
    manager: &mut ManagerClient,
) -> Result<EngineMachine, Failure> {
    let info = session.engine.get("/info").await?.unwrap_or_default();
    let name = text(&info["Name"]);
    let all_nodes =
        manager.api.list_nodes(v1::ListNodesRequest::default()).await?.into_inner().nodes;
    let node = match matching_node(name, hostnames(&all_nodes)) {
        Some(node) => Some(node),
        None => renamed_node(session, &all_nodes).await,
    };
    // Only Podman reports a version of Buildah.
    let shares_tasks = !info["BuildahVersion"].is_null();
    let namesake = namesake(session, node.as_deref().unwrap_or(name), &all_nodes).await;
    Ok(EngineMachine { name: name.to_owned(), node, namesake, all_nodes, shares_tasks })
}

/// The id of the engine's node, if its host name belongs to another one. An engine that may be such a
/// node's counts as that, because it must not get the other machine's rights.
async fn namesake(
    session: &DockerSession,
    hostname: &str,
    nodes: &[v1::NodeInfo],
) -> Option<String> {
    let mut namesakes = Vec::from_iter(nodes);
    namesakes.retain(|node| node.is_name_withheld && node.hostname.eq_ignore_ascii_case(hostname));
    if namesakes.is_empty() {
        return None;
    }
    let own = local_node(session).await;
    let found =
        namesakes.iter().find(|node| own.as_ref().map_or(node.connected, |id| node.id == *id));
    found.map(|node| node.id.clone())
}

/// The id of the node on the engine's machine, if this command runs there.
async fn local_node(session: &DockerSession) -> Option<String> {
    let DockerEngine::Socket(_) = session.engine else { return None };
    let mut local = connection::node(&session.global.node_socket).await.ok()?;
    Some(local.node_status(v1::NodeStatusRequest {}).await.ok()?.into_inner().id)
}

/// The engine's node, if that has joined under another name.
async fn renamed_node(session: &DockerSession, nodes: &[v1::NodeInfo]) -> Option<String> {
    let node = match nodes {
        [only] => only,
        _ => {
            let id = local_node(session).await?;
            nodes.iter().find(|node| node.id == id)?
        }
    };
    matching_node(&node.hostname, hostnames(nodes))
}

/// The host names for the Keyhole service `name`: those of the machines that the Swarm's `spec` allows.
/// A machine without a node is listed under its own name, so that it can join afterwards.
pub(crate) async fn of_swarm_service(
    session: &DockerSession,
    manager: &mut ManagerClient,
    name: &str,
    spec: &Value,
) -> Result<BTreeSet<String>, Failure> {
    let own = of_engine(session, manager).await?;
    let machines = session.engine.get("/nodes").await?.unwrap_or_default();
    let mut names = BTreeSet::new();
    for machine in items(&machines).iter().filter(|machine| spec::may_run_on(spec, machine)) {
        let hostname = text(&machine["Description"]["Hostname"]);
        let node = if hostname == own.name {
            own.node.clone()
        } else {
            matching_node(hostname, hostnames(&own.all_nodes))
        };
        names.insert(node.unwrap_or_else(|| hostname.to_ascii_lowercase()));
    }
    // After a change of the placement, old containers still need their files until they have moved.
    match manager.api.service_tasks(object_request(name)).await {
        Ok(tasks) => {
            let tasks = tasks.into_inner().tasks.into_iter();
            let running = tasks.filter(|task| task.ended_at == 0 && task.state != "Rejected");
            names.extend(running.map(|task| task.node_hostname.to_ascii_lowercase()));
        }
        Err(status) if status.code() == Code::NotFound => {}
        Err(status) => return Err(status.into()),
    }
    names.retain(|name| !name.is_empty() && !name.contains(','));
    Ok(names)
}

/// Whether the engine on this machine belongs to a Swarm.
pub async fn is_in_swarm() -> bool {
    let engine = DockerEngine::Socket("/run/docker.sock".into());
    let info = tokio::time::timeout(ENGINE_TIMEOUT, engine.get("/info")).await;
    matches!(info, Ok(Ok(Some(info))) if info["Swarm"]["LocalNodeState"] == "active")
}

fn hostnames(nodes: &[v1::NodeInfo]) -> impl Iterator<Item = &str> {
    nodes.iter().map(|node| node.hostname.as_str())
}

/// Matches an engine's host name to a node's. One of the two may omit the domain, if that is unambiguous.
fn matching_node<'n>(engine: &str, nodes: impl Iterator<Item = &'n str>) -> Option<String> {
    let engine = engine.to_ascii_lowercase();
    let nodes: BTreeSet<String> = nodes.map(str::to_ascii_lowercase).collect();
    let is_short_for = |short: &str, long: &str| long.split('.').next() == Some(short);
    let mut similar =
        nodes.iter().filter(|node| is_short_for(node, &engine) || is_short_for(&engine, node));
    let unambiguous = match (similar.next(), similar.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    };
    // The name goes into a constraint, in which commas separate host names.
    nodes.get(&engine).or(unambiguous).filter(|name| !name.contains(',')).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_finds_its_node_with_or_without_the_domain() {
        let nodes = ["web", "DB.example.org", "app.eu", "app.us"];
        let found = |engine| matching_node(engine, nodes.into_iter());
        assert_eq!(found("web.example.org").as_deref(), Some("web"));
        assert_eq!(found("db").as_deref(), Some("db.example.org"));
        assert_eq!(found("app.us").as_deref(), Some("app.us"));
        assert_eq!([found("app"), found("db.other.org"), found("")], [None, None, None]);
    }
}
