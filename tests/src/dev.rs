//! Starts `keyhole dev` in tests, and finds what it leaves behind on the machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::cgroup::cgroup_root;
use crate::command::{CommandOutput, plain_command, run};
use crate::daemon::Daemon;
use crate::mounts::mounts;
use crate::test_env::TestEnv;
use crate::wait;

/// A command that runs `keyhole dev` with these arguments.
pub fn dev_command(args: &[&str]) -> Command {
    let mut command = plain_command();
    command.arg("dev").args(args);
    command
}

/// What one `keyhole dev` uses on this machine: directory, cgroup, mount and processes.
#[derive(Debug, Clone)]
pub struct Resources {
    pub dir: PathBuf,
    pub cgroup: PathBuf,
    /// The mount point where the tasks of this `keyhole dev` find their secrets.
    pub mount: PathBuf,
    /// The inodes of directory and cgroup. A later `keyhole dev` may get the same directory name, but has
    /// other inodes.
    inodes: [Option<u64>; 2],
    pids: Vec<i32>,
}

fn inode(path: &Path) -> Option<u64> {
    fs::symlink_metadata(path).ok().map(|found| found.ino())
}

impl Resources {
    /// Finds what the `keyhole dev` with this control socket and mount uses. The processes are
    /// those that run now.
    pub fn find(node_socket: &Path, mount: &Path) -> Self {
        let dir = node_socket.parent().expect("it is in the dev's folder").to_owned();
        let number = dir.file_name().expect("it has a name").to_string_lossy();
        let cgroup = cgroup_root().join(format!("keyhole-dev-{number}"));
        let inodes = [inode(&dir), inode(&cgroup)];
        let pids = processes(&cgroup);
        Self { dir, cgroup, mount: mount.to_owned(), inodes, pids }
    }

    /// Sets the inodes that directory and cgroup had while the `keyhole dev` ran. A test needs this if
    /// the `keyhole dev` may have exited already.
    pub fn with_inodes(mut self, dir: u64, cgroup: u64) -> Self {
        self.inodes = [Some(dir), Some(cgroup)];
        self
    }

    /// Describes everything that still exists. Empty if nothing is left.
    pub fn leftovers(&self) -> Vec<String> {
        let mut left = Vec::new();
        for (path, known) in [&self.dir, &self.cgroup].into_iter().zip(self.inodes) {
            if inode(path).is_some_and(|now| Some(now) == known) {
                left.push(path.display().to_string());
            }
        }
        // If the directory is gone or was replaced, a mount below its path belongs to a later `keyhole
        // dev`.
        let is_reused = self.mount.starts_with(&self.dir) && inode(&self.dir) != self.inodes[0];
        if !is_reused && mounts().iter().any(|mount| mount.at == self.mount) {
            left.push(format!("a mount at {}", self.mount.display()));
        }
        left.extend(self.live_pids().iter().map(|pid| format!("process {pid}")));
        left
    }

    /// Waits until nothing is left.
    #[track_caller]
    pub fn wait_until_gone(&self) {
        wait::until("nothing to be left", || match self.leftovers() {
            left if left.is_empty() => Ok(()),
            left => Err(left.join(", ")),
        });
    }

    /// The pids of those processes of the `keyhole dev` that are still alive.
    pub fn live_pids(&self) -> Vec<i32> {
        self.pids.iter().copied().filter(|pid| self.is_alive(*pid)).collect()
    }

    /// A zombie does not count as alive. The cgroup is checked because pids are reused.
    fn is_alive(&self, pid: i32) -> bool {
        let table = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let name = self.cgroup.file_name().expect("it has a name").to_string_lossy();
        let zombie = fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| stat.rsplit(')').next().is_some_and(|rest| rest.starts_with(" Z")));
        !zombie && table.contains(&format!("0::/{name}/"))
    }

    /// The pid of the process whose command line contains `args`.
    #[track_caller]
    pub fn find_process(&self, args: &str) -> i32 {
        for &pid in &self.pids {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            if String::from_utf8_lossy(&line).replace('\0', " ").contains(args) {
                return pid;
            }
        }
        panic!("no {args:?} in {:?}", self.pids)
    }

    /// Sends SIGKILL to all processes of the `keyhole dev`, one right after the other.
    pub fn kill_all(&self) {
        for &pid in &self.pids {
            kill(pid);
        }
    }
}

/// Sends SIGKILL to a process.
pub fn kill(pid: i32) {
    let _ = kill_process(Pid::from_raw(pid).expect("a pid"), Signal::KILL);
}

fn processes(cgroup: &Path) -> Vec<i32> {
    let text = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    let mut pids: Vec<i32> = text.lines().filter_map(|pid| pid.parse().ok()).collect();
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            pids.extend(processes(&entry.path()));
        }
    }
    pids
}

/// A running `keyhole dev` without a command.
#[derive(Debug)]
pub struct Dev {
    pub daemon: Daemon,
    environment: Vec<(String, String)>,
}

impl Dev {
    /// Starts `keyhole dev` with more arguments, and waits until it prints its `export` line.
    pub fn start(test_env: &TestEnv, args: &[&str]) -> Self {
        Self::start_with_command(test_env, dev_command(args))
    }

    /// As [`Dev::start`], with a command that the test has prepared.
    pub fn start_with_command(test_env: &TestEnv, command: Command) -> Self {
        let mut daemon = Daemon::start(test_env, "dev", command);
        let line = daemon.wait_for_word("export");
        let args = line.split_whitespace().filter_map(|word| word.split_once('='));
        let environment = args.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { daemon, environment }
    }

    fn value(&self, name: &str) -> PathBuf {
        let found = self.environment.iter().find(|(found, _)| found == name);
        PathBuf::from(&found.unwrap_or_else(|| panic!("no {name}")).1)
    }

    /// The mount point where the tasks of this `keyhole dev` find their secrets.
    pub fn mount(&self) -> PathBuf {
        self.value("KEYHOLE_SECRETS")
    }

    /// What this `keyhole dev` uses on the machine now.
    pub fn resources(&self) -> Resources {
        Resources::find(&self.value("KEYHOLE_NODE_SOCKET"), &self.mount())
    }

    /// Runs the CLI with the environment variables that `keyhole dev` printed.
    pub fn keyhole(&self, args: &[&str], stdin: &[u8]) -> CommandOutput {
        let mut command = plain_command();
        command.args(args).envs(self.environment.iter().cloned());
        run(command, stdin)
    }

    /// As [`Dev::keyhole`], but returns only the stdout. Panics if the command fails.
    #[track_caller]
    pub fn ok(&self, args: &[&str], stdin: &[u8]) -> String {
        let output = self.keyhole(args, stdin);
        assert_eq!(output.code, 0, "keyhole {args:?}: {}{}", output.stdout, output.stderr);
        output.stdout
    }
}
