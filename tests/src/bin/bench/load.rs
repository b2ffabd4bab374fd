//! Part f of the benchmark. Measures one manager with 10,000 nodes. Each node has one task, and
//! receives its assignments over TLS 1.3. Then the manager is restarted, and all nodes come back.
//!
//! Invariant: the manager sees no difference from real nodes. Each node joins with the token, has
//! its own certificate, and decrypts the values that it gets. Only the later work of a node is left
//! out, such as its mount.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_tests::Cluster;
use keyhole_tests::fake_node::{AssignmentStream, AssignmentUpdate, FakeNode};
use keyhole_tests::operator::Operator;
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::figure::{Aim, Figure, median, quantile};
use crate::resources::{cpu_time, memory};

const NODES: usize = 10_000;
/// How many nodes join or connect at the same time. A manager accepts only a limited number of
/// connections without a certificate, and this number is below the limit.
const CONCURRENCY: usize = 64;
const VALUE: [u8; 1024] = [b'k'; 1024];
/// How often the manager is asked what all nodes have read.
const STATUS_REQUESTS: usize = 5;

/// A connected node, and the milliseconds that it needed to connect and get its files.
struct Connected {
    member: FakeNode,
    stream: AssignmentStream,
    took: f64,
}

pub(crate) fn measure() -> Vec<Figure> {
    let nodes = match std::env::var("KEYHOLE_BENCH_NODES") {
        Ok(number) => number.parse().expect("KEYHOLE_BENCH_NODES is a number of nodes"),
        Err(_) => NODES,
    };
    raise_fd_limit();
    let mut cluster = Cluster::start();
    let runtime = Runtime::new().expect("a runtime");
    let operator = runtime.block_on(Operator::connect(cluster.socket())).expect("it serves");
    runtime.block_on(async {
        operator.create("pw", &VALUE).await.expect("a new secret");
        let grants = [("pw".to_owned(), "pw".to_owned(), 0)];
        operator.service("web", &grants).await.expect("a new service");
    });
    let started = Instant::now();
    let members = runtime.block_on(join(cluster.address(), &cluster.node_token(), nodes));
    let joined = started.elapsed().as_secs_f64();
    let before = memory(cluster.manager().pid());
    let started = Instant::now();
    let connected = runtime.block_on(connect(members, operator.manager()));
    let all = started.elapsed().as_secs_f64();
    let after = memory(cluster.manager().pid());
    let took: Vec<f64> = connected.iter().map(|node| node.took).collect();
    let (reached, connected) = runtime.block_on(rotate(&operator, connected));
    let (status_latency, connected) = runtime.block_on(status(&operator, connected));
    let pages =
        crate::pages::measure('f', &cluster, &["/nodes", "/search?q=load", "/services/web"]);
    let started = Instant::now();
    cluster.restart(Signal::TERM);
    let serves = started.elapsed().as_secs_f64();
    let reconnected = runtime.block_on(reconnect(connected, operator.manager()));
    let back = started.elapsed().as_secs_f64();
    let used = cpu_time(cluster.manager().pid()) / 1e3;
    let reconnected: Vec<f64> = reconnected.iter().map(|node| node.took).collect();
    let count = nodes as f64;
    let name = |what: &str| format!("{nodes} nodes: {what}");
    vec![
        Figure::new('f', name("until all have their files"), all, "s")
            .with("each, median ms", median(&took))
            .with("99 %", quantile(&took, 0.99))
            .with("joining before that s", joined),
        Figure::new(
            'f',
            name("manager's memory for each"),
            (after.rss - before.rss) * 1024.0 / count,
            "KiB",
        )
        .with("manager's RSS MiB", after.rss),
        Figure::new('f', name("until the last has a rotation"), quantile(&reached, 1.0), "ms")
            .with("median", median(&reached))
            .with("first", quantile(&reached, 0.0)),
        Figure::new(
            'f',
            name("until 'secret status' knows what each has read"),
            median(&status_latency),
            "ms",
        )
        .aim(Aim::AtMost(1000.0))
        .with("worst", quantile(&status_latency, 1.0)),
        Figure::new('f', name("all are back after the manager's restart"), back, "s")
            .aim(Aim::AtMost(8.0))
            .with("until the manager serves s", serves)
            .with("each node, median ms", median(&reconnected))
            .with("processor time of the manager s", used),
        pages,
    ]
}

/// Raises the limit for open files. In this process, each node needs a descriptor, and the usual
/// limit is too low.
fn raise_fd_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    raised.expect("up to the maximum anybody may");
}

async fn join(address: SocketAddr, token: &str, nodes: usize) -> Vec<FakeNode> {
    let permits = Arc::new(Semaphore::new(CONCURRENCY));
    let token = Arc::<str>::from(token);
    let mut joining = JoinSet::new();
    for number in 0..nodes {
        let permits = permits.clone();
        let token = token.clone();
        joining.spawn(async move {
            let _permit = permits.acquire().await.expect("it is open");
            FakeNode::join(address, &token, &format!("load-{number}")).await.expect("it joins")
        });
    }
    joining.join_all().await
}

async fn connect(members: Vec<FakeNode>, manager: &str) -> Vec<Connected> {
    let permits = Arc::new(Semaphore::new(CONCURRENCY));
    let manager = Arc::<str>::from(manager);
    let mut connecting = JoinSet::new();
    for member in members {
        let permits = permits.clone();
        let manager = manager.clone();
        connecting.spawn(async move {
            let _permit = permits.acquire().await.expect("it is open");
            let started = Instant::now();
            let opened = member.open(&["web"], &manager).await;
            connected(member, started, opened)
        });
    }
    connecting.join_all().await
}

/// Connects the nodes again. They keep their tasks.
async fn reconnect(nodes: Vec<Connected>, manager: &str) -> Vec<Connected> {
    let permits = Arc::new(Semaphore::new(CONCURRENCY));
    let manager = Arc::<str>::from(manager);
    let mut connecting = JoinSet::new();
    for Connected { member, stream, .. } in nodes {
        let permits = permits.clone();
        let manager = manager.clone();
        connecting.spawn(async move {
            let _permit = permits.acquire().await.expect("it is open");
            let started = Instant::now();
            let opened = member.reconnect(stream, &manager).await;
            connected(member, started, opened)
        });
    }
    connecting.join_all().await
}

fn connected(
    member: FakeNode,
    started: Instant,
    opened: anyhow::Result<(AssignmentStream, AssignmentUpdate)>,
) -> Connected {
    let (stream, first) = opened.expect("a stream");
    assert_eq!(first.values.len(), 1, "its task has its file");
    Connected { member, stream, took: started.elapsed().as_secs_f64() * 1e3 }
}

/// Rotates a secret. Returns for each node the milliseconds from the operator's request until the
/// node has opened the new version.
async fn rotate(operator: &Operator, nodes: Vec<Connected>) -> (Vec<f64>, Vec<Connected>) {
    let mut waiting = JoinSet::new();
    let started = Instant::now();
    for mut node in nodes {
        waiting.spawn(async move {
            loop {
                let change = node.stream.next().await.expect("it goes on");
                if change.values.keys().any(|(_, version)| *version == 2) {
                    return (started.elapsed(), node);
                }
            }
        });
    }
    let requested = started.elapsed();
    operator.rotate("pw", b"second").await.expect("a new version");
    let reached = waiting.join_all().await;
    let since = |at: Duration| at.saturating_sub(requested).as_secs_f64() * 1e3;
    reached.into_iter().map(|(at, node)| (since(at), node)).unzip()
}

/// Asks several times what the tasks of all nodes have read. Returns how many milliseconds each answer
/// took.
async fn status(operator: &Operator, nodes: Vec<Connected>) -> (Vec<f64>, Vec<Connected>) {
    let count = nodes.len();
    let mut answering = JoinSet::new();
    // The nodes respond until the sender is dropped.
    let (stop, stopped) = watch::channel(());
    for mut node in nodes {
        let mut stopped = stopped.clone();
        answering.spawn(async move {
            loop {
                tokio::select! {
                    change = node.stream.next() => drop(change.expect("it goes on")),
                    _ = stopped.changed() => return node,
                }
            }
        });
    }
    let mut took = Vec::new();
    for _ in 0..STATUS_REQUESTS {
        let started = Instant::now();
        let request = v1::ObjectRequest { object: "pw".to_owned() };
        let status = operator.api().secret_status(request).await.expect("an answer").into_inner();
        took.push(started.elapsed().as_secs_f64() * 1e3);
        let known = status.tasks.iter().filter(|task| task.reads.is_some()).count();
        assert_eq!(known, count, "each node has answered in time");
    }
    drop(stop);
    (took, answering.join_all().await)
}
