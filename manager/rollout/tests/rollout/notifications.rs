//! Signals and reloads as steps of a rollout.

use keyhole_domain::Version;
use keyhole_rollout::{ExitStatus, Phase, assess};
use keyhole_state::problems::ProblemKind;
use keyhole_state::{ChangeKind, Platform};

use crate::world::{Value, World};

/// The second of each notification, and that of the success.
fn timeline(world: &mut World) -> (Vec<u64>, u64) {
    world.rotate(Value::Good);
    let mut notified = Vec::new();
    for second in 0..60 {
        world.wait(1);
        notified.resize(world.orders.len(), second);
        if world.phase() == Some(Phase::Healthy) {
            return (notified, second);
        }
    }
    unreachable!("{:?}", world.phase())
}

#[test]
fn one_replica_is_watched_and_then_the_others_follow_together_or_in_batches() {
    let mut world = World::new(Platform::Unit, "reload");
    assert_eq!(timeline(&mut world), (vec![1, 7, 7], 9));

    let mut world = World::new(Platform::Unit, "reload");
    world.update(|spec| spec.update.parallelism = Some(1));
    assert_eq!(timeline(&mut world), (vec![1, 7, 13], 15));
}

#[test]
fn the_only_task_keeps_its_two_seconds() {
    let mut world = World::new(Platform::Unit, "reload");
    (1..3).for_each(|number| world.stop(number, ExitStatus::Stopped));
    assert_eq!(timeline(&mut world), (vec![1], 3));
}

#[test]
fn bad_values_reach_one_replica_and_the_rollback_only_that_one() {
    for bad in [Value::ExitsAfter(3), Value::WorkersFail, Value::NeverHealthy] {
        let mut world = World::new(Platform::Unit, "reload");
        for _ in 0..2 {
            world.rotate(bad);
            world.wait(320);
            let paused = world.problem(ProblemKind::Restart).unwrap();
            assert_eq!(paused.command, "keyhole secret rollback --to 1 pw", "{bad:?}");
        }
        world.roll_back(Version::FIRST);
        world.wait(70);
        assert_eq!((world.min_serving, world.orders.len()), (2, 3), "{bad:?}");
        assert_eq!((world.serving().len(), world.problems()), (3, vec![]), "{bad:?}");
    }
}

#[test]
fn another_replica_goes_first_if_somebody_stops_the_first() {
    let mut world = World::new(Platform::Unit, "reload");
    world.rotate(Value::Good);
    world.wait(3);
    let first = world.apps.iter().position(|app| app.versions[0] == world.current()).unwrap();
    world.stop(first, ExitStatus::Stopped);
    world.wait(3);
    assert_eq!(world.orders.len(), 2);
    world.wait(10);
    assert_eq!((world.orders.len(), world.phase()), (3, Some(Phase::Healthy)));
}

#[test]
fn an_unreachable_platform_keeps_no_replica_from_its_notification() {
    let mut world = World::new(Platform::Container, "reload");
    world.apps.iter_mut().for_each(|app| app.unknown_since = Some(world.now));
    world.rotate(Value::Good);
    world.wait(20);
    assert_eq!(world.serving(), [world.current(); 3]);
    assert!(matches!(world.phase(), Some(Phase::Waiting(_))));
}

#[test]
fn stopping_the_failed_replica_during_a_retry_does_not_pass_the_value_on() {
    let mut world = World::new(Platform::Unit, "reload");
    world.rotate(Value::WorkersFail);
    world.wait(20);
    world.roll_back(world.current());
    world.wait(3);
    let failed = world.apps.iter().position(|app| app.versions[0] == world.current()).unwrap();
    world.stop(failed, ExitStatus::Stopped);
    world.wait(60);
    assert_eq!(world.min_serving, 2);
}

#[test]
fn a_rollback_is_not_blamed_for_the_last_round_of_a_crash_loop() {
    let mut world = World::new(Platform::Unit, "reload");
    world.has_restart_policy = true;
    world.rotate(Value::ExitsAfter(3));
    world.wait(7);
    let failed = world.apps.iter().position(|app| app.versions[0] == world.current()).unwrap();
    world.roll_back(Version::FIRST);
    world.exit_after_signal(failed, ExitStatus::Code(3));
    world.wait(10);
    assert_eq!(world.phase(), Some(Phase::Healthy));
}

#[test]
fn an_urgent_change_is_not_paced() {
    let mut world = World::new(Platform::Unit, "reload");
    world.rotate(Value::Good);
    let mut rollout = world.rollout().unwrap().clone();
    let service = &world.state.services()[&rollout.service];
    for (is_urgent, notified) in [(false, 1), (true, 3)] {
        if is_urgent {
            rollout.change.kind = ChangeKind::UrgentValue;
        }
        let assessment = assess(&world.state, service, &rollout, &world.observe());
        assert_eq!(assessment.progress.steps.len(), notified);
    }
}
