//! Machines that leave cost nothing (guarantee G41).

use std::time::Duration;

use keyhole_domain::{JoinTerms, NodeId, TaskId, Timestamp, Version};
use keyhole_evidence::nodes_to_poll;
use keyhole_state::{Command, NewNode, OfflineTimes, Platform};

use crate::world::{Value, World, secret, service};

fn shut_down(world: &mut World, node: NodeId) {
    world.try_run(Command::NoteNodeShutdown { node, announced: world.state.revision() }).unwrap();
}

#[test]
fn a_rollout_goes_on_when_the_machine_of_its_step_shuts_down() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    for _ in 0..2 {
        world.wait(3);
        let node = world.rollout().unwrap().progress.steps[0].replica.node;
        assert!(!world.state.has_departed(node));
        world.apps.retain(|app| app.id.node != node);
        shut_down(&mut world, node);
    }
    world.wait(200);
    assert_eq!(world.serving(), [Version::FIRST], "the last replica waits for a reboot");
    world.wait(1000);
    assert_eq!(world.serving(), [world.current()]);
    assert!(world.rollout().is_none());
}

#[test]
fn ten_thousand_machines_leave_no_work_and_no_rows() {
    let mut world = World::new(Platform::Unit, "restart");
    let rows = world.state.row_keys();
    // What each poll of the leader, the rotator and `status` goes through.
    let idle_work = |world: &World| {
        let state = &world.state;
        (
            state.nodes().len(),
            state.tasks().with_ended().count(),
            state.rollouts().len(),
            nodes_to_poll(state, secret()),
        )
    };
    let before = idle_work(&world);
    let mut times = OfflineTimes::default();
    for group in 0..200_u128 {
        for machine in 0..50 {
            let entropy = (1_000_000 + group * 50 + machine).to_be_bytes();
            let node = NodeId::from_entropy(entropy);
            let new = NewNode::new(node, format!("web-{machine}"));
            world
                .try_run(Command::JoinNode(NewNode { terms: JoinTerms::from_bytes(b"60"), ..new }))
                .unwrap();
            let claim = Command::ClaimTask {
                id: TaskId::from_entropy(entropy),
                service: service(),
                node,
                cgroup: String::new(),
                pod: None,
                is_running: false,
                succeeds: None,
            };
            world.try_run(claim).unwrap();
            if machine % 2 == 0 {
                shut_down(&mut world, node);
            }
        }
        for _ in 0..2 {
            world.wait(60);
            for id in times.advance(&world.state, Duration::from_secs(60), |_| None) {
                world.try_run(Command::ExpireNode { id }).unwrap();
            }
        }
        assert_eq!(idle_work(&world), before);
    }

    world.try_run(Command::ForgetExpiredNodes).unwrap();
    assert_eq!(world.state.expired_nodes().len(), 10_000);
    let lifetime = world.state.cluster().unwrap().certificate_seconds;
    world.now.0 += Timestamp::from_secs(lifetime + 30 * 86_400).0;
    world.try_run(Command::ForgetExpiredNodes).unwrap();
    assert_eq!(world.state.row_keys(), rows);
    world.state.check_invariants().unwrap();
}
