//! The faults of a simulation, and what operators do at the same time. The seed chooses one event
//! after another.
//!
//! Invariant: [`Faults::heal`] clears all faults. After that, the network and all disks work, and
//! every member runs.

mod mistakes;

use std::collections::BTreeMap;
use std::time::Duration;

use turmoil::Sim;

use crate::fixtures::{self, MANAGERS, manager_host};
use crate::manager;
use crate::network::SMALL_PACKET;
use crate::rng::Rng;
use crate::world::{Order, World};
use mistakes::Mistakes;

/// Chooses and causes the faults of one simulation.
pub(crate) struct Faults {
    world: World,
    rng: Rng,
    /// When the next event happens, in simulated milliseconds.
    next: u64,
    /// The managers that are down, with the time when each starts again.
    down: BTreeMap<u64, u64>,
    /// The number of the last manager that was told to join.
    joining: u64,
    /// The one manager that is removed permanently.
    leaving: Option<u64>,
    /// `None` unless operator mistakes are simulated.
    mistakes: Option<Mistakes>,
}

impl Faults {
    pub(crate) fn new(world: World, begin: u64) -> Self {
        let rng = Rng::for_stream(world.seed, 7);
        Self {
            world,
            rng,
            next: begin,
            down: BTreeMap::new(),
            joining: fixtures::FOUNDERS,
            leaving: None,
            mistakes: None,
        }
    }

    /// Does everything that is due at `now`, in simulated milliseconds.
    pub(crate) fn tick(&mut self, sim: &mut Sim<'_>, now: u64) {
        let due: Vec<u64> =
            self.down.iter().filter(|(_, until)| **until <= now).map(|(id, _)| *id).collect();
        for member in due {
            self.start(sim, member);
        }
        if now >= self.next {
            self.next = now + self.rng.between(50, 900);
            match self.mistakes {
                None => self.inject_fault(sim, now),
                Some(_) => self.inject_mistake(sim, now),
            }
        }
    }

    fn inject_fault(&mut self, sim: &mut Sim<'_>, now: u64) {
        match self.rng.below(21) {
            0..4 => self.crash(sim, now),
            4..9 => self.partition(sim),
            9..11 => self.repair(sim),
            11 => {
                let slowest = self.rng.between(4, 150);
                sim.set_max_message_latency(Duration::from_millis(slowest));
            }
            12 => {
                let percent = self.rng.below(3) as f64 / 100.0;
                sim.set_fail_rate(percent);
            }
            13 => self.slow_down(),
            14..16 => self.order(Order::HandOver),
            16 => self.limit_packets(),
            _ => self.change_members(),
        }
    }

    /// Drops a manager's large packets, or lets nobody connect to it.
    fn limit_packets(&mut self) {
        let member = self.leader().unwrap_or_else(|| self.random_member());
        let is_firewall = self.rng.one_in(2);
        self.world.lock().packet_limits =
            (1..=MANAGERS)
                .map(|other| {
                    if is_firewall { ((other, member), 0) } else { ((member, other), SMALL_PACKET) }
                })
                .collect();
    }

    /// Makes each disk slow or fast, at random.
    fn slow_down(&mut self) {
        let slowest = if self.rng.one_in(3) { 2000 } else { 400 };
        let slow = (1..=MANAGERS).filter(|_| self.rng.one_in(2));
        self.world.lock().slow_disks = slow.map(|member| (member, 50..slowest)).collect();
    }

    fn random_member(&mut self) -> u64 {
        self.rng.between(1, MANAGERS + 1)
    }

    /// The host names of two different managers.
    fn random_pair(&mut self) -> (String, String) {
        let one = self.random_member();
        let other = (one + self.rng.between(0, MANAGERS - 1)) % MANAGERS + 1;
        (manager_host(one), manager_host(other))
    }

    /// Kills one manager, cuts the power of one machine, or cuts the power of all machines at once.
    /// After a power failure, writes that were not synced may be lost.
    fn crash(&mut self, sim: &mut Sim<'_>, now: u64) {
        let running: Vec<u64> = self.world.lock().running.keys().copied().collect();
        if self.rng.one_in(3) {
            for member in running {
                self.kill(sim, member, true, now);
            }
            return;
        }
        if let Some(member) = self.rng.pick(&running) {
            let power_lost = self.rng.one_in(2);
            self.kill(sim, member, power_lost, now);
        }
    }

    fn kill(&mut self, sim: &mut Sim<'_>, member: u64, power_lost: bool, now: u64) {
        let until = now + self.rng.between(10, 3000);
        self.down.insert(member, until);
        let disk = {
            let world = &mut *self.world.lock();
            world.trace.record(("ended", member, power_lost));
            world.counts.power_losses += u64::from(power_lost);
            world.counts.kills += u64::from(!power_lost);
            if power_lost {
                world.disks[&member].after_power_loss(|| self.rng.one_in(2))
            } else {
                world.disks[&member].after_kill()
            }
        };
        manager::kill(&self.world, sim, member, disk);
    }

    fn start(&mut self, sim: &mut Sim<'_>, member: u64) {
        self.down.remove(&member);
        sim.bounce(manager_host(member));
    }

    /// Interrupts or delays some of the traffic between managers.
    fn partition(&mut self, sim: &mut Sim<'_>) {
        self.world.lock().counts.cuts += 1;
        match self.rng.below(4) {
            0 => {
                let (one, other) = self.random_pair();
                sim.partition(one, other);
            }
            1 => {
                let (from, to) = self.random_pair();
                sim.partition_oneway(from, to);
            }
            2 => {
                let (one, other) = self.random_pair();
                sim.hold(one, other);
            }
            _ => {
                // Isolate one manager, often the leader. Cut both directions or only one.
                let isolated = match self.leader() {
                    Some(leader) if self.rng.one_in(2) => leader,
                    _ => self.random_member(),
                };
                let direction = self.rng.below(3);
                for other in (1..=MANAGERS).filter(|other| *other != isolated) {
                    let isolated = manager_host(isolated);
                    let other = manager_host(other);
                    match direction {
                        0 => sim.partition(isolated, other),
                        1 => sim.partition_oneway(isolated, other),
                        _ => sim.partition_oneway(other, isolated),
                    }
                }
            }
        }
    }

    fn repair(&mut self, sim: &mut Sim<'_>) {
        for one in 1..=MANAGERS {
            for other in one + 1..=MANAGERS {
                if self.rng.one_in(2) {
                    sim.release(manager_host(one), manager_host(other));
                    sim.repair(manager_host(one), manager_host(other));
                }
            }
        }
    }

    fn leader(&self) -> Option<u64> {
        let world = self.world.lock();
        world
            .running
            .iter()
            .find(|(_, running)| running.replica.status().is_leader)
            .map(|(id, _)| *id)
    }

    fn has_joined(&self, id: u64) -> bool {
        let world = self.world.lock();
        world
            .running
            .values()
            .any(|running| running.replica.read(|state| state.members().contains_key(&id)))
    }

    /// Gives an order to the leader. If there is no leader, any running manager gets the order.
    fn order(&mut self, order: Order) {
        let running: Vec<u64> = self.world.lock().running.keys().copied().collect();
        let recipient = self.leader().or_else(|| self.rng.pick(&running));
        if let Some(member) = recipient {
            self.world.lock().orders.entry(member).or_default().push_back(order);
        }
    }

    /// Orders one change of the cluster's members. A manager joins, is promoted, is demoted or is
    /// removed. At most one manager is removed in a simulation.
    fn change_members(&mut self) {
        let id = self.random_member();
        let order = match self.rng.below(8) {
            0..4 if self.joining < MANAGERS => {
                if self.joining == fixtures::FOUNDERS || self.has_joined(self.joining) {
                    self.joining += 1;
                }
                Order::Join(self.joining)
            }
            4 => Order::Promote(id),
            5 | 6 => Order::Demote(id),
            7 if self.leaving.is_none() && self.rng.one_in(3) => {
                self.leaving = Some(id);
                Order::Remove(id)
            }
            _ => Order::Promote(id),
        };
        self.order(order);
    }

    /// Repairs the network and the disks, and starts all managers that are down.
    pub(crate) fn heal(&mut self, sim: &mut Sim<'_>) {
        for one in 1..=MANAGERS {
            for other in one + 1..=MANAGERS {
                sim.release(manager_host(one), manager_host(other));
                sim.repair(manager_host(one), manager_host(other));
            }
        }
        sim.set_fail_rate(0.0);
        self.world.lock().packet_limits.clear();
        sim.set_max_message_latency(Duration::from_millis(4));
        self.world.lock().slow_disks.clear();
        let down: Vec<u64> = self.down.keys().copied().collect();
        for member in down {
            self.start(sim, member);
        }
    }
}
