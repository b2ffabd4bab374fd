//! Four processes read secrets at the same paths while the secrets rotate (guarantees G1 and G4).
//! No process may see a value or a listing of another task, or a mix of two values. After a new
//! value was delivered, no process may see the old one.
//!
//! The four processes are:
//!
//! - a process with two threads, in the cgroup of a task of service `left`
//! - a process of the same task, in a cgroup below the task's cgroup
//! - a process of a task of service `right`, in a cgroup below the task's cgroup
//! - a process outside of all tasks
//!
//! Another process is moved between the two tasks repeatedly. More processes are killed in the
//! middle of their work. All the time, an operator rotates eight secrets at a steady rate.
//!
//! [`planted`] describes two faults. If you add one of them to the product by hand, this test has
//! to fail. No option of the product switches these faults on.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keyhole_tests::counters::{
    CURRENT_TASK, LAST_READ_TASK, MIN_SEQUENCES, STOP, STOP_MOVED, SharedCounters, encode_task,
};
use keyhole_tests::labelled::{Label, value};
use keyhole_tests::operator::Operator;
use keyhole_tests::reader::{ExpectedView, Reader, ReaderSpec, Report};
use keyhole_tests::{Cluster, NodeOptions, is_soak, wait};

/// To see the test fail, make one of these two changes in `node-fs/src/serve/fuse.rs`:
///
/// 1. *Tasks share an inode.* Let `lookup` make the inode number only from the file's name.
///    Remember the real inode for each pair of this number and a caller. Let `open` put the real
///    inode into the file handle, and let `read` and `release` take it from the handle. The test
///    fails within two seconds. One task's pages are then cut to the size of another task's file.
/// 2. *The kernel remembers names for 1 s.* Let `lookup` reply with `Duration::from_secs(1)`
///    instead of `name_ttl`. The test fails at the first rotation. A task then reads an old value
///    after the new value was delivered.
mod planted {}

/// The files of each service, with the number of their secret. Each service has one name that the
/// other does not have. All other names are the same.
const LEFT: [(&str, u32); 5] = [("pw", 0), ("left", 1), ("tls/key", 0), ("a", 2), ("b", 3)];
const RIGHT: [(&str, u32); 5] = [("pw", 4), ("right", 5), ("tls/key", 4), ("a", 6), ("b", 7)];
const SECRETS: [&str; 8] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7"];
/// The first of the slots in which the readers count their cycles.
const CYCLE_COUNTS: usize = MIN_SEQUENCES + SECRETS.len();
/// A time limit that no run reaches. If something hangs, nextest stops the test earlier.
const TIMEOUT: Duration = Duration::from_secs(6 * 3600);

fn view(files: &[(&str, u32)], foreign: &[&str]) -> ExpectedView {
    let own = |text: &&str| (*text).to_owned();
    let mut listing: Vec<String> = files
        .iter()
        .map(|(path, _)| path.split('/').next().expect("a first component").to_owned())
        .collect();
    listing.sort_unstable();
    ExpectedView {
        files: files.iter().map(|(path, secret)| ((*path).to_owned(), *secret)).collect(),
        listing,
        foreign: foreign.iter().map(own).collect(),
    }
}

fn left() -> ExpectedView {
    view(&LEFT, &["right", ".hidden", "tls/cert"])
}
fn right() -> ExpectedView {
    view(&RIGHT, &["left", ".hidden", "tls/cert"])
}
fn nobody() -> ExpectedView {
    view(&[], &["pw", "left", "right", "tls", "tls/key"])
}

/// The size of a run.
struct Scale {
    opens: u64,
    kills: u32,
    moves: u32,
}

/// The planned time between two rotations, and the longest average that the test accepts.
const ROTATION_INTERVAL: Duration = Duration::from_millis(3);
const MAX_MEAN_INTERVAL: Duration = Duration::from_millis(5);

/// The nice value of the node and of all readers. These processes use all CPU time that they can
/// get. But the thread that rotates needs CPU time at once, to keep its rate even on a slow
/// machine.
const READER_NICE: i32 = 19;

fn scale(short: u64, long: u64) -> Scale {
    let opens = if is_soak() { long } else { short };
    let per = |every: u64| u32::try_from(opens / every).expect("a few thousand");
    Scale { opens, kills: per(1_000), moves: per(250) }
}

/// The two services with one task each, and the numbers that all processes share.
struct Fixture {
    counters: Arc<SharedCounters>,
    mount: PathBuf,
    left: PathBuf,
    right: PathBuf,
}

impl Fixture {
    fn spec(&self, cgroup: Option<PathBuf>, views: Vec<ExpectedView>) -> ReaderSpec {
        ReaderSpec {
            counters: self.counters.path().to_owned(),
            cgroup,
            mount: self.mount.clone(),
            stop_slot: STOP,
            threads: 1,
            cycles_slot: None,
            views,
            cold: false,
        }
    }
}

/// Lets the processes read while the secrets rotate, and checks that both happened often enough.
fn stress(options: NodeOptions, scale: &Scale) {
    let cluster = Cluster::start();
    // Every process and thread that this thread starts later inherits this nice value.
    rustix::process::nice(READER_NICE).expect("anyone may be nice");
    let node = cluster.node_with(options);
    let counters = Arc::new(SharedCounters::create(&cluster.test_env().dir().join("board"), 16));
    for (number, name) in (0..).zip(SECRETS) {
        let first = value(Label { secret: number, sequence: 1 });
        cluster.ok_with(["secret", "create", name, "-"], &first);
        counters.set(MIN_SEQUENCES + number as usize, 1);
    }
    for (service, files) in [("left", LEFT), ("right", RIGHT)] {
        let grants = files.map(|(path, n)| format!("source=s{n},target={path},mode=0444"));
        let grants = grants.iter().flat_map(|grant| ["--secret", grant]);
        cluster.ok(["service", "create", "--any-node", service].into_iter().chain(grants));
    }
    // As long as these two probes run, the two tasks do not end.
    let anchors = [node.task("left"), node.task("right")];
    let [left, right] = anchors.each_ref().map(|anchor| anchor.cgroup());
    let fixture = Fixture { counters, mount: node.mount(), left, right };

    let rotation = Rotation::start(cluster.socket(), Arc::clone(&fixture.counters));
    let start = Instant::now();
    let report = read_all(&fixture, scale);
    let took = start.elapsed();
    let rotated = rotation.stop();
    println!("{report:?} in {took:.1?}");
    println!(
        "{} rotations, one every {:.2} ms; {} deliveries awaited",
        rotated.rotations,
        rotated.took.as_secs_f64() * 1e3 / rotated.rotations as f64,
        rotated.deliveries,
    );
    assert!(report.opens >= scale.opens, "{} opens are too few", report.opens);
    assert!(report.changed > 100, "the readers hardly saw a rotation: {report:?}");
    assert!(report.listings > 100 && rotated.deliveries > 100);
    let every = rotated.took / u32::try_from(rotated.rotations).expect("not so many");
    wait::assert_time_in_soak("an average rotation", every, MAX_MEAN_INTERVAL);
}

fn read_all(fixture: &Fixture, scale: &Scale) -> Report {
    let nested = |parent: &Path, name: &str| {
        let cgroup = parent.join(name);
        std::fs::create_dir(&cgroup).expect("root can make a cgroup");
        cgroup
    };
    let counted = |at: usize, cgroup: Option<PathBuf>, view: ExpectedView| ReaderSpec {
        cycles_slot: Some(CYCLE_COUNTS + at),
        ..fixture.spec(cgroup, vec![view])
    };
    let deep = nested(&nested(&fixture.left, "inner"), "deeper");
    let inner = nested(&fixture.right, "inner");
    let threaded = ReaderSpec { threads: 2, ..counted(0, Some(fixture.left.clone()), left()) };
    let mut readers = [
        Reader::start("left, two threads", &threaded),
        Reader::start("left, nested twice", &counted(1, Some(deep), left())),
        Reader::start("right, nested", &counted(2, Some(inner), right())),
        Reader::start("outside", &counted(3, None, nobody())),
    ];
    let moved = std::thread::scope(|scope| {
        let killer = scope.spawn(|| kill_callers(fixture, scale.kills));
        let moved = scope.spawn(|| move_between(fixture, scale.moves));
        killer.join().expect("nobody was hurt by a killed caller");
        moved.join().expect("the moved process saw what it should")
    });
    println!("moved {} times: {moved:?}", scale.moves);
    assert!(moved.reads > u64::from(scale.moves) && moved.while_moving > 0, "{moved:?}");
    wait::until_within(TIMEOUT, "the readers to have opened enough", || {
        let done: u64 = (0..readers.len()).map(|at| fixture.counters.get(CYCLE_COUNTS + at)).sum();
        let enough = done >= scale.opens || readers.iter_mut().any(Reader::has_exited);
        if enough { Ok(()) } else { Err(format!("{done} cycles")) }
    });
    fixture.counters.set(STOP, 1);
    let reports = readers.map(Reader::finish);
    for report in &reports {
        assert!(report.opens > scale.opens / 16, "one of them hardly opened anything: {report:?}");
    }
    reports.iter().fold(Report::default(), Report::merge)
}

/// Starts readers, and kills them in the middle of their work.
fn kill_callers(fixture: &Fixture, kills: u32) {
    for number in 0..kills {
        let (cgroup, view) =
            if number % 2 == 0 { (&fixture.left, left()) } else { (&fixture.right, right()) };
        let spec = fixture.spec(Some(cgroup.clone()), vec![view]);
        let mut victim = Reader::start("victim", &ReaderSpec { threads: 3, ..spec });
        std::thread::sleep(Duration::from_micros(u64::from(number * 379 % 5_000)));
        assert!(!victim.has_exited(), "a victim ended by itself: {:?}", victim.finish());
        victim.kill();
    }
}

/// Moves one reader between the tasks of the two services.
fn move_between(fixture: &Fixture, moves: u32) -> Report {
    let counters = &fixture.counters;
    counters.set(CURRENT_TASK, encode_task(0, Some(0)));
    let spec = fixture.spec(Some(fixture.left.clone()), vec![left(), right()]);
    let mut reader = Reader::start("moved", &ReaderSpec { stop_slot: STOP_MOVED, ..spec });
    for number in 1..=u64::from(moves) {
        let (identity, cgroup) = [(0, &fixture.left), (1, &fixture.right)][number as usize % 2];
        counters.set(CURRENT_TASK, encode_task(number, None));
        reader.move_to(cgroup);
        let settled = encode_task(number, Some(identity));
        counters.set(CURRENT_TASK, settled);
        wait::until("the moved process to read as who it is now", || {
            let there = counters.get(LAST_READ_TASK) == settled || reader.has_exited();
            if there { Ok(()) } else { Err(format!("moved {number} times")) }
        });
        if reader.has_exited() {
            break;
        }
    }
    counters.set(STOP_MOVED, 1);
    reader.finish()
}

/// The operator, who sends commands in two loops at the same time. Each command rotates four
/// secrets, and each loop sends its commands at a fixed rate.
struct Rotation {
    ending: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<RotationStats>,
}

/// What the operator has done in total.
struct RotationStats {
    rotations: u64,
    deliveries: u64,
    took: Duration,
}

impl Rotation {
    fn start(socket: &Path, counters: Arc<SharedCounters>) -> Self {
        let ending = Arc::new(AtomicBool::new(false));
        let socket = socket.to_owned();
        let end = Arc::clone(&ending);
        let thread = std::thread::spawn(move || {
            rustix::process::nice(-READER_NICE).expect("root may come forward");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(rotate(&socket, &counters, &end))
        });
        Self { ending, thread }
    }

    fn stop(self) -> RotationStats {
        self.ending.store(true, Ordering::Relaxed);
        self.thread.join().expect("the operator has no trouble")
    }
}

/// For each secret, the last acknowledged sequence number and its revision.
type Acknowledged = Mutex<Vec<(u64, keyhole_proto::v1::RevisionRef)>>;

async fn rotate(socket: &Path, counters: &SharedCounters, end: &AtomicBool) -> RotationStats {
    let operator = Operator::connect(socket).await.expect("the manager runs");
    let acknowledged: Acknowledged = Mutex::new(vec![Default::default(); SECRETS.len()]);
    let rotations = AtomicU64::new(0);
    let deliveries = AtomicU64::new(0);
    let another = tokio::sync::Notify::new();
    let start = Instant::now();
    // Rotates these four secrets at a fixed rate. Each command rotates all four or none.
    let rotate = |four: [usize; 4]| {
        let operator = &operator;
        let acknowledged = &acknowledged;
        let rotations = &rotations;
        let another = &another;
        async move {
            let mut turn = tokio::time::interval(ROTATION_INTERVAL * SECRETS.len() as u32);
            for sequence in 2.. {
                turn.tick().await;
                if end.load(Ordering::Relaxed) {
                    another.notify_one();
                    return;
                }
                let bytes = four.map(|number| value(Label { secret: number as u32, sequence }));
                let all = [0, 1, 2, 3].map(|at| (SECRETS[four[at]], &*bytes[at]));
                let began = Instant::now();
                let acked = operator.rotate_all(&all).await.expect("they rotate");
                assert_eq!(acked.len(), 4);
                for (number, acked) in four.into_iter().zip(acked) {
                    acknowledged.lock().expect("no panic")[number] = (sequence, acked.revision);
                    rotations.fetch_add(1, Ordering::Relaxed);
                }
                another.notify_one();
                // On a busy machine, the full rate would leave no CPU time for the readers.
                if !is_soak() {
                    tokio::time::sleep(began.elapsed() * 2).await;
                }
            }
        }
    };
    let watch = async {
        let mut delivered = 0;
        while !end.load(Ordering::Relaxed) {
            let acked = acknowledged.lock().expect("no panic").clone();
            let last = acked.iter().map(|(_, revision)| *revision).max_by_key(|r| r.index);
            let Some(last) = last.filter(|last| last.index > delivered) else {
                another.notified().await;
                continue;
            };
            let progress = operator.delivered(last).await.expect("a progress");
            assert_eq!((progress.nodes, progress.delivered), (1, 1), "{progress:?}");
            for (number, (sequence, _)) in acked.iter().enumerate().filter(|(_, a)| a.0 > 0) {
                counters.set(MIN_SEQUENCES + number, *sequence);
            }
            delivered = last.index;
            deliveries.fetch_add(1, Ordering::Relaxed);
        }
    };
    tokio::join!(rotate([0, 1, 4, 5]), rotate([2, 3, 6, 7]), watch);
    RotationStats {
        rotations: rotations.into_inner(),
        deliveries: deliveries.into_inner(),
        took: start.elapsed(),
    }
}

#[test]
#[ignore = "needs root"]
fn callers_see_only_their_own_current_values() {
    stress(NodeOptions::default(), &scale(15_000, 5_000_000));
}

/// The same test for kernels before 6.13. On these kernels, the node finds out the caller's cgroup
/// from `/proc`.
#[test]
#[ignore = "needs root"]
fn callers_identified_through_proc_see_only_their_own_current_values() {
    let args = ["--identity", "proc"].map(str::to_owned).to_vec();
    stress(NodeOptions { args, ..NodeOptions::default() }, &scale(8_000, 1_000_000));
}
