//! One record for each running replica, whether it has a step, is a canary, or has got the change by itself.

use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_state::{ChangeKind, FindingKind, Platform, ReplicaRef, Rollout, RolloutChange, Step};

use super::order::order;
use super::poll::Poll;
use super::workers;
use crate::observation::{Health, Replica};
use crate::status::{Status, finding};

/// A step that has waited for this long, and for the monitor period, is late.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// A replica that has been starting for this long is unhealthy.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// A replica that has read the change, and has not passed its checks for this long, is broken.
pub(crate) const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(300);
/// A platform often has no verdict for a moment, as while a unit reloads.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Whether a replica serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Healthy,
    /// It has not been healthy yet, but may serve already.
    Starting,
    /// Its platform does not say.
    Unknown,
    /// It turned unhealthy after it had received a change while running. It may still serve, because its
    /// health check may be reading a bad value that the application does not have.
    Unhealthy,
    /// It is unhealthy in any other way, so it serves nobody.
    Down,
}

#[derive(Debug, Clone)]
pub(crate) struct ReplicaFacts {
    pub(super) report: Replica,
    pub(crate) id: ReplicaRef,
    pub(crate) started_at: Timestamp,
    pub(crate) is_job: bool,
    pub(crate) is_restartable: bool,
    pub(crate) is_canary: bool,
    /// Whether the recorded failure began in its slot.
    pub(crate) has_failed: bool,
    /// Whether a failure is recorded, and it turned unhealthy after it had last received files while running.
    pub(crate) is_hurt: bool,

    /// Whether its files have the latest change, and it has been notified of them or has read them.
    pub(crate) has_received: bool,
    pub(crate) received_at: Timestamp,
    pub(crate) has_read: bool,
    /// Whether it holds an old version.
    pub(crate) is_outdated: bool,
    /// Whether it has been restarted for the change, and reads only on demand.
    pub(crate) is_unread_successor: bool,
    /// Whether it needs its service's `--on-rotate`.
    pub(crate) needs_update: bool,
    /// Whether Keyhole could restart or notify it, which `order` would do.
    pub(crate) can_update: bool,
    pub(crate) order: Step,
    /// Why its node would not notify it.
    pub(crate) refusal: Option<String>,

    pub(crate) condition: Condition,
    /// The platform's explanation, unless it is healthy.
    pub(crate) detail: Option<String>,
    /// Whether its condition rests on a health check or a probe.
    pub(crate) is_checked: bool,
    /// Whether its condition has been unknown for more than a moment.
    pub(crate) stays_unknown: bool,
    /// Whether it has read the latest files, and does not pass its checks.
    pub(crate) is_unhealthy_with_change: bool,
    /// How long it has had both its present health and its newest version.
    pub(crate) unchanged_for: Duration,

    /// How it fares with the files that it has.
    pub(crate) status: Status,
    /// Whether its status is `Passed` with the latest change, which it need not have read.
    pub(crate) has_passed: bool,
    /// Whether it is a witness: its status is `Passed`, and it has read the change.
    pub(crate) has_proven: bool,
}

/// The running replicas of a service.
pub(crate) struct Replicas {
    pub(crate) all: Vec<ReplicaFacts>,
    /// How long a replica must stay healthy.
    pub(crate) monitor: Duration,
    /// Whether a replica may have yet to be signalled or reloaded.
    pub(crate) are_notifications_due: bool,
}

impl Replicas {
    /// A canary or an attempt may need a longer monitor period than the service has.
    pub(super) fn gather(poll: Poll<'_>, min_monitor: Duration) -> Self {
        let spec = &poll.service.spec;
        let reports = &poll.observed.replicas;
        let is_any_pending =
            reports.iter().any(|report| needs_update(poll, report) && can_update(poll, report));
        let are_notifications_due = spec.on_rotate().is_some()
            && !poll.restarts()
            && (is_any_pending || poll.unreported_tasks() > 0);
        let monitor =
            spec.update.monitor(poll.restarts() || are_notifications_due).max(min_monitor);
        let is_restarting =
            poll.restarts() && (is_any_pending || !poll.rollout.progress.steps.is_empty());
        let all = reports.iter().map(|report| describe(poll, report, monitor, is_restarting));
        Self { all: all.collect(), monitor, are_notifications_due }
    }

    /// All but the jobs.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &ReplicaFacts> {
        self.all.iter().filter(|replica| !replica.is_job)
    }

    pub(crate) fn pending(&self) -> impl Iterator<Item = &ReplicaFacts> {
        self.all.iter().filter(|replica| replica.is_pending())
    }

    pub(crate) fn is_any_pending(&self) -> bool {
        self.pending().next().is_some()
    }

    pub(crate) fn in_slot(&self, slot: &ReplicaRef) -> Option<&ReplicaFacts> {
        self.all.iter().find(|replica| replica.id.is_same_slot(slot))
    }

    /// A step that waits longer than this is late.
    pub(crate) fn late_after(&self) -> Duration {
        PROGRESS_TIMEOUT.saturating_add(self.monitor)
    }

    /// How long to wait for a read. A slow starter must meet a bad value before the next replica does,
    /// but a program that reads only on demand must not stall the rollout.
    pub(super) fn read_timeout(&self, first_read_after: Option<Duration>) -> Duration {
        let twice = first_read_after.map_or(MAX_READ_TIMEOUT, |time| time.saturating_mul(2));
        twice.min(MAX_READ_TIMEOUT).max(self.monitor)
    }
}

impl ReplicaFacts {
    /// Whether the rollout still has to restart or notify it.
    pub(crate) fn is_pending(&self) -> bool {
        self.needs_update && self.can_update
    }

    pub(crate) fn has_change(&self) -> bool {
        self.has_received && !self.needs_update
    }

    pub(crate) fn is_unhealthy(&self) -> bool {
        matches!(self.condition, Condition::Unhealthy | Condition::Down)
    }

    /// How long a healthy replica took to become so. It is too long if no poll has watched its start.
    pub(crate) fn start_time(&self) -> Option<Duration> {
        (self.condition == Condition::Healthy)
            .then(|| self.report.health_since.since(self.started_at))
    }

    pub(crate) fn comes_from_attempt(&self, rollout: &Rollout) -> bool {
        comes_from_attempt(rollout, &self.report)
    }

    /// Whether it began before this change, and has not received it since.
    pub(crate) fn has_missed(&self, change: &RolloutChange) -> bool {
        self.report.receipt.began_before(change) && !self.report.receipt.includes(change)
    }
}

fn describe(
    poll: Poll<'_>,
    report: &Replica,
    monitor: Duration,
    is_restarting: bool,
) -> ReplicaFacts {
    let Replica { id, health, receipt, has_read, is_outdated, .. } = report;
    let latest = &poll.rollout.change;
    let needs_update = needs_update(poll, report);
    let status = status(poll, report, monitor);
    let is_well = status == Status::Passed;

    let has_change = receipt.includes(latest) && !needs_update;
    let is_unread_successor = poll.restarts()
        && poll.is_restartable(id)
        && !(*has_read || *is_outdated || receipt.began_before(latest));
    ReplicaFacts {
        report: report.clone(),
        id: id.clone(),
        started_at: report.started_at,
        is_job: id.platform == Platform::Job,
        is_restartable: poll.is_restartable(id),
        is_canary: poll.is_canary(id.task),
        has_failed: poll.has_failed(id),
        is_hurt: poll.rollout.progress.failure.is_some()
            && matches!(health, Health::Starting | Health::Unhealthy)
            && receipt.first < receipt.revision
            && report.health_since >= receipt.at,
        has_received: receipt.includes(latest),
        received_at: receipt.at,
        has_read: *has_read,
        is_outdated: *is_outdated,
        is_unread_successor,
        needs_update,
        can_update: can_update(poll, report),
        order: order(poll, id, report.first_read_after),
        refusal: report.refusal.clone(),
        condition: condition(poll, report),
        detail: report.detail.clone(),
        is_checked: report.is_checked,
        stays_unknown: *health == Health::Unknown && report.health_age() > UNKNOWN_TIMEOUT,
        is_unhealthy_with_change: is_unhealthy_with_change(poll, report),
        unchanged_for: report.unchanged_for(),
        has_passed: is_well && (has_change || is_unread_successor),
        has_proven: is_well && !needs_update && can_prove(poll, report, is_restarting),
        status,
    }
}

/// Beyond what the platform reports, a crash loop of workers and a start that takes too long are unhealthy.
fn condition(poll: Poll<'_>, replica: &Replica) -> Condition {
    // After a reboot, a pod has been unready for longer than it has been starting.
    let starting_for = replica.observed_at.since(replica.health_since.max(replica.started_at));
    let mut taken = poll.rollout.changes().filter(|change| replica.receipt.came_in_place(change));
    let follows_change = taken.any(|change| replica.health_since >= change.at);
    match replica.health {
        Health::Healthy if workers::crash_loop(poll, replica).is_none() => Condition::Healthy,
        Health::Starting if starting_for <= START_TIMEOUT => Condition::Starting,
        Health::Unknown => Condition::Unknown,
        _ if follows_change => Condition::Unhealthy,
        _ => Condition::Down,
    }
}

fn status(poll: Poll<'_>, replica: &Replica, monitor: Duration) -> Status {
    let unhealthy = || finding(&replica.id, FindingKind::Unhealthy, replica.detail.as_deref());
    let monitored = |detail| Status::Running(finding(&replica.id, FindingKind::Monitored, detail));
    if is_unhealthy_with_change(poll, replica) && replica.unchanged_for() > UNHEALTHY_TIMEOUT {
        Status::Broken(unhealthy())
    } else if replica.health != Health::Healthy {
        Status::Running(unhealthy())
    } else if let Some((crash_loop, _)) = workers::crash_loop(poll, replica) {
        // It is a fault, too, and breaks the step that way.
        Status::Running(crash_loop)
    } else if workers::has_recent_failure(poll, replica) {
        monitored(Some("one of its processes has failed"))
    } else if replica.unchanged_for() < monitor {
        monitored(None)
    } else {
        Status::Passed
    }
}

fn is_unhealthy_with_change(poll: Poll<'_>, replica: &Replica) -> bool {
    let is_failing = matches!(replica.health, Health::Starting | Health::Unhealthy);
    is_failing && replica.has_read && !needs_update(poll, replica)
}

/// Whether its good health would be evidence for the change. A job may not use what it reads.
fn can_prove(poll: Poll<'_>, replica: &Replica, is_restarting: bool) -> bool {
    // A canary or an attempt has got the same files one change earlier.
    let preview = poll.rollout.earlier.last().filter(|change| change.is_preview());
    let change = preview.unwrap_or(&poll.rollout.change);
    // A recycled worker passes no probe, so it proves nothing while a restart can still tell.
    let lacks_start = is_restarting && replica.receipt.began_before(change);
    replica.id.platform != Platform::Job
        && replica.receipt.includes(change)
        && replica.runs_with_change()
        && !lacks_start
}

fn needs_update(poll: Poll<'_>, replica: &Replica) -> bool {
    if poll.restarts() {
        return replica.is_outdated && !has_outlived_failure(poll, replica);
    }
    // After a retry, the replica of an attempt has the files already. Its step makes the others wait for it.
    let is_untested =
        poll.rollout.change.kind == ChangeKind::Value && comes_from_attempt(poll.rollout, replica);
    // A program that cannot be notified is no problem unless it has an old version.
    is_untested
        || (replica.awaits_notification && (replica.refusal.is_none() || replica.is_outdated))
}

/// Whether the last files that it has received are those of an attempt.
fn comes_from_attempt(rollout: &Rollout, replica: &Replica) -> bool {
    let last = rollout.changes().rfind(|change| replica.receipt.includes(change));
    last.is_some_and(|change| change.kind == ChangeKind::Attempt)
}

fn can_update(poll: Poll<'_>, replica: &Replica) -> bool {
    if poll.restarts() { poll.is_restartable(&replica.id) } else { replica.refusal.is_none() }
}

/// A fallback spares a replica that has read the failed versions while it ran, and has stayed healthy.
fn has_outlived_failure(poll: Poll<'_>, replica: &Replica) -> bool {
    let failed = poll.rollout.changes().rfind(|change| change.gives_current_versions());
    // A unit's probe has run only at its start, so its new workers may hang unnoticed.
    let is_probe_stale = replica.id.platform == Platform::Unit && replica.is_checked;
    poll.rollout.change.gives_older_versions()
        && !is_probe_stale
        && failed.is_some_and(|bad| replica.receipt.came_in_place(bad))
        && condition(poll, replica) == Condition::Healthy
        && !poll.has_failed(&replica.id)
}
