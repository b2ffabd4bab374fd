//! Part a of the benchmark. Measures how long it takes to read a file through the mount, compared
//! with a tmpfs.
//!
//! Invariant: if `--gate` checks a figure, the reading task and the node's worker run on the same
//! CPU. On a virtual machine, waking a process on another CPU takes longer than all other steps of
//! a read together. This time also differs from run to run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use keyhole_tests::{Machine, TestEnv, in_task_directories, run, uses_task_directories};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::bare::{self, BareMount};
use crate::cycle::{CycleSpec, Times};
use crate::figure::{Aim, Figure, median, quantile};

const SIZES: [(&str, usize); 3] = [("64 B", 64), ("4 KiB", 4096), ("500 KB", 500_000)];
/// The aim where all tasks share one directory, and where each task has its own.
const AIMS: [Aim; 2] = [Aim::AtMost(7.0), Aim::AtMost(6.0)];
const WINDOWS: u32 = 200;
/// The number of reads in one window, which is a short part of the measurement. A window takes
/// about 2 ms, so other processes seldom interrupt it.
const CYCLES: u32 = 100;
/// The number of cycles while FUSE requests are counted. It is high, so that the worker's other
/// work hardly changes the result.
const COUNTED_CYCLES: u32 = 10_000;

pub(crate) fn measure() -> Vec<Figure> {
    let mut figures = measure_view("caller view");
    figures.extend(in_task_directories(|| measure_view("task directory")));
    figures.extend(measure_bare(3, 0));
    figures.extend(measure_bare(2, bare::CACHE_SECONDS));
    figures
}

/// The cost of the kernel alone, and whether a thread on each CPU avoids cross-CPU wakeups.
fn measure_bare(requests: u32, name_seconds: u64) -> Vec<Figure> {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("tmpfs", 8);
    let reference = disk.mount_point().join("file");
    fs::write(&reference, [b'k'; bare::BYTES]).expect("the disk is ours");
    let all = sched_getaffinity(None).expect("our own");
    let each: Vec<_> = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)).map(Some).collect();
    let placements = [
        ("one CPU", each[0], &each[..1]),
        ("unpinned", None, &[None]),
        ("unpinned, a thread on each CPU", None, &each),
    ];
    let figures = placements.map(|(name, cpu, threads)| {
        let mount = BareMount::start(&test_env.dir().join(name), threads, name_seconds);
        let spec = CycleSpec {
            files: vec![mount.file(), reference.clone()],
            cpu,
            windows: WINDOWS,
            cycles: CYCLES,
        };
        ratio_figure(
            &format!("4 KiB, {name}, bare FUSE loop, {requests} requests"),
            &cycles(Command::new("env"), &spec),
        )
    });
    figures.into()
}

fn measure_view(view: &str) -> Vec<Figure> {
    let aim = AIMS[usize::from(uses_task_directories())];
    let machine = Machine::start();
    let disk = machine.node.test_env().small_disk("tmpfs", 8);
    let mut grants = Vec::new();
    for (_, size) in SIZES {
        let name = format!("s{size}");
        let value = vec![b'k'; size];
        machine.secret(&name, &value);
        fs::write(disk.mount_point().join(&name), &value).expect("the disk is ours");
        grants.push(format!("source={name},mode=0444"));
    }
    machine.service("bench", &grants.iter().map(String::as_str).collect::<Vec<_>>());

    let all = sched_getaffinity(None).expect("our own");
    let last = (0..CpuSet::MAX_CPU).rev().find(|cpu| all.is_set(*cpu)).expect("we run somewhere");
    let mut figures = Vec::new();
    for (placement, cpu) in [("one CPU", Some(last)), ("unpinned", None)] {
        pin_worker(&machine, cpu, &all);
        for (label, size) in SIZES {
            let file = format!("s{size}");
            let reference = disk.mount_point().join(format!("s{size}"));
            let mut figure =
                ratio(&machine, &file, reference, cpu, &format!("{label}, {placement}, {view}"));
            if cpu.is_some() {
                let per_cycle = requests(&machine, &file, cpu);
                figure = figure.aim(aim).gated().with("requests per cycle", per_cycle);
            }
            figures.push(figure);
        }
    }
    figures
}

fn ratio(
    machine: &Machine,
    file: &str,
    reference: PathBuf,
    cpu: Option<usize>,
    name: &str,
) -> Figure {
    let files = vec![machine.node.path(file), reference];
    let spec = CycleSpec { files, cpu, windows: WINDOWS, cycles: CYCLES };
    ratio_figure(name, &in_task(machine, &spec))
}

fn ratio_figure(name: &str, times: &Times) -> Figure {
    let [mount, tmpfs] = times.as_slice() else { panic!("two files were measured: {times:?}") };
    let ratios: Vec<f64> = mount.iter().zip(tmpfs).map(|(mount, tmpfs)| mount / tmpfs).collect();
    Figure::new('a', name, median(&ratios), "x")
        .with("mount µs", median(mount))
        .with("tmpfs µs", median(tmpfs))
        .with("best windows x", quantile(mount, 0.0) / quantile(tmpfs, 0.0))
}

/// FUSE requests per cycle. The worker makes one `read` call for each request, so this function
/// counts these calls.
fn requests(machine: &Machine, file: &str, cpu: Option<usize>) -> f64 {
    let worker = machine.node.worker().expect("a node has a worker");
    let reads = || {
        let text = fs::read_to_string(format!("/proc/{worker}/io")).expect("the worker lives");
        let line = text.lines().find_map(|line| line.strip_prefix("syscr: "));
        line.and_then(|count| count.parse::<f64>().ok()).expect("the kernel counts reads")
    };
    let files = vec![machine.node.path(file)];
    let before = reads();
    in_task(machine, &CycleSpec { files, cpu, windows: 1, cycles: COUNTED_CYCLES });
    (reads() - before) / f64::from(COUNTED_CYCLES)
}

fn in_task(machine: &Machine, spec: &CycleSpec) -> Times {
    cycles(machine.node.command(["run", "--service", "bench", "--"]), spec)
}

/// `command` runs the program that is added to it.
fn cycles(mut command: Command, spec: &CycleSpec) -> Times {
    let exe = std::env::current_exe().expect("this executable has a path");
    command.arg(exe).arg("cycle").arg(serde_json::to_string(spec).expect("plain data"));
    let output = run(command, b"");
    assert_eq!(output.code, 0, "the task failed: {}", output.stderr);
    serde_json::from_str(&output.stdout).expect("the task says its times")
}

/// Moves all threads of the worker to one CPU, or lets them run on all CPUs.
fn pin_worker(machine: &Machine, cpu: Option<usize>, all: &CpuSet) {
    let set = match cpu {
        Some(cpu) => {
            let mut affinity = CpuSet::new();
            affinity.set(cpu);
            affinity
        }
        None => *all,
    };
    let worker = machine.node.worker().expect("a node has a worker");
    for thread in thread_ids(Path::new(&format!("/proc/{worker}/task"))) {
        // Ignore errors: the thread may have just exited.
        let _ = sched_setaffinity(Pid::from_raw(thread), &set);
    }
}

fn thread_ids(dir: &Path) -> Vec<i32> {
    let entries = fs::read_dir(dir).expect("the worker lives");
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter_map(|name| name.parse().ok()).collect()
}
