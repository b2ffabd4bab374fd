//! Tests what callers see after each change. Also tests what they see if the worker dies and the
//! next worker takes over.

use std::fs::File;
use std::os::fd::OwnedFd;

use keyhole_domain::{AssignedGrant, AssignedTask, FileMode, GrantId, SecretId, Version};
use keyhole_secmem::{SecretBytes, SecretFd};
use keyhole_view::{FileState, Ino, MountProperties, ShownValue};

use super::*;
use crate::kernel::cgroups::CgroupRoot;
use crate::memory::handles::HandleCounts;
use crate::memory::values::SealedValues;
use crate::serve::caller::IdentitySource;

/// Everything that outlives a worker.
struct SupervisorMemory {
    state: OwnedFd,
    handles: OwnedFd,
    values: OwnedFd,
    key: SecretFd,
    dir: tempfile::TempDir,
}

fn memfd() -> OwnedFd {
    rustix::fs::memfd_create("keyhole-core-test", rustix::fs::MemfdFlags::CLOEXEC).unwrap()
}

impl SupervisorMemory {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key = SecretFd::create().unwrap();
        Self { state: memfd(), handles: HandleCounts::create().unwrap(), values: memfd(), key, dir }
    }

    /// Starts a worker that takes over from the last worker, in the same way as `worker.rs` does.
    fn worker(&self) -> (ViewUpdater, UpdaterHandle) {
        let state = File::from(self.state.try_clone().unwrap());
        let (memory, found) = StateMemory::open(state, self.key.map().unwrap()).unwrap();
        let saved = found.unwrap().unwrap_or_default();
        let tasks = saved.registered.clone();
        let registry = TaskRegistry::resume(self.dir.path(), "boot".to_owned(), tasks);
        let values = File::from(self.values.try_clone().unwrap());
        let held = saved.values.iter().map(|(key, extent)| (*key, *extent));
        let values = SealedValues::open_in(&self.key, values, held).unwrap();
        let view = View::resume(MountProperties { mounted: saved.mounted }, saved.record.clone());
        let handles = HandleCounts::load(self.handles.try_clone().unwrap()).unwrap();
        let published_view = PublishedView::new(view, handles, values);
        let root = Arc::new(CgroupRoot::find().unwrap());
        let callers = Arc::new(CallerResolver::new(root, IdentitySource::Auto));
        ViewUpdater::resume(UpdaterStart {
            saved,
            memory,
            registry,
            published_view,
            callers,
            offline_grace: Duration::ZERO,
        })
    }
}

fn task(n: u8) -> Task {
    Task {
        id: TaskId::from_entropy([n; 16]),
        service: "web".to_owned(),
        service_id: None,
        kind: crate::memory::registry::TaskKind::from_stored(n.into(), "/cg".into(), true, None),
        since: Timestamp(1),
        login_uid: None,
    }
}

fn key(version: u64) -> ValueKey {
    let version = Version::new(version).unwrap();
    ValueKey { secret: SecretId::from_entropy([9; 16]), version }
}

fn shown(version: u64) -> ShownValue {
    ShownValue { incarnation: 1, key: key(version) }
}

fn at(incarnation: u64, index: u64) -> Revision {
    Revision { incarnation, index }
}

/// The assignment of task `n`. It gives the task one file, with this version of the secret.
fn assigned(n: u8, version: u64, size: usize) -> AssignedTask {
    let grant = AssignedGrant {
        id: GrantId(n.into()),
        value: key(version),
        size: size.try_into().unwrap(),
        is_written: false,
        name: "pw".parse().unwrap(),
        target: "pw".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: FileMode::DEFAULT,
        window: None,
    };
    let id = task(n).id;
    AssignedTask {
        id,
        service: "web".parse().unwrap(),
        grants: [grant].into(),
        rejected: None,
        on_rotate: None,
        is_canary: false,
    }
}

fn change(
    updater: &UpdaterHandle,
    revision: Revision,
    version: u64,
    bytes: &[u8],
) -> AssignmentChange {
    let plain = SecretBytes::copy_and_wipe(&mut bytes.to_vec()).unwrap();
    let sealed = updater.published_view().values().seal(key(version), plain).unwrap();
    let tasks = vec![assigned(1, version, bytes.len())];
    AssignmentChange {
        revoked: Vec::new(),
        assignment: Arc::new(Assignment { revision, tasks }),
        values: vec![(key(version), sealed)],
    }
}

/// The inode of the task's file.
fn file(updater: &UpdaterHandle, n: u8) -> Option<Ino> {
    updater.published_view().view().files(task(n).id).next().map(|file| file.ino)
}

/// The bytes that a reader of the inode gets. `None` if the inode cannot be read.
fn read(updater: &UpdaterHandle, ino: Ino) -> Option<Vec<u8>> {
    let key = updater.published_view().view().value_for_read(ino).ok()?;
    Some(updater.published_view().values().open(&key).unwrap().slice(0, u32::MAX).to_vec())
}

fn register(updater: &mut ViewUpdater, n: u8) {
    let (done, mut answer) = oneshot::channel();
    updater.handle_event(Event::Registered(task(n), done));
    answer.try_recv().unwrap().unwrap();
}

#[test]
fn a_task_sees_its_files_when_it_is_both_registered_and_assigned() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    updater.handle_event(Event::Assigned(change(&handle, at(1, 3), 1, b"one")));
    assert_eq!(file(&handle, 1), None, "assigned only");
    register(&mut updater, 1);
    let ino = file(&handle, 1).unwrap();
    assert_eq!(read(&handle, ino).unwrap(), b"one");
    assert_eq!(handle.revision(), at(1, 3));
    let (done, mut answer) = oneshot::channel();
    updater.handle_event(Event::Ended(task(1).id, done));
    assert_eq!(answer.try_recv().unwrap(), Some(Arc::new(task(1))));
    assert_eq!((file(&handle, 1), read(&handle, ino)), (None, None));
}

#[test]
fn the_values_of_an_ended_task_stay_only_as_long_as_a_change_may_build_on_them() {
    for by_change in [true, false] {
        let supervisor = SupervisorMemory::new();
        let (mut updater, handle) = supervisor.worker();
        register(&mut updater, 1);
        updater.handle_event(Event::Assigned(change(&handle, at(1, 3), 1, b"one")));
        updater.handle_event(Event::Ended(task(1).id, oneshot::channel().0));
        if by_change {
            // The managers have not heard of the end of task 1 yet. They give the same secret to
            // task 2, and do not send the value again.
            register(&mut updater, 2);
            let tasks = vec![assigned(1, 1, 3), assigned(2, 1, 3)];
            let assignment = Assignment { revision: at(1, 4), tasks };
            updater.handle_event(Event::Assigned(AssignmentChange {
                revoked: Vec::new(),
                assignment: Arc::new(assignment),
                values: Vec::new(),
            }));
            let ino = file(&handle, 2).unwrap();
            assert_eq!(read(&handle, ino).unwrap(), b"one");
            let assignment = Assignment { revision: at(1, 5), tasks: Vec::new() };
            updater.handle_event(Event::Assigned(AssignmentChange {
                revoked: Vec::new(),
                assignment: Arc::new(assignment),
                values: Vec::new(),
            }));
        } else {
            updater.handle_event(Event::Detached);
        }
        assert!(!handle.published_view().values().contains(&shown(1)));
    }
}

#[test]
fn dropped_values_are_freed_at_the_next_save() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    let memory = File::from(supervisor.values.try_clone().unwrap());
    let kept = || std::os::unix::fs::MetadataExt::blocks(&memory.metadata().unwrap()) * 512;
    register(&mut updater, 1);
    for version in 1..=20 {
        let value = vec![b'x'; 50_000];
        updater.handle_event(Event::Assigned(change(&handle, at(1, version), version, &value)));
    }
    assert!(kept() >= 50_000);
    updater.handle_event(Event::Ended(task(1).id, oneshot::channel().0));
    updater.handle_event(Event::Detached);
    assert!(!handle.published_view().values().contains(&shown(20)));
    updater.maintain();
    assert_eq!(kept(), 0);
    // The memory of a value that no saved state ever named is given back too.
    drop(change(&handle, at(1, 21), 21, &[b'x'; 50_000]));
    assert!(kept() >= 50_000);
    updater.maintain();
    assert_eq!(kept(), 0);
}

#[test]
fn the_next_worker_keeps_inodes_and_open_files() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    register(&mut updater, 1);
    updater.handle_event(Event::Assigned(change(&handle, at(1, 3), 1, b"one")));
    let old = file(&handle, 1).unwrap();
    handle.published_view().hold(old).unwrap();
    updater.handle_event(Event::Assigned(change(&handle, at(1, 4), 2, b"second")));
    let new = file(&handle, 1).unwrap();
    updater.maintain();
    let attr = handle.published_view().view().attr(new).unwrap();
    drop((updater, handle));
    let (_updater, handle) = supervisor.worker();
    assert_eq!(file(&handle, 1), Some(new));
    assert_eq!(handle.published_view().view().attr(new).unwrap(), attr);
    assert_eq!(read(&handle, new).unwrap(), b"second");
    assert_eq!(read(&handle, old).unwrap(), b"one", "it is still open");
    assert_eq!(handle.revision(), at(1, 4));
    handle.published_view().release(old, 1);
    drop(handle);
    let (mut updater, handle) = supervisor.worker();
    updater.maintain();
    assert_eq!(read(&handle, old), None, "closed, and gone");
}

#[test]
fn the_next_worker_publishes_a_saved_but_unpublished_change() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    register(&mut updater, 1);
    updater.handle_event(Event::Assigned(change(&handle, at(1, 3), 1, b"one")));
    let old = file(&handle, 1).unwrap();
    handle.published_view().hold(old).unwrap();
    // Do only the first step of `show`, as if the worker was killed after this step.
    let change = change(&handle, at(1, 4), 2, b"second");
    updater.assignment = change.assignment.clone();
    assert!(updater.save(Timestamp(777), &change.values));
    let after_kill = supervisor;
    // This is what the killed worker would have shown.
    updater.show_at(Timestamp(777), change.values, Selection::All);
    let shown = file(&handle, 1).unwrap();
    let attr = handle.published_view().view().attr(shown).unwrap();
    drop((updater, handle));
    let (_updater, handle) = after_kill.worker();
    assert_eq!(file(&handle, 1), Some(shown));
    assert_eq!(handle.published_view().view().attr(shown).unwrap(), attr, "the times too");
    assert_eq!(read(&handle, shown).unwrap(), b"second");
    assert_eq!(read(&handle, old).unwrap(), b"one");
}

#[test]
fn what_was_revoked_stays_revoked_for_the_next_worker() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    register(&mut updater, 1);
    updater.handle_event(Event::Assigned(change(&handle, at(1, 3), 1, b"one")));
    let ino = file(&handle, 1).unwrap();
    handle.published_view().hold(ino).unwrap();
    let revoked = Assignment { revision: at(1, 4), tasks: Vec::new() };
    updater.handle_event(Event::Assigned(AssignmentChange {
        revoked: Vec::new(),
        assignment: Arc::new(revoked),
        values: Vec::new(),
    }));
    assert_eq!(read(&handle, ino), None);
    drop((updater, handle));
    let (_updater, handle) = supervisor.worker();
    assert_eq!(read(&handle, ino), None);
    let view = handle.published_view().view();
    assert!(matches!(view.file(ino), Some((_, FileState::Revoked))));
}

#[test]
fn another_incarnations_version_is_another_value() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    register(&mut updater, 1);
    updater.handle_event(Event::Assigned(change(&handle, at(1, 3), 1, b"before")));
    let before = file(&handle, 1).unwrap();
    handle.published_view().hold(before).unwrap();
    // A manager sends the same version again, in the same incarnation. The node keeps the first
    // bytes.
    updater.handle_event(Event::Assigned(change(&handle, at(1, 4), 1, b"forged")));
    assert_eq!(read(&handle, before).unwrap(), b"before");
    // After a restore of the cluster, the same version has other bytes. The node shows them in
    // another inode.
    updater.handle_event(Event::Assigned(change(&handle, at(2, 1), 1, b"after!")));
    let after = file(&handle, 1).unwrap();
    assert_ne!(before, after);
    assert_eq!(read(&handle, after).unwrap(), b"after!");
    assert_eq!(
        read(&handle, before).unwrap(),
        b"before",
        "the old inode never shows the new bytes"
    );
    let left = handle.published_view().values().extents();
    assert_eq!(left.len(), 2, "both, while the old one is open");
    // The next worker can tell the two values apart.
    drop((updater, handle));
    let (_updater, handle) = supervisor.worker();
    assert_eq!(read(&handle, before).unwrap(), b"before");
    assert_eq!(handle.published_view().values().extents().len(), 2);
}

#[tokio::test]
async fn waiting_for_a_task_ends_with_its_files_or_with_the_reason() {
    let supervisor = SupervisorMemory::new();
    let (updater, handle) = supervisor.worker();
    updater.start().unwrap();
    handle.register(task(1)).await.unwrap().unwrap();
    let waiting_handle = handle.clone();
    let id = task(1).id;
    let waiter = tokio::spawn(async move { waiting_handle.wait_for_files(id).await });
    handle.assign(change(&handle, at(1, 3), 1, b"one")).unwrap();
    assert_eq!(waiter.await.unwrap(), Ok(Ok(())));
    // A task has its files a moment before the revision counts as shown.
    let mut report = handle.next_report(None).await.unwrap();
    if report.revision() == Revision::default() {
        report = handle.next_report(Some(&report)).await.unwrap();
    }
    assert_eq!(report.revision(), at(1, 3));
    let mut refused = assigned(1, 1, 3);
    refused.grants = [].into();
    refused.rejected = Some("not here".to_owned());
    let assignment = Assignment { revision: at(1, 4), tasks: vec![refused] };
    handle
        .assign(AssignmentChange {
            revoked: Vec::new(),
            assignment: Arc::new(assignment),
            values: Vec::new(),
        })
        .unwrap();
    assert_eq!(handle.next_report(Some(&report)).await.unwrap().revision(), at(1, 4));
    let refusal = handle.wait_for_files(id).await.unwrap().unwrap_err();
    assert!(refusal.to_string().contains("not here"));
}

#[test]
fn queued_changes_are_coalesced_without_reordering() {
    let supervisor = SupervisorMemory::new();
    let (mut updater, handle) = supervisor.worker();
    register(&mut updater, 1);
    let assign = |revision, version, bytes: &[u8]| {
        handle.assign(change(&handle, revision, version, bytes)).unwrap();
    };
    let shown = || (handle.revision(), file(&handle, 1).and_then(|ino| read(&handle, ino)));
    let mut step = || {
        let event = updater.next().unwrap();
        updater.handle_event(event);
    };
    assign(at(1, 3), 1, b"one");
    assign(at(1, 4), 2, b"two");
    assign(at(1, 5), 3, b"three");
    step();
    assert_eq!(shown(), (at(1, 5), Some(b"three".to_vec())));
    assert!(!handle.published_view().values().contains(&self::shown(1)), "it was never shown");
    // These two changes are not merged, because they belong to different incarnations.
    assign(at(1, 6), 4, b"four");
    assign(at(2, 1), 4, b"restored");
    step();
    assert_eq!(shown(), (at(1, 6), Some(b"four".to_vec())));
    step();
    assert_eq!(shown(), (at(2, 1), Some(b"restored".to_vec())));
    // A task that ends between two changes is not shown again by the second change.
    let (done, mut ended) = oneshot::channel();
    assign(at(2, 2), 5, b"five");
    handle.events.send(Event::Ended(task(1).id, done)).unwrap();
    assign(at(2, 3), 6, b"six");
    step();
    assert_eq!(shown(), (at(2, 2), Some(b"five".to_vec())));
    assert!(ended.try_recv().is_err());
    step();
    assert_eq!((shown().1, ended.try_recv().unwrap()), (None, Some(Arc::new(task(1)))));
    step();
    assert_eq!(shown(), (at(2, 3), None));
}
