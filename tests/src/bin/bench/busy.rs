//! Part l of the benchmark. Measures reads while applications keep all processors busy, and what a
//! task that reads in a loop takes from those applications.
//!
//! It needs the `cpu` hierarchy of cgroup v1, in which a process can move without leaving its task.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::thread::{available_parallelism, sleep};
use std::time::{Duration, Instant};

use keyhole_tests::{Machine, NodeOptions, run, wait};

use crate::cycle::CycleSpec;
use crate::figure::{Aim, Figure, median, quantile};

const HIERARCHY: &str = "/sys/fs/cgroup/cpu";
const DURATION: Duration = Duration::from_secs(15);
const READ_INTERVAL: Duration = Duration::from_millis(10);
const APPLICATIONS: usize = 4;
/// The shares of a unit, and of a pod that requests one CPU.
const DEFAULT_SHARES: u32 = 1024;

/// How a node runs.
struct Setup {
    name: &'static str,
    shares: u32,
    min_cpu_weight: Option<&'static str>,
    has_aim: bool,
}

const SETUPS: [Setup; 4] = [
    Setup { name: "pod, node.cpuWeight=0", shares: 10, min_cpu_weight: None, has_aim: false },
    Setup { name: "pod", shares: 10, min_cpu_weight: Some("100"), has_aim: true },
    Setup { name: "unit", shares: DEFAULT_SHARES, min_cpu_weight: None, has_aim: true },
    Setup { name: "unit, CPUWeight=1000", shares: 10_240, min_cpu_weight: None, has_aim: false },
];

pub(crate) fn measure() -> Vec<Figure> {
    if !Path::new(HIERARCHY).join("cpu.shares").exists() {
        eprintln!("bench: skipped, because there is no cgroup v1 hierarchy at {HIERARCHY}");
        return Vec::new();
    }
    SETUPS.iter().flat_map(measure_setup).collect()
}

fn measure_setup(setup: &Setup) -> [Figure; 2] {
    let cgroups = CpuCgroups::create();
    let command_prefix = cgroups.prefix("node", setup.shares);
    let weight = setup.min_cpu_weight.iter().flat_map(|weight| ["--min-cpu-weight", weight]);
    let args = weight.map(str::to_owned).collect();
    let machine = Machine::start_with(NodeOptions { command_prefix, args, ..Default::default() });
    machine.secret("pw", [b'k'; 4096]);
    machine.service("bench", &["pw"]);
    let in_task = |command: &str| {
        let mut task = machine.node.command(["run", "--service", "bench", "--"]);
        task.args(cgroups.prefix("task", DEFAULT_SHARES));
        task.arg(std::env::current_exe().expect("this executable has a path")).arg(command);
        task
    };
    let processors = available_parallelism().map_or(1, usize::from);
    let applications = Processes::start(APPLICATIONS * processors.div_ceil(2), |number| {
        let prefix = cgroups.prefix(&format!("app{}", number % APPLICATIONS), DEFAULT_SHARES);
        let mut command = Command::new(&prefix[0]);
        command.args(&prefix[1..]).args(["sh", "-c", "while :; do :; done"]);
        command
    });

    let mut reader = in_task("paced");
    reader.arg(machine.node.path("pw"));
    let output = run(reader, b"");
    assert_eq!(output.code, 0, "the task failed: {}", output.stderr);
    let times: Vec<f64> = serde_json::from_str(&output.stdout).expect("the task says its times");
    let name = format!("read on a busy machine, 99%, {}", setup.name);
    let mut latency = Figure::new('l', name, quantile(&times, 0.99), "ms")
        .with("median ms", median(&times))
        .with("reads", times.len() as f64);

    let undisturbed = applications.cpu_time_during(DURATION / 3);
    let files = vec![machine.node.path("pw")];
    let endless = CycleSpec { files, cpu: None, windows: 1, cycles: u32::MAX };
    let _loops = Processes::start(2 * processors, |_| {
        let mut task = in_task("cycle");
        task.arg(serde_json::to_string(&endless).expect("plain data"));
        task
    });
    wait::until("the loops to start", || match cgroups.processes("task") {
        count if count == 2 * processors => Ok(()),
        count => Err(count.to_string()),
    });
    let kept = 100.0 * applications.cpu_time_during(DURATION / 3) / undisturbed;
    let name = format!("CPU time that applications keep beside reads in a loop, {}", setup.name);
    let mut share = Figure::new('l', name, kept, "%");
    if setup.has_aim {
        latency = latency.aim(Aim::AtMost(50.0));
        share = share.aim(Aim::AtLeast(60.0));
    }
    [latency, share]
}

/// `bench paced FILE`: reads the file at intervals, and prints the milliseconds of each read as JSON.
pub(crate) fn paced(file: &Path) -> ExitCode {
    let end = Instant::now() + DURATION;
    let mut times = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        fs::read(file).expect("the task may read it");
        times.push(began.elapsed().as_secs_f64() * 1e3);
        sleep(READ_INTERVAL);
    }
    println!("{}", serde_json::to_string(&times).expect("plain data"));
    ExitCode::SUCCESS
}

/// A cgroup whose children compete for the processors. It is removed when dropped.
struct CpuCgroups(PathBuf);

impl CpuCgroups {
    fn create() -> Self {
        let path = Path::new(HIERARCHY).join(format!("keyhole-bench-{}", std::process::id()));
        fs::create_dir(&path).expect("root can make a cgroup");
        Self(path)
    }

    /// Makes a child with these shares. Returns the words that run a command in it.
    fn prefix(&self, child: &str, shares: u32) -> Vec<String> {
        let path = self.0.join(child);
        fs::create_dir_all(&path).expect("root can make a cgroup");
        fs::write(path.join("cpu.shares"), shares.to_string()).expect("the cgroup is ours");
        let script = r#"echo $$ >"$0/cgroup.procs" && exec "$@""#;
        ["sh", "-c", script, &path.to_string_lossy()].map(str::to_owned).into()
    }

    fn processes(&self, child: &str) -> usize {
        let list = fs::read_to_string(self.0.join(child).join("cgroup.procs"));
        list.expect("the cgroup is ours").lines().count()
    }
}

impl Drop for CpuCgroups {
    fn drop(&mut self) {
        let entries = fs::read_dir(&self.0).expect("the cgroup is ours").flatten();
        let children = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
        for cgroup in children.chain([self.0.clone()]) {
            wait::until("an empty cgroup", || fs::remove_dir(&cgroup).map_err(|e| e.to_string()));
        }
    }
}

/// Processes that are killed when dropped.
struct Processes(Vec<Child>);

impl Processes {
    fn start(count: usize, command: impl Fn(usize) -> Command) -> Self {
        Self((0..count).map(|number| command(number).spawn().expect("it starts")).collect())
    }

    /// The nanoseconds of CPU time that all of them use in this period.
    fn cpu_time_during(&self, period: Duration) -> f64 {
        let used = |child: &Child| {
            let stat = fs::read_to_string(format!("/proc/{}/schedstat", child.id()));
            let nanos = stat.expect("it runs").split(' ').next().map(str::parse::<f64>);
            nanos.and_then(Result::ok).expect("the first field is a number")
        };
        let before: f64 = self.0.iter().map(used).sum();
        sleep(period);
        self.0.iter().map(used).sum::<f64>() - before
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _exited = child.kill();
            let _reaped = child.wait();
        }
    }
}
