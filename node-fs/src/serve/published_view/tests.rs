//! Tests the order of counting, publishing, sweeping and dropping, without a mounted filesystem.

use keyhole_domain::{
    AssignedGrant, AssignedTask, GrantId, Revision, SecretId, TaskId, Timestamp, ValueKey, Version,
};
use keyhole_secmem::{SecretBytes, SecretFd};
use keyhole_view::{MountProperties, ShownValue};

use super::*;
use crate::memory::value_memory;

const NOW: Timestamp = Timestamp(1);

fn task() -> TaskId {
    TaskId::from_entropy([1; 16])
}

fn key(version: u64) -> ValueKey {
    let version = Version::new(version).unwrap();
    ValueKey { secret: SecretId::from_entropy([2; 16]), version }
}

fn shown(version: u64) -> ShownValue {
    ShownValue { incarnation: 1, key: key(version) }
}

fn assignment(version: u64) -> Assignment {
    let grant = AssignedGrant {
        id: GrantId(1),
        value: key(version),
        size: 1,
        is_written: false,
        name: "password".parse().unwrap(),
        target: "password".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: "0444".parse().unwrap(),
        window: None,
    };
    let task = AssignedTask {
        id: task(),
        service: "web".parse().unwrap(),
        grants: [grant].into(),
        rejected: None,
        on_rotate: None,
        is_canary: false,
    };
    Assignment { revision: Revision { incarnation: 1, index: version }, tasks: vec![task] }
}

fn published_view() -> Arc<PublishedView> {
    let handles = HandleCounts::load(HandleCounts::create().unwrap()).unwrap();
    let values =
        SealedValues::open_in(&SecretFd::create().unwrap(), value_memory::memfd(), []).unwrap();
    PublishedView::new(View::empty(MountProperties { mounted: NOW }), handles, values)
}

fn insert(published_view: &PublishedView, version: u64) {
    let value = SecretBytes::copy_and_wipe(&mut [version as u8]).unwrap();
    published_view.values().insert(shown(version), value).unwrap();
}

fn show(published_view: &PublishedView, version: u64) -> ViewChanges {
    insert(published_view, version);
    published_view.publish(&assignment(version), &BTreeSet::from([task()]), NOW)
}

fn password(published_view: &PublishedView) -> Ino {
    published_view.view().lookup(Some(task()), Ino::ROOT, b"password").unwrap().attr.ino
}

fn kept(published_view: &PublishedView) -> Vec<u64> {
    (1..10).filter(|version| published_view.values().contains(&shown(*version))).collect()
}

#[test]
fn an_open_version_is_kept_until_its_last_handle_closes() {
    let published_view = published_view();
    show(&published_view, 1);
    let first = password(&published_view);
    published_view.hold(first).unwrap();
    published_view.hold(first).unwrap();
    let changes = show(&published_view, 2);
    assert_eq!(changes.retired, BTreeSet::from([first]));
    assert_eq!(published_view.view().value_for_read(first), Ok(shown(1)));
    published_view.release(first, 1);
    published_view.sweep();
    assert_eq!(kept(&published_view), [1, 2]);
    published_view.release(first, 1);
    published_view.sweep();
    assert_eq!(kept(&published_view), [2]);
    assert!(published_view.view().value_for_read(first).is_err());
}

/// Guarantee G9. A worker may die before it has answered a request to close a file. Then the next
/// worker gets this request again. If both workers counted the close, another reader of the same
/// file would get `ESTALE`.
#[test]
fn a_handle_counts_until_its_release_is_answered() {
    let published_view = published_view();
    show(&published_view, 1);
    let first = password(&published_view);
    published_view.hold(first).unwrap();
    published_view.close(first, || assert!(published_view.handles.is_held(first)));
    assert!(!published_view.handles.is_held(first));
}

#[test]
fn a_sweep_leaves_values_that_are_just_arriving() {
    let published_view = published_view();
    show(&published_view, 1);
    let first = password(&published_view);
    published_view.hold(first).unwrap();
    show(&published_view, 2);
    insert(&published_view, 3);
    published_view.release(first, 1);
    published_view.sweep();
    assert_eq!(kept(&published_view), [2, 3], "3 is about to be published");
}

#[test]
fn a_revoked_file_is_unreadable_at_once_although_it_is_open() {
    let published_view = published_view();
    show(&published_view, 1);
    let first = password(&published_view);
    published_view.hold(first).unwrap();
    let empty = Assignment { revision: Revision { incarnation: 1, index: 2 }, tasks: vec![] };
    let changes = published_view.publish(&empty, &BTreeSet::new(), NOW);
    assert_eq!(changes.revoked, BTreeSet::from([first]));
    assert_eq!(published_view.view().value_for_read(first), Err(keyhole_view::Denial::Revoked));
    assert!(kept(&published_view).is_empty());
}

#[test]
fn values_of_a_task_that_is_not_live_yet_stay() {
    let published_view = published_view();
    insert(&published_view, 1);
    published_view.publish(&assignment(1), &BTreeSet::new(), NOW);
    assert_eq!(kept(&published_view), [1]);
    published_view.publish(&assignment(1), &BTreeSet::from([task()]), NOW);
    assert_eq!(published_view.view().value_for_read(password(&published_view)), Ok(shown(1)));
}

#[test]
fn the_last_handle_of_an_old_version_wakes_the_sweeper_and_others_do_not() {
    let published_view = published_view();
    let (sender, requests) = sync_channel(1);
    published_view.sweep_requests.set(sender).unwrap();
    show(&published_view, 1);
    let first = password(&published_view);
    published_view.hold(first).unwrap();
    published_view.release(first, 1);
    assert!(requests.try_recv().is_err(), "it is current: nothing to let go of");
    published_view.hold(first).unwrap();
    show(&published_view, 2);
    published_view.release(first, 1);
    requests.try_recv().unwrap();
    published_view.release(Ino::ROOT, 1);
    assert!(requests.try_recv().is_err());
}

struct Nothing;
impl fuser::Filesystem for Nothing {}

/// A FUSE session with a socket in place of the kernel. From this socket, the test reads what the
/// session sends.
fn session() -> (fuser::Session<Nothing>, std::os::fd::OwnedFd) {
    use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
    let (ours, theirs) = rustix::net::socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )
    .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let point = crate::kernel::mount::MountPoint::claim(&dir.path().join("m")).unwrap();
    let superblock = crate::kernel::mount::Superblock::create(&point, None).unwrap();
    rustix::net::send(&ours, superblock.init(), SendFlags::empty()).unwrap();
    let acl = fuser::SessionACL::All;
    let session = fuser::Session::from_fd(Nothing, theirs, acl, fuser::Config::default()).unwrap();
    rustix::net::recv(&ours, &mut [0; 4096], RecvFlags::empty()).unwrap();
    (session, ours)
}

/// In these tests, no task has a directory of its own. So the mounter is never started.
fn no_mounter() -> Arc<Mounter> {
    let fd = HandleCounts::create().unwrap();
    Mounter::new(Box::new(|| std::process::Command::new("false")), fd)
}

const INVAL_INODE: i32 = 2;

/// The next notification of the kind FUSE_NOTIFY_INVAL_INODE: the inode and the offset.
fn next_invalidation(kernel: &std::os::fd::OwnedFd) -> (u64, i64) {
    let mut message = [0; 256];
    let mut ready = [rustix::event::PollFd::new(kernel, rustix::event::PollFlags::IN)];
    let limit = rustix::event::Timespec { tv_sec: 10, tv_nsec: 0 };
    assert_eq!(rustix::event::poll(&mut ready, Some(&limit)), Ok(1), "the kernel is told");
    let length = rustix::io::read(kernel, &mut message).unwrap();
    if i32::from_ne_bytes(message[4..8].try_into().unwrap()) != INVAL_INODE {
        return next_invalidation(kernel);
    }
    assert_eq!(length, 40);
    let ino = u64::from_ne_bytes(message[16..24].try_into().unwrap());
    (ino, i64::from_ne_bytes(message[24..32].try_into().unwrap()))
}

#[test]
#[ignore = "needs root"]
fn the_kernel_is_notified_of_changes_from_before_the_connection() {
    let published_view = published_view();
    show(&published_view, 1);
    let first = password(&published_view);
    published_view.hold(first).unwrap();
    show(&published_view, 2);
    let second = password(&published_view);
    let (session, kernel) = session();
    published_view.connect(session.notifier(), no_mounter()).unwrap();
    assert_eq!(next_invalidation(&kernel), (first.0, -1), "retired: attributes");

    let empty = Assignment { revision: Revision { incarnation: 1, index: 3 }, tasks: vec![] };
    published_view.publish(&empty, &BTreeSet::new(), NOW);
    let mut revoked = [next_invalidation(&kernel), next_invalidation(&kernel)];
    revoked.sort_unstable();
    let mut expected = [first, second].map(|ino| (ino.0, 0));
    expected.sort_unstable();
    assert_eq!(revoked, expected, "revoked: pages too");
    assert!(published_view.connect(session.notifier(), no_mounter()).is_err());
}
