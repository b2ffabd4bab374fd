//! The parsers of nodes. They read assignments, the state that a worker saves, the node's files,
//! and files of the kernel in `/proc`.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::LazyLock;

use keyhole_domain::ClusterId;
use keyhole_manager::ca;
use keyhole_node_fs::cluster::agent::decode_stream;
use keyhole_node_fs::cluster::join::IdentityStore;
use keyhole_node_fs::evidence::audit::UnreportedReads;
use keyhole_node_fs::evidence::exits::SavedCrashWatches;
use keyhole_node_fs::evidence::exits::SavedExits;
use keyhole_node_fs::evidence::reader_journal::SavedReaders;
use keyhole_node_fs::evidence::service_reads::SavedServiceReads;
use keyhole_node_fs::kernel::cgroups::CgroupRoot;
use keyhole_node_fs::kernel::mountinfo;
use keyhole_node_fs::memory::handles::HandleCounts;
use keyhole_node_fs::memory::registry::TaskRegistry;
use keyhole_node_fs::memory::state_file::{self, StateContent, StateFile, Stored};
use keyhole_node_fs::memory::state_memfd::{SavedState, StateMemory};
use keyhole_node_fs::memory::values::SealedValues;
use keyhole_proto::v1;
use keyhole_secmem::{Key32, SecretBytes, SecretFd};
use keyhole_view::Ino;
use keyhole_view::cgroup::{CgroupPath, identify};
use keyhole_wire::seal::{Protocol, ReceiverKeyPair, SealInfo};
use prost::Message;
use rustix::fs::{MemfdFlags, memfd_create};
use tempfile::TempDir;

use crate::pieces;

/// Reads the pieces as messages of one assignment stream, in which a manager tells a node its
/// tasks. The node's key is constant, so an input always gives the same result.
pub(crate) fn assignment(bytes: &[u8]) {
    let chunks = pieces(bytes).map_while(|piece| v1::AssignmentPart::decode(piece).ok());
    let key = Key32::from_bytes(&mut [7; 32]).expect("there is memory");
    let info = SealInfo::new(Protocol::ManagerToNode, &ClusterId::from_entropy([1; 16]), "m", "n");
    let values_key = SecretFd::create().expect("there is memory");
    let memory = memfd_create("values", MemfdFlags::CLOEXEC).expect("there is memory");
    let values = SealedValues::open_in(&values_key, memory.into(), []).expect("there is memory");
    // An error is a correct result. Only a panic is a bug.
    let _ = decode_stream(chunks, ReceiverKeyPair::from_secret(key), info, &values);
}

/// Reads the input as what a worker leaves to the next: the decrypted state, the state's whole
/// memfd, and the table of handles.
pub(crate) fn node_state(bytes: &[u8]) {
    if let Ok(state) = v1::NodeState::decode(bytes) {
        let _ = SavedState::try_from(state);
    }
    open_forged_state(bytes);
    load_handle_counts(bytes);
}

/// Opens the input as the state's memfd. It must be refused, because it was not encrypted with the
/// right key. The next worker must still be able to save its own state there.
fn open_forged_state(bytes: &[u8]) {
    let key = || STATE_KEY.map().expect("there is memory");
    let file = memfd_with(bytes);
    let duplicate = file.try_clone().expect("a descriptor");
    let (mut memory, found) = StateMemory::open(file, key()).expect("there is memory");
    assert!(matches!(found, Ok(None) | Err(_)), "a forged state opens");
    memory.save(&SavedState::default(), BTreeMap::new(), |_| None).expect("there is memory");
    let (_, found) = StateMemory::open(duplicate, key()).expect("there is memory");
    assert!(matches!(found, Ok(Some(_))), "what follows it does not open");
}

/// Loads the input as the table of handles, which must remain usable.
fn load_handle_counts(bytes: &[u8]) {
    let table = File::from(HandleCounts::create().expect("there is memory"));
    table.write_all_at(bytes, 0).expect("there is memory");
    let handles = HandleCounts::load(table.into()).expect("there is memory");
    handles.add(Ino(1)).expect("there is memory");
    assert!(handles.is_held(Ino(1)));
}

/// The key that seals the saved state. It is random, so no input can contain a valid seal.
static STATE_KEY: LazyLock<SecretFd> =
    LazyLock::new(|| SecretFd::create().expect("there is memory"));

fn memfd_with(bytes: &[u8]) -> File {
    let memory = memfd_create("memory", MemfdFlags::CLOEXEC).expect("there is memory");
    let memory = File::from(memory);
    memory.write_all_at(bytes, 0).expect("there is memory");
    memory
}

/// A node's data directory. Some parsers read a file by its path, so the input is written to files
/// here.
static DIR: LazyLock<TempDir> =
    LazyLock::new(|| tempfile::tempdir_in("/dev/shm").expect("a tmpfs"));
static CGROUPS: LazyLock<CgroupRoot> = LazyLock::new(|| CgroupRoot::find().expect("cgroup v2"));

/// Reads the input as the node's files `identity` and `tasks.json`. A manager saves its own
/// certificate in the same format as `identity`, so the manager's parser is tried too.
pub(crate) fn identity(bytes: &[u8]) {
    let store = IdentityStore::open(DIR.path()).expect("the folder is ours");
    fs::write(store.path(), bytes).expect("the folder is ours");
    fs::set_permissions(store.path(), Permissions::from_mode(0o600)).expect("it is ours");
    let _ = store.load();
    let content = SecretBytes::copy_and_wipe(&mut bytes.to_vec()).expect("there is memory");
    let _ = ca::decoders::stored_certificate(&content);
    fs::write(DIR.path().join("tasks.json"), bytes).expect("the folder is ours");
    let _ = TaskRegistry::restore(DIR.path(), "boot".to_owned(), &CGROUPS);
}

/// Reads the input as `/proc/PID/mountinfo`, the kernel's list of mounts, and as
/// `/proc/PID/cgroup`.
pub(crate) fn proc(bytes: &[u8]) {
    let entries = mountinfo::parse(bytes);
    for entry in &entries {
        let stacked = || entries.iter().filter(|other| other.mount_point == entry.mount_point);
        match mountinfo::top_mount_at(&entries, &entry.mount_point) {
            Some(top) => assert_eq!(top.mount_point, entry.mount_point),
            // There is no top mount only if the mounts' parents form a cycle, which the kernel never
            // reports.
            None => assert!(stacked().all(|lower| {
                stacked().any(|upper| upper.parent == lower.id && upper.id != lower.id)
            })),
        }
    }
    for line in String::from_utf8_lossy(bytes).lines() {
        for path in [CgroupPath::from_proc(line), CgroupPath::new(line)].into_iter().flatten() {
            let _ = identify(&path);
            assert_eq!(CgroupPath::new(path.as_str()).as_ref(), Ok(&path));
            assert!(path.contains(&path) && path.ancestors().count() <= path.as_str().len());
        }
    }
}

/// Reads the bytes as each of the node's state files. Without the marker, they count as files of
/// release 0.3, which reach the same decoders without a checksum.
pub(crate) fn state_file(bytes: &[u8]) {
    fn read<T: StateContent + std::fmt::Debug>(bytes: &[u8]) {
        let Some(content) = state_file::decode::<T>(bytes) else { return };
        let directory = TempDir::new().expect("a directory");
        let file = StateFile::new(directory.path());
        file.save(&content).expect("it is saved");
        assert_eq!(format!("{:?}", file.load()), format!("{:?}", Stored::Loaded(Some(content))));
    }
    read::<SavedReaders>(bytes);
    read::<SavedServiceReads>(bytes);
    read::<SavedCrashWatches>(bytes);
    read::<SavedExits>(bytes);
    read::<UnreportedReads>(bytes);
}
