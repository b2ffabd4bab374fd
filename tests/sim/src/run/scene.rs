//! Scenes: simulations with a fixed fault and a known correct outcome. The seed chooses only the
//! delays and the order of events.
//!
//! Invariant: all invariants are checked after each step, as in every other run.
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use super::Simulation;
use crate::fixtures::{FOUNDERS, MANAGERS, manager_host};
use crate::manager;
use crate::network::SMALL_PACKET;
use crate::rng::Rng;
use crate::world::Order;

/// The fault that a simulation is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scene {
    /// The seed chooses the faults.
    Faults,
    /// One of five managers is isolated. The leader reaches only one of the other three managers.
    /// These three managers reach each other.
    PartialPartition,
    /// A manager reaches the others again after it was isolated for a while.
    Rejoin,
    /// The leader's large packets are lost.
    LargePackets,
    /// The leader can connect to the others, but they cannot connect to it.
    Firewall,
    /// The large packets of all managers are lost.
    ClusterPacketLoss,
    /// The leader's disk and all links are slow.
    Slow,
    /// Disks are as slow as the manual allows, and the leader changes.
    SlowDisks,
    /// Operators restore stale disks, wipe data directories and skew clocks.
    Mistakes,
}

impl FromStr for Scene {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "faults" => Ok(Self::Faults),
            "one-in-reach" => Ok(Self::PartialPartition),
            "back" => Ok(Self::Rejoin),
            "large-packets" => Ok(Self::LargePackets),
            "firewall" => Ok(Self::Firewall),
            "nobody-is-better" => Ok(Self::ClusterPacketLoss),
            "slow" => Ok(Self::Slow),
            "slow-disks" => Ok(Self::SlowDisks),
            "mistakes" => Ok(Self::Mistakes),
            _ => Err(()),
        }
    }
}

/// Time limit for a new manager to join and vote, in simulated milliseconds.
const JOIN_TIMEOUT_MS: u64 = 20_000;
/// Time limit for a connected majority to take a write, in simulated milliseconds. The majority
/// first needs a new leader. It can elect one only while the old leader sends no heartbeats. The
/// old leader stops its heartbeats for 2.4 s, sends them again for 2.4 s, and so on.
const ELECTION_TIMEOUT_MS: u64 = 12_000;
/// How long the manager is isolated, in simulated milliseconds. This is enough time for it to stand
/// for election several times.
const ISOLATION_DURATION_MS: u64 = 6_000;
/// Time limit for the manager to catch up after it is connected again, in simulated milliseconds.
const CATCH_UP_TIMEOUT_MS: u64 = 5_000;
/// Time limit for a stalled leader to be replaced, in simulated milliseconds.
const REPLACEMENT_TIMEOUT_MS: u64 = 25_000;
/// How long a fault lasts that no election can cure, in simulated milliseconds.
const INCURABLE_DURATION_MS: u64 = 50_000;
/// How long the cluster is slow, in simulated milliseconds. A stall would show after a third of this time.
const SLOW_DURATION_MS: u64 = 20_000;
/// The milliseconds that a write takes on various disks. On the last, a flush takes two seconds, and a
/// write may wait for the previous one.
const DISKS: [Range<u64>; 4] = [1..2, 350..351, 500..2000, 2000..4000];
/// Time limit for an election and then a write on the slowest disks, in simulated milliseconds.
const SLOW_FAILOVER_TIMEOUT_MS: u64 = 30_000;

/// The direction of a link between the leader and another manager.
#[derive(Clone, Copy)]
enum Direction {
    FromLeader,
    ToLeader,
}

/// The packet limit of a link that refuses connections.
const BLOCKED: usize = 0;

impl Simulation<'_> {
    /// A leader that has lost its majority must not prevent a connected majority from electing
    /// another leader.
    pub(super) fn run_partial_partition(&mut self) -> Result<(), String> {
        self.add_remaining_voters()?;
        let (leader, _) = self.leader()?;
        let others: Vec<u64> = (1..=MANAGERS).filter(|id| *id != leader).collect();
        let [isolated, far, other, _near] = others[..] else {
            return Err("five managers".to_owned());
        };
        self.partition(isolated, (1..=MANAGERS).filter(|id| *id != isolated));
        self.partition(leader, [far, other]);
        self.world.lock().orders.entry(far).or_default().push_back(Order::ProveWritable);
        self.run_until(ELECTION_TIMEOUT_MS, "a majority that is connected takes no write", |sim| {
            sim.world.lock().proven.contains_key(&far)
        })
    }

    /// A manager that comes back must not cause a change of leader.
    pub(super) fn run_rejoin(&mut self) -> Result<(), String> {
        let (leader, term) = self.leader()?;
        let isolated = leader % FOUNDERS + 1;
        self.partition(isolated, (1..=MANAGERS).filter(|id| *id != isolated));
        self.run_for(ISOLATION_DURATION_MS)?;
        self.repair();
        let leader_index = self.read(leader, |state| state.index());
        self.run_until(CATCH_UP_TIMEOUT_MS, "who was away does not catch up", |sim| {
            sim.read(isolated, |state| state.index()) >= leader_index
        })?;
        if self.leader()? == (leader, term) {
            Ok(())
        } else {
            Err(format!("m{isolated} came back, and the lead went\n{}", self.describe_managers()))
        }
    }

    pub(super) fn run_leader_packet_loss(&mut self) -> Result<(), String> {
        self.replace_stalled_leader(Direction::FromLeader, SMALL_PACKET)
    }

    pub(super) fn run_firewalled_leader(&mut self) -> Result<(), String> {
        self.replace_stalled_leader(Direction::ToLeader, BLOCKED)
    }

    /// Limits the leader's links in one direction, and checks that another manager takes over.
    fn replace_stalled_leader(
        &mut self,
        direction: Direction,
        max_packet_bytes: usize,
    ) -> Result<(), String> {
        // While the third manager is being promoted, the others cannot elect a leader without the first one.
        self.run_until(
            JOIN_TIMEOUT_MS,
            "the last promotion does not finish",
            Self::has_settled_voters,
        )?;
        let (leader, term) = self.leader()?;
        let links = (1..=FOUNDERS).map(|other| match direction {
            Direction::FromLeader => (leader, other),
            Direction::ToLeader => (other, leader),
        });
        self.world.lock().packet_limits = links.map(|link| (link, max_packet_bytes)).collect();
        self.run_until(REPLACEMENT_TIMEOUT_MS, "the stalled leader stays", |sim| {
            sim.newest_term() > term
        })?;
        let other = leader % FOUNDERS + 1;
        self.world.lock().orders.entry(other).or_default().push_back(Order::ProveWritable);
        self.run_until(ELECTION_TIMEOUT_MS, "the others take no write", |sim| {
            sim.world.lock().proven.contains_key(&other)
        })
    }

    /// Drops large packets on all links. Each manager may resign once, in case another one makes
    /// more progress.
    pub(super) fn run_cluster_packet_loss(&mut self) -> Result<(), String> {
        let links = (1..=FOUNDERS)
            .flat_map(|from| (1..=FOUNDERS).map(move |to| ((from, to), SMALL_PACKET)));
        self.world.lock().packet_limits = links.collect();
        self.run_with_max_new_leaders(FOUNDERS, INCURABLE_DURATION_MS)
    }

    /// Slows the leader's disk and all links, which must not cause an election.
    pub(super) fn run_slow_cluster(&mut self) -> Result<(), String> {
        let (leader, _) = self.leader()?;
        self.world.lock().slow_disks.insert(leader, 50..400);
        self.sim.set_max_message_latency(Duration::from_millis(50));
        self.run_with_max_new_leaders(0, SLOW_DURATION_MS)
    }

    /// Slow disks keep their leader, hand over in one election, elect another leader when it dies, and
    /// keep that one. Even seeds have five managers. In the first two of every four seeds, all disks are
    /// the slowest.
    pub(super) fn run_slow_disks(&mut self) -> Result<(), String> {
        let seed = self.world.seed;
        if seed.is_multiple_of(2) {
            self.add_remaining_voters()?;
        }
        self.run_for(CATCH_UP_TIMEOUT_MS)?;
        let mut rng = Rng::for_stream(seed, 7);
        for member in 1..=MANAGERS {
            let last = DISKS.len() - 1;
            let kind = if matches!(seed % 4, 1 | 2) { last } else { rng.below(4) as usize };
            self.world.lock().slow_disks.insert(member, DISKS[kind].clone());
        }
        self.run_with_max_new_leaders(0, SLOW_DURATION_MS)?;

        let leader = self.hand_over_in_one_election()?;
        let disk = self.world.lock().disks[&leader].after_kill();
        manager::kill(&self.world, &mut self.sim, leader, disk);
        let survivor = leader % FOUNDERS + 1;
        self.world.lock().orders.entry(survivor).or_default().push_back(Order::ProveWritable);
        self.run_until(SLOW_FAILOVER_TIMEOUT_MS, "slow disks take no write", |sim| {
            sim.world.lock().proven.contains_key(&survivor)
        })?;
        self.run_with_max_new_leaders(0, SLOW_DURATION_MS)
    }

    /// Returns the new leader. Writes pause meanwhile, because a successor must have the whole log.
    fn hand_over_in_one_election(&mut self) -> Result<u64, String> {
        self.world.lock().clients_paused = true;
        self.run_for(SLOW_DURATION_MS)?;
        let (old_leader, old_term) = self.leader()?;
        self.world.lock().orders.entry(old_leader).or_default().push_back(Order::HandOver);
        self.run_for(SLOW_DURATION_MS)?;
        self.world.lock().clients_paused = false;
        let (leader, term) = self.leader()?;
        if leader == old_leader || term != old_term + 1 {
            return Err(format!(
                "m{old_leader} handed over in term {old_term}, and m{leader} leads in term {term}"
            ));
        }
        Ok(leader)
    }

    fn add_remaining_voters(&mut self) -> Result<(), String> {
        for id in FOUNDERS + 1..=MANAGERS {
            let (leader, _) = self.leader()?;
            self.world.lock().orders.entry(leader).or_default().push_back(Order::Join(id));
            self.run_until(JOIN_TIMEOUT_MS, "no one more that votes", |sim| sim.all_vote(id))?;
        }
        Ok(())
    }

    /// Runs for `duration_ms`, and fails if more than `limit` leaders are elected meanwhile.
    fn run_with_max_new_leaders(&mut self, limit: u64, duration_ms: u64) -> Result<(), String> {
        let before = self.world.lock().checker.terms_with_leader();
        self.run_for(duration_ms)?;
        let new_leaders = self.world.lock().checker.terms_with_leader() - before;
        if new_leaders > limit {
            return Err(format!(
                "{new_leaders} new leaders in {duration_ms} ms\n{}",
                self.describe_managers()
            ));
        }
        Ok(())
    }

    fn run_for(&mut self, duration_ms: u64) -> Result<(), String> {
        let end = self.now_ms + duration_ms;
        while self.now_ms < end {
            self.step()?;
        }
        Ok(())
    }

    fn newest_term(&self) -> u64 {
        let world = self.world.lock();
        world.running.values().map(|running| running.replica.status().term).max().unwrap_or(0)
    }

    /// The leader and its term.
    pub(super) fn leader(&self) -> Result<(u64, u64), String> {
        let leads = self.world.lock().running.values().find_map(|running| {
            let status = running.replica.status();
            status.is_leader.then_some((status.member, status.term))
        });
        leads.ok_or_else(|| format!("nobody leads\n{}", self.describe_managers()))
    }

    /// Whether the voters are exactly the managers 1 to `last`, as each of these managers sees it.
    fn all_vote(&self, last: u64) -> bool {
        let world = self.world.lock();
        world.running.iter().filter(|(id, _)| **id <= last).all(|(_, running)| {
            let status = running.replica.status();
            let voters = status.members.iter().filter(|(_id, (_peer, is_voter))| *is_voter);
            voters.map(|(id, _)| *id).eq(1..=last)
        })
    }

    fn has_settled_voters(&self) -> bool {
        let world = self.world.lock();
        world.running.iter().filter(|(id, _)| **id <= FOUNDERS).all(|(_, running)| {
            let status = running.replica.status();
            !status.joint && status.voters.iter().copied().eq(1..=FOUNDERS)
        })
    }

    fn partition(&self, one: u64, others: impl IntoIterator<Item = u64>) {
        for other in others {
            self.sim.partition(manager_host(one), manager_host(other));
        }
    }

    fn repair(&self) {
        for one in 1..=MANAGERS {
            for other in one + 1..=MANAGERS {
                self.sim.repair(manager_host(one), manager_host(other));
            }
        }
    }
}
