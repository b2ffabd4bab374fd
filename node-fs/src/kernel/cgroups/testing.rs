//! Cgroups for tests. They are removed even if a test fails.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::{CgroupRoot, CgroupWatcher, OwnedCgroup, TaskCgroups};

pub(crate) struct Scratch {
    pub(crate) root: Arc<CgroupRoot>,
    pub(crate) cgroups: TaskCgroups,
    path: PathBuf,
}

/// Creates a parent cgroup that no other test uses.
pub(crate) fn scratch() -> Scratch {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let root = Arc::new(CgroupRoot::find().unwrap());
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let name = PathBuf::from(format!("keyhole-unit-{}-{number}", std::process::id()));
    let allow_delegated = false;
    let cgroups = TaskCgroups::open(root.clone(), &name, allow_delegated).unwrap();
    let path = root.path().join(name);
    Scratch { root, cgroups, path }
}

impl Scratch {
    pub(crate) fn create(&self, name: &str) -> OwnedCgroup {
        self.cgroups.create(name).unwrap()
    }

    pub(crate) fn watcher(&self) -> CgroupWatcher {
        CgroupWatcher::new(self.root.clone())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = super::remove_with_children(&self.path) {
            eprintln!("left behind: {}: {error}", self.path.display());
        }
    }
}

/// A process that sleeps in a cgroup until this value is dropped.
pub(crate) struct Sleeper(Child);

impl Sleeper {
    pub(crate) fn inside(cgroup: &Path) -> Self {
        let child = Command::new("sleep").arg("600").stdin(Stdio::null()).spawn().unwrap();
        let sleeper = Self(child);
        std::fs::write(cgroup.join("cgroup.procs"), sleeper.pid().to_string()).unwrap();
        sleeper
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.0.wait().unwrap()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
