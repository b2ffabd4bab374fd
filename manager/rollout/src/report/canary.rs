//! The verdict on all canaries of a command, which acts on it.
//!
//! Invariant: nothing is kept between requests, so any manager can answer the next one.

use std::time::Duration;

use keyhole_domain::{HoldKind, SHORT_ID_LEN};
use keyhole_evidence::{Process, Reports};
use keyhole_state::{CanaryTask, CanaryVersion, Secret};

use self::CanaryVerdict::{Failed, Passed, Pending};
use super::Report;
use crate::decisions::Phase;
use crate::decisions::canary::{self, CanaryRequest, Reason, Verdict};
use crate::facts::CanaryFacts;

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
    /// The rollouts of the canaries' services.
    pub rollouts: &'a [Report<'a>],
    pub request: CanaryRequest,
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
                match self.verdict_on_task(secret, version, canary, reports) {
                    Passed(lines) => evidence.extend(lines),
                    Pending(awaited) => pending = pending.or(Some(awaited)),
                    failed @ Failed(_) => return failed,
                }
            }
        }
        if pending.is_none() && evidence.is_empty() {
            return Failed("no canary task has the secret any more".to_owned());
        }
        pending.map_or(Passed(evidence), Pending)
    }

    fn verdict_on_task(
        &self,
        secret: &Secret,
        version: &CanaryVersion,
        canary: &CanaryTask,
        reports: &Reports,
    ) -> CanaryVerdict {
        let soak_time = self.request.soak_time;
        let mut rollouts = self.rollouts.iter();
        let Some(report) = rollouts.find(|report| report.facts.service.id == canary.service) else {
            return Failed("the service of a canary is gone, or outside your scope".to_owned());
        };
        let service = &report.facts.service.name;
        if let Phase::Failed(_) | Phase::Held(_) = report.assessment.phase {
            return Failed(format!("{service}: {}", report.summary().unwrap_or_default()));
        }
        let facts = CanaryFacts::gather(report.poll, secret, version, canary, reports, soak_time);
        // Without facts, the task was chosen for another secret of the same rotation.
        let Some(facts) = facts else { return Passed(Vec::new()) };

        let name = &secret.name;
        let value = format!("version {} of {name}", version.version);
        let node = report.hostname(canary.node);
        let task = format!("task {:.SHORT_ID_LEN$} of {service} on {node}", canary.task.as_str());
        let soak_time = seconds(soak_time);
        let explain = |reason| match reason {
            Reason::NoReplacement => format!("{task} has no running replacement"),
            Reason::TaskExited => format!("{task} exited while it was testing {value}"),
            Reason::NodeSilent => {
                format!("cannot assess {task}, because its node does not respond")
            }
            Reason::AwaitingRead => format!("{name}: waiting for a read in {task}"),
            Reason::ReaderExited => {
                format!("a program has read {value} in {task}, but then exited")
            }
            Reason::NotReadWithin(time) => format!(
                "in {}, no program of {task} has read {value} (--canary-task chooses others)",
                seconds(time)
            ),
            Reason::Monitored(reader, left) => {
                format!("{name}: {} has read it; {} left", describe(reader), seconds(left))
            }
            Reason::Unhealthy(finding) => report.describe(finding),
            Reason::NoLastingReader => {
                format!("no program of {task} has run with {value} for {soak_time}")
            }
            Reason::Leftover(old) => {
                let consequence = if old.kind == HoldKind::Variable {
                    " in a variable, which only --on-rotate restart replaces"
                } else {
                    ", so the program may have rejected the new version; verify it with --check"
                };
                let process = describe(old);
                format!("in {task}, {process} still has an old version of {name}{consequence}")
            }
        };
        match canary::verdict(&facts, self.request) {
            Verdict::Passed(reader) => Passed(vec![format!(
                "{name}: {} has read it, and still runs after {soak_time}",
                describe(reader)
            )]),
            Verdict::Pending(reason) => Pending(explain(reason)),
            Verdict::Late(reason) => Failed(format!("the canary is late: {}", explain(reason))),
            Verdict::Failed(reason) => Failed(explain(reason)),
        }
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
