//! Runs one simulation. First the cluster starts without faults. Then faults happen. In the end
//! everything is repaired, and the cluster must work again.
//!
//! Invariant: all invariants are checked after each step of the simulated network. The first
//! violation ends the run.
mod mistakes;
mod scene;

pub(crate) use scene::Scene;

use std::collections::BTreeSet;
use std::time::Duration;

use turmoil::{Builder, Sim};

use crate::faults::Faults;
use crate::fixtures::{self, FOUNDERS, MANAGERS, NODES, manager_host, node_host};
use crate::machine;
use crate::world::{Counts, Order, World};
use crate::{manager, nodes};

/// The length of one step of the network, in simulated milliseconds.
const TICK_MS: u64 = 2;
/// Time limit for starting a cluster of three managers, in simulated milliseconds.
const STARTUP_TIMEOUT_MS: u64 = 20_000;
/// How long faults happen, in simulated milliseconds.
const FAULT_DURATION_MS: u64 = 12_000;
/// Time limit for each step of the recovery after the repair, in simulated milliseconds.
///
/// An election takes at most 2 s. A call to a manager that is gone also takes at most 2 s. A call
/// with a deadline of 10 s may have begun just before the repair.
const RECOVERY_TIMEOUT_MS: u64 = 25_000;

/// The result of a simulation.
pub(crate) struct Outcome {
    /// A hash of everything that happened.
    pub(crate) trace: u64,
    pub(crate) counts: Counts,
    /// The simulated time that the run took.
    pub(crate) after: Duration,
    /// The first violation of an invariant, if there was one.
    pub(crate) violation: Option<String>,
}

/// Runs one simulation. The seed decides everything that is left to chance.
pub(crate) fn run(seed: u64, scene: Scene) -> Outcome {
    let world = World::new(seed);
    let mut sim = Builder::new()
        .rng_seed(seed)
        .tick_duration(Duration::from_millis(TICK_MS))
        .simulation_duration(Duration::from_secs(3600))
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(4))
        .tcp_capacity(1 << 16)
        .enable_random_order()
        .build();
    for member in 1..=MANAGERS {
        manager::create_store(&world, member);
        let world = world.clone();
        sim.host(manager_host(member), move || manager::run(world.clone(), member));
    }
    for number in 1..=NODES {
        let world = world.clone();
        sim.host(node_host(number), move || nodes::run(world.clone(), number));
    }
    let mut simulation = Simulation { world, sim, now_ms: 0 };
    let result = simulation.run_scene(scene);
    let inner = simulation.world.lock();
    let mut counts = inner.counts.clone();
    counts.leaders = inner.checker.terms_with_leader();
    Outcome {
        trace: inner.trace.hash(),
        counts,
        after: simulation.sim.elapsed(),
        violation: result.err(),
    }
}

/// A simulation that is checked after each step.
struct Simulation<'a> {
    world: World,
    sim: Sim<'a>,
    now_ms: u64,
}

impl Simulation<'_> {
    fn run_scene(&mut self, scene: Scene) -> Result<(), String> {
        self.run_until(
            STARTUP_TIMEOUT_MS,
            "no cluster of three with its nodes",
            Self::has_started,
        )?;
        match scene {
            Scene::Faults => self.run_random_faults(),
            Scene::PartialPartition => self.run_partial_partition(),
            Scene::Rejoin => self.run_rejoin(),
            Scene::LargePackets => self.run_leader_packet_loss(),
            Scene::Firewall => self.run_firewalled_leader(),
            Scene::ClusterPacketLoss => self.run_cluster_packet_loss(),
            Scene::Slow => self.run_slow_cluster(),
            Scene::SlowDisks => self.run_slow_disks(),
            Scene::Mistakes => self.run_operator_mistakes(),
        }
    }

    /// Runs with the faults that the seed chooses. Then repairs everything and checks that the
    /// cluster recovers.
    fn run_random_faults(&mut self) -> Result<(), String> {
        let mut faults = Faults::new(self.world.clone(), self.now_ms + TICK_MS);
        let end = self.now_ms + FAULT_DURATION_MS;
        while self.now_ms < end {
            faults.tick(&mut self.sim, self.now_ms);
            self.step()?;
        }
        faults.heal(&mut self.sim);
        self.run_until(RECOVERY_TIMEOUT_MS, "not every member runs again", Self::all_running)?;
        self.world.lock().clients_paused = true;
        self.run_until(
            RECOVERY_TIMEOUT_MS,
            "not every manager that votes takes a write",
            Self::all_proven,
        )?;
        self.run_until(
            RECOVERY_TIMEOUT_MS,
            "the managers do not come to the same state",
            Self::settled,
        )?;
        let members = self.members();
        let world = &mut *self.world.lock();
        for (member, running) in &world.running {
            if members.contains(member) {
                running.replica.read(|state| world.checker.settled(*member, state))?;
            }
        }
        Ok(())
    }

    /// Steps until `condition` holds. Fails with `failure` after `timeout_ms` simulated milliseconds.
    fn run_until(
        &mut self,
        timeout_ms: u64,
        failure: &str,
        condition: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let end = self.now_ms + timeout_ms;
        while !condition(self) {
            if self.now_ms >= end {
                return Err(format!(
                    "liveness: {failure} after {timeout_ms} ms\n{}",
                    self.describe_managers()
                ));
            }
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| format!("a host ended: {error}"))?;
        self.now_ms += TICK_MS;
        machine::set_elapsed(self.sim.elapsed());
        if self.world.lock().lossy {
            return self.check_lossy_step();
        }
        let world = &mut *self.world.lock();
        for (member, running) in &world.running {
            let purged = world.checker.purged(*member);
            if let Some(observation) = world.checker.observe(*member, running)? {
                world.trace.record((self.now_ms, member, observation));
                world.counts.snapshots += u64::from(world.checker.purged(*member) > purged);
            }
        }
        match world.violation.take() {
            Some(violation) => Err(violation),
            None => Ok(()),
        }
    }

    fn read<R>(&self, member: u64, read: impl FnOnce(&keyhole_state::State) -> R) -> Option<R> {
        let running = self.world.lock().running.get(&member).cloned()?;
        Some(running.replica.read(read))
    }

    /// Reads the state of the manager that has applied the most entries.
    fn latest<R>(&self, read: impl Fn(&keyhole_state::State) -> R) -> Option<R> {
        let indexes = (1..=MANAGERS)
            .filter_map(|member| Some((self.read(member, |state| state.index())?, member)));
        let (_, member) = indexes.max()?;
        self.read(member, read)
    }

    fn has_started(&self) -> bool {
        (1..=FOUNDERS).all(|member| self.is_founder_ready(member))
    }

    /// Whether this manager sees the founders as the voters, and a task on every node.
    fn is_founder_ready(&self, member: u64) -> bool {
        let Some(running) = self.world.lock().running.get(&member).cloned() else { return false };
        let status = running.replica.status();
        let voters = status.members.iter().filter(|(_id, (_peer, is_voter))| *is_voter);
        voters.map(|(id, _)| *id).eq(1..=FOUNDERS)
            && running.replica.read(|state| {
                (1..=NODES).all(|n| !state.assignment(fixtures::node(n)).tasks.is_empty())
            })
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.latest(|state| state.voters()).unwrap_or_default()
    }

    fn members(&self) -> BTreeSet<u64> {
        self.latest(|state| state.members().keys().copied().collect()).unwrap_or_default()
    }

    fn all_running(&self) -> bool {
        let members = self.members();
        let world = self.world.lock();
        members.iter().all(|member| world.running.contains_key(member))
    }

    fn all_proven(&self) -> bool {
        let voters = self.voters();
        let world = &mut *self.world.lock();
        // A manager may have become a voter only now. So look for new voters at each call.
        for member in voters.iter().filter(|member| !world.proven.contains_key(member)) {
            let orders = world.orders.entry(*member).or_default();
            if !orders.contains(&Order::ProveWritable) {
                orders.push_back(Order::ProveWritable);
            }
        }
        voters.iter().all(|member| world.proven.contains_key(member))
    }

    /// Whether all members have applied the same entries. The voters in Raft must also be the same
    /// as the voters in the replicated state.
    fn settled(&self) -> bool {
        let members = self.members();
        let voters = self.voters();
        let world = self.world.lock();
        let mut indexes = BTreeSet::new();
        for member in &members {
            let Some(running) = world.running.get(member) else { return false };
            let status = running.replica.status();
            let votes: BTreeSet<u64> =
                status.members.iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| *id).collect();
            if votes != voters || status.joint {
                return false;
            }
            indexes.insert(running.replica.read(|state| state.index()));
        }
        indexes.len() == 1
    }

    /// Describes all running managers and their logs, to help find out why a run failed.
    fn describe_managers(&self) -> String {
        let world = self.world.lock();
        let mut text = String::new();
        for (member, running) in &world.running {
            let status = running.replica.status();
            let state = running.replica.read(|state| (state.index(), state.voters()));
            text += &format!("  m{member}: {status:?}, state {state:?}\n");
        }
        text
    }
}
