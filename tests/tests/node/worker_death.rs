//! The worker of a node is killed repeatedly while a hundred threads read, also while no manager
//! runs. No reader may see an error (file system clause S71, guarantee G9).
//!
//! The supervisor keeps the mount, the node's encrypted state, and the key of that state. A new
//! worker takes over, and the kernel sends it the requests that the killed worker had not answered.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_tests::counters::{MIN_SEQUENCES, STOP, SharedCounters};
use keyhole_tests::labelled::{Label, value};
use keyhole_tests::operator::Operator;
use keyhole_tests::reader::{ExpectedView, Reader, ReaderSpec};
use keyhole_tests::{Clock, Cluster, Daemon, Node, NodeOptions, TestEnv, is_soak, wait};
use rustix::process::{Pid, Signal, kill_process};

const FILES: u32 = 4;
const READERS: u32 = 100;
const CYCLE_COUNT: usize = MIN_SEQUENCES + FILES as usize;

/// Kills the worker and waits for the next worker. Returns how long that took.
fn kill_worker(node: &Node) -> Duration {
    let old = node.worker().expect("a worker runs");
    let start = Instant::now();
    kill_process(Pid::from_raw(old).expect("a pid"), Signal::KILL).expect("root may");
    wait::until("another worker", || match node.worker() {
        Some(new) if new != old => Ok(()),
        other => Err(format!("{other:?}")),
    });
    start.elapsed()
}

/// Rotates a secret, and returns whether the node has reported the new version. If the worker was
/// killed just before, the node is not connected, and the command does not wait for it.
fn rotate(cluster: &Cluster, name: &str, bytes: &[u8]) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let operator = Operator::connect(cluster.socket()).await.expect("the manager runs");
        let acked = operator.rotate(name, bytes).await.expect("it rotates");
        let progress = operator.delivered(acked.revision).await.expect("a progress");
        assert_eq!(progress.nodes, 1, "{progress:?}");
        progress.delivered == 1
    })
}

#[test]
#[ignore = "needs root"]
fn a_hundred_readers_notice_no_worker_crash() {
    let kills = if is_soak() { 500 } else { 20 };
    let mut cluster = Cluster::start();
    let node = cluster.node();
    let counters = SharedCounters::create(&cluster.test_env().dir().join("board"), 16);
    let name = |n: u32| format!("s{n}");
    for secret in 0..FILES {
        let bytes = value(Label { secret, sequence: 1 });
        cluster.ok_with(["secret", "create", &name(secret), "-"], &bytes);
        counters.set(MIN_SEQUENCES + secret as usize, 1);
    }
    let grants: Vec<String> = (0..FILES).flat_map(|n| ["--secret".to_owned(), name(n)]).collect();
    cluster.ok(["service", "create", "--any-node", "web"]
        .map(str::to_owned)
        .into_iter()
        .chain(grants));
    let task = node.task("web");
    let spec = ReaderSpec {
        counters: counters.path().to_owned(),
        cgroup: Some(task.cgroup()),
        mount: node.mount(),
        threads: READERS,
        cycles_slot: Some(CYCLE_COUNT),
        views: vec![ExpectedView {
            files: (0..FILES).map(|n| (name(n), n)).collect(),
            listing: (0..FILES).map(name).collect(),
            foreign: vec!["nothing".to_owned()],
        }],
        stop_slot: STOP,
        cold: true,
    };
    let mut readers = Reader::start("a hundred threads", &spec);
    let alone = kills / 2;
    for number in 1..=kills {
        // Vary the moment of the kill. The worker may be starting, serving, or receiving a change.
        std::thread::sleep(Duration::from_millis(number * 37 % 90));
        if number == alone {
            cluster.stop(Signal::KILL);
        }
        kill_worker(&node);
        if number == alone {
            // No manager is running, so this worker has only the state that the supervisor kept.
            std::thread::sleep(Duration::from_millis(100));
            kill_worker(&node);
            cluster.resume();
        } else if number % 3 == 0 {
            let sequence = number + 1;
            let secret = (number / 3) as u32 % FILES;
            let bytes = value(Label { secret, sequence });
            if rotate(&cluster, &name(secret), &bytes) {
                counters.set(MIN_SEQUENCES + secret as usize, sequence);
            }
        }
        assert!(!readers.has_exited(), "after {number} deaths: {:?}", readers.finish());
    }
    // A slow machine gets through the kills with fewer reads.
    wait::until("enough reads", || {
        let cycles = counters.get(CYCLE_COUNT);
        (cycles > 1_500 || readers.has_exited()).ok_or(format!("{cycles} cycles"))
    });
    counters.set(STOP, 1);
    let report = readers.finish();
    println!("{kills} deaths and one more without a manager: {report:?}");
    println!("longest pause of a reader: {:.1} ms", report.longest_micros as f64 / 1e3);
    assert!(report.reads > 1_000 && report.changed > 0, "{report:?}");
    assert!(report.longest_micros < 10_000_000, "a reader waited too long: {report:?}");
}

/// The kernel sends a dead worker's request again, so it could kill one successor after the other.
#[test]
#[ignore = "needs root"]
fn a_read_that_kills_every_worker_is_given_up() {
    let cluster = Cluster::start();
    let mut node = cluster.node();
    cluster.ok_with(["secret", "create", "pw", "-"], b"kept");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let task = node.task("web");
    let file = task.open(node.path("pw"), libc::O_RDONLY).unwrap();

    // From now on, each new worker is killed when it fetches a value for a READ.
    let mut strace = Command::new("strace");
    strace.args(["-f", "-e", "trace=pread64", "-e", "inject=pread64:signal=KILL"]);
    strace.args(["-P", "/memfd:keyhole-values", "-P", "/memfd:keyhole-values (deleted)"]);
    strace.args(["-p", &node.supervisor().pid().to_string()]);
    let mut strace = Daemon::start(node.test_env(), "strace", strace);
    strace.wait_for_word("attached");
    kill_worker(&node);
    assert_eq!(task.read(file, 4), Err(keyhole_tests::Errno(libc::EIO)));
    let deaths = node.supervisor().log().matches("worker died").count();
    assert!(deaths > 5, "{}", node.supervisor().log());

    drop(strace);
    assert_eq!(task.read(file, 4).as_deref(), Ok(b"kept".as_slice()));
}

/// Guarantee G9 in the worst case. The node's certificate expired too long ago to be renewed. No
/// manager answers, and nothing can be written to the data directory.
#[test]
#[ignore = "needs root"]
fn a_worker_is_replaced_long_after_certificate_expiry_and_tasks_keep_reading() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let mut cluster = Cluster::start_on(test_env);
    let env = clock.environment();
    let node = cluster.node_with(NodeOptions { env, ..NodeOptions::default() });
    cluster.ok_with(["secret", "create", "pw", "-"], b"kept");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let task = node.task("web");
    let pw = node.path("pw").display().to_string();
    cluster.stop(Signal::KILL);
    clock.set_days(40);
    kill_worker(&node);
    assert_eq!(task.text(&pw).as_deref(), Ok("kept"));
    let trouble = || node.ok(["node", "status", "--format", "{{.Trouble}}"]);
    wait::until("the node to say what is to be done", || {
        let trouble = trouble();
        let said = ["expired 39 days ago", "join again"].iter().all(|part| trouble.contains(part));
        if said { Ok(()) } else { Err(trouble) }
    });

    // A mount cannot become read-only while the worker writes through it. So prepare a read-only view
    // where the worker does not look, and mount that over the data directory. It is removed with the node.
    let script = r#"mkdir "$0.view" && mount --bind --make-private "$0" "$0.view" &&
        mount -o remount,bind,ro "$0.view" && mount --bind "$0.view" "$0" && umount -l "$0.view""#;
    assert!(Command::new("sh").args(["-c", script]).arg(node.data()).status().unwrap().success());
    let refusal = std::fs::write(node.data().join("new"), "").unwrap_err();
    assert_eq!(refusal.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    kill_worker(&node);
    assert_eq!(task.text(&pw).as_deref(), Ok("kept"));
    // When the clock is right again, the node connects without joining again.
    clock.set_days(0);
    cluster.resume();
    wait::until("the node to have its manager again", || match trouble().trim() {
        "" => Ok(()),
        trouble => Err(trouble.to_owned()),
    });
}
