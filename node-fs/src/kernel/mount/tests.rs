//! Tests with real mounts, in temporary directories. No process serves these filesystems. So a test
//! that looks at a path inside them would hang.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// A temporary directory. Its mounts are detached before it is removed.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(name)
    }

    fn mounts(&self) -> Vec<MountEntry> {
        let root = self.at("");
        mountinfo::read()
            .unwrap()
            .into_iter()
            .filter(|e| e.mount_point.starts_with(&root))
            .collect()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        for entry in self.mounts().iter().rev() {
            let _ = rustix::mount::unmount(&entry.mount_point, UnmountFlags::DETACH);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_attached_mount_is_read_only_and_its_detached_clone_is_not() {
    let scratch = Scratch::new();
    let path = scratch.at("deep/secrets");
    let point = MountPoint::claim(&path).unwrap();
    let superblock = Superblock::create(&point, None).unwrap();
    // The kernel's request begins with its length and opcode 26 (FUSE_INIT).
    let init = superblock.init().to_vec();
    assert_eq!(init[..4], u32::try_from(init.len()).unwrap().to_ne_bytes());
    assert_eq!(init[4..8], 26_u32.to_ne_bytes());

    let mount = superblock.attach(&point).unwrap();
    let [entry] = &scratch.mounts()[..] else { panic!("{:?}", scratch.mounts()) };
    assert_eq!((entry.mount_point.as_path(), entry.fs_type.as_str()), (path.as_path(), FS_TYPE));
    for option in ["ro", "nosuid", "nodev", "noexec"] {
        assert!(entry.options.split(',').any(|o| o == option), "{}", entry.options);
    }
    assert_eq!(mount.connection(), Some(entry.minor));

    assert_eq!(FuseControl::open().unwrap().waiting(entry.minor).unwrap(), 1, "FUSE_INIT");

    mount.detach().unwrap();
    assert!(scratch.mounts().is_empty());
    mount.detach().unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o755);
}

#[test]
#[ignore = "needs root"]
fn detaching_takes_our_mount_even_when_covered() {
    let scratch = Scratch::new();
    let path = scratch.at("m");
    let point = MountPoint::claim(&path).unwrap();
    let mount = Superblock::create(&point, None).unwrap().attach(&point).unwrap();
    rustix::mount::mount("none", &path, "tmpfs", rustix::mount::MountFlags::empty(), None).unwrap();
    let entries = scratch.mounts();
    let cover = mountinfo::top_mount_at(&entries, &path).unwrap();
    assert_eq!(cover.fs_type, "tmpfs");
    // A single unmount would only remove the tmpfs. Our mount would stay, and the next caller would
    // hang in our mount.
    mount.detach().unwrap();
    let own = mountinfo::mount_id_of(&mount.mount).unwrap();
    assert!(scratch.mounts().iter().all(|entry| entry.id != own && entry.fs_type != FS_TYPE));
}

#[test]
#[ignore = "needs root"]
fn a_mount_point_is_refused_as_long_as_another_node_has_it() {
    let scratch = Scratch::new();
    let path = scratch.at("m");
    let claimed = MountPoint::claim(&path).unwrap();
    assert!(matches!(MountPoint::claim(&path), Err(MountError::Served { .. })));
    let mount = Superblock::create(&claimed, None).unwrap().attach(&claimed).unwrap();
    assert!(matches!(MountPoint::claim(&path), Err(MountError::Served { .. })));
    assert!(matches!(remove_stale(&path), Err(MountError::Served { .. })));
    assert_eq!(scratch.mounts().len(), 1);
    let inside = MountPoint::claim(&path.join("below")).unwrap_err();
    assert!(matches!(inside, MountError::Inside { .. }), "{inside}");
    mount.detach().unwrap();
}

/// Attaches a FUSE filesystem and closes its connection, as a crash does.
fn crash_at(point: &MountPoint) {
    drop(Superblock::create(point, None).unwrap().attach(point).unwrap());
}

#[test]
#[ignore = "needs root"]
fn stale_mounts_of_crashes_are_removed_also_when_stacked() {
    let scratch = Scratch::new();
    let path = scratch.at("m");
    let point = MountPoint::claim(&path).unwrap();
    crash_at(&point);
    crash_at(&point);
    drop(point);
    assert_eq!(scratch.mounts().len(), 2);
    assert_eq!(MountPoint::claim(&path).unwrap().path(), path);
    assert!(scratch.mounts().is_empty());
}

#[test]
#[ignore = "needs root"]
fn what_is_not_an_empty_free_directory_is_refused() {
    let scratch = Scratch::new();
    let full = scratch.at("full");
    std::fs::create_dir(&full).unwrap();
    std::fs::write(full.join("x"), b"").unwrap();
    assert!(matches!(MountPoint::claim(&full), Err(MountError::NotEmpty { .. })));
    assert!(matches!(
        MountPoint::claim(&full.join("x")),
        Err(MountError::NotADirectory { what: "a file", .. })
    ));
    let link = scratch.at("link");
    std::os::unix::fs::symlink(&full, &link).unwrap();
    assert!(matches!(
        MountPoint::claim(&link),
        Err(MountError::NotADirectory { what: "a symbolic link", .. })
    ));
    assert!(matches!(
        MountPoint::claim(Path::new("/proc")),
        Err(MountError::Occupied { fs_type, .. }) if fs_type == "proc"
    ));
    assert!(MountPoint::claim(Path::new("/")).is_err());
}
