//! The simulated nodes of part f. Each joins with the token, has its own certificate and one task,
//! decrypts its values, and reports each change. It has no mount and no audit log.
//!
//! Invariant: the real node's [`Failover`] decides whom a node calls, when, and with which timeouts.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::{StreamExt, stream};
use keyhole_node_fs::cluster::agent::failover::{self, Failover, OPEN_TIMEOUT, SWITCH_TIMEOUT};
use keyhole_tests::fake_node::{AssignmentStream, AssignmentUpdate, FakeNode, StreamPosition};
use keyhole_tests::{Cluster, wait};
use keyhole_wire::tls::{ConnectError, Timeouts};
use tokio::time::{sleep, sleep_until, timeout};

/// Machines are not all installed at once. Nothing limits their later calls.
const CONCURRENT_JOINS: usize = 16;
const CROWD_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Default)]
pub(crate) struct Crowd(Vec<Arc<Mutex<NodeStatus>>>);

#[derive(Debug, Default)]
pub(crate) struct NodeStatus {
    /// When the open stream has begun.
    pub(crate) connected_at: Option<Instant>,
    /// Whether the node is with the manager that it prefers.
    pub(crate) is_home: bool,
    /// The newest version of any secret.
    pub(crate) version: u64,
    pub(crate) files: usize,
    lost_streams: usize,
    failed_calls: usize,
    last_error: Option<String>,
}

struct SimulatedNode {
    member: FakeNode,
    /// In the order of its preference.
    managers: Vec<String>,
    /// The manager that it has called last.
    current: String,
    failover: Failover,
    position: StreamPosition,
    status: Arc<Mutex<NodeStatus>>,
}

struct Link {
    stream: AssignmentStream,
    timeouts: Timeouts,
    since: Instant,
}

impl Crowd {
    /// Starts nodes with a task of the service `web`. They run until the runtime ends.
    pub(crate) async fn start(managers: &[Cluster], nodes: usize) -> Self {
        let first = &managers[0];
        let token = first.node_token();
        let addresses =
            Vec::from_iter(managers.iter().map(|manager| manager.address().to_string()));
        let starts = stream::iter(0..nodes).map(async |number| {
            let hostname = format!("load-{number}");
            let member =
                FakeNode::join(first.address(), &token, &hostname).await.expect("it joins");
            let managers =
                failover::addresses(&member.id().parse().expect("an id"), &addresses, &[]);
            let status = Arc::default();
            let mut node = SimulatedNode {
                failover: Failover::new(member.cluster_size()),
                member,
                current: managers[0].clone(),
                managers,
                position: StreamPosition::default(),
                status: Arc::clone(&status),
            };
            let link = match node.start_task().await {
                Ok(link) => link,
                // On a busy machine, the short timeouts of a small cluster may run out.
                Err(_) => node.start_task().await.expect("a stream and a task"),
            };
            tokio::spawn(node.run(link));
            status
        });
        Self(starts.buffer_unordered(CONCURRENT_JOINS).collect().await)
    }

    /// Waits until each node has met a condition.
    pub(crate) fn wait_until(&self, what: &str, is_met: impl Fn(&NodeStatus) -> bool) {
        let mut waiting = self.0.iter().peekable();
        wait::until_within(CROWD_TIMEOUT, what, || {
            while waiting.next_if(|status| is_met(&status.lock().unwrap())).is_some() {}
            waiting.peek().map_or(Ok(()), |status| Err(format!("{status:?}")))
        });
    }

    /// How often a working stream has ended without a successor.
    pub(crate) fn lost_streams(&self) -> usize {
        self.0.iter().map(|status| status.lock().unwrap().lost_streams).sum()
    }

    /// How often a node without a stream has called a manager in vain, although that was running.
    pub(crate) fn failed_calls(&self) -> usize {
        self.0.iter().map(|status| status.lock().unwrap().failed_calls).sum()
    }
}

impl SimulatedNode {
    async fn run(mut self, first: Link) {
        let mut first = Some(first);
        loop {
            let started = Instant::now();
            let Err(error) = self.run_session(first.take()).await;
            self.failover.on_stream_closed(&self.current, started.elapsed());
            let was_served = self.status.lock().unwrap().record_disconnect(&error);
            let next = failover::next(&self.managers, Some(&self.current));
            self.current = next.expect("there are managers").clone();
            sleep(self.failover.retry_delay(was_served)).await;
        }
    }

    async fn start_task(&mut self) -> Result<Link> {
        let mut link = self.connect().await?;
        link.stream.claim("web").await?;
        self.position = link.stream.position();
        Ok(link)
    }

    async fn connect(&mut self) -> Result<Link> {
        self.failover.schedule_switch();
        self.open(self.current.clone(), OPEN_TIMEOUT).await
    }

    async fn run_session(&mut self, open: Option<Link>) -> Result<!> {
        let mut link = match open {
            Some(link) => link,
            None => self.connect().await?,
        };
        loop {
            tokio::select! {
                update = link.stream.next() => self.apply(&mut link.stream, update?).await?,
                () = sleep_until(self.failover.next_switch()) => self.switch(&mut link).await,
            }
        }
    }

    async fn switch(&mut self, link: &mut Link) {
        let lasted = link.since.elapsed();
        for target in
            self.failover.switch_targets(&self.managers, &self.current, link.timeouts, lasted)
        {
            if let Ok(next) = self.open(target, SWITCH_TIMEOUT).await {
                *link = next;
                return;
            }
        }
    }

    async fn open(&mut self, address: String, limit: Duration) -> Result<Link> {
        let timeouts = self.failover.timeouts(&address, self.managers.len());
        let connection = self.member.dial(&address, timeouts).await?;
        let opening = self.member.resume(connection, self.position.clone());
        let (mut stream, first) = timeout(limit, opening).await??;
        self.apply(&mut stream, first).await?;
        self.current = address;

        let since = Instant::now();
        let mut status = self.status.lock().unwrap();
        status.connected_at = Some(since);
        status.is_home = self.current == self.managers[0];
        Ok(Link { stream, timeouts, since })
    }

    async fn apply(
        &mut self,
        stream: &mut AssignmentStream,
        update: AssignmentUpdate,
    ) -> Result<()> {
        if let Some(size) = update.cluster_size {
            self.failover.set_cluster_size(size);
        }
        self.position = stream.position();
        self.status.lock().unwrap().record_update(&update);
        stream.confirm().await
    }
}

impl NodeStatus {
    fn record_update(&mut self, update: &AssignmentUpdate) {
        self.version =
            update.values.keys().map(|(_, version)| *version).fold(self.version, u64::max);
        if let Some(task) = update.tasks.first() {
            self.files = task.grants.len();
        }
    }

    /// Returns whether a stream was open.
    fn record_disconnect(&mut self, error: &anyhow::Error) -> bool {
        let was_connected = self.connected_at.take().is_some();
        self.is_home = false;
        self.lost_streams += usize::from(was_connected);
        let is_stopped = matches!(error.downcast_ref(), Some(ConnectError::Refused { .. }));
        self.failed_calls += usize::from(!was_connected && !is_stopped);
        self.last_error = Some(error.to_string());
        was_connected
    }
}
