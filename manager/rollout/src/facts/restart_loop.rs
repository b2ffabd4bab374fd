//! Finds out whether a platform keeps starting a replica that fails before any change can count against it.
//!
//! Between two rounds nothing runs, so such a service looks like one that somebody has stopped. And a node
//! reports no exit of a run that has read nothing, so only the ended tasks show those rounds.

use std::time::Duration;

use keyhole_domain::{NodeId, Timestamp};
use keyhole_state::Task;

use super::blame::{CRASH_LOOP_PERIOD, REPEATED_EXITS};
use super::poll::Poll;
use super::replica::Replicas;
use crate::observation::{Exit, ExitStatus};
use crate::status::Status;

/// A loop is over after this long without a round. Docker waits for up to a minute between two.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(90);

/// A run that has exited soon after its start.
struct Round {
    node: NodeId,
    lifetime: Duration,
    ended_at: Timestamp,
}

/// The node of the last round, unless a later run has outlived the rounds, or was stopped.
pub(super) fn node(poll: Poll<'_>, replicas: &Replicas) -> Option<NodeId> {
    let now = poll.observed.now;
    let mut rounds = rounds_without_read(poll);
    rounds.extend(restarted_rounds(poll));
    let last = rounds.iter().max_by_key(|round| round.ended_at)?;
    let longest = rounds.iter().map(|round| round.lifetime).max()?;
    let mut steady = replicas.servers().filter(|server| server.status == Status::Passed);
    let mut stops = poll.observed.exits.iter().filter(|exit| exit.status == ExitStatus::Stopped);
    let is_over = now.since(last.ended_at) > MAX_RESTART_DELAY
        || stops.any(|stop| stop.started_at > last.ended_at)
        || steady.any(|server| now.since(server.started_at) > longest.saturating_mul(2));
    if is_over { None } else { Some(last.node) }
}

/// The last exit in each slot, if its restart policy is at work.
fn restarted_rounds(poll: Poll<'_>) -> impl Iterator<Item = Round> {
    let is_restarted = move |exit: &&Exit| {
        exit.is_restarted
            && exit.status != ExitStatus::Stopped
            && poll.observed.later_exit(&exit.id).is_none()
            && poll.is_restartable(&exit.id)
    };
    poll.observed.exits.iter().filter(is_restarted).map(|exit| Round {
        node: exit.id.node,
        lifetime: exit.at.since(exit.started_at),
        ended_at: exit.at,
    })
}

/// Any command may end without a read, so these count only if there are enough for a crash loop.
fn rounds_without_read(poll: Poll<'_>) -> Vec<Round> {
    let Poll { state, service, observed, .. } = poll;
    // A pod stays a replica while its containers restart.
    let has_not_read = |task: &&Task| {
        task.pod.is_none()
            && observed.has_answered(task.node)
            && observed.exits.iter().all(|exit| exit.id.task != task.id)
    };
    let tasks = state.tasks_of_service(service.id).with_ended().filter(has_not_read);
    let runs = tasks.filter_map(|task| {
        let ended_at = task.end.as_ref()?.at;
        Some(Round { node: task.node, lifetime: ended_at.since(task.claimed_at), ended_at })
    });
    let rounds = Vec::from_iter(runs.filter(|run| run.lifetime < CRASH_LOOP_PERIOD));
    if rounds.len() >= REPEATED_EXITS { rounds } else { Vec::new() }
}
