//! Tests in which a process of the node dies, hangs or is stopped while files are being read.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::node::{Dir, Node, TIMEOUT, abort, count_mounts_at, is_alive, is_stopped, wait_for};
use crate::served::content;

const READERS: usize = 100;

/// Threads that read one file again and again until they are told to stop.
struct Readers {
    stop: Arc<AtomicBool>,
    cycles: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Result<(), String>>>,
}

impl Readers {
    fn start(path: &Path) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let cycles = Arc::new(AtomicU64::new(0));
        let threads = (0..READERS).map(|_| {
            let path = path.to_owned();
            let stop = stop.clone();
            let cycles = cycles.clone();
            std::thread::spawn(move || {
                let expected = content();
                while !stop.load(Ordering::Relaxed) {
                    let read = read_in_pieces(&path).map_err(|error| error.to_string())?;
                    if read != expected {
                        return Err(format!("{} bytes, not the file's", read.len()));
                    }
                    cycles.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            })
        });
        Self { threads: threads.collect(), stop, cycles }
    }

    /// Waits until all readers together have read the file `by` more times.
    fn advance(&self, by: u64) {
        let target = self.cycles.load(Ordering::Relaxed) + by;
        wait_for(TIMEOUT, "readers advance", || {
            (self.cycles.load(Ordering::Relaxed) >= target).then_some(())
        });
    }

    fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            wait_for(TIMEOUT, "a reader ends", || thread.is_finished().then_some(()));
            assert_eq!(thread.join().unwrap(), Ok(()), "a reader got an error");
        }
        self.cycles.load(Ordering::Relaxed)
    }
}

fn read_in_pieces(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut all = Vec::new();
    let mut piece = [0; 8192];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(all),
            length => all.extend_from_slice(&piece[..length]),
        }
    }
}

/// Reads a file on another thread. If the read hangs, the test fails after `limit` instead of
/// hanging too.
fn read_within(path: &Path, limit: Duration) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    let thread = std::thread::spawn(move || std::fs::read(path));
    wait_for(limit, "a read returns", || thread.is_finished().then_some(()));
    thread.join().unwrap()
}

pub(crate) fn no_reader_sees_an_error_when_workers_are_killed() {
    let dir = Dir::new();
    let node = Node::start(&dir);
    let readers = Readers::start(&dir.file("plain"));
    let mut worker = node.worker(None);
    for _ in 0..20 {
        readers.advance(30);
        rustix::process::kill_process(worker, Signal::KILL).unwrap();
        worker = node.worker(Some(worker));
    }
    readers.advance(300);
    let cycles = readers.finish();
    println!("{cycles} cycles of {READERS} readers over 20 deaths");
    node.signal(Signal::TERM);
}

pub(crate) fn a_replaced_worker_is_not_noticed_either() {
    let dir = Dir::new();
    let mut node = Node::start(&dir);
    let readers = Readers::start(&dir.file("plain"));
    let mut worker = node.worker(None);
    for _ in 0..3 {
        readers.advance(30);
        node.signal(Signal::HUP);
        worker = node.worker(Some(worker));
    }
    readers.advance(100);
    readers.finish();
    node.signal(Signal::TERM);
    assert!(node.wait().success());
}

pub(crate) fn sigterm_leaves_nothing_behind() {
    for signal in [Signal::TERM, Signal::INT] {
        let dir = Dir::new();
        let mut node = Node::start(&dir);
        assert_eq!(std::fs::read(dir.file("plain")).unwrap(), content());
        let [mount] = &dir.mounts()[..] else { panic!("{:?}", dir.mounts()) };
        assert_eq!(mount.fs_type, "fuse.keyhole");
        let worker = node.worker(None);
        // The C library blocks all signals while it starts a thread. So `SigBlk`, the mask of
        // blocked signals, may not be 0 at first.
        let status = format!("/proc/{}/status", worker.as_raw_nonzero());
        wait_for(TIMEOUT, "the worker blocks no signal", || {
            let status = std::fs::read_to_string(&status).unwrap();
            status.contains("\nSigBlk:\t0000000000000000\n").then_some(())
        });
        // An open file keeps the filesystem busy. The node must stop anyway.
        let open = File::open(dir.file("plain")).unwrap();
        node.signal(signal);
        assert!(node.wait().success());
        assert!(dir.mounts().is_empty() && !dir.socket().exists() && !is_alive(worker));
        assert!(dir.path().join("mount").read_dir().unwrap().next().is_none());
        drop(open);
        assert_eq!(node.remaining_lines(), Vec::<String>::new(), "one line, `ready`, and no more");
    }
}

pub(crate) fn a_dead_supervisor_takes_its_worker_along_and_the_next_cleans_up() {
    let dir = Dir::new();
    let node = Node::start(&dir);
    let worker = node.worker(None);
    node.signal(Signal::KILL);
    wait_for(TIMEOUT, "the worker ends too", || (!is_alive(worker)).then_some(()));
    drop(node);
    assert_eq!(dir.mounts().len(), 1, "a crash leaves its mount");
    // The dead worker had the last descriptor of `/dev/fuse`. While this descriptor is being
    // closed, a request may get ECONNABORTED. Every later request gets ENOTCONN.
    let dead = || read_within(&dir.file("plain"), TIMEOUT).unwrap_err().raw_os_error();
    wait_for(TIMEOUT, "the mount to be dead", || (dead() == Some(libc::ENOTCONN)).then_some(()));

    let mut node = Node::start(&dir);
    assert_eq!(count_mounts_at(&dir.mounts(), &dir.path().join("mount")), 1);
    assert_eq!(std::fs::read(dir.file("plain")).unwrap(), content());
    node.signal(Signal::TERM);
    assert!(node.wait().success());
}

pub(crate) fn a_request_that_kills_workers_is_given_up() {
    let dir = Dir::new();
    let mut node = Node::start(&dir);
    let readers = Readers::start(&dir.file("plain"));
    readers.advance(10);
    let error = read_within(&dir.file("poison"), TIMEOUT).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    readers.advance(100);
    readers.finish();
    node.signal(Signal::TERM);
    assert!(node.wait().success());
}

pub(crate) fn a_stuck_worker_is_replaced_and_its_callers_are_served() {
    let dir = Dir::new();
    let node = Node::start(&dir);
    let start = Instant::now();
    assert_eq!(read_within(&dir.file("stuck"), TIMEOUT).unwrap(), content());
    assert!(start.elapsed() > Duration::from_secs(9), "{:?}", start.elapsed());
    drop(node);
}

/// Linux 7.3 lets SIGKILL terminate the jammed worker, so its successor answers the read. On older
/// kernels, the supervisor has to abort the connection, which fails the read.
pub(crate) fn a_worker_that_cannot_even_be_killed_is_replaced() {
    let dir = Dir::new();
    let mut node = Node::start(&dir);
    let jammed = node.worker(None);
    let open = File::open(dir.file("plain")).unwrap();
    let read = read_within(&dir.file("jammed"), TIMEOUT);
    wait_for(TIMEOUT, "the next worker serves", || std::fs::read(dir.file("plain")).ok());
    assert!(!is_alive(jammed));
    let is_aborted = open.metadata().is_err();
    assert_eq!(read.ok(), (!is_aborted).then(content));
    node.signal(Signal::TERM);
    assert!(node.wait().success());
}

pub(crate) fn a_stopped_worker_is_replaced() {
    let dir = Dir::new();
    let node = Node::start(&dir);
    let worker = node.worker(None);
    // Wait until the worker has sent its first heartbeat. A worker without a heartbeat counts as
    // still starting. The supervisor would wait longer before it replaces such a worker.
    std::thread::sleep(Duration::from_millis(1500));
    rustix::process::kill_process(worker, Signal::STOP).unwrap();
    // Wait until all threads have stopped. Otherwise one of them could still answer the read below.
    wait_for(TIMEOUT, "each thread of it stops", || is_stopped(worker).then_some(()));
    assert_eq!(read_within(&dir.file("plain"), TIMEOUT).unwrap(), content());
    assert_ne!(node.worker(None), worker);
    drop(node);
}

pub(crate) fn a_worker_that_cannot_serve_ends_the_node_before_it_mounts() {
    let dir = Dir::new();
    let mut node = Node::launch(&dir, &serde_json::json!({ "mode": "hopeless" }));
    assert!(!node.wait().success());
    assert!(dir.mounts().is_empty() && !dir.socket().exists());
    let [worker, supervisor] = &node.remaining_lines()[..] else { panic!("two lines") };
    assert_eq!(worker, "keyhole: the join token was refused");
    assert!(supervisor.contains("could not start"), "{supervisor}");
}

pub(crate) fn an_aborted_connection_is_mounted_afresh() {
    let dir = Dir::new();
    let mut node = Node::start(&dir);
    let before = dir.mounts();
    let worker = node.worker(None);
    abort(before[0].minor);
    wait_for(TIMEOUT, "another mount is there", || {
        let now = dir.mounts();
        (now.len() == 1 && now[0].id != before[0].id).then_some(())
    });
    node.worker(Some(worker));
    assert_eq!(read_within(&dir.file("plain"), TIMEOUT).unwrap(), content());
    node.signal(Signal::TERM);
    assert!(node.wait().success());
    assert!(dir.mounts().is_empty());
}

pub(crate) fn nothing_can_be_written_through_the_attached_mount() {
    let dir = Dir::new();
    let node = Node::start(&dir);
    let plain = dir.file("plain");
    let errors = [
        File::options().write(true).open(&plain).err(),
        File::create(dir.file("new")).err(),
        std::fs::remove_file(&plain).err(),
        std::fs::create_dir(dir.file("dir")).err(),
        std::fs::rename(&plain, dir.file("other")).err(),
        rustix::fs::chmod(&plain, rustix::fs::Mode::RUSR).err().map(Into::into),
    ];
    for error in errors {
        assert_eq!(error.and_then(|error| error.raw_os_error()), Some(libc::EROFS));
    }
    drop(node);
}

pub(crate) fn a_second_node_is_refused_and_harms_nothing() {
    let dir = Dir::new();
    let first = Node::start(&dir);
    let mounts = dir.mounts();
    // In a pid namespace, as in a container, the processes of the first node do not exist.
    let namespaces: [&[&str]; 3] = [
        &["env"],
        &["unshare", "--pid", "--fork"],
        &["unshare", "--pid", "--mount", "--fork", "--mount-proc"],
    ];
    for by in namespaces {
        let mut second = Node::launch_with(by, &dir, &serde_json::json!({ "mode": "plain" }));
        assert!(!second.wait().success());
        let [line] = &second.remaining_lines()[..] else { panic!("one line") };
        assert!(line.contains("another Keyhole node"), "{line}");
        assert_eq!(read_within(&dir.file("plain"), TIMEOUT).unwrap(), content());
        assert!(dir.socket().exists());
        assert_eq!(dir.mounts(), mounts);
    }
    drop(first);
}
