//! What a node does on every kernel that it supports. `scripts/long/kernels` runs this file on older
//! kernels than that of the machine.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keyhole_node_fs::serve::requirements::{RESEND_KERNEL, kernel_is_at_least};
use keyhole_tests::{Machine, is_soak, wait};
use rustix::process::{Pid, Signal, kill_process};

const READERS: usize = 4;
/// A read that takes this long hangs. Under emulation, the start of a worker alone takes seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Stops the readers, even if the test panics. Otherwise it would wait for them.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs root"]
fn reads_survive_rotation_restart_reload_and_worker_crashes() {
    let mut machine = Machine::start();
    let task = machine.web("first");
    let pw = machine.secret_path("pw");
    assert_eq!(task.text(&pw).as_deref(), Ok("first"));
    machine.rotate("pw", "second");
    assert_eq!(task.text(&pw).as_deref(), Ok("second"));
    machine.node.stop(Signal::TERM);
    machine.node.resume();
    machine.wait_until("the task has its file again", || task.text(&pw).as_deref() == Ok("second"));

    let (kills, reloads) = if is_soak() { (20, 5) } else { (3, 1) };
    let tasks = [(); READERS].map(|()| machine.task("web"));
    let reads = [(); READERS].map(|()| AtomicU64::new(0));
    let errors = Mutex::new(Vec::new());
    let stop = AtomicBool::new(false);
    let longest = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (task, reads) in tasks.into_iter().zip(&reads) {
            let pw = &pw;
            let errors = &errors;
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match task.text(pw) {
                        Ok(text) => assert_eq!(text, "second"),
                        Err(error) => errors.lock().unwrap().push(error),
                    }
                    reads.fetch_add(1, Ordering::Relaxed);
                    wait::pause();
                }
            });
        }
        let all_have_read = || {
            let before = reads.each_ref().map(|reads| reads.load(Ordering::Relaxed));
            // The read that is running now may have begun earlier. So wait for two.
            wait::until_within(RECOVERY_TIMEOUT, "all tasks to read", || {
                let now = reads.each_ref().map(|reads| reads.load(Ordering::Relaxed));
                let read = before.iter().zip(now).all(|(before, now)| now >= before + 2);
                read.ok_or_else(|| format!("before {before:?}, now {now:?}"))
            });
        };
        // On every kernel, the outgoing worker answers the requests that it has dequeued.
        for _ in 0..reloads {
            all_have_read();
            machine.node.ok(["node", "reload"]);
        }
        all_have_read();
        assert_eq!(errors.lock().unwrap().len(), 0, "after {reloads} reloads");
        let mut longest = Duration::ZERO;
        for _ in 0..kills {
            all_have_read();
            let worker = machine.node.worker().and_then(Pid::from_raw).expect("a worker runs");
            kill_process(worker, Signal::KILL).expect("root may");
            let killed = Instant::now();
            all_have_read();
            longest = longest.max(killed.elapsed());
        }
        longest
    });
    let errors = errors.into_inner().unwrap();
    let kinds: BTreeSet<String> = errors.iter().map(|error| format!("{error:?}")).collect();
    println!("{kills} deaths, {} failed reads {kinds:?}, longest pause {longest:?}", errors.len());
    // An older kernel cannot resend requests that a worker had dequeued. On a small machine, a
    // worker dequeues one request at a time.
    let lost = if kernel_is_at_least(RESEND_KERNEL) { 0 } else { kills };
    assert!(errors.len() <= lost, "{errors:?}");
}
