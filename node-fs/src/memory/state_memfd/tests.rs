//! Tests which state a worker leaves to the next worker, even if it is killed at any moment.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    AssignedGrant, AssignedTask, Assignment, FileMode, GrantId, Revision, TaskId,
};
use keyhole_domain::{SecretId, ServiceId, Timestamp, ValueKey, Version};
use keyhole_secmem::{SecretBytes, SecretFd};
use keyhole_view::{MountProperties, ShownValue, View, ViewRecord};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use super::*;
use crate::memory::registry::Task;
use crate::memory::value_memory::Extent;
use crate::memory::values::SealedValues;

fn name(secret: u8, version: u64) -> ValueKey {
    let version = Version::new(version).unwrap();
    ValueKey { secret: SecretId::from_entropy([secret; 16]), version }
}

fn key() -> SecretFd {
    SecretFd::create().unwrap()
}

fn open(file: &File, key: &SecretFd) -> (StateMemory, LoadedState) {
    StateMemory::open(file.try_clone().unwrap(), key.map().unwrap()).unwrap()
}

fn memory() -> File {
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    File::from(rustix::fs::memfd_create("keyhole-state-test", flags).unwrap())
}

/// A file in memory that has only 64 KiB of space.
fn small_memory() -> File {
    let context = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC).unwrap();
    rustix::mount::fsconfig_set_string(&context, "size", "64k").unwrap();
    rustix::mount::fsconfig_create(&context).unwrap();
    let flags = FsMountFlags::FSMOUNT_CLOEXEC;
    let none = MountAttrFlags::empty();
    // This mount is attached to no path, and disappears with its last open file.
    let mount = rustix::mount::fsmount(&context, flags, none).unwrap();
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
    File::from(rustix::fs::openat(mount, "state", flags, Mode::RWXU).unwrap())
}

/// The state as the view updater passes it to [`StateMemory::save`].
#[derive(Clone)]
struct Snapshot {
    rest: SavedState,
    tasks: BTreeMap<TaskId, TaskState>,
    values: SavedValues,
}

impl Snapshot {
    fn save(&self, memory: &mut StateMemory) {
        memory.save(&self.rest, self.changes(memory), |value| self.extent(value)).unwrap();
    }

    fn write(&self, memory: &mut StateMemory) -> WrittenState {
        memory.write(&self.rest, self.changes(memory), |value| self.extent(value)).unwrap()
    }

    /// All tasks, and those that the memory still has.
    fn changes(&self, memory: &StateMemory) -> BTreeMap<TaskId, Option<TaskState>> {
        let gone = memory.tasks().map(|id| (id, None));
        gone.chain(self.tasks.iter().map(|(id, task)| (*id, Some(task.clone())))).collect()
    }

    fn extent(&self, value: &ShownValue) -> Option<Extent> {
        self.values.get(value).copied()
    }

    /// The state that the next worker has to find.
    fn whole(&self) -> SavedState {
        let mut whole = SavedState { values: self.values.clone(), ..self.rest.clone() };
        for task in self.tasks.values() {
            whole.assignment.tasks.extend(task.assigned.clone());
            let ViewRecord { files, sets } = task.shown.as_ref().unwrap().record();
            whole.record.files.extend(files);
            whole.record.sets.extend(sets);
        }
        whole
    }
}

/// A state with `n` tasks. The service name of the first task has about 1 KiB. Each further name is
/// about 1 KiB longer. The first task has only what [`GOLDEN`] can hold.
fn state(n: u8) -> Snapshot {
    let key = |n| name(n, 1);
    let grant = |n: u8| AssignedGrant {
        id: GrantId(n.into()),
        value: key(n),
        size: u32::from(n) * 1024,
        is_written: n > 1,
        name: "pw".parse().unwrap(),
        target: "tls/pw".parse().unwrap(),
        uid: 1,
        gid: 2,
        mode: FileMode::new(0o440).unwrap(),
        window: None,
    };
    let task = |n: u8| TaskId::from_entropy([n; 16]);
    let assigned = |n: u8| AssignedTask {
        id: task(n),
        service: "web".parse().unwrap(),
        grants: [grant(n)].into(),
        rejected: None,
        on_rotate: None,
        is_canary: false,
    };
    let assignment = Assignment {
        revision: Revision { incarnation: 1, index: n.into() },
        tasks: (1..=n).map(assigned).collect(),
    };
    let live: BTreeSet<TaskId> = (1..=n).map(task).collect();
    let mounted = Timestamp(77);
    let view = View::empty(MountProperties { mounted });
    let (view, _) = view.next(&assignment, &live, Timestamp(78), |_| false);
    let value = |n: u8| {
        let shown = ShownValue { incarnation: 1, key: key(n) };
        (shown, Extent { offset: u64::from(n) << 40, length: n.into() })
    };
    let registered = |n: u8| Task {
        id: task(n),
        service: "web".repeat(usize::from(n) * 350),
        service_id: n.is_multiple_of(3).then(|| ServiceId::from_entropy([n; 16])),
        kind: crate::memory::registry::TaskKind::from_stored(
            n.into(),
            format!("/cg/{n}").into(),
            n.is_multiple_of(2),
            None,
        ),
        since: Timestamp(n.into()),
        login_uid: (n > 1).then_some(n.into()),
    };
    let views: BTreeMap<_, _> = view.task_views().collect();
    let task_state = |assigned: AssignedTask| {
        let shown = views.get(&assigned.id).cloned();
        (
            assigned.id,
            TaskState { registered: None, assigned: Some(assigned), incarnation: 1, shown },
        )
    };
    Snapshot {
        rest: SavedState {
            assignment: Assignment { revision: assignment.revision, tasks: Vec::new() },
            registered: (1..=n).map(registered).collect(),
            mounted,
            at: Timestamp(79),
            worker_starts: 3,
            ..SavedState::default()
        },
        tasks: assignment.tasks.into_iter().map(task_state).collect(),
        values: (1..=n).map(value).collect(),
    }
}

/// The extent of each task's chunk, in the order of the tasks.
fn extents(memory: &StateMemory) -> Vec<Extent> {
    let tasks: BTreeSet<TaskId> = memory.tasks().collect();
    let group = |task: &TaskId| memory.groups.get(&group_of(*task)).unwrap();
    tasks.iter().map(|task| group(task).chunk.as_ref().unwrap()._held.extent()).collect()
}

fn load(file: &File, run: &SecretFd) -> Option<SavedState> {
    open(file, run).1.unwrap()
}

#[test]
fn the_next_worker_finds_an_equal_state() {
    let file = memory();
    let run = key();
    assert_eq!(load(&file, &run), None);
    let (mut memory, _) = open(&file, &run);
    for n in [3, 1, 9, 0, 4] {
        let state = state(n);
        state.save(&mut memory);
        assert_eq!(load(&file, &run), Some(state.whole()));
    }
}

#[test]
fn a_task_is_written_again_only_when_it_changed() {
    let file = memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    let mut state = state(3);
    state.save(&mut memory);
    let before = extents(&memory);
    state.rest.at = Timestamp(80);
    let second = state.tasks.values_mut().nth(1).unwrap();
    second.assigned.as_mut().unwrap().rejected = Some("no".to_owned());
    state.save(&mut memory);
    let after = extents(&memory);
    assert_eq!((before[0], before[2]), (after[0], after[2]));
    assert_ne!(before[1], after[1]);
    assert_eq!(load(&file, &run), Some(state.whole()));
    // The chunk of a task says where the task's values are. In another incarnation, the values are
    // in other extents. So the chunk has to be written again.
    state.tasks.values_mut().for_each(|task| task.incarnation = 2);
    state.save(&mut memory);
    assert!(extents(&memory).iter().all(|extent| !after.contains(extent)));
}

#[test]
fn thousands_of_tasks_share_few_chunks() {
    let file = memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    let ids = (0..4000_u64).map(|n| {
        let random = (u128::from(n) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        TaskId::from_entropy(random.to_be_bytes())
    });
    let task = |id| (id, Some(TaskState { incarnation: 1, ..TaskState::default() }));
    memory.save(&SavedState::default(), ids.map(task).collect(), |_| None).unwrap();
    let sizes: Vec<usize> = memory.groups.values().map(|group| group.tasks.len()).collect();
    assert!(sizes.len() == 256 && sizes.iter().all(|size| *size < 40), "{sizes:?}");
}

#[test]
fn a_worker_killed_at_any_moment_leaves_the_old_state_or_the_new_one() {
    let run = key();
    for (first, second) in [(2, 5), (5, 2), (4, 4)] {
        let first = state(first);
        let second = state(second);
        for (written, current) in [(false, false), (true, false), (true, true)] {
            let file = memory();
            let (mut memory, _) = open(&file, &run);
            // Save two states first. Then the next state is written into memory that was already
            // used.
            second.save(&mut memory);
            first.save(&mut memory);
            let before: Vec<Extent> = extents(&memory);
            let next = second.write(&mut memory);
            if !written {
                // A worker that is killed while it writes may leave the new state incomplete. So
                // overwrite the second half of each new piece with zeros.
                let mut new = extents(&memory);
                new.retain(|extent| !before.contains(extent));
                for extent in new.into_iter().chain([next.record.extent()]) {
                    let rest = extent.length / 2;
                    file.write_all_at(&vec![0; rest as usize], extent.offset + rest).unwrap();
                }
            }
            if current {
                file.write_all_at(&next.header.encode(), HEADER.offset).unwrap();
            }
            let wanted = if current { &second } else { &first };
            assert_eq!(load(&file, &run), Some(wanted.whole()), "{written} {current}");
            // The next worker can save states in the same memory.
            let (mut next, _) = open(&file, &run);
            second.save(&mut next);
            assert_eq!(load(&file, &run), Some(second.whole()));
        }
    }
}

/// After an error, the view updater tries every second to save the state again. A failed attempt
/// must not use the space that the next attempt needs.
#[test]
#[ignore = "needs root"]
fn a_failed_save_leaks_no_space() {
    let file = small_memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    let small = state(3);
    let large = state(20);
    small.save(&mut memory);
    for _ in 0..100 {
        let failed = memory.save(&large.rest, large.changes(&memory), |value| large.extent(value));
        assert!(matches!(failed, Err(StateError::Memory { doing: "write", .. })), "{failed:?}");
    }
    // Do not open the memory again before this save. That would free all unused space, and the test
    // would prove nothing.
    let next = state(4);
    next.save(&mut memory);
    assert_eq!(load(&file, &run), Some(next.whole()));
}

#[test]
#[ignore = "needs root"]
fn a_task_that_was_gone_in_a_state_that_failed_is_written_again() {
    let file = small_memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    let mut snapshot = state(2);
    snapshot.save(&mut memory);
    let too_large = state(20).rest;
    let gone = memory.tasks().map(|id| (id, None)).collect();
    memory.save(&too_large, gone, |_| None).unwrap_err();
    // The manager has sent the task's values again, and they are in other extents now.
    snapshot.values.values_mut().for_each(|extent| extent.offset += 1 << 20);
    snapshot.save(&mut memory);
    assert_eq!(load(&file, &run), Some(snapshot.whole()));
}

#[test]
fn a_changed_bit_is_noticed_wherever_it_is() {
    let file = memory();
    let run = key();
    let (mut state_memory, _) = open(&file, &run);
    state(1).save(&mut state_memory);
    let chunk = extents(&state_memory)[0];
    let record = state_memory.current[1].extent();
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let found = |bytes: &[u8], run: &SecretFd| {
        let copy = memory();
        copy.write_all_at(bytes, 0).unwrap();
        open(&copy, run).1
    };
    let ends = [chunk, record].map(|extent| [extent.offset, extent.offset + extent.length - 1]);
    for at in (0..HEADER.length).chain(ends.into_iter().flatten()) {
        bytes[at as usize] ^= 4;
        assert!(found(&bytes, &run).is_err(), "byte {at}");
        bytes[at as usize] ^= 4;
    }
    assert_eq!(found(&bytes, &run).unwrap(), Some(state(1).whole()));
    assert!(matches!(found(&bytes, &key()), Err(StateError::Sealed(_))), "another run's key");
}

#[test]
fn a_state_of_another_format_is_reported_and_replaced() {
    let file = memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    state(1).save(&mut memory);
    file.write_all_at(&9_u64.to_le_bytes(), 8).unwrap();
    let (mut memory, found) = open(&file, &run);
    assert!(found.unwrap_err().to_string().contains("format 9"));
    let state = state(2);
    state.save(&mut memory);
    assert_eq!(load(&file, &run), Some(state.whole()));
}

/// A reload checks the new program while the old worker still runs.
#[test]
fn a_check_succeeds_while_the_worker_saves() {
    let file = memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    let states = [state(3), state(6)];
    states[0].save(&mut memory);
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            states.iter().cycle().take(500).for_each(|state| state.save(&mut memory));
        });
        while !worker.is_finished() {
            check(&file, run.map().unwrap()).unwrap();
        }
    });
}

#[test]
fn the_memory_does_not_grow_with_the_number_of_changes() {
    let file = memory();
    let run = key();
    let (mut memory, _) = open(&file, &run);
    let small = state(3);
    let large = state(6);
    for n in 0..200 {
        if n % 3 == 0 { &large } else { &small }.save(&mut memory);
    }
    let record = large.whole().encode().len() as u64;
    let metadata = file.metadata().unwrap();
    assert!(metadata.len() < 4 * record + 5 * 4096, "{} for {record}", metadata.len());
    let in_memory = std::os::unix::fs::MetadataExt::blocks(&metadata) * 512;
    assert!(in_memory < record + 4 * 4096, "the old record's memory was given back: {in_memory}");
}

/// What a worker of version 0.1.0 left in the first build that can hand its state on: the key, then
/// the memory of values, then the state. Later versions have to read it.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/golden/node-state");
const GOLDEN_VALUES_LEN: usize = 64;

#[test]
fn the_state_and_the_values_of_the_previous_version_are_read() {
    let held = ShownValue { incarnation: 1, key: name(1, 1) };
    let mut snapshot = state(1);
    if std::env::var("KEYHOLE_GOLDEN").is_ok_and(|word| word == "write") {
        let key = SecretFd::init_with(|key| {
            *key = [7; 32];
            Ok(())
        });
        let key = key.unwrap();
        let values = memory();
        let file = memory();
        let sealed = SealedValues::open_in(&key, values.try_clone().unwrap(), []).unwrap();
        sealed.insert(held, SecretBytes::copy_and_wipe(&mut b"s3cret".to_vec()).unwrap()).unwrap();
        snapshot.values = sealed.extents().into_iter().collect();
        snapshot.save(&mut open(&file, &key).0);
        let read = |file: &File| {
            let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
            file.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        };
        let mut values = read(&values);
        values.resize(GOLDEN_VALUES_LEN, 0);
        std::fs::write(GOLDEN, [vec![7; 32], values, read(&file)].concat()).unwrap();
    }
    let bytes = std::fs::read(GOLDEN).unwrap();
    let (old_key, rest) = bytes.split_first_chunk::<32>().unwrap();
    let (old_values, old_state) = rest.split_at(GOLDEN_VALUES_LEN);
    let key = SecretFd::init_with(|key| {
        *key = *old_key;
        Ok(())
    });
    let key = key.unwrap();
    let values = memory();
    let file = memory();
    values.write_all_at(old_values, 0).unwrap();
    file.write_all_at(old_state, 0).unwrap();
    check(&file, key.map().unwrap()).unwrap();
    let found = open(&file, &key).1.unwrap().unwrap();
    snapshot.values = found.values.clone();
    assert_eq!(found, snapshot.whole());
    let values = SealedValues::open_in(&key, values, found.values).unwrap();
    assert_eq!(values.open(&held).unwrap().slice(0, 99), b"s3cret");
}
