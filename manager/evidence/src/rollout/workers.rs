//! Recognises a crash loop below a main process that lives, as in a pre-fork server.
//!
//! Invariant: a program that was failing before the change is no evidence against the change.

use keyhole_domain::Timestamp;
use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef};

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

    /// Failures that began by this time are routine. Those of one bad value must not excuse the next one.
    fn routine_until(self) -> Timestamp {
        let rollout = self.rollout;
        let failure = rollout.progress.failure.as_ref();
        let first_suspect = rollout.earlier.iter().find(|change| {
            rollout.change.at.since(change.at) < RECOVERY_PERIOD
                || failure.is_some_and(|failure| failure.since <= change.revision.index)
        });
        first_suspect.unwrap_or(&rollout.change).at.max(rollout.progress.judged_until)
    }
}
