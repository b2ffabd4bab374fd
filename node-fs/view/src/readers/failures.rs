//! Counts the *workers* that fail soon after a read. A worker is any process below a main process.
//!
//! Two records tell a crash loop from routine. A [`FailureStreak`] says that the workers of one main
//! process fail now. [`WorkerFailures::failing_since`] says whether that is new for the service.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::Timestamp;
use serde::{Deserialize, Serialize};

use super::ProcessId;

/// A process chooses its own name, so it could otherwise cause any number of entries.
const MAX_ENTRIES: usize = 1024;
/// A command that has not failed for this long no longer fails routinely.
const ROUTINE_PERIOD: Duration = Duration::from_secs(48 * 3600);
/// A worker that has run this long shows a recovery, even if the next rotation ends its watch early.
const MIN_SERVING_PERIOD: Duration = Duration::from_secs(2);

/// A worker at the time of its read.
#[derive(Debug, Clone)]
pub struct WorkerRead {
    pub service: String,
    pub program: String,
    pub main: ProcessId,
    /// The revision at which its task last received a version.
    pub revision: (u64, u64),
    pub at: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerOutcome {
    /// With the status as from wait(2).
    Failed(i32),
    Succeeded,
    /// It still runs at the end of its watch.
    Survived,
}

/// Failures of one program, without a success in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStreak {
    revision: (u64, u64),
    pub count: u32,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    pub status: i32,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct FailingPeriod {
    first_at: Timestamp,
    last_at: Timestamp,
    /// Only workers that are being watched need this, and their watches are not saved either.
    #[serde(skip)]
    last_gap: Gap,
}

/// The time between the last failure with older files, and the first with those of `revision`.
#[derive(Debug, Clone, Copy, Default)]
struct Gap {
    revision: (u64, u64),
    from: Timestamp,
    until: Timestamp,
}

/// The failures on one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct WorkerFailures {
    /// By main process and program.
    streaks: BTreeMap<(ProcessId, String), FailureStreak>,
    /// By service and program.
    periods: BTreeMap<(String, String), FailingPeriod>,
}

impl WorkerFailures {
    /// Returns whether a program has begun or ceased to fail in its service.
    pub fn record(&mut self, read: WorkerRead, outcome: WorkerOutcome, now: Timestamp) -> bool {
        match outcome {
            WorkerOutcome::Failed(status) => self.record_failure(read, status, now),
            WorkerOutcome::Succeeded | WorkerOutcome::Survived => {
                self.record_success(read, outcome, now)
            }
        }
    }

    fn record_failure(&mut self, read: WorkerRead, status: i32, now: Timestamp) -> bool {
        let WorkerRead { service, program, main, revision, .. } = read;
        let new = FailureStreak { revision, count: 0, first_at: now, last_at: now, status };
        let streak = self.streaks.entry((main, program.clone())).or_insert(new);
        if streak.revision < revision {
            *streak = new;
        }
        if streak.revision == revision {
            let count = streak.count.saturating_add(1);
            *streak = FailureStreak { count, first_at: streak.first_at, ..new };
        }

        let in_service = (service, program);
        let has_begun = !self.periods.contains_key(&in_service);
        let new = FailingPeriod { first_at: now, last_at: now, last_gap: Gap::default() };
        let period = self.periods.entry(in_service).or_insert(new);
        if period.last_gap.revision < revision {
            period.last_gap = Gap { revision, from: period.last_at, until: now };
        }
        period.last_at = now;
        evict_oldest(&mut self.streaks, |streak| streak.last_at);
        evict_oldest(&mut self.periods, |period| period.last_at);
        has_begun
    }

    fn record_success(&mut self, read: WorkerRead, outcome: WorkerOutcome, now: Timestamp) -> bool {
        let WorkerRead { service, program, main, revision, at } = read;
        let has_exited = outcome == WorkerOutcome::Succeeded;
        let in_replica = (main, program.clone());
        // An old worker's orderly exit says nothing about the files of its successors.
        let streak = self.streaks.get(&in_replica).filter(|streak| streak.revision <= revision);
        if streak.is_some_and(|streak| has_exited || streak.last_at < at) {
            self.streaks.remove(&in_replica);
        }

        let in_service = (service, program);
        let Some(period) = self.periods.get_mut(&in_service) else { return false };
        let has_served = !has_exited || now.since(at) >= MIN_SERVING_PERIOD;
        if (has_served && period.last_at < at) || now.since(period.last_at) > ROUTINE_PERIOD {
            return self.periods.remove(&in_service).is_some();
        }
        // The next bad value may fail before the watch of this worker ends. That begins a new period.
        let gap = period.last_gap;
        let has_served_in_gap = has_served && revision < gap.revision && gap.from < at;
        if has_served_in_gap {
            period.first_at = gap.until;
        }
        has_served_in_gap
    }

    /// The programs that fail below a main process, with what its task received at `revision`.
    pub fn streaks(
        &self,
        main: ProcessId,
        revision: (u64, u64),
    ) -> impl Iterator<Item = (&str, FailureStreak)> {
        self.streaks
            .range((main, String::new())..)
            .take_while(move |((process, _), _)| *process == main)
            .filter(move |(_, streak)| streak.revision == revision)
            .map(|((_, program), streak)| (program.as_str(), *streak))
    }

    /// Since when each program of a service has been failing, even if only now and then.
    pub fn failing_since(&self, service: &str) -> impl Iterator<Item = (&str, Timestamp)> {
        self.periods
            .range((service.to_owned(), String::new())..)
            .take_while(move |((name, _), _)| name == service)
            .map(|((_, program), period)| (program.as_str(), period.first_at))
    }
}

fn evict_oldest<K: Ord, V>(entries: &mut BTreeMap<K, V>, last_at: fn(&V) -> Timestamp) {
    if entries.len() > MAX_ENTRIES {
        let oldest = entries.values().map(last_at).min();
        entries.retain(|_, entry| Some(last_at(entry)) != oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::WorkerOutcome::{Failed, Succeeded, Survived};
    use super::*;

    const MAIN: ProcessId = ProcessId { pid: 7, start: 1 };

    fn read(index: u64, second: u64) -> WorkerRead {
        WorkerRead {
            service: "web".into(),
            program: "app".into(),
            main: MAIN,
            revision: (1, index),
            at: Timestamp::from_secs(second),
        }
    }

    /// Each worker has a revision, the second of its read, and its outcome. Returns the streak at
    /// revision 2, and the second since which the program has been failing.
    fn after(workers: &[(u64, u64, WorkerOutcome)]) -> (u32, Option<u64>) {
        let mut failures = WorkerFailures::default();
        for &(index, second, outcome) in workers {
            failures.record(read(index, second), outcome, Timestamp::from_secs(second));
        }
        let count = failures.streaks(MAIN, (1, 2)).map(|(_, streak)| streak.count).sum();
        (count, failures.failing_since("web").next().map(|(_, at)| at.as_secs()))
    }

    #[test]
    fn a_streak_belongs_to_one_revision_and_ends_with_a_success() {
        let failed = Failed(256);
        assert_eq!(after(&[(1, 1, failed)]), (0, Some(1)));
        assert_eq!(after(&[(1, 1, failed), (2, 2, failed), (1, 3, failed)]), (1, Some(1)));
        assert_eq!(after(&[(2, 1, failed), (2, 2, failed)]), (2, Some(1)));
        assert_eq!(after(&[(2, 1, failed), (2, 2, Succeeded), (2, 3, failed)]), (1, Some(1)));
    }

    #[test]
    fn a_worker_that_the_next_rotation_replaces_also_shows_a_recovery() {
        let mut failures = WorkerFailures::default();
        failures.record(read(1, 1), Failed(256), Timestamp::from_secs(1));
        failures.record(read(2, 2), Succeeded, Timestamp::from_secs(5));
        assert_eq!(failures.failing_since("web").next(), None);
    }

    #[test]
    fn a_recovery_also_counts_if_the_next_version_fails_before_it_is_known() {
        let failed = Failed(256);
        assert_eq!(after(&[(0, 1, failed), (2, 9, failed), (1, 3, Survived)]), (1, Some(9)));
        assert_eq!(after(&[(1, 4, failed), (2, 9, failed), (1, 3, Survived)]), (1, Some(4)));
        assert_eq!(after(&[(2, 9, failed), (1, 3, Succeeded)]), (1, Some(9)));
    }

    #[test]
    fn a_program_has_recovered_when_a_later_worker_survives() {
        let failed = Failed(256);
        assert_eq!(after(&[(2, 5, failed), (2, 4, Survived)]), (1, Some(5)));
        assert_eq!(after(&[(2, 5, failed), (2, 6, Survived)]), (0, None));
        assert_eq!(after(&[(2, 5, failed), (2, 1_000_000, Succeeded)]), (0, None));
    }
}
