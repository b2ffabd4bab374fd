//! Asks Kubernetes to replace the pods of a batch.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::TaskId;
use keyhole_rollout::Replacement;
use keyhole_state::{Platform, RolloutProgress};
use tokio::time::Instant;

use crate::authz::{Authorized, OwnWork};
use crate::kubernetes::ApiError;
use crate::manager::Manager;
use crate::rollouts::{ObservedRollout, sanitize};

/// Without `Retry-After`, `kubectl drain` waits this long, too.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(5);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// A person may undo a roll once or twice. A controller would do so forever.
const MAX_ROLLS: u32 = 3;
const HELD_BACK: &str = "its init container mounts the secrets, but a new pod would get another \
     template; undo the change to that template, or delete the pod to deploy it";
const REVERTED: &str = "something keeps reverting the annotation keyhole/rollout in its Deployment; \
     delete the pod";

#[derive(Debug, Default)]
pub(super) struct PodRestarts {
    /// When each refused request may be repeated.
    retry_at: BTreeMap<TaskId, Instant>,
    /// How often each pod's Deployment has rolled for the change with this log index.
    rolls: BTreeMap<(TaskId, u64), u32>,
}

impl PodRestarts {
    /// Replaces the pods of the batch that still run, and records each refusal.
    pub(super) async fn execute(
        &mut self,
        manager: &Manager,
        by: &Authorized<OwnWork>,
        observed: &ObservedRollout,
        progress: &mut RolloutProgress,
    ) {
        let Some(api) = &manager.kubernetes else { return };
        let ObservedRollout { rollout, observation, .. } = observed;
        self.retry_at.retain(|_, at| *at > Instant::now());
        manager.view(by, |state| {
            self.rolls.retain(|(task, _), _| {
                state.running_or_ended_task(task).is_some_and(|task| task.end.is_none())
            });
        });
        let is_one_by_one = progress.steps.len() == 1 && !rollout.change.is_urgent();
        for step in &mut progress.steps {
            let task = step.replica.task;
            // A replica counts as a pod only while Kubernetes answers.
            let mut pods =
                observation.replicas.iter().filter(|replica| replica.id.platform == Platform::Pod);
            if step.replica.platform == Platform::Pod
                && !self.retry_at.contains_key(&task)
                && !observation.is_rolling(step)
                && rollout.ordered_runs().any(|ordered| *ordered == step.replica)
                && let Some(current) = pods.find(|replica| replica.id.task == task)
                && let Some(pod) =
                    manager.view(by, |state| state.running_or_ended_task(&task)?.pod.clone())
            {
                let is_held_back = observation.is_held_back(&current.id);
                if (is_one_by_one || is_held_back) && observation.is_last_serving(&step.replica) {
                    step.refusal = Some("no other pod of its workload is ready".to_owned());
                    continue;
                }
                if is_held_back {
                    step.refusal = Some(HELD_BACK.to_owned());
                    continue;
                }
                let outcome = match observation.owner(&step.replica) {
                    Some((id, owner)) if owner.replacement == Replacement::Roll => {
                        let rolls = self.rolls.entry((task, step.change)).or_default();
                        if *rolls == MAX_ROLLS {
                            step.refusal = Some(REVERTED.to_owned());
                            continue;
                        }
                        api.roll(id, step.change).await.inspect(|()| *rolls += 1)
                    }
                    _ => api.evict(&pod).await,
                };
                match &outcome {
                    Ok(()) => {
                        tracing::info!(%pod, %task, "replacing a pod for a new version");
                        // The wait for a budget does not make the successor late.
                        if step.refusal.is_some() {
                            progress.active_at = observation.now;
                        }
                    }
                    Err(error) => {
                        self.retry_at.insert(task, Instant::now() + retry_delay(error));
                    }
                }
                step.refusal = outcome.err().map(|error| sanitize(&error.to_string()));
            }
        }
    }
}

fn retry_delay(error: &ApiError) -> Duration {
    match error {
        ApiError::Refused { retry_after: Some(delay), .. } => {
            (*delay).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
        }
        _ => DEFAULT_RETRY_DELAY,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_delay_counts_within_limits() {
        for (given, seconds) in [(None, 5), (Some(0), 1), (Some(10), 10), (Some(u64::MAX), 300)] {
            let error = ApiError::Refused {
                status: hyper::StatusCode::TOO_MANY_REQUESTS,
                message: String::new(),
                retry_after: given.map(Duration::from_secs),
            };
            assert_eq!(retry_delay(&error).as_secs(), seconds);
        }
    }
}
