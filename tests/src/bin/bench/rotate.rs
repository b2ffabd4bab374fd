//! Part b of the benchmark. Measures the time until a running task reads a new value: from the
//! request, and from the start of `keyhole secret rotate`.
//!
//! Invariant: each measured time ends inside the task.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ExitCode, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use keyhole_tests::disk::block_on;
use keyhole_tests::operator::Operator;
use keyhole_tests::{Machine, die_with_parent};

use crate::figure::{Aim, Figure, median, quantile};

const ROTATIONS: u32 = 200;
const WARM_UP: u32 = 5;
/// The pause between two reads by the task. It is part of the measured time.
const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// The pause between two rotations. A manager batches changes that come faster.
const PAUSE: Duration = Duration::from_millis(7);
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn measure() -> Vec<Figure> {
    let machine = Machine::start();
    machine.secret("turning", "0");
    machine.service("bench", &["source=turning,mode=0444"]);
    let mut task = Poller::start(&machine);
    let file = machine.node.test_env().dir().join("value");
    let mut seen = Vec::new();
    let mut command_times = Vec::new();
    for number in 1..=WARM_UP + ROTATIONS {
        fs::write(&file, number.to_string()).expect("the folder is ours");
        let mut command = machine.cluster.command(["secret", "rotate", "turning"]);
        command.arg(&file).stdin(Stdio::null()).stdout(Stdio::null());
        std::thread::sleep(PAUSE);
        let start = Instant::now();
        let at = now();
        let status = command.spawn().and_then(|mut child| child.wait());
        let command_time = start.elapsed();
        assert!(status.expect("the binary runs").success(), "rotation {number}");
        let new = task.wait_for_value(number);
        if number > WARM_UP {
            seen.push(new.saturating_sub(at).as_secs_f64() * 1e3);
            command_times.push(command_time.as_secs_f64() * 1e3);
        }
    }
    let command = median(&command_times);
    let mut figures = block_on(requests(&machine, &mut task));
    figures.extend([
        Figure::new('b', "whole command, median", median(&seen), "ms")
            .with("rotations", f64::from(ROTATIONS))
            .with("best ms", quantile(&seen, 0.0))
            .with("the command itself, median ms", command),
        Figure::new('b', "whole command, p99", quantile(&seen, 0.99), "ms")
            .aim(Aim::AtMost(60.0))
            .with("worst ms", quantile(&seen, 1.0)),
        startup_figure(&machine),
    ]);
    figures
}

/// The same command with one argument too many, so that it exits before it connects.
fn startup_figure(machine: &Machine) -> Figure {
    let time = |mut command: std::process::Command| {
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let mut once = || crate::resources::timed(|| drop(command.status())) * 1e3;
        median(&Vec::from_iter((0..ROTATIONS).map(|_| once())))
    };
    let keyhole = time(machine.cluster.command(["secret", "rotate", "turning", "a", "b"]));
    // `die_with_parent` makes Rust fork, as it does for `keyhole`. Otherwise `true` would start faster.
    let mut baseline = std::process::Command::new("true");
    die_with_parent(&mut baseline, libc::SIGKILL);
    Figure::new('b', "part: `keyhole` starts and ends", keyhole, "ms")
        .with("`true` ms", time(baseline))
}

/// The command's requests, made by this process. The time begins before it connects.
async fn requests(machine: &Machine, task: &mut Poller) -> Vec<Figure> {
    let mut parts = [
        "connect, and get the manager's key",
        "seal, commit and answer",
        "from the answer until the task reads",
    ]
    .map(|name| (name, Vec::new()));
    let mut whole = Vec::new();
    for number in 1..=ROTATIONS {
        tokio::time::sleep(PAUSE).await;
        let start = now();
        let operator = Operator::connect(machine.cluster.socket()).await.expect("it serves");
        let connected = now();
        operator.rotate("turning", number.to_string().as_bytes()).await.expect("a version");
        let moments = [start, connected, now(), task.wait_for_value(number)];
        whole.push(moments[3].saturating_sub(start).as_secs_f64() * 1e3);
        for ((_, times), pair) in parts.iter_mut().zip(moments.windows(2)) {
            times.push(pair[1].saturating_sub(pair[0]).as_secs_f64() * 1e3);
        }
    }
    let rotation =
        Figure::new('b', "from the request to the task's read, median", median(&whole), "ms")
            .aim(Aim::AtMost(5.0))
            .with("p99 ms", quantile(&whole, 0.99));
    let parts =
        parts.map(|(name, times)| Figure::new('b', format!("part: {name}"), median(&times), "ms"));
    [rotation].into_iter().chain(parts).collect()
}

/// The time of day. The benchmark and the task are two processes, and need a common clock.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970")
}

/// `bench poll FILE`, which runs in the task. It prints a line for each new value that it sees: the
/// value, and the time in nanoseconds.
pub(crate) fn poll(path: &Path) -> ExitCode {
    let mut last = Vec::new();
    let mut out = std::io::stdout();
    loop {
        // A read may fail with ESTALE if the file was just replaced. The next read will succeed.
        if let Ok(value) = fs::read(path) {
            let at = now().as_nanos();
            if value != last {
                let line = format!("{} {at}\n", String::from_utf8_lossy(&value));
                if out.write_all(line.as_bytes()).and_then(|()| out.flush()).is_err() {
                    return ExitCode::SUCCESS;
                }
                last = value;
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The task that reads the file again and again. When this value is dropped, the task is killed.
struct Poller {
    child: Child,
    lines: Receiver<String>,
}

impl Poller {
    fn start(machine: &Machine) -> Self {
        let exe = std::env::current_exe().expect("this executable has a path");
        let mut command = machine.node.command(["run", "--service", "bench", "--"]);
        command.arg(exe).arg("poll").arg(machine.node.path("turning"));
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("the binary runs");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).all(|line| sender.send(line).is_ok())
        });
        let mut poller = Self { child, lines };
        poller.wait_for_value(0);
        poller
    }

    /// The time when the task saw this value.
    fn wait_for_value(&mut self, number: u32) -> Duration {
        loop {
            let line = self.lines.recv_timeout(TIMEOUT);
            let line = line.unwrap_or_else(|error| panic!("value {number} was not seen: {error}"));
            let (value, at) = line.split_once(' ').expect("value and time");
            if value == number.to_string() {
                return Duration::from_nanos(at.parse().expect("nanoseconds"));
            }
        }
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
