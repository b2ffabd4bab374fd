//! The status of a step, and the difference between waiting and failing.

use keyhole_domain::{NEWEST_LEVEL, PREVIOUS_LEVEL, Version};
use keyhole_rollout::{ExitStatus, Phase, ReplicaState};
use keyhole_state::problems::{ProblemKind, Symptom};
use keyhole_state::{Command, Finding, FindingKind, Platform, RolloutUpdate};

use crate::world::{Value, World, secret, service};

/// The youngest replica restarts first.
const FIRST: usize = 2;

fn finding(world: &World, kind: FindingKind) -> Finding {
    Finding { replica: world.apps[FIRST].id.clone(), kind, detail: None, follows_late_open: false }
}

/// The machine of the first step has died an hour ago.
fn late_rollout(value: Value) -> World {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(value);
    world.wait(3);
    world.cut_power(FIRST);
    world.wait(3600);
    world
}

#[test]
fn a_step_that_has_passed_stays_so_while_its_node_is_silent() {
    let mut world = World::new(Platform::Unit, "restart");
    world.update(|spec| spec.update.parallelism = Some(2));
    world.rotate(Value::Good);
    world.wait(5);
    // The other step of the batch takes longer.
    world.restart(1);
    while world.report(|report| report.assessment.healthy) == Some(0) {
        world.wait(1);
    }
    world.cut_power(FIRST);
    world.wait(60);
    assert_eq!(world.orders.len(), 3);
}

#[test]
fn every_broken_step_of_a_batch_is_shown_as_failed() {
    let mut world = World::new(Platform::Unit, "restart");
    world.has_restart_policy = true;
    world.update(|spec| spec.update.parallelism = Some(2));
    world.rotate(Value::ExitsAfter(3));
    world.wait(10);
    for _ in 0..10 {
        world.wait(1);
        assert_eq!(world.replica_states()[1..], [ReplicaState::Failed; 2]);
    }
}

#[test]
fn a_dead_machine_makes_a_step_late_until_it_returns() {
    let mut world = late_rollout(Value::Good);
    let problem = world.problem(ProblemKind::Restart).unwrap();
    assert!(problem.text.contains("is late") && problem.text.contains("does not answer"));
    assert_eq!((problem.command.as_str(), world.orders.len()), ("keyhole node ls", 1));
    world.reconnect();
    assert!(matches!(world.phase(), Some(Phase::Waiting(_))));
    world.wait(30);
    assert_eq!((world.serving(), world.problems()), (vec![world.current(); 3], vec![]));
}

#[test]
fn a_bad_value_still_fails_after_a_long_wait() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::ExitsAfter(4));
    world.wait(3);
    world.stop(FIRST, ExitStatus::Code(0));
    world.wait(3600);
    world.restart(FIRST);
    world.wait(30);
    assert!(matches!(world.phase(), Some(Phase::Failed(_))));
}

#[test]
fn force_abandons_a_step_only_once_it_is_late() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(3);
    world.stop(FIRST, ExitStatus::Stopped);
    world.force();
    world.wait(400);
    world.update(|spec| spec.update.parallelism = Some(1));
    world.wait(30);
    assert_eq!(world.orders.len(), 1);
    world.force();
    world.wait(30);
    assert_eq!((world.serving(), world.problems()), (vec![world.current(); 2], vec![]));
}

#[test]
fn only_force_abandons_a_crashed_replica() {
    for level in [PREVIOUS_LEVEL, NEWEST_LEVEL] {
        let mut world = World::at_level(level, Platform::Unit, "restart");
        world.rotate(Value::ExitsAfter(1));
        world.wait(10);
        world.force();
        world.rotate(Value::Good);
        world.wait(60);
        assert_eq!(world.serving().len(), 2, "level {level}");
    }
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::ExitsAfter(1));
    world.wait(10);
    world.update(|_| {});
    world.rotate(Value::Good);
    world.wait(60);
    assert_eq!(world.serving().len(), 3);
}

#[test]
fn a_pause_of_release_0_5_stays_only_if_something_has_failed() {
    for (kind, orders) in [(FindingKind::Missing, 3), (FindingKind::Crashed, 1)] {
        let mut world = late_rollout(Value::Good);
        let rollout = world.rollout().unwrap();
        let mut progress = rollout.progress.clone();
        progress.pause = Some(finding(&world, kind));
        let update =
            RolloutUpdate { service: service(), expected: rollout.index, progress: Some(progress) };
        world.try_run(Command::UpdateRollouts { updates: vec![update] }).unwrap();
        world.reconnect();
        world.wait(60);
        assert_eq!(world.orders.len(), orders, "{kind:?}");
    }
}

#[test]
fn a_pause_ends_when_the_failed_replica_works_with_the_same_value() {
    let mut world = World::new(Platform::Unit, "restart");
    world.has_restart_policy = true;
    world.rotate(Value::ExitsAfter(1));
    world.wait(600);
    world.set_value(world.current(), Value::Good);
    world.wait(50);
    assert!(matches!(world.phase(), Some(Phase::Failed(_))));
    world.wait(50);
    assert_eq!((world.serving(), world.problems()), (vec![world.current(); 3], vec![]));
}

#[test]
fn a_pause_does_not_end_between_two_slow_crashes() {
    let mut world = World::new(Platform::Unit, "restart");
    world.has_restart_policy = true;
    world.rotate(Value::ExitsAfter(1));
    world.wait(10);
    world.set_value(world.current(), Value::ExitsAfter(55));
    world.wait(100);
    world.set_value(world.current(), Value::ExitsAfter(90));
    world.wait(1000);
    assert_eq!(world.orders.len(), 1);
}

#[test]
fn a_new_change_restarts_no_healthy_replica_of_the_batch_while_another_is_down() {
    let mut world = World::new(Platform::Unit, "restart");
    world.update(|spec| spec.update.parallelism = Some(2));
    world.rotate(Value::Good);
    world.wait(5);
    world.stop(FIRST, ExitStatus::Code(1));
    world.wait(5);
    world.rotate(Value::ExitsAfter(0));
    world.wait(30);
    assert_eq!(world.serving().len(), 2);
}

#[test]
fn a_second_change_raises_no_alarm_about_the_first() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(2);
    world.rotate_secret(1, Value::Good);
    world.wait(2);

    let progress = world.problem(ProblemKind::Rollout).unwrap();
    assert!(progress.is_progress);
    assert!(progress.explains.contains(&Symptom::Outdated(service(), secret())), "{progress:?}");
}

#[test]
fn replicas_that_crash_with_the_old_version_before_their_turn_are_started() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.set_value(Version::FIRST, Value::ExitsAfter(0));
    world.wait(20);
    assert_eq!(world.serving(), [world.current(); 3]);
}
