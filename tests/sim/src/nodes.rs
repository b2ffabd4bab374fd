//! Simulated nodes, and the part of a manager that sends them their tasks. A node follows one
//! manager at a time, and often changes to another manager.
//!
//! The real code computes the assignments, and the deltas from one assignment to the next. Only the
//! number of a delta goes over the simulated network. The node then finds the delta in [`World`] by
//! its number. The values of secrets are not sent.
//!
//! Invariant: a node accepts a delta only if
//! [`Revision::may_follow`](keyhole_domain::Revision::may_follow) allows the new revision.

use std::io;
use std::time::Duration;

use keyhole_domain::{Assignment, AssignmentDelta, FileMode, Labels, NodeId, Revision};
use keyhole_manager::raft::RaftHandle;
use keyhole_state::{Command, GrantRequest, NewNode, ServiceRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};

use crate::fixtures;
use crate::world::World;

const PORT: u16 = 7001;
/// After a change, a manager waits for this time. Then it sends all changes since the last message
/// together, as a real manager does.
const COALESCE_DELAY: Duration = Duration::from_millis(5);
/// A node that receives nothing for this long connects to another manager.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The commands that fill a new cluster. They create a secret, and a service with a grant for this
/// secret. They also add the nodes, each with one task of the service.
pub(crate) fn initial_commands() -> Vec<Command> {
    let grant = GrantRequest {
        secret: fixtures::secret(0),
        target: "db/password".parse().expect("it is a target"),
        uid: 0,
        gid: 0,
        mode: FileMode::DEFAULT,
        pinned: None,
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    };
    let mut commands = vec![
        Command::CreateSecret {
            id: fixtures::secret(0),
            name: "secret-0".parse().expect("it is a name"),
            labels: Labels::default(),
            value: fixtures::value(0, 10),
        },
        Command::CreateService {
            id: fixtures::service(),
            name: "web".parse().expect("it is a name"),
            spec: ServiceRequest {
                any_node: false,
                labels: Labels::default(),
                grants: vec![grant],
                constraints: Vec::new(),
                pods: Vec::new(),
                update: Default::default(),
            },
        },
    ];
    for number in 1..=fixtures::NODES {
        let node = fixtures::node(number);
        commands.push(Command::JoinNode(NewNode::new(node, fixtures::node_host(number))));
        commands.push(Command::ClaimTask {
            id: fixtures::task(number),
            service: fixtures::service(),
            node,
            cgroup: "/task".to_owned(),
            pod: None,
            is_running: false,
            succeeds: None,
        });
    }
    commands
}

/// Sends the connected nodes their assignments until the manager is killed.
pub(crate) async fn dispatch(world: World, replica: RaftHandle) {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).await.expect("the port is free");
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(stream_assignments(world.clone(), replica.clone(), stream));
    }
}

/// Sends one node its assignments. The first message has the complete assignment. Later messages
/// have only the changes.
async fn stream_assignments(
    world: World,
    replica: RaftHandle,
    mut stream: TcpStream,
) -> io::Result<()> {
    let node = fixtures::node(stream.read_u64().await?);
    let mut changes = replica.subscribe();
    let mut sent: Option<Assignment> = None;
    loop {
        let assignment = replica.read(|state| state.assignment(node));
        let delta = AssignmentDelta::between(sent.as_ref(), &assignment);
        if !delta.is_empty() {
            sent = Some(assignment);
            let delta_id = store_delta(&world, delta);
            stream.write_u64(delta_id).await?;
        }
        wait_for_change(&mut changes, node).await.map_err(io::Error::other)?;
        sleep(COALESCE_DELAY).await;
    }
}

/// Waits for a change that may affect `node`. Fails once the manager has stopped.
async fn wait_for_change(
    changes: &mut tokio::sync::broadcast::Receiver<keyhole_manager::raft::StateChange>,
    node: NodeId,
) -> Result<(), RecvError> {
    loop {
        let may_affect_node = match changes.recv().await {
            Ok(change) => change.nodes.contains(&node),
            Err(RecvError::Lagged(_)) => true,
            Err(RecvError::Closed) => return Err(RecvError::Closed),
        };
        if may_affect_node {
            return Ok(());
        }
    }
}

fn store_delta(world: &World, delta: AssignmentDelta) -> u64 {
    let mut world = world.lock();
    let delta_id = world.next_delta_id;
    world.next_delta_id += 1;
    world.deltas.insert(delta_id, delta);
    delta_id
}

/// Runs a node. The node follows a manager until the stream ends, but for at most 20 s. Then it
/// chooses a manager again, at random.
pub(crate) async fn run(world: World, number: u64) -> turmoil::Result {
    let mut rng = world.start_host(100 + number);
    let mut last_revision = Revision::default();
    loop {
        let manager = rng.between(1, fixtures::MANAGERS + 1);
        let _ =
            timeout(Duration::from_secs(20), follow(&world, number, manager, &mut last_revision))
                .await;
        sleep(Duration::from_millis(rng.between(10, 200))).await;
    }
}

/// Applies one manager's deltas, until the connection fails or a delta is refused.
async fn follow(world: &World, number: u64, manager: u64, last_revision: &mut Revision) {
    let connect = TcpStream::connect((fixtures::manager_host(manager), PORT));
    let Ok(Ok(mut stream)) = timeout(IDLE_TIMEOUT, connect).await else { return };
    let Ok(()) = stream.write_u64(number).await else { return };

    let mut current: Option<Assignment> = None;
    while let Ok(Ok(delta_id)) = timeout(IDLE_TIMEOUT, stream.read_u64()).await {
        let mut world = world.lock();
        let Some(delta) = world.deltas.get(&delta_id).cloned() else { return };
        if !delta.results_in.may_follow(*last_revision) {
            world.counts.refused += 1;
            return;
        }
        match delta.apply(current.as_ref()) {
            Ok(assignment) => {
                *last_revision = assignment.revision;
                world.counts.shown += 1;
                world.trace.record(("shown", number, last_revision.index));
                let checked = world.checker.revisions.shown(number, manager, &assignment);
                world.check(checked);
                current = Some(assignment);
            }
            Err(error) => {
                world.check(Err(format!("n{number} cannot follow m{manager}: {error}")));
                return;
            }
        }
    }
}
