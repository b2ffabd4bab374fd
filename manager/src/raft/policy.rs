//! The settings of Raft: its timeouts, and the limits of its log.
use openraft::{Config, ConfigError, SnapshotPolicy};

/// Limits for the size of the log. Tests change them.
#[derive(Debug, Clone, Copy)]
pub struct StartOptions {
    /// Maps the snapshot's size to the log size that triggers a new generation, both in bytes.
    pub log_limit: fn(u64) -> u64,
    /// How many bytes of old entries a new log keeps, for followers that are a little behind.
    pub keep_log_bytes: u64,
}

impl Default for StartOptions {
    fn default() -> Self {
        Self { log_limit: |snapshot| snapshot.max(16 << 20), keep_log_bytes: 4 << 20 }
    }
}

/// openraft's settings. Some defaults do not fit Keyhole. For example, elections would begin after
/// 150 ms, and the number of entries would decide when a snapshot is made.
pub(crate) fn raft_config(cluster: &str) -> Result<Config, ConfigError> {
    Config {
        cluster_name: cluster.to_owned(),
        // When a leader dies, its lease still lasts for the longest election timeout. Only then
        // does a follower's own election timeout begin. So another manager asks for votes 1.2 to
        // 1.6 s after the last heartbeat (docs/decisions.md#elections).
        election_timeout_min: 400,
        election_timeout_max: 800,
        // This interval limits the network delay between managers, because a heartbeat must be
        // answered within three quarters of it. A request for a pre-vote must be answered within three
        // quarters of the shortest election timeout. Votes, entries and snapshots have time
        // limits of their own.
        heartbeat_interval: 200,
        // A leader that gets no answer from a majority stops its heartbeats for this long. In this
        // time, the leader's lease can end, and then the longest election timeout can pass twice.
        // So another manager can win the election, even if some managers' logs are behind
        // (docs/decisions.md#elections).
        quorum_loss_probe_interval: Some(2400),
        // The delays between attempts are short. So a manager that comes back is soon reached
        // again.
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        allow_log_reversion: Some(false),
        // A leader may send entries to its followers before they are on its own disk. So it may be
        // missing these entries after a restart. Therefore it must not lead again without an
        // election.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
    .validate()
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::network::RPCOption;
    use std::time::Duration;

    /// "Latency and bandwidth" in docs/operate/machines.md promises these limits.
    #[test]
    fn heartbeats_and_pre_votes_tolerate_the_documented_latency() {
        let config = raft_config("c").unwrap();
        let answered = |ttl| RPCOption::new(Duration::from_millis(ttl)).soft_ttl();
        assert_eq!(answered(config.heartbeat_interval), Duration::from_millis(150));
        assert_eq!(answered(config.election_timeout_min), Duration::from_millis(300));
    }
}
