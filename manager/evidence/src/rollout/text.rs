//! Renders an assessment as text, mentioning only the secrets in the viewer's scope.

use std::fmt;

use keyhole_domain::{NodeId, Version, rollback_command};
use keyhole_state::problems::{Problem, ProblemKind};
use keyhole_state::{
    Finding, FindingKind, Platform, ReplicaRef, Rollout, RolloutChange, ScopedState, Secret,
    Service, ServiceFailure, Task,
};

use super::{Assessment, ExitStatus, Health, Inputs, Observation, Phase, Replica, assess};
use crate::projects::{NO_CONTAINER, is_in_project};

const NO_POD_RIGHTS: &str = "the managers may not read or evict its pods, so pods restart in place, without regard to disruption budgets; upgrade the Helm chart";

/// An assessment for one viewer.
pub struct Report<'a> {
    viewer: ScopedState<'a>,
    inputs: Inputs<'a>,
    pub assessment: Assessment,
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::OutOfMemory => f.write_str("out of memory"),
            Self::Stopped => f.write_str("stopped"),
            Self::Unknown => f.write_str("exit code unknown"),
        }
    }
}

impl<'a> Report<'a> {
    /// Assesses a service. The caller checks that the viewer may see it.
    pub fn new(
        viewer: ScopedState<'a>,
        service: &'a Service,
        rollout: &'a Rollout,
        observed: &'a Observation,
    ) -> Self {
        let state = viewer.state;
        Self {
            viewer,
            inputs: Inputs { state, service, rollout, observed },
            assessment: assess(state, service, rollout, observed),
        }
    }

    /// The status of the latest change. `None` if no replica has received it.
    pub fn summary(&self) -> Option<String> {
        let Assessment { phase, healthy, outdated, progress, .. } = &self.assessment;
        let monitor = humantime::format_duration(self.inputs.monitor());
        Some(match phase {
            Phase::Held(mismatch) => format!(
                "its programs are not notified, because {}",
                self.viewer.describe_mismatch(mismatch)
            ),
            Phase::Failed(cause) if progress.pause.is_some() => {
                let rest = match outdated {
                    0 => String::new(),
                    1 => "; 1 task keeps its old version".to_owned(),
                    _ => format!("; {outdated} tasks keep their old version"),
                };
                format!("the rollout is paused, because {}{rest}", self.describe(cause))
            }
            Phase::Waiting(obstacle) if self.inputs.service.spec.is_paced() => {
                format!("{healthy} updated, {outdated} outdated; {}", self.describe(obstacle))
            }
            Phase::Failed(finding) | Phase::Waiting(finding) => self.describe(finding),
            Phase::Unanswered(node) => {
                format!("node {} has not reported the health of its tasks", self.hostname(*node))
            }
            Phase::Healthy => match healthy {
                0 => return None,
                1 => format!("1 task has stayed healthy for {monitor}"),
                _ => format!("{healthy} tasks have each stayed healthy for {monitor}"),
            },
        })
    }

    /// What to do if the latest change does not work, with one command in each line.
    pub fn advice(&self) -> Vec<String> {
        let change = &self.inputs.rollout.change;
        let finding = match &self.assessment.phase {
            Phase::Failed(finding) | Phase::Waiting(finding) => finding,
            _ => return Vec::new(),
        };
        let (purpose, command) = self.remedy(change, finding);
        let mut lines = vec![format!("{purpose}: {command}")];
        if let (Some(_), Some(retry_command)) =
            (&self.assessment.progress.pause, self.retry_command())
        {
            lines.push(format!("to retry: {retry_command}"));
        }
        if finding.kind == FindingKind::Missing && self.assessment.progress.needs_attention() {
            lines.push(format!(
                "if that task is not meant to run again: {}",
                self.dismiss_command()
            ));
        }
        lines
    }

    /// Notes about the tasks that the rollout skips.
    pub fn notes(&self) -> Vec<String> {
        let Inputs { state, service, observed, .. } = self.inputs;
        let mut notes = Vec::from_iter(self.restart_warning());
        let offline = observed
            .offline
            .iter()
            .find(|node| state.live_tasks(**node).any(|task| task.service == service.id));
        if let Some(node) = offline {
            notes.push(format!(
                "node {} is offline, so its tasks are skipped until it is back",
                self.hostname(*node)
            ));
        } else if is_in_project(service)
            && observed.replicas.is_empty()
            && self.assessment.phase == Phase::Healthy
        {
            // A task outlives its container for a moment.
            notes.push(NO_CONTAINER.to_owned());
        }
        if observed.is_without_pod_rights {
            notes.push(NO_POD_RIGHTS.to_owned());
        }
        notes
    }

    /// Why a replica will not be restarted for the latest change.
    pub fn restart_warning(&self) -> Option<String> {
        self.unrestartable().next().map(|replica| self.explain_not_restarted(replica))
    }

    /// The host name of a connected node that has not reported on the latest change yet.
    pub fn silent_node(&self) -> Option<String> {
        self.inputs.observed.unresponsive.first().map(|node| self.hostname(*node))
    }

    fn unrestartable(&self) -> impl Iterator<Item = &'a Replica> {
        self.inputs.outdated().filter(|replica| self.inputs.cannot_restart(replica))
    }

    /// Why a canary does not count as healthy. `None` if it does.
    pub fn canary_finding(&self, canary: &Task) -> Option<(FindingKind, String)> {
        let mut replicas = self.inputs.replicas_of(canary.id).peekable();
        if replicas.peek().is_none() {
            let text = format!(
                "node {} reports no running program of the canary",
                self.hostname(canary.node)
            );
            return Some((FindingKind::Missing, text));
        }
        replicas
            .find_map(|replica| self.inputs.unproven(replica))
            .map(|unproven| (unproven.kind, self.describe(&unproven)))
    }

    /// The lines for `keyhole status`.
    pub fn problems(&self) -> Vec<Problem> {
        let Inputs { service, rollout, observed, .. } = self.inputs;
        let Assessment { progress, phase, .. } = &self.assessment;
        let line = |kind, text: String, command| Problem {
            at: rollout.change.at,
            names: self
                .secrets(&rollout.change)
                .map(|(secret, _)| secret.name.to_string())
                .collect(),
            ..Problem::new(kind, service.name.as_str(), text, command)
        };
        let mut problems = Vec::new();
        if let Some(failure) = &progress.failure {
            problems.push(self.failure_problem(failure));
        }
        let summary = self.summary().unwrap_or_default();
        if let (Some(cause), Phase::Failed(_)) = (&progress.pause, phase) {
            let (purpose, command) = self.remedy(&rollout.change, cause);
            problems.push(line(ProblemKind::Restart, format!("{summary}; {purpose}"), command));
        } else if !progress.restarts.is_empty() {
            let command = match self.secrets(&rollout.change).next() {
                Some((secret, _)) => format!("keyhole secret status --wait=read {}", secret.name),
                None => self.ps_command(),
            };
            problems.push(line(ProblemKind::Rollout, summary, command));
        }
        if let Some(replica) =
            self.unrestartable().find(|replica| replica.id.platform != Platform::Job)
        {
            problems.push(line(
                ProblemKind::Restart,
                self.explain_not_restarted(replica),
                self.ps_command(),
            ));
        }
        if observed.is_without_pod_rights && service.spec.is_paced() {
            problems.push(line(ProblemKind::Restart, NO_POD_RIGHTS.to_owned(), self.ps_command()));
        }
        problems
    }

    fn failure_problem(&self, failure: &ServiceFailure) -> Problem {
        let ServiceFailure { change, finding, .. } = failure;
        let names: Vec<String> =
            self.secrets(change).map(|(secret, _)| secret.name.to_string()).collect();
        let changed = match &names[..] {
            [] => "a secret".to_owned(),
            [first, ..] if names.len() > 5 => format!("{first} and {} more", names.len() - 1),
            _ => names.join(", "),
        };
        let latest = &self.inputs.rollout.change;
        let is_replaced = latest.revision != change.revision
            && change.secrets.iter().all(|old| latest.secrets.iter().any(|new| new.id == old.id));
        let (purpose, command) = if is_replaced && finding.kind != FindingKind::UnhandledSignal {
            let dismiss_command = self.dismiss_command();
            (
                format!(
                    "this clears when its tasks have been healthy for a minute, or with '{dismiss_command}'"
                ),
                self.ps_command(),
            )
        } else {
            let (purpose, command) = self.remedy(change, finding);
            (purpose.to_owned(), command)
        };
        let text = format!("after {changed} changed, {}; {purpose}", self.describe(finding));
        Problem {
            at: change.at,
            names,
            hostname: self.hostname(finding.replica.node),
            ..Problem::new(
                ProblemKind::TasksFailing,
                self.inputs.service.name.as_str(),
                text,
                command,
            )
        }
    }

    /// Returns the purpose of a suggested command, and the command.
    fn remedy(&self, change: &RolloutChange, finding: &Finding) -> (&'static str, String) {
        if finding.kind == FindingKind::UnhandledSignal {
            let action =
                if self.inputs.is_restartable(&finding.replica) { "restart" } else { "none" };
            let name = &self.inputs.service.name;
            return (
                "start the program again, then add a signal handler or stop sending the signal",
                format!("keyhole service update --on-rotate {action} {name}"),
            );
        }
        // A replica that has not got the change is no evidence against the change.
        if self.is_unknown(finding)
            && self.inputs.outdated().any(|replica| replica.id == finding.replica)
        {
            return ("fix that cause; to list the tasks", self.ps_command());
        }
        let rollback_targets = self.secrets(change).filter_map(|(secret, previous)| {
            Some((&secret.name, self.inputs.state.check_rollback(secret.id, Some(previous?)).ok()?))
        });
        match &Vec::from_iter(rollback_targets)[..] {
            [] => ("check the program's log, and list the tasks", self.ps_command()),
            targets => ("to roll back", rollback_command(targets)),
        }
    }

    fn retry_command(&self) -> Option<String> {
        let Inputs { state, rollout, .. } = self.inputs;
        let inputs = rollout.secrets.iter().flat_map(|id| state.secret_and_inputs(*id));
        let usable = inputs.filter(|secret| {
            state.template(secret.id).is_none() && self.viewer.secret(secret.id).is_some()
        });
        let secret = usable.max_by_key(|secret| {
            rollout.change.secrets.iter().any(|changed| changed.id == secret.id)
        })?;
        Some(rollback_command(&[(&secret.name, secret.current)]))
    }

    fn dismiss_command(&self) -> String {
        format!("keyhole service update --force {}", self.inputs.service.name)
    }

    fn ps_command(&self) -> String {
        format!("keyhole service ps {}", self.inputs.service.name)
    }

    fn secrets(
        &self,
        change: &RolloutChange,
    ) -> impl Iterator<Item = (&'a Secret, Option<Version>)> {
        change
            .secrets
            .iter()
            .filter_map(|changed| Some((self.viewer.secret(changed.id)?, changed.previous)))
    }

    /// Whether the finding only says that a replica's health is unknown.
    fn is_unknown(&self, finding: &Finding) -> bool {
        let mut replicas = self.inputs.replicas_of(finding.replica.task);
        finding.kind == FindingKind::Unhealthy
            && replicas.any(|replica| {
                replica.id.run == finding.replica.run && replica.health == Health::Unknown
            })
    }

    fn describe(&self, finding: &Finding) -> String {
        let predicate = match finding.kind {
            FindingKind::UnhandledSignal => {
                "was killed by the signal of --on-rotate, which it does not handle"
            }
            FindingKind::Crashed => "has exited",
            FindingKind::KeepsExiting => "keeps exiting",
            FindingKind::RestartFailed => "failed to restart",
            FindingKind::Refused => "may not be stopped",
            FindingKind::Missing => "has no running replacement",
            _ if self.is_unknown(finding) => "is in an unknown state",
            FindingKind::Unhealthy => "is not healthy",
            FindingKind::Unread => "has not read the new version",
            FindingKind::Stopping => "is being restarted",
            FindingKind::Monitored => "is healthy, and being monitored",
        };
        let location = self.location(&finding.replica);
        match &finding.detail {
            Some(detail) => format!("{location} {predicate} ({detail})"),
            None => format!("{location} {predicate}"),
        }
    }

    fn explain_not_restarted(&self, replica: &Replica) -> String {
        let location = self.location(&replica.id);
        if self.inputs.is_restartable(&replica.id) {
            let reason = replica.detail.as_deref().unwrap_or("no reason was reported");
            return format!("{location} is not restarted while its state is unknown: {reason}");
        }
        let reason = match replica.id.platform {
            Platform::Job => "it is a job or a one-off container",
            _ => {
                "it is neither a systemd unit nor a container of a reachable engine, so nothing \
                 would start it again"
            }
        };
        format!("{location} is not restarted: {reason}")
    }

    fn location(&self, replica: &ReplicaRef) -> String {
        format!("{} on {}", replica.name, self.hostname(replica.node))
    }

    fn hostname(&self, node: NodeId) -> String {
        self.inputs
            .state
            .nodes()
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }
}
