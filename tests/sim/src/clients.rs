//! Clients that create, rotate, roll back and read secrets. They also record the answers.
//!
//! Invariant: the checks use only definite outcomes. A command with an unknown outcome may or may
//! not have been applied.

use std::time::Duration;

use keyhole_domain::{Labels, SecretId, Version};
use keyhole_manager::raft::{ProposeError, RaftHandle};
use keyhole_state::{Command, RotateItem, State};
use tokio::time::sleep;

use crate::fixtures;
use crate::invariants::acknowledged::WrittenVersion;
use crate::rng::Rng;
use crate::world::World;

/// When there are this many secrets, the clients create no more. They continue to change and read
/// the existing secrets.
const MAX_SECRETS: u64 = 12;

/// Sends requests to this manager until it is killed.
pub(crate) async fn run(world: World, member: u64, replica: RaftHandle, mut rng: Rng) {
    loop {
        sleep(Duration::from_millis(rng.between(5, 120))).await;
        let (clients_paused, created) = {
            let world = world.lock();
            (world.clients_paused, world.next_secret)
        };
        if clients_paused || replica.read(|state| !state.voters().contains(&member)) {
            continue;
        }
        match rng.below(10) {
            0..4 => read(&world, &replica).await,
            4 if created <= MAX_SECRETS => {
                create(&world, member, &replica, &mut rng).await;
            }
            5 => roll_back(&world, member, &replica, &mut rng).await,
            _ => rotate(&world, member, &replica, &mut rng).await,
        }
    }
}

/// Retries creating a secret until it succeeds, which proves that the manager accepts writes.
pub(crate) async fn prove_writable(world: &World, member: u64, replica: &RaftHandle) {
    let mut rng = Rng::new(member);
    while !world.lock().proven.contains_key(&member) {
        if create(world, member, replica, &mut rng).await {
            let applied = replica.read(State::index);
            world.lock().proven.insert(member, applied);
        } else {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

fn any_secret(replica: &RaftHandle, rng: &mut Rng) -> Option<SecretId> {
    let ids: Vec<SecretId> = replica.read(|state| state.secrets().keys().copied().collect());
    rng.pick(&ids)
}

/// A new mark, which makes a value different from all others.
fn next_mark(world: &World) -> u64 {
    let mut world = world.lock();
    world.next_mark += 1;
    world.next_mark
}

async fn create(world: &World, member: u64, replica: &RaftHandle, rng: &mut Rng) -> bool {
    let number = {
        let mut world = world.lock();
        world.next_secret += 1;
        world.next_secret
    };
    let id = fixtures::secret(number);
    let mark = next_mark(world);
    let command = Command::CreateSecret {
        id,
        name: format!("secret-{number}").parse().expect("it is a name"),
        labels: Labels::default(),
        value: fixtures::value(mark, rng.below(400) as usize),
    };
    write(
        world,
        member,
        replica,
        command,
        Some(WrittenVersion { id, version: Version::FIRST, mark }),
    )
    .await
}

async fn rotate(world: &World, member: u64, replica: &RaftHandle, rng: &mut Rng) {
    let Some(id) = any_secret(replica, rng) else { return };
    let Some(last) = replica.read(|state| Some(state.secrets().get(&id)?.last)) else { return };
    let version = last.next();
    let mark = next_mark(world);
    let value = fixtures::value(mark, rng.below(400) as usize);
    let command = Command::RotateSecrets {
        items: vec![RotateItem { id, version, value }],
        results: Vec::new(),
        mismatches: Vec::new(),
    };
    write(world, member, replica, command, Some(WrittenVersion { id, version, mark })).await;
}

async fn roll_back(world: &World, member: u64, replica: &RaftHandle, rng: &mut Rng) {
    let Some(id) = any_secret(replica, rng) else { return };
    let command = Command::RollbackSecret { id, to: None, results: Vec::new() };
    write(world, member, replica, command, None).await;
}

/// Proposes a command and records the outcome. `written` is the version that the command makes.
/// Returns whether the command was done.
async fn write(
    world: &World,
    member: u64,
    replica: &RaftHandle,
    command: Command,
    written: Option<WrittenVersion>,
) -> bool {
    let outcome = replica.propose(fixtures::envelope(member, command)).await;
    let mut world = world.lock();
    match outcome {
        Ok(committed) if committed.result.is_ok() => {
            world.counts.written += 1;
            world.trace.record(("written", member, committed.index));
            world.checker.acknowledged.written(committed.index, written);
            true
        }
        Ok(committed) => {
            world.counts.rejected += 1;
            world.trace.record(("rejected", member, committed.index));
            // The refused command also has an entry in the log. Later reads must not be older than
            // this entry.
            world.checker.acknowledged.written(committed.index, None);
            if let Some(written) = written {
                world.checker.rejected.record(written.mark);
            }
            false
        }
        Err(ProposeError::NotLeader { .. } | ProposeError::Refused { .. }) => {
            world.counts.undone += 1;
            world.trace.record(("undone", member));
            if let Some(written) = written {
                world.checker.rejected.record(written.mark);
            }
            false
        }
        Err(error) => {
            world.counts.unknown += 1;
            world.trace.record(("unknown", member, error.to_string()));
            false
        }
    }
}

async fn read(world: &World, replica: &RaftHandle) {
    let min_index = world.lock().checker.acknowledged.min_index();
    let member = replica.identity().member;
    if replica.catch_up().await.is_err() {
        world.lock().counts.unread += 1;
        return;
    }
    let mut world = world.lock();
    let checked = replica.read(|state| {
        world.counts.read += 1;
        world.trace.record(("read", member, state.index()));
        world.checker.acknowledged.read(member, state, min_index)
    });
    world.check(checked);
}
