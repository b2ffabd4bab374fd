//! Starts and controls a node for a test: a supervisor process with its own directory.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, ExitCode, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use keyhole_node_fs::kernel::mount::FuseControl;
use keyhole_node_fs::kernel::mountinfo::{self, MountEntry};
use keyhole_node_fs::process::supervisor::{self, SupervisorConfig};
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the supervisor of a node. This binary does so if its first argument is `supervise`.
pub(crate) fn supervise(dir: PathBuf, app: &str) -> ExitCode {
    let config = SupervisorConfig {
        mount_point: dir.join("mount"),
        control_socket: dir.join("node.sock"),
        volume_plugin: None,
        own_namespaces: true,
        selinux_context: None,
        worker: Box::new(|manifest| {
            let mut command = Command::new("/proc/self/exe");
            command.arg("worker").arg(manifest.to_string());
            command
        }),
        app: serde_json::from_str(app).unwrap(),
    };
    match supervisor::run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("keyhole: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The directory of a node. When it is dropped, everything that is mounted in it is unmounted.
pub(crate) struct Dir(tempfile::TempDir);

impl Dir {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().canonicalize().unwrap()
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.path().join("node.sock")
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.path().join("mount").join(name)
    }

    pub(crate) fn mounts(&self) -> Vec<MountEntry> {
        let mut mounts = mountinfo::read().unwrap();
        mounts.retain(|entry| entry.mount_point.starts_with(self.path()));
        mounts
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        for entry in self.mounts().iter().rev() {
            abort(entry.minor);
            let _ = rustix::mount::unmount(&entry.mount_point, UnmountFlags::DETACH);
        }
    }
}

/// Aborts a FUSE connection. System calls that wait for an answer on the connection then return an
/// error. `connection` is the minor device number of the mount.
pub(crate) fn abort(connection: u32) {
    let _ = FuseControl::open().unwrap().abort(connection);
}

/// A supervisor process. It is killed when the `Node` is dropped.
pub(crate) struct Node {
    child: Child,
    lines: Receiver<String>,
}

impl Node {
    /// Starts a supervisor and waits until it reports that it serves files.
    pub(crate) fn start(dir: &Dir) -> Self {
        Self::start_with(dir, &serde_json::json!({ "mode": "plain" }))
    }

    pub(crate) fn start_with(dir: &Dir, app: &serde_json::Value) -> Self {
        let node = Self::launch(dir, app);
        let ready = format!("ready: serving {}/mount", dir.path().display());
        // If RUST_LOG is set, log lines may come before the `ready` line.
        let logging = std::env::var_os("RUST_LOG").is_some();
        let first = std::iter::repeat_with(|| node.line()).find(|line| !logging || *line == ready);
        assert_eq!(first, Some(ready));
        node
    }

    pub(crate) fn launch(dir: &Dir, app: &serde_json::Value) -> Self {
        Self::launch_with(&["env"], dir, app)
    }

    /// As [`Self::launch`], by a command that starts another one, such as `unshare`.
    pub(crate) fn launch_with(by: &[&str], dir: &Dir, app: &serde_json::Value) -> Self {
        // People may give a path that leads through a link, such as /var/run.
        let link = dir.path().join("link");
        if !link.exists() {
            std::os::unix::fs::symlink(".", &link).unwrap();
        }
        let mut child = Command::new(by[0])
            .args(&by[1..])
            .arg(std::env::current_exe().unwrap())
            .arg("supervise")
            .arg(link)
            .arg(app.to_string())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = follow(child.stderr.take().unwrap());
        Self { child, lines }
    }

    /// The next line that the supervisor or its worker writes to standard error. The test fails if
    /// no line comes within [`TIMEOUT`].
    pub(crate) fn line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).unwrap()
    }

    /// Waits until the supervisor has exited. Returns the lines that [`Self::line`] has not
    /// returned yet.
    pub(crate) fn remaining_lines(self) -> Vec<String> {
        self.lines.iter().collect()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        rustix::process::kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        wait_for(TIMEOUT, "the supervisor ends", || self.child.try_wait().unwrap())
    }

    /// Waits until a worker other than `not` runs. Returns the pid of this worker.
    pub(crate) fn worker(&self, not: Option<Pid>) -> Pid {
        let pid = self.child.id();
        wait_for(TIMEOUT, "a worker is there", || {
            let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
            let first = children.unwrap().split_whitespace().next()?.parse().ok();
            first.and_then(Pid::from_raw).filter(|found| Some(*found) != not)
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn follow(stderr: ChildStderr) -> Receiver<String> {
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stderr).lines().map_while(Result::ok) {
            eprintln!("| {line}");
            let _ = sender.send(line);
        }
    });
    lines
}

/// Calls `poll` until it returns a value. The test fails if that takes longer than `limit`.
pub(crate) fn wait_for<T>(limit: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(answer) = poll() {
            return answer;
        }
        assert!(Instant::now() < deadline, "not within {limit:?}: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub(crate) fn is_alive(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    stat.is_ok_and(|stat| !stat.rsplit_once(')').unwrap().1.starts_with(" Z"))
}

/// Whether all threads of a process are stopped by a signal.
pub(crate) fn is_stopped(pid: Pid) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).unwrap();
    threads.flatten().all(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat"));
        stat.is_ok_and(|stat| stat.rsplit_once(')').unwrap().1.starts_with(" T"))
    })
}

pub(crate) fn count_mounts_at(entries: &[MountEntry], at: &Path) -> usize {
    entries.iter().filter(|entry| entry.mount_point == at).count()
}
