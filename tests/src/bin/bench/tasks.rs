//! Part g of the benchmark. Measures what one task costs on a node that has 4,000 others.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use keyhole_proto::v1;
use keyhole_proto::v1::control_client::ControlClient;
use keyhole_tests::{Cluster, Node, in_task_directories, wait};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use crate::figure::{Aim, Figure, median};
use crate::resources::{cpu_time, node_memory};

const TASKS: usize = 4_000;
/// How many tasks are removed and added again, to measure one event at a time.
const EVENTS: usize = 250;
/// How many tasks an ordinary node has.
const FEW: usize = 40;
const BURST: usize = 1_000;
/// How many tasks have directories of their own. There, the node has to rename a file for each task.
const DIRECTORIES: usize = 400;
const ROTATIONS: usize = 20;
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(120);

type Control = ControlClient<Channel>;

pub(crate) fn measure() -> Vec<Figure> {
    let count = std::env::var("KEYHOLE_BENCH_TASKS").ok().and_then(|count| count.parse().ok());
    let count = count.unwrap_or(TASKS);
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"value");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let mut node = cluster.node();
    let tasks: Vec<Task> = (0..count).map(|number| Task::start(&node, number)).collect();
    let runtime = Runtime::new().expect("a runtime");
    let control = runtime.block_on(connect(&node));

    let filled = Instant::now();
    let (few, others) = tasks.split_at(FEW.min(count));
    let mut ids = runtime.block_on(add(&control, few));
    let memory = node_memory(&mut node).total();
    ids.extend(runtime.block_on(add(&control, others)));
    let filled = filled.elapsed().as_secs_f64();
    let worker = node.worker().expect("a node has a worker");
    // The node writes each task's file once more, with its service's id. It is behind after so many starts.
    wait::until_within(BACKLOG_TIMEOUT, "the files of all tasks", || {
        let files = std::fs::read_dir(node.data().join("tasks")).expect("it is there").flatten();
        let texts = files.filter_map(|file| std::fs::read_to_string(file.path()).ok());
        let complete = texts.filter(|text| text.contains("service_id")).count();
        if complete == count { Ok(()) } else { Err(format!("{complete} are complete")) }
    });
    let before = cpu_time(worker);
    runtime.block_on(async {
        for (task, id) in tasks.iter().zip(&ids).take(EVENTS) {
            let id = id.clone();
            control.clone().remove_task(v1::RemoveTaskRequest { id }).await.expect("it is there");
            add(&control, std::slice::from_ref(task)).await;
        }
    });
    let event = (cpu_time(worker) - before) / (2 * EVENTS) as f64;
    let rotated: Vec<f64> = (0..ROTATIONS).map(|_| rotate(&cluster)).collect();
    drop(tasks);
    let renamed = in_task_directories(in_directories);

    let other = cluster.node();
    let control = runtime.block_on(connect(&other));
    let start = Instant::now();
    let timed_out = runtime.block_on(burst(&control));
    vec![
        Figure::new('g', format!("memory of a node with {FEW} tasks"), memory, "MiB")
            .aim(Aim::AtMost(50.0)),
        Figure::new('g', "processor time of the node for each start or end of a task", event, "ms")
            .aim(Aim::AtMost(1.0))
            .with("other tasks", count as f64)
            .with("to start all s", filled),
        Figure::new('g', "rotation of a secret that all of them show", median(&rotated), "ms")
            .aim(Aim::AtMost(30.0)),
        // As fast as 4,000 tasks in one second.
        Figure::new(
            'g',
            format!("the same, {DIRECTORIES} tasks with their own directories"),
            renamed,
            "ms",
        )
        .aim(Aim::AtMost(100.0)),
        Figure::new(
            'g',
            "starts that time out when 1,000 tasks start at once",
            timed_out as f64,
            "",
        )
        .aim(Aim::AtMost(0.0))
        .with("until all run s", start.elapsed().as_secs_f64()),
    ]
}

/// A process in a cgroup of its own.
struct Task {
    process: Child,
    cgroup: PathBuf,
}

impl Task {
    fn start(node: &Node, number: usize) -> Self {
        let cgroup = node.test_env().cgroup().child(&format!("t{number}"));
        let process = Command::new("sleep").arg("infinity").stdin(Stdio::null()).spawn();
        let process = process.expect("sleep is there");
        std::fs::write(cgroup.join("cgroup.procs"), process.id().to_string()).expect("it is ours");
        Self { process, cgroup }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let _dead = self.process.kill();
        let _status = self.process.wait();
    }
}

async fn connect(node: &Node) -> Control {
    let endpoint = Endpoint::from_shared(format!("unix://{}", node.socket().display()));
    ControlClient::new(endpoint.expect("a path").connect().await.expect("the node serves"))
}

/// Registers the cgroups as tasks, and returns their ids.
async fn add(control: &Control, tasks: &[Task]) -> Vec<String> {
    let requests = tasks
        .iter()
        .map(|task| {
            let request = v1::AddTaskRequest {
                service: "web".to_owned(),
                which: Some(v1::add_task_request::Which::Cgroup(task.cgroup.display().to_string())),
                allow_delegated: false,
                wait_millis: 60_000,
            };
            let mut control = control.clone();
            async move { control.add_task(request).await.expect("a new task").into_inner().id }
        })
        .collect::<Vec<_>>();
    stream::iter(requests).buffered(16).collect().await
}

/// Starts many tasks at the same time, and returns how many were not started within 10 s.
async fn burst(control: &Control) -> usize {
    let starts = (0..BURST).map(|_| {
        let mut control = control.clone();
        let request = v1::RunTaskRequest { service: "web".to_owned(), wait_millis: 10_000 };
        async move { control.run_task(request).await.is_err() }
    });
    let timed_out = futures::future::join_all(starts).await;
    timed_out.into_iter().filter(|timed_out| *timed_out).count()
}

/// Starts tasks with directories of their own. Returns the milliseconds until a rotation has reached
/// all of them.
fn in_directories() -> f64 {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"value");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = cluster.node();
    let file = node.path("pw").display().to_string();
    let script = "cat \"$1\" && exec sleep infinity";
    let mut tasks = Vec::new();
    for _ in 0..DIRECTORIES {
        let mut task =
            node.command(["run", "--service", "web", "--", "sh", "-c", script, "sh", &file]);
        let mut task = task.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("it runs");
        let mut value = [0; 5];
        let output = task.stdout.as_mut().expect("it is piped");
        output.read_exact(&mut value).expect("the task reads its secret");
        tasks.push(task);
    }
    let views = node.ok(["task", "ls", "--format", "{{.View}}"]);
    assert_eq!(views.lines().filter(|view| *view == "directory").count(), DIRECTORIES);
    let rotated: Vec<f64> = (0..ROTATIONS).map(|_| rotate(&cluster)).collect();
    for task in &mut tasks {
        let _dead = task.kill();
        let _status = task.wait();
    }
    median(&rotated)
}

/// The milliseconds until the node shows a new version to all tasks.
fn rotate(cluster: &Cluster) -> f64 {
    let start = Instant::now();
    cluster.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"another");
    start.elapsed().as_secs_f64() * 1e3
}
