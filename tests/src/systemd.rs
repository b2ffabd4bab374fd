//! A real systemd, as PID 1 of a pid namespace. It has a copy of this machine's files, or of those
//! of another distribution.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::binary::keyhole_binary;
use crate::cgroup::TestCgroup;
use crate::command::{CommandOutput, run};
use crate::daemon::{Daemon, die_with_parent};
use crate::test_env::{SmallDisk, TestEnv};
use crate::wait;

/// Starts systemd. `$1` is the test's directory, `$2` the keyhole binary, and `$3` a disk that
/// outlives the machine, if there is one. `$4` has the files of another distribution, without
/// Keyhole.
const BOOT: &str = r#"
set -e; r=${3:-$1/root}; [ "$3" ] || { mkdir -p $r; mount -t tmpfs kht $r; }
new=; [ -e $r/u ] || { new=1; mkdir $r/u $r/w $r/r; }
mount -t overlay kht -o lowerdir=${4:-/},upperdir=$r/u,workdir=$r/w $r/r; cd $r/r
mount -t proc proc proc; mount -t tmpfs -o mode=755 kht dev
for d in null zero full random urandom tty fuse; do touch dev/$d; mount --bind /dev/$d dev/$d; done
ln -s /proc/self/fd dev/fd; mkdir dev/pts dev/shm; mount -t devpts -o newinstance,ptmxmode=0666 kht dev/pts
ln -s pts/ptmx dev/ptmx
# A new network inherits this setting from the machine, and Docker warns if it is off.
echo 1 > proc/sys/net/ipv4/ip_forward
mount --bind proc/sys proc/sys; mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro kht sys; mount -t cgroup2 kht sys/fs/cgroup
mount -t tmpfs -o mode=755 kht run; mount -t tmpfs kht tmp; mkdir -p tmp/test var/lib/keyhole
cat proc/sys/kernel/random/uuid > run/boot; mount --bind run/boot proc/sys/kernel/random/boot_id
mount --bind $1 tmp/test
if [ ! "$4" ]; then mkdir -p opt/old; touch opt/old/keyhole; mount --bind $2 opt/old/keyhole; fi
if [ $new ] && [ ! "$4" ]; then
ln -sf /opt/old/keyhole usr/bin/keyhole
rm -rf etc/systemd/system/*; cp $1/units/* etc/systemd/system/
mkdir -p usr/lib/keyhole/unlock; cp $1/unlock/* usr/lib/keyhole/unlock/
cp $1/sysusers.conf usr/lib/sysusers.d/keyhole.conf; systemd-sysusers --root=. keyhole.conf 2> /dev/null
printf 'KEYHOLE_NODE_RUN_OWN_NAMESPACES=1\n' > etc/default/keyhole
fi
mkdir -p .old; pivot_root . .old; umount -l /.old; cd /; mount --make-rshared /; ip link set lo up
export container=kht PATH=/usr/sbin:/usr/bin
unit=basic; [ ! "$4" ] || unit=multi-user
exec /lib/systemd/systemd --system --log-target=console --unit=$unit.target
"#;

/// A running systemd. When this value is dropped, all its processes are killed.
#[derive(Debug)]
pub struct Systemd {
    daemon: Daemon,
    init_pid: i32,
    dir: PathBuf,
    /// Removed with all cgroups of the machine, after its processes have exited.
    cgroup: TestCgroup,
}

impl Systemd {
    /// Boots with these units only. The project's own units are always there.
    pub fn boot(test_env: &TestEnv, units: &[(&str, &str)]) -> Self {
        Self::start(test_env, units, None, None)
    }

    /// Boots from a disk that outlives the machine. Only a new disk gets the units. `/tmp/test`
    /// outlives the machine, too.
    pub fn boot_from(test_env: &TestEnv, disk: &SmallDisk, units: &[(&str, &str)]) -> Self {
        Self::start(test_env, units, Some(disk.mount_point()), None)
    }

    /// Boots from a disk, on which a distribution is installed. `root` has the files of the
    /// distribution.
    pub fn boot_distribution(test_env: &TestEnv, disk: &SmallDisk, root: &Path) -> Self {
        Self::start(test_env, &[], Some(disk.mount_point()), Some(root))
    }

    fn start(
        test_env: &TestEnv,
        units: &[(&str, &str)],
        disk: Option<&Path>,
        root: Option<&Path>,
    ) -> Self {
        let dir = test_env.dir().join("systemd");
        write_boot_files(&dir, units);
        // The cgroup is entered first, so that the new cgroup namespace begins there.
        let cgroup = TestCgroup::adopt(&test_env.cgroup().child("systemd"));
        let enter = format!("echo 0 > {}/cgroup.procs", cgroup.path().display());
        let unshare = "exec unshare -C -n -p -m -u -i -f --propagation private bash -c \"$0\" boot";
        let mut command = Command::new("bash");
        command.args(["-c", &format!("{enter}; {unshare} $1 $2 \"$3\" $4"), BOOT]);
        command.arg(&dir).arg(keyhole_binary());
        command.args([disk, root].map(|path| path.unwrap_or(Path::new(""))));
        let daemon = Daemon::start(test_env, "systemd", command);
        let mut systemd = Self { daemon, init_pid: 0, dir, cgroup };
        systemd.init_pid = wait::until("the first process", || {
            systemd.daemon.children().first().copied().ok_or_else(|| "none yet".to_owned())
        });
        wait::until_started("systemd", || match systemd.run("systemctl is-system-running") {
            output if ["running\n", "degraded\n"].contains(&output.stdout.as_str()) => Ok(()),
            output => Err(format!("{}{}", output.stdout, output.stderr)),
        });
        systemd
    }

    /// Starts a cluster with one secret. The node joins it when a unit needs the node.
    pub fn start_manager(&self, secret: &str) {
        self.ok("echo KEYHOLE_MANAGER_RUN_LISTEN=127.0.0.1:7070 >> /etc/default/keyhole");
        // The unit itself never creates a cluster.
        self.ok("keyhole manager run --init --listen 127.0.0.1:7070 2> /dev/null & keyhole cluster status --wait; kill $!; wait $!");
        self.ok("systemctl start keyhole-manager && keyhole cluster status --wait");
        self.ok(&format!("printf '{secret}' | keyhole secret create pw -"));
        self.ok("keyhole service create web --secret pw");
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
        let link = format!(
            "ip link add eth0 netns {} type veth peer name line{number} netns {}",
            self.init_pid, hub.init_pid
        );
        let mut command = Command::new("sh");
        command.args(["-c", &link]);
        assert_eq!(run(command, b"").code, 0, "{link}");
        hub.ok(&format!("ip link add hub type bridge; ip link set hub arp off up && ip link set line{number} master hub up"));
        self.ok(&format!("ip addr add 10.0.0.{number}/24 dev eth0 && ip link set eth0 up && ip route add default dev eth0"));
    }

    /// As [`Self::run`], but in a cgroup of the machine, like a login.
    pub fn log_in(&self, script: &str) -> CommandOutput {
        let enter =
            r#"mkdir -p "$0" && echo 0 > "$0/cgroup.procs" && exec nsenter -t "$1" -a sh -c "$2""#;
        let mut command = Command::new("sh");
        command.args(["-c", enter]).arg(self.cgroup.path().join("login"));
        command.args([&self.init_pid.to_string(), script]);
        die_with_parent(&mut command, libc::SIGKILL);
        run(command, b"")
    }

    /// The machine's `/`, as seen from outside.
    pub fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.init_pid).into()
    }

    /// Runs a shell command inside.
    pub fn run(&self, script: &str) -> CommandOutput {
        run(self.command(script), b"")
    }

    /// A shell command inside, for another thread to run.
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.init_pid.to_string(), "-a", "sh", "-c", script]);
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
        self.daemon.wait();
    }

    /// Stops all processes at once, and returns when they have exited.
    pub fn cut_power(mut self) {
        // The kernel kills the processes one by one, and refuses each fork meanwhile. Freeze them
        // first, so that none of them notices this. Don't wait for the cgroup to report "frozen".
        // That never happens while a process waits for an answer of the frozen node.
        let freeze = self.cgroup.path().join("cgroup.freeze");
        std::fs::write(&freeze, "1").expect("the cgroup is ours");
        self.kill();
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
        self.kill();
    }
}

/// Writes the files that [`BOOT`] installs: those of the package, and the units of the test.
fn write_boot_files(dir: &Path, units: &[(&str, &str)]) {
    for (from, to) in [("systemd", "units"), ("unlock", "unlock")] {
        let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging").join(from);
        std::fs::create_dir_all(dir.join(to)).expect("the ground is ours");
        for file in std::fs::read_dir(own).expect("the project has them").flatten() {
            let copy = dir.join(to).join(file.file_name());
            std::fs::copy(file.path(), copy).expect("the ground is ours");
        }
    }
    let users = include_str!("../../packaging/sysusers.conf");
    std::fs::write(dir.join("sysusers.conf"), users).expect("the ground is ours");
    for (name, text) in units {
        std::fs::write(dir.join("units").join(name), text).expect("the ground is ours");
    }
}
