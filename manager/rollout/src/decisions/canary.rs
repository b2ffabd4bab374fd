//! Decides whether one task has passed with a canary version.
//!
//! A canary is a step whose monitor period is the soak time. It differs in one respect: where a rollout would
//! go on without a read, a canary needs a process that has held the version for all that time.
//!
//! A command waits for the verdict, so each wait ends after one of the step's periods:
//!
//! | It waits for | Until |
//! |---|---|
//! | the order, a successor, a report or good health | the step is late |
//! | a read | the step's read timeout |
//! | a lasting reader, or a node that lists the readers | the read timeout, monitor and grace periods |
//! | old processes to exit | the monitor and grace periods |

use std::time::Duration;

use keyhole_domain::HoldKind;
use keyhole_evidence::Process;
use keyhole_state::{Finding, FindingKind};

use self::Verdict::{Failed, Late, Passed, Pending};
use crate::facts::CanaryFacts;
use crate::status::Status;

/// Evidence is often missing for a moment, as while a supervisor replaces a process.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// What the command has asked for.
#[derive(Clone, Copy)]
pub struct CanaryRequest {
    pub soak_time: Duration,
    /// How long the command has been waiting for a verdict.
    pub waited: Duration,
    /// Whether `--check` will probe the application itself.
    pub has_check: bool,
}

pub(crate) enum Verdict<'a> {
    /// With the process that has held the version.
    Passed(&'a Process),
    Pending(Reason<'a>),
    Late(Reason<'a>),
    Failed(Reason<'a>),
}

pub(crate) enum Reason<'a> {
    NoReplacement,
    TaskExited,
    NodeSilent,
    AwaitingRead,
    ReaderExited,
    NotReadWithin(Duration),
    /// With the reader, and the time that is left.
    Monitored(&'a Process, Duration),
    Unhealthy(&'a Finding),
    NoLastingReader,
    /// A process still has an old version.
    Leftover(&'a Process),
}

pub(crate) fn verdict<'f>(canary: &'f CanaryFacts<'_>, request: CanaryRequest) -> Verdict<'f> {
    // The replica's own times may be from before the canary.
    let held_for = canary.held_for.map_or(request.waited, |time| time.min(request.waited));
    let await_evidence = |reason| {
        let due = canary.read_timeout.saturating_add(canary.monitor);
        if held_for.saturating_sub(due) < GRACE_PERIOD { Pending(reason) } else { Failed(reason) }
    };
    let is_late = request.waited > canary.late_after;
    let await_step = |reason| if is_late { Late(reason) } else { Pending(reason) };

    let (replica, reader) = match (canary.replicas.first(), canary.reader) {
        _ if canary.has_exited && canary.may_move => return await_step(Reason::NoReplacement),
        _ if canary.has_exited => return Failed(Reason::TaskExited),
        _ if canary.is_unresponsive => return await_step(Reason::NodeSilent),
        _ if canary.are_reads_incomplete => return await_evidence(Reason::NodeSilent),
        (Some(replica), Some(reader)) if canary.is_health_current => (replica, reader),
        (Some(replica), None) if !replica.is_pending() => return without_reader(canary, held_for),
        _ => return await_step(Reason::AwaitingRead),
    };
    for replica in &canary.replicas {
        match &replica.status {
            Status::Broken(finding) => return Failed(Reason::Unhealthy(finding)),
            Status::Running(finding) if finding.kind == FindingKind::Monitored => {
                let left = canary.monitor.saturating_sub(replica.unchanged_for);
                return Pending(Reason::Monitored(&reader.process, left));
            }
            Status::Running(finding) => return await_step(Reason::Unhealthy(finding)),
            _ => {}
        }
    }
    // A supervisor may have replaced the process that first read the version.
    if reader.age.is_some_and(|age| age < request.soak_time) {
        return await_evidence(Reason::NoLastingReader);
    }
    // Old workers may be draining long connections. Only `--check` can distinguish that from a
    // rejected reload.
    let is_overdue = replica.unchanged_for.saturating_sub(canary.monitor) >= GRACE_PERIOD;
    match canary.outdated.iter().find(|old| old.kind == HoldKind::Variable || !request.has_check) {
        Some(old) if is_overdue => Failed(Reason::Leftover(old)),
        Some(old) => Pending(Reason::Leftover(old)),
        None => Passed(&reader.process),
    }
}

fn without_reader<'f>(canary: &CanaryFacts<'_>, held_for: Duration) -> Verdict<'f> {
    if held_for < canary.read_timeout {
        Pending(Reason::AwaitingRead)
    } else if canary.has_read {
        Failed(Reason::ReaderExited)
    } else {
        Failed(Reason::NotReadWithin(canary.read_timeout))
    }
}
