//! The leader observes each rollout, records its next step, and has pods replaced.
//!
//! Invariant: it acts only on restarts that were committed before its poll began. It keeps nothing
//! but a schedule, so the next leader continues at the same step.

mod pods;
mod results;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{Revision, ServiceId};
use keyhole_rollout::{Assessment, Phase, WATCH_PERIOD, assess};
use keyhole_state::{Command, FallbackUpdate, RolloutUpdate, State};
use tokio::time::{Instant, sleep, timeout_at};

use self::pods::PodRestarts;
use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::rollouts::{ObservedRollout, Purpose, SERVICES_PER_POLL, observe};

/// A stream of commands must not make the leader go through all rollouts after each one.
const COALESCE_DELAY: Duration = Duration::from_millis(50);
/// The poll interval just after a change, until its nodes have it.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(10);
/// The poll interval while replicas restart or are notified.
const RESTART_INTERVAL: Duration = Duration::from_millis(250);
/// The poll interval while the service is only watched.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval for a rollout that only waits for an operator or an offline node.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// A poll costs more with each task, so this many tasks add one interval.
const TASKS_PER_INTERVAL: f64 = 200.0;

/// When a rollout is due.
#[derive(Debug, Clone, Copy)]
struct NextPoll {
    change: Revision,
    at: Instant,
    is_restarting: bool,
}

enum PollOutcome {
    /// The rollout stays due, so that new restarts are ordered at once.
    Record(Box<RolloutUpdate>),
    Decide(Box<FallbackUpdate>),
    Wait(NextPoll),
}

type Schedule = BTreeMap<ServiceId, NextPoll>;

pub(crate) async fn lead_rollouts(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut schedule = Schedule::new();
    let mut pods = PodRestarts::default();
    let replica = manager.own_replica(&by);
    loop {
        let mut changes = replica.subscribe();
        // A new leader applies a blank entry, which wakes this loop.
        let due = if replica.status().is_leader {
            if let Err(status) = results::render_due(&manager, &by).await {
                tracing::warn!(why = status.message(), "cannot render a template for a fallback");
                sleep(RESTART_INTERVAL).await;
            }
            manager.view(&by, |state| due_services(state, &mut schedule))
        } else {
            schedule.clear();
            Vec::new()
        };
        // A leader that was cut off may have an old state.
        if due.is_empty() || manager.catch_up(&by).await.is_err() {
            let next = schedule.values().map(|next| next.at).min();
            let _woken =
                timeout_at(next.unwrap_or(Instant::now() + IDLE_INTERVAL), changes.recv()).await;
            sleep(COALESCE_DELAY).await;
            continue;
        }

        let mut updates = Vec::new();
        for observed in observe(&manager, &by, &due, Purpose::Advance).await {
            match advance(&manager, &by, &observed, &mut pods).await {
                Some(PollOutcome::Record(update)) => updates.push(*update),
                Some(PollOutcome::Decide(update)) => {
                    record(&manager, &by, Command::UpdateFallback(update)).await
                }
                Some(PollOutcome::Wait(next)) => {
                    schedule.insert(observed.rollout.service, next);
                }
                None => {}
            }
        }
        if !updates.is_empty() {
            record(&manager, &by, Command::UpdateRollouts { updates }).await;
        }
    }
}

async fn record(manager: &Manager, by: &Authorized<OwnWork>, command: Command) {
    if let Err(reason) = manager.propose_if_due(by, command).await {
        tracing::debug!(why = reason, "cannot record the progress of rollouts");
        sleep(RESTART_INTERVAL).await;
    }
}

fn due_services(state: &State, schedule: &mut Schedule) -> Vec<ServiceId> {
    let now = Instant::now();
    schedule.retain(|id, next| {
        state.rollouts().get(id).is_some_and(|rollout| {
            rollout.change.revision == next.change && !rollout.progress.is_dormant
        })
    });
    for (id, rollout) in state.rollouts().iter().filter(|(_, rollout)| !rollout.progress.is_dormant)
    {
        schedule.entry(*id).or_insert_with(|| {
            let is_restarting =
                state.services().get(id).is_some_and(|service| service.spec.on_rotate().is_some());
            // The first poll of a large service must not slow down the delivery of its change.
            let delay = if is_restarting {
                Duration::ZERO
            } else {
                WATCH_INTERVAL.mul_f64(load_factor(state, *id))
            };
            NextPoll { change: rollout.change.revision, at: now + delay, is_restarting }
        });
    }
    let mut due: Vec<_> = schedule.iter().filter(|(_, next)| next.at <= now).collect();
    due.sort_by_key(|(_, next)| (!next.is_restarting, next.at));
    due.into_iter().take(SERVICES_PER_POLL).map(|(id, _)| *id).collect()
}

fn load_factor(state: &State, service: ServiceId) -> f64 {
    state.tasks_of_service(service).running().count() as f64 / TASKS_PER_INTERVAL
}

/// Assesses a rollout, replaces the pods that are due, and says what follows.
/// `None` if a command has changed the rollout meanwhile.
async fn advance(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    observed: &ObservedRollout,
    pods: &mut PodRestarts,
) -> Option<PollOutcome> {
    let ObservedRollout { rollout, observation, .. } = observed;
    let (assessment, is_paced, load_factor) = manager.view(by, |state| {
        let service = state.services().get(&rollout.service)?;
        if state.rollouts().get(&service.id)?.index != rollout.index {
            return None;
        }
        let assessment = assess(state, service, rollout, observation);
        Some((assessment, service.spec.on_rotate().is_some(), load_factor(state, service.id)))
    })?;
    let Assessment { mut progress, phase, fallback, is_finished, .. } = assessment;
    if let (None, Some(failure)) = (&rollout.progress.failure, &progress.failure) {
        let replica = &failure.finding.replica.name;
        tracing::warn!(service = %rollout.service, replica, "a replica has failed with a new version");
    }
    if let Some(update) = fallback {
        return Some(PollOutcome::Decide(update));
    }
    if progress.pause.is_none() {
        pods.execute(manager, by, observed, &mut progress).await;
    }
    if is_finished || progress != rollout.progress {
        let update = RolloutUpdate {
            service: rollout.service,
            expected: rollout.index,
            progress: if is_finished { None } else { Some(progress) },
        };
        return Some(PollOutcome::Record(update.into()));
    }

    let is_idle = observation.now.since(progress.active_at) > WATCH_PERIOD;
    let is_restarting =
        is_paced && !is_idle && matches!(phase, Phase::Waiting(_) | Phase::Unanswered(_));
    let is_delivering = matches!(phase, Phase::Unanswered(_))
        && observation.now.since(rollout.change.at) < RESTART_INTERVAL;
    let interval = if is_restarting && is_delivering {
        DELIVERY_INTERVAL
    } else if is_restarting {
        RESTART_INTERVAL
    } else if is_idle {
        IDLE_INTERVAL
    } else {
        WATCH_INTERVAL
    };
    let at = Instant::now() + interval.mul_f64(1.0 + load_factor);
    Some(PollOutcome::Wait(NextPoll { change: rollout.change.revision, at, is_restarting }))
}
