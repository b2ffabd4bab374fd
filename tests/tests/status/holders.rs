//! G30: Keyhole never wrongly reports that nobody holds an old version. Real processes report their
//! versions to the test while they read, fork, exec and exit at random, and faults are injected
//! into their node.
//!
//! `KEYHOLE_SEED` repeats one run. `KEYHOLE_SOAK` makes it 1,000 seeds.

mod cluster;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use keyhole_tests::{Daemon, Machine, is_soak, wait};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::linearizability::Rng;

const HOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/programs/holder.py");
/// Commands that start no process, and commands that do.
const READS: [&str; 4] = ["read", "thread", "keep", "substitute"];
const SPAWNS: [&str; 4] = ["fork", "fork", "daemon", "pipe"];
const MAX_PROCESSES: usize = 6;
const ROUNDS: usize = 4;
/// When all processes have the newest version, Keyhole says so within this time.
const NOBODY_TIMEOUT: Duration = Duration::from_secs(1);

/// What a process has last said about itself.
struct Holder {
    connection: BufReader<UnixStream>,
    parent: u32,
    versions: Vec<u32>,
}

struct Run {
    _task: Daemon,
    machine: Machine,
    listener: UnixListener,
    holders: BTreeMap<u32, Holder>,
    rng: Rng,
    version: u32,
    has_window: bool,
    /// What has happened, for failure messages.
    transcript: Vec<String>,
}

impl Run {
    fn start(seed: u64) -> Self {
        let machine = Machine::start();
        machine.secret("pw", "1");
        let has_window = seed % 2 == 1;
        machine.service("app", &[if has_window { "source=pw,window=1h" } else { "pw" }]);
        let socket = machine.node.test_env().dir().join("holders.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut command = machine.node.command(["run", "--service", "app", "--"]);
        command.args(["python3", "-IS", HOLDER]).arg(socket).arg(machine.secret_path("pw"));
        let mut run = Self {
            _task: Daemon::start(machine.node.test_env(), "holder", command),
            machine,
            listener,
            holders: BTreeMap::new(),
            rng: Rng(seed),
            version: 1,
            has_window,
            transcript: vec![format!("KEYHOLE_SEED={seed}")],
        };
        run.accept_process();
        run
    }

    /// Waits for a new process.
    fn accept_process(&mut self) {
        let (connection, _) =
            wait::until("a process", || self.listener.accept().map_err(|error| error.to_string()));
        connection.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
        let pid = self.read_report(BufReader::new(connection));
        self.transcript.push(format!("  {pid} begins"));
    }

    fn read_report(&mut self, mut connection: BufReader<UnixStream>) -> u32 {
        let mut line = String::new();
        connection.read_line(&mut line).unwrap();
        let numbers: Vec<u32> =
            line.split_whitespace().map(|number| number.parse().unwrap()).collect();
        let [pid, parent, versions @ ..] = &numbers[..] else {
            panic!("a process has ended: {}", self.transcript.join("\n"))
        };
        let versions = versions.iter().copied().filter(|version| *version != 0).collect();
        self.holders.insert(*pid, Holder { connection, parent: *parent, versions });
        *pid
    }

    fn send(&mut self, pid: u32, order: &str) -> BufReader<UnixStream> {
        let mut connection = self.holders.remove(&pid).unwrap().connection;
        connection.get_mut().write_all(order.as_bytes()).unwrap();
        connection
    }

    fn request(&mut self, pid: u32, order: &str) {
        let connection = self.send(pid, order);
        self.read_report(connection);
    }

    fn order(&mut self, pid: u32, order: &str) {
        self.transcript.push(format!("{pid}: {order}"));
        match order {
            "end" => assert_eq!(self.send(pid, order).read_line(&mut String::new()).unwrap(), 0),
            "exec" | "relay" => {
                // The versions live on, also while no process of them lives long enough to be seen.
                let is_old = self.is_old(&self.holders[&pid]);
                drop(self.send(pid, order));
                assert!(!(is_old && self.reports_no_holder()), "{}", self.transcript.join("\n"));
                self.accept_process();
            }
            _ => self.request(pid, order),
        }
        if SPAWNS.contains(&order) {
            self.accept_process();
        }
        if READS.contains(&order) || order == "pipe" {
            let mut parent = self.holders[&pid].parent;
            while self.holders.contains_key(&parent) {
                self.request(parent, "forget");
                parent = self.holders[&parent].parent;
            }
        }
    }

    fn choose<T: Copy>(&mut self, among: &[T]) -> T {
        among[self.rng.below(among.len())]
    }

    /// A random process acts. Only some steps are checked, because a check also updates what the
    /// node knows.
    fn step(&mut self) {
        let mut orders = READS.to_vec();
        orders.extend(["close", "exec", "relay"]);
        if self.holders.len() < MAX_PROCESSES {
            orders.extend(SPAWNS.iter().chain(&SPAWNS));
        }
        if self.holders.len() > 1 {
            orders.extend(["end"; 3]);
        }
        let pid = self.choose(&self.holders.keys().copied().collect::<Vec<_>>());
        let order = self.choose(&orders);
        self.order(pid, order);
        if self.rng.below(3) == 0 {
            self.check();
        }
    }

    fn steps(&mut self) {
        for _ in 0..self.rng.below(7) {
            self.step();
        }
    }

    fn rotate(&mut self) {
        self.version += 1;
        self.transcript.push(format!("version {}", self.version));
        let value = self.version.to_string();
        self.machine.cluster.ok_with(["secret", "rotate", "pw", "-"], value.as_bytes());
    }

    fn inject_fault(&mut self) {
        let troubles = ["none", "none", "reload", "worker dies", "stop", "crash", "rejoin"];
        let trouble = self.choose(&troubles);
        self.transcript.push(format!("node: {trouble}"));
        let Machine { node, cluster } = &mut self.machine;
        match trouble {
            "none" => {}
            "reload" => drop(node.ok(["node", "reload"])),
            "worker dies" => {
                let worker = node.worker();
                kill_process(worker.and_then(Pid::from_raw).unwrap(), Signal::KILL).unwrap();
                wait::until("another worker", || match node.worker() {
                    next if next.is_some() && next != worker => Ok(()),
                    _ => Err("there is none".to_owned()),
                });
            }
            "rejoin" => {
                let former = cluster.ok(["node", "ls", "-q"]);
                node.stop(Signal::TERM);
                node.rejoin(cluster);
                node.ok(["node", "status", "--wait"]);
                self.check();
                self.machine.cluster.ok(["node", "rm", "--force", former.trim()]);
                // The task has a new id, and with it a closed window.
                if self.has_window {
                    self.until_delivered();
                    self.machine.cluster.ok(["service", "open-window", "app"]);
                }
            }
            _ => {
                node.stop(if trouble == "stop" { Signal::TERM } else { Signal::KILL });
                self.rotate();
                self.check();
                self.machine.node.resume();
            }
        }
        self.check();
        self.until_delivered();
    }

    fn until_delivered(&self) {
        let format = ["secret", "status", "--format", "{{.Version}} {{.State}}", "pw"];
        wait::until("the node to show the version", || {
            let line = self.machine.cluster.ok(format);
            match line.trim().split_once(' ') {
                Some((version, "current" | "outdated" | "unknown"))
                    if version == self.version.to_string() =>
                {
                    Ok(())
                }
                _ => Err(format!("{line}\n{}", self.transcript.join("\n"))),
            }
        });
    }

    fn is_old(&self, holder: &Holder) -> bool {
        holder.versions.iter().any(|version| *version != self.version)
    }

    fn old(&self) -> Vec<u32> {
        self.holders.iter().filter(|(_, holder)| self.is_old(holder)).map(|(pid, _)| *pid).collect()
    }

    fn reports_no_holder(&mut self) -> bool {
        let output = self.machine.cluster.keyhole(["secret", "status", "pw"]);
        assert_eq!(output.code, 0, "{}", output.stderr);
        let text = output.stderr + &output.stdout;
        self.transcript.push(format!("  {}", text.replace('\n', "\n  ")));
        ["no task uses", "no task has it", " current "].iter().any(|good| text.contains(good))
    }

    fn check(&mut self) {
        for pid in self.holders.keys().copied().collect::<Vec<_>>() {
            self.request(pid, "look");
        }
        let old = self.old();
        let is_wrong = self.reports_no_holder() && !old.is_empty();
        assert!(!is_wrong, "{old:?} have old versions:\n{}", self.transcript.join("\n"));
    }

    /// The processes let go of old versions one by one, so that each in turn may be the last to have one.
    /// Those without one come first: Keyhole may suspect them, and that would hide a mistake.
    fn drain(&mut self) {
        let mut left: Vec<u32> = self.holders.keys().copied().collect();
        while !left.is_empty() {
            let innocent: Vec<u32> =
                left.iter().copied().filter(|pid| !self.is_old(&self.holders[pid])).collect();
            let pid = self.choose(if innocent.is_empty() { &left } else { &innocent });
            left.retain(|other| *other != pid);
            if self.holders.len() > 1 && self.rng.below(3) == 0 {
                self.order(pid, "end");
            } else {
                for order in self.choose(&[["read", "close"], ["close", "read"]]) {
                    self.check();
                    self.order(pid, order);
                }
            }
            self.check();
        }
        let drained = Instant::now();
        wait::until("nobody to have an old version", || {
            let is_late = drained.elapsed() > NOBODY_TIMEOUT;
            let reports_no_holder = self.reports_no_holder();
            assert!(
                reports_no_holder || !is_late,
                "all is current:\n{}",
                self.transcript.join("\n")
            );
            reports_no_holder.ok_or_else(String::new)
        });
    }
}

/// Runs every second seed, so that two tests share the work.
fn run_seeds(first: u64) {
    let given = std::env::var("KEYHOLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let all = (first..if is_soak() { 1_000 } else { 2 }).step_by(2);
    for seed in given.map_or_else(|| all.collect(), |seed| vec![seed]) {
        let mut run = Run::start(seed);
        for _ in 0..ROUNDS {
            run.steps();
            run.inject_fault();
            run.steps();
            run.rotate();
            run.until_delivered();
            run.steps();
            run.drain();
        }
    }
}

#[test]
#[ignore = "needs root"]
fn no_holder_is_missed_for_even_seeds() {
    run_seeds(0);
}

#[test]
#[ignore = "needs root"]
fn no_holder_is_missed_for_odd_seeds() {
    run_seeds(1);
}
