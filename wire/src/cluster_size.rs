//! The number of nodes, as managers announce it. Nodes pace their pings and reconnections by it
//! (docs/decisions.md#large-clusters).
//!
//! Invariant: whatever a manager announces, a node's delays stay within the limits of G17.

use std::time::Duration;

/// Up to this many nodes, their pings and reconnections cost the managers little.
const MAX_SMALL_CLUSTER: u32 = 100;
/// About the processor time that a manager needs to admit one node.
const RECONNECT_INTERVAL: Duration = Duration::from_micros(500);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// A node of a large cluster pings its manager after this much silence, and waits as long for the
/// answer. Pings are nearly all that an idle node costs.
const LARGE_CLUSTER_PING_INTERVAL: Duration = Duration::from_millis(2400);

/// The default is a small cluster, for a node that has not heard from a manager yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterSize {
    pub nodes: u32,
}

impl ClusterSize {
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self { nodes: u32::try_from(nodes).unwrap_or(u32::MAX) }
    }

    #[must_use]
    pub fn is_large(self) -> bool {
        self.nodes > MAX_SMALL_CLUSTER
    }

    /// The shortest time between a node's pings, and the shortest that it waits for an answer.
    #[must_use]
    pub fn min_ping_interval(self) -> Duration {
        if self.is_large() { LARGE_CLUSTER_PING_INTERVAL } else { Duration::ZERO }
    }

    /// How much later than in a small cluster a node may call another manager, if its own is silent.
    /// `self` is the actual size. The node's manager may have announced twice as many nodes.
    #[must_use]
    pub fn extra_failover_delay(self) -> Duration {
        if !self.is_large() {
            return Duration::ZERO;
        }
        let announced = Self { nodes: self.nodes.saturating_mul(2) };
        2 * announced.min_ping_interval() + announced.reconnect_spread()
    }

    /// The time over which nodes spread their calls after they have lost a manager.
    #[must_use]
    pub fn reconnect_spread(self) -> Duration {
        (RECONNECT_INTERVAL * self.nodes.saturating_sub(MAX_SMALL_CLUSTER)).min(MAX_RECONNECT_DELAY)
    }

    /// What nodes that know this size have to learn instead, if the cluster has `actual` nodes.
    ///
    /// That costs a message to each, so the number leaves room to grow and to shrink. It is never too
    /// low, because the nodes would then reconnect faster than the managers can admit them.
    #[must_use]
    pub fn next_announcement(self, actual: Self) -> Option<Self> {
        if !actual.is_large() {
            return self.is_large().then_some(actual);
        }
        let is_outdated = self.nodes < actual.nodes || self.nodes / 2 >= actual.nodes;
        is_outdated.then(|| Self { nodes: actual.nodes.saturating_add(actual.nodes / 2) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_cluster_spreads_its_reconnections_and_within_five_seconds() {
        let millis = [0, 100, 400, 10_000, u32::MAX]
            .map(|nodes| ClusterSize { nodes }.reconnect_spread().as_millis());
        assert_eq!(millis, [0, 0, 150, 4_950, 5_000]);
    }

    #[test]
    fn a_cluster_that_grows_and_shrinks_is_announced_rarely() {
        let mut announced = ClusterSize::default();
        let mut announcements = 0;
        for nodes in (0..10_000).chain((0..10_000).rev()) {
            let actual = ClusterSize { nodes };
            if let Some(next) = announced.next_announcement(actual) {
                announced = next;
                announcements += 1;
            }
            assert_eq!(announced.is_large(), nodes > 100);
            assert!(nodes <= 100 || announced.nodes >= nodes, "{announced:?} of {actual:?}");
            let delay = 2 * announced.min_ping_interval() + announced.reconnect_spread();
            assert!(delay <= actual.extra_failover_delay(), "{announced:?} of {actual:?}");
        }
        assert!((20..32).contains(&announcements), "{announcements}");
    }
}
