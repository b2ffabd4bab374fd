//! Operator mistakes: restoring stale copies of disks, wiping data directories, and skewing clocks.
//! The seed chooses one mistake after another.
//!
//! Invariant: a copy of a disk has everything that the disk had at one moment of the same run.

use std::collections::{BTreeMap, BTreeSet};

use turmoil::Sim;

use super::Faults;
use crate::fixtures::MANAGERS;
use crate::machine;
use crate::manager;
use crate::world::{Order, World};
use keyhole_memdisk::MemDisk;

const MAX_SKEW_SECONDS: u64 = 365 * 24 * 3600;

/// What the mistakes need to know about earlier ones.
#[derive(Default)]
pub(super) struct Mistakes {
    /// Copies of all disks. The disks of a backup were copied at the same moment.
    backups: Vec<BTreeMap<u64, MemDisk>>,
    /// A manager whose data directory was emptied, until another manager takes its place.
    emptied: Option<u64>,
    /// All managers whose data directory was emptied.
    gone: BTreeSet<u64>,
}

impl Faults {
    /// Like [`Self::new`], with operator mistakes.
    pub(crate) fn with_mistakes(world: World, begin: u64) -> Self {
        Self { mistakes: Some(Mistakes::default()), ..Self::new(world, begin) }
    }

    /// Begins another round of mistakes, after everything was repaired.
    pub(crate) fn resume(&mut self, now: u64) {
        self.next = now;
    }

    /// Injects one mistake or fault. Membership changes only to replace a wiped manager.
    pub(super) fn inject_mistake(&mut self, sim: &mut Sim<'_>, now: u64) {
        match self.rng.below(20) {
            0..5 => self.back_up(),
            5 => self.restore_disks(sim, 1, now),
            6..10 => self.restore_disks(sim, 2, now),
            10 => self.restore_disks(sim, MANAGERS as usize, now),
            11..13 => self.wipe_disk(sim),
            13 => self.start_stopped(sim),
            14 => self.skew_clock(),
            15..17 => self.partition(sim),
            17 => self.repair(sim),
            18 => self.crash(sim, now),
            _ => self.order(Order::HandOver),
        }
        self.replace_emptied(sim);
    }

    fn mistakes(&mut self) -> &mut Mistakes {
        self.mistakes.get_or_insert_default()
    }

    fn back_up(&mut self) {
        let disks = self.world.lock().disks.clone();
        let backup = disks.into_iter().map(|(member, disk)| (member, disk.after_kill())).collect();
        self.mistakes().backups.push(backup);
    }

    /// Restores the disks of `count` managers from one backup. Often the other managers are down
    /// meanwhile, and start later.
    fn restore_disks(&mut self, sim: &mut Sim<'_>, count: usize, now: u64) {
        let which = self.rng.next() as usize;
        let backups = &self.mistakes().backups;
        let Some(backup) = backups.get(which % backups.len().max(1)).cloned() else { return };
        let mut members = self.members();
        for _ in 0..count.min(members.len()) {
            let member = members.remove(self.rng.below(members.len() as u64) as usize);
            self.kill(sim, member, false, now);
            let world = &mut *self.world.lock();
            world.disks.insert(member, backup[&member].after_kill());
            world.counts.mistakes.old_disks += 1;
            world.trace.record(("old disk", member));
        }
        if self.rng.one_in(2) {
            for member in members {
                self.kill(sim, member, false, now);
                self.down.insert(member, now + self.rng.between(2000, 5000));
            }
        }
    }

    /// Starts a manager again that has stopped itself.
    fn start_stopped(&mut self, sim: &mut Sim<'_>) {
        let mut stopped = self.members();
        let world = self.world.clone();
        stopped.retain(|id| !self.down.contains_key(id) && !world.lock().running.contains_key(id));
        if let Some(member) = self.rng.pick(&stopped) {
            self.start(sim, member);
        }
    }

    /// Wipes a manager's data directory, so that it is lost for good. Operators often pick a manager
    /// that does not follow the leader.
    fn wipe_disk(&mut self, sim: &mut Sim<'_>) {
        if self.mistakes().emptied.is_some() {
            return;
        }
        let mut members = self.members();
        if let Some(leader) = self.leader()
            && !self.rng.one_in(3)
        {
            let others = self.world.lock().running[&leader].replica.status().followers;
            members.retain(|id| others.get(id).is_some_and(|other| !other.is_reachable()));
        }
        if let Some(member) = self.rng.pick(&members) {
            self.down.remove(&member);
            manager::kill(&self.world, sim, member, MemDisk::default());
            self.mistakes().emptied = Some(member);
            self.mistakes().gone.insert(member);
            let world = &mut *self.world.lock();
            world.counts.mistakes.emptied += 1;
            world.trace.record(("emptied", member));
        }
    }

    /// Lets another manager join in place of the emptied one, when the leader has removed that one.
    /// In the simulation, the new manager has another address.
    fn replace_emptied(&mut self, sim: &mut Sim<'_>) {
        let (Some(emptied), Some(leader)) = (self.mistakes().emptied, self.leader()) else {
            return;
        };
        let replica = self.world.lock().running[&leader].replica.clone();
        let (is_removed, next) = replica.read(|state| {
            let next = state.cluster().map_or(MANAGERS + 1, |cluster| cluster.next_member);
            (!state.members().contains_key(&emptied), next)
        });
        if !is_removed {
            return self.order(Order::RemoveLost(emptied));
        }
        self.mistakes().emptied = None;
        if next <= MANAGERS {
            // With old disks, the cluster may give a number again. The new manager has an empty
            // directory, and the previous manager with this number is gone.
            manager::kill(&self.world, sim, next, MemDisk::default());
            manager::create_store(&self.world, next);
            self.mistakes().gone.remove(&next);
            self.start(sim, next);
            self.order(Order::Join(next));
        }
    }

    fn skew_clock(&mut self) {
        let member = self.random_member();
        let seconds = self.rng.below(2 * MAX_SKEW_SECONDS) as i64 - MAX_SKEW_SECONDS as i64;
        machine::skew_clock(member, seconds);
        let world = &mut *self.world.lock();
        world.counts.mistakes.clocks += 1;
        world.trace.record(("clock", member, seconds));
    }

    /// The managers that belong to the cluster, as the manager with the most entries knows them.
    /// Managers whose directories were emptied do not count.
    fn members(&mut self) -> Vec<u64> {
        let gone = self.mistakes().gone.clone();
        let world = self.world.lock();
        let newest = world
            .running
            .values()
            .max_by_key(|running| running.replica.read(|state| state.index()));
        let members = newest
            .map(|running| running.replica.read(|state| state.members().keys().copied().collect()));
        let mut members: Vec<u64> = members.unwrap_or_default();
        members.retain(|member| !gone.contains(member));
        members
    }
}
