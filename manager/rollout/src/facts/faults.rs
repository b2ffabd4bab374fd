//! Finds the exits and failing checks that count against a change.

use std::time::Duration;

use keyhole_domain::{OnRotate, Timestamp};
use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef, RolloutChange};

use super::blame::{
    CRASH_LOOP_PERIOD, REPEATED_EXITS, WATCH_PERIOD, is_crash, is_watched, received_changes,
    suspect,
};
use super::poll::Poll;
use super::replica::{ReplicaFacts, Replicas};
use super::workers;
use crate::observation::{Exit, ExitStatus, Receipt, Replica};
use crate::status::finding;

/// A reload fails as of its beginning, which is up to this long before its read.
const RELOAD_MARGIN: Duration = Duration::from_secs(10);
/// A refused open explains the failures that follow within this time.
const LATE_OPEN_PERIOD: Duration = Duration::from_secs(60);

/// A failure of a run after it has received a change.
pub(crate) struct Fault {
    pub(crate) finding: Finding,
    /// Whether it got the change while it was running, rather than at its start.
    pub(crate) is_in_place: bool,
    /// The change that is to blame.
    pub(super) change: RolloutChange,
    pub(super) has_exited: bool,
    pub(super) started_at: Timestamp,
    receipt: Receipt,
    at: Timestamp,
}

/// The faults that are neither resolved nor dismissed, oldest first.
pub(super) fn find(poll: Poll<'_>, replicas: &Replicas) -> Vec<Fault> {
    let exits = poll.observed.exits.iter().filter_map(|exit| {
        exit_fault(poll, exit).filter(|fault| !is_rough_start(poll, replicas, exit, &fault.change))
    });
    let checks = replicas.servers().filter_map(|replica| health_fault(poll, replica));
    let mut faults = Vec::from_iter(exits.chain(checks));
    faults.retain(|fault| fault.at > poll.rollout.progress.judged_until);
    faults.sort_by_key(|fault| fault.at);
    for fault in &mut faults {
        fault.finding.follows_late_open = follows_late_open(poll, fault);
    }
    faults
}

/// Whether a fault shows that the latest change does not work. Any other is only reported.
pub(super) fn is_fatal(poll: Poll<'_>, fault: &Fault) -> bool {
    if fault.change.revision != poll.rollout.change.revision {
        false
    } else if fault.is_in_place && !poll.restarts() {
        // A running program has taken the change and broken. The others would take it in the same way.
        true
    } else if fault.has_exited {
        // Jobs and commands fail for many reasons.
        poll.is_restartable(&fault.finding.replica)
    } else {
        // A failing check has time to recover, but a crash loop of workers has not.
        fault.finding.kind == FindingKind::KeepsExiting
    }
}

pub(super) fn exit_fault(poll: Poll<'_>, exit: &Exit) -> Option<Fault> {
    let &Exit { ref id, status, receipt, started_at, at, .. } = exit;
    let mut steps = poll.rollout.progress.steps.iter();
    let is_ordered = poll.restarts() && steps.any(|step| step.replica.is_same_run(id));
    if status == ExitStatus::Stopped || is_ordered || !is_watched(poll, started_at) {
        return None;
    }
    let change = suspect(poll, exit)?;
    let finding = finding(id, classify(poll, exit, change)?, Some(&status.to_string()));
    let is_in_place = receipt.began_before(change);
    let change = change.clone();
    Some(Fault { finding, is_in_place, change, has_exited: true, started_at, receipt, at })
}

/// Whether a replica that has worked with a change needs a few starts after a stop. That is routine after
/// a reboot, when a program starts before its database.
fn is_rough_start(
    Poll { rollout, observed, .. }: Poll<'_>,
    replicas: &Replicas,
    exit: &Exit,
    change: &RolloutChange,
) -> bool {
    let in_slot = observed.exits.iter().filter(|other| other.id.is_same_slot(&exit.id));
    let (stops, crashes): (Vec<&Exit>, Vec<&Exit>) =
        in_slot.partition(|other| other.status == ExitStatus::Stopped);
    let has_worked = |stop: &&Exit| {
        // A server may have rejected the files that came while it was running.
        let has_used = rollout.progress.has_succeeded || !stop.receipt.began_before(change);
        stop.receipt.includes(change) && has_used && stop.time_with_receipt() >= replicas.monitor
    };
    let stopped_at = stops.into_iter().filter(has_worked).map(|stop| stop.at);
    let Some(stopped_at) = stopped_at.filter(|at| *at <= exit.started_at).max() else {
        return false;
    };
    let rounds = crashes.iter().filter(|crash| crash.started_at >= stopped_at);
    let first_start = rounds.clone().map(|crash| crash.started_at).min();
    let down_until =
        rounds.map(|crash| if crash.can_start { observed.now } else { crash.at }).max();
    exit.is_restarted
        && first_start.zip(down_until).is_some_and(|(from, to)| to.since(from) < CRASH_LOOP_PERIOD)
}

/// The kind of fault that an exit is. `None` if it is harmless, or no evidence against the change.
fn classify(poll: Poll<'_>, exit: &Exit, change: &RolloutChange) -> Option<FindingKind> {
    let is_in_place = exit.receipt.began_before(change);
    if let Some(OnRotate::Signal(signal)) = poll.service.spec.on_rotate()
        && exit.status.signal() == Some(signal.number())
        && is_in_place
        && !poll.restarts()
    {
        // With a restart policy, the signal works like a restart.
        return (!exit.is_restarted).then_some(FindingKind::UnhandledSignal);
    }
    let is_meant_to_run = is_in_place || poll.is_restartable(&exit.id);
    match exit.status {
        _ if !is_crash(poll, exit) => None,
        ExitStatus::Unknown if is_in_place => Some(FindingKind::Crashed),
        status if status.is_error() && is_meant_to_run => Some(FindingKind::Crashed),
        _ if is_repeated(poll, exit, change) => Some(FindingKind::KeepsExiting),
        // Otherwise, a single failed command, such as a `grep` under `keyhole run`, means nothing.
        status => {
            (status.is_error() && is_untried(poll, change)).then_some(FindingKind::FirstRunFailed)
        }
    }
}

/// Whether three rounds have had the change: failed jobs, or restarts of one replica by its policy.
fn is_repeated(poll: Poll<'_>, exit: &Exit, change: &RolloutChange) -> bool {
    let revisions = change.revision..=exit.receipt.revision;
    let rounds = poll.observed.exits.iter().filter(|other| {
        let is_restart = other.is_restarted && other.id.is_same_slot(&exit.id);
        let is_round = if exit.status.is_error() { other.status.is_error() } else { is_restart };
        is_round && revisions.contains(&other.receipt.revision)
    });
    rounds.count() >= REPEATED_EXITS
}

/// Whether nothing has worked with a change yet, although the last run before it did.
fn is_untried(Poll { observed, .. }: Poll<'_>, change: &RolloutChange) -> bool {
    let (after, before): (Vec<&Exit>, Vec<&Exit>) =
        observed.exits.iter().partition(|exit| exit.receipt.includes(change));
    !observed.replicas.iter().any(Replica::runs_with_change)
        && after.iter().all(|exit| exit.status != ExitStatus::Code(0))
        && before.iter().max_by_key(|exit| exit.at).is_none_or(|last| !last.status.is_error())
}

fn health_fault(poll: Poll<'_>, replica: &ReplicaFacts) -> Option<Fault> {
    let Replica { ref id, receipt, started_at, .. } = replica.report;
    if !replica.is_unhealthy() || !is_watched(poll, started_at) {
        return None;
    }
    let change = received_changes(poll, id.task, receipt).next()?;
    let (finding, at) = workers::crash_loop(poll, &replica.report)
        .or_else(|| failed_check(poll, &replica.report, change))?;
    let is_in_place = receipt.began_before(change);
    let change = change.clone();
    Some(Fault { finding, is_in_place, change, has_exited: false, started_at, receipt, at })
}

/// The check of an unhealthy replica and when it began to fail, if that counts against the change.
fn failed_check(
    poll: Poll<'_>,
    replica: &Replica,
    change: &RolloutChange,
) -> Option<(Finding, Timestamp)> {
    let &Replica { ref id, receipt, health_since: at, .. } = replica;
    let progress = &poll.rollout.progress;
    // A pod that restarts in place keeps its task, and waits out the kubelet's back-off.
    let is_restarting_in_place = poll.restarts()
        && progress.steps.iter().any(|step| {
            step.replica.platform == Platform::Supervised && step.replica.task == id.task
        });
    // A successor may fail its checks while it starts. Its step gives it five minutes.
    let is_batch_running = !progress.steps.is_empty() && progress.pause.is_none();
    if is_batch_running && (!receipt.began_before(change) || is_restarting_in_place) {
        return None;
    }
    let earliest = receipt.at.saturating_sub(RELOAD_MARGIN).max(change.at);
    (at >= earliest && at.since(receipt.at) <= WATCH_PERIOD)
        .then(|| (finding(id, FindingKind::Unhealthy, replica.detail.as_deref()), at))
}

/// Whether a refused open explains a fault. An intruder can cause refusals at any time, so it stays a
/// fault, and one within the window is still the value's.
fn follows_late_open(poll: Poll<'_>, fault: &Fault) -> bool {
    let Some(&refused_at) = poll.observed.late_opens.get(&fault.finding.replica.node) else {
        return false;
    };
    let opened_at = if fault.is_in_place { fault.receipt.at } else { fault.started_at };
    let elapsed = fault.at.min(refused_at).since(opened_at);
    let mut windows = poll.service.live_grants().map(|grant| grant.window);
    fault.at.since(refused_at) < LATE_OPEN_PERIOD
        && windows.any(|window| window.is_on() && window.duration() <= elapsed)
}

/// The unit to which a crashed container belongs, as with `ExecStart=docker run`. Only that unit has
/// to come back.
///
/// A node reports a running container as its unit, but a quick crash leaves no time to find the unit.
/// The sign is then that the last stop before the container started was a unit's, and not its own.
pub(super) fn enclosing_unit<'a>(poll: Poll<'a>, fault: &Fault) -> Option<&'a ReplicaRef> {
    let container = &fault.finding.replica;
    if container.platform != Platform::Container || fault.is_in_place {
        return None;
    }
    let stops = poll.observed.exits.iter().filter(|exit| exit.status == ExitStatus::Stopped);
    let earlier =
        stops.filter(|stop| stop.id.node == container.node && stop.at <= fault.started_at);
    let related = earlier
        .filter(|stop| stop.id.platform == Platform::Unit || stop.id.is_same_slot(container));
    let last = related.max_by_key(|stop| stop.at)?;
    (last.id.platform == Platform::Unit).then_some(&last.id)
}

pub(super) fn longest_crashed_run(poll: Poll<'_>) -> Duration {
    let crashes = poll.observed.exits.iter().filter(|exit| is_crash(poll, exit));
    let with_change = crashes.filter(|exit| exit.receipt.includes(&poll.rollout.change));
    with_change.map(Exit::time_with_receipt).max().unwrap_or_default()
}
