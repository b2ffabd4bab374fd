//! Part d of the benchmark. Measures the memory and the start of a manager and of a node with
//! 100,000 secrets of 1 KiB.
//!
//! Invariant: the node's memory includes the state that the supervisor keeps for the next worker.
//! That state is in memfds, which no process counts as its own.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, Node, NodeOptions, Probe, wait};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::create::{connect, create_all, secret_name};
use crate::figure::{Aim, Figure, median, quantile};
use crate::resources::{memory, node_memory, timed};

/// A service may have at most 1,000 grants.
const SIZE: Size = Size { services: 100, grants: 1_000 };
const CALLERS: usize = 64;
const ROTATIONS: u32 = 200;
const MEMORY_AIM: Aim = Aim::AtMost(250.0);
const STARTUP_AIM: Aim = Aim::AtMost(2.0);
const TIMEOUT: Duration = Duration::from_secs(120);
const PAGES: [&str; 7] = [
    "/",
    "/secrets",
    "/secrets/s0-0",
    "/services",
    "/services/service0",
    "/nodes/large",
    "/search?q=nothing",
];

/// How many services there are, and how many secrets each of them has for itself.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) services: usize,
    pub(crate) grants: usize,
}

pub(crate) fn measure() -> Vec<Figure> {
    let mut cluster = Cluster::start();
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(populate(&cluster, SIZE));
    let filled = memory(cluster.manager().pid());
    let manager_start = timed(|| cluster.restart(Signal::TERM));
    let manager = memory(cluster.manager().pid());

    let mut node = cluster.node_with(NodeOptions {
        args: vec!["--hostname=large".to_owned()],
        ..NodeOptions::default()
    });
    let tasks = Tasks::new(&node, SIZE);
    let added = timed(|| tasks.add_all(&node));
    tasks.wait();
    let rotated = runtime.block_on(tasks.rotations(&cluster));
    let used = node_memory(&mut node);
    let serving = memory(cluster.manager().pid());
    node.stop(Signal::TERM);
    let mut node_start = 0.0;
    let node_back = timed(|| {
        node_start = timed(|| node.resume());
        tasks.wait();
    });
    let after_restart = node_memory(&mut node);
    let mib = |figure: &str, value: f64| Figure::new('d', figure, value, "MiB").aim(MEMORY_AIM);
    tasks.read_all(&node);
    let pages = crate::pages::measure('d', &cluster, &PAGES);
    node.stop(Signal::TERM);
    let mut figures = vec![
        pages,
        mib("manager's memory (RSS)", manager.rss)
            .with("PSS", manager.pss)
            .with("peak", manager.peak)
            .with("when just filled", filled.rss)
            .with("with a node connected", serving.rss),
        Figure::new('d', "manager's restart until it serves", manager_start, "s").aim(STARTUP_AIM),
        mib("node's memory (RSS and kept state)", used.total())
            .with("worker", used.worker.rss)
            .with("its peak", used.worker.peak)
            .with("supervisor", used.supervisor.rss)
            .with("kept state", used.memfds)
            .with("after a restart", after_restart.total()),
        Figure::new(
            'd',
            "rotation of one of them until a task reads it, median",
            median(&rotated),
            "ms",
        )
        .with("rotations", f64::from(ROTATIONS))
        .with("worst ms", quantile(&rotated, 1.0)),
        Figure::new('d', "node's restart until it serves", node_start, "s").aim(STARTUP_AIM),
        Figure::new('d', "node's restart until the last file is there", node_back, "s")
            .with("adding 100 tasks s", added),
    ];
    figures.extend(crate::generation::measure(&mut cluster, &runtime));
    figures
}

/// Creates all secrets, and the services that grant them.
pub(crate) async fn populate(cluster: &Cluster, size: Size) {
    let operators = connect(cluster.socket(), CALLERS).await;
    for service in 0..size.services {
        let names = (0..size.grants).map(|number| secret_name(service, number));
        create_all(&operators, names, TIMEOUT).await;
        grant(operators.first().expect("there is a caller"), service, size.grants).await;
    }
}

async fn grant(operator: &Operator, service: usize, grants: usize) {
    let grants: Vec<_> =
        (0..grants).map(|number| (secret_name(service, number), format!("f{number}"), 0)).collect();
    operator.service(&format!("service{service}"), &grants).await.expect("a new service");
}

/// One process for each service, each in a cgroup of its own.
pub(crate) struct Tasks {
    pub(crate) probes: Vec<Probe>,
    cgroups: Vec<PathBuf>,
    /// The last file of each service. Its path is the same for every task.
    file: PathBuf,
    last: usize,
}

impl Tasks {
    pub(crate) fn new(node: &Node, size: Size) -> Self {
        let cgroups: Vec<PathBuf> = (0..size.services)
            .map(|service| node.test_env().cgroup().child(&format!("t{service}")))
            .collect();
        let probes =
            cgroups.iter().map(|cgroup| Probe::in_cgroup(node.test_env(), cgroup)).collect();
        let last = size.grants - 1;
        Self { probes, cgroups, file: node.path(&format!("f{last}")), last }
    }

    pub(crate) fn add_all(&self, node: &Node) {
        for (service, cgroup) in self.cgroups.iter().enumerate() {
            let cgroup = cgroup.display().to_string();
            let service = format!("service{service}");
            node.ok(["task", "add", "--wait", "60s", "--service", &service, "--cgroup", &cgroup]);
        }
    }

    /// Rotates a secret of one task again and again. Returns the milliseconds from each request
    /// until the task reads the new bytes.
    async fn rotations(&self, cluster: &Cluster) -> Vec<f64> {
        let operator = Operator::connect(cluster.socket()).await.expect("it serves");
        let task = self.probes.first().expect("there is a service");
        let mut took = Vec::new();
        for number in 0..ROTATIONS {
            let value = format!("{number:01024}").into_bytes();
            let start = Instant::now();
            operator.rotate(&secret_name(0, self.last), &value).await.expect("a version");
            while task.slurp(&self.file).ok().as_ref() != Some(&value) {
                assert!(start.elapsed() < TIMEOUT, "rotation {number} is not seen");
            }
            took.push(start.elapsed().as_secs_f64() * 1e3);
        }
        took
    }

    /// Gives the node a read of every file to keep track of.
    fn read_all(&self, node: &Node) {
        for probe in &self.probes {
            for number in 0..=self.last {
                probe.slurp(node.path(&format!("f{number}"))).expect("a granted file");
            }
        }
    }

    /// Waits until each task can read its last file.
    pub(crate) fn wait(&self) {
        for probe in &self.probes {
            wait::until_within(TIMEOUT, "a task's last file", || {
                let read = probe.slurp(&self.file).map_err(|errno| format!("{errno:?}"))?;
                if read.len() == 1024 { Ok(()) } else { Err(format!("{} bytes", read.len())) }
            });
        }
    }
}
