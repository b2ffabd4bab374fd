//! Private instances of Docker and Podman for one test, with a busybox image.
//!
//! Invariant: an engine neither reads nor changes the machine's settings. It has its own options,
//! its cgroups are below the test's, and Docker has a network of its own.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::MountFlags;
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command::{CommandOutput, run};
use crate::daemon::{Daemon, die_with_parent};
use crate::machine::Machine;
use crate::network::free_address;
use crate::node::NodeOptions;
use crate::test_env::TestEnv;
use crate::wait;

/// Where the engine looks for volume plugins.
pub const PLUGINS: &str = "/run/docker/plugins";

/// A shell script that opens, reads and closes the secret `pw` every 10 ms. It prints each failure,
/// and at the end the number of its reads. The secret must be the line `one`.
pub const READER: &str = r#"n=0; trap 'echo "$n reads"; exit' TERM
while :; do
    x=; { read x; } < /run/secrets/pw && [ "$x" = one ] && n=$((n+1)) || echo "failed after $n: $x"
    sleep 0.01
done"#;

/// The number of reads that [`READER`] has printed. Panics if any of them failed.
#[track_caller]
pub fn reads(output: &str) -> u32 {
    let count = output.strip_suffix(" reads\n").and_then(|count| count.parse().ok());
    count.unwrap_or_else(|| panic!("a read failed: {output}"))
}

/// A running engine. It sees only plugins and containers of this test.
#[derive(Debug)]
pub struct Docker {
    daemon: Daemon,
    dir: PathBuf,
}

impl Docker {
    /// Hides the machine's own Docker and containerd from this thread and its children. Call this
    /// inside [`in_task_directories`](crate::in_task_directories), before the node starts.
    pub fn hide_others() {
        assert!(crate::uses_task_directories(), "these mounts would stay on the machine");
        for dir in ["/run/docker", "/run/containerd", "/etc/docker"] {
            fs::create_dir_all(dir).expect("root can do this");
            let mounted = rustix::mount::mount("kht", dir, "tmpfs", MountFlags::empty(), None);
            mounted.expect("root can do this");
        }
        fs::create_dir(PLUGINS).expect("it is a new tmpfs");
    }

    /// Starts an engine, and imports the image `bb`.
    pub fn start(test_env: &TestEnv) -> Self {
        let dir = test_env.dir().join("docker");
        fs::create_dir(&dir).expect("the ground is ours");
        fs::write(dir.join("daemon.json"), "{}").expect("the ground is ours");
        let daemon = Daemon::start(test_env, "dockerd", dockerd_command(test_env, &dir));
        let engine = Self { daemon, dir };
        engine.wait();
        engine.image("bb", &[], &[]);
        engine
    }

    fn wait(&self) {
        wait::until_started("the engine", || match self.run(["version"]) {
            output if output.code == 0 => Ok(()),
            output => Err(output.stderr),
        });
    }

    /// Stops the engine with a signal, and starts it again.
    pub fn restart(&mut self, test_env: &TestEnv, signal: Signal) {
        self.daemon.signal(signal);
        self.daemon.wait();
        // containerd dies with the engine, which would mistake a stale pid file for a live process.
        for file in ["pid", "x/containerd/containerd.pid"] {
            let _ = fs::remove_file(self.dir.join(file));
        }
        self.daemon = Daemon::start(test_env, "dockerd", dockerd_command(test_env, &self.dir));
        self.wait();
    }

    /// Initialises a single-node Swarm.
    pub fn start_swarm(&self) {
        // A Swarm knows only the plugins that its engine has looked for.
        self.ok(["volume", "ls"]);
        let address = free_address().to_string();
        self.ok(["swarm", "init", "--listen-addr", &address, "--advertise-addr", &address]);
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("s")
    }

    /// Imports an image with busybox, some more files, and some Dockerfile instructions.
    pub fn image(&self, name: &str, files: &[&str], changes: &[&str]) {
        let tar = busybox(&self.dir.join(name), files);
        let mut args = vec!["import".to_owned()];
        args.extend(changes.iter().flat_map(|change| ["-c".to_owned(), (*change).to_owned()]));
        args.extend([tar.display().to_string(), name.to_owned()]);
        self.ok(&args);
    }

    /// Runs `docker` with these arguments.
    pub fn run<S: AsRef<std::ffi::OsStr>>(
        &self,
        args: impl IntoIterator<Item = S>,
    ) -> CommandOutput {
        run(self.command(args), b"")
    }

    /// `docker` with these arguments.
    pub fn command<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = Command::new("/usr/bin/docker");
        command.arg("-H").arg(format!("unix://{}", self.socket().display())).args(args);
        die_with_parent(&mut command, libc::SIGKILL);
        command
    }

    /// Runs `docker`, and returns its standard output without the last newline. Panics if it fails.
    #[track_caller]
    pub fn ok<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> String {
        let args: Vec<_> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
        let output = self.run(&args);
        assert_eq!(output.code, 0, "docker {args:?}: {}{}", output.stdout, output.stderr);
        output.stdout.trim_end_matches('\n').to_owned()
    }

    /// Starts a container of an image with these options and this command, and returns what it
    /// prints.
    #[track_caller]
    pub fn container(&self, options: &[&str], command: &[&str]) -> String {
        self.ok(["run", "--rm", "--network", "none"].iter().chain(options).chain(command))
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        for container in self.run(["ps", "-aq"]).stdout.lines() {
            self.run(["rm", "-f", container]);
        }
    }
}

/// A manager, a node and an engine that has the node as its volume plugin.
#[derive(Debug)]
pub struct DockerMachine {
    /// Dropped first, because its containers use the node.
    pub docker: Docker,
    /// The manager and the node.
    pub machine: Machine,
}

impl DockerMachine {
    /// Adds a node and an engine to a cluster. Call this inside
    /// [`in_task_directories`](crate::in_task_directories).
    pub fn start(cluster: Cluster) -> Self {
        Docker::hide_others();
        let args = vec!["--volume-plugin".to_owned(), format!("{PLUGINS}/keyhole.sock")];
        let node = cluster.node_with(NodeOptions { args, ..NodeOptions::default() });
        Self { docker: Docker::start(node.test_env()), machine: Machine { node, cluster } }
    }

    /// `keyhole docker` with these arguments, for this engine.
    pub fn command<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = self.machine.cluster.command(["docker"].into_iter().chain(args));
        command.env("DOCKER_HOST", format!("unix://{}", self.docker.socket().display()));
        command
    }
}

/// Podman with storage and settings of its own.
#[derive(Debug)]
pub struct Podman {
    dir: PathBuf,
    cgroup_parent: String,
}

impl Podman {
    /// Creates empty storage with this name.
    pub fn new(test_env: &TestEnv, name: &str) -> Self {
        let dir = test_env.dir().join(name);
        fs::create_dir(&dir).expect("the ground is ours");
        // The limits are those that any test machine allows.
        let conf = format!(
            "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n[engine]\n\
             cgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n[engine.volume_plugins]\n\
             keyhole = \"{PLUGINS}/keyhole.sock\"\n"
        );
        fs::write(dir.join("containers.conf"), conf).expect("the ground is ours");
        Self { dir, cgroup_parent: cgroup_parent(test_env, name) }
    }

    /// Imports the image `bb`.
    pub fn image(&self) {
        let tar = busybox(&self.dir.join("image"), &[]);
        self.ok(&["import", &tar.display().to_string(), "bb"]);
    }

    /// Runs `podman` with these arguments.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("podman");
        command.env("CONTAINERS_CONF", self.dir.join("containers.conf"));
        command.env("STORAGE_DRIVER", "vfs").arg("--root").arg(self.dir.join("root"));
        command.arg("--runroot").arg(self.dir.join("run"));
        command.args(["--runtime", "runc"]);
        match args {
            ["run", rest @ ..] => command.args(["run", &self.cgroup_parent]).args(rest),
            _ => command.args(args),
        };
        run(command, b"")
    }

    /// Runs `podman`, and returns its standard output. Panics if it fails.
    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert_eq!(output.code, 0, "podman {args:?}: {}{}", output.stdout, output.stderr);
        output.stdout
    }
}

/// The option that puts an engine's containers below the test's cgroup, with which they are
/// removed.
fn cgroup_parent(test_env: &TestEnv, engine: &str) -> String {
    format!("--cgroup-parent=/{}/{engine}", test_env.cgroup().below_root().display())
}

fn dockerd_command(test_env: &TestEnv, dir: &Path) -> Command {
    // Without forwarding, each `docker run` prints a warning. A Swarm also makes a bridge.
    let network =
        r#"ip link set lo up && echo 1 > /proc/sys/net/ipv4/ip_forward && exec dockerd "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", network, "dockerd"]);
    command.arg("--config-file").arg(dir.join("daemon.json"));
    command.args(["--exec-opt=native.cgroupdriver=cgroupfs", &cgroup_parent(test_env, "docker")]);
    command.arg("--data-root").arg(dir.join("data")).arg("--exec-root").arg(dir.join("x"));
    command.arg("--pidfile").arg(dir.join("pid"));
    command.arg("-H").arg(format!("unix://{}", dir.join("s").display()));
    command.args(["--bridge=none", "--iptables=false", "--ip6tables=false", "--ip-forward=false"]);
    command
}

/// Packs busybox and some more files into an image that engines can import.
pub fn busybox(root: &Path, files: &[&str]) -> PathBuf {
    fs::create_dir_all(root.join("bin")).expect("the ground is ours");
    fs::copy("/bin/busybox", root.join("bin/busybox")).expect("install-needs installs it");
    for applet in ["sh", "cat", "ls", "sleep", "id", "touch", "cp", "head", "md5sum"] {
        symlink("busybox", root.join("bin").join(applet)).expect("a new folder");
    }
    for file in files {
        let path = root.join(file);
        fs::create_dir_all(path.parent().expect("it is below the root")).expect("ours");
        fs::write(path, "of the image").expect("ours");
    }
    let tar = root.with_extension("tar");
    let packed = Command::new("tar").arg("-C").arg(root).arg("-cf").arg(&tar).arg(".").status();
    assert!(packed.expect("tar is there").success());
    tar
}
