//! Makes a leader step down if it cannot commit or serve although its heartbeats succeed
//! (docs/decisions.md#elections).
//!
//! Invariant: it steps down only if the others could elect a leader without it, and backs off
//! exponentially if that does not help.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::handle::RaftHandle;
use super::status::{RaftStatus, UNREACHABLE_AFTER};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time enough for the leader's lease to expire, and for several rounds of an election.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff between two resignations.
const MIN_BACKOFF: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(960);

/// Steps down whenever this leader is stalled. Runs until Raft stops.
pub async fn resign_when_stalled(replica: RaftHandle) {
    let mut delay = MIN_BACKOFF;
    let mut leadership = replica.leadership.clone();
    loop {
        let watching_since = Instant::now();
        loop {
            // A follower, or a leader without others, need not wake up for this.
            let leads_others = leadership.wait_for(|metrics| {
                metrics.state.is_leader() && metrics.membership_config.nodes().count() > 1
            });
            if leads_others.await.is_err() {
                return;
            }
            if should_resign(&replica.status()) {
                break;
            }
            sleep(CHECK_INTERVAL).await;
        }
        if watching_since.elapsed() > MAX_BACKOFF {
            delay = MIN_BACKOFF;
        }
        resign(&replica).await;
        sleep(delay).await;
        delay = (delay * 2).min(MAX_BACKOFF);
    }
}

fn should_resign(status: &RaftStatus) -> bool {
    let voters = status.followers.iter().filter(|(member, _)| status.voters.contains(member));
    let answering: Vec<_> = voters
        .map(|(_, follower)| follower)
        .filter(|follower| {
            !follower.log_reverted
                && follower.since_contact.is_some_and(|silent| silent < UNREACHABLE_AFTER)
        })
        .collect();
    let working = answering.iter().filter(|follower| follower.stall.is_none()).count();
    let majority = status.voters.len() / 2 + 1;
    status.is_leader && working + 1 < majority && answering.len() >= majority
}

/// Stays silent until the others have elected a new leader, or until [`SILENCE_TIMEOUT`].
///
/// A transfer of leadership would need a follower with the whole log, which is just what is missing.
async fn resign(replica: &RaftHandle) {
    tracing::warn!(
        "stepping down as leader: most managers answer heartbeats, but their other traffic with \
         this manager fails. Check the MTU, the bandwidth and the firewalls between the managers"
    );
    let settings = replica.raft().runtime_config();
    // With the longest log, this manager would win the election again.
    settings.elect(false);
    replica.peers().set_muted(true);
    let own_id = replica.identity().member;
    replica
        .wait_status(SILENCE_TIMEOUT, |status| status.leader.is_some_and(|leader| leader != own_id))
        .await;
    replica.peers().set_muted(false);
    settings.elect(true);
}
