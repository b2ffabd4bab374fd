//! `--wait=read`: waits until nobody has an old version, and the tasks have stayed healthy with the new one.
//!
//! Invariant: a program that has exited has no old version either. So the evidence of health must be newer than
//! the last old version.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::rollback_command;
use keyhole_proto::v1::{self, rollout_info::Phase};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::{advice, readers, survival};
use crate::client::manager::{ManagerClient, object};
use crate::client::secrets::rollouts;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the managers may be unavailable, as during an election.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(20);
/// A short `--wait-timeout` must not fail only because the last program has to be watched for a moment.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// How many lines of one kind an error has.
const MAX_LINES: usize = 20;

/// What one round of questions has shown.
#[derive(Default)]
struct Round {
    /// Each task with an old version, and the names of the secrets of which that is true.
    users: BTreeMap<String, Vec<String>>,
    /// The programs that have yet to be notified or watched.
    unproven: Vec<String>,
    /// The restarted programs without a successor, on nodes without rollouts.
    missing: Vec<String>,
    /// The rollouts that are under way.
    pending: Vec<String>,
    failures: Vec<String>,
    /// The previous version of each secret.
    previous: Vec<(String, u64)>,
    reload_advice: Vec<String>,
    rollout_advice: Vec<String>,
    warnings: Vec<String>,
    /// What a success rests on.
    evidence: Vec<String>,
}

pub(super) async fn run(
    manager: &mut ManagerClient,
    console: &mut Console,
    changed: &[v1::SecretChanged],
    began: Instant,
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    let mut answered = Instant::now();
    let mut clear_since = None;
    loop {
        let (statuses, asked, list) = match ask(manager, changed).await {
            Ok(answers) => answers,
            Err(status)
                if is_temporary(&status)
                    && answered.elapsed() < MANAGER_TIMEOUT
                    && timeout.is_none_or(|limit| began.elapsed() < limit) =>
            {
                sleep(POLL_INTERVAL).await;
                manager.reconnect().await;
                continue;
            }
            Err(status) => {
                let name = changed.first().map_or("SECRET", |secret| &secret.name);
                let command = format!("secret status --wait=read {name}");
                return Err(Failure::while_waiting("the change is made", &command, &status));
            }
        };
        answered = Instant::now();
        let mut round = Round::new(changed, statuses, &list.rollouts)?;
        let is_clear = round.users.is_empty() && round.unproven.is_empty();
        clear_since = is_clear.then(|| clear_since.unwrap_or(asked));
        if clear_since.is_some_and(|since| asked - since < Duration::from_nanos(list.age)) {
            round.pending.push("a node has yet to report the health of its tasks".to_owned());
        }
        let limit = timeout
            .or((is_clear && round.pending.is_empty()).then_some(survival::SUCCESSOR_TIMEOUT));
        let grace = if round.users.is_empty() { GRACE_PERIOD } else { Duration::ZERO };
        let is_late = limit.is_some_and(|limit| began.elapsed() >= limit.saturating_add(grace));
        match round.progress() {
            Some(line) if round.failures.is_empty() && !is_late => {
                console.waiting(&line, began.elapsed())
            }
            _ => {
                console.progress("");
                return round.outcome(console);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Who has each secret, and then the rollouts, with the moment between the two.
async fn ask(
    manager: &mut ManagerClient,
    changed: &[v1::SecretChanged],
) -> Result<(Vec<v1::SecretDelivery>, Instant, v1::RolloutList), Status> {
    let mut statuses = Vec::new();
    for secret in changed {
        statuses.push(manager.api.secret_status(object(&secret.id)).await?.into_inner());
    }
    Ok((statuses, Instant::now(), rollouts(manager, changed).await?.into_inner()))
}

fn is_temporary(status: &Status) -> bool {
    [Code::Unavailable, Code::Unknown, Code::Cancelled].contains(&status.code())
}

impl Round {
    fn new(
        changed: &[v1::SecretChanged],
        statuses: Vec<v1::SecretDelivery>,
        rollouts: &[v1::RolloutInfo],
    ) -> Result<Self, Failure> {
        let mut round = Self::default();
        // The first of two commands for a certificate and its key cannot wait for a reload.
        let is_first_half = |rollout: &&v1::RolloutInfo| {
            changed.iter().any(|secret| rollout.changed_half.as_ref() == Some(&secret.id))
        };
        let (halves, others): (Vec<_>, Vec<_>) = rollouts.iter().partition(is_first_half);
        for (secret, mut status) in changed.iter().zip(statuses) {
            status
                .tasks
                .retain(|task| halves.iter().all(|rollout| rollout.service != task.service));
            round.add_secret(secret, &status)?;
        }
        for rollout in halves {
            round.warnings.push(format!("{}; the file is only delivered", describe(rollout)));
        }
        others.into_iter().for_each(|rollout| round.add_rollout(rollout));
        round.warnings.retain(|text| changed.iter().all(|secret| !secret.warnings.contains(text)));
        Ok(round)
    }

    fn add_secret(
        &mut self,
        changed: &v1::SecretChanged,
        status: &v1::SecretDelivery,
    ) -> Result<(), Failure> {
        let name = &changed.name;
        if status.current != changed.version {
            return Err(Failure::new(format!(
                "{name} was changed again meanwhile, and is at version {} now; see 'keyhole secret status {name}'",
                status.current
            )));
        }
        let named = |texts: Vec<String>| texts.into_iter().map(|text| format!("{name}: {text}"));
        for user in readers::users(status) {
            self.users.entry(user).or_default().push(name.clone());
        }
        self.evidence.extend(named(vec![readers::evidence(status)]));
        self.evidence.extend(named(readers::idle_holders(status)));
        self.unproven.extend(named(survival::unproven(status)));
        self.missing.extend(named(survival::without_successor(status)));
        self.failures.extend(named(survival::deaths(status)));
        if status.previous != 0 {
            self.previous.push((name.clone(), status.previous));
        }
        if self.reload_advice.is_empty() {
            self.reload_advice = advice::lines(status);
        }
        Ok(())
    }

    fn add_rollout(&mut self, rollout: &v1::RolloutInfo) {
        self.warnings
            .extend(rollout.notes.iter().map(|note| format!("{}: {note}", rollout.service)));
        match rollout.phase() {
            Phase::Healthy if rollout.summary.is_none() => {}
            Phase::Healthy => self.evidence.push(describe(rollout)),
            Phase::Waiting => self.pending.push(describe(rollout)),
            Phase::Failed | Phase::Held => self.failures.push(describe(rollout)),
        }
        for line in &rollout.advice {
            if !self.rollout_advice.contains(line) {
                self.rollout_advice.push(line.clone());
            }
        }
    }

    /// What is still awaited. `None` if nothing is.
    fn progress(&self) -> Option<String> {
        let open: Vec<&String> =
            self.users.keys().chain(&self.unproven).chain(&self.missing).collect();
        self.pending
            .first()
            .cloned()
            .or_else(|| Some(format!("{} left, such as {}", open.len(), open.first()?)))
    }

    fn outcome(self, console: &mut Console) -> Result<(), Failure> {
        self.warnings.iter().take(MAX_LINES).for_each(|warning| console.warn(warning));
        let way_back = if self.rollout_advice.is_empty() {
            // Without rollouts, the cluster may be below level 3, where a rollback takes one secret.
            self.previous
                .chunks(1)
                .map(|target| format!("to go back: {}", rollback_command(target)))
                .collect()
        } else {
            self.rollout_advice
        };
        let users: Vec<String> = self
            .users
            .iter()
            .map(|(user, names)| format!("{}: {user}", names.join(", ")))
            .collect();
        let (why, lines, advice) = if !self.failures.is_empty() {
            ("it does not work", self.failures, way_back)
        } else if !users.is_empty() {
            let advice = if self.pending.is_empty() {
                self.reload_advice
            } else {
                [self.reload_advice, way_back].concat()
            };
            ("old versions are still in use", [self.pending, users].concat(), advice)
        } else if !self.missing.is_empty() {
            ("programs have not come back", self.missing, way_back)
        } else if !self.pending.is_empty() || !self.unproven.is_empty() {
            ("its outcome is not known", [self.pending, self.unproven].concat(), way_back)
        } else {
            self.evidence.iter().for_each(|line| console.note(line));
            return Ok(());
        };
        Err(Failure::new(format!("the change is made, but {why}"))
            .with_details(shortened(lines))
            .with_details(shortened(advice)))
    }
}

pub(super) fn describe(rollout: &v1::RolloutInfo) -> String {
    match &rollout.summary {
        Some(summary) => format!("{}: {summary}", rollout.service),
        None => "a service outside your scope is not known to be healthy".to_owned(),
    }
}

fn shortened(mut lines: Vec<String>) -> Vec<String> {
    if let Some(more @ 1..) = lines.len().checked_sub(MAX_LINES) {
        lines.truncate(MAX_LINES);
        lines.push(format!("and {more} more"));
    }
    lines
}
