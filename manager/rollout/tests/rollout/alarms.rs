//! An alarm lasts as long as a replica does not serve (guarantee G38).

use keyhole_rollout::ExitStatus;
use keyhole_state::Platform;
use keyhole_state::problems::{ProblemKind, Severity};

use crate::world::{Value, World};

fn world(on_rotate: &str) -> World {
    let mut world = World::new(Platform::Unit, on_rotate);
    world.has_restart_policy = true;
    world
}

fn assert_quiet(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        let problems = world.problems();
        assert!(
            problems.iter().all(|problem| problem.severity() == Severity::Note),
            "{problems:?}"
        );
        world.wait(1);
    }
}

#[test]
fn an_alarm_ends_when_the_replica_serves_after_an_outage() {
    let mut world = world("restart");
    world.rotate(Value::ExitsAfter(1));
    world.wait(20);
    assert!(world.problem(ProblemKind::TasksFailing).is_some());
    world.set_value(world.current(), Value::Good);
    world.wait(9);
    assert_quiet(&mut world, 120);
    assert_eq!(world.serving(), [world.current(); 3]);
}

#[test]
fn one_crash_for_another_reason_alarms_only_until_the_restart() {
    let mut world = world("restart");
    world.rotate(Value::Good);
    world.wait(80);
    world.stop(0, ExitStatus::Killed);
    world.wait(1);
    assert!(world.problem(ProblemKind::TasksFailing).is_some());
    world.wait(8);
    assert_quiet(&mut world, 120);
}

#[test]
fn a_value_that_keeps_crashing_late_keeps_its_alarm() {
    let mut world = world("none");
    world.rotate(Value::ExitsAfter(40));
    world.start_late(0);
    world.wait(85);
    for _ in 0..200 {
        assert!(world.problem(ProblemKind::TasksFailing).is_some());
        world.wait(1);
    }
}
