//! What counts as evidence for a change, and against it.

use keyhole_domain::{ValueKey, Version};
use keyhole_rollout::{ExitStatus, Phase, ReplicaState};
use keyhole_state::Platform;
use keyhole_state::problems::ProblemKind;

use crate::world::{Value, World, secret_id};

#[test]
fn failing_workers_pause_a_rollout_unless_they_failed_before() {
    for (is_routine, restarts) in [(false, 1), (true, 3)] {
        let mut world = World::new(Platform::Unit, "restart");
        world.failing_since = is_routine.then_some(world.now);
        world.rotate(Value::WorkersFail);
        world.wait(60);
        assert_eq!((world.orders.len(), world.problems().is_empty()), (restarts, is_routine));
    }
}

#[test]
fn a_rollback_is_no_success_while_no_replica_is_healthy() {
    let mut world = World::new(Platform::Unit, "none");
    world.rotate(Value::NeverHealthy);
    (0..3).for_each(|number| world.restart(number));
    world.wait(400);
    world.force();
    world.roll_back(Version::FIRST);
    world.wait(10);
    assert!(matches!(world.phase(), Some(Phase::Waiting(_))));
    assert!(world.problem(ProblemKind::Rollout).unwrap().text.contains("is not healthy"));
}

#[test]
fn a_failure_lists_every_replica_that_is_down_until_the_workload_is_removed() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::ExitsAfter(60));
    world.wait(200);
    let text = world.problem(ProblemKind::TasksFailing).unwrap().text;
    assert!(["host1", "host2", "host3"].iter().all(|host| text.contains(host)), "{text}");
    world.exits.iter_mut().for_each(|exit| exit.is_removed = true);
    world.wait(2);
    assert_eq!(world.problems(), []);
}

/// As with `ExecStart=docker compose up` and `ExecStop=docker compose down`.
#[test]
fn a_unit_that_removes_its_crashed_container_has_still_failed() {
    let mut world = World::new(Platform::Unit, "restart");
    (1..3).for_each(|number| world.stop(number, ExitStatus::Stopped));
    world.rotate(Value::Good);
    world.wait(2);
    // After a quick crash, the node has had no time to find the container's unit.
    world.stop(0, ExitStatus::Code(3));
    let crash = world.exits.last_mut().unwrap();
    crash.id.name = "shop-web-1".to_owned();
    crash.id.platform = Platform::Container;
    world.wait(1);
    let crash = world.exits.last_mut().unwrap();
    crash.can_start = false;
    crash.is_removed = true;
    world.wait(20);
    assert!(matches!(world.phase(), Some(Phase::Failed(_))), "{:?}", world.phase());
    assert_ne!(world.problems(), []);

    world.exits.iter_mut().for_each(|exit| exit.is_removed = true);
    world.wait(2);
    assert_eq!(world.problems(), []);
}

#[test]
fn the_container_of_a_unit_is_no_second_replica_because_it_was_once_stopped_under_its_own_name() {
    let mut world = World::new(Platform::Unit, "restart");
    world.update(|spec| spec.update.failure_action = None);
    let end_as_container = |world: &mut World, status| {
        world.stop(0, status);
        let exit = world.exits.last_mut().unwrap();
        exit.id.name = "shop-web-1".to_owned();
        exit.id.platform = Platform::Container;
    };
    (1..3).for_each(|number| world.stop(number, ExitStatus::Stopped));
    end_as_container(&mut world, ExitStatus::Stopped);
    world.restart(0);
    world.wait(9);
    world.rotate(Value::Good);
    world.wait(2);
    end_as_container(&mut world, ExitStatus::Code(3));
    world.wait(1);
    assert_eq!(world.state.fallbacks().count(), 0);
    assert_eq!(world.rollout().unwrap().progress.failure.as_ref().unwrap().lost, []);
}

#[test]
fn no_rollback_is_advised_while_other_replicas_run_with_the_value() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(60);
    let advice = |world: &World| world.problem(ProblemKind::TasksFailing).unwrap().command;
    world.stop(0, ExitStatus::Code(3));
    assert_eq!(advice(&world), "keyhole service ps web");
    (1..3).for_each(|number| world.stop(number, ExitStatus::Code(3)));
    assert_eq!(advice(&world), "keyhole secret rollback --to 1 pw");
}

#[test]
fn a_read_is_awaited_twice_as_long_as_the_predecessor_took() {
    for (first_read_after, seconds) in [(0, 7), (20, 40), (86_400, 300)] {
        let mut world = World::new(Platform::Unit, "restart");
        world.first_read_after = first_read_after;
        world.reads_after = u64::MAX;
        world.rotate(Value::Good);
        world.wait(seconds + 1);
        assert_eq!(world.orders.len(), 1, "{seconds}");
        world.wait(3);
        assert_eq!(world.orders.len(), 2, "{seconds}");
        world.wait(2 * seconds + 5);
        let (summary, remarks) =
            world.report(|report| (report.summary(), report.remarks())).unwrap();
        assert_eq!(summary.unwrap(), "3 tasks have each kept running for 5s");
        assert!(remarks[0].contains("ExecStartPost=") && remarks[1].contains("not been read"));
    }
}

#[test]
fn workers_that_fail_without_a_successor_hold_the_rollout_for_a_minute() {
    let mut world = World::new(Platform::Unit, "reload");
    world.max_failures = 2;
    world.rotate(Value::WorkersFail);
    world.wait(60);
    assert_eq!(world.orders.len(), 1);
    world.wait(10);
    assert_eq!(world.orders.len(), 3);
}

#[test]
fn an_unrelated_update_does_not_make_failing_workers_routine() {
    let mut world = World::new(Platform::Unit, "reload");
    world.rotate(Value::WorkersFail);
    world.wait(120);
    world.update(|spec| spec.update.parallelism = Some(2));
    world.rotate(Value::WorkersFail);
    world.wait(120);
    assert_eq!(world.min_serving, 2);
}

#[test]
fn a_crash_counts_only_against_a_version_that_the_run_has_read() {
    let new = Version::FIRST.next();
    for (secret, version, is_blamed) in
        [(0, new, true), (0, Version::FIRST, false), (1, Version::FIRST, false)]
    {
        let mut world = World::new(Platform::Unit, "none");
        world.rotate(Value::Good);
        world.exit_after_signal(0, ExitStatus::Code(1));
        world.exits[0].values = Some(vec![ValueKey { secret: secret_id(secret), version }]);
        assert_eq!(!world.problems().is_empty(), is_blamed, "secret {secret}, version {version}");
    }
}

#[test]
fn a_crash_of_another_replica_does_not_count_against_a_canary() {
    let mut world = World::new(Platform::Unit, "none");
    world.begin_canary(Value::Good);
    world.restart(1);
    world.stop(1, ExitStatus::Code(1));
    assert_eq!(world.problems(), []);
}

#[test]
fn replicas_in_a_restart_loop_are_listed_in_every_round() {
    let mut world = World::new(Platform::Unit, "reload");
    world.has_restart_policy = true;
    world.rotate(Value::ExitsAfter(4));
    world.wait(10);
    (0..3).for_each(|number| world.restart(number));
    world.wait(5);
    for _ in 0..10 {
        world.wait(1);
        let text = world.problem(ProblemKind::TasksFailing).unwrap().text;
        assert!(["host1", "host2", "host3"].iter().all(|host| text.contains(host)), "{text}");
    }
}

#[test]
fn only_a_crash_shows_a_replica_as_failed() {
    let sigterm = ExitStatus::Signal(15);
    for (status, failed) in [(ExitStatus::Code(1), 1), (ExitStatus::Code(0), 0), (sigterm, 0)] {
        let mut world = World::new(Platform::Unit, "restart");
        world.rotate(Value::Good);
        world.wait(60);
        world.stop(0, status);
        world.wait(1);
        let states = world.replica_states();
        let count = states.iter().filter(|state| **state == ReplicaState::Failed).count();
        assert_eq!(count, failed, "{status}");
    }
}

#[test]
fn an_exit_with_an_unknown_status_after_a_reload_is_a_crash() {
    let mut world = World::new(Platform::Unit, "reload");
    world.update(|spec| spec.update.monitor_millis = Some(100_000));
    world.rotate(Value::Good);
    world.wait(80);
    let first = world.apps.iter().position(|app| app.versions[0] == world.current()).unwrap();
    world.stop(first, ExitStatus::Unknown);
    world.wait(1);
    world.restart(first);
    // The pause lasts twice as long as the run that has crashed.
    world.wait(130);
    assert!(matches!(world.phase(), Some(Phase::Failed(_))));
    world.wait(200);
    assert_eq!(world.serving(), [world.current(); 3]);
}

#[test]
fn a_recycled_worker_does_not_keep_a_rollback_from_being_advised() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(3);
    let first = world.apps.iter().position(|app| app.versions[0] == world.current()).unwrap();
    world.reread((first + 1) % 3);
    world.stop(first, ExitStatus::Code(1));
    world.wait(30);
    let advice = world.report(|report| report.advice()).unwrap();
    assert!(advice[0].starts_with("to roll back"), "{advice:?}");
}
