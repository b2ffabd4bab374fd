//! Simulations with operator mistakes that affect disks and clocks.
//!
//! Invariant: after each round of mistakes, the cluster repairs itself, or it reports what is wrong.

use keyhole_state::{Health, State};

use super::{RECOVERY_TIMEOUT_MS, Simulation, TICK_MS};
use crate::faults::Faults;
use crate::invariants::same_state;
use crate::manager;

const ROUNDS: u64 = 2;
/// In simulated milliseconds.
const ROUND_DURATION_MS: u64 = 5_000;
/// How long the cluster may take to elect a leader that reaches all members, in simulated
/// milliseconds. If it is unhealthy after this time, it counts as having reported a problem.
const SETTLE_TIME_MS: u64 = 5_000;

impl Simulation<'_> {
    /// Runs rounds of operator mistakes. Old disks may lose acknowledged writes, but managers must
    /// not have different states without a report.
    pub(super) fn run_operator_mistakes(&mut self) -> Result<(), String> {
        self.world.lock().lossy = true;
        let mut faults = Faults::with_mistakes(self.world.clone(), self.now_ms + TICK_MS);
        for _ in 0..ROUNDS {
            self.world.lock().clients_paused = false;
            faults.resume(self.now_ms + TICK_MS);
            let end = self.now_ms + ROUND_DURATION_MS;
            while self.now_ms < end {
                faults.tick(&mut self.sim, self.now_ms);
                self.step()?;
            }
            faults.heal(&mut self.sim);
            self.world.lock().clients_paused = true;
            self.settle()?;
        }
        Ok(())
    }

    /// Waits until all members have the same state, or the cluster reports a problem.
    fn settle(&mut self) -> Result<(), String> {
        let begin = self.now_ms;
        loop {
            self.step()?;
            let healthy = self.is_healthy();
            let same = self.have_same_state();
            let counts = &mut self.world.lock().counts.mistakes;
            if healthy && same {
                counts.healthy += 1;
                return Ok(());
            }
            if !healthy && self.now_ms >= begin + SETTLE_TIME_MS {
                counts.reported += 1;
                return Ok(());
            }
            if self.now_ms >= begin + RECOVERY_TIMEOUT_MS {
                break;
            }
        }
        Err(format!(
            "same state: managers differ, and nothing reports it\n{}",
            self.describe_managers()
        ))
    }

    /// Whether `keyhole cluster status` on the leader would say `ok`, and `keyhole manager ls` would
    /// show all members as reachable.
    fn is_healthy(&self) -> bool {
        let world = self.world.lock();
        let Some((leader, status)) = world
            .running
            .values()
            .map(|running| (running, running.replica.status()))
            .filter(|(_, status)| status.is_leader)
            .max_by_key(|(_, status)| status.term)
        else {
            return false;
        };
        let reached = status
            .followers
            .iter()
            .filter(|(_, other)| other.is_reachable())
            .map(|(id, _)| *id)
            .chain([status.member])
            .collect();
        let newest = leader.replica.digest().index;
        let differs = |id: &u64| {
            let other = world.running.get(id).map(|other| other.replica.digest());
            other.is_some_and(|other| {
                other.index < newest || leader.replica.differs(other) == Some(true)
            })
        };
        let members = status.members.keys().copied().collect();
        Health::from_voters(&members, &reached) == Health::Healthy && !reached.iter().any(differs)
    }

    /// Whether all members that the leader knows have the same state. With old disks, the cluster
    /// may have forgotten a manager that joined. Such a manager finds no leader, and says so.
    fn have_same_state(&self) -> bool {
        let Ok((leader, _)) = self.leader() else { return false };
        let members = self.read(leader, |state| state.members().keys().copied().collect());
        let members: Vec<u64> = members.unwrap_or_default();
        let world = self.world.lock();
        let mut running = members.iter().map(|member| world.running.get(member));
        let Some(Some(first)) = running.next() else { return false };
        running.all(|other| other.is_some_and(|other| same_state::is_same(first, other)))
    }

    /// Replaces the usual checks after a step, which assume that no write is lost. Kills the hosts
    /// of managers that have stopped themselves, and compares the states of the others.
    pub(super) fn check_lossy_step(&mut self) -> Result<(), String> {
        let stopped = std::mem::take(&mut self.world.lock().stopped);
        for member in stopped {
            let disk = self.world.lock().disks[&member].after_kill();
            manager::kill(&self.world, &mut self.sim, member, disk);
            let world = &mut *self.world.lock();
            world.counts.mistakes.stopped += 1;
            world.trace.record((self.now_ms, "stopped", member));
        }

        let world = &mut *self.world.lock();
        let indexes = world
            .running
            .iter()
            .map(|(id, running)| (*id, running.replica.read(State::index)))
            .collect();
        if world.checker.same_state.is_new(&indexes) {
            world.trace.record((self.now_ms, indexes));
            world.counts.mistakes.differing += world.checker.same_state.check(&world.running)?;
        }
        match world.violation.take() {
            Some(violation) => Err(violation),
            None => Ok(()),
        }
    }
}
