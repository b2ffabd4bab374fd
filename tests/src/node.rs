//! One node under test, with its own data directory, mount, control socket and cgroups.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::binary::probe_binary;
use crate::clock::move_clock;
use crate::cluster::Cluster;
use crate::command::{CommandOutput, command_on, plain_command, run};
use crate::daemon::{Daemon, die_with_parent};
use crate::mounts;
use crate::probe::{Probe, RunFailed};
use crate::test_env::TestEnv;
use crate::views::uses_task_directories;

static COUNT: AtomicU32 = AtomicU32::new(0);

/// Options for starting a node.
#[derive(Debug, Clone, Default)]
pub struct NodeOptions {
    /// More arguments for `keyhole node run`.
    pub args: Vec<String>,
    /// More environment variables.
    pub env: Vec<(String, String)>,
    /// The node's clock, in days after today.
    pub days: i32,
    /// The data directory. `None` stands for a new directory.
    pub data: Option<PathBuf>,
    /// The command prefix of the node's host in a private network. Empty for this machine.
    pub command_prefix: Vec<String>,
}

/// A running node. When this value is dropped, the node gets SIGTERM. If the node hangs, its FUSE
/// connection is aborted and its processes are killed.
#[derive(Debug)]
pub struct Node {
    supervisor: Daemon,
    dir: PathBuf,
    manager: String,
    options: NodeOptions,
    cgroups: PathBuf,
    test_env: Arc<TestEnv>,
}

impl Cluster {
    /// Joins a node and waits until it is ready.
    pub fn node(&self) -> Node {
        self.node_with(NodeOptions::default())
    }

    /// Joins a node with these options, and waits until it is ready.
    pub fn node_with(&self, options: NodeOptions) -> Node {
        Node::join(self, options)
    }
}

impl Node {
    fn join(cluster: &Cluster, options: NodeOptions) -> Self {
        let test_env = Arc::clone(cluster.test_env());
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = test_env.dir().join(format!("n{number}"));
        fs::create_dir(&dir).expect("the ground is ours");
        if !options.args.iter().any(|arg| arg == "--token-file") {
            write_token(&dir, cluster);
        }
        let cgroups = test_env.cgroup().child(&format!("n{number}"));
        let manager = cluster.address().to_string();
        let command = command(&dir, &manager, &cgroups, &options);
        let supervisor = Daemon::start(&test_env, "node", command);
        let mut node = Self { supervisor, dir, manager, options, cgroups, test_env };
        node.supervisor.wait_for_word("ready");
        node
    }

    /// The mount point where the tasks of this node find their secrets.
    pub fn mount(&self) -> PathBuf {
        self.dir.join("secrets")
    }

    /// The path of a name below the mount.
    pub fn path(&self, name: &str) -> PathBuf {
        self.mount().join(name)
    }

    pub fn data(&self) -> PathBuf {
        data(&self.dir, &self.options)
    }

    /// The path of the node's control socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("n.sock")
    }

    /// The cgroup below which `keyhole run` creates the cgroups of tasks.
    pub fn cgroups(&self) -> &Path {
        &self.cgroups
    }

    /// The directory, cgroup and logs of this test.
    pub fn test_env(&self) -> &Arc<TestEnv> {
        &self.test_env
    }

    pub fn supervisor(&mut self) -> &mut Daemon {
        &mut self.supervisor
    }

    /// The pid of the worker.
    pub fn worker(&self) -> Option<i32> {
        self.supervisor.children().first().copied()
    }

    /// Sends a signal to the supervisor, and waits for it to exit.
    pub fn stop(&mut self, signal: Signal) -> ExitStatus {
        self.supervisor.signal(signal);
        self.supervisor.wait()
    }

    /// Sets the node's clock to this many days after today, for later starts.
    pub fn set_days(&mut self, days: i32) {
        self.options.days = days;
    }

    /// Starts a stopped node with the same directory. The token file is removed first, because a node
    /// that has joined needs no token.
    pub fn resume(&mut self) {
        let command = self.start_command();
        self.supervisor = Daemon::start(&self.test_env, "node", command);
        self.supervisor.wait_for_word("ready");
    }

    /// Starts a stopped node without its identity, so that it joins as a new node.
    pub fn rejoin(&mut self, cluster: &Cluster) {
        fs::remove_file(self.data().join("identity")).expect("it has joined");
        write_token(&self.dir, cluster);
        let command = command(&self.dir, &self.manager, &self.cgroups, &self.options);
        self.supervisor = Daemon::start(&self.test_env, "node", command);
        self.supervisor.wait_for_word("ready");
    }

    /// The command that starts a stopped node again.
    pub fn start_command(&self) -> Command {
        let _ = fs::remove_file(self.dir.join("token"));
        command(&self.dir, &self.manager, &self.cgroups, &self.options)
    }

    /// A command that runs the CLI against this node.
    pub fn command<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = plain_command();
        command.arg("--node-socket").arg(self.socket()).args(args);
        die_with_parent(&mut command, libc::SIGKILL);
        command
    }

    /// Runs the CLI against this node, with an empty standard input.
    pub fn keyhole<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> CommandOutput {
        run(self.command(args), b"")
    }

    /// Runs the CLI and returns its stdout. Panics if the command fails.
    #[track_caller]
    pub fn ok<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> String {
        let args: Vec<_> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
        let output = self.keyhole(&args);
        assert_eq!(output.code, 0, "keyhole {args:?} failed: {}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Starts a probe as a new task of a service, with `keyhole run`.
    #[track_caller]
    pub fn task(&self, service: &str) -> Probe {
        match self.try_task(service, &[]) {
            Ok(probe) => probe,
            Err(failed) => panic!("keyhole run --service {service}: {failed:?}"),
        }
    }

    /// As [`Node::task`], with more arguments for `keyhole run`. Returns an error if the task is
    /// refused.
    pub fn try_task(&self, service: &str, args: &[&str]) -> Result<Probe, RunFailed> {
        let mut command = self.command(["run", "--service", service]);
        command.args(args).arg("--").arg(probe_binary());
        let probe = Probe::start(&self.test_env, &format!("task-{service}"), command)?;
        if uses_task_directories() {
            let views = self.ok(["task", "ls", "--format", "{{.View}}"]);
            assert!(views.lines().any(|view| view == "directory"), "it has the caller view");
        }
        Ok(probe)
    }

    /// Starts a probe that belongs to no task.
    pub fn outsider(&self) -> Probe {
        Probe::outsider(&self.test_env)
    }
}

fn write_token(dir: &Path, cluster: &Cluster) {
    let token = dir.join("token");
    fs::write(&token, cluster.node_token()).expect("the folder is ours");
    fs::set_permissions(&token, PermissionsExt::from_mode(0o600)).expect("it is ours");
}

fn data(dir: &Path, options: &NodeOptions) -> PathBuf {
    options.data.clone().unwrap_or_else(|| dir.join("data"))
}

/// `keyhole node run` for a node with this directory.
fn command(dir: &Path, manager: &str, cgroups: &Path, options: &NodeOptions) -> Command {
    let mut command = command_on(&options.command_prefix);
    command.args(["node", "run", "--data-dir"]).arg(data(dir, options));
    command.arg("--mount").arg(dir.join("secrets"));
    command.arg("--control-socket").arg(dir.join("n.sock"));
    // An absolute path is needed here, because a relative path would start at the root of the
    // cgroup hierarchy.
    command.arg("--cgroup-parent").arg(cgroups);
    // Some tests have namespaces of their own, and the machine that runs the tests may be a
    // container.
    command.arg("--own-namespaces");
    let token = dir.join("token");
    if token.exists() {
        command.args(["--join", manager, "--token-file"]).arg(token);
    }
    if !options.args.iter().any(|arg| arg == "--volume-plugin") {
        command.args(["--volume-plugin", "none"]);
    }
    command.args(&options.args).envs(options.env.iter().cloned());
    move_clock(&mut command, options.days);
    command
}

impl Drop for Node {
    fn drop(&mut self) {
        let connections = mounts::connections_below(&self.dir);
        let workers = self.supervisor.children();
        if self.supervisor.shut_down(Duration::from_secs(5)) {
            mounts::detach_below(&self.dir);
            return;
        }
        for connection in connections {
            mounts::abort_connection(connection, self.test_env.dir());
        }
        for pid in workers.into_iter().filter_map(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
        mounts::detach_below(&self.dir);
    }
}
