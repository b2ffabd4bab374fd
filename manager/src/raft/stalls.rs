//! Notices links that carry heartbeats but no work, as under a wrong MTU or behind a one-way
//! firewall (docs/decisions.md#elections).
//!
//! Invariant: only calls that failed while heartbeats were flowing count. Each call's time limit
//! grows with its size, so a link or disk that is merely slow is not stalled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::status::{Stall, UNREACHABLE_AFTER};

/// Calls of one kind have to fail for this long, without a success between them.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A failure is forgotten if no other one follows in this time, plus twice the time that the call took.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a call to another manager is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallKind {
    Replicate,
    Forward,
    Connect,
}

/// The links to the other managers, by Raft id.
#[derive(Clone, Default)]
pub(super) struct Stalls(Arc<Mutex<BTreeMap<u64, Link>>>);

struct Link {
    /// Heartbeats have flowed without a gap from `since` until `last_heartbeat`.
    since: Instant,
    last_heartbeat: Instant,
    failures: BTreeMap<CallKind, Failures>,
    /// What the follower has said in its last answer.
    cannot_call_leader: bool,
}

struct Failures {
    first_began: Instant,
    last_ended: Instant,
    /// A single timeout may be transient.
    is_repeated: bool,
    expires: Instant,
}

impl Stalls {
    /// Records a heartbeat that `member` has sent or answered.
    pub(super) fn record_heartbeat(&self, member: u64, cannot_call_leader: bool) {
        let now = Instant::now();
        let new = || Link {
            since: now,
            last_heartbeat: now,
            failures: BTreeMap::new(),
            cannot_call_leader,
        };
        let mut links = self.0.lock();
        let link = links.entry(member).or_insert_with(new);
        if !link.has_heartbeats() {
            *link = new();
        }
        link.last_heartbeat = now;
        link.cannot_call_leader = cannot_call_leader;
    }

    /// Records the result of a call. Any answer shows that the link works, even a refusal.
    pub(super) fn record_call(
        &self,
        member: u64,
        kind: CallKind,
        began: Instant,
        was_answered: bool,
    ) {
        if !was_answered {
            self.record_failure(member, kind, began);
        } else if let Some(link) = self.0.lock().get_mut(&member) {
            link.failures.remove(&kind);
        }
    }

    fn record_failure(&self, member: u64, kind: CallKind, began: Instant) {
        let mut links = self.0.lock();
        let Some(link) = links.get_mut(&member).filter(|link| link.since <= began) else { return };
        let now = Instant::now();
        let earlier = link.failures.get(&kind).filter(|earlier| now < earlier.expires);
        let failures = Failures {
            first_began: earlier.map_or(began, |earlier| earlier.first_began),
            last_ended: now,
            is_repeated: earlier
                .is_some_and(|earlier| earlier.is_repeated || earlier.last_ended <= began),
            expires: now + FAILURE_TIMEOUT + 2 * (now - began),
        };
        link.failures.insert(kind, failures);
    }

    /// On a follower: whether its calls to the leader keep failing.
    pub(super) fn cannot_call(&self, leader: u64) -> bool {
        self.0.lock().get(&leader).is_some_and(|link| {
            link.is_stalled(CallKind::Forward) || link.is_stalled(CallKind::Connect)
        })
    }

    /// On the leader: why a follower is stalled. `is_behind` says whether there is anything to send
    /// to it.
    pub(super) fn follower_stall(&self, member: u64, is_behind: bool) -> Option<Stall> {
        let links = self.0.lock();
        let link = links.get(&member).filter(|link| link.has_heartbeats())?;
        if is_behind && link.is_stalled(CallKind::Replicate) {
            return Some(Stall::CannotReplicate);
        }
        link.cannot_call_leader.then_some(Stall::CannotCallLeader)
    }
}

impl Link {
    fn has_heartbeats(&self) -> bool {
        self.last_heartbeat.elapsed() < UNREACHABLE_AFTER
    }

    fn is_stalled(&self, kind: CallKind) -> bool {
        self.failures.get(&kind).is_some_and(|failures| {
            failures.is_repeated
                && failures.last_ended - failures.first_began >= STALL_TIMEOUT
                && Instant::now() < failures.expires
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// A call that fails after so many seconds, while heartbeats flow.
    async fn fail_after(stalls: &Stalls, seconds: u64) {
        stalls.record_heartbeat(2, false);
        let began = Instant::now();
        for _ in 0..seconds {
            advance(Duration::from_secs(1)).await;
            stalls.record_heartbeat(2, false);
        }
        stalls.record_failure(2, CallKind::Replicate, began);
    }

    #[tokio::test(start_paused = true)]
    async fn only_repeated_failures_without_a_success_are_a_stall() {
        let stalls = Stalls::default();
        fail_after(&stalls, 60).await;
        assert_eq!(stalls.follower_stall(2, true), None);
        stalls.record_call(2, CallKind::Replicate, Instant::now(), true);
        fail_after(&stalls, 3).await;
        assert_eq!(stalls.follower_stall(2, true), None);
        fail_after(&stalls, 3).await;
        assert_eq!(stalls.follower_stall(2, true), Some(Stall::CannotReplicate));
        assert_eq!(stalls.follower_stall(2, false), None);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_from_before_a_gap_in_the_heartbeats_do_not_count() {
        let stalls = Stalls::default();
        fail_after(&stalls, 3).await;
        fail_after(&stalls, 3).await;
        advance(UNREACHABLE_AFTER).await;
        stalls.record_heartbeat(2, false);
        assert_eq!(stalls.follower_stall(2, true), None);
    }
}
