//! What all processes of one test share: a temporary directory, a cgroup and the logs.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use tempfile::TempDir;

use crate::cgroup::TestCgroup;
use crate::mounts;

pub(crate) const SOCKET_DIR: &str = "x";

/// A small file system in memory (tmpfs), which is mounted at one directory.
#[derive(Debug)]
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// The mount point.
    pub fn mount_point(&self) -> &Path {
        &self.at
    }

    /// Changes the size of the file system, and makes it writable again. Its files stay.
    pub fn resize(&self, mib: u32) {
        self.mount(&format!("remount,size={mib}m"));
    }

    /// From now on, every write to the file system fails.
    pub fn make_read_only(&self) {
        self.mount("remount,ro");
    }

    fn mount(&self, options: &str) {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "kht"]).arg(&self.at);
        assert!(mount.status().expect("mount is there").success(), "{mount:?}");
    }
}

/// The temporary directory, cgroup and logs of one test. They are removed when the last value that
/// uses them is dropped. If the test panics, the logs are printed first.
#[derive(Debug)]
pub struct TestEnv {
    logs: Mutex<Vec<PathBuf>>,
    cgroup: TestCgroup,
    dir: TempDir,
}

impl TestEnv {
    /// Creates a new directory and a new cgroup. Needs root.
    pub fn new() -> Self {
        assert!(rustix::process::geteuid().is_root(), "these tests need root");
        // The name is short, because the path of a unix socket has 107 bytes at most. Other users
        // may enter the directory, because some tests have callers that are not root.
        let dir = tempfile::Builder::new().prefix("kht").tempdir().expect("a temporary folder");
        std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .expect("it is ours");
        // A directory where probes of any user can create sockets.
        let exchange = dir.path().join(SOCKET_DIR);
        std::fs::create_dir(&exchange).expect("it is ours");
        std::fs::set_permissions(exchange, std::os::unix::fs::PermissionsExt::from_mode(0o777))
            .expect("it is ours");
        Self { logs: Mutex::default(), cgroup: TestCgroup::create(), dir }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The cgroup of the test. Nodes create the cgroups of their tasks below it.
    pub fn cgroup(&self) -> &TestCgroup {
        &self.cgroup
    }

    /// Mounts a new file system of this many MiB at a new directory below the temporary directory. It is
    /// unmounted when the test ends.
    pub fn small_disk(&self, name: &str, mib: u32) -> SmallDisk {
        let at = self.dir().join(name);
        std::fs::create_dir(&at).expect("the folder is ours");
        let disk = SmallDisk { at };
        disk.mount(&format!("size={mib}m,mode=0700"));
        disk
    }

    /// Returns the path for a new log. The log is printed if the test fails.
    pub fn log(&self, name: &str) -> PathBuf {
        let mut logs = self.logs.lock().expect("no panic while it is held");
        let path = self.dir().join(format!("{:02}-{name}.log", logs.len()));
        logs.push(path.clone());
        path
    }

    /// The tail of every log so far, for a failure message.
    pub fn logs(&self) -> String {
        let logs = self.logs.lock().expect("no panic while it is held");
        let mut text = String::new();
        for path in logs.iter() {
            let log = std::fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(60)..];
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            text += &format!("--- {name} ({} lines)\n{}\n", lines.len(), tail.join("\n"));
        }
        text
    }
}

impl Default for TestEnv {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for TestEnv {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        mounts::detach_below(self.dir.path());
    }
}
