//! The cgroups of one test. They are all below one cgroup. When the test ends, that cgroup is
//! removed with all its children.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::mounts::mounts;
use crate::wait;

static COUNT: AtomicU32 = AtomicU32::new(0);

/// A cgroup. When this value is dropped, the processes in the cgroup are killed, and the cgroup is
/// removed with its children.
#[derive(Debug)]
pub struct TestCgroup {
    path: PathBuf,
}

impl TestCgroup {
    /// Creates a new cgroup directly below the root of the cgroup v2 hierarchy.
    pub fn create() -> Self {
        let root = cgroup_root();
        loop {
            let number = COUNT.fetch_add(1, Ordering::Relaxed);
            let path = root.join(format!("kht-{}-{number}", std::process::id()));
            match fs::create_dir(&path) {
                Ok(()) => return Self { path },
                // The name is taken. An earlier test process with the same pid was killed before it
                // could remove its cgroup.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => panic!("root can make a cgroup: {error}"),
            }
        }
    }

    /// Takes over an existing cgroup. It is removed when this value is dropped.
    pub fn adopt(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path from the root of the hierarchy.
    pub fn below_root(&self) -> &Path {
        self.path.strip_prefix(cgroup_root()).expect("it is in the cgroup v2 hierarchy")
    }

    /// Creates a child cgroup, which is removed with its parent.
    pub fn child(&self, name: &str) -> PathBuf {
        let child = self.path.join(name);
        fs::create_dir(&child).expect("root can make a cgroup");
        child
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        // This also kills the processes in all child cgroups.
        let _ = fs::write(self.path.join("cgroup.kill"), "1");
        let removed = std::panic::catch_unwind(|| {
            // Container engines create the same path in each hierarchy of cgroup v1.
            let v1_mounts = mounts().into_iter().filter(|mount| mount.fs_type == "cgroup");
            let v1_paths = v1_mounts.map(|mount| mount.at.join(self.below_root()));
            for path in v1_paths.chain([self.path.clone()]) {
                wait::until("the test's cgroups to be empty", || remove(&path));
            }
        });
        if removed.is_err() {
            eprintln!("left behind: {}", self.path.display());
        }
    }
}

/// The root of the cgroup v2 hierarchy.
pub fn cgroup_root() -> PathBuf {
    mounts()
        .into_iter()
        .find(|mount| mount.fs_type == "cgroup2")
        .expect("a cgroup v2 hierarchy is mounted")
        .at
}

/// Removes a cgroup and its children, the children first.
fn remove(path: &Path) -> Result<(), String> {
    let Ok(entries) = fs::read_dir(path) else { return Ok(()) };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&entry.path())?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("{}: {error}", path.display()))
        }
        _ => Ok(()),
    }
}
