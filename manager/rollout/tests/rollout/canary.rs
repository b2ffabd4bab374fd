//! The verdict on a canary with a soak time of 30 seconds.

use std::time::Duration;

use keyhole_domain::{HoldKind, Timestamp, Version};
use keyhole_evidence::{NodeReport, Process, Reader, SecretReport, TaskReads};
use keyhole_rollout::{CanaryJudge, CanaryRequest, CanaryVerdict};
use keyhole_state::Platform;

use crate::world::{Value, World, secret};

pub(crate) fn process(version: Version) -> Process {
    Process {
        pid: Some(7),
        program: "app".to_owned(),
        version: Ok(version),
        kind: HoldKind::Read,
        read_at: Timestamp(0),
        more: 0,
    }
}

/// The verdict on the first replica. Unless `change` says otherwise, its main process holds what it has read.
pub(crate) fn judge(
    world: &World,
    soak_seconds: u64,
    change: fn(&mut TaskReads),
) -> Option<CanaryVerdict> {
    let stored = &world.state.secrets()[&secret()];
    let version = world.canary_version()?;
    let canary = &world.apps[0];
    let mut reads =
        TaskReads { files: vec![Some(version)], is_checked: true, ..Default::default() };
    if canary.is_running && canary.versions[0] == version {
        let age = Some(world.now.since(canary.started_at));
        reads.readers.push(Reader { process: process(version), age });
    }
    change(&mut reads);
    let answer = SecretReport { tasks: [(canary.id.task, reads)].into(), ..Default::default() };
    let node = NodeReport { answers: [(secret(), answer)].into(), ..Default::default() };
    let reports = if canary.is_offline { [].into() } else { [(canary.id.node, node)].into() };
    world.report(|report| {
        let judge = CanaryJudge {
            rollouts: &[report],
            request: CanaryRequest {
                soak_time: Duration::from_secs(soak_seconds),
                waited: world.now.since(stored.versions.get(version).unwrap().created_at),
                has_check: false,
            },
        };
        judge.verdict(&[(stored, reports)])
    })
}

/// The verdict this many seconds after the read.
fn verdict(value: Value, seconds: u64, change: fn(&mut TaskReads)) -> String {
    let mut world = World::new(Platform::Unit, "signal:HUP");
    world.begin_canary(value);
    world.reread(0);
    world.wait(seconds);
    format!("{:?}", judge(&world, 30, change).unwrap())
}

#[test]
fn a_canary_passes_after_the_soak_and_fails_without_evidence() {
    type Change = fn(&mut TaskReads);
    let cases: [(Value, u64, Change, &str, &str); 8] = [
        (
            Value::Good,
            30,
            |_| {},
            "Passed",
            "pw: app, pid 7, has read it, and still runs after 30s",
        ),
        (Value::ExitsAfter(20), 20, |_| {}, "Failed", "has exited"),
        (Value::WorkersFail, 3, |_| {}, "Failed", "keeps exiting"),
        (Value::NeverHealthy, 300, |_| {}, "Failed", "is not healthy"),
        (Value::Good, 30, |reads| reads.readers.clear(), "Failed", "in 30s, no program"),
        (Value::Good, 70, |reads| reads.is_checked = false, "Failed", "cannot assess"),
        (
            Value::Good,
            40,
            |reads| reads.processes.push(process(Version::FIRST)),
            "Failed",
            "rejected",
        ),
        // A supervisor keeps replacing the reader.
        (
            Value::Good,
            70,
            |reads| reads.readers[0].age = Some(Duration::from_secs(15)),
            "Failed",
            "for 30s",
        ),
    ];
    for (value, seconds, change, outcome, text) in cases {
        let before = verdict(value, seconds - 1, change);
        assert!(before.starts_with("Pending"), "{text}: {before}");
        let after = verdict(value, seconds, change);
        assert!(after.starts_with(outcome) && after.contains(text), "{text}: {after}");
    }
}

#[test]
fn a_survey_from_before_the_read_does_not_count_towards_the_soak() {
    let mut world = World::new(Platform::Unit, "reload");
    world.apps[0].survey_seconds = 4;
    world.begin_canary(Value::Good);
    while !matches!(judge(&world, 30, |_| {}).unwrap(), CanaryVerdict::Passed(_)) {
        assert!(world.now.since(world.rollout().unwrap().change.at).as_secs() < 60);
        world.wait(1);
    }
    assert!(world.now.since(world.apps[0].receipt.at).as_secs() >= 30);
}

#[test]
fn a_canary_survives_the_restart_for_another_secret() {
    let mut world = World::new(Platform::Unit, "restart");
    world.begin_canary(Value::Good);
    world.wait(10);
    let first_canary = world.apps[0].id.task;

    world.rotate_secret(1, Value::Good);
    world.wait(100);
    assert_ne!(world.apps[0].id.task, first_canary);
    let verdict = judge(&world, 30, |_| {}).unwrap();
    assert!(matches!(verdict, CanaryVerdict::Passed(_)), "{verdict:?}");
}
