//! Keyhole does not leave down what it has stopped (guarantee G38).

use keyhole_domain::{FailureAction, PREVIOUS_LEVEL};
use keyhole_rollout::ExitStatus;
use keyhole_state::Platform;

use crate::world::{Value, World};

const HOURS: u64 = 3 * 3600;

/// The only replica has no restart policy, and has just crashed with a new value.
fn crashed(mut world: World) -> World {
    world.update(|spec| spec.update.failure_action = None);
    (1..3).for_each(|machine| world.stop(machine, ExitStatus::Stopped));
    world.rotate(Value::ExitsAfter(1));
    world.wait(4);
    assert!(!world.apps[0].is_running && world.orders.len() == 1);
    world
}

fn crashed_container() -> World {
    crashed(World::new(Platform::Container, "restart"))
}

#[test]
fn a_failed_start_is_repeated_five_times() {
    let mut world = crashed_container();
    world.wait(HOURS);
    let runs =
        Vec::from_iter(world.exits.iter().filter(|exit| exit.id.node == world.apps[0].id.node));
    let delays = runs.array_windows().map(|[exit, next]| next.started_at.since(exit.at).as_secs());
    // A node gets each order a second after it was recorded.
    assert_eq!(Vec::from_iter(delays), [0, 16, 46, 121, 601, 3601]);
    assert!(world.problems().iter().all(|problem| !problem.text.contains("started again")));
}

#[test]
fn a_good_value_arrives_at_the_announced_start() {
    for platform in [Platform::Unit, Platform::Container] {
        let mut world = crashed(World::new(platform, "restart"));
        world.wait(30);
        world.set_value(world.current(), Value::Good);
        let effect = world.problems().pop().unwrap().effect.unwrap();
        let (_, delay) = effect.split_once("web.service is started again in ").unwrap();
        world.wait(humantime::parse_duration(delay).unwrap().as_secs());
        assert!(!world.apps[0].is_running);
        world.wait(70);
        assert_eq!((world.serving(), world.problems()), (vec![world.current()], vec![]));
    }
}

#[test]
fn nothing_is_started_against_an_operators_will() {
    let endings: [fn(&mut World); 4] = [
        World::force,
        |world| world.update(|spec| spec.update.failure_action = Some(FailureAction::Pause)),
        |world| {
            world.restart(0);
            world.stop_by_hand(0);
        },
        // The container has turned out to be a job.
        |world| {
            world.restart(0);
            world.stop(0, ExitStatus::Code(0));
        },
    ];
    for (number, end) in endings.into_iter().enumerate() {
        let mut world = crashed_container();
        end(&mut world);
        world.wait(1000);
        assert_eq!(world.orders.len(), 1, "{number}");
    }
}

#[test]
fn a_manager_of_the_previous_release_gets_no_repeat_to_record() {
    let mut world = crashed(World::at_level(PREVIOUS_LEVEL, Platform::Unit, "restart"));
    world.wait(1000);
    assert_eq!(world.orders.len(), 1);
}
