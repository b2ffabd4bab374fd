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
            if self.has_to_be_proven(replica, are_restarts_due, progress) {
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

    fn has_to_be_proven(
        self,
        replica: &Replica,
        are_restarts_due: bool,
        progress: &RolloutProgress,
    ) -> bool {
        let is_ordered = || progress.steps.iter().any(|step| step.replica == replica.id);
        match self.health(replica) {
            Health::Healthy if !self.has_change(replica) => false,
            // New replicas may start continuously, and must not block the rollout. But a server that starts
            // soon may be the next round of a crash loop.
            Health::Healthy if self.is_restartable(&replica.id) => {
                replica.started_at.since(progress.active_at) <= GRACE_PERIOD
            }
            Health::Healthy => replica.started_at <= progress.active_at,
            _ if replica.id.platform == Platform::Job => false,
            _ if self.has_change(replica) => true,
            // The change may be its cure.
            Health::Unhealthy => false,
            // A unit has no health while it stops. Its step waits for that.
            Health::Unknown if is_ordered() => false,
            // It may not serve, so no other replica can be spared.
            Health::Starting | Health::Unknown => are_restarts_due,
        }
    }

    fn still_lost(self, lost: &ReplicaRef, progress: &RolloutProgress) -> Event {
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
            .outdated()
            .find(|replica| replica.refusal.is_some() && replica.id.platform != Platform::Job)?;
        Some(finding(&replica.id, FindingKind::Refused, replica.refusal.clone()))
    }

    /// Whether an obstacle has lasted so long that somebody should know.
    pub(super) fn is_late(self, obstacle: &Finding, progress: &RolloutProgress) -> bool {
        if obstacle.kind == FindingKind::Monitored || progress.is_dormant {
            return false;
        }
        let mut since = progress.active_at;
        let mut limit = PROGRESS_TIMEOUT.saturating_add(self.monitor);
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
