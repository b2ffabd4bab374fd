//! A service returns to its last working versions by itself, and only where that helps (guarantee G40).

use keyhole_domain::{FailureAction, Timestamp, ValueKey, Version};
use keyhole_rollout::{CanaryVerdict, ExitStatus, Phase};
use keyhole_state::problems::ProblemKind;
use keyhole_state::{ChangeKind, Command, Platform, Rejection, SourceStep};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::canary;
use crate::world::{Value, World, secret, service};

const BAD: Value = Value::ExitsAfter(1);

fn version(number: u64) -> Version {
    Version::new(number).unwrap()
}

fn world(platform: Platform, on_rotate: &str) -> World {
    let mut world = World::new(platform, on_rotate);
    world.has_restart_policy = platform != Platform::Unit;
    world.update(|spec| spec.update.failure_action = None);
    world
}

fn units() -> World {
    world(Platform::Unit, "restart")
}

/// Version 2 has failed, and all replicas have version 1 again.
fn fallen_back() -> World {
    let mut world = units();
    world.rotate(BAD);
    world.wait(20);
    assert_eq!((world.current(), world.serving()), (version(2), vec![version(1); 3]));
    world
}

fn forbid_fallback(world: &mut World) {
    world
        .try_run(Command::ForbidFallback { ids: vec![secret()], includes_current: false })
        .unwrap();
}

#[test]
fn only_the_failed_replica_is_restarted_and_nobody_is_paged() {
    let mut world = fallen_back();
    assert_eq!(world.problems(), []);
    assert_eq!((world.orders.len(), world.min_serving), (2, 2));
    world.wait(2000);
    assert_eq!(world.state.pinned_versions(secret()), [version(1)].into());
}

#[test]
fn the_entry_of_a_fallback_offers_a_retry_beside_the_rollback() {
    let entry = fallen_back().status().remove(0);
    assert!(
        entry.text.contains("is correct, run 'keyhole secret retry pw'; otherwise, rotate"),
        "{entry:?}"
    );
    assert_eq!(entry.command, "keyhole secret rollback --to 1 pw");
}

#[test]
fn the_advised_rollback_pages_nobody() {
    let mut world = fallen_back();
    world.roll_back(version(1));
    for _ in 0..90 {
        world.wait(1);
        assert_eq!(world.problems(), []);
    }
}

#[test]
fn a_replica_that_has_survived_a_read_of_the_bad_value_is_left_alone() {
    let mut world = units();
    world.rotate(Value::ExitsAfter(9999));
    world.wait(3);
    let first = world.apps.iter().position(|app| app.versions[0] == version(2)).unwrap();
    world.reread((first + 1) % 3);
    world.stop(first, ExitStatus::Code(1));
    world.wait(20);
    assert_eq!((world.granted()[0], world.serving().len(), world.orders.len()), (version(1), 3, 2));
}

#[test]
fn a_unit_whose_probe_has_not_seen_the_bad_value_is_restarted() {
    let mut world = units();
    world.has_checks = true;
    world.rotate(Value::ExitsAfter(9999));
    world.wait(3);
    let first = world.apps.iter().position(|app| app.versions[0] == version(2)).unwrap();
    world.reread((first + 1) % 3);
    world.stop(first, ExitStatus::Code(1));
    world.wait(20);
    assert_eq!(world.serving(), [version(1); 3]);
    assert_eq!((world.orders.len(), world.min_serving), (3, 2));
}

#[test]
fn a_recycled_worker_does_not_outweigh_a_failed_restart() {
    let mut world = units();
    world.rotate(Value::ExitsAfter(9999));
    world.wait(3);
    let first = world.apps.iter().position(|app| app.versions[0] == version(2)).unwrap();
    // Its probe hangs, while another unit reads the value without a probe.
    world.apps[first].unknown_since = Some(world.now);
    world.reread((first + 1) % 3);
    world.wait(30);

    world.apps[first].unknown_since = None;
    world.stop(first, ExitStatus::Code(1));
    world.wait(5);
    assert_eq!(world.granted()[0], version(1));
}

#[test]
fn a_single_replica_falls_back_only_on_request() {
    for platform in [Platform::Unit, Platform::Supervised] {
        let mut world = world(platform, "restart");
        (1..3).for_each(|machine| world.stop(machine, ExitStatus::Stopped));
        world.apps.truncate(1);
        world.rotate(BAD);
        world.wait(30);
        assert_eq!(world.granted()[0], version(2));
        let advice = world.report(|report| report.advice()).unwrap().join("\n");
        assert!(advice.contains("--update-failure-action rollback web"), "{advice}");
        world.update(|spec| spec.update.failure_action = Some(FailureAction::Rollback));
        world.wait(20);
        assert_eq!(world.serving(), [version(1)]);
    }
}

#[test]
fn nothing_falls_back_after_a_success_or_beside_a_proven_replica() {
    let mut world = units();
    world.rotate(Value::ExitsAfter(100));
    world.wait(200);
    assert_eq!((world.granted()[0], world.serving()), (version(2), vec![]));

    for is_offline in [false, true] {
        let mut world = units();
        world.rotate(Value::Good);
        world.wait(12);
        let mut updated =
            Vec::from_iter((0..3).filter(|n| world.apps[*n].versions[0] == version(2)));
        updated.sort_by_key(|machine| world.apps[*machine].started_at);
        world.apps[updated[0]].is_offline = is_offline;
        world.stop(updated[1], ExitStatus::Code(1));
        world.wait(14);
        assert!(world.problem(ProblemKind::TasksFailing).is_some());
        assert_eq!(world.granted()[0], version(2));
    }
}

#[test]
fn a_missing_report_is_no_failure() {
    let mut world = units();
    world.rotate(Value::Good);
    world.wait(3);
    (0..3).for_each(|machine| world.cut_power(machine));
    world.wait(1000);
    assert_eq!(world.granted()[0], version(2));
}

#[test]
fn an_expired_leaked_or_failing_version_does_not_return() {
    let spoilers: [fn(&mut World); 3] = [
        |world| {
            let expiry = Command::SetExpiry { id: secret(), version: version(1), at: Timestamp(1) };
            world.try_run(expiry).unwrap();
            world.rotate(BAD);
        },
        |world| {
            world.rotate(BAD);
            forbid_fallback(world);
        },
        |world| {
            world.rotate(Value::ExitsAfter(100));
            world.wait(200);
            world.rotate(BAD);
        },
    ];
    for spoil in spoilers {
        let mut world = units();
        spoil(&mut world);
        world.wait(60);
        assert_eq!(world.granted(), world.current_versions());
    }
}

#[test]
fn a_leak_ends_a_fallback_at_the_usual_pace() {
    let mut world = fallen_back();
    forbid_fallback(&mut world);
    world.wait(60);
    assert_eq!((world.granted()[0], world.min_serving), (version(2), 2));
    assert!(world.problems().iter().all(|problem| !problem.command.contains("rollback")));
}

#[test]
fn the_working_version_outlasts_any_number_of_bad_ones() {
    let mut world = fallen_back();
    for round in 0..40 {
        world.rotate(BAD);
        world.wait(round % 2 * 20);
    }
    assert_eq!((world.serving(), world.min_serving), (vec![version(1); 3], 2));
    world.rotate(Value::Good);
    world.wait(40);
    assert!(!world.state.secrets()[&secret()].versions.contains(version(1)));
}

#[test]
fn a_proven_secret_stays_when_the_next_one_fails() {
    let mut world = units();
    world.rotate_secret(1, Value::Good);
    world.wait(11);
    world.rotate(BAD);
    world.wait(60);
    assert!(world.apps.iter().all(|app| app.is_running && app.versions == [1, 2].map(version)));
}

#[test]
fn a_canary_of_the_correct_value_ends_the_fallback() {
    let mut world = fallen_back();
    world.begin_canary(Value::Good);
    world.wait(15);
    assert_eq!(world.serving(), [3, 1, 1].map(version));
    assert!(matches!(canary::judge(&world, 5, |_| {}), Some(CanaryVerdict::Passed(_))));
    world.end_canary(true);
    world.wait(30);
    assert_eq!(world.serving(), [version(3); 3]);
}

#[test]
fn a_version_that_only_a_canary_has_read_counts_as_working() {
    let mut world = units();
    (1..3).for_each(|machine| world.stop(machine, ExitStatus::Stopped));
    world.update(|spec| spec.update.failure_action = Some(FailureAction::Rollback));
    world.begin_canary(Value::Good);
    world.wait(15);
    world.end_canary(true);
    world.wait(2);
    world.rotate(BAD);
    world.wait(20);
    assert_eq!(world.serving(), [version(2)]);
}

#[test]
fn a_rollback_of_the_service_does_not_bring_the_bad_value_back() {
    let mut world = fallen_back();
    world.update(|spec| spec.grants.clear());
    assert_eq!(world.state.fallbacks().count(), 0);
    world.try_run(Command::RollbackService { id: service() }).unwrap();
    assert_eq!(world.granted()[0], version(1));
}

#[test]
fn only_an_urgent_rotation_revokes_the_working_credential_and_then_it_never_returns() {
    let mut world = units();
    for value in [Value::Good, BAD] {
        world.deliver(0, value, false);
        world.wait(40);
    }
    let step = SourceStep::Ending { version: version(2), now: false };
    let revocation = world.try_run(Command::RotateAtSource { id: secret(), step });
    assert!(matches!(revocation, Err(Rejection::StillPinned { .. })));
    world.deliver(0, BAD, true);
    world.wait(40);
    assert_eq!(world.granted()[0], version(4));
}

#[test]
fn an_urgent_rotation_does_not_spread_the_bad_value_of_a_paused_rollout() {
    let mut world = World::new(Platform::Unit, "restart");
    world.deliver(1, Value::Good, false);
    world.wait(40);
    world.rotate(BAD);
    world.wait(20);
    world.deliver(1, Value::Good, true);
    world.wait(40);
    assert_eq!(world.min_serving, 2);
}

#[test]
fn attempts_become_rare_while_neither_version_works() {
    let mut world = fallen_back();
    world.set_value(version(1), BAD);
    world.wait(1800);
    let fallback = world.state.fallbacks().next().unwrap().1;
    assert!((5..10).contains(&fallback.failed_attempts), "{fallback:?}");
    world.set_value(version(1), Value::Good);
    world.wait(700);
    assert_eq!(world.serving(), [version(1); 3]);
}

#[test]
fn one_crash_of_each_replica_is_no_crash_loop() {
    for (replicas, has_attempt) in [([0, 1, 2], false), ([0, 0, 0], true)] {
        let mut world = fallen_back();
        world.has_restart_policy = true;
        // A crash counts against the older versions only if the run has read them since the fallback.
        world.update(|spec| spec.update.failure_action = Some(FailureAction::Pause));
        (0..3).for_each(|replica| world.restart(replica));
        world.wait(100);
        for replica in replicas {
            world.stop(replica, ExitStatus::Code(1));
            world.restart(replica);
            world.wait(1);
        }
        assert_eq!(world.rollout().unwrap().attempt.is_some(), has_attempt, "{replicas:?}");
    }
}

/// Otherwise a rotation right after the wait would fall back to the version that no longer works.
#[test]
fn a_poll_that_overlaps_the_end_of_an_attempt_reports_no_success() {
    let mut world = fallen_back();
    world.set_value(version(1), BAD);
    world.set_value(version(2), Value::Good);
    let polled = (0..600).find_map(|_| {
        let before = world.rollout().unwrap().clone();
        world.wait(1);
        world.state.fallbacks().next().is_none().then_some(before)
    });
    assert!(world.report_on(&polled.unwrap(), |report| report.awaits_leader()));
    world.wait(60);
    assert_eq!(world.report(|report| report.awaits_leader()), Some(false));
}

/// When the database begins to accept the new password in place of the old one.
#[derive(Debug, Clone, Copy)]
enum Database {
    Never,
    Before(u64),
    After(u64),
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Reread(usize),
    Restart(usize),
    Reboot(usize),
    RestartOffline(usize),
    RotateOther,
    UpdateService,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (0..3usize).prop_map(Event::Reread),
        (0..3usize).prop_map(Event::Restart),
        (0..3usize).prop_map(Event::Reboot),
        (0..3usize).prop_map(Event::RestartOffline),
        Just(Event::RotateOther),
        Just(Event::UpdateService),
    ]
}

fn disturb(world: &mut World, event: Event) {
    match event {
        Event::Reread(machine) => world.reread(machine),
        Event::Restart(machine) => world.restart(machine),
        Event::Reboot(machine) => world.cut_power(machine),
        Event::RestartOffline(machine) => {
            world.apps[machine].is_offline = true;
            world.restart(machine);
        }
        Event::RotateOther => world.rotate_secret(1, Value::Good),
        Event::UpdateService => world.update(|spec| spec.grants[0].uid += 1),
    }
}

/// Waits for the attempt that is under way, if any, and for its replica's return.
fn finish_attempt(world: &mut World) {
    let is_busy = |world: &World| {
        world.rollout().is_some_and(|rollout| {
            let is_returning =
                rollout.change.kind == ChangeKind::Return && world.phase() != Some(Phase::Healthy);
            rollout.attempt.is_some() || is_returning
        })
    };
    for _ in 0..400 {
        world.wait(u64::from(is_busy(world)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(0), ..ProptestConfig::default() })]

    #[test]
    fn all_replicas_find_the_password_that_the_database_accepts(
        platform in prop::sample::select(&[Platform::Unit, Platform::Supervised][..]),
        on_rotate in prop::sample::select(&["restart", "reload"][..]),
        has_restart_policy in any::<bool>(),
        rejected in prop_oneof![4 => (0..2u64).prop_map(Value::ExitsAfter), 1 => Just(Value::NeverHealthy)],
        database in prop_oneof![Just(Database::Never), (0..30u64).prop_map(Database::Before), (0..900u64).prop_map(Database::After)],
        rereaders in 0..=3usize,
        events in prop::collection::vec((event(), 0..20u64), 0..5),
    ) {
        let mut world = world(platform, on_rotate);
        // Keyhole starts nothing that had crashed before the rotation.
        world.has_restart_policy |= has_restart_policy || matches!(database, Database::Before(_));
        let neighbour = world.add_neighbour();
        if let Database::Before(seconds) = database {
            world.set_value(version(1), rejected);
            world.wait(seconds);
            world.rotate(Value::Good);
        } else {
            world.rotate(rejected);
        }
        (0..rereaders).for_each(|machine| world.reread(machine));
        if let Database::After(seconds) = database {
            world.wait(seconds);
            world.set_value(version(1), rejected);
            world.set_value(version(2), Value::Good);
        }
        world.wait(if rejected == Value::NeverHealthy { 700 } else { 90 });
 finish_attempt(&mut world); let accepted = version(if matches!(database, Database::Never) { 1 } else { 2 });
        prop_assert_eq!(world.serving(), [accepted; 3], "{:?}", world.phase());

        for (event, seconds) in events {
            disturb(&mut world, event);
            world.wait(seconds);
            world.reconnect();
            let others = world.apps.iter().filter(|app| app.versions[0] != accepted).count();
            prop_assert!(others <= usize::from(accepted == version(1)), "only an attempt has another");
        }
        world.wait(60);
        finish_attempt(&mut world);
        let expected = [accepted, world.current_versions()[1]];
        prop_assert!(world.apps.iter().all(|app| world.serves(app) && app.versions == expected));
        let current = ValueKey { secret: secret(), version: version(2) };
        prop_assert!(world.state.is_granted_version(&world.state.services()[&neighbour], current));
    }
}

#[test]
fn refused_opens_excuse_a_value_only_after_the_window() {
    let rotate = |value| {
        let mut world = units();
        world.update(|spec| {
            spec.grants[0].window = "5s".parse().unwrap();
            spec.update.monitor_millis = Some(20_000);
        });
        world.has_late_opens = true;
        world.rotate(value);
        world.wait(200);
        world
    };
    assert_eq!(rotate(Value::Good).serving(), [version(2); 3]);
    assert_eq!(rotate(BAD).serving(), [version(1); 3]);

    let cut_off = rotate(Value::ExitsAfter(10));
    assert_eq!(cut_off.serving(), [version(1); 2], "it pauses, and does not fall back");
    let problem = cut_off.problem(ProblemKind::TasksFailing).unwrap();
    assert!(problem.text.starts_with("after a refused open"), "{problem:?}");
    assert_eq!(problem.command, "keyhole service inspect --pretty web");
}
