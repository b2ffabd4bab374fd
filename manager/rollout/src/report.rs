//! Renders the facts and decisions as text, mentioning only the secrets in the viewer's scope.

mod advice;
mod canary;
mod problems;
mod replicas;

use std::time::Duration;

use keyhole_domain::{NodeId, shell_quote};
use keyhole_evidence::{NO_CONTAINER, is_in_project};
use keyhole_state::problems::FallbackOutlook;
use keyhole_state::{
    Finding, FindingKind, OwnerRef, Platform, ReplicaRef, Rollout, RolloutChange, ScopedState,
    Service,
};

pub use self::canary::{CanaryJudge, CanaryVerdict};
pub use self::replicas::{ReplicaState, ReplicaStatus};
use crate::decisions::repeat::time_to_next_start;
use crate::decisions::{
    Assessment, FIRST_FAILURE_DELAY, Phase, awaits_replicas, decide, outage, refused_notification,
    time_to_next_attempt,
};
use crate::facts::{Condition, Facts, Poll, ReplicaFacts};
use crate::observation::{Observation, Replacement};
use crate::status::Status;

const NO_POD_RIGHTS: &str = "the managers may not read or evict its pods, so pods restart in place, without regard to disruption budgets; upgrade the Helm chart";
const NO_RIGHT_TO_ROLL: &str = "the managers may not roll it; check the Helm chart's manager.rollDeployments, and its Job keyhole-grant";

/// A line lists this many replicas, and counts the others.
const MAX_LISTED: usize = 20;

/// An assessment for one viewer.
pub struct Report<'a> {
    viewer: ScopedState<'a>,
    poll: Poll<'a>,
    facts: Facts<'a>,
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
        let poll = Poll { state: viewer.state, service, rollout, observed };
        let facts = Facts::gather(poll);
        Self { viewer, poll, assessment: decide(&facts), facts }
    }

    /// The status of the latest change. `None` if no replica has received it.
    pub fn summary(&self) -> Option<String> {
        let Assessment { phase, healthy, pending, progress, .. } = &self.assessment;
        let monitor = humantime::format_duration(self.facts.replicas.monitor);
        let observed = if self.unchecked().is_some() { "kept running" } else { "stayed healthy" };
        let rest = self.after_failure();
        Some(match phase {
            Phase::Held(mismatch) => {
                let cause = self.viewer.describe_mismatch(mismatch);
                format!("its programs are not notified, because {cause}")
            }
            Phase::Failed(cause) if progress.pause.is_some() => {
                format!("the rollout is paused, because {}{rest}", self.describe_failure(cause))
            }
            Phase::Late(obstacle) => {
                format!("the rollout is late, because {}{rest}", self.describe(obstacle))
            }
            Phase::Waiting(obstacle) if self.facts.rollout.change.gives_older_versions() => {
                self.describe(obstacle)
            }
            Phase::Waiting(obstacle) if self.facts.service.spec.restarts() || *pending > 0 => {
                format!("{healthy} updated, {pending} outdated; {}", self.describe(obstacle))
            }
            Phase::Failed(finding) => {
                format!("{}{}", self.describe_failure(finding), self.next_start())
            }
            Phase::Waiting(finding) => self.describe(finding),
            Phase::Unanswered(node) => {
                format!("node {} has not reported the health of its tasks", self.hostname(*node))
            }
            Phase::Idle => return None,
            Phase::Healthy => match healthy {
                0 => return None,
                1 => format!("1 task has {observed} for {monitor}"),
                _ => format!("{healthy} tasks have each {observed} for {monitor}"),
            },
        })
    }

    /// What follows the cause of a pause.
    fn after_failure(&self) -> String {
        format!("{}{}", self.next_start(), self.remaining_tasks())
    }

    fn next_start(&self) -> String {
        let steps = self.facts.steps.iter();
        let starts = steps.filter_map(|entry| {
            Some((time_to_next_start(&self.facts, entry)?, &entry.step.replica.name))
        });
        starts.min().map_or_default(|(left, name)| {
            format!("; {name} is started again in {}", whole_seconds(left))
        })
    }

    fn remaining_tasks(&self) -> String {
        // A program that rereads its files has the new version without a notification.
        match self.facts.replicas.pending().filter(|replica| replica.is_outdated).count() {
            0 => String::new(),
            1 => "; 1 task is not updated, but its files have changed".to_owned(),
            count => format!("; {count} tasks are not updated, but their files have changed"),
        }
    }

    /// Whether the leader is about to record an outcome that decides on a fallback or an attempt. A command that
    /// reported it earlier could be followed by a fallback that contradicts it.
    pub fn awaits_leader(&self) -> bool {
        let Assessment { progress, fallback, .. } = &self.assessment;
        let rollout = self.facts.rollout;
        let is_new_pause = progress.pause.is_some() && rollout.progress.pause.is_none();
        let is_decisive =
            (progress.has_succeeded || is_new_pause) && !rollout.last_working.is_empty();
        is_decisive || fallback.is_some() || rollout.attempt.is_some()
    }

    /// Whether the service has `--on-rotate`, and no replica has proven the latest change. A job cannot.
    pub fn needs_witness(&self) -> bool {
        let Facts { service, rollout, replicas, .. } = &self.facts;
        // A rollback from a fallback changes no file, so the replicas receive nothing.
        let is_witness = |one: &ReplicaFacts| {
            let had_files = one.has_read && !one.has_received && !one.is_outdated;
            one.has_proven || (had_files && one.status == Status::Passed)
        };
        let has_only_jobs = !replicas.all.is_empty() && replicas.servers().next().is_none();
        service.spec.on_rotate().is_some()
            && !(rollout.change.is_preview() || rollout.progress.has_succeeded || has_only_jobs)
            && !replicas.all.iter().any(is_witness)
    }

    /// Why a witness is still to come, although the rollout has nothing to wait for.
    pub fn awaited_witness(&self) -> Option<String> {
        if self.assessment.phase != Phase::Healthy || !self.needs_witness() {
            return None;
        }
        if let Some(node) = self.facts.restart_loop {
            let hostname = self.hostname(node);
            return Some(format!(
                "its tasks on {hostname} keep exiting, and none has proven the new version"
            ));
        }
        let replicas = self.facts.replicas.all.iter();
        let mut readers = replicas.filter(|replica| replica.is_restartable && replica.has_read);
        Some(self.describe(readers.find_map(|replica| replica.status.finding())?))
    }

    /// The default unless the service has fallen back.
    pub fn fallback_outlook(&self) -> FallbackOutlook {
        let Some(fallback) = self.facts.state.active_fallback(self.facts.service) else {
            return FallbackOutlook::default();
        };
        let phase = &self.assessment.phase;
        let are_older_versions_failing = self.facts.fallback_failure.is_some()
            || (self.facts.have_older_versions_failed && *phase != Phase::Healthy);
        // In the first seconds, replicas may still die of the failed versions.
        let is_young = self.facts.now.since(fallback.at) < FIRST_FAILURE_DELAY;
        let next_attempt = if are_older_versions_failing && !is_young {
            Some("the older version fails too, so it tries both in turn".to_owned())
        } else if self.facts.attempt.is_some() {
            Some("one replica is trying the current version again".to_owned())
        } else if let Some(left) = time_to_next_attempt(&self.facts, phase) {
            Some(format!("one replica tries the current version again in {}", whole_seconds(left)))
        } else if *phase == Phase::Healthy && awaits_replicas(&self.facts, fallback) {
            Some("no attempt with the current version begins until two replicas serve".to_owned())
        } else if *phase == Phase::Healthy {
            Some("no attempt with the current version is planned until you retry it".to_owned())
        } else {
            None
        };
        FallbackOutlook { next_attempt, are_older_versions_failing }
    }

    /// Whether the rollout only needs more time.
    pub fn is_progressing(&self) -> bool {
        use FindingKind::{Missing, Monitored, Stopping, Unhealthy, Unread};
        let is_on_course = match &self.assessment.phase {
            Phase::Waiting(obstacle) if obstacle.kind == Unhealthy => {
                self.condition_of(&obstacle.replica) == Some(Condition::Starting)
            }
            Phase::Waiting(obstacle) => {
                [Stopping, Missing, Unread, Monitored].contains(&obstacle.kind)
            }
            phase => matches!(phase, Phase::Healthy | Phase::Idle),
        };
        is_on_course && !self.is_out()
    }

    /// The outdated replicas that Keyhole cannot update, at least for now.
    fn left_out(&self) -> impl Iterator<Item = &ReplicaFacts> {
        let Facts { service, rollout, .. } = self.facts;
        let outdated = self.facts.replicas.all.iter().filter(|replica| replica.needs_update);
        outdated.filter(move |replica| {
            // A unit has no health while its step stops it, which may take minutes.
            let is_stopping = replica.id.platform == Platform::Unit
                && rollout.progress.steps.iter().any(|step| step.replica == replica.id);
            !replica.can_update
                || (service.spec.restarts() && replica.stays_unknown && !is_stopping)
        })
    }

    fn passed(&self) -> impl Iterator<Item = &ReplicaFacts> {
        self.facts.replicas.all.iter().filter(|replica| replica.has_passed)
    }

    fn unchecked(&self) -> Option<&ReplicaFacts> {
        self.passed().find(|replica| !replica.is_checked)
    }

    /// Whether tasks wait for their turn to be signalled or reloaded.
    pub fn is_notifying(&self) -> bool {
        self.facts.replicas.are_notifications_due && self.assessment.pending > 0
    }

    /// Notes about the tasks that the rollout skips.
    pub fn notes(&self) -> Vec<String> {
        let Facts { state, service, offline, .. } = self.facts;
        let mut notes = Vec::new();
        // A refused notification is the summary.
        if refused_notification(&self.facts).is_none() {
            notes.extend(self.restart_warning());
        }
        if let Some(failure) = &self.assessment.progress.failure
            && failure.finding.kind == FindingKind::FirstRunFailed
            && failure.change == self.facts.rollout.change
        {
            notes.push(self.describe(&failure.finding));
        }
        let offline = offline.iter().find(|node| {
            state.tasks_of_node(**node).running().any(|task| task.service == service.id)
        });
        if let Some(node) = offline.map(|node| self.hostname(*node)) {
            let note = format!("node {node} is offline, so its tasks are skipped until it is back");
            notes.push(note);
        } else if is_in_project(service)
            && self.facts.replicas.all.is_empty()
            && self.facts.restart_loop.is_none()
            && self.assessment.phase == Phase::Healthy
        {
            // A task outlives its container for a moment.
            notes.push(NO_CONTAINER.to_owned());
        }
        if self.facts.is_without_pod_rights {
            notes.push(NO_POD_RIGHTS.to_owned());
        }
        notes
    }

    /// Why a replica will not be restarted or notified for the latest change, or only with an outage.
    pub fn restart_warning(&self) -> Option<String> {
        if let Some(replica) = self.left_out().next() {
            return Some(self.explain_not_restarted(replica));
        }
        for (id, owner) in self.facts.owners {
            if owner.replacement == Replacement::MayNotRoll {
                return Some(explain_downtime(id, NO_RIGHT_TO_ROLL));
            }
        }
        let (text, command) = self.explain_one_shot(self.facts.outdated_one_shots.first()?);
        Some(format!("{text}: {command}"))
    }

    /// The host name of a connected node that has not reported on the latest change yet.
    pub fn silent_node(&self) -> Option<String> {
        self.facts.unresponsive.first().map(|node| self.hostname(*node))
    }

    fn explain_one_shot(&self, unit: &ReplicaRef) -> (String, String) {
        let text = format!(
            "{} is a one-shot unit that is still active with an old version; if it is safe to repeat, run there",
            self.location(unit)
        );
        (text, format!("systemctl restart {}", shell_quote(&unit.name)))
    }

    /// Whether no server is healthy, and that is not just because they are starting.
    fn is_out(&self) -> bool {
        outage(&self.facts).is_some()
            && self.facts.replicas.servers().any(ReplicaFacts::is_unhealthy)
    }

    /// The names of the secrets of a change that the viewer may see.
    fn secret_names(&self, change: &RolloutChange) -> Vec<String> {
        let secrets = change.secrets.iter().filter_map(|changed| self.viewer.secret(changed.id));
        secrets.map(|secret| secret.name.to_string()).collect()
    }

    /// `None` if the run has exited.
    fn condition_of(&self, run: &ReplicaRef) -> Option<Condition> {
        let mut replicas = self.facts.replicas.all.iter();
        let replica =
            replicas.find(|other| other.id.task == run.task && other.id.run == run.run)?;
        Some(replica.condition)
    }

    /// Every replica that is unhealthy, or has exited and not passed since. One in a restart loop may be
    /// starting, or may even look healthy.
    fn failing_replicas(&self) -> Vec<&ReplicaRef> {
        let Facts { replicas, lost, exited, .. } = &self.facts;
        let mut down = Vec::from_iter(lost.iter().filter_map(|slot| match &slot.occupant {
            Some(replica) => (replica.status != Status::Passed).then_some(&replica.id),
            None => Some(&slot.run),
        }));
        let is_failing = |one: &&ReplicaFacts| one.is_unhealthy() || one.is_unhealthy_with_change;
        down.extend(replicas.all.iter().filter(is_failing).map(|replica| &replica.id));
        down.extend(exited.iter().filter(|slot| slot.is_suspect).map(|slot| &slot.run));
        down.sort_by_key(|run| run.slot());
        down.dedup_by(|one, other| one.is_same_slot(other));
        down
    }

    /// Describes a cause, and lists the other replicas that are down.
    fn describe_failure(&self, cause: &Finding) -> String {
        let down = self.failing_replicas();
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

    fn describe(&self, finding: &Finding) -> String {
        let restarts = self.facts.service.spec.restarts();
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
            FindingKind::Unhealthy => match self.condition_of(&finding.replica) {
                Some(Condition::Unknown) => "is in an unknown state",
                Some(Condition::Starting) => "is not healthy yet",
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

    fn explain_not_restarted(&self, replica: &ReplicaFacts) -> String {
        let location = self.location(&replica.id);
        if let Some(refusal) = &replica.refusal {
            return format!("{location} cannot be notified: {refusal}");
        }
        if replica.is_restartable {
            let reason = replica.detail.as_deref().unwrap_or("no reason was reported");
            return format!("{location} is not restarted while its state is unknown: {reason}");
        }
        let reason = if replica.is_job {
            "it is a job or a one-off container"
        } else {
            "it is neither a systemd unit nor a container of a reachable engine, so nothing would \
             start it again; restart it yourself"
        };
        format!("{location} is not restarted: {reason}")
    }

    fn location(&self, replica: &ReplicaRef) -> String {
        format!("{} on {}", replica.name, self.hostname(replica.node))
    }

    fn hostname(&self, node: NodeId) -> String {
        let nodes = self.facts.state.nodes();
        nodes.get(&node).map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }
}

fn whole_seconds(time: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs_f64(time.as_secs_f64().ceil()))
}

fn explain_downtime(owner: &OwnerRef, reason: &str) -> String {
    format!(
        "the only pod of {owner} is evicted, so nothing serves until its successor is ready: {reason}"
    )
}
