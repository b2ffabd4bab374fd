//! Services that first run with a change long after it.

use keyhole_domain::{ValueKey, Version};
use keyhole_rollout::{ExitStatus, Phase};
use keyhole_state::Platform;
use keyhole_state::problems::ProblemKind;

use crate::world::{Value, World, secret};

fn stopped_service(platform: Platform, on_rotate: &str) -> World {
    let mut world = World::new(platform, on_rotate);
    (0..3).for_each(|number| world.stop(number, ExitStatus::Code(0)));
    world
}

#[test]
fn the_watch_sleeps_until_the_first_run_and_ends_after_it() {
    let mut world = World::new(Platform::Unit, "none");
    world.rotate(Value::Good);
    world.wait(5_000);
    assert!(world.rollout().unwrap().progress.is_dormant);
    world.start_late(0);
    world.wait(590);
    assert!(!world.rollout().unwrap().progress.is_dormant);
    world.wait(20);
    world.start_late(1);
    assert_eq!(world.rollout(), None);
}

#[test]
fn a_late_crash_is_reported() {
    let mut world = World::new(Platform::Unit, "none");
    world.rotate(Value::ExitsAfter(100));
    world.wait(5_000);
    world.start_late(0);
    world.wait(5_000);
    assert!(world.problem(ProblemKind::TasksFailing).is_some());
    assert!(matches!(world.phase(), Some(Phase::Failed(_))));
}

#[test]
fn only_the_first_run_of_a_job_causes_a_warning() {
    let mut world = stopped_service(Platform::Job, "none");
    world.rotate(Value::Good);
    for (code, expected) in [(1, &[ProblemKind::JobFailed][..]), (0, &[]), (1, &[])] {
        world.wait(5_000);
        world.start_late(0);
        world.wait(100);
        world.stop(0, ExitStatus::Code(code));
        world.wait(1);
        assert_eq!(Vec::from_iter(world.problems().iter().map(|problem| problem.kind)), expected);
    }
}

#[test]
fn an_active_one_shot_unit_is_reported_while_it_has_another_version() {
    for (on_rotate, is_reported) in [("restart", true), ("none", false)] {
        let mut world = stopped_service(Platform::Job, on_rotate);
        world.exits[0].id.name = r"wg\x2d0.service".to_owned();
        world.exits[0].is_active = true;
        world.exits[0].values = Some(vec![ValueKey { secret: secret(), version: Version::FIRST }]);
        world.rotate(Value::Good);
        world.wait(5_000);
        let command = world.problem(ProblemKind::Restart).map(|problem| problem.command);
        assert_eq!(
            command.as_deref(),
            is_reported.then_some(r"systemctl restart 'wg\x2d0.service'")
        );
        world.roll_back(Version::FIRST);
        assert_eq!((world.problems(), world.orders.len()), (vec![], 0));
    }
}

#[test]
fn a_value_that_has_changed_while_the_service_was_gone_is_watched() {
    for on_rotate in ["none", "restart"] {
        let mut world = World::new(Platform::Container, on_rotate);
        world.update(|spec| spec.update.failure_action = None);
        let up = world.take_down();
        world.rotate(Value::ExitsAfter(1));
        world.try_run(up).unwrap();
        world.wait(5_000);
        (0..3).for_each(|number| world.start_late(number));
        world.wait(15);
        if on_rotate == "none" {
            let problem = world.problem(ProblemKind::TasksFailing).unwrap();
            assert_eq!(problem.command, "keyhole secret rollback --to 1 pw");
        } else {
            assert_eq!(world.serving(), [Version::FIRST; 3]);
        }
    }
}

#[test]
fn so_is_one_that_has_changed_while_the_service_had_no_grants() {
    let mut world = stopped_service(Platform::Container, "none");
    let mut grants = Vec::new();
    world.update(|spec| grants = std::mem::take(&mut spec.grants));
    world.rotate(Value::ExitsAfter(1));
    world.update(|spec| spec.grants = grants);
    world.start_late(0);
    world.wait(5);
    assert!(world.problem(ProblemKind::TasksFailing).is_some());
}

#[test]
fn an_old_rotation_is_not_blamed_after_down_and_up() {
    let mut world = World::new(Platform::Container, "restart");
    world.rotate(Value::Good);
    world.wait(60);
    let up = world.take_down();
    world.try_run(up).unwrap();
    assert_eq!(world.rollout(), None);
}

#[test]
fn a_retry_starts_a_replica_that_has_crashed_in_its_first_run() {
    let mut world = stopped_service(Platform::Container, "restart");
    world.rotate(Value::ExitsAfter(1));
    world.start_late(0);
    world.wait(20);
    world.set_value(world.current(), Value::Good);
    world.roll_back(world.current());
    world.wait(10);
    assert_eq!(world.serving(), [world.current()]);
}
