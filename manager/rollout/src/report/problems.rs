//! The lines of `keyhole status` about one rollout.

use keyhole_state::problems::{Problem, ProblemKind, Symptom};
use keyhole_state::{ChangeKind, Finding, FindingKind, Platform, RolloutChange, ServiceFailure};

use super::advice::Remedy;
use super::{MAX_LISTED, NO_POD_RIGHTS, Report};
use crate::decisions::{Assessment, Phase, refused_notification};
use crate::facts::{Condition, Facts};

impl Report<'_> {
    pub fn problems(&self) -> Vec<Problem> {
        let Assessment { progress, phase, pending, .. } = &self.assessment;
        // The fallback has a line of its own, which wakes nobody.
        if self.is_harmless_attempt() {
            return Vec::new();
        }
        let mut problems = Vec::new();
        if let Some(failure) = &progress.failure
            && !self.facts.serves_again
        {
            problems.push(self.failure_problem(failure));
        }
        let has_steps = !progress.steps.is_empty();
        match phase {
            Phase::Failed(cause) if progress.pause.is_some() => {
                problems.push(self.pause_problem(cause))
            }
            Phase::Late(obstacle) if has_steps || *pending > 0 => {
                problems.push(self.stalled_problem(self.remedy_for_wait(obstacle)))
            }
            _ if has_steps || (problems.is_empty() && self.is_out()) => {
                problems.push(self.progress_problem())
            }
            _ => {}
        }
        for (text, command) in self.skipped_replicas() {
            problems.push(self.line(ProblemKind::Restart, text, command));
        }
        problems
    }

    /// Whether an attempt or the recovery from it is under way, and affects only its own replica while
    /// another one serves.
    fn is_harmless_attempt(&self) -> bool {
        let Facts { state, service, rollout, .. } = self.facts;
        let is_recovering = self.facts.history.kind == ChangeKind::Return
            && matches!(self.assessment.phase, Phase::Waiting(_) | Phase::Unanswered(_));
        let mut others = self.facts.replicas.servers().filter(|replica| !replica.is_canary);
        // Each change is followed by a moment without reports.
        let may_another_serve = others.any(|replica| replica.condition == Condition::Healthy)
            || !self.facts.unresponsive.is_empty();
        state.active_fallback(service).is_some()
            && (rollout.attempt.is_some() || is_recovering)
            && !self.facts.have_older_versions_failed
            && may_another_serve
    }

    fn failure_problem(&self, failure: &ServiceFailure) -> Problem {
        let ServiceFailure { change, finding, .. } = failure;
        let names = self.secret_names(change);
        let changed = match &names[..] {
            [] => "a secret changed".to_owned(),
            [first, ..] if names.len() > 5 => {
                format!("{first} and {} more changed", names.len() - 1)
            }
            _ => format!("{} changed", names.join(", ")),
        };
        let is_replaced = self.facts.rollout.change.replaces(change);
        let (purpose, command) = if is_replaced && finding.kind != FindingKind::UnhandledSignal {
            let dismiss = self.service_command("update --force");
            let condition = self.recovery_condition(finding);
            (format!("this clears when {condition}, or with '{dismiss}'"), self.ps_command())
        } else {
            let (purpose, command) = self.remedy(change, finding);
            (purpose.to_owned(), command)
        };
        let event = if finding.follows_late_open { "a refused open" } else { &changed };
        let effect = format!("after {event}, {}", self.describe_failure(finding));
        let service = self.facts.service;
        let mut explains = self.symptoms(change);
        explains.push(Symptom::Unsettled(service.id));
        let is_job = finding.kind == FindingKind::FirstRunFailed;
        let kind = if is_job { ProblemKind::JobFailed } else { ProblemKind::TasksFailing };
        Problem {
            at: change.at,
            names,
            symptom: self.fallback_symptom(change),
            hostname: self.hostname(finding.replica.node),
            explains,
            ..Problem::with_purpose(kind, service.name.as_str(), &effect, &purpose, command)
        }
    }

    fn recovery_condition(&self, failure: &Finding) -> &'static str {
        match &self.assessment.phase {
            _ if failure.kind == FindingKind::FirstRunFailed => "you run it again and it succeeds",
            Phase::Waiting(Finding { kind: FindingKind::Missing, replica, .. })
            | Phase::Late(Finding { kind: FindingKind::Missing, replica, .. })
                if replica.platform == Platform::Process =>
            {
                "you have started it again, and its tasks are healthy"
            }
            _ => "its tasks are healthy again",
        }
    }

    fn pause_problem(&self, cause: &Finding) -> Problem {
        if self.facts.serves_again && cause.may_be_due_to_value() {
            let text = format!(
                "in progress: {} serves again, and the rollout continues if it stays healthy",
                self.location(&cause.replica)
            );
            return Problem { is_progress: true, text, ..self.progress_problem() };
        }
        let mut problem = self.stalled_problem(self.remedy(&self.facts.rollout.change, cause));
        // Below the line of its failure, a pause need not repeat the cause.
        let failure = self.assessment.progress.failure.as_ref();
        if failure.is_some_and(|failure| failure.finding.replica == cause.replica) {
            problem.effect = Some(format!("the rollout is paused{}", self.after_failure()));
        }
        problem
    }

    fn stalled_problem(&self, (purpose, command): Remedy) -> Problem {
        let summary = self.summary().unwrap_or_default();
        let problem = self.line(ProblemKind::Restart, format!("{summary}; {purpose}"), command);
        let symptom = self.fallback_symptom(&self.facts.rollout.change);
        Problem { effect: Some(summary), symptom, ..problem }
    }

    /// Makes a line a part of the fallback's entry, if it is about the same secrets.
    fn fallback_symptom(&self, change: &RolloutChange) -> Option<Symptom> {
        let Facts { state, service, .. } = self.facts;
        let versions = &state.active_fallback(service)?.versions;
        let is_same_failure = change.secrets.iter().any(|secret| versions.contains_key(&secret.id));
        is_same_failure.then_some(Symptom::FailedValue(service.id))
    }

    fn progress_problem(&self) -> Problem {
        let command = match self.secret_names(&self.facts.rollout.change).first() {
            Some(secret) => format!("keyhole secret status --wait=read {secret}"),
            None => self.ps_command(),
        };
        let summary = self.summary().unwrap_or_default();
        let is_progress = self.is_progressing();
        let text = if is_progress { format!("in progress: {summary}") } else { summary };
        // Each step also delivers what earlier changes have not yet delivered.
        let Facts { state, service, rollout, .. } = self.facts;
        let secrets = rollout.secrets.iter().flat_map(|id| state.secret_and_inputs(*id));
        Problem {
            is_progress,
            symptom: Some(Symptom::Unsettled(service.id)),
            explains: secrets.map(|secret| Symptom::Outdated(service.id, secret.id)).collect(),
            ..self.line(ProblemKind::Rollout, text, command)
        }
    }

    /// A text and a command for each reason why replicas do not get the change in the usual way.
    fn skipped_replicas(&self) -> Vec<(String, String)> {
        let one_shots = self.facts.outdated_one_shots.iter().take(MAX_LISTED);
        let mut lines: Vec<_> = one_shots.map(|unit| self.explain_one_shot(unit)).collect();
        if let Some(refused) = refused_notification(&self.facts) {
            let (purpose, command) = self.remedy(&self.facts.rollout.change, &refused);
            lines.push((format!("{}; {purpose}", self.describe(&refused)), command));
        } else if let Some(replica) = self.left_out().find(|replica| !replica.is_job) {
            lines.push((self.explain_not_restarted(replica), self.ps_command()));
        }
        if self.facts.is_without_pod_rights && self.facts.service.spec.restarts() {
            lines.push((NO_POD_RIGHTS.to_owned(), self.ps_command()));
        }
        lines
    }

    fn line(&self, kind: ProblemKind, text: String, command: String) -> Problem {
        let change = &self.facts.rollout.change;
        Problem {
            at: change.at,
            names: self.secret_names(change),
            explains: self.symptoms(change),
            ..Problem::new(kind, self.facts.service.name.as_str(), text, command)
        }
    }

    /// What else `status` reports while a change has not reached all tasks.
    fn symptoms(&self, change: &RolloutChange) -> Vec<Symptom> {
        let Facts { state, service, .. } = self.facts;
        let secrets = change.secrets.iter().flat_map(|changed| state.secret_and_inputs(changed.id));
        let ids = secrets.map(|secret| secret.id);
        ids.flat_map(|id| [Symptom::Outdated(service.id, id), Symptom::Unrevoked(id)]).collect()
    }
}
