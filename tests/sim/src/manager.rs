//! A simulated manager. It opens its store, runs Raft, and answers other managers, nodes and
//! clients.
//!
//! Invariant: when a manager starts, it knows only what is on its disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_manager::raft::{
    Peers, RaftHandle, StartOptions, UNREACHABLE_AFTER, reconcile_membership, resign_when_stalled,
};
use keyhole_manager::store::{OnFatal, RowLoader, Store, StoreWriter};
use keyhole_state::{Command, State};
use tokio::time::{sleep, timeout};
use turmoil::Sim;

use crate::clients;
use crate::fixtures;
use crate::network::{self, SimDialer, SimNetwork};
use crate::nodes;
use crate::rng::Rng;
use crate::running::RunningManager;
use crate::world::{Order, World};
use keyhole_memdisk::MemDisk;

/// These limits are so small that managers make and install snapshots all the time. With the last,
/// there is a new generation every few changes.
const OPTIONS: [StartOptions; 3] = [
    StartOptions { log_limit: |snapshot| snapshot.max(16_000), keep_log_bytes: 4_000 },
    StartOptions { log_limit: |_| 24_000, keep_log_bytes: 4_000 },
    StartOptions { log_limit: |_| 3_000, keep_log_bytes: 1_000 },
];
const CLIENTS: u64 = 2;
/// The same as in a real manager.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Creates the store of a manager that has never run.
pub(crate) fn create_store(world: &World, member: u64) {
    let mut world = world.lock();
    let disk = world.disks.entry(member).or_default().clone();
    let created =
        Store::create_on(disk.shared(), &fixtures::identity(member), &fixtures::kek(member));
    created.expect("a store can be made");
    world.slow_disks.remove(&member);
}

/// Kills a manager. Its next start uses `disk`.
pub(crate) fn kill(world: &World, sim: &mut Sim<'_>, member: u64, disk: MemDisk) {
    let killed = {
        let world = &mut *world.lock();
        world.disks.insert(member, disk);
        world.checker.forget(member);
        world.orders.remove(&member);
        world.running.remove(&member)
    };
    sim.crash(fixtures::manager_host(member));
    // The store closes when its last user is dropped, and may then still write something. These
    // writes are lost, because they go to the previous disk.
    drop(killed);
}

/// Runs a manager until its host is stopped.
pub(crate) async fn run(world: World, member: u64) -> turmoil::Result {
    let mut rng = world.start_host(member);
    let disk = world.lock().disks[&member].clone();
    let writer_rng = Rng::new(rng.next());
    let failed = world.clone();
    let mut opened = None;
    let open = |on_fatal: OnFatal, load: RowLoader<'_>| {
        let kek = fixtures::kek(member);
        let (store, writer) = Store::open_stepped(disk.shared(), &kek, on_fatal, load)?;
        let store = Arc::new(store);
        opened = Some(store.clone());
        tokio::spawn(run_writer(world.clone(), member, writer, writer_rng));
        Ok(store)
    };
    let on_stop = Arc::new(move |reason: String| failed.stopped(member, &reason));
    let peers = Peers::default();
    let network = SimNetwork::new(peers.clone(), world.clone());
    let options = OPTIONS[rng.below(OPTIONS.len() as u64) as usize];
    let replica = RaftHandle::start(open, network, options, Arc::new(|_| ()), on_stop).await;
    let replica = match replica {
        Ok(replica) => replica.with_peers(
            peers,
            fixtures::cluster(),
            SimDialer { world: world.clone(), from: member },
        ),
        Err(error) => {
            world.report_violation(format!("m{member} does not start: {error}"));
            return Ok(());
        }
    };
    let store = opened.expect("it was opened");
    world.lock().running.insert(member, RunningManager { replica: replica.clone(), store });
    tokio::spawn(reconcile_membership(replica.clone()));
    tokio::spawn(resign_when_stalled(replica.clone()));
    tokio::spawn(watch_quorum(replica.clone()));
    tokio::spawn(nodes::dispatch(world.clone(), replica.clone()));
    tokio::spawn(run_orders(world.clone(), member, replica.clone()));
    for _ in 0..CLIENTS {
        tokio::spawn(clients::run(world.clone(), member, replica.clone(), Rng::new(rng.next())));
    }
    if member == 1 {
        tokio::spawn(bootstrap_cluster(replica.clone()));
    }
    network::serve(replica).await;
    Ok(())
}

/// Commits the store's queued changes, each time after a simulated disk latency.
async fn run_writer(world: World, member: u64, mut writer: StoreWriter, mut rng: Rng) {
    loop {
        sleep(Duration::from_millis(rng.between(1, 9))).await;
        let slow_flush = world.lock().slow_disks.get(&member).cloned();
        if let Some(millis) = slow_flush
            && !writer.is_idle()
        {
            sleep(Duration::from_millis(rng.between(millis.start, millis.end))).await;
        }
        if !writer.step() {
            return;
        }
    }
}

/// Periodically catches up with the leader. That is how a real manager notices that it is
/// partitioned, or that it is ahead of the leader.
async fn watch_quorum(replica: RaftHandle) {
    loop {
        let _ = timeout(QUORUM_CHECK_INTERVAL, replica.catch_up()).await;
        sleep(QUORUM_CHECK_INTERVAL).await;
    }
}

/// Creates the cluster with its first members, its nodes and a service. Does nothing if the cluster
/// already exists.
async fn bootstrap_cluster(replica: RaftHandle) {
    replica.bootstrap(fixtures::peer(1)).await.expect("a cluster of one can be made");
    if replica.read(|state| state.cluster().is_some()) {
        return;
    }
    let mut commands = vec![fixtures::init()];
    for member in 2..=fixtures::FOUNDERS {
        commands
            .push(Command::AddMember { member: fixtures::member(member), keys: fixtures::keys() });
    }
    commands.extend(nodes::initial_commands());
    for command in commands {
        // Faults begin only later, so every command should succeed. If a command fails anyway, the
        // first phase of the simulation reports an error.
        let _ = replica.propose(fixtures::envelope(1, command)).await;
    }
}

async fn run_orders(world: World, member: u64, replica: RaftHandle) {
    loop {
        sleep(Duration::from_millis(20)).await;
        let order = world.lock().orders.entry(member).or_default().pop_front();
        if let Some(order) = order {
            execute(&world, member, &replica, order).await;
        }
    }
}

async fn execute(world: &World, member: u64, replica: &RaftHandle, order: Order) {
    let propose = async |command| {
        // The answer is not needed. The list of members in the replicated state shows whether the
        // command was done.
        let _ = replica.propose(fixtures::envelope(member, command)).await;
    };
    match order {
        Order::Join(id) => {
            propose(Command::AddMember { member: fixtures::member(id), keys: fixtures::keys() })
                .await;
        }
        Order::Promote(id) => propose(Command::PromoteMember { id, keys: fixtures::keys() }).await,
        Order::Demote(id) => {
            if let Some(voters) = voters_if_removable(replica, id) {
                propose(Command::DemoteMember { id, voters }).await;
            }
        }
        Order::Remove(id) => {
            if let Some(voters) = voters_if_removable(replica, id) {
                propose(Command::RemoveMember { id, voters }).await;
            }
        }
        Order::RemoveLost(id) => {
            let silent = replica.status().followers.get(&id).map(|lost| lost.since_contact);
            if silent.is_some_and(|silent| silent.is_none_or(|silent| silent >= UNREACHABLE_AFTER))
            {
                propose(Command::RemoveMember { id, voters: BTreeSet::new() }).await;
            }
        }
        Order::HandOver => drop(replica.transfer_leadership(None).await),
        Order::ProveWritable => clients::prove_writable(world, member, replica).await,
    }
}

/// Returns the voters if this manager leads, and the cluster keeps a quorum without the manager
/// `id`. A real leader makes the same check before a manager loses its vote.
fn voters_if_removable(replica: &RaftHandle, id: u64) -> Option<BTreeSet<u64>> {
    let status = replica.status();
    if !status.is_leader {
        return None;
    }
    let voting: BTreeSet<u64> =
        status.members.iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| *id).collect();
    let mut reached = voting.clone();
    reached.retain(|voter| {
        let silent = status.followers.get(voter).and_then(|other| other.since_contact);
        *voter == status.member || silent.is_some_and(|silent| silent < UNREACHABLE_AFTER)
    });
    replica.read(|state: &State| {
        state.check_quorum_without(id, &voting, &reached).is_ok().then(|| state.voters())
    })
}
