//! Decides whether canary versions have passed. The command that began them acts on the verdict.
//!
//! In each canary task, a process must read the new version and then stay up for the soak time, while
//! the task is healthy by the rules of its rollout.
//!
//! Invariant: the judge keeps no state, so any manager can answer the next request.

use std::time::Duration;

use keyhole_domain::{HoldKind, SHORT_ID_LEN, Version};
use keyhole_state::{CanaryTask, CanaryVersion, FindingKind, ScopedState, Secret, Task};

use self::CanaryVerdict::{Failed, Passed, Pending};
use super::{ExitStatus, Phase, Report};
use crate::{Process, Reader, Reports};

/// A program must read the new version within the soak time, or within this time if it is longer.
const MIN_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra time for a task to restart before the read, and to become healthy after the soak.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may be unresponsive, or old workers may linger, after the soak.
const INCONCLUSIVE_TIMEOUT: Duration = Duration::from_secs(10);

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

/// What a node reports about the files of one task that have a secret's canary version.
#[derive(Default)]
struct CanaryReads<'a> {
    /// Whether the node has not answered for every file, so that an unlisted process may still run.
    is_incomplete: bool,
    has_read: bool,
    readers: Vec<&'a Reader>,
    outdated: Vec<&'a Process>,
}

/// One secret in one canary task.
struct Subject<'a> {
    secret: &'a Secret,
    version: Version,
    rollout: &'a Report<'a>,
    location: String,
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
                match self.judge_task(secret, version, canary, reports) {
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

    fn judge_task(
        &self,
        secret: &Secret,
        version: &CanaryVersion,
        canary: &CanaryTask,
        reports: &Reports,
    ) -> CanaryVerdict {
        let rollout = self.rollouts.iter().find(|report| report.judge.service.id == canary.service);
        let Some((rollout, service)) = rollout.zip(self.viewer.service(canary.service)) else {
            return Failed("the service of a canary is gone, or outside your scope".to_owned());
        };
        if matches!(rollout.assessment.phase, Phase::Failed(_) | Phase::Held(_)) {
            return Failed(format!("{}: {}", service.name, rollout.summary().unwrap_or_default()));
        }
        if let Some(cause) = self.viewer.state.rollout_gap(service.id) {
            return Failed(format!("{}: its health is unknown, because {cause}", service.name));
        }
        let location = format!(
            "task {:.SHORT_ID_LEN$} of {} on {}",
            canary.task.as_str(),
            service.name,
            rollout.hostname(canary.node)
        );
        let subject = Subject { secret, version: version.version, rollout, location };

        let has_exited = rollout.judge.observed.exits.iter().any(|exit| {
            exit.id.task == canary.task
                && exit.receipt.revision.index >= version.index
                && !matches!(exit.status, ExitStatus::Stopped | ExitStatus::Code(0))
        });
        let task = self.viewer.state.running_task(&canary.task);
        if has_exited || (task.is_none() && !canary.may_move) {
            return Failed(format!(
                "{} exited while it was testing {}",
                subject.location,
                subject.value()
            ));
        }
        let Some(task) = task else { return self.judge_unread(&subject, &CanaryReads::default()) };
        match self.reads(&subject, task, reports) {
            Some(reads) => self.judge_soak(&subject, task, &reads),
            // The task was chosen for another secret of the same rotation.
            None => Passed(Vec::new()),
        }
    }

    /// `None` if the task has no file with the canary version.
    fn reads<'r>(
        &self,
        subject: &Subject<'_>,
        task: &Task,
        reports: &'r Reports,
    ) -> Option<CanaryReads<'r>> {
        let grants = subject.rollout.judge.service.grants_of(task.id);
        let mut found: Option<CanaryReads<'_>> = None;
        for carrier in self.viewer.state.secret_and_results(subject.secret.id) {
            let unpinned =
                grants.iter().filter(|grant| grant.secret == carrier.id && grant.pinned.is_none());
            let Some((canary, pattern)) =
                carrier.canary.as_ref().zip(unpinned.map(|grant| grant.reads).min())
            else {
                continue;
            };
            let found = found.get_or_insert_default();
            let reads = reports
                .get(&task.node)
                .and_then(|node| node.answers.get(&carrier.id)?.tasks.get(&task.id))
                .filter(|reads| reads.is_checked && reads.files.contains(&Some(canary.version)));
            let Some(reads) = reads else {
                found.is_incomplete = true;
                continue;
            };
            found.has_read |= reads.last_read == Some(canary.version);
            found.readers.extend(
                reads.readers.iter().filter(|reader| reader.process.version == Ok(canary.version)),
            );
            found
                .outdated
                .extend(reads.processes.iter().filter(|process| pattern.counts(process.kind)));
        }
        found
    }

    fn read_timeout(&self, subject: &Subject<'_>) -> Duration {
        let timeout = self.soak_time.max(MIN_READ_TIMEOUT);
        if subject.rollout.judge.service.spec.restarts() {
            timeout.saturating_add(RESTART_TIMEOUT)
        } else {
            timeout
        }
    }

    /// Judges a task in which no running process has the canary version.
    fn judge_unread(&self, subject: &Subject<'_>, reads: &CanaryReads<'_>) -> CanaryVerdict {
        let Subject { secret, location, .. } = subject;
        let value = subject.value();
        let timeout = self.read_timeout(subject);
        if self.waited < timeout {
            Pending(format!("{}: waiting for a read in {location}", secret.name))
        } else if reads.has_read {
            Failed(format!("a program has read {value} in {location}, but then exited"))
        } else {
            Failed(format!(
                "in {}, no program of {location} has read {value} (--canary-task chooses others)",
                seconds(timeout)
            ))
        }
    }

    fn judge_soak(
        &self,
        subject: &Subject<'_>,
        task: &Task,
        reads: &CanaryReads<'_>,
    ) -> CanaryVerdict {
        let Subject { secret, rollout, location, .. } = subject;
        let overtime =
            self.waited.saturating_sub(self.read_timeout(subject)).saturating_sub(self.soak_time);
        let is_late = overtime >= INCONCLUSIVE_TIMEOUT;
        if reads.is_incomplete || !rollout.judge.observed.has_answered(task.node) {
            return pending_unless(
                is_late,
                format!("cannot assess {location}, because its node does not respond"),
            );
        }
        let oldest =
            reads.readers.iter().rev().max_by_key(|reader| reader.age.map(|age| age.as_secs()));
        let Some((reader, replica)) = oldest.zip(rollout.judge.replicas_of(task.id).next()) else {
            return self.judge_unread(subject, reads);
        };

        // A supervisor may have replaced the process that first read the version.
        let uptime =
            replica.observed_at.since(replica.receipt.at).min(reader.age.unwrap_or(Duration::MAX));
        let read = format!("{}: {} has read it", secret.name, describe(&reader.process));
        let Some(after_soak) = uptime.checked_sub(self.soak_time) else {
            return if is_late {
                Failed(format!(
                    "no program of {location} has run with {} for {}",
                    subject.value(),
                    seconds(self.soak_time)
                ))
            } else {
                Pending(format!("{read}; {} left", seconds(self.soak_time - uptime)))
            };
        };
        if let Some(reason) = self.leftover(subject, reads) {
            return pending_unless(after_soak >= INCONCLUSIVE_TIMEOUT || is_late, reason);
        }
        match rollout.canary_finding(task) {
            Some((kind, text)) => pending_unless(
                kind != FindingKind::Monitored && after_soak >= RESTART_TIMEOUT,
                text,
            ),
            None => {
                Passed(vec![format!("{read}, and still runs after {}", seconds(self.soak_time))])
            }
        }
    }

    /// Describes a process whose old version keeps the task from passing.
    fn leftover(&self, subject: &Subject<'_>, reads: &CanaryReads<'_>) -> Option<String> {
        // Old workers may be draining long connections. Only `--check` can distinguish that from a
        // rejected reload.
        let old =
            reads.outdated.iter().find(|old| old.kind == HoldKind::Variable || !self.has_check)?;
        let consequence = if old.kind == HoldKind::Variable {
            " in a variable, which only --on-rotate restart replaces"
        } else {
            ", so the program may have rejected the new version; verify it with --check"
        };
        let Subject { secret, location, .. } = subject;
        Some(format!(
            "in {location}, {} still has an old version of {}{consequence}",
            describe(old),
            secret.name
        ))
    }
}

impl Subject<'_> {
    fn value(&self) -> String {
        format!("version {} of {}", self.version, self.secret.name)
    }
}

fn pending_unless(is_late: bool, text: String) -> CanaryVerdict {
    if is_late { Failed(text) } else { Pending(text) }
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
