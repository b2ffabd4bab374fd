//! Finds what holds a rollout up besides its steps, and decides when waiting makes it late.
//!
//! Invariant: being late is never stored, so it ends together with its cause.

use std::time::Duration;

use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef, RolloutProgress};

use super::step::Event;
use super::{GRACE_PERIOD, Health, Judge, PROGRESS_TIMEOUT, Replica, finding};

/// A new pod has its volume within this time, unless it finds no machine.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);

impl<'a> Judge<'a> {
    /// The replicas that are down or not proven, although they may have no step.
    pub(super) fn other_obstacles(self, progress: &RolloutProgress) -> Vec<Event> {
        let mut events = Vec::new();
        if let Some(replica) = self.outage() {
            events.push(self.health_event(replica));
        }
        if let Some(failure) = &progress.failure {
            for (lost, occupant) in failure.lost.iter().zip(self.occupants_of_lost(failure)) {
                events.push(match occupant.replica() {
                    Some(replica) => self.health_event(replica),
                    None => self.still_lost(lost, progress),
                });
            }
        }

        let are_restarts_due = self.service.spec.restarts() && self.pending().next().is_some();
        for replica in &self.observed.replicas {
            let is_awaited = if self.has_change(replica) {
                self.is_awaited_with_change(replica, progress)
            } else {
                are_restarts_due && self.may_be_out_of_service(replica, progress)
            };
            if is_awaited {
                events.push(self.health_event(replica));
            }
        }
        // Each restart waits for a pod that somebody else has deleted or added. It does not wait long, or
        // an autoscaler in a full cluster would block all rotations.
        let may_pod_come = self.observed.now.since(progress.active_at) < SCHEDULING_TIMEOUT;
        if are_restarts_due
            && may_pod_come
            && let Some((pod, text)) = self.observed.shortage()
        {
            events.push(Event::Waiting(finding(&pod.id, FindingKind::Monitored, Some(text))));
        }
        events.retain(|event| *event != Event::Healthy);
        events
    }

    /// Whether the rollout waits for a replica to prove the change.
    fn is_awaited_with_change(self, replica: &Replica, progress: &RolloutProgress) -> bool {
        if self.effective_health(replica) != Health::Healthy {
            return replica.id.platform != Platform::Job;
        }
        // New replicas may start continuously, so only the present ones count. But a server that starts
        // just afterwards may be the next round of a crash loop.
        let margin = if self.is_restartable(&replica.id) { GRACE_PERIOD } else { Duration::ZERO };
        replica.started_at.since(progress.active_at) <= margin
    }

    /// Whether a replica without the change may not be serving, so that no other can be spared. One that
    /// is known to be unhealthy is not awaited, because the change may be its cure.
    fn may_be_out_of_service(self, replica: &Replica, progress: &RolloutProgress) -> bool {
        match self.effective_health(replica) {
            _ if replica.id.platform == Platform::Job => false,
            Health::Starting => true,
            // A unit also has no health while its step stops it.
            Health::Unknown => progress.steps.iter().all(|step| step.replica != replica.id),
            Health::Healthy | Health::Unhealthy => false,
        }
    }

    fn still_lost(self, lost: &ReplicaRef, progress: &RolloutProgress) -> Event {
        // Without `--on-rotate`, the only steps are those that start a crashed canary.
        let would_keyhole_start =
            self.service.spec.on_rotate().is_some() || !progress.steps.is_empty();
        let is_down = self.observed.last_exit(lost).is_some_and(|exit| exit.can_start);
        let advice = finding(lost, FindingKind::Missing, Some("start it yourself".to_owned()));
        if is_down && !would_keyhole_start {
            Event::Broken(advice)
        } else if self.is_restartable(lost) {
            Event::Waiting(finding(lost, FindingKind::Missing, None))
        } else {
            Event::Waiting(advice)
        }
    }

    /// A server that keeps an old version, because its node cannot notify it.
    pub(super) fn refused_notification(self) -> Option<Finding> {
        let replica = self
            .needing_update()
            .find(|replica| replica.refusal.is_some() && replica.id.platform != Platform::Job)?;
        Some(finding(&replica.id, FindingKind::Refused, replica.refusal.clone()))
    }

    /// Whether an obstacle has lasted so long that somebody should know.
    pub(super) fn is_late(self, obstacle: &Finding, progress: &RolloutProgress) -> bool {
        if obstacle.kind == FindingKind::Monitored || progress.is_dormant {
            return false;
        }
        let mut since = progress.active_at;
        let mut limit = self.late_after();
        if let Some(replica) = self.observed.running_in(&obstacle.replica) {
            since = since.max(replica.started_at);
            // It is going to fail instead, unless its health keeps changing.
            if self.is_unhealthy_with_change(replica) {
                limit = limit.saturating_add(PROGRESS_TIMEOUT);
            }
        }
        self.observed.now.since(since) > limit
    }
}
