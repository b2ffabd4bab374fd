//! Judges one running replica, whether it has a step, is a canary, or has got the change by itself.

use std::time::Duration;

use keyhole_state::{Finding, FindingKind};

use super::step::Event;
use super::{GRACE_PERIOD, Health, Judge, PROGRESS_TIMEOUT, RECOVERY_PERIOD, Replica, finding};

impl<'a> Judge<'a> {
    pub(super) fn has_change(self, replica: &Replica) -> bool {
        replica.receipt.includes(&self.rollout.change) && !self.needs_update(replica)
    }

    /// `replica.health` is what the platform reports. This also counts a crash loop of workers and a start
    /// that takes too long as unhealthy.
    pub(super) fn effective_health(self, replica: &Replica) -> Health {
        // After a reboot, a pod has been unready for longer than it has been starting.
        let since = replica.health_since.max(replica.started_at);
        match replica.health {
            Health::Starting if replica.observed_at.since(since) > PROGRESS_TIMEOUT => {
                Health::Unhealthy
            }
            _ if self.crash_loop(replica).is_some() => Health::Unhealthy,
            health => health,
        }
    }

    /// `Running`, `Healthy` or `Broken`.
    pub(super) fn health_event(self, replica: &Replica) -> Event {
        match self.unproven(replica) {
            None => Event::Healthy,
            Some(finding)
                if self.is_unhealthy_with_change(replica)
                    && replica.unchanged_for() > PROGRESS_TIMEOUT =>
            {
                Event::Broken(finding)
            }
            Some(finding) => Event::Running(finding),
        }
    }

    /// Why the replica has not been healthy with its newest version for the monitor period.
    pub(super) fn unproven(self, replica: &Replica) -> Option<Finding> {
        if replica.health != Health::Healthy {
            return Some(finding(&replica.id, FindingKind::Unhealthy, replica.detail.clone()));
        }
        if let Some(failures) = self.crash_loop(replica) {
            return Some(failures.finding(&replica.id));
        }
        // A server may take half a minute to exit after its workers, as gunicorn does. The node drops
        // these failures as soon as a later worker has done well.
        let mut failures = self.new_worker_failures(replica);
        if failures.any(|failures| replica.observed_at.since(failures.last_at) < RECOVERY_PERIOD) {
            let detail = "one of its processes has failed".to_owned();
            return Some(finding(&replica.id, FindingKind::Monitored, Some(detail)));
        }
        (replica.unchanged_for() < self.monitor)
            .then(|| finding(&replica.id, FindingKind::Monitored, None))
    }

    /// Whether it has read the latest files, and does not pass its checks.
    pub(super) fn is_unhealthy_with_change(self, replica: &Replica) -> bool {
        replica.has_read
            && !self.needs_update(replica)
            && matches!(replica.health, Health::Starting | Health::Unhealthy)
    }

    /// Whether it serves nobody. If it became unhealthy only after receiving a change, its health check
    /// may be reading a bad value that the application does not have.
    pub(super) fn is_down(self, replica: &Replica) -> bool {
        let receipt = replica.receipt;
        let mut received_in_place = self
            .rollout
            .changes()
            .filter(|change| receipt.began_before(change) && receipt.includes(change));
        let may_only_check_fail = received_in_place.any(|change| replica.health_since >= change.at);
        self.effective_health(replica) == Health::Unhealthy && !may_only_check_fail
    }

    /// How long to wait for a read. A slow starter must meet a bad value before the next replica does,
    /// but a program that reads only on demand must not stall the rollout.
    pub(super) fn read_timeout(self, first_read_after: Option<Duration>) -> Duration {
        let twice = first_read_after.map_or(PROGRESS_TIMEOUT, |time| time.saturating_mul(2));
        twice.min(PROGRESS_TIMEOUT).max(self.monitor)
    }

    /// The replicas that have been healthy with the change for the monitor period.
    pub(super) fn proven(self) -> impl Iterator<Item = &'a Replica> {
        self.observed
            .replicas
            .iter()
            .filter(move |replica| self.has_change(replica) || self.is_unread_successor(replica))
            .filter(move |replica| self.unproven(replica).is_none())
    }

    /// Whether it has been restarted for the change, and has not read any version since.
    pub(super) fn is_unread_successor(self, replica: &Replica) -> bool {
        let is_restarted = self.service.spec.restarts() && self.is_restartable(&replica.id);
        let has_any_version = replica.has_read || replica.is_outdated;
        is_restarted && !has_any_version && !replica.receipt.began_before(&self.rollout.change)
    }
}

impl Replica {
    pub(super) fn stays_unknown(&self) -> bool {
        self.health == Health::Unknown && self.observed_at.since(self.health_since) > GRACE_PERIOD
    }
}
