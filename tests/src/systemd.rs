//! A booted Debian 13, whose systemd is PID 1 of a pid namespace. `scripts/debian-root` installs its
//! files, and `scripts/debian-package` packs the program under test.
//!
//! Invariant: other people's programs run with their packaged units and defaults. [`NESTING`] has the
//! only exceptions.

use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::binary::keyhole_binary;
use crate::cgroup::TestCgroup;
use crate::command::{CommandOutput, run};
use crate::daemon::{Daemon, die_with_parent};
use crate::engine::busybox;
use crate::test_env::{SmallDisk, TestEnv};
use crate::wait;

const BOOT: &str = include_str!("../fixtures/machine/boot");

/// The settings that a machine needs only because it runs inside another one.
const NESTING: &str = r#"
mkdir -p /etc/containers/containers.conf.d
cat > /etc/containers/containers.conf.d/nesting.conf <<END
[containers]
# The outer machine may keep the pids controller in cgroup v1.
pids_limit = 0
# Podman's default limits may be above the outer machine's hard limits.
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
END
"#;

/// Enters the machine whose first process follows. As in [`BOOT`], nothing there may set the clock.
const ENTER: [&str; 6] = ["setpriv", "--bounding-set", "-sys_time", "nsenter", "--all", "--target"];

/// The environment of root's commands.
const ENVIRONMENT: [(&str, &str); 2] =
    [("HOME", "/root"), ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")];

/// A running systemd. When this value is dropped, all its processes are killed.
#[derive(Debug)]
pub struct Systemd {
    daemon: Daemon,
    /// See [`start_watchdog`].
    watchdog: Child,
    init_pid: i32,
    dir: PathBuf,
    /// Removed with all cgroups of the machine, after its processes have exited.
    cgroup: TestCgroup,
}

impl Systemd {
    /// Boots a new machine, and installs Keyhole's package and these units.
    pub fn boot(test_env: &TestEnv, units: &[(&str, &str)]) -> Self {
        Self::boot_from(test_env, &debian_root(), units)
    }

    /// As [`Self::boot`], with the distribution whose files are in `root`.
    pub fn boot_from(test_env: &TestEnv, root: &Path, units: &[(&str, &str)]) -> Self {
        let machine = Self::start(test_env, None, root);
        machine.install(units);
        machine
    }

    /// As [`Self::boot`], on a disk that outlives the machine. `/tmp/test` outlives it, too.
    pub fn boot_on(test_env: &TestEnv, disk: &SmallDisk, units: &[(&str, &str)]) -> Self {
        let machine = Self::boot_again(test_env, disk);
        machine.install(units);
        machine
    }

    /// Boots the disk of [`Self::boot_on`].
    pub fn boot_again(test_env: &TestEnv, disk: &SmallDisk) -> Self {
        Self::boot_distribution(test_env, disk, &debian_root())
    }

    /// Boots the distribution whose files are in `root`, without installing anything.
    pub fn boot_distribution(test_env: &TestEnv, disk: &SmallDisk, root: &Path) -> Self {
        Self::start(test_env, Some(disk.mount_point()), root)
    }

    /// As [`Self::boot_again`], but returns while the units are still starting, because some of them
    /// need the network.
    pub fn power_on(test_env: &TestEnv, disk: &SmallDisk) -> Self {
        let machine = Self::spawn(test_env, Some(disk.mount_point()), &debian_root());
        machine.wait_for_state(&["initializing", "starting", "running", "degraded"]);
        machine
    }

    fn start(test_env: &TestEnv, disk: Option<&Path>, root: &Path) -> Self {
        let machine = Self::spawn(test_env, disk, root);
        machine.wait_for_state(&["running", "degraded"]);
        machine
    }

    fn spawn(test_env: &TestEnv, disk: Option<&Path>, root: &Path) -> Self {
        let dir = test_env.dir().join("systemd");
        std::fs::create_dir_all(&dir).expect("the test owns the directory");
        // The cgroup is entered first, so that the new cgroup namespace begins there.
        let cgroup = TestCgroup::adopt(&test_env.cgroup().child("systemd"));
        let watchdog = start_watchdog(cgroup.path());
        let enter = format!("echo 0 > {}/cgroup.procs", cgroup.path().display());
        let unshare = "exec unshare -C -n -p -m -u -i -f --propagation private bash -c \"$0\" boot";
        let mut command = Command::new("bash");
        command.args(["-c", &format!("{enter}; {unshare} \"$@\""), BOOT]);
        command.arg(&dir).arg(root).args(disk);
        let daemon = Daemon::start(test_env, "systemd", command);
        let mut systemd = Self { daemon, watchdog, init_pid: 0, dir, cgroup };
        systemd.init_pid = wait::until("the first process", || {
            systemd.daemon.children().first().copied().ok_or_else(|| "none yet".to_owned())
        });
        systemd
    }

    fn wait_for_state(&self, states: &[&str]) {
        wait::until_started("systemd", || match self.run("systemctl is-system-running") {
            output if states.contains(&output.stdout.trim_end()) => Ok(()),
            output => Err(format!("{}{}", output.stdout, output.stderr)),
        });
    }

    fn install(&self, units: &[(&str, &str)]) {
        self.ok(NESTING);
        std::fs::write(self.dir.join("databases"), include_str!("../images/databases"))
            .expect("the test owns the directory");
        for (name, text) in units {
            let file = self.root().join("etc/systemd/system").join(name);
            let dir = file.parent().expect("it has one");
            std::fs::create_dir_all(dir).expect("the machine is running");
            std::fs::write(file, text).expect("the machine is running");
        }
        let package = script_output("debian-package", &[keyhole_binary().as_os_str()]);
        let mut dpkg = self
            .command("cat >/run/keyhole.deb && dpkg -i /run/keyhole.deb && rm /run/keyhole.deb");
        dpkg.stdin(std::fs::File::open(package).expect("the script has made it"));
        let output = dpkg.output().expect("nsenter is installed");
        assert!(output.status.success(), "{output:?}");
    }

    /// Enables Docker as its package does, and imports the image `bb`.
    pub fn start_docker(&self) {
        self.ok("systemctl enable --now containerd docker.socket docker");
        busybox(&self.dir.join("image"), &[]);
        self.ok("docker import /tmp/test/image.tar bb");
    }

    /// Imports the images of `tests/images/databases` into Docker.
    pub fn import_databases(&self) {
        self.ok("bash /tmp/test/databases import");
    }

    /// Starts a cluster with one secret. The node joins it when a unit needs the node.
    pub fn start_manager(&self, secret: &str) {
        self.ok("echo KEYHOLE_MANAGER_RUN_LISTEN=127.0.0.1:7070 >> /etc/default/keyhole");
        // The unit itself never creates a cluster.
        self.ok("keyhole manager run --init --listen 127.0.0.1:7070 2> /dev/null & keyhole cluster status --wait; kill $!; wait $!");
        self.ok("systemctl start keyhole-manager && keyhole cluster status --wait");
        self.ok(&format!("printf '{secret}' | keyhole secret create pw -"));
        self.ok("keyhole service create web --any-node --secret pw");
        self.ok("keyhole cluster join-token -q worker > /run/token");
        self.ok("printf 'KEYHOLE_NODE_RUN_JOIN=127.0.0.1:7070\\nKEYHOLE_NODE_RUN_TOKEN_FILE=/run/token\\n' >> /etc/default/keyhole");
        self.ok("systemctl start keyhole-credentials.socket");
    }

    /// Connects two machines, which get the addresses 10.0.0.1 and 10.0.0.2.
    pub fn connect(&self, other: &Self) {
        let one = self.init_pid;
        let two = other.init_pid;
        let link = format!("ip link add eth0 netns {one} type veth peer name eth0 netns {two}");
        let mut command = Command::new("sh");
        command.args(["-c", &link]);
        assert_eq!(run(command, b"").code, 0, "{link}");
        for (machine, address) in [(self, 1), (other, 2)] {
            machine.ok(&format!(
                "ip addr add 10.0.0.{address}/24 dev eth0 && ip link set eth0 up && ip route add default dev eth0"
            ));
        }
    }

    /// Gives this machine the address 10.0.0.`number`, on a bridge in the network of `hub`.
    pub fn attach_to_bridge(&self, hub: &Self, number: &str) {
        // With a new hardware address after each reboot, the other machines would not reach this one.
        let mut hasher = DefaultHasher::new();
        self.dir.hash(&mut hasher);
        let [a, b, c, d, ..] = hasher.finish().to_le_bytes();
        let link = format!(
            "ip link add eth0 address 02:00:{a:x}:{b:x}:{c:x}:{d:x} netns {} type veth peer name line{number} netns {}",
            self.init_pid, hub.init_pid
        );
        let mut command = Command::new("sh");
        command.args(["-c", &link]);
        assert_eq!(run(command, b"").code, 0, "{link}");
        hub.ok(&format!("ip link show hub || ip link add hub type bridge; ip link set hub arp off up && ip link set line{number} master hub up"));
        self.ok(&format!("ip addr add 10.0.0.{number}/24 dev eth0 && ip link set eth0 up && ip route add default dev eth0"));
    }

    /// As [`Self::run`], but in a cgroup of the machine, like a login.
    pub fn log_in(&self, script: &str) -> CommandOutput {
        run(self.login_command(script), b"")
    }

    /// The command of [`Self::log_in`], for a caller that needs more time.
    pub fn login_command(&self, script: &str) -> Command {
        let in_cgroup = r#"mkdir -p "$0" && echo 0 > "$0/cgroup.procs" && exec "$@""#;
        let mut command = Command::new("sh");
        command.args(["-c", in_cgroup]).arg(self.cgroup.path().join("login")).args(ENTER);
        command
            .args([&self.init_pid.to_string(), "sh", "-ec", script])
            .env_clear()
            .envs(ENVIRONMENT);
        die_with_parent(&mut command, libc::SIGKILL);
        command
    }

    /// The machine's `/`, as seen from outside.
    pub fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.init_pid).into()
    }

    /// Runs a shell command inside. A script stops at its first failure, as with `set -e`. That does not
    /// cover a command after `!` or before `&&`, unless its list comes last.
    pub fn run(&self, script: &str) -> CommandOutput {
        run(self.command(script), b"")
    }

    /// A shell command inside, for another thread to run.
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new(ENTER[0]);
        command.args(&ENTER[1..]).args([&self.init_pid.to_string(), "sh", "-ec", script]);
        command.env_clear().envs(ENVIRONMENT);
        die_with_parent(&mut command, libc::SIGKILL);
        command
    }

    /// Runs a shell command inside, and returns its standard output. Panics if it fails.
    #[track_caller]
    pub fn ok(&self, script: &str) -> String {
        let output = self.run(script);
        assert_eq!(output.code, 0, "{script}: {}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Repeats a shell command inside until it succeeds, and returns its standard output.
    #[track_caller]
    pub fn wait_until(&self, what: &str, script: &str) -> String {
        wait::until(what, || match self.run(script) {
            output if output.code == 0 => Ok(output.stdout),
            output => Err(format!("{}{}", output.stdout, output.stderr)),
        })
    }

    /// Waits until Docker answers, which takes long on a busy disk.
    pub fn wait_for_docker(&self) {
        wait::until_started("the engine", || match self.run("docker version") {
            output if output.code == 0 => Ok(()),
            output => Err(output.stderr),
        });
    }

    /// Shuts the machine down, and returns when all its processes have exited.
    pub fn power_off(mut self) {
        self.run("systemctl poweroff");
        wait::until_started("the shutdown", || {
            self.daemon.exit_status().ok_or_else(|| "the machine runs".to_owned())
        });
    }

    /// Stops all processes at once, and returns when they have exited.
    pub fn cut_power(mut self) {
        // The kernel kills the processes one by one, and refuses each fork meanwhile. Freeze them
        // first, so that none of them notices this. Don't wait for the cgroup to report "frozen".
        // That never happens while a process waits for an answer of the frozen node.
        let freeze = self.cgroup.path().join("cgroup.freeze");
        std::fs::write(&freeze, "1").expect("the cgroup is ours");
        self.kill();
        // The `nsenter` of a login is outside the machine. While it is frozen, nobody reaps its shell.
        let _no_login = std::fs::write(self.cgroup.path().join("login/cgroup.kill"), "1");
        // PID 1 exits last. Its parent is frozen too, so it stays a zombie.
        wait::until("the end of all processes", || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.init_pid));
            let status = status.expect("nobody has waited for the first process");
            if status.contains("State:\tZ") { Ok(()) } else { Err(status) }
        });
        std::fs::write(&freeze, "0").expect("the cgroup is ours");
        self.daemon.wait();
    }

    fn kill(&mut self) {
        // After the exit, the pid may have been reused.
        if let (None, Some(init_pid)) = (self.daemon.exit_status(), Pid::from_raw(self.init_pid)) {
            let _ = kill_process(init_pid, Signal::KILL);
        }
    }

    /// The directory that is `/tmp/test` inside.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        if std::thread::panicking() && self.daemon.exit_status().is_none() {
            eprintln!("--- journal\n{}", self.run("timeout 10 journalctl -q -n 60").stdout);
        }
        self.kill();
        // The next boot uses the same cgroup.
        let _ = self.watchdog.kill();
        let _ = self.watchdog.wait();
    }
}

/// Starts a process that kills the cgroup when its standard input closes, so when the test is killed.
/// A signal would not do: `unshare` ignores SIGTERM, and systemd leaves the test's process group.
fn start_watchdog(cgroup: &Path) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", r#"read -r _; echo 1 > "$0/cgroup.kill""#]).arg(cgroup).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().expect("any Linux has a shell")
}

/// The layers of a machine. `scripts/long/old-systemd` makes one for `KEYHOLE_ROOT_LAYER`.
fn debian_root() -> PathBuf {
    let debian = script_output("debian-root", &[]);
    match std::env::var("KEYHOLE_ROOT_LAYER") {
        Ok(layer) => format!("{layer}:{}", debian.display()).into(),
        Err(_) => debian,
    }
}

/// Runs a script of the project, and returns the path that it prints.
fn script_output(name: &str, args: &[&OsStr]) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts").join(name);
    let output = Command::new(script).args(args).output().expect("the project has this script");
    assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim_end().into()
}
