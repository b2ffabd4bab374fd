//! Compares everything that the old and the new judge say about one poll.
//!
//! The simulated machines never report some things, such as a removed container or a refused signal.
//! So each poll is compared a second time, with random changes to its observation.

use std::time::Duration;

use keyhole_domain::{Timestamp, Version};
use keyhole_evidence::{NodeReport, Reader, Reports, SecretReport, TaskReads};
use keyhole_rollout::{
    CanaryJudge, CanaryRequest, ExitStatus, FailedRestart, Health, Observation, Report,
    WorkerFailures, old,
};
use keyhole_state::{Platform, Rollout, Scope, State};

use crate::canary::process;
use crate::world::secret;

struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn before(&mut self, now: Timestamp) -> Timestamp {
        now.saturating_sub(Duration::from_secs(self.pick(&[0, 3, 11, 40, 70, 310, 700])))
    }
}

macro_rules! texts {
    ($report:expr, $tasks:expr) => {
        [
            format!("{:?}", $report.assessment),
            format!("{:?}", ($report.summary(), $report.advice(), $report.remarks())),
            format!("{:?}", ($report.notes(), $report.problems(), $report.restart_warning())),
            format!("{:?}", ($report.silent_node(), $report.awaits_leader())),
            format!("{:?}", ($report.is_progressing(), $report.is_notifying())),
            format!("{:?}", Vec::from_iter($tasks.map(|task| $report.canary_finding(task)))),
        ]
    };
}

fn compare_one(state: &State, rollout: &Rollout, observed: &Observation, dice: &mut Dice) {
    let service = &state.services()[&rollout.service];
    let scope = Scope::ALL;
    let viewer = state.scoped_to(&scope);
    let tasks = || state.tasks_of_service(service.id).running();
    let request @ CanaryRequest { soak_time, waited, has_check } = CanaryRequest {
        soak_time: Duration::from_secs(dice.pick(&[1, 7, 30])),
        waited: Duration::from_secs(dice.pick(&[2, 20, 50, 400])),
        has_check: dice.below(2) == 0,
    };
    let reads = [(&state.secrets()[&secret()], canary_reads(state, dice))];

    let report = old::Report::new(viewer, service, rollout, observed);
    let mut before = Vec::from(texts!(report, tasks()));
    before.push(format!("{:?}", old::replica_statuses(state, service, rollout, observed)));
    let judge = old::CanaryJudge { viewer, rollouts: &[report], soak_time, waited, has_check };
    before.push(format!("{:?}", judge.verdict(&reads)));

    let report = Report::new(viewer, service, rollout, observed);
    let mut now = Vec::from(texts!(report, tasks()));
    now.push(format!("{:?}", report.replica_statuses()));
    now.push(format!("{:?}", CanaryJudge { rollouts: &[report], request }.verdict(&reads)));

    for (before, now) in before.iter().zip(&now) {
        assert!(before == now, "old: {before}\nnew: {now}\n{rollout:?}\n{observed:?}");
    }
}

pub(crate) fn compare(state: &State, rollout: &Rollout, observed: &Observation) {
    let mut dice = Dice(observed.now.0 ^ state.index());
    let disturbed = disturb(observed.clone(), rollout, &mut dice);
    let idle = Rollout::idle(rollout.service);
    let other = if dice.below(16) == 0 { &idle } else { rollout };
    compare_one(state, rollout, observed, &mut dice);
    compare_one(state, other, &disturbed, &mut dice);
}

fn canary_reads(state: &State, dice: &mut Dice) -> Reports {
    let Some(canary) = &state.secrets()[&secret()].canary else { return Reports::new() };
    let reports = canary.canaries.iter().map(|task| {
        let reader = Reader {
            process: process(canary.version),
            age: Some(Duration::from_secs(dice.pick(&[2, 60]))),
        };
        let reads = TaskReads {
            files: vec![Some(canary.version)],
            is_checked: dice.below(8) > 0,
            last_read: dice.pick(&[None, Some(canary.version)]),
            readers: vec![reader; dice.pick(&[0, 1, 1])],
            processes: vec![process(Version::FIRST); dice.pick(&[0, 0, 1])],
            ..Default::default()
        };
        let answer = SecretReport { tasks: [(task.task, reads)].into(), ..Default::default() };
        (task.node, NodeReport { answers: [(secret(), answer)].into(), ..Default::default() })
    });
    reports.collect()
}

fn disturb(mut observed: Observation, rollout: &Rollout, dice: &mut Dice) -> Observation {
    let now = observed.now;
    observed.replicas.retain(|_| dice.below(12) > 0);
    for replica in &mut observed.replicas {
        match dice.below(24) {
            0..4 => {
                replica.health = dice.pick(&[
                    Health::Healthy,
                    Health::Starting,
                    Health::Unhealthy,
                    Health::Unknown,
                ]);
                replica.health_since = dice.before(now);
            }
            4 => replica.is_outdated ^= true,
            5 => replica.has_read ^= true,
            6 => replica.is_checked ^= true,
            7 => replica.awaits_notification ^= true,
            8 => replica.refusal = Some("refused".to_owned()),
            9 => {
                replica.id.platform =
                    dice.pick(&[Platform::Job, Platform::Process, Platform::Supervised])
            }
            10 => replica.first_read_after = dice.pick(&[None, Some(Duration::from_secs(20))]),
            11 => replica.receipt.revision = rollout.change.revision,
            12 | 13 => {
                replica.worker_failures.push(WorkerFailures {
                    program: "worker".to_owned(),
                    count: dice.pick(&[1, 3]),
                    first_at: dice.before(now),
                    last_at: dice.before(now),
                    status: ExitStatus::Code(1),
                });
                observed.failing_since.insert("worker".to_owned(), dice.before(now));
            }
            14 => drop(observed.late_opens.insert(replica.id.node, dice.before(now))),
            _ => {}
        }
    }
    let statuses = [0, 1, 143].map(ExitStatus::Code);
    for exit in &mut observed.exits {
        match dice.below(16) {
            0 => exit.status = dice.pick(&statuses),
            1 => {
                exit.status =
                    dice.pick(&[ExitStatus::Stopped, ExitStatus::Unknown, ExitStatus::Signal(1)])
            }
            2 => exit.is_restarted ^= true,
            3 => exit.is_removed = true,
            4 => exit.is_active = true,
            5 => exit.can_start = false,
            6 => exit.values = Some(Vec::new()),
            _ => {}
        }
    }
    for run in rollout.ordered_runs() {
        if dice.below(8) == 0 {
            let reason = dice.pick(&[None, Some("failed")]).map(str::to_owned);
            observed.failed_restarts.push(FailedRestart {
                task: run.task,
                run: run.run.clone(),
                reason,
            });
        }
    }
    for owner in observed.owners.values_mut() {
        match dice.below(16) {
            0 => owner.wanted = dice.pick(&[0, 1, 2, 4]),
            1 => {
                owner.rolled_for = rollout.change.revision.index
                    - dice.below(30).min(rollout.change.revision.index)
            }
            2 => owner.creation_error = Some("exceeded quota".to_owned()),
            3 => owner.held_back = observed.replicas.iter().map(|pod| pod.id.task).collect(),
            4 => owner.is_ready_without_service = true,
            5 => observed.is_without_pod_rights = true,
            _ => {}
        }
    }
    observed
}
