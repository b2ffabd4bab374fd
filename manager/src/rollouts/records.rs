//! Converts a node's report for `keyhole_rollout`.
//!
//! Invariant: a node reports only on its own tasks, and only for a service that it has run.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use keyhole_domain::{NodeId, Revision, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_rollout::{Exit, ExitStatus, FailedRestart, Health, Receipt, Replica, WorkerFailures};
use keyhole_state::{Platform, ReplicaRef, Rollout, State};

use super::ObservedRollout;
use crate::codec::{replica_in, revision_in};

const MAX_TEXT_CHARS: usize = 320;
/// The same limit as on the node.
const MAX_EXITS: usize = 512;

pub(super) fn add_report(
    state: &State,
    observed: &mut ObservedRollout,
    node: NodeId,
    report: &v1::HealthReport,
) {
    let ObservedRollout { rollout, observation: seen, age } = observed;
    if !seen.unresponsive.remove(&node) {
        return;
    }
    *age = report.asked_at.saturating_sub(report.observed_at).max(*age);
    let now = seen.now;
    // The two clocks may differ by any amount.
    let local_time = |at: u64| Timestamp(now.0.saturating_add(at).saturating_sub(report.asked_at));
    let run_in = |run: &Option<v1::RunReport>| {
        let run = run.as_ref()?;
        let id = replica_in(v1::ReplicaRef { node: node.to_string(), ..run.id.clone()? })?;
        let id = ReplicaRef { name: sanitize(&id.name), run: sanitize(&id.run), owner: None, ..id };
        // The state remembers only a few of the tasks that have ended.
        let is_own = state
            .running_or_ended_task(&id.task)
            .is_none_or(|task| (task.node, task.service) == (node, rollout.service));
        let receipt = Receipt {
            first: first_revision(rollout, run, local_time(run.started_at)),
            revision: revision_in(run.received),
            at: local_time(run.received_at),
        };
        if !is_own || id.platform == Platform::Pod {
            return None;
        }
        Some((id, local_time(run.started_at), receipt))
    };
    for replica in &report.replicas {
        let Some((id, started_at, receipt)) = run_in(&replica.run) else { continue };
        let worker_failures = replica.worker_failures.iter().map(|failures| WorkerFailures {
            program: sanitize(&failures.program),
            count: failures.count,
            first_at: local_time(failures.first_at),
            last_at: local_time(failures.last_at),
            status: wait_status_in(failures.status),
        });
        seen.replicas.push(Replica {
            id,
            started_at,
            receipt,
            observed_at: local_time(report.observed_at),
            health: health_in(replica.health()),
            health_since: local_time(replica.health_since),
            detail: replica.detail.as_deref().map(sanitize),
            is_outdated: replica.is_outdated,
            has_read: replica.has_read,
            first_read_after: replica.first_read_after.map(Duration::from_nanos),
            is_checked: replica.is_checked,
            awaits_notification: replica.awaits_notification,
            refusal: replica.refusal.as_deref().map(sanitize),
            worker_failures: worker_failures.collect(),
        });
    }
    seen.late_opens.extend(report.late_open_at.map(|at| (node, local_time(at))));
    for (program, since) in &report.failing_since {
        let earliest = seen.failing_since.entry(sanitize(program)).or_insert(local_time(*since));
        *earliest = local_time(*since).min(*earliest);
    }
    for exit in report.exits.iter().take(MAX_EXITS) {
        let Some((id, started_at, receipt)) = run_in(&exit.run) else { continue };
        let v1::ExitReport { at, is_restarted, can_start, is_removed, .. } = *exit;
        let values = exit.versions.iter().filter_map(|(id, number)| {
            Some(ValueKey { secret: id.parse().ok()?, version: Version::new(*number)? })
        });
        seen.exits.push(Exit {
            id,
            started_at,
            receipt,
            at: local_time(at),
            status: status_in(exit),
            is_restarted,
            can_start,
            is_removed,
            is_active: exit.is_active,
            values: (!exit.versions.is_empty()).then(|| values.collect()),
        });
    }
    for v1::FailedOrder { order, why } in &report.failed_orders {
        let Some(order) = order else { continue };
        if let Some(own) = rollout
            .ordered_runs()
            .find(|replica| replica.node == node && replica.task.as_str() == order.task)
        {
            seen.failed_restarts.push(FailedRestart {
                task: own.task,
                run: order.run.clone(),
                reason: why.as_deref().map(sanitize),
            });
        }
    }
}

/// The files with which a run began. It cannot have begun with a change that came after its start, and
/// its reads show if its node was serving even older files, as from its offline cache.
fn first_revision(rollout: &Rollout, run: &v1::RunReport, started_at: Timestamp) -> Revision {
    let before_start = rollout.changes().rfind(|change| change.at < started_at);
    let mut first = before_start.map_or(Revision::default(), |change| change.revision);
    if run.first_read.is_some() {
        first = first.min(revision_in(run.first_read));
    }
    // An earlier receipt is that of another run in the same task.
    if run.received_at >= run.started_at {
        first = first.min(revision_in(run.received));
    }
    first
}

/// Makes untrusted text safe for the replicated state and for a terminal.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().filter(|ch| !ch.is_control()).take(MAX_TEXT_CHARS).collect()
}

fn health_in(health: v1::ReplicaHealth) -> Health {
    match health {
        v1::ReplicaHealth::Healthy => Health::Healthy,
        v1::ReplicaHealth::Starting => Health::Starting,
        v1::ReplicaHealth::Unhealthy => Health::Unhealthy,
        v1::ReplicaHealth::Unknown => Health::Unknown,
    }
}

fn status_in(exit: &v1::ExitReport) -> ExitStatus {
    if exit.is_stopped {
        return ExitStatus::Stopped;
    }
    if exit.is_out_of_memory {
        return ExitStatus::OutOfMemory;
    }
    match exit.status.map_or(ExitStatus::Unknown, wait_status_in) {
        // SIGKILL, as the kernel reports it and as a shell does.
        ExitStatus::Signal(9) | ExitStatus::Code(137) if exit.is_unasked => ExitStatus::Killed,
        status => status,
    }
}

fn wait_status_in(raw: i32) -> ExitStatus {
    let status = std::process::ExitStatus::from_raw(raw);
    match (status.code(), status.signal()) {
        (Some(code), _) => ExitStatus::Code(code),
        (None, Some(signal)) => ExitStatus::Signal(signal),
        (None, None) => ExitStatus::Unknown,
    }
}
