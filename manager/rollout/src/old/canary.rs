//! Decides whether canary versions have passed. The command that began them acts on the verdict.
//!
//! A canary is a step whose monitor period is the soak time. It differs in one respect: where a rollout would
//! go on without a read, a canary needs a process that has held the version for all that time.
//!
//! A command waits for the verdict, so each wait ends after one of the step's periods:
//!
//! | It waits for | Until | In |
//! |---|---|---|
//! | the order, a successor, a report or good health | the step is late | `await_step` |
//! | a read | the step's read timeout | `judge_unread` |
//! | a lasting reader, or a node that lists the readers | the read timeout, monitor and grace periods | `await_evidence` |
//! | old processes to exit | the monitor and grace periods | `judge_reader` |
//!
//! Invariant: the judge keeps no state, so any manager can answer the next request.

mod reads;

use std::time::Duration;

use keyhole_domain::{HoldKind, SHORT_ID_LEN, UpdateConfig};
use keyhole_state::{CanaryTask, CanaryVersion, FindingKind, ScopedState, Secret, StepState};

use self::CanaryVerdict::{Failed, Passed, Pending};
use self::reads::CanaryReads;
use super::step::{Transition, transition};
use super::{GRACE_PERIOD, Judge, Phase, Replica, Report};
use keyhole_evidence::{Process, Reader, Reports};

#[derive(Debug, PartialEq, Eq)]
pub enum CanaryVerdict {
    /// With the evidence.
    Passed(Vec<String>),
    /// With what is awaited.
    Pending(String),
    /// With the reason.
    Failed(String),
}

pub struct CanaryJudge<'a> {
    pub viewer: ScopedState<'a>,
    /// The rollouts of the canaries' services.
    pub rollouts: &'a [Report<'a>],
    pub soak_time: Duration,
    /// How long the command has been waiting for a verdict.
    pub waited: Duration,
    /// Whether `--check` will probe the application itself.
    pub has_check: bool,
}

/// One secret in one canary task.
struct CanaryStep<'a> {
    request: &'a CanaryJudge<'a>,
    rollout: &'a Report<'a>,
    /// The rollout's judge, with a monitor period of at least the soak time.
    judge: Judge<'a>,
    secret: &'a Secret,
    version: &'a CanaryVersion,
    canary: &'a CanaryTask,
}

impl CanaryJudge<'_> {
    /// Each secret comes with the nodes' reports on it and its results.
    pub fn verdict(&self, secrets: &[(&Secret, Reports)]) -> CanaryVerdict {
        let mut evidence = Vec::new();
        let mut pending = None;
        for (secret, reports) in secrets {
            let Some(version) = &secret.canary else {
                return Failed("the canary is no longer active".to_owned());
            };
            for canary in &version.canaries {
                let Some(rollout) =
                    self.rollouts.iter().find(|report| report.judge.service.id == canary.service)
                else {
                    return Failed(
                        "the service of a canary is gone, or outside your scope".to_owned(),
                    );
                };
                let judge =
                    Judge { monitor: rollout.judge.monitor.max(self.soak_time), ..rollout.judge };
                let step = CanaryStep { request: self, rollout, judge, secret, version, canary };
                match step.verdict(reports) {
                    Passed(lines) => evidence.extend(lines),
                    Pending(awaited) => pending = pending.or(Some(awaited)),
                    failed @ Failed(_) => return failed,
                }
            }
        }
        match pending {
            Some(awaited) => Pending(awaited),
            None if evidence.is_empty() => {
                Failed("no canary task has the secret any more".to_owned())
            }
            None => Passed(evidence),
        }
    }
}

impl CanaryStep<'_> {
    fn verdict(&self, reports: &Reports) -> CanaryVerdict {
        let Judge { state, service, observed, .. } = self.judge;
        if let Phase::Failed(_) | Phase::Held(_) | Phase::Unknown(_) = self.rollout.assessment.phase
        {
            return Failed(format!(
                "{}: {}",
                service.name,
                self.rollout.summary().unwrap_or_default()
            ));
        }
        let Some(task) = state.running_task(&self.canary.task) else {
            return if self.canary.may_move {
                self.await_step(format!("{} has no running replacement", self.location()))
            } else {
                Failed(format!("{} exited while it was testing {}", self.location(), self.value()))
            };
        };
        let Some(reads) = CanaryReads::find(self.judge, self.secret, task, reports) else {
            // The task was chosen for another secret of the same rotation.
            return Passed(Vec::new());
        };

        let replica = self.judge.replicas_of(task.id).next();
        let silence =
            || format!("cannot assess {}, because its node does not respond", self.location());
        match (replica, reads.oldest_reader()) {
            _ if observed.unresponsive.contains(&task.node) => self.await_step(silence()),
            _ if reads.is_incomplete || observed.offline.contains(&task.node) => {
                self.await_evidence(replica, silence())
            }
            (Some(replica), Some(reader)) if self.is_about_canary(replica) => {
                self.judge_reader(replica, reader, &reads)
            }
            (Some(replica), None) if !self.awaits_order(replica) => {
                self.judge_unread(replica, &reads)
            }
            _ => self.await_step(self.awaited_read()),
        }
    }

    /// A busy node answers with its previous report on health, which may be from before the read.
    fn is_about_canary(&self, replica: &Replica) -> bool {
        let is_made_for_this_poll = replica.observed_at >= self.judge.observed.now;
        let is_after_read = replica.has_read || is_made_for_this_poll;
        is_after_read && replica.receipt.revision.index >= self.version.index
    }

    fn awaits_order(&self, replica: &Replica) -> bool {
        self.judge.needs_update(replica) && self.judge.can_update(replica)
    }

    /// Judges a task in which no running process has the canary version.
    fn judge_unread(&self, replica: &Replica, reads: &CanaryReads<'_>) -> CanaryVerdict {
        let location = self.location();
        let value = self.value();
        let timeout = self.read_timeout(Some(replica));
        if self.elapsed(Some(replica)) < timeout {
            Pending(self.awaited_read())
        } else if reads.has_read {
            Failed(format!("a program has read {value} in {location}, but then exited"))
        } else {
            Failed(format!(
                "in {}, no program of {location} has read {value} (--canary-task chooses others)",
                seconds(timeout)
            ))
        }
    }

    fn judge_reader(
        &self,
        replica: &Replica,
        reader: &Reader,
        reads: &CanaryReads<'_>,
    ) -> CanaryVerdict {
        let soak_time = self.request.soak_time;
        let read = format!("{}: {} has read it", self.secret.name, describe(&reader.process));
        if let Some(verdict) = self
            .judge
            .replicas_of(self.canary.task)
            .find_map(|replica| self.unless_proven(replica, &read))
        {
            return verdict;
        }
        // A supervisor may have replaced the process that first read the version.
        if reader.age.is_some_and(|age| age < soak_time) {
            let reason = format!(
                "no program of {} has run with {} for {}",
                self.location(),
                self.value(),
                seconds(soak_time)
            );
            return self.await_evidence(Some(replica), reason);
        }
        match self.leftover(reads) {
            Some(reason)
                if replica.unchanged_for().saturating_sub(self.judge.monitor) < GRACE_PERIOD =>
            {
                Pending(reason)
            }
            Some(reason) => Failed(reason),
            None => Passed(vec![format!("{read}, and still runs after {}", seconds(soak_time))]),
        }
    }

    fn unless_proven(&self, replica: &Replica, read: &str) -> Option<CanaryVerdict> {
        let event = self.judge.health_event(replica);
        let finding = event.finding()?;
        Some(match transition(StepState::Started, &event) {
            Transition::To(StepState::Failed) => Failed(self.rollout.describe(finding)),
            _ if finding.kind == FindingKind::Monitored => {
                let left = self.judge.monitor.saturating_sub(replica.unchanged_for());
                Pending(format!("{read}; {} left", seconds(left)))
            }
            _ => self.await_step(self.rollout.describe(finding)),
        })
    }

    /// Describes a process whose old version keeps the task from passing.
    fn leftover(&self, reads: &CanaryReads<'_>) -> Option<String> {
        // Old workers may be draining long connections. Only `--check` can distinguish that from a
        // rejected reload.
        let old = reads
            .outdated
            .iter()
            .find(|old| old.kind == HoldKind::Variable || !self.request.has_check)?;
        let consequence = if old.kind == HoldKind::Variable {
            " in a variable, which only --on-rotate restart replaces"
        } else {
            ", so the program may have rejected the new version; verify it with --check"
        };
        Some(format!(
            "in {}, {} still has an old version of {}{consequence}",
            self.location(),
            describe(old),
            self.secret.name
        ))
    }

    /// Waits until the step is late.
    fn await_step(&self, awaited: String) -> CanaryVerdict {
        if self.request.waited > self.judge.late_after() {
            Failed(format!("the canary is late: {awaited}"))
        } else {
            Pending(awaited)
        }
    }

    /// Waits until the step has had its time to read and to be monitored.
    fn await_evidence(&self, replica: Option<&Replica>, missing: String) -> CanaryVerdict {
        let due = self.read_timeout(replica).saturating_add(self.judge.monitor);
        if self.elapsed(replica).saturating_sub(due) < GRACE_PERIOD {
            Pending(missing)
        } else {
            Failed(missing)
        }
    }

    /// How long the replica has had the version: since its read, or else its notification or start. The
    /// command's own time is the upper limit, because those may be from before the canary.
    fn elapsed(&self, replica: Option<&Replica>) -> Duration {
        let Some(replica) = replica else { return self.request.waited };
        let began = if replica.has_read {
            replica.receipt.at
        } else {
            replica.receipt.at.max(replica.started_at)
        };
        replica.observed_at.since(began).min(self.request.waited)
    }

    /// A short soak time must not cut off the read, which a canary cannot do without.
    fn read_timeout(&self, replica: Option<&Replica>) -> Duration {
        let timeout = replica.map_or(self.judge.monitor, |replica| {
            self.judge.read_timeout(replica.first_read_after)
        });
        timeout.max(UpdateConfig::DEFAULT_MONITOR)
    }

    fn awaited_read(&self) -> String {
        format!("{}: waiting for a read in {}", self.secret.name, self.location())
    }

    fn location(&self) -> String {
        let CanaryTask { task, node, .. } = self.canary;
        format!(
            "task {:.SHORT_ID_LEN$} of {} on {}",
            task.as_str(),
            self.judge.service.name,
            self.rollout.hostname(*node)
        )
    }

    fn value(&self) -> String {
        format!("version {} of {}", self.version.version, self.secret.name)
    }
}

fn describe(process: &Process) -> String {
    match process.pid {
        Some(pid) => format!("{}, pid {pid},", process.program),
        None => "an unknown process".to_owned(),
    }
}

fn seconds(time: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(time.as_secs()))
}
