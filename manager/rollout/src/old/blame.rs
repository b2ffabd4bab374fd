//! Decides which exits and failing checks count against a change.
//!
//! Invariant: a run counts only against a change whose files it has received. Its [`Receipt`] says
//! which those are.

use keyhole_domain::{OnRotate, TaskId, Timestamp, ValueKey, min_level};
use keyhole_state::{ChangedSecret, Finding, FindingKind, Platform, RolloutChange, Step};

use super::{
    Exit, ExitStatus, GRACE_PERIOD, Health, Judge, RECOVERY_PERIOD, Receipt, Replica, WATCH_PERIOD,
    finding,
};

/// This many exits count as a crash loop.
pub(super) const REPEATED_EXITS: usize = 3;

/// A failure of a run after it has received a change.
pub(super) struct Fault<'a> {
    /// The change that is to blame.
    pub(super) change: &'a RolloutChange,
    pub(super) finding: Finding,
    /// `None` if it still runs.
    pub(super) exit: Option<&'a Exit>,
    /// Whether it got the change while it was running, rather than at its start.
    pub(super) is_in_place: bool,
    pub(super) started_at: Timestamp,
    pub(super) at: Timestamp,
}

impl<'a> Judge<'a> {
    /// The faults that are neither resolved nor dismissed, oldest first.
    pub(super) fn faults(self) -> Vec<Fault<'a>> {
        let exits = self.observed.exits.iter();
        let exits =
            exits.filter_map(|exit| Some(self.with_cause(self.exit_fault(exit)?, exit.receipt)));
        let checks = self.observed.replicas.iter().filter_map(|replica| {
            Some(self.with_cause(self.health_fault(replica)?, replica.receipt))
        });
        let mut faults: Vec<_> = exits.chain(checks).collect();
        faults.retain(|fault| fault.at > self.rollout.progress.judged_until);
        faults.sort_by_key(|fault| fault.at);
        faults
    }

    /// Marks a fault that a refused open explains. An intruder can cause refusals at any time, so it
    /// stays a fault, and one within the window is still the value's.
    fn with_cause(self, mut fault: Fault<'a>, receipt: Receipt) -> Fault<'a> {
        let opened_at = if fault.is_in_place { receipt.at } else { fault.started_at };
        let mut windows = self.service.live_grants().map(|grant| grant.window);
        if self.state.level() >= min_level::LATE_OPEN_FAILURES
            && let Some(&refused_at) = self.observed.late_opens.get(&fault.finding.replica.node)
            && fault.at.since(refused_at) < RECOVERY_PERIOD
        {
            let elapsed = fault.at.min(refused_at).since(opened_at);
            fault.finding.follows_late_open =
                windows.any(|window| window.is_on() && window.duration() <= elapsed);
        }
        fault
    }

    /// Whether a fault shows that the latest change does not work. Any other is only reported.
    pub(super) fn is_fatal(self, fault: &Fault<'_>) -> bool {
        if fault.change.revision != self.rollout.change.revision {
            return false;
        }
        // A running program has taken the change and broken. The others would take it in the same way.
        if fault.is_in_place && !self.service.spec.restarts() {
            return true;
        }
        match fault.exit {
            // Jobs and commands fail for many reasons.
            Some(exit) => self.is_restartable(&exit.id),
            // A failing check has time to recover, but a crash loop of workers has not.
            None => fault.finding.kind == FindingKind::KeepsExiting,
        }
    }

    /// Whether a run has started before the end of the watch. A later one says nothing about the change.
    pub(super) fn is_watched(self, started_at: Timestamp) -> bool {
        let progress = &self.rollout.progress;
        let is_delivered = progress.has_run && progress.steps.is_empty();
        // The older versions of a fallback may be revoked at any time.
        !is_delivered
            || self.fallback().is_some()
            || started_at.since(progress.active_at) <= WATCH_PERIOD
    }

    /// The changes whose files a task has received, newest first.
    pub(super) fn received_changes(
        self,
        task: TaskId,
        receipt: Receipt,
    ) -> impl Iterator<Item = &'a RolloutChange> {
        let mut changes = self.rollout.changes().rev();
        if self.rollout.change.is_canary && !self.is_canary(task) {
            changes.next();
        }
        changes.filter(move |change| receipt.includes(change))
    }

    /// A receipt covers all files of a task. The run may have read only those that have not changed.
    fn may_have_read(self, exit: &Exit, change: &RolloutChange) -> bool {
        let Some(values) = &exit.values else { return true };
        let mut changed =
            values.iter().filter(|value| self.rollout.secrets.contains(&value.secret));
        changed.any(|&ValueKey { secret, version }| {
            let is_previous_version =
                change.secrets.contains(&ChangedSecret { id: secret, previous: Some(version) });
            // A node reports one version of each secret, so a pinned file can hide the read of the new one.
            let is_pinned = self
                .service
                .live_grants()
                .any(|grant| (grant.secret, grant.pinned) == (secret, Some(version)));
            !is_previous_version || is_pinned
        })
    }

    /// The change that is to blame if this exit is a fault.
    pub(super) fn suspect(self, exit: &Exit) -> Option<&'a RolloutChange> {
        let mut received = self.received_changes(exit.id.task, exit.receipt);
        let newest = received.find(|change| self.may_have_read(exit, change))?;
        // A server may take half a minute to die of a bad value, even after a rollback has reached it.
        // Its next run has only the new files, and decides about them.
        match self.rollout.broken_by(&exit.id) {
            Some(bad) if exit.receipt.began_before(newest) => Some(bad),
            _ => Some(newest),
        }
    }

    pub(super) fn exit_fault(self, exit: &'a Exit) -> Option<Fault<'a>> {
        if self.is_deliberate(exit) || !self.is_watched(exit.started_at) {
            return None;
        }
        let change = self.suspect(exit)?;
        let is_in_place = exit.receipt.began_before(change);
        let kind = self.classify(exit, change, is_in_place)?;
        let finding = finding(&exit.id, kind, Some(exit.status.to_string()));
        Some(Fault {
            change,
            finding,
            exit: Some(exit),
            is_in_place,
            started_at: exit.started_at,
            at: exit.at,
        })
    }

    /// Whether somebody has stopped the run, or this rollout is restarting it.
    fn is_deliberate(self, exit: &Exit) -> bool {
        let mut steps = self.rollout.progress.steps.iter();
        let is_ordered = steps.any(|step| step.replica.is_same_run(&exit.id));
        exit.status == ExitStatus::Stopped || (is_ordered && self.service.spec.restarts())
    }

    /// `None` if the exit is harmless.
    fn classify(
        self,
        exit: &Exit,
        change: &RolloutChange,
        is_in_place: bool,
    ) -> Option<FindingKind> {
        if is_in_place && self.is_rotate_signal(exit.status) {
            // With a restart policy, the signal works like a restart.
            return (!exit.is_restarted).then_some(FindingKind::UnhandledSignal);
        }
        let is_server = is_in_place || self.is_restartable(&exit.id);
        match exit.status {
            ExitStatus::Unknown if is_in_place => Some(FindingKind::Crashed),
            status if status.is_error() && is_server => Some(FindingKind::Crashed),
            _ if self.is_repeated(exit, change) => Some(FindingKind::KeepsExiting),
            // Otherwise, a single failed command, such as a `grep` under `keyhole run`, means nothing.
            status if status.is_error() && self.is_untried(change) => {
                Some(FindingKind::FirstRunFailed)
            }
            _ => None,
        }
    }

    /// Whether jobs keep failing with the change, or a restart policy keeps starting one replica.
    fn is_repeated(self, exit: &Exit, change: &RolloutChange) -> bool {
        let revisions = change.revision..=exit.receipt.revision;
        let exits =
            self.observed.exits.iter().filter(|other| revisions.contains(&other.receipt.revision));
        let rounds = if exit.status.is_error() {
            exits.filter(|other| other.status.is_error()).count()
        } else if exit.is_restarted {
            exits.filter(|other| other.is_restarted && other.id.is_same_slot(&exit.id)).count()
        } else {
            0
        };
        rounds >= REPEATED_EXITS
    }

    fn is_rotate_signal(self, status: ExitStatus) -> bool {
        match self.service.spec.on_rotate() {
            Some(action @ OnRotate::Signal(signal)) if !action.is_restart() => {
                status.signal() == Some(signal.number())
            }
            _ => false,
        }
    }

    fn health_fault(self, replica: &Replica) -> Option<Fault<'a>> {
        let started_at = replica.started_at;
        if replica.id.platform == Platform::Job || !self.is_watched(started_at) {
            return None;
        }
        let change = self.received_changes(replica.id.task, replica.receipt).next()?;
        let is_in_place = replica.receipt.began_before(change);
        if let Some(failures) = self.crash_loop(replica) {
            let finding = failures.finding(&replica.id);
            return Some(Fault {
                change,
                finding,
                exit: None,
                is_in_place,
                started_at,
                at: failures.first_at,
            });
        }

        // A successor may fail its checks while it starts. Its step gives it five minutes.
        let progress = &self.rollout.progress;
        let is_batch_running = !progress.steps.is_empty() && progress.pause.is_none();
        // A pod that restarts in place keeps its task, and waits out the kubelet's back-off.
        let is_restarting = self.service.spec.restarts()
            && progress.steps.iter().any(|Step { replica: ordered, .. }| {
                ordered.platform == Platform::Supervised && ordered.task == replica.id.task
            });
        if is_batch_running && (!is_in_place || is_restarting) {
            return None;
        }
        let at = replica.health_since;
        // A reload fails as of its beginning, which is a moment before its read.
        let earliest = replica.receipt.at.saturating_sub(GRACE_PERIOD).max(change.at);
        let follows_change = at >= earliest && at.since(replica.receipt.at) <= WATCH_PERIOD;
        if self.effective_health(replica) != Health::Unhealthy || !follows_change {
            return None;
        }
        let finding = finding(&replica.id, FindingKind::Unhealthy, replica.detail.clone());
        Some(Fault { change, finding, exit: None, is_in_place, started_at, at })
    }
}
