//! A success needs a replica that has read the change and stayed healthy (guarantee G38).

use keyhole_domain::Version;
use keyhole_rollout::{ExitStatus, Phase};
use keyhole_state::Platform;

use crate::world::{Value, World};

fn awaited_witness(world: &World) -> Option<String> {
    world.report(|report| report.awaited_witness())?
}

fn is_success(world: &World) -> bool {
    world.phase() == Some(Phase::Healthy) && awaited_witness(world).is_none()
}

fn stopped_service(platform: Platform) -> World {
    let mut world = World::new(platform, "restart");
    (0..3).for_each(|replica| world.stop(replica, ExitStatus::Stopped));
    world
}

/// The first replica starts, and fails a second later. Its node does not notice, because it has read nothing.
fn fail_without_read(world: &mut World, mut check: impl FnMut(&World)) {
    world.reads_after = u64::MAX;
    world.restart(0);
    world.wait(1);
    check(world);
    world.stop(0, ExitStatus::Code(1));
    world.exits.pop();
    for _ in 0..30 {
        world.wait(1);
        check(world);
    }
}

#[test]
fn a_replica_that_keeps_failing_before_its_read_prevents_a_success_until_that_ends() {
    for platform in [Platform::Unit, Platform::Container, Platform::Supervised] {
        let mut world = stopped_service(platform);
        (0..3).for_each(|_| fail_without_read(&mut world, |_| {}));
        world.rotate(Value::Good);
        (0..9).for_each(|_| fail_without_read(&mut world, |world| assert!(!is_success(world))));
        assert!(awaited_witness(&world).unwrap().contains("on host1 keep exiting"));
        world.wait(70);
        assert!(is_success(&world), "somebody has stopped it");
    }
}

#[test]
fn a_replica_that_waits_for_its_restart_becomes_the_witness() {
    let mut world = stopped_service(Platform::Unit);
    world.restart(0);
    world.has_restart_policy = true;
    world.stop(0, ExitStatus::Code(1));
    world.has_restart_policy = false;
    world.rotate(Value::Good);
    world.wait(30);
    assert!(!is_success(&world));

    world.restart(0);
    while !is_success(&world) {
        world.wait(1);
    }
    assert_eq!(world.report(|report| report.assessment.healthy), Some(1));
}

#[test]
fn a_replica_that_starts_later_is_monitored_too() {
    let mut world = stopped_service(Platform::Unit);
    world.rotate(Value::Good);
    world.wait(30);
    world.restart(0);
    world.wait(3);
    assert!(awaited_witness(&world).unwrap().contains("being monitored"));
    world.wait(5);
    assert!(is_success(&world));
}

#[test]
fn a_stopped_service_succeeds_at_once_and_is_called_unproven() {
    let mut world = stopped_service(Platform::Unit);
    for _ in 0..3 {
        world.restart(0);
        world.stop(0, ExitStatus::Stopped);
    }
    world.rotate(Value::Good);
    world.wait(1);
    assert!(is_success(&world));
    assert!(world.report(|report| report.remarks()).unwrap()[0].contains("unproven"));
}

#[test]
fn failing_jobs_are_not_awaited() {
    let mut world = stopped_service(Platform::Job);
    world.has_restart_policy = true;
    world.set_value(Version::FIRST, Value::ExitsAfter(1));
    world.wait(10);
    world.has_restart_policy = false;
    world.wait(3);
    world.rotate(Value::Good);
    world.wait(1);
    assert!(is_success(&world));
}

#[test]
fn a_program_that_reads_late_is_not_awaited_once_it_has_outlived_its_crashes() {
    let mut world = stopped_service(Platform::Unit);
    (0..3).for_each(|_| fail_without_read(&mut world, |_| {}));
    world.restart(0);
    world.wait(8);
    world.rotate(Value::Good);
    world.apps[0].versions = world.current_versions();
    world.wait(1);
    assert!(is_success(&world));
}

#[test]
fn a_rollback_that_changes_no_file_is_not_called_unproven() {
    let mut world = World::new(Platform::Unit, "restart");
    world.update(|spec| spec.update.failure_action = None);
    world.rotate(Value::ExitsAfter(1));
    world.wait(30);
    world.roll_back(Version::FIRST);
    world.wait(1);
    assert_eq!(world.report(|report| report.needs_witness()), Some(false));
}
