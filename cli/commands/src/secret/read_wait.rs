//! `--wait=read`: waits until nobody has an old version, and the tasks have stayed healthy with the new one.
//!
//! Invariant: a program that has exited has no old version either. So the evidence of health must be newer than
//! the last old version.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_client::manager::ManagerClient;
use keyhole_client::secrets::{self, rollouts};
use keyhole_domain::{Verdict, rollback_command};
use keyhole_proto::v1::{self, rollout_info::Phase};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::patience::Patience;
use super::witnesses::MissingWitnesses;
use super::{advice, readers};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A short `--wait-timeout` must not fail only because the last program has to be watched for a moment.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Without `--wait-timeout`, a service that keeps restarting gets as long as a rollout until it is late.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(300);
/// How many lines of one kind an error has.
const MAX_LINES: usize = 20;

#[derive(Default)]
struct PollResult {
    /// Maps each task with an old version to the names of the affected secrets.
    users: BTreeMap<String, Vec<String>>,
    /// Those of them that have it only because of a pin. They are not awaited.
    pinned: BTreeSet<String>,
    /// Whether any user is known to have an old version. The others may be silent.
    is_use_certain: bool,
    /// The nodes that could not report a crash.
    silent: Vec<String>,
    /// The services whose health the cluster cannot judge.
    unknown: Vec<String>,
    /// The rollouts that are under way.
    pending: Vec<String>,
    failures: Vec<String>,
    /// The previous version of each secret.
    previous: Vec<(String, u64)>,
    reload_advice: Vec<String>,
    /// What to do about `failures`.
    failure_advice: Vec<String>,
    /// What to do about the other rollouts. It only makes sense below their descriptions.
    rollout_advice: Vec<String>,
    warnings: Vec<String>,
    /// What is printed on success.
    evidence: Vec<String>,
}

/// `witnesses` is `None` for a command that has changed no value, and therefore has nothing to prove.
pub(super) async fn run(
    manager: &mut ManagerClient,
    console: &mut Console,
    changed: &[v1::SecretChanged],
    patience: &mut Patience,
    mut witnesses: Option<MissingWitnesses>,
) -> Result<(), Failure> {
    let Patience { started, limit: timeout, .. } = *patience;
    let mut clear_since = None;
    loop {
        let (statuses, polled_at, list) = match poll(manager, changed).await {
            Ok(answers) => answers,
            Err(status) if patience.reconnect(manager, status.code()).await => continue,
            Err(status) => {
                let name = changed.first().map_or("SECRET", |secret| &secret.name);
                let command = format!("secret status --wait=read {name}");
                return Err(Failure::while_waiting("the change was saved", &command, &status));
            }
        };
        patience.note_answer();

        let mut result = PollResult::new(changed, statuses, &list.rollouts)?;
        let mut is_late = list.rollouts.iter().any(|rollout| rollout.is_late);
        if let Some(witnesses) = &mut witnesses {
            result.require_witnesses(witnesses, &list.rollouts);
            is_late |= started.elapsed() > WITNESS_TIMEOUT
                && list.rollouts.iter().any(|rollout| rollout.awaited_witness.is_some());
        }
        let is_clear = result.users.is_empty() && result.silent.is_empty();
        clear_since = is_clear.then(|| clear_since.unwrap_or(polled_at));
        if clear_since.is_some_and(|since| polled_at - since < Duration::from_nanos(list.age)) {
            result.pending.push("a node has not reported the health of its tasks yet".to_owned());
        }

        let grace = if result.users.is_empty() { GRACE_PERIOD } else { Duration::ZERO };
        let timed_out = match timeout {
            Some(limit) => started.elapsed() >= limit.saturating_add(grace),
            None => is_late,
        };
        let is_open = result.failures.is_empty() && result.unknown.is_empty();
        let recovering = list.rollouts.iter().find(|rollout| rollout.is_recovering);
        let progress = if is_open { result.progress() } else { None };
        match recovering.map(describe_rollout).or(progress) {
            Some(line) if !timed_out => console.waiting(&line, started.elapsed()),
            _ => {
                console.progress("");
                return result.outcome(console);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Fetches each secret's status and then the rollouts. Also returns the instant between the two.
async fn poll(
    manager: &mut ManagerClient,
    changed: &[v1::SecretChanged],
) -> Result<(Vec<v1::SecretDelivery>, Instant, v1::RolloutList), Status> {
    let mut statuses = Vec::new();
    for secret in changed {
        statuses.push(secrets::status(manager, &secret.id).await?);
    }
    Ok((statuses, Instant::now(), rollouts(manager, changed).await?.into_inner()))
}

impl PollResult {
    fn new(
        changed: &[v1::SecretChanged],
        statuses: Vec<v1::SecretDelivery>,
        rollouts: &[v1::RolloutInfo],
    ) -> Result<Self, Failure> {
        let mut result = Self::default();
        // The first of two commands for a certificate and its key cannot wait for a reload.
        let (half_changed_pairs, others): (Vec<_>, Vec<_>) = rollouts.iter().partition(|rollout| {
            changed.iter().any(|secret| rollout.changed_half.as_ref() == Some(&secret.id))
        });
        for (secret, mut status) in changed.iter().zip(statuses) {
            status.tasks.retain(|task| {
                half_changed_pairs.iter().all(|rollout| rollout.service != task.service)
            });
            result.add_secret(secret, &status, rollouts)?;
        }
        for rollout in half_changed_pairs {
            result.warnings.push(format!(
                "{}; the file was delivered, but no program was notified",
                describe_rollout(rollout)
            ));
        }
        for rollout in others {
            result.add_rollout(rollout);
        }
        result.warnings.retain(|text| changed.iter().all(|secret| !secret.warnings.contains(text)));
        Ok(result)
    }

    fn add_secret(
        &mut self,
        changed: &v1::SecretChanged,
        status: &v1::SecretDelivery,
        rollouts: &[v1::RolloutInfo],
    ) -> Result<(), Failure> {
        let name = &changed.name;
        if status.current != changed.version {
            return Err(Failure::new(format!(
                "{name} was changed again during the wait, and is now at version {}; see 'keyhole \
                 secret status {name}'",
                status.current
            )));
        }
        let prefixed = |texts: Vec<String>| texts.into_iter().map(|text| format!("{name}: {text}"));
        for user in readers::users(status) {
            self.users.entry(user).or_default().push(name.clone());
        }
        self.pinned.extend(readers::pinned_users(status));
        self.is_use_certain |=
            status.tasks.iter().any(|file| readers::uses_old(file) == Verdict::Yes);
        self.evidence.extend(prefixed(vec![readers::evidence(status)]));
        self.evidence.extend(prefixed(readers::idle_holders(status)));
        for node in &status.silent {
            self.silent.push(format!("{name}: {node}, which has not reported why a task exited"));
        }
        if status.previous != 0 {
            self.previous.push((name.clone(), status.previous));
        }
        if self.reload_advice.is_empty() {
            self.reload_advice = advice::lines(status, rollouts);
        }
        Ok(())
    }

    fn add_rollout(&mut self, rollout: &v1::RolloutInfo) {
        self.warnings
            .extend(rollout.notes.iter().map(|note| format!("{}: {note}", rollout.service)));
        match rollout.phase() {
            Phase::Idle => {}
            Phase::Healthy if rollout.summary.is_none() => {}
            Phase::Healthy => self.evidence.push(describe_rollout(rollout)),
            Phase::Waiting => self.pending.push(describe_rollout(rollout)),
            Phase::Unknown if rollout.is_late => self.pending.push(describe_rollout(rollout)),
            Phase::Unknown => self.unknown.push(describe_rollout(rollout)),
            Phase::Failed | Phase::Held => self.failures.push(describe_rollout(rollout)),
        }
        self.evidence
            .extend(rollout.remarks.iter().map(|remark| format!("{}: {remark}", rollout.service)));
        let advice = match rollout.phase() {
            Phase::Failed | Phase::Held => &mut self.failure_advice,
            _ => &mut self.rollout_advice,
        };
        for line in &rollout.advice {
            if !advice.contains(line) {
                advice.push(line.clone());
            }
        }
    }

    fn require_witnesses(&mut self, missing: &mut MissingWitnesses, rollouts: &[v1::RolloutInfo]) {
        for service in missing.update(rollouts) {
            self.unknown.push(format!(
                "{service}: the service or its --on-rotate was removed before a task had proven the \
                 new version; check the application yourself"
            ));
        }
        for v1::RolloutInfo { service, awaited_witness, .. } in rollouts {
            let Some(reason) = awaited_witness else { continue };
            if service.is_empty() {
                self.pending.push(format!("a service outside your scope: {reason}"));
            } else {
                self.pending.push(format!("{service}: {reason}"));
                let advice = "check the program's log, and list the tasks: keyhole service ps";
                self.rollout_advice.push(format!("{advice} {service}"));
            }
        }
    }

    /// What is still awaited. `None` if nothing is.
    fn progress(&self) -> Option<String> {
        if let Some(rollout) = self.pending.first() {
            return Some(rollout.clone());
        }
        let users = self.users.keys().filter(|user| !self.pinned.contains(*user));
        let awaited: Vec<&String> = users.chain(&self.silent).collect();
        Some(format!("{} left, such as {}", awaited.len(), awaited.first()?))
    }

    fn outcome(self, console: &mut Console) -> Result<(), Failure> {
        self.warnings.iter().take(MAX_LINES).for_each(|warning| console.warn(warning));
        let mut failure_advice = self.failure_advice;
        // A service outside the scope comes without advice.
        if failure_advice.is_empty() && !self.previous.is_empty() {
            failure_advice.push(format!("to roll back: {}", rollback_command(&self.previous)));
        }
        let users: Vec<String> = self
            .users
            .iter()
            .map(|(user, names)| format!("{}: {user}", names.join(", ")))
            .collect();
        let (reason, lines, advice) = if !self.failures.is_empty() {
            ("it does not work", self.failures, failure_advice)
        } else if !self.unknown.is_empty() {
            ("its outcome is unknown", [self.unknown, users].concat(), self.rollout_advice)
        } else if !users.is_empty() && !self.is_use_certain {
            let advice = vec!["to find the cause: keyhole status".to_owned()];
            ("old versions may still be in use", [self.pending, users].concat(), advice)
        } else if !users.is_empty() {
            let advice = if self.pending.is_empty() {
                self.reload_advice
            } else {
                [self.reload_advice, self.rollout_advice].concat()
            };
            ("old versions are still in use", [self.pending, users].concat(), advice)
        } else if !self.pending.is_empty() || !self.silent.is_empty() {
            ("its outcome is unknown", [self.pending, self.silent].concat(), self.rollout_advice)
        } else {
            self.evidence.iter().for_each(|line| console.note(line));
            return Ok(());
        };
        Err(Failure::new(format!("the change was saved, but {reason}"))
            .with_details(truncate_lines(lines))
            .with_details(truncate_lines(advice)))
    }
}

pub(super) fn describe_rollout(rollout: &v1::RolloutInfo) -> String {
    match &rollout.summary {
        Some(summary) => format!("{}: {summary}", rollout.service),
        None => "a service outside your scope is not known to be healthy".to_owned(),
    }
}

fn truncate_lines(mut lines: Vec<String>) -> Vec<String> {
    if let Some(more @ 1..) = lines.len().checked_sub(MAX_LINES) {
        lines.truncate(MAX_LINES);
        lines.push(format!("and {more} more"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_comes_without_the_advice_for_a_rollout_that_it_does_not_show() {
        let rollout = |service: &str, phase: Phase, advice: &str| v1::RolloutInfo {
            service: service.into(),
            phase: phase.into(),
            summary: Some("summary".into()),
            advice: vec![advice.into()],
            ..Default::default()
        };
        let rollouts =
            [rollout("redis", Phase::Waiting, "wait"), rollout("web", Phase::Failed, "roll back")];
        let result = PollResult::new(&[], Vec::new(), &rollouts).unwrap();
        let failure = result.outcome(&mut Console::stdio()).unwrap_err();
        assert_eq!(failure.details(), ["web: summary", "roll back"]);
    }
}
