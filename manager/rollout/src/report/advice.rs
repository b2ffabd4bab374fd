//! What an operator can do about an assessment.
//!
//! Invariant: a rollback is advised only with evidence against the change, and never to a version that is
//! revoked, leaked or expired, or with which the service was or is down.

use keyhole_domain::{OnRotate, ValueKey, rollback_command};
use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef, RolloutChange};

use super::{Report, explain_downtime};
use crate::decisions::{Assessment, Phase, can_fall_back};
use crate::facts::{Facts, ReplicaFacts};
use crate::observation::Replacement;

/// A command, with its purpose.
pub(super) type Remedy = (&'static str, String);

impl Report<'_> {
    /// What to do if the latest change does not work, with one command in each line.
    pub fn advice(&self) -> Vec<String> {
        let change = &self.facts.rollout.change;
        let Assessment { phase, progress, fallback, .. } = &self.assessment;
        let (finding, (purpose, command)) = match phase {
            Phase::Failed(cause) => (cause, self.remedy(change, cause)),
            Phase::Waiting(obstacle) | Phase::Late(obstacle) => {
                (obstacle, self.remedy_for_wait(obstacle))
            }
            // Silence is no evidence against the change.
            Phase::Unanswered(_) => return vec!["to find the cause: keyhole status".to_owned()],
            Phase::Held(_) | Phase::Healthy | Phase::Idle => return Vec::new(),
        };
        let mut lines = vec![format!("{purpose}: {command}")];
        if progress.pause.is_some() {
            lines.extend(self.retry_command().map(|command| format!("to retry: {command}")));
        }
        if matches!(phase, Phase::Failed(_))
            && fallback.is_none()
            && self.facts.service.spec.update.failure_action.is_none()
            && can_fall_back(&self.facts, finding, progress)
        {
            let command = self.service_command("update --update-failure-action rollback");
            lines.push(format!("to fall back automatically: {command}"));
        }
        let can_abandon = progress.needs_attention() || matches!(phase, Phase::Late(_));
        if finding.kind == FindingKind::Missing && can_abandon {
            let command = self.service_command("update --force");
            lines.push(format!("if that task is not meant to run again: {command}"));
        }
        lines
    }

    /// What a success does not prove. These are no warnings.
    pub fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if self.assessment.phase != Phase::Healthy {
            return remarks;
        }
        if let Some(check) = self.unchecked().and_then(|replica| self.missing_check(&replica.id)) {
            remarks.push(format!("to check that it also works, {check}"));
        }
        let unread = self.passed().filter(|replica| replica.is_unread_successor);
        if let Some(list) = self.list(unread.map(|replica| &replica.id)) {
            remarks.push(format!("the new version has not been read yet by {list}"));
        } else if self.needs_witness() && self.awaited_witness().is_none() {
            remarks.push("the new version is unproven, because no running task has read it".into());
        }
        for (id, owner) in self.facts.owners {
            if let Replacement::CannotRoll(reason) = owner.replacement {
                remarks.push(explain_downtime(id, reason));
            }
        }
        let in_place = self.passed().map(|pod| &pod.id).filter(|pod| {
            let owner = pod.owner.as_deref().and_then(|id| self.facts.owners.get(id));
            pod.platform == Platform::Supervised
                && owner.is_some_and(|owner| owner.held_back.contains(&pod.task))
        });
        if self.facts.service.spec.restarts()
            && let Some(list) = self.list(in_place)
        {
            remarks.push(format!(
                "an eviction would deploy another template, so these pods restart in place, and \
                 their requests fail meanwhile: {list}"
            ));
        }
        remarks.extend(self.facts.shortage.clone().and_then(|shortage| shortage.detail));
        remarks
    }

    /// How to add a health check. `None` where no platform could run one.
    fn missing_check(&self, replica: &ReplicaRef) -> Option<&'static str> {
        let spec = &self.facts.service.spec;
        Some(match replica.platform {
            Platform::Job | Platform::Process => return None,
            Platform::Unit if spec.restarts() => {
                "add a probe to the unit, such as ExecStartPost=curl -fsS -m 10 --retry 3 --retry-connrefused URL"
            }
            Platform::Unit if spec.on_rotate() == Some(OnRotate::Reload) => {
                "end the unit's ExecStartPost= and ExecReload= with the same probe: curl -fsS -m 10 --retry 3 --retry-connrefused URL"
            }
            Platform::Unit => {
                "use --on-rotate reload or restart, with a probe in the unit's ExecStartPost= and ExecReload="
            }
            _ if spec.pods.is_empty() => {
                "give the container a health check: --health-cmd 'curl -f URL', or healthcheck: in Compose"
            }
            _ => "give the pod a probe: readinessProbe: {httpGet: {path: /, port: PORT}}",
        })
    }

    /// Like [`Self::remedy`]. Waiting is no evidence against the change, unless the replica has read it.
    pub(super) fn remedy_for_wait(&self, obstacle: &Finding) -> Remedy {
        let facts = &self.facts;
        let change = &facts.rollout.change;
        let replica = facts.replicas.in_slot(&obstacle.replica);
        if replica.is_some_and(|replica| replica.is_unhealthy_with_change)
            || self.was_down_before(change)
        {
            self.remedy(change, obstacle)
        } else if facts.offline.contains(&obstacle.replica.node) {
            let purpose =
                "the rollout continues when that node is back or removed; to list the nodes";
            (purpose, "keyhole node ls".to_owned())
        } else {
            let purpose = "the rollout continues by itself once that is over; to list the tasks";
            (purpose, self.ps_command())
        }
    }

    /// What to do about a failure. The first case that applies decides.
    pub(super) fn remedy(&self, change: &RolloutChange, finding: &Finding) -> Remedy {
        let facts = &self.facts;
        let is_refused = finding.kind == FindingKind::Refused && !facts.service.spec.restarts();
        if is_refused || finding.kind == FindingKind::UnhandledSignal {
            let (purpose, action) = if self.poll.is_restartable(&finding.replica) {
                ("to restart the tasks instead", "restart")
            } else if is_refused {
                ("choose a signal that the program handles, or stop notifying it", "none")
            } else {
                let purpose =
                    "start the program again, then add a signal handler or stop sending the signal";
                (purpose, "none")
            };
            return (purpose, self.service_command(&format!("update --on-rotate {action}")));
        }
        if finding.follows_late_open {
            let purpose = "its window= had closed, so a rollback would not help; to see the window";
            return (purpose, self.service_command("inspect --pretty"));
        }
        if change.gives_older_versions()
            && facts.state.active_fallback(facts.service).is_some()
            && finding.may_be_due_to_value()
            && let Some(retry_command) = self.retry_command()
        {
            let purpose = "the older version fails too, so it tries both in turn; if the current one is correct";
            return (purpose, retry_command);
        }
        // A replica that has not got the change is no evidence against the change.
        let mut replicas = facts.replicas.all.iter();
        let is_earlier_fault = finding.kind == FindingKind::Unhealthy
            && replicas.any(|replica| replica.id == finding.replica && replica.has_missed(change));
        if is_earlier_fault || finding.kind == FindingKind::Refused {
            return ("fix that cause; to list the tasks", self.ps_command());
        }
        // A job may need more of a secret than a server does, so the witness must be of the same kind.
        let failed = &finding.replica;
        let mut witnesses = facts.replicas.all.iter().filter(|replica| replica.has_proven);
        if witnesses.any(|one| one.id.platform == failed.platform && !one.id.is_same_slot(failed)) {
            let purpose =
                "other tasks run with the new version, so check this one's log, and list the tasks";
            return (purpose, self.ps_command());
        }
        if self.was_down_before(change) {
            let purpose = "it was down before this change, too, so check the program's log, and list the tasks";
            return (purpose, self.ps_command());
        }
        let mut older = facts.replicas.servers().filter(|replica| replica.is_outdated);
        let has_older_failed = facts.have_older_versions_failed || facts.were_faults_older;
        if has_older_failed && older.all(ReplicaFacts::is_unhealthy) {
            let purpose =
                "the older version fails too, so check the program's log, and list the tasks";
            return (purpose, self.ps_command());
        }
        let rollback_targets = change.secrets.iter().filter_map(|changed| {
            let secret = self.viewer.secret(changed.id)?;
            let version = facts.state.check_rollback(secret.id, Some(changed.previous?)).ok()?;
            let is_unusable = secret.versions.get(version)?.is_leaked
                || facts.state.has_expired(ValueKey { secret: secret.id, version }, facts.now);
            (!is_unusable).then_some((&secret.name, version))
        });
        match &Vec::from_iter(rollback_targets)[..] {
            [] => ("check the program's log, and list the tasks", self.ps_command()),
            targets => ("to roll back", rollback_command(targets)),
        }
    }

    fn was_down_before(&self, change: &RolloutChange) -> bool {
        change.secrets.iter().any(|secret| self.facts.progress.down_before.contains(secret))
    }

    fn retry_command(&self) -> Option<String> {
        let Facts { state, rollout, .. } = self.facts;
        let inputs = rollout.secrets.iter().flat_map(|id| state.secret_and_inputs(*id));
        let usable = inputs.filter(|secret| {
            state.template(secret.id).is_none() && self.viewer.secret(secret.id).is_some()
        });
        let secret = usable.max_by_key(|secret| {
            rollout.change.secrets.iter().any(|changed| changed.id == secret.id)
        })?;
        Some(format!("keyhole secret retry {}", secret.name))
    }

    pub(super) fn service_command(&self, arguments: &str) -> String {
        format!("keyhole service {arguments} {}", self.facts.service.name)
    }

    pub(super) fn ps_command(&self) -> String {
        self.service_command("ps")
    }
}
