//! Decides which manager a node calls and when, and how long that manager may be silent. The
//! simulated nodes of the benchmark follow the same rules.
//!
//! Invariant: each node has its own order of managers, which depends only on the node's id and the
//! managers' addresses.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::tls::Timeouts;
use tokio::time::Instant;

use super::backoff::{Backoff, jitter};

/// How long a manager may take to open a stream. The manager may first have to wait until its own
/// state has the revision that this node has seen.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a manager may take to open another stream. This time is short, because the node already
/// has a working stream, which has to wait.
pub const SWITCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two attempts to switch to a better stream. Jitter adds up to as much
/// again, or all nodes would return to a manager at the same moment.
const SWITCH_INTERVAL: Duration = Duration::from_secs(10);
/// Switches are spread over this many times the time for reconnections. They are not urgent, and on
/// an overloaded manager they would all run into [`SWITCH_TIMEOUT`], and be repeated for ever.
const SWITCH_SPREAD_FACTOR: u32 = 10;
/// How long a manager may be silent if the node knows other managers. With this limit, a node
/// connects to another manager about one second after it has lost a manager.
const QUICK_SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time that a manager may be silent. This limit applies if the node knows only one
/// manager. It also applies to a manager whose streams have ended early several times.
const MAX_SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a stream lasts less than this time, the node doubles the limit for the silence of its
/// manager. Perhaps the manager was not lost, but only slow.
const STABLE_STREAM_DELAY: Duration = Duration::from_secs(60);

/// The managers' addresses, in the order in which this node prefers them. The addresses from the
/// node's settings come last, because they may be out of date.
///
/// Each node has its own order (rendezvous hashing). So the nodes spread over the managers. When a
/// manager is lost, its nodes spread over the remaining managers.
pub fn addresses(node: &NodeId, managers: &[String], configured: &[String]) -> Vec<String> {
    let mut addrs = managers.to_vec();
    addrs.sort_by_cached_key(|manager| {
        let mut hasher = DefaultHasher::new();
        (node.as_str(), manager).hash(&mut hasher);
        hasher.finish()
    });
    addrs.extend(configured.iter().filter(|addr| !managers.contains(addr)).cloned());
    addrs
}

/// The manager to call next. `last` is the previous manager, which was lost or did not answer.
pub fn next<'a>(known: &'a [String], last: Option<&str>) -> Option<&'a String> {
    let at = known.iter().position(|addr| Some(addr.as_str()) == last);
    known.get(at.map_or(0, |at| (at + 1) % known.len()))
}

/// The managers that the node prefers to the manager at the address `current`, best first.
fn preferred<'a>(known: &'a [String], current: &str) -> &'a [String] {
    let at = known.iter().position(|addr| addr == current);
    known.get(..at.unwrap_or(known.len())).unwrap_or(known)
}

/// What a node has learned about the timing of its calls.
#[derive(Debug)]
pub struct Failover {
    cluster_size: ClusterSize,
    /// The raised silence limits, by address. A slow manager does not affect the others.
    silence: BTreeMap<String, Duration>,
    backoff: Backoff,
    next_switch: Instant,
}

impl Failover {
    pub fn new(cluster_size: ClusterSize) -> Self {
        Self {
            cluster_size,
            silence: BTreeMap::new(),
            backoff: Backoff::default(),
            next_switch: Instant::now(),
        }
    }

    /// A connection cannot change its timeouts, so other ones make a switch due at once.
    pub fn set_cluster_size(&mut self, size: ClusterSize) {
        if size.is_large() != self.cluster_size.is_large() {
            self.next_switch = Instant::now();
        }
        self.cluster_size = size;
    }

    /// The pause before the next call. `was_served` says whether the last one has brought an assignment.
    pub fn retry_delay(&mut self, was_served: bool) -> Duration {
        if was_served {
            self.backoff.reset();
        }
        self.backoff.next() + jitter(self.cluster_size.reconnect_spread())
    }

    /// Must be called when a node without a stream has opened one.
    pub fn schedule_switch(&mut self) {
        let spread = SWITCH_INTERVAL + SWITCH_SPREAD_FACTOR * self.cluster_size.reconnect_spread();
        self.next_switch = Instant::now() + SWITCH_INTERVAL + jitter(spread);
    }

    /// When to call [`Self::switch_targets`].
    pub fn next_switch(&self) -> Instant {
        self.next_switch
    }

    /// The managers with which a new stream would be better than the open one, best first. The
    /// `current` manager is among them if the stream's `timeouts` are out of date.
    pub fn switch_targets(
        &mut self,
        known: &[String],
        current: &str,
        timeouts: Timeouts,
        lasted: Duration,
    ) -> Vec<String> {
        self.schedule_switch();
        self.on_stream_alive(current, lasted);
        let mut targets = preferred(known, current).to_vec();
        if self.timeouts(current, known.len()) != timeouts {
            targets.push(current.to_owned());
        }
        targets
    }

    /// Doubles the silence limit of `manager`, or resets it if the stream was stable. Must be
    /// called when a stream with `manager` has ended, or when it could not be opened. `lasted` is
    /// the time since the node called the manager.
    pub fn on_stream_closed(&mut self, manager: &str, lasted: Duration) {
        let longer = (self.silence(manager) * 2).min(MAX_SILENCE_TIMEOUT);
        self.silence.insert(manager.to_owned(), longer);
        self.on_stream_alive(manager, lasted);
    }

    fn on_stream_alive(&mut self, manager: &str, lasted: Duration) {
        if lasted >= STABLE_STREAM_DELAY {
            self.silence.remove(manager);
        }
    }

    fn silence(&self, manager: &str) -> Duration {
        let usual = QUICK_SILENCE_TIMEOUT.max(self.cluster_size.min_ping_interval());
        self.silence.get(manager).map_or(usual, |raised| usual.max(*raised))
    }

    /// The timeouts for a connection to `manager`. `managers` is the number of managers that the
    /// node knows. If the node knows only one manager, the timeouts are long, because the node
    /// cannot go to another manager.
    pub fn timeouts(&self, manager: &str, managers: usize) -> Timeouts {
        let silence = if managers > 1 { self.silence(manager) } else { MAX_SILENCE_TIMEOUT };
        // When a manager has been silent for the time `ask`, the node pings the manager. Then the
        // node waits for the time `answer`. It notices a loss only after both times, so `ask` is
        // shorter than `silence`, unless the cluster has too many nodes for that.
        let ask = (silence * 3 / 5).max(self.cluster_size.min_ping_interval());
        Timeouts {
            connect: (silence * 2).min(MAX_SILENCE_TIMEOUT),
            keepalive_interval: ask,
            keepalive_timeout: silence,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The manager that each of 3,000 nodes calls first.
    fn first(managers: &[String]) -> Vec<String> {
        let nodes = (0..3_000_u128).map(|n| NodeId::from_entropy(n.to_be_bytes()));
        nodes.map(|node| addresses(&node, managers, &[])[0].clone()).collect()
    }

    #[test]
    fn nodes_spread_over_managers_and_those_of_a_lost_one_over_the_others() {
        let managers = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let before = first(&managers);
        let mut counts = BTreeMap::new();
        before.iter().for_each(|to| *counts.entry(to).or_insert(0) += 1);
        assert!(counts.values().all(|nodes| (900..1_100).contains(nodes)), "{counts:?}");
        let after = first(&managers[1..]);
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after);
        let to_b = moved.clone().filter(|(_, after)| **after == "b:1").count();
        assert!(moved.clone().all(|(before, _)| before == "a:1"), "others stay where they are");
        assert!((400..600).contains(&to_b) && moved.count() > 900, "{to_b}");
    }

    #[test]
    fn configured_addresses_come_last_without_duplicates() {
        let node = NodeId::from_entropy([7; 16]);
        let known = ["b:1", "a:1"].map(str::to_owned);
        let given = ["a:1", "old:1"].map(str::to_owned);
        let all = addresses(&node, &known, &given);
        assert_eq!((all.len(), all[2].as_str()), (3, "old:1"));
        assert_eq!(addresses(&node, &[], &given), given, "as they were given");
    }

    #[test]
    fn a_lost_manager_is_not_the_next_one_unless_it_is_alone() {
        let known = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let next = |known, last| next(known, last).map(String::as_str);
        assert_eq!(next(&known, None), Some("a:1"));
        assert_eq!(next(&known, Some("a:1")), Some("b:1"));
        assert_eq!(next(&known, Some("c:1")), Some("a:1"));
        assert_eq!(next(&known, Some("gone:1")), Some("a:1"));
        assert_eq!(next(&known[..1], Some("a:1")), Some("a:1"));
        assert_eq!(next(&[], Some("a:1")), None);
    }

    #[test]
    fn a_node_prefers_the_managers_before_its_own() {
        let known = ["a:1", "b:1", "c:1"].map(str::to_owned);
        assert_eq!(preferred(&known, "a:1"), &known[..0]);
        assert_eq!(preferred(&known, "c:1"), &known[..2]);
        assert_eq!(preferred(&known, "gone:1"), &known[..], "one that is no manager any more");
    }

    #[test]
    fn a_node_fails_over_within_a_second_unless_earlier_streams_were_short() {
        let mut failover = Failover::new(ClusterSize::default());
        let timeouts = failover.timeouts("a:1", 3);
        assert!(
            timeouts.keepalive_interval + timeouts.keepalive_timeout <= Duration::from_millis(800)
        );
        assert_eq!(
            failover.timeouts("a:1", 1).keepalive_timeout,
            MAX_SILENCE_TIMEOUT,
            "there is no other"
        );
        for wanted in [1_000, 2_000, 4_000, 5_000, 5_000] {
            failover.on_stream_closed("a:1", Duration::from_secs(59));
            let timeouts = failover.timeouts("a:1", 3);
            assert_eq!(timeouts.keepalive_timeout, Duration::from_millis(wanted));
            assert!(timeouts.connect <= MAX_SILENCE_TIMEOUT);
        }
        failover.on_stream_alive("a:1", Duration::from_secs(59));
        assert_eq!(failover.timeouts("a:1", 2).keepalive_timeout, MAX_SILENCE_TIMEOUT);
        failover.on_stream_alive("a:1", STABLE_STREAM_DELAY);
        assert_eq!(failover.timeouts("a:1", 2).keepalive_timeout, QUICK_SILENCE_TIMEOUT);
        failover.on_stream_closed("a:1", STABLE_STREAM_DELAY);
        assert_eq!(
            failover.timeouts("a:1", 2).keepalive_timeout,
            QUICK_SILENCE_TIMEOUT,
            "it was lost, but had lasted"
        );
    }

    #[test]
    fn a_node_replaces_its_stream_when_the_cluster_becomes_large_or_small() {
        let known = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let mut failover = Failover::new(ClusterSize::default());
        failover.schedule_switch();
        for (nodes, switches, leaves_after) in
            [(100, false, 800), (101, true, 4_800), (10_000, false, 4_800), (100, true, 800)]
        {
            let before = failover.timeouts("a:1", 3);
            failover.set_cluster_size(ClusterSize { nodes });
            assert_eq!(failover.next_switch() <= Instant::now(), switches, "{nodes}");
            let targets = failover.switch_targets(&known, "a:1", before, Duration::ZERO);
            assert_eq!(targets, known[..usize::from(switches)], "{nodes}");
            let Timeouts { keepalive_interval, keepalive_timeout, .. } =
                failover.timeouts("a:1", 3);
            assert_eq!((keepalive_interval + keepalive_timeout).as_millis(), leaves_after);
        }
    }

    #[test]
    fn a_node_of_a_large_cluster_pings_three_managers_hardly_more_often_than_one() {
        let mut failover = Failover::new(ClusterSize::default());
        failover.set_cluster_size(ClusterSize { nodes: 400 });
        let [one, three] = [1, 3].map(|managers| failover.timeouts("a:1", managers));
        assert!(three.keepalive_interval >= one.keepalive_interval * 4 / 5, "{three:?}");
    }

    #[test]
    fn ten_thousand_nodes_do_not_call_at_once() {
        let mut failover = Failover::new(ClusterSize::default());
        assert!(failover.retry_delay(true) <= Duration::from_millis(100));
        failover.set_cluster_size(ClusterSize { nodes: 10_000 });
        let mut calls_by_second = [0; 6];
        for _ in 0..10_000 {
            calls_by_second[failover.retry_delay(true).as_secs() as usize] += 1;
        }
        assert!(calls_by_second.iter().all(|calls| *calls < 2_500), "{calls_by_second:?}");
    }

    #[test]
    fn nodes_return_to_a_manager_at_a_rate_that_it_can_admit() {
        for (nodes, within_seconds) in [(100, 20), (10_000, 70)] {
            let mut failover = Failover::new(ClusterSize::default());
            failover.set_cluster_size(ClusterSize { nodes });
            let mut calls_by_second = BTreeMap::new();
            for _ in 0..nodes / 3 {
                failover.schedule_switch();
                let delay = failover.next_switch() - Instant::now();
                *calls_by_second.entry(delay.as_secs()).or_insert(0) += 1;
            }
            let is_paced = |(second, calls): (&u64, &u32)| *second < within_seconds && *calls < 120;
            assert!(calls_by_second.iter().all(is_paced), "{calls_by_second:?}");
        }
    }

    #[test]
    fn each_manager_has_its_own_silence_limit() {
        let mut failover = Failover::new(ClusterSize::default());
        failover.on_stream_closed("a:1", Duration::from_secs(3));
        assert_eq!(failover.timeouts("b:1", 3).keepalive_timeout, QUICK_SILENCE_TIMEOUT);
        failover.on_stream_closed("b:1", Duration::from_secs(3));
        failover.on_stream_alive("c:1", STABLE_STREAM_DELAY);
        let slower = ["a:1", "b:1"].map(|addr| failover.timeouts(addr, 3).keepalive_timeout);
        assert_eq!(slower, [QUICK_SILENCE_TIMEOUT * 2; 2], "each until a stream with it lasts");
    }
}
