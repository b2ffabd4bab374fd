//! Compares [`Windows`] with a model in which each container has a countdown.

use keyhole_domain::{AssignedGrant, AssignedWindow};
use proptest::prelude::*;

use super::*;
use crate::view::fixture::grant;

const LENGTH: u32 = 4;

#[derive(Debug, Clone, Copy)]
enum Step {
    Second,
    Restart(usize),
    Notify,
    Rotate,
    Request,
    StopNode,
    Deliver,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => Just(Step::Second),
        2 => (0..2_usize).prop_map(Step::Restart),
        3 => Just(Step::Deliver),
        4 => prop::sample::select(vec![Step::Notify, Step::Rotate, Step::Request, Step::StopNode]),
    ]
}

fn task() -> TaskId {
    TaskId::from_entropy([1; 16])
}

fn assignment(version: u64, requests: u64, opens_on_delivery: bool) -> Assignment {
    let window = AssignedWindow {
        length: Window::from_seconds(LENGTH).unwrap(),
        requests,
        opens_on_delivery,
    };
    let key = AssignedGrant { window: Some(Box::new(window)), ..grant(1, "key", version) };
    let task = AssignedTask {
        id: task(),
        service: "web".parse().unwrap(),
        grants: [key, grant(2, "plain", 1)].into(),
        rejected: None,
        on_rotate: None,
        is_canary: false,
    };
    Assignment { tasks: vec![task], ..Assignment::default() }
}

fn is_open(windows: &Windows, target: &str, start: Duration, now: Duration) -> bool {
    match windows.access(task(), &target.parse().unwrap(), now) {
        Access::WholeTask => true,
        Access::RunsAfter(limit) => start > limit,
    }
}

proptest! {
    #[test]
    fn a_window_is_open_exactly_while_its_countdown_runs(
        steps in prop::collection::vec(step(), 0..120),
        opens_on_delivery: bool,
    ) {
        check(&steps, opens_on_delivery);
    }
}

fn check(steps: &[Step], opens_on_delivery: bool) {
    let mut now = Duration::from_secs(100);
    let mut starts = [now; 2];
    let mut countdowns = [LENGTH; 2];
    let mut version = 1;
    let mut requests = 0;
    let mut is_serving = false;
    let mut opens_with_delivery = false;
    let mut windows = Windows::default();
    windows.register(task());

    for step in steps {
        match *step {
            Step::Second => {
                now += Duration::from_secs(1);
                countdowns = countdowns.map(|left| left.saturating_sub(is_serving.into()));
            }
            Step::Restart(container) => {
                starts[container] = now;
                countdowns[container] = LENGTH;
            }
            Step::Notify => {
                windows.open(task(), now);
                countdowns = [LENGTH; 2];
            }
            Step::Rotate => {
                version += 1;
                opens_with_delivery |= opens_on_delivery;
            }
            Step::Request => {
                requests += 1;
                opens_with_delivery = true;
            }
            Step::StopNode => {
                windows.suspend(now);
                is_serving = false;
            }
            Step::Deliver => {
                let next = assignment(version, requests, opens_on_delivery);
                windows.prepare(task(), None, &next, now);
                windows.commit(task(), &next);
                is_serving = true;
                if std::mem::take(&mut opens_with_delivery) {
                    countdowns = [LENGTH; 2];
                }
            }
        }
        if is_serving {
            assert_eq!(
                starts.map(|start| is_open(&windows, "key", start, now)),
                countdowns.map(|left| left > 0)
            );
            assert!(is_open(&windows, "plain", Duration::ZERO, now));
        }
    }
}

#[test]
fn a_lost_record_closes_the_window_and_a_revoked_file_stays_closed_while_it_is_shown() {
    let now = Duration::from_secs(100);
    let mut windows = Windows::default();
    let shown = assignment(7, 3, true);
    windows.prepare(task(), None, &shown, now);
    assert!(!is_open(&windows, "key", now / 2, now));

    let mut next = shown.clone();
    next.tasks[0].grants = [].into();
    windows.prepare(task(), Some(&shown), &next, now);
    assert!(!is_open(&windows, "key", now / 2, now));
    windows.commit(task(), &next);
    assert!(windows.is_empty());
}

#[test]
fn a_window_that_is_longer_than_the_uptime_still_needs_a_record() {
    let now = Duration::from_secs(1);
    let key = "key".parse().unwrap();
    let shown = assignment(1, 0, true);

    let mut lost = Windows::default();
    lost.prepare(task(), None, &shown, now);
    assert_eq!(lost.access(task(), &key, now), Access::RunsAfter(Duration::ZERO));
    lost.open(task(), now);
    assert_eq!(lost.access(task(), &key, now), Access::WholeTask);

    let mut registered = Windows::default();
    registered.register(task());
    registered.prepare(task(), None, &shown, now);
    assert_eq!(registered.access(task(), &key, now), Access::WholeTask);
}

#[test]
fn a_container_cannot_become_a_new_run_with_a_cgroup_of_its_own() {
    let [outer, own, inner] = ["a", "b", "c"].map(|digit| digit.repeat(64));
    for (node, container) in [
        (
            "/system.slice/keyhole-node.service".to_owned(),
            format!("/system.slice/docker-{own}.scope"),
        ),
        (format!("/docker/{outer}/node"), format!("/docker/{outer}/docker/{own}")),
    ] {
        assert_eq!(container_cgroup(&container, &node), container);
        assert_eq!(container_cgroup(&format!("{container}/{inner}/new"), &node), container);
    }
}
