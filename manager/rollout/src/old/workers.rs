//! Recognises a crash loop below a main process that lives, as in a pre-fork server.
//!
//! Invariant: a program that was failing before the change is no evidence against the change.

use keyhole_domain::Timestamp;
use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef, Rollout};

use super::blame::REPEATED_EXITS;
use super::{Health, Judge, RECOVERY_PERIOD, Replica, WATCH_PERIOD, WorkerFailures, finding};

impl WorkerFailures {
    pub(super) fn finding(&self, replica: &ReplicaRef) -> Finding {
        let detail = format!("its {} processes, with {}", self.program, self.status);
        finding(replica, FindingKind::KeepsExiting, Some(detail))
    }
}

impl Judge<'_> {
    pub(super) fn crash_loop(self, replica: &Replica) -> Option<&WorkerFailures> {
        self.new_worker_failures(replica).find(|failures| failures.count as usize >= REPEATED_EXITS)
    }

    /// The failures that began with a change. A replica that is starting may be waiting for something.
    pub(super) fn new_worker_failures(
        self,
        replica: &Replica,
    ) -> impl Iterator<Item = &WorkerFailures> {
        let is_server = replica.health == Health::Healthy && replica.id.platform != Platform::Job;
        let is_under_watch = !self.rollout.is_idle()
            && self.is_watched(replica.started_at)
            && self.received_changes(replica.id.task, replica.receipt).next().is_some();
        let candidates =
            if is_server && is_under_watch { &replica.worker_failures[..] } else { &[] };
        candidates
            .iter()
            .filter(|failures| failures.first_at.since(replica.receipt.at) <= WATCH_PERIOD)
            .filter(move |failures| {
                let since = self.observed.failing_since.get(&failures.program);
                since.is_some_and(|since| *since > self.routine_until())
            })
    }

    /// A program whose failures began by this time fails routinely, as a script's `grep` does.
    ///
    /// That is usually the time of the latest change. But if workers began to fail with version 2, and go on
    /// failing with version 3, that is no routine. So the limit is the oldest change that may be bad.
    fn routine_until(self) -> Timestamp {
        let Rollout { change: latest, earlier, progress, .. } = self.rollout;
        let oldest_suspect = earlier.iter().find(|change| {
            let has_failed = progress
                .failure
                .as_ref()
                .is_some_and(|failure| failure.since <= change.revision.index);
            let was_replaced_before_its_verdict = latest.at.since(change.at) < RECOVERY_PERIOD;
            has_failed || was_replaced_before_its_verdict
        });
        // Failures that an operator has dismissed are routine, too.
        oldest_suspect.unwrap_or(latest).at.max(progress.judged_until)
    }
}
