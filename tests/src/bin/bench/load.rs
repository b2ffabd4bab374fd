//! Part f of the benchmark. Measures three managers with 10,000 [simulated nodes](crate::crowd): when
//! idle, for a rotation, after the loss of one manager, and after a restart of all.
//!
//! The nodes share the processors with the managers, so each figure has the processor time of both.

use std::thread::sleep;
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_tests::fake_node::FakeNode;
use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, plain_command, run};
use keyhole_wire::tls::Timeouts;
use rustix::process::{
    Resource, Rlimit, Signal, getpid, getpriority_process, getrlimit, setpriority_process,
    setrlimit,
};
use tokio::runtime::Runtime;

use crate::crowd::Crowd;
use crate::figure::{Aim, Figure, median, quantile};
use crate::resources::{cpu_time, memory, timed};

const NODES: usize = 10_000;
/// A real node has a processor to itself. If all simulated ones call at once, and have no priority
/// over the managers, they wait seconds for each other, and give up on answers that have long arrived.
const RESTART_NICENESS: i32 = 8;
const BARE_CONNECTIONS: u32 = 1_000;
const VALUE: [u8; 1024] = [b'k'; 1024];
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The revocation begins this long after a manager's death, when its nodes are calling the others.
const REVOCATION_DELAY: Duration = Duration::from_millis(200);
/// How often the managers are asked what all nodes have read.
const STATUS_REQUESTS: usize = 5;

struct Fleet {
    /// Dropped first, which ends the nodes.
    runtime: Runtime,
    managers: Vec<Cluster>,
    crowd: Crowd,
    nodes: usize,
}

/// Counters at one moment. Times are processor seconds.
struct Sample {
    at: Instant,
    manager_time: f64,
    node_time: f64,
    lost_streams: usize,
    failed_calls: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Loss {
    KilledFollower,
    KilledLeader,
    /// Its connections stay open, as after a power cut.
    SilentFollower,
}

pub(crate) fn measure() -> Vec<Figure> {
    let nodes = match std::env::var("KEYHOLE_BENCH_NODES") {
        Ok(number) => number.parse().expect("KEYHOLE_BENCH_NODES is a number of nodes"),
        Err(_) => NODES,
    };
    // Each node needs a descriptor in this process.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    raised.expect("up to the maximum anybody may");

    let mut fleet = Fleet::new(nodes);
    vec![
        fleet.connect_only(),
        fleet.start_nodes(),
        fleet.idle(),
        fleet.rotate(),
        fleet.ask_for_reads(),
        crate::pages::measure(
            'f',
            &fleet.managers[0],
            &["/nodes", "/search?q=load", "/services/web"],
        ),
        fleet.lose(Loss::KilledFollower),
        fleet.lose(Loss::KilledLeader),
        fleet.lose(Loss::SilentFollower),
        fleet.restart_all(),
    ]
}

impl Fleet {
    fn new(nodes: usize) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let fleet =
            Self { runtime, managers: Cluster::start_many(3), crowd: Crowd::default(), nodes };
        let first = &fleet.managers[0];
        first.create_secrets(["pw", "leaked"].map(str::to_owned), &VALUE);
        first.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
        let login = first.ok(["operator", "create", "bench", "--role", "admin", "--out", "-"]);
        fleet.run_remotely(&["context", "create", "bench", "--from", "-"], &login);
        fleet
    }

    /// The least that a join or a reconnection can cost.
    fn connect_only(&mut self) -> Figure {
        let first = &self.managers[0];
        let address = first.address();
        let node = self.runtime.block_on(FakeNode::join(address, &first.node_token(), "bare"));
        let node = node.expect("it joins");
        let start = self.sample();
        self.runtime.block_on(async {
            for _ in 0..BARE_CONNECTIONS {
                node.dial(&address.to_string(), Timeouts::default()).await.expect("it serves");
            }
        });
        let seconds = self.sample().manager_time - start.manager_time;
        self.managers[0].ok(["node", "rm", "--force", node.id()]);
        let name = "a connection without a request costs the managers";
        self.figure(name, seconds * 1e3 / f64::from(BARE_CONNECTIONS), "ms")
    }

    fn start_nodes(&mut self) -> Figure {
        let empty = self.manager_memory();
        let start = self.sample();
        self.crowd = self.runtime.block_on(Crowd::start(&self.managers, self.nodes));
        self.crowd.wait_until("all files", |node| node.files == 1);
        let full = self.manager_memory();
        self.figure_since(&start, "all have joined, and have their files")
            .with("managers' RSS MiB", full)
            .with("KiB for each node", (full - empty) * 1024.0 / self.nodes as f64)
    }

    fn idle(&mut self) -> Figure {
        self.crowd.wait_until("their own managers", |node| node.is_home);
        let start = self.sample();
        sleep(IDLE_INTERVAL);
        let end = self.sample();
        let cores = |seconds: f64| seconds / (end.at - start.at).as_secs_f64();
        let managers = cores(end.manager_time - start.manager_time);
        self.figure("idle, the managers use", managers, "cores")
            .with("µs a second for each node", managers * 1e6 / self.nodes as f64)
            .with("nodes' cores", cores(end.node_time - start.node_time))
            .with("lost streams", (end.lost_streams - start.lost_streams) as f64)
    }

    fn rotate(&mut self) -> Figure {
        let term = self.term();
        let start = self.sample();
        self.run_remotely(&["secret", "rotate", "--wait", "pw", "-"], "second");
        self.crowd.wait_until("the rotation", |node| node.version == 2);
        self.figure_since(&start, "all have confirmed a rotation")
            .with("elections", self.term() - term)
    }

    fn ask_for_reads(&self) -> Figure {
        let operator = self.runtime.block_on(Operator::connect(self.managers[0].socket()));
        let mut api = operator.expect("it serves").api();
        let mut took = Vec::new();
        for _ in 0..STATUS_REQUESTS {
            let started = Instant::now();
            let request = v1::ObjectRequest { object: "pw".to_owned() };
            let status = self.runtime.block_on(api.secret_status(request)).expect("an answer");
            took.push(started.elapsed().as_secs_f64() * 1e3);
            let known = status.get_ref().tasks.iter().filter(|task| task.reads.is_some()).count();
            assert_eq!(known, self.nodes, "each node has answered in time");
        }
        self.figure("'secret status' knows what each has read", median(&took), "ms")
            .aim(Aim::AtMost(1000.0))
            .with("worst", quantile(&took, 1.0))
    }

    /// Stops a manager, and revokes a secret of all nodes while that manager's nodes move.
    fn lose(&mut self, loss: Loss) -> Figure {
        self.run_remotely(&["service", "update", "--wait", "--secret-add", "leaked", "web"], "");
        self.crowd.wait_until("a second file", |node| node.is_home && node.files == 2);
        let leader = Cluster::leader(&self.managers);
        let follower = (leader + 1) % self.managers.len();
        let (index, name) = match loss {
            Loss::KilledFollower => (follower, "kill -9 of a follower"),
            Loss::KilledLeader => (leader, "kill -9 of the leader"),
            Loss::SilentFollower => (follower, "kill -STOP of a follower"),
        };
        let mut lost = self.managers.remove(index);
        let term = self.term();
        let start = self.sample();
        if loss == Loss::SilentFollower {
            lost.manager().signal(Signal::STOP);
        } else {
            lost.stop(Signal::KILL);
        }

        sleep(REVOCATION_DELAY);
        let revoke = ["service", "update", "--force", "--secret-rm", "leaked", "web"];
        let revocation = timed(|| self.run_remotely(&revoke, ""));
        self.crowd.wait_until("the revocation", |node| node.files == 1);
        let figure = self
            .figure_since(&start, &format!("all have a revocation after {name}"))
            .with("the command s", revocation)
            .with("elections", self.term() - term);

        if loss == Loss::SilentFollower {
            lost.manager().signal(Signal::CONT);
        } else {
            lost.resume();
        }
        self.managers.push(lost);
        self.crowd.wait_until("their own managers", |node| node.is_home);
        figure
    }

    fn restart_all(&mut self) -> Figure {
        // The new processes count from zero.
        let start = Sample { manager_time: 0.0, ..self.sample() };
        for manager in &mut self.managers {
            manager.stop(Signal::KILL);
        }
        let stopped = Instant::now();
        // The managers inherit the priority of this thread.
        let own = getpriority_process(None).expect("this thread exists");
        setpriority_process(None, own + RESTART_NICENESS).expect("anybody may lower it");
        self.managers.iter_mut().for_each(Cluster::resume);
        setpriority_process(None, own).expect("root may raise it");
        self.crowd.wait_until("new streams", |node| node.connected_at > Some(stopped));
        self.figure_since(&start, "all are back after a restart of all managers")
    }

    /// Runs a command of an operator, who shares the managers' port with the nodes.
    fn run_remotely(&self, args: &[&str], input: &str) {
        let mut command = plain_command();
        command.arg("--context-dir").arg(self.managers[0].test_env().dir().join("contexts"));
        command.env("KEYHOLE_CONTEXT", "bench").args(args);
        let output = run(command, input.as_bytes());
        assert_eq!(output.code, 0, "keyhole {args:?}: {}", output.stderr);
    }

    fn term(&self) -> f64 {
        let term = self.managers[0].ok(["cluster", "status", "--format", "{{.Raft.Term}}"]);
        term.trim().parse().expect("a number")
    }

    fn manager_pids(&mut self) -> impl Iterator<Item = i32> {
        self.managers.iter_mut().map(|manager| manager.manager().pid())
    }

    fn manager_memory(&mut self) -> f64 {
        self.manager_pids().map(|pid| memory(pid).rss).sum()
    }

    fn sample(&mut self) -> Sample {
        Sample {
            at: Instant::now(),
            manager_time: self.manager_pids().map(cpu_time).sum::<f64>() / 1e3,
            node_time: cpu_time(getpid().as_raw_pid()) / 1e3,
            lost_streams: self.crowd.lost_streams(),
            failed_calls: self.crowd.failed_calls(),
        }
    }

    fn figure_since(&mut self, start: &Sample, name: &str) -> Figure {
        let end = self.sample();
        self.figure(name, (end.at - start.at).as_secs_f64(), "s")
            .with("managers' CPU s", end.manager_time - start.manager_time)
            .with("nodes' CPU s", end.node_time - start.node_time)
            .with("lost streams", (end.lost_streams - start.lost_streams) as f64)
            .with("failed calls", (end.failed_calls - start.failed_calls) as f64)
    }

    fn figure(&self, name: &str, value: f64, unit: &'static str) -> Figure {
        eprintln!("bench: {name}: {value:.2} {unit}");
        Figure::new('f', format!("{} nodes: {name}", self.nodes), value, unit)
    }
}
