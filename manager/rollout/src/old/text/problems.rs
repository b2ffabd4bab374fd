//! The lines of `keyhole status` about one rollout.

use keyhole_state::problems::{Problem, ProblemKind, Symptom};
use keyhole_state::{Finding, FindingKind, Platform, RolloutChange, ServiceFailure};

use super::{MAX_LISTED, NO_POD_RIGHTS, Report};
use crate::old::{Assessment, Judge, Phase};

impl Report<'_> {
    pub fn problems(&self) -> Vec<Problem> {
        let Assessment { progress, phase, pending, .. } = &self.assessment;
        // The fallback has a line of its own, which wakes nobody.
        let is_healed = self.judge.rollout.change.is_fallback
            && *phase == Phase::Healthy
            && self.judge.down_replicas(progress).is_empty();
        let failure = if is_healed { None } else { progress.failure.as_ref() };
        let mut problems = Vec::from_iter(failure.map(|failure| self.failure_problem(failure)));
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
        let skipped = self.skipped_replicas().into_iter();
        problems
            .extend(skipped.map(|(text, command)| self.line(ProblemKind::Restart, text, command)));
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
        let latest = &self.judge.rollout.change;
        let is_replaced = latest.revision != change.revision
            && change.secrets.iter().all(|old| latest.secrets.iter().any(|new| new.id == old.id));
        let (purpose, command) = if is_replaced && finding.kind != FindingKind::UnhandledSignal {
            let dismiss_command = self.dismiss_command();
            let condition = match finding.kind {
                FindingKind::FirstRunFailed => "you run it again and it succeeds",
                _ if matches!(&self.assessment.phase, Phase::Waiting(step) | Phase::Late(step) if step.kind == FindingKind::Missing && step.replica.platform == Platform::Process) => {
                    "you have started it again, and its tasks have been healthy for a minute"
                }
                _ => "its tasks have been healthy for a minute",
            };
            (
                format!("this clears when {condition}, or with '{dismiss_command}'"),
                self.ps_command(),
            )
        } else {
            let (purpose, command) = self.remedy(change, finding);
            (purpose.to_owned(), command)
        };
        let event = if finding.follows_late_open {
            "a refused open".to_owned()
        } else {
            format!("{changed} changed")
        };
        let effect = format!("after {event}, {}", self.describe_failure(finding));
        let service = self.judge.service;
        let mut explains = self.symptoms(change);
        explains.push(Symptom::Unsettled(service.id));
        let kind = if finding.kind == FindingKind::FirstRunFailed {
            ProblemKind::JobFailed
        } else {
            ProblemKind::TasksFailing
        };
        Problem {
            at: change.at,
            names,
            hostname: self.hostname(finding.replica.node),
            explains,
            ..Problem::with_purpose(kind, service.name.as_str(), &effect, &purpose, command)
        }
    }

    fn pause_problem(&self, cause: &Finding) -> Problem {
        let mut problem = self.stalled_problem(self.remedy(&self.judge.rollout.change, cause));
        // Below the line of its failure, a pause need not repeat the cause.
        let failure = self.assessment.progress.failure.as_ref();
        if failure.is_some_and(|failure| failure.finding.replica == cause.replica) {
            problem.effect = Some(format!("the rollout is paused{}", self.remaining_tasks()));
        }
        problem
    }

    fn stalled_problem(&self, (purpose, command): (&str, String)) -> Problem {
        let summary = self.summary().unwrap_or_default();
        let problem = self.line(ProblemKind::Restart, format!("{summary}; {purpose}"), command);
        Problem { effect: Some(summary), ..problem }
    }

    fn progress_problem(&self) -> Problem {
        let command = match self.secrets(&self.judge.rollout.change).next() {
            Some((secret, _)) => format!("keyhole secret status --wait=read {}", secret.name),
            None => self.ps_command(),
        };
        let summary = self.summary().unwrap_or_default();
        let is_progress = self.is_progressing();
        let text = if is_progress { format!("in progress: {summary}") } else { summary };
        // Each step also delivers what earlier changes have not yet delivered.
        let Judge { state, service, rollout, .. } = self.judge;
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
        let judge = self.judge;
        let one_shots = judge.outdated_one_shots().take(MAX_LISTED);
        let mut lines: Vec<_> = one_shots.map(|exit| self.explain_one_shot(exit)).collect();
        if let Some(refused) = judge.refused_notification() {
            let (purpose, command) = self.remedy(&judge.rollout.change, &refused);
            lines.push((format!("{}; {purpose}", self.describe(&refused)), command));
        } else if let Some(replica) =
            self.left_out().find(|replica| replica.id.platform != Platform::Job)
        {
            lines.push((self.explain_not_restarted(replica), self.ps_command()));
        }
        if judge.observed.is_without_pod_rights && judge.service.spec.restarts() {
            lines.push((NO_POD_RIGHTS.to_owned(), self.ps_command()));
        }
        lines
    }

    fn line(&self, kind: ProblemKind, text: String, command: String) -> Problem {
        let change = &self.judge.rollout.change;
        Problem {
            at: change.at,
            names: self.secrets(change).map(|(secret, _)| secret.name.to_string()).collect(),
            explains: self.symptoms(change),
            ..Problem::new(kind, self.judge.service.name.as_str(), text, command)
        }
    }

    /// What else `status` reports while a change has not reached all tasks.
    fn symptoms(&self, change: &RolloutChange) -> Vec<Symptom> {
        let Judge { state, service, .. } = self.judge;
        let secrets = change.secrets.iter().flat_map(|changed| state.secret_and_inputs(changed.id));
        secrets
            .flat_map(|secret| {
                [Symptom::Outdated(service.id, secret.id), Symptom::Unrevoked(secret.id)]
            })
            .collect()
    }
}
