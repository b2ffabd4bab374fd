//! Keeps a section's secrets in sync with its external store.

use std::time::{Duration, SystemTime};

use keyhole_proto::v1;
use tokio::sync::watch;

use super::run::{RunPurpose, StoreManagers, StoreRun};
use crate::config::StoreSection;
use crate::source::SourcePaths;

/// The delay after the first failure, unless `every` is shorter.
const FIRST_FAILURE_DELAY: Duration = Duration::from_secs(10);
const MAX_FAILURE_DELAY: Duration = Duration::from_secs(10 * 60);
/// The delay after losing a race with another rotator.
const LOST_RACE_DELAY: Duration = Duration::from_secs(1);

/// Exponential backoff after consecutive `failures`.
fn failure_delay(every: Duration, failures: u32) -> Duration {
    let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
    every.min(FIRST_FAILURE_DELAY).saturating_mul(factor).min(MAX_FAILURE_DELAY)
}

fn unix_nanos_after(time: Duration) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.saturating_add(time).as_nanos()).unwrap_or(u64::MAX)
}

/// Syncs until the future is dropped, and publishes the status to `report`.
pub async fn sync_loop(
    managers: &impl StoreManagers,
    sources: &SourcePaths,
    section: &StoreSection,
    report: &watch::Sender<v1::SectionReport>,
) {
    let name = section.name.to_string();
    let mut run = StoreRun::default();
    let mut failures = 0;
    let mut warned = Vec::new();
    loop {
        let result = run.step(managers, sources, section, RunPurpose::Sync).await;
        for changed in run.changed.drain(..) {
            log_change(&name, &changed);
        }

        let mut status = report.borrow().clone();
        let delay = match result {
            Err(reason) => {
                failures += 1;
                status.problem = reason;
                status.templates.clear();
                let delay = failure_delay(section.every, failures);
                // The cursor itself may be what fails.
                if delay == MAX_FAILURE_DELAY {
                    run = StoreRun::default();
                }
                delay
            }
            Ok(()) if !run.walk.is_done && run.walk.idle_pages > 0 => {
                status.problem =
                    "the external store is rate-limiting requests, and returned no items"
                        .to_owned();
                run.walk.wait.max(failure_delay(section.every, run.walk.idle_pages))
            }
            Ok(()) if !run.walk.is_done => {
                failures = 0;
                run.walk.wait
            }
            Ok(()) if run.lost_race => {
                run = StoreRun::default();
                LOST_RACE_DELAY
            }
            Ok(()) => {
                failures = 0;
                record_finished_run(&mut status, &run);
                let warnings = std::mem::take(&mut run).walk.warnings;
                for warning in &warnings {
                    if !warned.contains(warning) {
                        tracing::warn!(section = name, "{warning}");
                    }
                }
                warned = warnings;
                section.every
            }
        };

        if !status.problem.is_empty() && status.problem != report.borrow().problem {
            tracing::warn!(section = name, "{}", status.problem);
        }
        status.next_at = unix_nanos_after(delay);
        report.send_replace(status);
        tokio::time::sleep(delay).await;
    }
}

fn record_finished_run(status: &mut v1::SectionReport, run: &StoreRun) {
    status.problem = run.problem_summary();
    status.warnings = run.walk.store_warnings.iter().cloned().collect();
    status.templates = run.blocking_templates.iter().cloned().collect();
    if status.problem.is_empty() {
        status.last_success = unix_nanos_after(Duration::ZERO);
    }
}

fn log_change(section: &str, changed: &v1::SecretChanged) {
    tracing::info!(
        secret = changed.name,
        version = changed.version,
        "synced from the external store"
    );
    for warning in &changed.warnings {
        tracing::warn!(section, "{warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_ten_minutes() {
        let pauses = |every, all: [u32; 4]| {
            all.map(|failures| failure_delay(Duration::from_secs(every), failures).as_secs())
        };
        assert_eq!(pauses(3600, [1, 2, 7, u32::MAX]), [10, 20, 600, 600]);
        assert_eq!(pauses(1, [1, 2, 3, 11]), [1, 2, 4, 600]);
    }
}
