//! Chooses the manager that a node calls. Also decides how long a manager may be silent before the
//! node leaves this manager.
//!
//! Invariant: each node has its own order of managers, which depends only on the node's id and the
//! managers' addresses.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_wire::tls::Timeouts;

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
pub(super) fn addresses(node: &NodeId, managers: &[String], configured: &[String]) -> Vec<String> {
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
pub(super) fn next<'a>(known: &'a [String], last: Option<&str>) -> Option<&'a String> {
    let at = known.iter().position(|addr| Some(addr.as_str()) == last);
    known.get(at.map_or(0, |at| (at + 1) % known.len()))
}

/// The managers that the node prefers to the manager at the address `current`, best first.
pub(super) fn preferred<'a>(known: &'a [String], current: &str) -> &'a [String] {
    let at = known.iter().position(|addr| addr == current);
    known.get(..at.unwrap_or(known.len())).unwrap_or(known)
}

/// How long each manager may be silent. Each manager has its own limit. So a long limit for a slow
/// manager does not apply to the other managers.
#[derive(Debug, Default)]
pub(super) struct SilenceLimits {
    /// The limit for each manager, by the manager's address. A manager without an entry has the
    /// limit [`QUICK_SILENCE_TIMEOUT`].
    silence: BTreeMap<String, Duration>,
}

impl SilenceLimits {
    /// Doubles the silence limit of `manager`, or resets it if the stream was stable. Must be
    /// called when a stream with `manager` has ended, or when it could not be opened. `lasted` is
    /// the time since the node called the manager.
    pub(super) fn on_stream_closed(&mut self, manager: &str, lasted: Duration) {
        let longer = (self.silence(manager) * 2).min(MAX_SILENCE_TIMEOUT);
        self.silence.insert(manager.to_owned(), longer);
        self.on_stream_alive(manager, lasted);
    }

    /// Must be called while a stream with `manager` is open. `lasted` is the time since the stream
    /// was opened. When this time reaches [`STABLE_STREAM_DELAY`], the manager has the limit
    /// [`QUICK_SILENCE_TIMEOUT`] again.
    pub(super) fn on_stream_alive(&mut self, manager: &str, lasted: Duration) {
        if lasted >= STABLE_STREAM_DELAY {
            self.silence.remove(manager);
        }
    }

    fn silence(&self, manager: &str) -> Duration {
        self.silence.get(manager).copied().unwrap_or(QUICK_SILENCE_TIMEOUT)
    }

    /// The timeouts for a connection to `manager`. `managers` is the number of managers that the
    /// node knows. If the node knows only one manager, the timeouts are long, because the node
    /// cannot go to another manager.
    pub(super) fn timeouts(&self, manager: &str, managers: usize) -> Timeouts {
        let silence = if managers > 1 { self.silence(manager) } else { MAX_SILENCE_TIMEOUT };
        // When a manager has been silent for the time `ask`, the node pings the manager. Then the
        // node waits for the time `answer`. It notices a loss only after both times, so `ask` is
        // shorter than `silence`.
        let ask = silence * 3 / 5;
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
        let mut silence_limits = SilenceLimits::default();
        let timeouts = silence_limits.timeouts("a:1", 3);
        assert!(
            timeouts.keepalive_interval + timeouts.keepalive_timeout <= Duration::from_millis(800)
        );
        assert_eq!(
            silence_limits.timeouts("a:1", 1).keepalive_timeout,
            MAX_SILENCE_TIMEOUT,
            "there is no other"
        );
        for wanted in [1_000, 2_000, 4_000, 5_000, 5_000] {
            silence_limits.on_stream_closed("a:1", Duration::from_secs(59));
            let timeouts = silence_limits.timeouts("a:1", 3);
            assert_eq!(timeouts.keepalive_timeout, Duration::from_millis(wanted));
            assert!(timeouts.connect <= MAX_SILENCE_TIMEOUT);
        }
        silence_limits.on_stream_alive("a:1", Duration::from_secs(59));
        assert_eq!(silence_limits.timeouts("a:1", 2).keepalive_timeout, MAX_SILENCE_TIMEOUT);
        silence_limits.on_stream_alive("a:1", STABLE_STREAM_DELAY);
        assert_eq!(silence_limits.timeouts("a:1", 2).keepalive_timeout, QUICK_SILENCE_TIMEOUT);
        silence_limits.on_stream_closed("a:1", STABLE_STREAM_DELAY);
        assert_eq!(
            silence_limits.timeouts("a:1", 2).keepalive_timeout,
            QUICK_SILENCE_TIMEOUT,
            "it was lost, but had lasted"
        );
    }

    #[test]
    fn each_manager_has_its_own_silence_limit() {
        let mut silence_limits = SilenceLimits::default();
        silence_limits.on_stream_closed("a:1", Duration::from_secs(3));
        assert_eq!(silence_limits.timeouts("b:1", 3).keepalive_timeout, QUICK_SILENCE_TIMEOUT);
        silence_limits.on_stream_closed("b:1", Duration::from_secs(3));
        silence_limits.on_stream_alive("c:1", STABLE_STREAM_DELAY);
        let slower = ["a:1", "b:1"].map(|addr| silence_limits.timeouts(addr, 3).keepalive_timeout);
        assert_eq!(slower, [QUICK_SILENCE_TIMEOUT * 2; 2], "each until a stream with it lasts");
    }
}
