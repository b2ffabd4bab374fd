//! Renders an assessment as text, mentioning only the secrets in the viewer's scope.

mod advice;
mod problems;

use keyhole_domain::{NodeId, Version, shell_quote};
use keyhole_state::{
    Finding, FindingKind, OwnerRef, Platform, ReplicaRef, Rollout, RolloutChange, ScopedState,
    Secret, Service, Task,
};

use super::{Assessment, Exit, Health, Judge, Observation, Phase, Replacement, Replica, assess};
use keyhole_evidence::{NO_CONTAINER, is_in_project};

const NO_POD_RIGHTS: &str = "the managers may not read or evict its pods, so pods restart in place, without regard to disruption budgets; upgrade the Helm chart";

/// A line lists this many replicas, and counts the others.
const MAX_LISTED: usize = 20;

/// An assessment for one viewer.
pub struct Report<'a> {
    viewer: ScopedState<'a>,
    pub(super) judge: Judge<'a>,
    pub assessment: Assessment,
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
            judge: Judge::new(state, service, rollout, observed),
            assessment: assess(state, service, rollout, observed),
        }
    }

    /// The status of the latest change. `None` if no replica has received it.
    pub fn summary(&self) -> Option<String> {
        let Assessment { phase, healthy, pending, progress, .. } = &self.assessment;
        let monitor = humantime::format_duration(self.judge.monitor);
        let observed = if self.unchecked().is_some() { "kept running" } else { "stayed healthy" };
        Some(match phase {
            Phase::Held(mismatch) => format!(
                "its programs are not notified, because {}",
                self.viewer.describe_mismatch(mismatch)
            ),
            Phase::Failed(cause) if progress.pause.is_some() => {
                let rest = self.remaining_tasks();
                format!("the rollout is paused, because {}{rest}", self.describe_failure(cause))
            }
            Phase::Late(obstacle) => {
                format!(
                    "the rollout is late, because {}{}",
                    self.describe(obstacle),
                    self.remaining_tasks()
                )
            }
            Phase::Waiting(obstacle) if self.judge.rollout.change.is_fallback => {
                self.describe(obstacle)
            }
            Phase::Waiting(obstacle) if self.judge.service.spec.restarts() || *pending > 0 => {
                format!("{healthy} updated, {pending} outdated; {}", self.describe(obstacle))
            }
            Phase::Failed(finding) => self.describe_failure(finding),
            Phase::Waiting(finding) => self.describe(finding),
            Phase::Unanswered(node) => {
                format!("node {} has not reported the health of its tasks", self.hostname(*node))
            }
            Phase::Unknown(cause) => format!("its health is unknown, because {cause}"),
            Phase::Idle => return None,
            Phase::Healthy => match healthy {
                0 => return None,
                1 => format!("1 task has {observed} for {monitor}"),
                _ => format!("{healthy} tasks have each {observed} for {monitor}"),
            },
        })
    }

    fn remaining_tasks(&self) -> String {
        // A program that rereads its files has the new version without a notification.
        match self.judge.pending().filter(|replica| replica.is_outdated).count() {
            0 => String::new(),
            1 => "; 1 task is not updated, but its files have changed".to_owned(),
            count => format!("; {count} tasks are not updated, but their files have changed"),
        }
    }

    /// Whether the leader is about to record an outcome that decides on a fallback. A command that
    /// reported it earlier could be followed by a fallback that contradicts it.
    pub fn awaits_leader(&self) -> bool {
        let Assessment { progress, fallback, .. } = &self.assessment;
        let Judge { state, rollout, .. } = self.judge;
        let is_new_pause = progress.pause.is_some() && rollout.progress.pause.is_none();
        let is_decisive = progress.has_succeeded || is_new_pause || fallback.is_some();
        // If an attempt has ended during the poll, the rollout that follows it was not assessed.
        let has_attempt_ended = rollout.attempt.is_some()
            && state.rollouts().get(&rollout.service).is_some_and(|now| now.attempt.is_none());
        has_attempt_ended || (is_decisive && !rollout.last_working.is_empty())
    }

    /// Whether the rollout only needs more time.
    pub fn is_progressing(&self) -> bool {
        let is_on_course = match &self.assessment.phase {
            Phase::Healthy | Phase::Idle => true,
            Phase::Waiting(step) => match step.kind {
                FindingKind::Stopping
                | FindingKind::Missing
                | FindingKind::Unread
                | FindingKind::Monitored => true,
                FindingKind::Unhealthy => self.health_of(&step.replica) == Some(Health::Starting),
                _ => false,
            },
            Phase::Held(_)
            | Phase::Failed(_)
            | Phase::Late(_)
            | Phase::Unanswered(_)
            | Phase::Unknown(_) => false,
        };
        is_on_course && !self.is_out()
    }

    /// The outdated replicas that Keyhole cannot update, at least for now.
    fn left_out(&self) -> impl Iterator<Item = &'a Replica> {
        let judge = self.judge;
        judge.needing_update().filter(move |replica| {
            // A unit has no health while its step stops it, which may take minutes.
            let is_stopping = replica.id.platform == Platform::Unit
                && judge.rollout.progress.steps.iter().any(|step| step.replica == replica.id);
            let is_unknown = replica.stays_unknown() && !is_stopping;
            !judge.can_update(replica) || (judge.service.spec.restarts() && is_unknown)
        })
    }

    fn unchecked(&self) -> Option<&'a Replica> {
        self.judge.proven().find(|replica| !replica.is_checked)
    }

    /// Whether tasks wait for their turn to be signalled or reloaded.
    pub fn is_notifying(&self) -> bool {
        self.judge.are_notifications_due && self.assessment.pending > 0
    }

    /// Notes about the tasks that the rollout skips.
    pub fn notes(&self) -> Vec<String> {
        let Judge { state, service, observed, .. } = self.judge;
        let mut notes = Vec::new();
        // A refused notification is the summary.
        if self.judge.refused_notification().is_none() {
            notes.extend(self.replica_warning());
        }
        if let Some(failure) = &self.assessment.progress.failure
            && failure.finding.kind == FindingKind::FirstRunFailed
            && failure.change == self.judge.rollout.change
        {
            notes.push(self.describe(&failure.finding));
        }
        let offline = observed.offline.iter().find(|node| {
            state.tasks_of_node(**node).running().any(|task| task.service == service.id)
        });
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

    /// Why a replica will not be restarted or notified for the latest change, or only with an outage.
    pub fn restart_warning(&self) -> Option<String> {
        self.replica_warning().or_else(|| self.suspension())
    }

    fn suspension(&self) -> Option<String> {
        let Judge { state, service, .. } = self.judge;
        let action = match service.spec.on_rotate()? {
            action if action.is_restart() => "restarts",
            // An old node notifies its tasks by itself.
            _ if state.runs_rollouts() => return None,
            _ => "reloads",
        };
        Some(format!("{action} are suspended, because {}", state.rollout_gap(service.id)?))
    }

    fn replica_warning(&self) -> Option<String> {
        if let Some(replica) = self.left_out().next() {
            return Some(self.explain_not_restarted(replica));
        }
        let mut owners = self.judge.observed.owners.iter();
        if let Some((id, _)) =
            owners.find(|(_, owner)| owner.replacement == Replacement::MayNotRoll)
        {
            return Some(format!(
                "{}; check the Helm chart's manager.rollDeployments, and its Job keyhole-grant",
                explain_downtime(id, "the managers may not roll it")
            ));
        }
        let (text, command) = self.explain_one_shot(self.judge.outdated_one_shots().next()?);
        Some(format!("{text}: {command}"))
    }

    /// The host name of a connected node that has not reported on the latest change yet.
    pub fn silent_node(&self) -> Option<String> {
        self.judge.observed.unresponsive.first().map(|node| self.hostname(*node))
    }

    fn explain_one_shot(&self, exit: &Exit) -> (String, String) {
        let text = format!(
            "{} is a one-shot unit that is still active with an old version; if it is safe to repeat, run there",
            self.location(&exit.id)
        );
        (text, format!("systemctl restart {}", shell_quote(&exit.id.name)))
    }

    /// Why a canary does not count as healthy, for the CLI of 0.4. `None` if it does.
    pub fn canary_finding(&self, canary: &Task) -> Option<(FindingKind, String)> {
        let mut replicas = self.judge.replicas_of(canary.id).peekable();
        if replicas.peek().is_none() {
            let text = format!(
                "node {} reports no running program of the canary",
                self.hostname(canary.node)
            );
            return Some((FindingKind::Missing, text));
        }
        replicas
            .find_map(|replica| self.judge.unproven(replica))
            .map(|unproven| (unproven.kind, self.describe(&unproven)))
    }

    /// Whether no replica serves, and that is not just because they are starting.
    fn is_out(&self) -> bool {
        let judge = self.judge;
        judge.outage().is_some()
            && judge.servers().any(|replica| judge.effective_health(replica) == Health::Unhealthy)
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

    /// The current health of a run, unless it has exited.
    fn health_of(&self, run: &ReplicaRef) -> Option<Health> {
        let replica = self.judge.replicas_of(run.task).find(|replica| replica.id.run == run.run)?;
        Some(self.judge.effective_health(replica))
    }

    /// Describes a cause, and lists the other replicas that are down.
    fn describe_failure(&self, cause: &Finding) -> String {
        let down = self.judge.down_replicas(&self.assessment.progress);
        match self.list(down.into_iter().filter(|slot| !slot.is_same_slot(&cause.replica))) {
            Some(list) => format!("{}; also down: {list}", self.describe(cause)),
            None => self.describe(cause),
        }
    }

    /// `None` if there is no replica.
    fn list<'r>(&self, mut replicas: impl Iterator<Item = &'r ReplicaRef>) -> Option<String> {
        let mut names: Vec<_> =
            replicas.by_ref().take(MAX_LISTED).map(|replica| self.location(replica)).collect();
        if let more @ 1.. = replicas.count() {
            names.push(format!("and {more} more"));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }

    pub(super) fn describe(&self, finding: &Finding) -> String {
        let restarts = self.judge.service.spec.restarts();
        let predicate = match finding.kind {
            FindingKind::UnhandledSignal => {
                "was killed by the signal of --on-rotate, which it does not handle"
            }
            FindingKind::Crashed => "has exited",
            FindingKind::KeepsExiting => "keeps exiting",
            FindingKind::FirstRunFailed => "has failed in its first run with the new version",
            FindingKind::RestartFailed if restarts => "failed to restart",
            FindingKind::RestartFailed => "failed to reload or start",
            FindingKind::Refused if restarts => "may not be stopped",
            FindingKind::Refused => "cannot be notified",
            FindingKind::Missing => "has no running replacement",
            FindingKind::Unhealthy => match self.health_of(&finding.replica) {
                Some(Health::Unknown) => "is in an unknown state",
                Some(Health::Starting) => "is not healthy yet",
                _ => "is not healthy",
            },
            FindingKind::Unread => "has not read the new version",
            FindingKind::Stopping if restarts => "is being restarted",
            FindingKind::Stopping => "is being notified",
            FindingKind::Monitored => "is running, and being monitored",
        };
        let location = self.location(&finding.replica);
        match &finding.detail {
            Some(detail) => format!("{location} {predicate} ({detail})"),
            None => format!("{location} {predicate}"),
        }
    }

    fn explain_not_restarted(&self, replica: &Replica) -> String {
        let location = self.location(&replica.id);
        if let Some(refusal) = &replica.refusal {
            return format!("{location} cannot be notified: {refusal}");
        }
        if self.judge.is_restartable(&replica.id) {
            let reason = replica.detail.as_deref().unwrap_or("no reason was reported");
            return format!("{location} is not restarted while its state is unknown: {reason}");
        }
        let reason = match replica.id.platform {
            Platform::Job => "it is a job or a one-off container",
            _ => {
                "it is neither a systemd unit nor a container of a reachable engine, so nothing \
                 would start it again; restart it yourself"
            }
        };
        format!("{location} is not restarted: {reason}")
    }

    fn location(&self, replica: &ReplicaRef) -> String {
        format!("{} on {}", replica.name, self.hostname(replica.node))
    }

    pub(super) fn hostname(&self, node: NodeId) -> String {
        self.judge
            .state
            .nodes()
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }
}

fn explain_downtime(owner: &OwnerRef, reason: &str) -> String {
    format!(
        "the only pod of {owner} is evicted, so nothing serves until its successor is ready: {reason}"
    )
}
