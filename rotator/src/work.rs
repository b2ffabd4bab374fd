//! The rotator's main loop, which applies the [rules](crate::rules) to all secrets concurrently.

pub(crate) mod copies;
mod logins;
mod parties;
mod pass;
mod proof;

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use keyhole_domain::SecretName;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub use self::copies::own_presence;
pub use self::parties::{ManagerError, Managers, Sources};
use self::pass::SecretWorker;
use crate::config::Section;

/// How often the managers are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two heartbeats to the managers.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Rotates these secrets until the future is dropped.
pub async fn run<M: Managers, S: Sources>(
    managers: Arc<M>,
    sources: Arc<S>,
    sections: BTreeMap<SecretName, Section>,
) {
    let presences = sections.values().map(|section| copies::stay_present(&*sources, section));
    join(join_all(presences), rotate(managers, sources.clone(), sections.clone())).await;
}

async fn rotate<M: Managers, S: Sources>(
    managers: Arc<M>,
    sources: Arc<S>,
    sections: BTreeMap<SecretName, Section>,
) {
    let mut idle: Vec<_> = sections
        .into_iter()
        .map(|(name, section)| SecretWorker::new(managers.clone(), sources.clone(), name, section))
        .collect();
    let mut passes = JoinSet::new();
    let mut last_error = None;
    loop {
        match managers.list().await {
            Ok(rotations) => {
                last_error = None;
                for mut worker in std::mem::take(&mut idle) {
                    let info = rotations
                        .iter()
                        .find(|rotation| rotation.name == worker.name().as_str())
                        .cloned();
                    worker.reset_backoff_on_new_request(info.as_ref());
                    if worker.is_pass_due() {
                        passes.spawn(async move { (worker.run_pass(info).await, worker) });
                    } else {
                        idle.push(worker);
                    }
                }
            }
            Err(error) => {
                let message = error.to_string();
                if last_error.as_ref() != Some(&message) {
                    tracing::warn!(
                        why = message,
                        "cannot get the rotations from the managers; retrying every second"
                    );
                    last_error = Some(message);
                }
            }
        }

        let tick = sleep(POLL_INTERVAL);
        tokio::pin!(tick);
        loop {
            tokio::select! {
                Some(done) = passes.join_next(), if !passes.is_empty() => {
                    let (has_changed, worker) = done.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                    idle.push(worker);
                    // One change often makes the next one due.
                    if has_changed {
                        break;
                    }
                }
                () = &mut tick => break,
            }
        }
    }
}
