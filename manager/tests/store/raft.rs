//! Tests of Raft on the real store: openraft's own storage tests, and tests of restarts, snapshots
//! and purges.
use crate::support::{MemDisk, identity, kek, names, new_disk, open_dir, renew};
use keyhole_domain::{Labels, NodeId, SecretId, Timestamp, Version};
use keyhole_manager::raft::{
    LogEvent, LogObserver, LogStore, Peer, PeerCalls, Peers, ProposeError, RaftHandle,
    SnapshotData, SnapshotInput, StartOptions, StateMachine, TypeConfig,
};
use keyhole_manager::store::{OnFatal, RowLoader, Store, StoreError};
use keyhole_proto::v1;
use keyhole_state::{
    Actor, Command, Envelope, InitCluster, Rejection, SealedValue, State, fixture,
};
use openraft::alias::SnapshotMetaOf;
use openraft::errors::RPCError;
use openraft::network::RPCOption;
use openraft::raft::VoteRequest;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder, StorageError, Vote};
use prost::Message;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(20);

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = new_dir();
        let (store, machine) = StateMachine::open(dir.path(), &kek(), no_observer()).unwrap();
        Ok((dir, LogStore::new(store), machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(OnDisk).await.unwrap();
}

/// Seed 410 of the simulation's `mistakes` gets here: after old disks, a leader announces a commit
/// that it does not have.
#[tokio::test]
async fn a_commit_beyond_the_log_is_refused() {
    let dir = new_dir();
    let (store, _machine) = StateMachine::open(dir.path(), &kek(), no_observer()).unwrap();
    let mut log = LogStore::new(store);
    let at = |index| openraft::testing::log_id::<TypeConfig>(5, 1, index);
    log.purge(at(215)).await.unwrap();
    log.save_committed(Some(at(215))).await.unwrap();
    let error = log.save_committed(Some(at(216))).await.unwrap_err().to_string();
    assert!(error.contains("Old disks"), "{error}");
    assert_eq!(log.read_committed().await.unwrap(), Some(at(215)));
}

/// An observer that ignores all events.
fn no_observer() -> LogObserver {
    Arc::new(|_| ())
}

fn new_dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    Store::create(dir.path(), &identity(), &kek()).unwrap();
    dir
}

fn id<T: std::str::FromStr<Err: std::fmt::Debug>>(number: usize) -> T {
    format!("{number:0>25}").parse().unwrap()
}

fn envelope(command: Command) -> Envelope {
    Envelope {
        at: Timestamp(7),
        actor: Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None },
        via: 1,
        command,
    }
}

fn init() -> Envelope {
    envelope(Command::Init(Box::new(InitCluster { id: id(1), ..fixture::init_cluster() })))
}

fn secret(number: usize, size: usize) -> Envelope {
    let value = SealedValue {
        epoch: 1,
        salt: [4; 32],
        ciphertext: vec![number as u8; size + 16],
        expires_at: None,
    };
    envelope(Command::CreateSecret {
        id: id(number),
        name: format!("secret-{number}").parse().unwrap(),
        labels: Labels::default(),
        value,
    })
}

fn peer() -> Peer {
    Peer { address: "127.0.0.1:7000".into(), name: "manager".into() }
}

fn opener(dir: &Path) -> impl FnOnce(OnFatal, RowLoader<'_>) -> Result<Arc<Store>, StoreError> {
    |on_fatal, load| Store::open(dir, &kek(), on_fatal, load).map(Arc::new)
}

async fn start_with(dir: &Path, options: StartOptions, observer: LogObserver) -> RaftHandle {
    let on_stop = Arc::new(|reason: String| panic!("stopped: {reason}"));
    let raft =
        RaftHandle::start(opener(dir), Peers::default(), options, observer, on_stop).await.unwrap();
    raft.bootstrap(peer()).await.unwrap();
    assert!(raft.wait_leader(TIMEOUT).await, "no leader");
    raft
}

/// A manager that writes a new generation for each 200,000 bytes of its log.
async fn start_on(disk: &MemDisk, observer: LogObserver) -> RaftHandle {
    let open = |on_fatal: OnFatal, load: RowLoader<'_>| {
        Store::open_on(disk.shared(), &kek(), on_fatal, load).map(Arc::new)
    };
    let options = StartOptions { log_limit: |_| 200_000, keep_log_bytes: 50_000 };
    let on_stop = Arc::new(|reason: String| panic!("stopped: {reason}"));
    let raft = RaftHandle::start(open, Peers::default(), options, observer, on_stop).await.unwrap();
    raft.bootstrap(peer()).await.unwrap();
    assert!(raft.wait_leader(TIMEOUT).await, "no leader");
    raft
}

async fn start(dir: &Path) -> RaftHandle {
    start_with(dir, StartOptions::default(), no_observer()).await
}

fn state(raft: &RaftHandle) -> State {
    raft.read(State::clone)
}

/// Checks that two states have the same content. Their indexes may differ, because a new leader
/// adds entries that change nothing.
fn assert_same(left: &State, right: &State) {
    let rows = |state: &State| -> Vec<_> {
        state.row_keys().into_iter().map(|key| state.row(key)).collect()
    };
    assert!(rows(left) == rows(right), "the states differ");
    assert_eq!(left.value_bytes(), right.value_bytes());
    assert!(left.secrets() == right.secrets() && left.services() == right.services());
}

/// Creates the cluster and `count` secrets.
async fn populate(raft: &RaftHandle, count: usize, size: usize) {
    raft.propose(init()).await.unwrap().result.unwrap();
    for number in 1..=count {
        raft.propose(secret(number, size)).await.unwrap().result.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_commands_survive_a_restart() {
    let dir = new_dir();
    let raft = start(dir.path()).await;
    populate(&raft, 20, 100).await;
    let refused = raft.propose(secret(3, 100)).await.unwrap();
    assert!(matches!(refused.result, Err(Rejection::Exists { .. } | Rejection::IdTaken { .. })));
    let before = state(&raft);
    assert_eq!(before.index(), refused.index);
    raft.shutdown().await.unwrap();
    assert!(matches!(raft.propose(secret(99, 1)).await, Err(ProposeError::Stopped { .. })));

    let raft = start(dir.path()).await;
    let latest = raft.read_latest(State::clone).await.unwrap();
    assert_same(&latest, &before);
    assert!(latest.index() > before.index(), "a new term began");
    raft.propose(secret(21, 100)).await.unwrap().result.unwrap();
    assert_eq!(state(&raft).secrets().len(), 21);
    let status = raft.status();
    assert!(status.is_leader && status.members[&1] == (peer(), true), "{status:?}");
    raft.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_manager_replays_the_tail_over_its_rows() {
    let dir = new_dir();
    let raft = start(dir.path()).await;
    populate(&raft, 30, 2000).await;
    let before = state(&raft);
    // This copy is like the files after a kill. It has every acknowledged entry, but does not
    // say that the last one was applied.
    let copy = tempfile::tempdir().unwrap();
    for name in ["snapshot-1", "log-1", "mark-1"] {
        fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    raft.shutdown().await.unwrap();
    let (store, mut machine) = StateMachine::open(copy.path(), &kek(), no_observer()).unwrap();
    let (applied, _) = machine.applied_state().await.unwrap();
    let last = store.log_bounds().last.unwrap().index;
    assert!(applied.map_or(0, |id| id.index) < last, "the copy has a tail to replay");
    drop((machine, store));
    let raft = start(copy.path()).await;
    assert_same(&raft.read_latest(State::clone).await.unwrap(), &before);
    raft.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_are_all_applied_once() {
    let dir = new_dir();
    let records = Arc::new(Mutex::new(Vec::new()));
    let seen = records.clone();
    let observer: LogObserver = Arc::new(move |observed| match observed {
        LogEvent::Opened(index) => assert_eq!(index, 0),
        LogEvent::Applied(records) => {
            seen.lock().unwrap().push(Vec::from_iter(records.iter().map(|record| record.index)))
        }
        skipped @ LogEvent::Skipped { .. } => panic!("{skipped:?}"),
    });
    let raft = start_with(dir.path(), StartOptions::default(), observer).await;
    let mut changes = raft.subscribe();
    raft.propose(init()).await.unwrap().result.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 1..=200 {
        let raft = raft.clone();
        tasks.spawn(async move {
            let done = raft.propose(secret(number, 50)).await.unwrap();
            done.result.unwrap();
            assert!(raft.read(|state| state.secrets().contains_key(&id::<SecretId>(number))));
            done.index
        });
    }
    let mut indexes = tasks.join_all().await;
    indexes.sort_unstable();
    let last = *indexes.last().unwrap();
    indexes.dedup();
    assert_eq!(indexes.len(), 200);
    assert!(raft.wait_applied(last, TIMEOUT).await);
    assert!(!raft.wait_applied(last + 1, Duration::from_millis(10)).await);
    let batches = records.lock().unwrap().clone();
    let records = batches.concat();
    assert_eq!(records.len(), 201);
    assert!(records.is_sorted(), "audited in the log's order");
    let mut announced = vec![];
    while announced.last() != Some(&last) {
        announced.push(changes.recv().await.unwrap().index);
    }
    // The leader's blank entry has no record, and may be announced after the subscription.
    announced.retain(|index| *index >= records[0]);
    let ends = Vec::from_iter(batches.iter().filter_map(|batch| batch.last().copied()));
    assert_eq!(announced, ends, "each batch is announced once, with its last index");
    assert!(records.windows(2).all(|pair| pair[1] == pair[0] + 1), "{records:?}");
    raft.shutdown().await.unwrap();
}

/// A follower answers its caller when it sees the entry applied. The audit log must have the line
/// by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_gets_a_batch_at_once_and_before_subscribers() {
    let announced = Arc::new(OnceLock::<watch::Receiver<u64>>::new());
    let (sender, batches) = std::sync::mpsc::channel();
    let known = announced.clone();
    let observer: LogObserver = Arc::new(move |event| {
        if let (LogEvent::Applied([first, rest @ ..]), Some(known)) = (event, known.get()) {
            sender.send((1 + rest.len(), *known.borrow() < first.index)).unwrap();
        }
    });
    let raft = start_on(&new_disk(), observer).await;
    populate(&raft, 0, 0).await;
    announced.set(raft.applied()).unwrap();
    futures::future::join_all((1..=100).map(|number| raft.propose(secret(number, 10)))).await;
    let (sizes, early): (Vec<usize>, Vec<bool>) = batches.try_iter().unzip();
    assert!(sizes.iter().sum::<usize>() == 100 && sizes.len() < 100, "{sizes:?}");
    assert!(!early.contains(&false));
    raft.shutdown().await.unwrap();
}

/// The background work sleeps during such changes, so it would miss one that is marked wrongly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_learn_whether_only_secrets_have_changed() {
    let raft = start_on(&new_disk(), no_observer()).await;
    populate(&raft, 0, 0).await;
    let mut changes = raft.subscribe();
    let shred = || envelope(Command::Shred);
    for (commands, expected) in [
        (vec![secret(1, 10), secret(2, 10)], true),
        (vec![secret(1, 10)], false),
        (vec![secret(3, 10), shred(), secret(4, 10)], false),
    ] {
        futures::future::join_all(commands.into_iter().map(|command| raft.propose(command))).await;
        let all = Vec::from_iter(std::iter::from_fn(|| changes.try_recv().ok()));
        assert_eq!(all.iter().all(|change| change.only_secrets), expected, "{all:?}");
    }
    raft.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_log_becomes_a_snapshot_and_is_purged() {
    let dir = new_dir();
    let options = StartOptions { log_limit: |_| 200_000, keep_log_bytes: 50_000 };
    let raft = start_with(dir.path(), options, no_observer()).await;
    populate(&raft, 120, 10_000).await;
    let mut applied = raft.applied();
    let mut number = 121;
    while raft.status().snapshot.is_none_or(|index| index < 100) {
        raft.propose(secret(number, 1000)).await.unwrap().result.unwrap();
        number += 1;
        applied.changed().await.unwrap();
    }
    let before = state(&raft);
    raft.shutdown().await.unwrap();
    let (store, machine) = StateMachine::open(dir.path(), &kek(), no_observer()).unwrap();
    let bounds = store.log_bounds();
    assert!(bounds.purged.is_some_and(|purged| purged.index > 50), "{bounds:?}");
    drop((machine, store));
    let raft = start_with(dir.path(), options, no_observer()).await;
    assert_same(&raft.read_latest(State::clone).await.unwrap(), &before);
    raft.propose(secret(9999, 10)).await.unwrap().result.unwrap();
    raft.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_waits_for_a_generation_to_release_the_directory() {
    let dir = new_dir();
    let raft = start(dir.path()).await;
    let draft = raft.store().begin_generation(None).unwrap();
    let mut stop = std::pin::pin!(raft.shutdown());
    assert!(tokio::time::timeout(Duration::from_millis(500), &mut stop).await.is_err());
    drop(draft);
    stop.await.unwrap();
    open_dir(dir.path(), &kek()).unwrap();
}

/// After a snapshot, the log may grow by more than the limit before a new entry is applied. A
/// snapshot at that time would end at the same index as the last snapshot. The manager could not
/// see that the new snapshot is done, and would never start another. So the manager has to wait for
/// an applied entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_continue_after_more_than_the_limit_was_in_flight() {
    let disk = new_disk();
    let raft = start_on(&disk, no_observer()).await;
    populate(&raft, 5, 10_000).await;
    let applied = *raft.applied().borrow();
    raft.renew_store(None, false, |_, _| ()).await.unwrap();
    let wait = |within| raft.raft().wait(Some(within));
    let at = wait(TIMEOUT)
        .metrics(|now| now.snapshot.is_some_and(|id| id.index == applied), "all in a snapshot")
        .await;
    assert_eq!(at.unwrap().last_applied.map(|id| id.index), Some(applied));
    let writes: Vec<_> = {
        let (held, holding) = std::sync::mpsc::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let disk = disk.clone();
        let holder = std::thread::spawn(move || {
            let _frozen = disk.state();
            held.send(()).unwrap();
            let _ = released.recv();
        });
        holding.recv().unwrap();
        let propose = |number| {
            let raft = raft.clone();
            tokio::spawn(async move { raft.propose(secret(number, 10_000)).await })
        };
        let writes = (100..130).map(propose).collect();
        let taken = wait(TIMEOUT)
            .metrics(|now| now.last_log_index >= Some(applied + 30), "all of it in the log")
            .await;
        assert_eq!(taken.unwrap().last_applied.map(|id| id.index), Some(applied), "on its way");
        drop(release);
        holder.join().unwrap();
        writes
    };
    for write in writes {
        write.await.unwrap().unwrap().result.unwrap();
    }
    let more = wait(TIMEOUT)
        .metrics(|now| now.snapshot.is_some_and(|id| id.index > applied), "another snapshot")
        .await;
    more.unwrap();
    raft.shutdown().await.unwrap();
}

/// After each frame, secrets are removed and added on both sides of the scan's cursor. More
/// rows change than the scan reads while changes wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_that_change_during_a_generation_are_written_again() {
    let dir = new_dir();
    let raft = start(dir.path()).await;
    populate(&raft, 400, 8000).await;
    let rounds = Mutex::new(0..4);
    let change = async |round: usize| {
        for number in (1 + round..=400).step_by(8) {
            let remove = Command::RemoveSecret { id: id(number) };
            raft.propose(envelope(remove)).await.unwrap().result.unwrap();
            raft.propose(secret(1000 + number, 10)).await.unwrap().result.unwrap();
        }
    };
    let between_frames = |_, _| {
        let Some(round) = rounds.lock().unwrap().next() else { return };
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(change(round)));
    };
    raft.renew_store(None, true, between_frames).await.unwrap();
    assert!(rounds.lock().unwrap().start >= 3, "there were too few pieces");
    let before = state(&raft);
    assert_eq!(raft.status().snapshot, Some(before.index()), "the log has nothing to add");
    raft.shutdown().await.unwrap();
    let kept = open_dir(dir.path(), &kek()).unwrap().read_log(0..u64::MAX, u64::MAX);
    assert_eq!(kept.unwrap().len(), 0, "after a shred, no entry has a removed value");
    let raft = start(dir.path()).await;
    assert_same(&state(&raft), &before);
    raft.shutdown().await.unwrap();
}

/// The audit log may have removed the lines of these entries long ago, and would write them again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_from_before_a_restart_are_not_observed_again() {
    let disk = new_disk();
    let raft = start_on(&disk, no_observer()).await;
    populate(&raft, 30, 10).await;
    let last = state(&raft).index();
    let killed = disk.after_kill();
    raft.shutdown().await.unwrap();
    for (disk, expected) in [(disk, vec![]), (killed, vec![last])] {
        let (sender, observed) = std::sync::mpsc::channel();
        let observer: LogObserver = Arc::new(move |event| {
            if let LogEvent::Applied(records) = event {
                records.iter().for_each(|record| sender.send(record.index).unwrap());
            }
        });
        let raft = start_on(&disk, observer).await;
        assert_eq!(raft.read_latest(|state| state.secrets().len()).await, Ok(30));
        assert_eq!(Vec::from_iter(observed.try_iter()), expected);
        raft.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_aborts_compaction_but_not_commits() {
    let disk = new_disk();
    disk.state().nearly_full = true;
    let raft = start_on(&disk, no_observer()).await;
    populate(&raft, 30, 10_000).await;
    assert!(raft.wait_status(TIMEOUT, |_| raft.compaction_error().is_some()).await);
    assert!(raft.compaction_error().unwrap().contains("no space left to write /data/snapshot-2"));
    raft.propose(secret(99, 10)).await.unwrap().result.unwrap();
    assert!(names(&disk).contains(&"log-1".to_owned()) && raft.status().snapshot.is_none());
    disk.state().nearly_full = false;
    assert!(raft.wait_status(TIMEOUT, |_| raft.compaction_error().is_none()).await);
    assert_eq!(names(&disk), ["log-2", "mark-2", "snapshot-2"]);
    raft.shutdown().await.unwrap();
}

/// A snapshot of a filled manager, in chunks.
async fn snapshot_chunks(dir: &Path) -> (State, Vec<v1::SnapshotChunk>) {
    let raft = start(dir).await;
    populate(&raft, 40, 100_000).await;
    let before = state(&raft);
    raft.shutdown().await.unwrap();
    let (_store, mut machine) = StateMachine::open(dir, &kek(), no_observer()).unwrap();
    let snapshot =
        machine.try_create_snapshot_builder(true).await.unwrap().build_snapshot().await.unwrap();
    let mut chunks = Vec::new();
    let mut keep = |chunk| {
        chunks.push(chunk);
        true
    };
    snapshot.snapshot.for_each_chunk(&snapshot.meta, &mut keep).unwrap();
    (before, chunks)
}

fn assemble(
    chunks: &[v1::SnapshotChunk],
) -> std::io::Result<(SnapshotMetaOf<TypeConfig>, SnapshotData)> {
    let mut input = SnapshotInput::default();
    for chunk in chunks {
        input.push(chunk.clone())?;
    }
    input.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_travels_in_chunks_and_replaces_everything() {
    let dir = new_dir();
    let (before, chunks) = snapshot_chunks(dir.path()).await;
    assert!(chunks.len() > 3, "4 MB in {} chunks", chunks.len());
    for cut in 0..chunks.len() {
        assert!(assemble(&chunks[..cut]).is_err(), "{cut} chunks are not all");
    }
    assert!(assemble(&chunks[1..]).is_err(), "no header");

    let other = new_dir();
    {
        let skipped = Arc::new(Mutex::new(Vec::new()));
        let sink = skipped.clone();
        let observer: LogObserver = Arc::new(move |observed| match observed {
            LogEvent::Skipped { from, to } => sink.lock().unwrap().push((from, to)),
            LogEvent::Opened(index) => assert_eq!(index, 0),
            applied @ LogEvent::Applied(_) => panic!("{applied:?}"),
        });
        let (store, mut machine) = StateMachine::open(other.path(), &kek(), observer).unwrap();
        // Raft saves the sender's vote before it installs a snapshot.
        LogStore::new(store).save_vote(&Vote::new(1, 1)).await.unwrap();
        let (meta, data) = assemble(&chunks).unwrap();
        machine.install_snapshot(&meta, data).await.unwrap();
        let last = meta.last_log_id.unwrap().index;
        assert_eq!(*skipped.lock().unwrap(), [(1, last)], "what this manager has not seen");
        // When the same snapshot is installed again, no entries are reported as skipped.
        machine.install_snapshot(&meta, assemble(&chunks).unwrap().1).await.unwrap();
        assert_eq!(skipped.lock().unwrap().len(), 1);
        assert_eq!(machine.applied_state().await.unwrap().0, meta.last_log_id);
        let current = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(current.meta, meta);
    }
    let raft = start(other.path()).await;
    assert_same(&raft.read(State::clone), &before);
    let version = raft.read(|state| {
        let secret = &state.secrets()[&id::<SecretId>(7)];
        secret.versions.get(Version::FIRST).unwrap().value.ciphertext.clone()
    });
    assert_eq!(version, vec![7; 100_016]);
    raft.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_own_secrets_are_kept_beside_the_state() {
    let dir = new_dir();
    let raft = start(dir.path()).await;
    let key = crate::support::secret(b"own private key");
    raft.local_put("hpke", Some(key)).await.unwrap();
    raft.shutdown().await.unwrap();
    let raft = start(dir.path()).await;
    let key = raft.store().local_get("hpke").unwrap().unwrap();
    assert_eq!(key.as_slice(), b"own private key");
    assert!(raft.store().local_get("other").unwrap().is_none());
    raft.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_unreachable_peer_grants_no_vote_and_is_reported() {
    let peer = Peer { address: "10.1.2.3:7000".into(), name: id::<NodeId>(5).to_string() };
    let mut client = Peers::default().new_client(2, &peer).await;
    let request = VoteRequest::new(Vote::new(3, 1), None);
    let error = client.pre_vote(request, RPCOption::new(TIMEOUT)).await.unwrap_err();
    assert!(matches!(error, RPCError::Unreachable(_)), "{error}");
    assert!(error.to_string().contains("10.1.2.3:7000"), "{error}");
}

/// A newer version has raised the cluster level. This program does not know the rules of that
/// level, so it stops, and leaves everything as it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_stops_at_a_level_that_it_does_not_know() {
    let level = keyhole_domain::NEWEST_LEVEL + 1;
    let dir = new_dir();
    let reasons = Arc::new(Mutex::new(Vec::new()));
    let sink = reasons.clone();
    let on_stop = Arc::new(move |reason: String| sink.lock().unwrap().push(reason));
    let options = StartOptions::default();
    let peers = Peers::default();
    let key = kek();
    let start = || {
        RaftHandle::start(
            opener(dir.path()),
            peers.clone(),
            options,
            no_observer(),
            on_stop.clone(),
        )
    };
    let raft = start().await.unwrap();
    let raise = v1::envelope::RaiseLevel { level, members: vec![1] };
    let log =
        |index| Some(v1::LogRef { leader: Some(v1::LeaderRef { term: 1, member: 2 }), index });
    let envelope = v1::Envelope {
        at: 1,
        actor: Some(v1::Actor { subject: None, who: Some(v1::actor::Who::Manager(2)) }),
        via: 2,
        command: Some(v1::envelope::Command::RaiseLevel(raise)),
    };
    let payload = Some(v1::log_entry::Payload::Command(envelope));
    let call = v1::AppendRequest {
        to: identity().member,
        vote: Some(v1::Vote { leader: log(0).unwrap().leader, committed: true }),
        entries: vec![v1::LogEntry { log: log(0), payload, proposal: 0 }],
        ..v1::AppendRequest::default()
    };
    PeerCalls::new(raft.clone()).append(call).await.unwrap_err();
    let reason = reasons.lock().unwrap().pop().unwrap();
    let expected = format!("the cluster is at level {level}");
    assert!(reason.contains("too old for its cluster") && reason.contains(&expected), "{reason}");
    raft.shutdown().await.unwrap();
    drop(raft);

    let (store, machine) = StateMachine::open(dir.path(), &key, no_observer()).unwrap();
    let row = v1::Row { row: Some(v1::row::Row::Level(v1::LevelRow { level })) };
    renew(&store, &[(b"level".to_vec(), row.encode_to_vec())].into(), None).unwrap();
    drop((machine, store));
    let refused = start().await.err().unwrap().to_string();
    assert!(refused.contains("No data is lost") && refused.contains(&expected), "{refused}");
    assert!(!refused.contains("damaged"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_command_never_enters_the_log() {
    let dir = new_dir();
    let raft = start(dir.path()).await;
    populate(&raft, 1, 100).await;
    let before = raft.applied().borrow().to_owned();
    assert!(matches!(raft.propose(secret(2, 20 << 20)).await, Err(ProposeError::TooLarge { .. })));
    assert_eq!(raft.propose(secret(3, 100)).await.unwrap().index, before + 1);
    raft.shutdown().await.unwrap();
}
