//! One failure has one entry in `keyhole status`, with one command that helps.

use keyhole_domain::Version;
use keyhole_rollout::{ExitStatus, Phase};
use keyhole_state::problems::{Problem, ProblemKind};
use keyhole_state::{Command, Platform};

use crate::world::{Value, World, secret};

const BAD: Value = Value::ExitsAfter(1);

fn falling_back() -> World {
    let mut world = World::new(Platform::Unit, "restart");
    world.has_checks = true;
    world.update(|spec| spec.update.failure_action = None);
    world.rotate(BAD);
    while world.state.fallbacks().next().is_none() {
        world.wait(1);
    }
    world
}

fn only_entry(world: &World) -> Problem {
    let mut entries = world.status();
    entries.retain(|problem| problem.cause.is_none());
    assert_eq!(entries.len(), 1, "{entries:#?}");
    // Only a fallback has a second command, for a correct value.
    assert!(
        !entries[0].text.replace("'keyhole secret retry pw'", "").contains("keyhole"),
        "{entries:#?}"
    );
    entries.remove(0)
}

fn expire_first_version(world: &mut World) {
    let expiry = Command::SetExpiry { id: secret(), version: Version::FIRST, at: world.now };
    world.try_run(expiry).unwrap();
}

#[test]
fn a_bad_value_has_one_entry_through_its_fallback_and_its_attempts() {
    let mut world = falling_back();
    assert!(world.status().iter().any(|problem| problem.kind == ProblemKind::TasksFailing));
    for _ in 0..200 {
        let entry = only_entry(&world);
        assert_eq!(entry.kind, ProblemKind::Fallback);
        assert_eq!(entry.command, "keyhole secret rollback --to 1 pw");
        world.wait(1);
    }
}

#[test]
fn a_fallback_advises_no_rollback_to_a_version_that_fails_too() {
    let mut world = falling_back();
    world.set_value(Version::FIRST, BAD);
    world.wait(5);
    for _ in 0..200 {
        assert_eq!(only_entry(&world).command, "keyhole secret retry pw");
        world.wait(1);
    }
}

#[test]
fn a_fallback_advises_no_rollback_to_an_expired_version() {
    let mut world = falling_back();
    expire_first_version(&mut world);
    assert_eq!(only_entry(&world).command, "keyhole secret rotate pw FILE");
}

#[test]
fn a_pause_advises_no_rollback_to_a_version_that_has_expired_or_fails() {
    let break_first_version = |world: &mut World| {
        world.set_value(Version::FIRST, Value::NeverHealthy);
        world.wait(1);
    };
    for spoil in [expire_first_version, break_first_version] {
        let mut world = World::new(Platform::Container, "restart");
        world.rotate(BAD);
        world.wait(10);
        assert!(only_entry(&world).command.contains("rollback"));
        spoil(&mut world);
        assert_eq!(only_entry(&world).command, "keyhole service ps web");
    }
}

#[test]
fn a_replica_that_needs_a_few_starts_after_a_reboot_raises_no_alarm_for_a_minute() {
    for on_rotate in ["restart", "reload"] {
        let mut world = World::new(Platform::Unit, on_rotate);
        world.has_restart_policy = true;
        world.rotate(Value::Good);
        world.wait(60);
        let fail_for = |world: &mut World, rounds: u64| {
            world.restart(0);
            for _ in 0..rounds {
                world.wait(8);
                world.stop(0, ExitStatus::Code(1));
            }
            world.wait(1);
        };
        fail_for(&mut world, 4);
        for _ in 0..100 {
            assert_eq!(world.status(), []);
            world.wait(1);
        }
        fail_for(&mut world, 9);
        assert_eq!(only_entry(&world).kind, ProblemKind::TasksFailing);
    }
}

#[test]
fn a_replica_that_is_stopped_after_its_recovery_is_not_missed() {
    let mut world = falling_back();
    world.wait(4);
    assert_eq!(world.serving().len(), 3);
    let lost = &world.rollout().unwrap().progress.failure.as_ref().unwrap().lost[0];
    let replica = world.apps.iter().position(|app| app.id.is_same_slot(lost)).unwrap();
    world.stop(replica, ExitStatus::Stopped);
    world.wait(2);
    for _ in 0..100 {
        world.wait(1);
        assert!(world.status().iter().all(|problem| problem.kind == ProblemKind::Fallback));
    }
}

#[test]
fn the_alarm_of_a_pause_ends_when_the_advised_rollback_has_worked() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(BAD);
    world.wait(10);
    world.roll_back(Version::FIRST);
    while world.phase() != Some(Phase::Healthy) {
        assert!(world.problem(ProblemKind::TasksFailing).is_some());
        world.wait(1);
    }
    world.wait(2);
    assert_eq!(world.status(), []);
    // The next change does not bring the alarm back.
    world.rotate_secret(1, Value::Good);
    for _ in 0..30 {
        world.wait(1);
        assert!(world.status().iter().all(|problem| problem.is_progress));
    }
}

#[test]
fn no_rollback_is_advised_to_a_version_with_which_the_service_kept_crashing() {
    let mut world = World::new(Platform::Container, "restart");
    world.has_restart_policy = true;
    (1..3).for_each(|replica| world.cut_power(replica));
    world.set_value(Version::FIRST, BAD);
    world.wait(20);
    world.rotate(BAD);
    world.wait(20);
    let advice = world.report(|report| report.advice()).unwrap();
    assert!(advice[0].contains("the older version fails too"), "{advice:?}");
}

#[test]
fn an_outage_that_is_over_does_not_count_against_the_older_version() {
    let mut world = falling_back();
    world.has_restart_policy = true;
    world.wait(10);
    world.stop(0, ExitStatus::Code(1));
    world.wait(10);
    for _ in 0..100 {
        assert_eq!(only_entry(&world).command, "keyhole secret rollback --to 1 pw");
        world.wait(1);
    }
}
