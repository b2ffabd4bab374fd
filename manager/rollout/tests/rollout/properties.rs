//! Random commands and disturbances. `PROPTEST_CASES` sets the number of seeds, and `PROPTEST_RNG_SEED`
//! chooses others.

use keyhole_domain::Version;
use keyhole_rollout::{CanaryVerdict, Health, Phase, WATCH_PERIOD};
use keyhole_state::{ChangeKind, Platform, Rollout};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::canary;
use crate::world::{App, Value, World};

/// Every bad value shows within this time.
const MONITOR_SECONDS: u64 = 7;

pub(crate) const PLATFORMS: [Platform; 4] =
    [Platform::Unit, Platform::Container, Platform::Pod, Platform::Supervised];

/// The numbers are those of secrets and machines.
#[derive(Debug, Clone, Copy)]
enum Event {
    Rotate(usize, Value),
    RotateNow(usize, Value),
    Canary(Value),
    RollBack,
    Retry,
    UpdateService,
    Reread(usize),
    RestartByHand(usize),
    SlowReports { machine: usize, seconds: u64 },
    Disconnect(usize),
    CutPower(usize),
    Reconnect,
}

#[derive(Debug, Clone)]
struct Scenario {
    platform: Platform,
    on_rotate: &'static str,
    has_restart_policy: bool,
    has_checks: bool,
    falls_back: bool,
    /// Each with the seconds until the next.
    events: Vec<(Event, u64)>,
}

fn value() -> impl Strategy<Value = Value> {
    prop_oneof![
        2 => Just(Value::Good),
        1 => Just(Value::NeverHealthy),
        2 => (0..6u64).prop_map(Value::ExitsAfter),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        5 => (0..2usize, value()).prop_map(|(secret, value)| Event::Rotate(secret, value)),
        1 => (0..2usize, value()).prop_map(|(secret, value)| Event::RotateNow(secret, value)),
        2 => value().prop_map(Event::Canary),
        1 => Just(Event::RollBack),
        1 => Just(Event::Retry),
        1 => Just(Event::UpdateService),
        1 => (0..3usize).prop_map(Event::Reread),
        1 => (0..3usize).prop_map(Event::RestartByHand),
        1 => (0..3usize, 2..6u64).prop_map(|(machine, seconds)| Event::SlowReports { machine, seconds }),
        1 => (0..3usize).prop_map(Event::Disconnect),
        1 => (0..3usize).prop_map(Event::CutPower),
        1 => Just(Event::Reconnect),
    ]
}

prop_compose! {
    fn scenario()(
        platform in prop::sample::select(&PLATFORMS[..]),
        on_rotate in prop::sample::select(&["restart", "reload"][..]),
        has_restart_policy in any::<bool>(),
        has_checks in any::<bool>(),
        falls_back in any::<bool>(),
        events in prop::collection::vec((event(), prop_oneof![15 => 0..20u64, 1 => 290..700u64]), 1..9),
    ) -> Scenario {
        Scenario { platform, on_rotate, has_restart_policy, has_checks, falls_back, events }
    }
}

impl Scenario {
    /// Calls `check` after each second. Ends with good values, and without disturbances. Those values
    /// then have to arrive without a command, where the schedule allows.
    fn play(&self, mut check: impl FnMut(&World)) -> World {
        let mut world = World::new(self.platform, self.on_rotate);
        world.has_restart_policy = self.has_restart_policy || self.platform == Platform::Supervised;
        world.has_checks = self.has_checks;
        if self.platform == Platform::Pod {
            world.add_deployment();
        }
        world.update(|spec| spec.update.monitor_millis = Some(MONITOR_SECONDS * 1000));
        if self.falls_back {
            world.update(|spec| spec.update.failure_action = None);
        }
        for &(event, seconds) in &self.events {
            apply(event, &mut world);
            wait(&mut world, seconds, &mut check);
            repeat_update(&mut world);
        }

        world.end_canary(false);
        for (secret, version) in world.current_versions().into_iter().enumerate() {
            if world.value(secret, version) != Value::Good {
                world.rotate_secret(secret, Value::Good);
            }
        }
        world.reconnect();
        world.apps.iter_mut().for_each(|app| app.survey_seconds = 0);
        wait(&mut world, 130, &mut check);
        // A good value falls back together with a bad one if neither was proven in between.
        if world.granted() != world.current_versions() {
            if !world.skip_to_next_attempt() {
                let has_had_its_attempts = world.state.fallbacks().any(|(_, fallback)| {
                    world.rollout().unwrap().schedule_position >= 5
                        || world.now.since(fallback.at).as_secs() > 1800
                });
                assert!(has_had_its_attempts, "{:?}", world.status());
                (0..2).for_each(|secret| world.rotate_secret(secret, Value::Good));
            }
            wait(&mut world, 130, &mut check);
        }
        // An attempt may have passed only just now, and the other replicas follow it.
        if world.rollout().is_some_and(|rollout| rollout.change.kind == ChangeKind::AttemptPassed) {
            wait(&mut world, 40, &mut check);
        }
        world
    }
}

fn apply(event: Event, world: &mut World) {
    match event {
        Event::Rotate(secret, value) => world.rotate_secret(secret, value),
        Event::RotateNow(secret, value) => {
            world.rotate_secret(secret, value);
            world.urgent_change = Some(world.state.revision());
        }
        Event::Canary(value) => {
            if world.apps[0].is_running && !world.apps[0].is_offline {
                world.begin_canary(value);
            }
        }
        Event::RollBack => world.roll_back(Version::FIRST),
        Event::Retry => world.roll_back(world.current()),
        Event::UpdateService => world.update(|spec| spec.grants[0].uid += 1),
        Event::Reread(machine) => world.reread(machine),
        Event::RestartByHand(machine) => {
            if world.apps[machine].is_running {
                world.restart(machine);
            }
        }
        Event::SlowReports { machine, seconds } => world.apps[machine].survey_seconds = seconds,
        Event::Disconnect(machine) => world.apps[machine].is_offline = true,
        Event::CutPower(machine) => world.cut_power(machine),
        Event::Reconnect => world.reconnect(),
    }
}

/// An update without a difference changes no outcome.
fn repeat_update(world: &mut World) {
    let recorded = |world: &World| {
        let rollout = world.rollout()?;
        let service = &world.state.services()[&rollout.service];
        Some((rollout.clone(), world.state.rollout_history(service, rollout)))
    };
    let before = recorded(world);
    world.update(|_| {});
    assert_eq!(recorded(world), before);
}

/// Meanwhile, the command of a canary acts on its verdict.
fn wait(world: &mut World, seconds: u64, check: &mut impl FnMut(&World)) {
    for _ in 0..seconds {
        world.wait(1);
        check(world);
        match canary_verdict(world) {
            Some(CanaryVerdict::Passed(_)) => {
                assert_eq!(world.value(0, world.canary_version().unwrap()), Value::Good);
                world.end_canary(true);
            }
            Some(CanaryVerdict::Failed(_)) => world.end_canary(false),
            Some(CanaryVerdict::Pending(_)) | None => {}
        }
    }
}

fn canary_verdict(world: &World) -> Option<CanaryVerdict> {
    canary::judge(world, MONITOR_SECONDS, |_| {})
}

fn works(world: &World, app: &App) -> bool {
    world.serves(app) && world.effect(app.versions) == Value::Good
}

/// A limit of G38: a rollout remembers four changes. Of older crashes, it only starts the units of the
/// last ten minutes.
fn has_forgotten_crash(world: &World) -> bool {
    let Some(oldest) = world.rollout().and_then(Rollout::oldest_after_forgetting) else {
        return false;
    };
    let mut older =
        world.exits.iter().filter(|exit| exit.can_start && !exit.receipt.includes(oldest));
    older.any(|exit| !exit.id.has_stable_name() || oldest.at.since(exit.at) > WATCH_PERIOD)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hit {
    Paced,
    /// Nobody waits for its monitor period.
    Urgent,
}

/// Checks G38 by what the applications do, and not by what the leader has recorded.
#[derive(Default)]
struct Pacing {
    /// For each machine: how it was ordered to restart or reload, until its replica works again.
    hit: [Option<Hit>; 3],
    /// The runs and changes of the orders so far.
    seen: Vec<(String, u64)>,
}

impl Pacing {
    fn check(&mut self, world: &World) {
        let Some(rollout) = world.rollout() else { return };
        // A canary pod restarts in place, so its order names another platform.
        let is_ordered = |app: &App| rollout.ordered_runs().any(|run| run.is_same_run(&app.id));
        // The poll that orders urgent restarts may also begin a fallback, which cannot withdraw them.
        for step in rollout.progress.steps.iter().filter(|step| step.is_for_earlier_change(rollout))
        {
            if world.urgent_change.is_some_and(|urgent| urgent.index == step.change) {
                self.seen.push((step.replica.run.clone(), 0));
            }
        }
        // One successful reload releases the others, and no longer waits for an offline one.
        let has_passed = |app: &App| {
            works(world, app)
                && app.receipt.includes(&rollout.change)
                && world.now.since(app.receipt.at).as_secs() >= MONITOR_SECONDS
        };
        if world.reloads() && world.apps.iter().any(has_passed) {
            self.hit = [None; 3];
        }
        for (app, hit) in world.apps.iter().zip(&mut self.hit) {
            let is_back = works(world, app) || (*hit == Some(Hit::Urgent) && world.serves(app));
            if is_back && (!is_ordered(app) || app.versions == world.files(app).0) {
                *hit = None;
            }
        }
        for (machine, app) in world.apps.iter().enumerate() {
            let order = (
                app.id.run.clone(),
                if world.reloads() { rollout.change.revision.index } else { 0 },
            );
            if !is_ordered(app) || self.seen.contains(&order) {
                continue;
            }
            self.seen.push(order);
            // A canary is notified at once. And a reload risks nothing if the replica is broken already, or
            // the values are good.
            let is_unpaced = world.is_urgent()
                || !works(world, app)
                || (machine == 0 && world.canary_version().is_some());
            if world.reloads() && (is_unpaced || world.effect(world.files(app).0) == Value::Good) {
                continue;
            }
            let was_healthy = works(world, app)
                && world
                    .observe()
                    .replicas
                    .iter()
                    .any(|replica| replica.id == app.id && replica.health == Health::Healthy);
            self.hit[machine] = Some(if world.is_urgent() { Hit::Urgent } else { Hit::Paced });
            let hits = self.hit.iter().flatten().count();
            assert!(hits == 1 || !was_healthy || world.is_urgent(), "{machine}: {:?}", self.hit);
        }
    }
}

/// A service falls back only to good values.
fn check_fallback(world: &World) {
    for (secret, version) in world.granted().into_iter().enumerate() {
        let is_older = version != world.current_versions()[secret];
        assert!(!is_older || world.value(secret, version) == Value::Good, "{secret}: {version}");
    }
}

/// Only a bad value fails, and success means that all replicas work with their files.
fn check_phase(world: &World) {
    let Some(rollout) = world.rollout() else { return };
    match world.phase() {
        Some(Phase::Failed(cause)) => {
            let is_good = world.effect(world.current_versions()) == Value::Good
                && world
                    .canary_version()
                    .is_none_or(|version| world.value(0, version) == Value::Good);
            assert!(!is_good, "a good value has failed: {cause:?}");
        }
        Some(Phase::Healthy) if world.canary_version().is_none() && !has_forgotten_crash(world) => {
            let is_prompt = world.apps.iter().all(|app| !app.is_offline && app.survey_seconds == 0);
            // An update dismisses a failure. Only a unit is missed again after the next change.
            let mut changes = rollout.changes();
            let since = if world.apps[0].id.has_stable_name() {
                changes.next_back()
            } else {
                changes.next()
            };
            let is_dismissed = world.dismissed_at > since.unwrap().at;
            let all_work = world.apps.iter().all(|app| {
                // It may be starting for a reason of its own.
                let is_untouched = app.is_running && !app.receipt.includes(&rollout.change);
                // A limit of G38: a fallback does not await the successor of a Swarm task that it never knew.
                let is_unknown_swarm_task = rollout.change.gives_older_versions()
                    && !(app.is_running || app.is_pod() || app.id.has_stable_name())
                    && rollout.progress.awaited().all(|awaited| awaited.node != app.id.node);
                is_unknown_swarm_task
                    || ((world.serves(app) || is_untouched)
                        && world.effect(app.versions) == Value::Good
                        && app.versions == world.files(app).0)
            });
            assert!(all_work || !is_prompt || is_dismissed, "a false success");
        }
        _ => {}
    }
}

#[test]
fn an_attempt_does_not_make_a_late_change_count_as_working() {
    let scenario = Scenario {
        platform: Platform::Container,
        on_rotate: "reload",
        has_restart_policy: false,
        has_checks: false,
        falls_back: true,
        events: vec![
            (Event::RotateNow(0, Value::ExitsAfter(3)), 7),
            (Event::Disconnect(1), 0),
            (Event::Rotate(1, Value::NeverHealthy), 0),
            (Event::Canary(Value::ExitsAfter(0)), 312),
            (Event::Rotate(1, Value::NeverHealthy), 290),
        ],
    };
    scenario.play(check_fallback);
}

#[test]
fn a_reload_spares_the_only_replica_that_has_recovered() {
    let scenario = Scenario {
        platform: Platform::Unit,
        on_rotate: "reload",
        has_restart_policy: false,
        has_checks: false,
        falls_back: true,
        events: vec![
            (Event::Rotate(0, Value::NeverHealthy), 1),
            (Event::RotateNow(1, Value::ExitsAfter(0)), 2),
            (Event::Rotate(0, Value::Good), 0),
            (Event::RollBack, 6),
            (Event::Rotate(0, Value::NeverHealthy), 1),
        ],
    };
    let mut pacing = Pacing::default();
    scenario.play(|world| pacing.check(world));
}

#[test]
fn a_canary_is_no_witness_for_the_version_that_it_lacks() {
    let scenario = Scenario {
        platform: Platform::Unit,
        on_rotate: "restart",
        has_restart_policy: false,
        has_checks: false,
        falls_back: true,
        events: vec![
            (Event::RotateNow(1, Value::NeverHealthy), 1),
            (Event::Rotate(0, Value::NeverHealthy), 0),
            (Event::Canary(Value::Good), 0),
            (Event::Rotate(1, Value::Good), 11),
            (Event::Rotate(0, Value::NeverHealthy), 302),
        ],
    };
    scenario.play(check_fallback);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn rollouts_are_paced_tell_the_truth_and_finish_by_themselves(scenario in scenario()) {
        // A limit of G38: without names or owners, any new task counts as a successor.
        // So does a pod that replaces one of the same owner.
        let has_false_successors = scenario.events.iter().any(|(event, _)| match event {
            Event::RestartByHand(_) => matches!(scenario.platform, Platform::Supervised | Platform::Pod),
            Event::CutPower(_) | Event::Reread(_) => scenario.platform == Platform::Supervised,
            _ => false,
        });
        let mut pacing = Pacing::default();
        let world = scenario.play(|world| {
            check_phase(world);
            check_fallback(world);
            if !has_false_successors {
                pacing.check(world);
            }
        });
        prop_assume!(!has_forgotten_crash(&world));
        for app in &world.apps {
            prop_assert!(world.serves(app) && app.versions == world.current_versions(), "{:?}", world.phase());
        }
        prop_assert_eq!(world.problems(), []);
    }
}
