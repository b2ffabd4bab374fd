//! What stopped nodes and exited tasks leave behind: mounts, watches and names. Requests to the
//! plugin's socket simulate an engine, and a process with the volume at its own path simulates a
//! container.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use keyhole_node_fs::kernel::mountinfo;
use keyhole_tests::{Machine, NodeOptions, Probe, in_task_directories, probe_binary, wait};
use rustix::process::{Pid, Signal, kill_process};

use crate::node::resource_limits::limit_files;

/// A machine with the service `web`, whose only secret `pw` is `hunter2`, and with a volume for it.
struct Volumes {
    machine: Machine,
    sockets: tempfile::TempDir,
}

impl Volumes {
    fn start() -> Self {
        Self::start_with(NodeOptions::default())
    }

    fn start_with(options: NodeOptions) -> Self {
        let sockets = tempfile::tempdir().unwrap();
        let socket = sockets.path().join("keyhole.sock").display().to_string();
        let args = vec!["--volume-plugin".to_owned(), socket];
        let machine = Machine::start_with(NodeOptions { args, ..options });
        machine.secret("pw", "hunter2");
        machine.service("web", &["pw"]);
        let volumes = Self { machine, sockets };
        volumes.request("Create", "");
        volumes
    }

    /// Sends a request of an engine. `id` is the engine's name for the container.
    fn send(&self, call: &str, id: &str) -> UnixStream {
        let body = serde_json::json!({ "Name": "web", "ID": id }).to_string();
        let mut engine = UnixStream::connect(self.sockets.path().join("keyhole.sock")).unwrap();
        let length = body.len();
        let head = format!("POST /VolumeDriver.{call} HTTP/1.1\r\nHost: x\r\nConnection: close");
        write!(engine, "{head}\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
        engine
    }

    fn request(&self, call: &str, id: &str) -> serde_json::Value {
        let mut answer = String::new();
        self.send(call, id).read_to_string(&mut answer).unwrap();
        let answer = answer.split_once("\r\n\r\n").unwrap().1;
        let answer: serde_json::Value = serde_json::from_str(answer).unwrap();
        assert_eq!(answer["Err"].as_str().unwrap_or_default(), "", "{call} {id}");
        answer
    }

    fn mount(&self, id: &str) -> PathBuf {
        self.request("Mount", id)["Mountpoint"].as_str().unwrap().into()
    }

    /// Starts a container, which has the volume at the returned path. As in a systemd unit, its mounts are
    /// shared, but not with the machine.
    fn container(&self, id: &str) -> (Probe, PathBuf) {
        let volume = self.mount(id);
        let test_env = self.machine.node.test_env();
        let at = test_env.dir().join(id);
        std::fs::create_dir(&at).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c"]);
        command
            .arg("mount --make-rshared / && mount --bind \"$1\" \"$2\" && exec \"$3\"")
            .arg("sh");
        command.args([&volume, &at]).arg(probe_binary());
        (Probe::start(test_env, id, command).unwrap(), at)
    }

    fn tasks(&self) -> usize {
        self.machine.node.ok(["task", "ls", "-q"]).lines().count()
    }
}

/// The mounts of this test's nodes that a process sees: the path, and the number of the connection.
fn mounts(process: &str, dir: &Path) -> Vec<(PathBuf, u32)> {
    let table = std::fs::read(format!("/proc/{process}/mountinfo")).unwrap();
    let all = mountinfo::parse(&table).into_iter();
    let ours =
        all.filter(|mount| mount.fs_type == "fuse.keyhole" && mount.mount_point.starts_with(dir));
    ours.map(|mount| (mount.mount_point, mount.minor)).collect()
}

#[test]
#[ignore = "needs root"]
fn node_restarts_leave_no_dead_mount() {
    in_task_directories(|| {
        let mut volumes = Volumes::start();
        let containers: Vec<_> = ["one", "two", "three"].map(|id| volumes.container(id)).into();
        let task = volumes.machine.task("web");
        let dir = volumes.machine.node.test_env().dir().to_owned();
        let mut processes = vec!["thread-self".to_owned(), task.pid().to_string()];
        processes.extend(containers.iter().map(|(probe, _)| probe.pid().to_string()));
        let paths = |process: &String| -> BTreeSet<PathBuf> {
            mounts(process, &dir).into_iter().map(|(at, _)| at).collect()
        };
        let before: Vec<_> = processes.iter().map(paths).collect();
        for signal in [Signal::TERM, Signal::KILL, Signal::TERM] {
            volumes.machine.node.stop(signal);
            volumes.machine.node.resume();
            volumes.machine.wait_until("the files to be back", || {
                let read = |(probe, at): &(Probe, PathBuf)| probe.text(at.join("pw"));
                containers
                    .iter()
                    .all(|container| read(container).is_ok_and(|text| text == "hunter2"))
                    && task
                        .text(volumes.machine.secret_path("pw"))
                        .is_ok_and(|text| text == "hunter2")
            });
            volumes.machine.wait_until("one filesystem to be left", || {
                let all = processes.iter().flat_map(|process| mounts(process, &dir));
                all.map(|(_, connection)| connection).collect::<BTreeSet<_>>().len() == 1
            });
            assert_eq!(processes.iter().map(paths).collect::<Vec<_>>(), before);
        }
        // A container has one mount. Only the task has its own directory on top of the node's.
        let most = |process: &String| {
            let mut count = BTreeMap::new();
            for (at, _) in mounts(process, &dir) {
                *count.entry(at).or_insert(0) += 1;
            }
            count.into_values().max().unwrap()
        };
        assert_eq!(processes.iter().map(most).collect::<Vec<_>>(), [1, 2, 1, 1, 1]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_gets_its_files_back_after_its_node_has_joined_again() {
    in_task_directories(|| {
        let mut volumes = Volumes::start();
        let (probe, at) = volumes.container("one");
        let Machine { node, cluster } = &mut volumes.machine;
        let old = cluster.ok(["node", "ls", "-q"]);
        node.stop(Signal::TERM);
        node.rejoin(cluster);
        wait::until("the refusal", || match node.supervisor().log() {
            log if log.contains("no longer belongs to the cluster") => Ok(()),
            log => Err(log),
        });
        cluster.ok(["node", "rm", "--force", old.trim()]);
        // A release brings the next scan forward.
        volumes.mount("two");
        volumes.request("Unmount", "two");
        volumes.machine.wait_until("the files to be back", || {
            probe.text(at.join("pw")).is_ok_and(|text| text == "hunter2") && volumes.tasks() == 1
        });
    });
}

/// Clause S71.
#[test]
#[ignore = "needs root"]
fn watchers_are_notified_of_a_node_restart() {
    in_task_directories(|| {
        let mut machine = Machine::start();
        let task = machine.web("hunter2");
        for signal in [Signal::TERM, Signal::KILL] {
            let old = task.watch(machine.node.mount(), libc::IN_MOVED_TO).unwrap();
            machine.node.stop(signal);
            machine.node.resume();
            machine.wait_until("the end of the watch", || {
                task.events(old, 100).iter().any(|(mask, _)| mask & libc::IN_UNMOUNT != 0)
            });
            // Now the program can watch the new directory.
            let new = task.watch(machine.node.mount(), libc::IN_MOVED_TO).unwrap();
            machine.rotate("pw", format!("after {signal:?}"));
            machine.wait_until("the rotation", || {
                task.events(new, 100).iter().any(|(mask, _)| mask & libc::IN_MOVED_TO != 0)
            });
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_starts_although_the_mounter_is_slow() {
    let strace = "strace -D -f --seccomp-bpf -e trace=move_mount -e inject=move_mount:delay_exit=2500ms:when=1";
    let command_prefix = strace.split(' ').map(str::to_owned).collect();
    let volumes = Volumes::start_with(NodeOptions { command_prefix, ..NodeOptions::default() });
    let (container, at) = volumes.container("slow");
    assert_eq!(container.text(at.join("pw")).unwrap(), "hunter2");
    assert_eq!(volumes.machine.node.test_env().logs().matches("(DELAYED)").count(), 2);
}

/// The child process of the worker.
fn mounter(machine: &Machine) -> Option<u32> {
    let threads = format!("/proc/{}/task", machine.node.worker()?);
    std::fs::read_dir(threads).ok()?.flatten().find_map(|thread| {
        let children = std::fs::read_to_string(thread.path().join("children")).ok()?;
        children.split_whitespace().next()?.parse().ok()
    })
}

/// The sizes of the mount tables of all namespaces on this machine together.
fn mount_tables_size() -> usize {
    let mut seen = BTreeSet::new();
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let tables = processes.filter_map(|process| {
        let namespace = std::fs::metadata(process.path().join("ns/mnt")).ok()?.ino();
        seen.insert(namespace).then(|| std::fs::read(process.path().join("mountinfo")).ok())?
    });
    tables.map(|table| table.len()).sum()
}

/// The time until all volumes are alive again must not grow with the square of their number.
#[test]
#[ignore = "needs root"]
fn the_mount_table_is_not_read_again_for_each_volume() {
    in_task_directories(|| {
        let mut volumes = Volumes::start();
        let places: Vec<PathBuf> = (0..30).map(|id| volumes.mount(&id.to_string())).collect();
        let dir = volumes.machine.node.test_env().dir().to_owned();
        volumes.machine.node.stop(Signal::KILL);
        let before = mounts("thread-self", &dir);
        volumes.machine.node.resume();
        volumes.machine.wait_until("all volumes", || {
            let now = mounts("thread-self", &dir);
            places
                .iter()
                .all(|place| now.iter().any(|mount| mount.0 == *place && !before.contains(mount)))
        });
        let io = format!("/proc/{}/io", mounter(&volumes.machine).unwrap());
        let io = std::fs::read_to_string(io).unwrap();
        let read = io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap();
        let own = std::fs::read("/proc/thread-self/mountinfo").unwrap().len();
        let read = read.parse::<usize>().unwrap();
        let limit = 2 * mount_tables_size() + 10 * own;
        assert!(read < limit, "{read} bytes, and the limit is {limit}");
    });
}

/// How many inodes of the node the kernel knows, as the supervisor's table says.
fn inodes(machine: &mut Machine) -> usize {
    let dir = format!("/proc/{}/fd", machine.node.supervisor().pid());
    let is_table = |path: &PathBuf| {
        std::fs::read_link(path).is_ok_and(|to| to.starts_with("/memfd:keyhole-handles (deleted)"))
    };
    let mut files = std::fs::read_dir(dir).unwrap().flatten().map(|file| file.path());
    let table = std::fs::read(files.find(is_table).unwrap()).unwrap();
    // Each entry is the number of an inode and its count.
    table
        .as_chunks::<16>()
        .0
        .iter()
        .filter(|entry| entry[8..].iter().any(|byte| *byte != 0))
        .count()
}

#[test]
#[ignore = "needs root"]
fn the_kernel_forgets_the_files_of_exited_tasks() {
    in_task_directories(|| {
        let mut volumes = Volumes::start();
        drop(volumes.machine.task("web"));
        for turn in 0..3 {
            for id in 0..3 {
                let id = format!("{turn}.{id}");
                let (container, at) = volumes.container(&id);
                assert_eq!(container.text(at.join("pw")), Ok("hunter2".into()));
                let task = volumes.machine.task("web");
                assert_eq!(task.text(volumes.machine.secret_path("pw")), Ok("hunter2".into()));
                drop((container, task));
                volumes.request("Unmount", &id);
            }
            volumes.machine.wait_until("the tasks to end", || volumes.tasks() == 0);
            // The kernel forgets them a moment later.
            wait::until("the inodes to be forgotten", || match inodes(&mut volumes.machine) {
                0 => Ok(()),
                known => Err(format!("turn {turn}: {known}")),
            });
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_released_volume_ends_although_the_worker_is_replaced() {
    in_task_directories(|| {
        let volumes = Volumes::start();
        volumes.mount("one");
        volumes.request("Unmount", "one");
        volumes.machine.node.ok(["node", "reload"]);
        volumes.machine.wait_until("the task to end", || volumes.tasks() == 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_mount_that_the_worker_has_not_answered_leaves_no_task() {
    in_task_directories(|| {
        let mut volumes = Volumes::start();
        volumes.machine.cluster.manager().signal(Signal::STOP);
        let worker = Pid::from_raw(volumes.machine.node.worker().unwrap()).unwrap();
        let mut engine = volumes.send("Mount", "one");
        volumes.machine.wait_until("the task", || volumes.tasks() == 1);
        kill_process(worker, Signal::KILL).unwrap();
        volumes.machine.cluster.manager().signal(Signal::CONT);
        // On a busy machine, the worker may have been faster than this test.
        if engine.read(&mut [0]).is_ok_and(|length| length > 0) {
            volumes.request("Unmount", "one");
        }
        volumes.machine.wait_until("the task to end", || volumes.tasks() == 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_reads_its_first_file_while_the_node_has_no_free_descriptor() {
    in_task_directories(|| {
        let volumes = Volumes::start();
        let (probe, at) = volumes.container("one");
        let worker = volumes.machine.node.worker().expect("a worker runs");
        limit_files(worker, 5);
        let read = probe.text(at.join("pw"));
        limit_files(worker, 1000);
        assert_eq!(read.as_deref(), Ok("hunter2"));
    });
}
