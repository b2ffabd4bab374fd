//! Part m of the benchmark. Measures the processor time of everyday commands, together with what they
//! cost the manager and the node, in a usual cluster and in a large one.

mod compose;

use std::fmt::Write;
use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use keyhole_tests::{Cluster, Daemon, Node, run};

use crate::figure::{Aim, Figure, median};
use crate::resources::{cpu_time, cpu_time_of_commands};

const ROUNDS: usize = 5;
const IMPORTED: usize = 1_000;
const REMOVED: usize = 20;
const FILES: usize = 1_000;
/// A node reports a read within this time.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// A node has saved all that it records about a read after this time.
const SAVE_DELAY: Duration = Duration::from_secs(5);
/// A node tidies up once in this time.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// Enough for one inspection of the quiet replicas.
const WATCHED_PERIODS: u32 = 3;

#[derive(Clone, Copy)]
struct Size {
    name: &'static str,
    secrets: usize,
    services: usize,
    /// Of each service. All have the secret `shared`.
    grants: usize,
    tasks: usize,
}

const USUAL: Size = Size { name: "usual", secrets: 500, services: 50, grants: 20, tasks: 20 };
const LARGE: Size = Size { name: "large", secrets: 5_000, services: 500, grants: 200, tasks: 200 };

/// Processor time in milliseconds.
#[derive(Clone, Copy)]
struct Cost {
    command: f64,
    manager: f64,
    node: f64,
}

impl Cost {
    fn total(self) -> f64 {
        self.command + self.manager + self.node
    }
}

/// A cluster with one manager, and one node whose tasks have read all their files.
struct Site {
    size: Size,
    /// They end before their node.
    tasks: Vec<Daemon>,
    node: Node,
    cluster: Cluster,
    manager_pid: i32,
}

pub(crate) fn measure() -> Vec<Figure> {
    let mut figures = Vec::new();
    for size in [USUAL, LARGE] {
        let site = Site::start(size);
        figures.extend(site.lists());
        figures.extend([site.removal(), site.import(), site.first_read(), site.after_rotation()]);
    }
    figures.extend(compose::measure());
    figures
}

impl Site {
    fn start(size: Size) -> Self {
        let mut cluster = Cluster::start();
        let manager_pid = cluster.manager().pid();
        let node = cluster.node();
        let mut site = Self { size, tasks: Vec::new(), node, cluster, manager_pid };

        let names = Vec::from_iter((1..size.secrets).map(secret).chain(["shared".to_owned()]));
        for version in 1..10 {
            let value = site.write("value", &format!("version {version}"));
            let items = names.iter().map(|name| format!(" {name}={value}"));
            site.ok(&format!(
                "secret apply -l env=prod -l team=shop -l tier=web{}",
                String::from_iter(items)
            ));
        }
        // Earlier releases accept only small files.
        for first in (0..size.services).step_by(50) {
            let mut text = String::new();
            for service in first..first + 50 {
                let own = (0..size.grants - 1)
                    .map(|grant| secret(1 + (service * size.grants + grant) % (size.secrets - 1)));
                let secrets = Vec::from_iter(own.chain(["shared".to_owned()]));
                let _ = writeln!(
                    text,
                    "[services.svc-{service}]\nany-node = true\nsecrets = {secrets:?}"
                );
            }
            site.ok(&format!("service apply -f {}", site.write("services.toml", &text)));
        }
        for number in 0..size.tasks {
            let script = format!("{}; echo ready; exec sleep infinity", site.read_all());
            let command = site.node.command([
                "run",
                "--service",
                &format!("svc-{number}"),
                "--",
                "sh",
                "-c",
                &script,
            ]);
            let mut task = Daemon::start(site.node.test_env(), &format!("task-{number}"), command);
            task.wait_for_word("ready");
            site.tasks.push(task);
        }
        sleep(REPORT_DELAY);
        site
    }

    /// Returns the file's path.
    fn write(&self, name: &str, text: &str) -> String {
        let path = self.cluster.test_env().dir().join(name);
        fs::write(&path, text).expect("the folder is ours");
        path.display().to_string()
    }

    /// A shell command after which the shell itself has read each file of its task.
    fn read_all(&self) -> String {
        format!("for file in {}/*; do read -r value < $file; done", self.node.mount().display())
    }

    fn ok(&self, words: &str) {
        self.cluster.ok(words.split(' '));
    }

    fn cost(&self, work: impl FnOnce()) -> Cost {
        let node_pid = self.node.worker().expect("a node has a worker");
        let now = || [cpu_time_of_commands(), cpu_time(self.manager_pid), cpu_time(node_pid)];
        let before = now();
        work();
        let after = now();
        let [command, manager, node] = std::array::from_fn(|index| after[index] - before[index]);
        Cost { command, manager, node }
    }

    /// The cost of the round with the median total.
    fn median_cost(&self, mut work: impl FnMut(usize)) -> Cost {
        let costs = Vec::from_iter((0..ROUNDS).map(|round| self.cost(|| work(round))));
        let middle = median(&Vec::from_iter(costs.iter().map(|cost| cost.total())));
        costs.into_iter().find(|cost| cost.total() == middle).expect("a median was measured")
    }

    fn figure(&self, name: &str, value: f64, unit: &'static str, cost: Cost) -> Figure {
        Figure::new('m', format!("{}: {name}", self.size.name), value, unit)
            .with("command ms", cost.command)
            .with("manager ms", cost.manager)
            .with("node ms", cost.node)
    }

    fn ratio(&self, name: &str, cost: Cost, other: Cost) -> Figure {
        self.figure(name, cost.total() / other.total(), "times", cost)
            .with("the other ms", other.total())
    }

    fn completion(&self, words: &str) -> Command {
        let mut command = self.cluster.command(words.split(' '));
        let typed = Vec::from_iter(command.get_args().map(ToOwned::to_owned));
        command = Command::new(command.get_program());
        command.args(["--", "keyhole"]).args(&typed);
        command
            .env("KEYHOLE_COMPLETE", "bash")
            .env("_CLAP_COMPLETE_INDEX", typed.len().to_string());
        command
    }

    fn lists(&self) -> Vec<Figure> {
        let mut figures = Vec::new();
        for words in
            ["status", "secret ls", "service ls", "secret inspect shared", "secret status shared"]
        {
            let cost = self.median_cost(|_| self.ok(words));
            figures.push(self.figure(words, cost.total(), "ms", cost));
        }
        let everything = self.median_cost(|_| self.ok("service export"));
        let mut add = |name: &str, cost| {
            let figure = self.ratio(&format!("{name}, against a full export"), cost, everything);
            // In a usual cluster, the start of the program is most of each command.
            figures.push(if self.size.name == LARGE.name {
                figure.aim(Aim::AtMost(0.1))
            } else {
                figure
            });
        };
        for words in
            ["secret ls -q", "service ls -q", "secret ls -f name=shared", "service export svc-1"]
        {
            add(words, self.median_cost(|_| self.ok(words)));
        }
        for (words, offer) in [("secret inspect sh", "shared"), ("service inspect svc-1", "svc-10")]
        {
            let complete = |_| assert!(run(self.completion(words), b"").stdout.contains(offer));
            add(&format!("completion of {words}"), self.median_cost(complete));
        }
        figures
    }

    fn removal(&self) -> Figure {
        let spare = |round| (0..REMOVED).map(move |number| format!("spare-{round}-{number}"));
        self.cluster.create_secrets((0..ROUNDS).flat_map(spare), b"value");
        let remove = |names: Vec<String>, code| {
            let words = ["secret", "rm"].into_iter().chain(names.iter().map(String::as_str));
            assert_eq!(self.cluster.keyhole(words).code, code);
        };
        let done = self.median_cost(|round| remove(spare(round).collect(), 0));
        let refused = self.median_cost(|_| remove((1..=REMOVED).map(secret).collect(), 1));
        self.ratio("a refused secret rm of 20 names, against a successful one", refused, done)
            .aim(Aim::AtMost(3.0))
    }

    fn import(&self) -> Figure {
        let lines = String::from_iter((0..IMPORTED).map(|number| format!("KEY_{number}=value\n")));
        let (file, value) = (self.write("import.env", &lines), self.write("value", "value"));
        let imported = self.median_cost(|round| {
            self.ok(&format!("secret import --prefix i{round}. --env-file {file}"))
        });
        let applied = self.median_cost(|round| {
            let items = (0..IMPORTED).map(|number| format!(" a{round}.KEY_{number}={value}"));
            self.ok(&format!("secret apply{}", String::from_iter(items)));
        });
        self.ratio("secret import of 1,000 lines, against secret apply", imported, applied)
            .aim(Aim::AtMost(3.0))
    }

    fn first_read(&self) -> Figure {
        let names = (0..FILES).map(|number| format!("file-{number}"));
        self.cluster.create_secrets(names.clone(), b"value");
        let grants = String::from_iter(names.map(|name| format!(" --secret {name}")));
        self.ok(&format!("service create --any-node reader{grants}"));
        let task = self.node.task("reader");
        sleep(REPORT_DELAY);
        let read = || {
            for number in 0..FILES {
                task.text(self.node.path(&format!("file-{number}"))).expect("it is granted");
            }
            sleep(REPORT_DELAY);
        };
        let first = self.cost(read);
        let later = self.median_cost(|_| read());
        self.ratio("a task's first read of 1,000 files, against a later one", first, later)
            .aim(Aim::AtMost(3.0))
    }

    fn after_rotation(&self) -> Figure {
        sleep(SAVE_DELAY);
        let idle = self.cost(|| sleep(IDLE_PERIOD));
        self.ok("secret rotate --generate --wait shared");
        sleep(IDLE_PERIOD);
        let watched = self.cost(|| sleep(IDLE_PERIOD * WATCHED_PERIODS));
        let name = "the node in minutes 2 to 4 after a rotation, against an idle one";
        let times = watched.node / f64::from(WATCHED_PERIODS) / idle.node;
        self.figure(name, times, "times", watched)
            .with("idle node ms", idle.node)
            .aim(Aim::AtMost(5.0))
    }
}

fn secret(number: usize) -> String {
    format!("secret-{number}")
}
