//! What an operator can do about an assessment.
//!
//! Invariant: a rollback is advised only with evidence against the change, and never to a version that is
//! revoked or leaked, or with which the service was down.

use keyhole_domain::{OnRotate, rollback_command};
use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef, RolloutChange};

use super::{Report, explain_downtime};
use crate::old::{Judge, Phase, Replacement};

impl Report<'_> {
    /// What to do if the latest change does not work, with one command in each line.
    pub fn advice(&self) -> Vec<String> {
        let change = &self.judge.rollout.change;
        let phase = &self.assessment.phase;
        let (finding, (purpose, command)) = match phase {
            Phase::Failed(cause) => (cause, self.remedy(change, cause)),
            Phase::Waiting(obstacle) | Phase::Late(obstacle) => {
                (obstacle, self.remedy_for_wait(obstacle))
            }
            // Silence is no evidence against the change.
            Phase::Unanswered(_) => return vec!["to find the cause: keyhole status".to_owned()],
            Phase::Unknown(_) => return vec!["to see what to upgrade: keyhole status".to_owned()],
            Phase::Held(_) | Phase::Healthy | Phase::Idle => return Vec::new(),
        };
        let mut lines = vec![format!("{purpose}: {command}")];
        if let (Some(_), Some(retry_command)) =
            (&self.assessment.progress.pause, self.retry_command())
        {
            lines.push(format!("to retry: {retry_command}"));
        }
        if matches!(phase, Phase::Failed(_))
            && self.assessment.fallback.is_none()
            && self.judge.service.spec.update.failure_action.is_none()
            && self.judge.can_fall_back(finding, &self.assessment.progress)
        {
            lines.push(format!(
                "to fall back automatically: keyhole service update --update-failure-action rollback {}",
                self.judge.service.name
            ));
        }
        let can_abandon =
            self.assessment.progress.needs_attention() || matches!(phase, Phase::Late(_));
        if finding.kind == FindingKind::Missing && can_abandon {
            lines.push(format!(
                "if that task is not meant to run again: {}",
                self.dismiss_command()
            ));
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
        let unread = self.judge.proven().filter(|replica| self.judge.is_unread_successor(replica));
        if let Some(list) = self.list(unread.map(|replica| &replica.id)) {
            remarks.push(format!("the new version has not been read yet by {list}"));
        }
        for (id, owner) in &self.judge.observed.owners {
            if let Replacement::CannotRoll(reason) = owner.replacement {
                remarks.push(explain_downtime(id, reason));
            }
        }
        let in_place = self.judge.proven().map(|pod| &pod.id).filter(|pod| {
            pod.platform == Platform::Supervised && self.judge.observed.is_held_back(pod)
        });
        if self.judge.service.spec.restarts()
            && let Some(list) = self.list(in_place)
        {
            remarks.push(format!(
                "an eviction would deploy another template, so these pods restart in place, and \
                 their requests fail meanwhile: {list}"
            ));
        }
        remarks.extend(self.judge.observed.shortage().map(|(_, text)| text));
        remarks
    }

    /// How to add a health check. `None` where no platform could run one.
    fn missing_check(&self, replica: &ReplicaRef) -> Option<&'static str> {
        let spec = &self.judge.service.spec;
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
    pub(super) fn remedy_for_wait(&self, obstacle: &Finding) -> (&'static str, String) {
        let judge = self.judge;
        let change = &judge.rollout.change;
        let replica = judge.observed.running_in(&obstacle.replica);
        if replica.is_some_and(|replica| judge.is_unhealthy_with_change(replica))
            || change.secrets.iter().any(|secret| judge.was_down_before(secret))
        {
            self.remedy(change, obstacle)
        } else if judge.observed.offline.contains(&obstacle.replica.node) {
            (
                "the rollout continues when that node is back or removed; to list the nodes",
                "keyhole node ls".to_owned(),
            )
        } else {
            (
                "the rollout continues by itself once that is over; to list the tasks",
                self.ps_command(),
            )
        }
    }

    /// Returns the purpose of a suggested command, and the command.
    pub(super) fn remedy(
        &self,
        change: &RolloutChange,
        finding: &Finding,
    ) -> (&'static str, String) {
        let judge = self.judge;
        let is_refused = finding.kind == FindingKind::Refused && !judge.service.spec.restarts();
        if is_refused || finding.kind == FindingKind::UnhandledSignal {
            let (purpose, action) = if judge.is_restartable(&finding.replica) {
                ("to restart the tasks instead", "restart")
            } else if is_refused {
                ("choose a signal that the program handles, or stop notifying it", "none")
            } else {
                (
                    "start the program again, then add a signal handler or stop sending the signal",
                    "none",
                )
            };
            return (
                purpose,
                format!("keyhole service update --on-rotate {action} {}", judge.service.name),
            );
        }
        if finding.follows_late_open {
            return (
                "its window= had closed, so a rollback would not help; to see the window",
                format!("keyhole service inspect --pretty {}", judge.service.name),
            );
        }
        if change.is_fallback
            && judge.fallback().is_some()
            && finding.may_be_due_to_value()
            && let Some(retry_command) = self.retry_command()
        {
            return (
                "the older version fails too, so it tries both in turn; if the current one is correct",
                retry_command,
            );
        }
        // A replica that has not got the change is no evidence against the change.
        let is_earlier_fault = finding.kind == FindingKind::Unhealthy
            && judge.observed.replicas.iter().any(|replica| {
                replica.id == finding.replica
                    && replica.receipt.began_before(change)
                    && !replica.receipt.includes(change)
            });
        if is_earlier_fault || finding.kind == FindingKind::Refused {
            return ("fix that cause; to list the tasks", self.ps_command());
        }
        if judge.proven().any(|other| {
            other.runs_with_change()
                && other.id.platform == finding.replica.platform
                && !other.id.is_same_slot(&finding.replica)
        }) {
            return (
                "other tasks run with the new version, so check this one's log, and list the tasks",
                self.ps_command(),
            );
        }
        if change.secrets.iter().any(|secret| judge.was_down_before(secret)) {
            return (
                "it was down before this change, too, so check the program's log, and list the tasks",
                self.ps_command(),
            );
        }
        let rollback_targets = self.secrets(change).filter_map(|(secret, previous)| {
            let version = self.judge.state.check_rollback(secret.id, Some(previous?)).ok()?;
            (!secret.versions.get(version)?.is_leaked).then_some((&secret.name, version))
        });
        match &Vec::from_iter(rollback_targets)[..] {
            [] => ("check the program's log, and list the tasks", self.ps_command()),
            targets => ("to roll back", rollback_command(targets)),
        }
    }

    fn retry_command(&self) -> Option<String> {
        let Judge { state, rollout, .. } = self.judge;
        let inputs = rollout.secrets.iter().flat_map(|id| state.secret_and_inputs(*id));
        let usable = inputs.filter(|secret| {
            state.template(secret.id).is_none() && self.viewer.secret(secret.id).is_some()
        });
        let secret = usable.max_by_key(|secret| {
            rollout.change.secrets.iter().any(|changed| changed.id == secret.id)
        })?;
        Some(format!("keyhole secret retry {}", secret.name))
    }

    pub(super) fn dismiss_command(&self) -> String {
        format!("keyhole service update --force {}", self.judge.service.name)
    }

    pub(super) fn ps_command(&self) -> String {
        format!("keyhole service ps {}", self.judge.service.name)
    }
}
