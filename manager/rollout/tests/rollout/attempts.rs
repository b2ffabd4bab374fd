//! A fallback is provisional: one replica tries the current versions again (guarantee G40).

use std::collections::BTreeSet;

use keyhole_domain::{FailureAction, NEWEST_LEVEL, PREVIOUS_LEVEL, Timestamp, Version};
use keyhole_rollout::{ExitStatus, FailedRestart, Phase, reload_retry_delay};
use keyhole_state::{Command, Platform, RolloutUpdate};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::properties::PLATFORMS;
use crate::world::{Value, World, secret};

const BAD: Value = Value::ExitsAfter(1);
const OLD: Version = Version::FIRST;
const HOURS: u64 = 3 * 3600;

fn world(platform: Platform, on_rotate: &str, has_checks: bool) -> World {
    let mut world = World::new(platform, on_rotate);
    world.has_checks = has_checks;
    world.has_restart_policy = platform == Platform::Supervised;
    if platform == Platform::Pod {
        world.add_deployment();
    }
    world.update(|spec| spec.update.failure_action = None);
    world
}

fn has_fallback(world: &World) -> bool {
    world.state.fallbacks().next().is_some()
}

fn is_attempting(world: &World) -> bool {
    world.rollout().is_some_and(|rollout| rollout.attempt.is_some())
}

fn wait_until(world: &mut World, condition: impl Fn(&World) -> bool) -> u64 {
    let waited = (0..HOURS).find(|_| {
        let is_met = condition(world);
        world.wait(u64::from(!is_met));
        is_met
    });
    waited.unwrap()
}

fn recover(world: &mut World) {
    wait_until(world, |world| has_fallback(world) && world.phase() == Some(Phase::Healthy));
}

/// Three units have just recovered from a bad value.
fn fallen_back(has_checks: bool) -> World {
    let mut world = world(Platform::Unit, "restart", has_checks);
    world.rotate(BAD);
    recover(&mut world);
    world
}

/// For each attempt in this time, the seconds for which the service had been healthy before.
fn attempts(world: &mut World, seconds: u64, mut check: impl FnMut(&World)) -> Vec<u64> {
    let mut delays = Vec::new();
    let mut healthy_for = 0;
    for _ in 0..seconds {
        let was_attempting = is_attempting(world);
        healthy_for = if world.phase() == Some(Phase::Healthy) { healthy_for + 1 } else { 0 };
        world.wait(1);
        check(world);
        delays.extend((is_attempting(world) && !was_attempting).then_some(healthy_for));
    }
    delays
}

#[test]
fn a_bad_value_gets_five_attempts_in_one_replica_and_pages_nobody() {
    let mut world = fallen_back(true);
    let delays = attempts(&mut world, HOURS, |world| assert_eq!(world.problems(), []));
    assert_eq!(delays, [15, 45, 120, 600, 3600]);
    let harmed = BTreeSet::from_iter(world.exits.iter().map(|exit| exit.id.node));
    assert_eq!((harmed.len(), world.min_serving, world.serving()), (1, 2, vec![OLD; 3]));
    assert!(world.status()[0].text.contains("no attempt"));
}

#[test]
fn a_bad_value_harms_one_replica_at_a_time_in_five_attempts_on_each_platform() {
    let platforms = PLATFORMS.into_iter().flat_map(|one| [(one, "restart"), (one, "reload")]);
    for (platform, on_rotate) in platforms {
        for (has_restart_policy, life) in [(false, 0), (false, 3), (true, 0), (true, 3)] {
            let mut world = world(platform, on_rotate, true);
            world.has_restart_policy |= has_restart_policy;
            world.rotate(Value::ExitsAfter(life));
            for _ in 0..5 {
                recover(&mut world);
                assert!(world.skip_to_next_attempt(), "{platform:?}, {on_rotate}");
                wait_until(&mut world, is_attempting);
                wait_until(&mut world, |world| !is_attempting(world));
            }
            recover(&mut world);
            assert!(!world.skip_to_next_attempt(), "{platform:?}, {on_rotate}");
            assert!(world.min_serving >= 2 && world.serving() == [OLD; 3]);
        }
    }
}

#[test]
fn an_attempt_pages_nobody_while_the_nodes_have_yet_to_report() {
    let mut world = fallen_back(true);
    world.wait(3);
    world.apps.iter_mut().for_each(|app| app.survey_seconds = 3);
    assert_eq!(attempts(&mut world, 60, |world| assert_eq!(world.problems(), [])).len(), 1);
}

#[test]
fn a_run_counts_for_the_proof_even_if_nobody_knows_who_has_killed_it() {
    let mut world = world(Platform::Unit, "restart", true);
    world.has_restart_policy = true;
    world.update(|spec| spec.update.monitor_millis = Some(28_000));
    world.rotate(Value::ExitsAfter(25));
    recover(&mut world);
    for exit in world.exits.iter_mut().filter(|exit| exit.status != ExitStatus::Stopped) {
        exit.status = ExitStatus::Signal(9);
    }
    world.set_value(world.current(), Value::Good);
    assert!(next_attempt(&mut world) >= 50);
}

#[test]
fn a_successful_attempt_pages_nobody() {
    let mut world = fallen_back(true);
    world.set_value(world.current(), Value::Good);
    attempts(&mut world, 60, |world| assert!(world.problems().iter().all(|line| line.is_progress)));
    assert_eq!(world.serving(), [world.current(); 3]);
}

#[test]
fn an_attempt_does_not_hide_a_replica_that_is_unhealthy_with_the_older_version() {
    let mut world = world(Platform::Container, "restart", true);
    world.rotate(Value::NeverHealthy);
    wait_until(&mut world, is_attempting);
    world.wait(3);
    assert_eq!(world.problems(), []);
    let other = (0..3).find(|replica| world.serves(&world.apps[*replica])).unwrap();
    world.apps[other].fails_checks = true;
    assert_ne!(world.problems(), []);
}

#[test]
fn the_return_of_an_unhealthy_container_from_its_attempt_pages_nobody() {
    let mut world = world(Platform::Container, "restart", true);
    world.rotate(Value::NeverHealthy);
    wait_until(&mut world, is_attempting);
    attempts(&mut world, 200, |world| assert_eq!(world.problems(), []));
}

#[test]
fn the_next_attempt_is_announced() {
    let mut world = fallen_back(true);
    let announced = world.status().remove(0).text;
    let waited = wait_until(&mut world, is_attempting);
    assert!(announced.contains(&format!("again in {waited}s;")), "{announced}");
}

#[test]
fn a_replica_without_a_check_has_the_same_schedule() {
    assert_eq!(attempts(&mut fallen_back(false), HOURS, |_| {}), [15, 45, 120, 600, 3600]);
}

#[test]
fn the_last_serving_replica_is_taken_only_on_request_and_only_twice() {
    for (action, delays) in [(None, &[][..]), (Some(FailureAction::Rollback), &[15, 45])] {
        let mut world = world(Platform::Unit, "restart", true);
        world.update(|spec| spec.update.failure_action = action);
        world.rotate(BAD);
        recover(&mut world);
        (0..2).for_each(|replica| world.stop(replica, ExitStatus::Stopped));
        assert_eq!(attempts(&mut world, HOURS, |_| {}), delays);
    }
}

#[test]
fn status_says_when_attempts_only_wait_for_a_second_replica() {
    let mut world = fallen_back(true);
    (0..2).for_each(|replica| world.stop(replica, ExitStatus::Stopped));
    world.wait(60);
    assert!(world.status()[0].text.contains("until two replicas serve"), "{:?}", world.status());
    world.restart(0);
    assert!(wait_until(&mut world, is_attempting) < 10);
}

#[test]
fn pause_holds_the_attempts_back() {
    let mut world = fallen_back(true);
    world.update(|spec| spec.update.failure_action = Some(FailureAction::Pause));
    assert_eq!(attempts(&mut world, 100, |_| {}), [0; 0]);
    world.update(|spec| spec.update.failure_action = None);
    assert_eq!(attempts(&mut world, 10, |_| {}), [1]);
}

#[test]
fn a_fallback_that_is_older_than_the_schedule_is_left_alone() {
    let mut world = fallen_back(false);
    world.update(|spec| spec.update.failure_action = Some(FailureAction::Pause));
    world.wait(HOURS);
    world.update(|spec| spec.update.failure_action = None);
    assert_eq!(attempts(&mut world, HOURS, |_| {}), [0; 0]);
}

#[test]
fn an_attempt_ends_at_its_first_failed_health_check() {
    for on_rotate in ["restart", "reload"] {
        let mut world = world(Platform::Container, on_rotate, true);
        world.rotate(Value::NeverHealthy);
        for _ in 0..3 {
            wait_until(&mut world, is_attempting);
            // The container's start period is 20 seconds.
            assert!(wait_until(&mut world, |world| !is_attempting(world)) < 25, "{on_rotate}");
        }
    }
}

/// The seconds from the beginning of the next attempt to its end.
fn next_attempt(world: &mut World) -> u64 {
    wait_until(world, is_attempting);
    wait_until(world, |world| !is_attempting(world))
}

#[test]
fn an_attempt_waits_twice_as_long_as_the_last_good_start() {
    for (start_seconds, timeout) in [(2, 30), (70, 140), (200, 301)] {
        for value in [Value::Good, Value::NeverHealthy] {
            let mut world = world(Platform::Unit, "restart", true);
            world.start_seconds = start_seconds;
            world.rotate(BAD);
            recover(&mut world);
            world.set_value(world.current(), value);
            let lasted = next_attempt(&mut world);
            let expected = if value == Value::Good { start_seconds + 5 } else { timeout };
            assert!((expected..expected + 4).contains(&lasted), "{start_seconds}: {lasted}");
            assert_eq!(has_fallback(&world), value != Value::Good);
        }
    }
}

#[test]
fn an_attempt_waits_as_long_as_a_rollout_if_no_good_start_is_known() {
    let mut world = fallen_back(true);
    world.set_value(world.current(), Value::NeverHealthy);
    world.update(|spec| spec.update.failure_action = Some(FailureAction::Pause));
    world.wait(1);
    let failed = (0..3).max_by_key(|replica| world.apps[*replica].started_at).unwrap();
    world.stop(failed, ExitStatus::Code(1));
    assert!((300..310).contains(&next_attempt(&mut world)));
}

#[test]
fn an_attempt_never_ends_a_healthy_replica() {
    let mut world = fallen_back(true);
    world.set_value(world.current(), Value::Good);
    wait_until(&mut world, is_attempting);
    world.reads_after = 1000;
    world.wait(990);
    assert!(is_attempting(&world));
    world.wait(20);
    assert!(!has_fallback(&world));
}

/// The machine of the attempt that is under way.
fn attempting(world: &World) -> usize {
    let attempt = world.rollout().unwrap().attempt.as_ref().unwrap();
    world.apps.iter().position(|app| app.id.node == attempt.replica.node).unwrap()
}

#[test]
fn a_replica_that_is_stopped_during_its_attempt_stays_down() {
    for (delay, does_order_fail) in [(0, false), (1, false), (2, false), (2, true)] {
        let mut world = fallen_back(true);
        world.set_value(world.current(), Value::NeverHealthy);
        wait_until(&mut world, is_attempting);
        let machine = attempting(&world);
        let run = world.apps[machine].id.clone();
        world.wait(delay);
        if does_order_fail {
            let reason = Some("the job was cancelled".to_owned());
            world.failed_restarts.push(FailedRestart { task: run.task, run: run.run, reason });
            world.wait(1);
        }
        world.stop_by_hand(machine);
        world.wait(3);
        assert!(!is_attempting(&world), "{delay}");
        attempts(&mut world, 600, |world| assert!(!world.apps[machine].is_running, "{delay}"));
    }
}

#[test]
fn a_deployment_does_not_use_up_an_attempt() {
    let mut world = fallen_back(false);
    world.set_value(world.current(), Value::Good);
    wait_until(&mut world, is_attempting);
    world.wait(10);
    world.restart(attempting(&world));
    wait_until(&mut world, |world| !is_attempting(world));
    assert!(wait_until(&mut world, is_attempting) < 25);
    world.wait(60);
    assert_eq!(world.serving(), [world.current(); 3]);
}

#[test]
fn attempts_end_even_if_each_is_interrupted() {
    let mut world = fallen_back(false);
    world.set_value(world.current(), Value::Good);
    for _ in 0..7 {
        wait_until(&mut world, is_attempting);
        world.wait(10);
        world.restart(attempting(&world));
        wait_until(&mut world, |world| !is_attempting(world));
    }
    assert_eq!(attempts(&mut world, HOURS, |_| {}), [0; 0]);
}

#[test]
fn no_attempt_begins_in_the_middle_of_a_rolling_restart() {
    let mut world = fallen_back(true);
    world.wait(11);
    for machine in 0..3 {
        world.restart(machine);
        assert_eq!(attempts(&mut world, 5, |_| {}), [0; 0]);
    }
    assert!(wait_until(&mut world, is_attempting) < 5);
}

#[test]
fn a_job_does_not_take_the_attempt_of_a_replica() {
    let mut world = fallen_back(true);
    world.set_value(world.current(), Value::Good);
    wait_until(&mut world, is_attempting);
    assert_eq!(world.run_job(attempting(&world)), OLD);
    world.wait(40);
    assert_eq!(world.serving(), [world.current(); 3]);
}

#[test]
fn a_failed_probe_uses_up_an_attempt_although_its_unit_exits_with_0() {
    let mut world = fallen_back(true);
    world.has_restart_policy = true;
    world.set_value(world.current(), Value::NeverHealthy);
    wait_until(&mut world, is_attempting);
    world.wait(3);
    world.stop(attempting(&world), ExitStatus::Code(0));
    wait_until(&mut world, |world| !is_attempting(world));
    assert!(wait_until(&mut world, is_attempting) > 45);
}

#[test]
fn an_attempt_ends_when_its_start_fails() {
    let mut world = fallen_back(true);
    wait_until(&mut world, is_attempting);
    world.set_value(world.current(), Value::NeverHealthy);
    world.wait(1);
    let run = world.rollout().unwrap().attempt.clone().unwrap().replica;
    let reason = Some("the probe has failed".to_owned());
    world.failed_restarts.push(FailedRestart { task: run.task, run: run.run, reason });
    world.wait(1);
    assert!(has_fallback(&world) && !is_attempting(&world));
}

#[test]
fn a_relapse_falls_back_again_and_does_not_begin_the_schedule_anew() {
    let mut world = fallen_back(true);
    // Only the starts of the attempts work.
    for delay in [15, 600, 3600] {
        assert_eq!(wait_until(&mut world, is_attempting), delay);
        world.set_value(world.current(), Value::Good);
        wait_until(&mut world, |world| !has_fallback(world));
        wait_until(&mut world, |world| world.serving().len() == 2);
        let next = (0..3).max_by_key(|replica| world.apps[*replica].started_at).unwrap();
        world.stop(next, ExitStatus::Code(1));
        recover(&mut world);
        assert_eq!(world.serving(), [OLD; 3]);
    }
    assert_eq!(attempts(&mut world, HOURS, |_| {}), [0; 0]);
}

#[test]
fn a_failed_attempt_after_a_relapse_moves_the_schedule_on() {
    for level in [PREVIOUS_LEVEL, NEWEST_LEVEL] {
        let mut world = World::at_level(level, Platform::Unit, "restart");
        world.has_checks = true;
        world.update(|spec| spec.update.failure_action = None);
        world.rotate(BAD);
        wait_until(&mut world, is_attempting);
        world.set_value(world.current(), Value::Good);
        wait_until(&mut world, |world| !has_fallback(world));
        world.set_value(world.current(), BAD);
        recover(&mut world);
        // The raise stores what was inferred until then.
        world.try_run(Command::RaiseLevel { level: NEWEST_LEVEL, members: [1].into() }).unwrap();
        assert_eq!(attempts(&mut world, HOURS, |_| {}), [600, 3600], "level {level}");
    }
}

#[test]
fn a_second_bad_value_during_an_attempt_is_no_relapse() {
    let mut world = fallen_back(true);
    wait_until(&mut world, is_attempting);
    world.rotate(BAD);
    recover(&mut world);
    assert_eq!(wait_until(&mut world, is_attempting), 15);
}

#[test]
fn a_second_bad_value_or_a_retry_is_tested_by_the_replica_of_the_attempt() {
    for is_retry in [false, true] {
        let mut world = world(Platform::Unit, "reload", false);
        world.rotate(Value::NeverHealthy);
        wait_until(&mut world, is_attempting);
        world.wait(5);
        if is_retry {
            world.roll_back(world.current());
        } else {
            world.rotate(Value::NeverHealthy);
        }
        world.wait(30);
        assert_eq!(world.min_serving, 2, "{is_retry}");
    }
}

#[test]
fn a_retry_during_an_attempt_falls_back_again() {
    let mut world = world(Platform::Unit, "restart", false);
    world.rotate(Value::NeverHealthy);
    wait_until(&mut world, is_attempting);
    world.wait(3);
    world.roll_back(world.current());
    world.wait(310);
    assert!(has_fallback(&world));
}

#[test]
fn a_service_does_not_relapse_to_versions_that_have_failed() {
    let mut world = fallen_back(true);
    world.set_value(OLD, BAD);
    world.set_value(world.current(), Value::Good);
    wait_until(&mut world, |world| !has_fallback(world));
    world.wait(3);
    let next = (0..3).max_by_key(|replica| world.apps[*replica].started_at).unwrap();
    world.stop(next, ExitStatus::Code(1));
    world.wait(60);
    assert!(!has_fallback(&world) && world.serving().contains(&world.current()));
}

#[test]
fn an_expiry_brings_one_attempt() {
    let mut world = fallen_back(false);
    world.wait(HOURS);
    let at = Timestamp(world.now.0 + 100_000_000_000);
    world.try_run(Command::SetExpiry { id: secret(), version: OLD, at }).unwrap();
    assert_eq!(attempts(&mut world, HOURS, |_| {}), [100]);
    assert!(has_fallback(&world));
}

#[test]
fn the_proof_of_another_service_counts_once() {
    let mut world = world(Platform::Unit, "restart", false);
    let neighbour = world.add_neighbour();
    world.rotate(BAD);
    recover(&mut world);
    assert_eq!(attempts(&mut world, HOURS, |_| {}).len(), 5);

    let rollout = &world.state.rollouts()[&neighbour];
    let mut progress = rollout.progress.clone();
    (progress.is_proven, progress.has_succeeded, progress.active_at) = (true, true, world.now);
    let update =
        RolloutUpdate { service: neighbour, expected: rollout.index, progress: Some(progress) };
    world.try_run(Command::UpdateRollouts { updates: vec![update] }).unwrap();
    assert_eq!(attempts(&mut world, HOURS, |_| {}), [1]);
}

#[test]
fn two_secrets_that_have_failed_alone_are_tried_together() {
    let mut world = fallen_back(false);
    world.rotate_secret(1, BAD);
    assert_eq!(attempts(&mut world, HOURS, |_| {}), [0, 45, 120, 600, 3600]);
}

#[test]
fn a_proof_takes_twice_as_long_as_the_failed_run_and_30_seconds_without_a_check() {
    for (has_checks, life, proof) in [(false, 1, 30), (false, 25, 50), (true, 25, 50)] {
        let mut world = world(Platform::Unit, "restart", has_checks);
        world.update(|spec| spec.update.monitor_millis = Some(28_000));
        world.rotate(Value::ExitsAfter(life));
        recover(&mut world);
        world.set_value(world.current(), Value::Good);
        wait_until(&mut world, is_attempting);
        let lasted = wait_until(&mut world, |world| !has_fallback(world));
        assert!((proof..proof + 5).contains(&lasted), "{lasted}");
    }
}

#[test]
fn the_failed_reload_of_a_single_replica_is_repeated_on_the_schedule() {
    let pause = Some(FailureAction::Pause);
    let schedule = &[15, 45, 120, 600, 3600][..];
    for (stopped, action, expected) in [(2, None, schedule), (2, pause, &[]), (1, pause, &[])] {
        let mut world = World::new(Platform::Container, "reload");
        world.update(|spec| spec.update.failure_action = action);
        (0..stopped).for_each(|replica| world.stop(replica, ExitStatus::Stopped));
        world.rotate(Value::NeverHealthy);
        let mut reloaded_at = world.now;
        wait_until(&mut world, |world| world.rollout().unwrap().progress.failure.is_some());

        let rollout = world.rollout().unwrap();
        let mut delays = Vec::new();
        for second in 0..HOURS {
            let now = Timestamp(world.now.0 + second * 1_000_000_000);
            let delay = reload_retry_delay(&world.state, rollout, now);
            if let Some(delay) = delay.filter(|delay| now.since(reloaded_at) >= *delay) {
                delays.push(delay.as_secs());
                reloaded_at = now;
            }
        }
        assert_eq!(delays, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(0), ..ProptestConfig::default() })]

    #[test]
    fn a_good_value_arrives_after_a_disturbance_without_a_command(
        platform in prop::sample::select(&PLATFORMS[..]),
        on_rotate in prop::sample::select(&["restart", "reload"][..]),
        has_restart_policy in any::<bool>(),
        has_checks in any::<bool>(),
        life in 0..4u64,
        disturbance in 1..170u64,
    ) {
        let mut world = world(platform, on_rotate, has_checks);
        world.has_restart_policy |= has_restart_policy;
        world.rotate(Value::ExitsAfter(life));
        let failed = attempts(&mut world, disturbance, |_| {}).len();
        world.set_value(world.current(), Value::Good);
        let proof = if has_checks { 0 } else { 30 };
        let later = attempts(&mut world, [60, 100, 170, 650][failed] + proof, |_| {}).len();
        prop_assert_eq!(world.serving(), [world.current(); 3], "{:?}", world.phase());
        prop_assert!(later <= 1 && world.min_serving >= 2);
    }

    #[test]
    fn a_canary_changes_no_schedule(
        platform in prop::sample::select(&PLATFORMS[..]),
        on_rotate in prop::sample::select(&["restart", "reload"][..]),
        life in 0..2u64,
    ) {
        let mut world = world(platform, on_rotate, true);
        world.begin_canary(Value::Good);
        world.wait(10);
        world.end_canary(true);
        world.set_value(world.current(), Value::ExitsAfter(life));
        recover(&mut world);
        prop_assert_eq!(wait_until(&mut world, is_attempting), 15);
    }
}
