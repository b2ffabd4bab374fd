//! Tests the rollout rules with simulated replicas and simulated time (guarantee G38).

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

mod advice;
mod alarms;
mod attempts;
mod canary;
mod fallback;
mod first_run;
mod fleet;
mod health;
mod notifications;
mod pods;
mod properties;
mod repeats;
mod steps;
mod witness;
mod world;

use keyhole_domain::Version;
use keyhole_rollout::{ExitStatus, FailedRestart, Phase, ReplicaState};
use keyhole_state::problems::ProblemKind;
use keyhole_state::{Command, Platform};
use proptest::prelude::*;

use world::{Value, World};

#[derive(Debug, Clone)]
enum Step {
    Rotate(Value),
    RollBack,
    Retry,
    Update,
    Disconnect(usize),
    Reconnect,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        Just(Step::Rotate(Value::Good)),
        Just(Step::Rotate(Value::NeverHealthy)),
        (0..6u64).prop_map(|seconds| Step::Rotate(Value::ExitsAfter(seconds))),
        Just(Step::RollBack),
        Just(Step::Retry),
        Just(Step::Update),
        (0..3usize).prop_map(Step::Disconnect),
        Just(Step::Reconnect),
    ]
}

proptest! {
    #[test]
    fn two_replicas_always_serve_and_a_good_value_repairs_everything(
        steps in prop::collection::vec((step(), 0..20u64), 1..9),
        is_unit in any::<bool>(),
        has_restart_policy in any::<bool>(),
        on_rotate in prop::sample::select(&["restart", "reload"][..]),
    ) {
        let mut world = World::new(if is_unit { Platform::Unit } else { Platform::Supervised }, on_rotate);
        world.has_restart_policy = has_restart_policy || !is_unit;
        // A reload has no start of two seconds that adds to the monitor period.
        if on_rotate == "reload" {
            world.update(|spec| spec.update.monitor_millis = Some(7_000));
        }
        for (step, seconds) in steps {
            match step {
                Step::Rotate(value) => world.rotate(value),
                Step::RollBack => world.roll_back(Version::FIRST),
                Step::Retry => world.roll_back(world.current()),
                Step::Update => world.update(|spec| spec.grants[0].uid += 1),
                Step::Disconnect(number) => world.apps[number].is_offline = true,
                Step::Reconnect => world.apps.iter_mut().for_each(|app| app.is_offline = false),
            }
            for _ in 0..seconds {
                world.wait(1);
                // A replica that is still reloading is no problem, unless others wait for it.
                let is_reloading = on_rotate == "reload" && world.phase() != Some(Phase::Healthy);
                prop_assert!(world.serving().len() == 3 || !world.problems().is_empty() || is_reloading);
                if world.phase() == Some(Phase::Healthy) && world.apps.iter().all(|app| !app.is_offline) {
                    prop_assert_eq!(world.serving(), [world.current(); 3]);
                    prop_assert_eq!(world.value(0, world.current()), Value::Good);
                }
            }
        }
        world.apps.iter_mut().for_each(|app| app.is_offline = false);
        world.rotate(Value::Good);
        world.wait(110);
        prop_assert!(world.min_serving >= 2);
        prop_assert_eq!(world.serving(), [world.current(); 3]);
        prop_assert_eq!(world.problems(), []);
    }
}

#[test]
fn each_replica_restarts_once_in_batches_and_the_rollout_is_forgotten() {
    for (parallelism, min_serving) in [(None, 2), (Some(2), 1), (Some(0), 0)] {
        let mut world = World::new(Platform::Supervised, "restart");
        world.update(|spec| spec.update.parallelism = parallelism);
        world.rotate(Value::Good);
        world.wait(590);
        assert_eq!(
            (world.orders.len(), world.min_serving, world.phase()),
            (3, min_serving, Some(Phase::Healthy))
        );
        world.wait(60);
        assert_eq!(world.phase(), None);
    }
}

#[test]
fn a_successor_that_stays_unhealthy_pauses_the_rollout_after_five_minutes() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::NeverHealthy);
    world.wait(295);
    assert!(matches!(world.phase(), Some(Phase::Waiting(_))));
    world.wait(10);
    assert!(
        world
            .problem(ProblemKind::Restart)
            .unwrap()
            .text
            .contains("is not healthy; 2 tasks are not updated")
    );
    world.rotate(Value::ExitsAfter(0));
    world.wait(10);
    let rollback = world.problem(ProblemKind::Restart).unwrap().command;
    assert_eq!(rollback, "keyhole secret rollback --to 1 pw", "version 2 is bad, too");
    world.roll_back(Version::FIRST);
    world.wait(10);
    assert_eq!(
        (world.serving(), world.orders.len()),
        (vec![Version::FIRST; 3], 3),
        "the other two never restart"
    );
}

#[test]
fn an_update_of_the_service_does_not_give_a_bad_value_to_the_next_replica() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::ExitsAfter(0));
    world.wait(10);
    world.force();
    world.wait(60);
    assert_eq!((world.min_serving, world.problem(ProblemKind::TasksFailing)), (2, None));
    assert!(world.problem(ProblemKind::Restart).is_some());
}

#[test]
fn a_rollback_starts_crashed_replicas_even_after_an_unrelated_update() {
    // The second value passes the monitor period, so all three get it.
    for seconds in [0, 60] {
        let mut world = World::new(Platform::Unit, "restart");
        world.rotate(Value::ExitsAfter(seconds));
        world.wait(120);
        world.update(|spec| spec.update.parallelism = Some(1));
        world.wait(10);
        assert!(world.problem(ProblemKind::Restart).is_some());
        world.roll_back(Version::FIRST);
        world.wait(10);
        assert_eq!(world.serving(), [Version::FIRST; 3]);
    }
}

#[test]
fn the_replica_of_an_offline_node_restarts_when_the_node_is_back() {
    let mut world = World::new(Platform::Unit, "restart");
    world.apps[0].is_offline = true;
    world.rotate(Value::Good);
    world.wait(3600);
    assert_eq!(world.orders.len(), 2);
    world.apps[0].is_offline = false;
    world.wait(15);
    assert_eq!((world.orders.len(), world.phase()), (3, Some(Phase::Healthy)));
}

#[test]
fn replicas_that_nothing_would_restart_are_skipped() {
    for (platform, on_rotate, restarts) in [
        (Platform::Job, "restart", 0),
        (Platform::Job, "signal:TERM", 0),
        (Platform::Process, "restart", 0),
        (Platform::Process, "signal:TERM", 3),
    ] {
        let mut world = World::new(platform, on_rotate);
        world.rotate(Value::Good);
        world.wait(60);
        assert_eq!(world.orders.len(), restarts, "{platform:?} with {on_rotate}");
    }
}

#[test]
fn a_replica_that_stays_unknown_is_reported_and_restarts_once_it_is_known() {
    let mut world = World::new(Platform::Unit, "restart");
    world.apps[0].unknown_since = Some(world.now);
    world.rotate(Value::Good);
    world.wait(5);
    assert_eq!((world.restart_warning(), world.problem(ProblemKind::Restart)), (None, None));

    world.wait(10);
    let expected = "web.service on host1 is not restarted while its state is unknown: no answer";
    assert_eq!(world.restart_warning().unwrap(), expected);
    assert_eq!(world.problem(ProblemKind::Restart).unwrap().text, expected);
    assert_eq!(world.orders.len(), 0);

    world.apps[0].unknown_since = None;
    world.wait(60);
    assert_eq!((world.orders.len(), world.phase()), (3, Some(Phase::Healthy)));
    assert_eq!(world.problems(), []);
}

#[test]
fn a_unit_that_stops_slowly_is_reported_only_when_its_step_is_late() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(1);
    let step = world.rollout().unwrap().progress.steps[0].clone();
    // Its node has begun the restart.
    world.orders.push((step.replica.run.clone(), step.change));
    let stopping = world.apps.iter_mut().find(|app| app.id == step.replica).unwrap();
    stopping.unknown_since = Some(world.now);

    world.wait(90);
    assert_eq!((world.restart_warning(), world.problem(ProblemKind::Restart)), (None, None));
    world.wait(300);
    assert!(world.problem(ProblemKind::Restart).unwrap().text.contains("is late"));
}

#[test]
fn a_failure_outlasts_the_rollback_until_the_replica_is_healthy_again() {
    let mut world = World::new(Platform::Process, "signal:HUP");
    world.rotate(Value::Good);
    world.exit_after_signal(0, ExitStatus::Code(1));
    world.roll_back(Version::FIRST);
    world.wait(3600);
    assert!(world.problem(ProblemKind::TasksFailing).unwrap().text.starts_with("after pw changed"));
    world.restart(0);
    world.wait(3);
    assert!(world.problem(ProblemKind::TasksFailing).is_some());
    world.wait(3);
    assert_eq!(world.problems(), []);
}

#[test]
fn a_crash_loop_that_was_cured_does_not_excuse_the_next_bad_value() {
    let mut world = World::new(Platform::Supervised, "reload");
    world.has_restart_policy = true;
    world.rotate(Value::ExitsAfter(0));
    world.wait(6);
    world.roll_back(Version::FIRST);
    world.wait(15);
    assert_eq!(world.problems(), []);

    world.rotate(Value::ExitsAfter(3));
    world.wait(10);
    let failure = world.problem(ProblemKind::TasksFailing).unwrap();
    assert_eq!(failure.command, "keyhole secret rollback --to 1 pw");
}

#[test]
fn a_crash_that_is_recorded_late_still_finds_its_successor() {
    let mut world = World::new(Platform::Supervised, "reload");
    world.has_restart_policy = true;
    for _ in 0..3 {
        world.stop(2, ExitStatus::Code(1));
        world.wait(3);
    }
    for value in [Value::ExitsAfter(3), Value::Good, Value::ExitsAfter(2), Value::Good] {
        world.rotate(value);
        world.wait(15);
    }
    world.wait(110);
    assert_eq!(world.problems(), []);
}

#[test]
fn a_unit_that_has_failed_and_then_completed_is_not_missing() {
    for (status, is_reported) in [(ExitStatus::Code(0), false), (ExitStatus::Stopped, true)] {
        let mut world = World::new(Platform::Unit, "signal:HUP");
        world.rotate(Value::Good);
        world.exit_after_signal(0, ExitStatus::Code(1));
        world.wait(5);
        world.restart(0);
        world.wait(5);
        world.stop(0, status);
        world.wait(120);
        assert_eq!(world.problem(ProblemKind::TasksFailing).is_some(), is_reported, "{status:?}");
    }
}

#[test]
fn only_a_crash_blames_the_value() {
    let rollback = Some("keyhole secret rollback --to 1 pw");
    for (status, command) in [
        (ExitStatus::Code(0), None),
        (ExitStatus::Stopped, None),
        (ExitStatus::Signal(15), None),
        (ExitStatus::Code(143), None),
        (ExitStatus::Code(1), rollback),
        (ExitStatus::Signal(11), rollback),
        (ExitStatus::OutOfMemory, rollback),
        (ExitStatus::Killed, rollback),
        (ExitStatus::Unknown, rollback),
        (ExitStatus::Signal(1), Some("keyhole service update --on-rotate restart web")),
    ] {
        let mut world = World::new(Platform::Unit, "signal:HUP");
        world.rotate(Value::Good);
        world.wait(500);
        world.exit_after_signal(0, status);
        assert_eq!(
            world.problem(ProblemKind::TasksFailing).map(|problem| problem.command).as_deref(),
            command,
            "{status:?}"
        );
    }
}

#[test]
fn a_task_from_a_stale_cache_is_restarted_even_after_the_rollout() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(700);
    world.claim_late(0);
    world.wait(10);
    assert_eq!(world.serving(), [world.current(); 3]);
}

#[test]
fn a_rollback_does_not_wait_for_a_container_that_nobody_starts() {
    let mut world = World::new(Platform::Container, "none");
    world.rotate(Value::Good);
    world.exit_after_signal(0, ExitStatus::Code(1));
    world.roll_back(Version::FIRST);
    world.wait(1);
    assert!(matches!(world.phase(), Some(Phase::Failed(_))));
    // The new container has another name.
    world.restart(0);
    world.wait(65);
    assert_eq!(world.problems(), []);
}

#[test]
fn a_service_that_is_stopped_during_its_rollout_has_not_failed() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(4);
    (0..3).for_each(|number| world.stop(number, ExitStatus::Stopped));
    world.wait(1);
    assert_eq!(world.problems(), []);
}

#[test]
fn health_checks_that_read_a_bad_value_do_not_restart_all_replicas() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::NeverHealthy);
    world.failed_check = Some(world.receipt());
    world.wait(60);
    world.rotate(Value::NeverHealthy);
    world.wait(60);
    assert_eq!(world.min_serving, 2);
}

#[test]
fn restarted_replicas_are_monitored_again_when_their_history_is_lost() {
    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    world.wait(60);
    world.history_lost_at = world.now;
    assert!(matches!(world.phase(), Some(Phase::Waiting(_))));
    world.wait(6);
    assert_eq!(world.phase(), Some(Phase::Healthy));
}

#[test]
fn a_replica_is_shown_as_done_only_after_its_monitor_period() {
    use ReplicaState::{Done, Monitored, Queued, Restarting, Starting};

    let mut world = World::new(Platform::Unit, "restart");
    world.rotate(Value::Good);
    let mut last_to_restart = Vec::new();
    for _ in 0..110 {
        world.wait(1);
        last_to_restart.push(world.replica_states()[0]);
    }
    last_to_restart.dedup();
    assert_eq!(last_to_restart, [Queued, Restarting, Starting, Monitored, Done]);
}

#[test]
fn a_crashed_replica_stays_listed_as_failed() {
    use ReplicaState::{Failed, Queued};

    let mut world = World::new(Platform::Unit, "restart");
    world.has_restart_policy = false;
    world.rotate(Value::ExitsAfter(0));
    world.wait(60);
    assert_eq!(world.replica_states(), [Queued, Queued, Failed]);
}

#[test]
fn a_start_with_cached_values_does_not_pause_a_rollback() {
    for is_cached in [true, false] {
        let mut world = World::new(Platform::Unit, "restart");
        world.rotate(Value::ExitsAfter(0));
        world.wait(20);
        let number = world.apps.iter().position(|app| !app.is_running).unwrap();
        let cached = world.receipt();
        world.roll_back(Version::FIRST);
        while !world.apps[number].is_running {
            world.wait(1);
        }

        let ordered = world.rollout().unwrap().progress.steps[0].replica.clone();
        let reason = Some("the job has failed".to_owned());
        world.failed_restarts.push(FailedRestart { task: ordered.task, run: ordered.run, reason });
        if is_cached {
            world.apps[number].receipt = cached;
        }
        world.stop(number, ExitStatus::Code(1));
        world.restart(number);
        world.wait(1);
        assert_eq!(world.rollout().unwrap().progress.pause.is_none(), is_cached);
    }
}

#[test]
fn a_change_that_an_old_cluster_has_missed_is_rolled_out_after_the_raise() {
    for (level, on_rotate) in [(2, "restart"), (3, "restart"), (3, "reload")] {
        let mut world = World::at_level(level, Platform::Unit, on_rotate);
        world.rotate(Value::Good);
        world.now.0 += 3_600_000_000_000;
        world.try_run(Command::RaiseLevel { level: 7, members: [1].into() }).unwrap();
        world.wait(60);
        assert_eq!((world.serving(), world.problems()), (vec![world.current(); 3], vec![]));
    }
}
