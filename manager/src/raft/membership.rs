//! The leader changes Raft's membership step by step, until it matches the members in the
//! replicated state.
//!
//! A new member first gets the log as a learner, and its vote when it has nearly all of it. A removed
//! manager learns of its removal from the log or from a refused call, and then stops.
//!
//! Invariant: the state decides which step is next. So a new leader continues where the previous
//! leader stopped.
use super::handle::RaftHandle;
use super::status::{RaftStatus, UNREACHABLE_AFTER};
use super::types::Peer;
use keyhole_state::{MembershipStep, RaftMembers};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use std::time::Duration;

/// A learner (a member without a vote) counts as caught up if it is missing at most this many
/// entries. It gets the missing entries after it has become a voter.
const CAUGHT_UP_ENTRIES: u64 = 200;
/// Delay before the next attempt if a step failed, for example because an earlier change is not
/// committed yet.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Keeps Raft's membership equal to the members in the state. Runs until Raft stops.
pub async fn reconcile_membership(replica: RaftHandle) {
    let mut callers = replica.shared.callers_changed();
    let mut metrics = replica.raft().metrics();
    let mut leadership = replica.leadership.clone();
    let mut last_seen = None;
    // Raft may update `metrics` a moment after `leadership`. While `behind` is `true`, `metrics` may
    // be old. Then `status` may be old too, because it is read from `metrics`.
    let mut behind = false;
    let mut was_alone = false;
    loop {
        let latest = leadership.borrow_and_update().clone();
        behind |= last_seen.as_ref() != Some(&latest);
        last_seen = Some(latest);
        metrics.borrow_and_update();
        callers.borrow_and_update();

        let membership_guard = replica.lock_membership().await;
        let status = replica.status();
        let step = if status.is_leader {
            replica.read(|state| state.membership_step(&members(&status)))
        } else {
            None
        };
        // A leader without other members would wake up for each heartbeat, and send none.
        let alone = status.is_leader && status.members.len() == 1 && step.is_none();
        // Each call makes Raft publish its metrics, which would wake this loop again.
        if alone != was_alone {
            replica.raft().runtime_config().tick(!alone);
            was_alone = alone;
        }
        if let Some(step) = step {
            let result = apply_step(&replica, step).await;
            drop(membership_guard);
            if let Err(reason) = result {
                tracing::debug!(why = reason, "cannot change the membership yet");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            continue;
        }
        drop(membership_guard);

        // Changes of `metrics` show a leader how far its learners have caught up. But `metrics`
        // also change with each tick of Raft's clock. So a leader without learners does not wait
        // for these changes.
        let has_learners = status.members.values().any(|(_, is_voter)| !is_voter);
        tokio::select! {
            moved = metrics.changed(), if behind || (status.is_leader && has_learners) => {
                if moved.is_err() { return }
                behind = false;
            }
            moved = leadership.changed() => if moved.is_err() { return },
            moved = callers.changed() => if moved.is_err() { return },
        }
    }
}

fn members(status: &RaftStatus) -> RaftMembers {
    let leader = status.member;
    let joint = status.joint;
    let mut members = RaftMembers { leader, joint, ..RaftMembers::default() };
    for (id, (_, is_voter)) in &status.members {
        if *is_voter {
            members.voters.insert(*id);
        } else {
            members.learners.insert(*id);
        }
    }
    members.caught_up =
        members.learners.iter().copied().filter(|id| is_caught_up(status, *id)).collect();
    members.unreachable = members
        .voters
        .iter()
        .copied()
        .filter(|id| *id != leader && !is_reachable(status, *id))
        .collect();
    members.uninformed = members
        .caught_up
        .iter()
        .copied()
        .filter(|id| status.followers[id].matched < status.membership)
        .collect();
    members
}

fn is_caught_up(status: &RaftStatus, learner: u64) -> bool {
    let Some(progress) = status.followers.get(&learner) else { return false };
    let lag = status.last_log.saturating_sub(progress.matched);
    // An unreachable learner must not get a vote. With one more voter that does not answer, a
    // majority would be harder to reach.
    progress.matched > 0 && lag <= CAUGHT_UP_ENTRIES && is_reachable(status, learner)
}

fn is_reachable(status: &RaftStatus, member: u64) -> bool {
    status
        .followers
        .get(&member)
        .and_then(|progress| progress.since_contact)
        .is_some_and(|silent| silent < UNREACHABLE_AFTER)
}

async fn apply_step(replica: &RaftHandle, step: MembershipStep) -> Result<(), String> {
    tracing::info!(?step, "changing Raft's membership");
    let raft = replica.raft();
    let result = match step {
        MembershipStep::HandOver => return replica.transfer_leadership(None).await.map(drop),
        MembershipStep::AddLearner(id) => {
            let peer = replica.read(|state| state.members().get(&id).map(Peer::from));
            raft.add_learner(id, peer.ok_or("the member was removed")?, false).await
        }
        MembershipStep::SetVoters(voters) => {
            raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await
        }
        MembershipStep::Remove(removed) => {
            raft.change_membership(ChangeMembers::RemoveNodes(removed), true).await
        }
    };
    result.map(drop).map_err(|error| error.to_string())
}
