//! The node's agent. It keeps a stream open to one manager. On this stream, the manager sends the
//! node's assignment: the node's tasks, and the secrets that these tasks may read. The agent also
//! tells the managers which tasks start and end on this node.
//!
//! To claim a task means to tell a manager that the task runs on this node. Invariant: the agent
//! claims tasks only while a stream is open. To open a stream, the agent sends a list of the node's
//! live tasks. From this list, the manager learns which earlier tasks have ended.

mod assembly;
mod backoff;
pub mod failover;
mod session;
mod task_calls;
mod unknown_services;

use std::sync::Arc;
use std::time::Instant;

use keyhole_domain::{Revision, TaskId};
use keyhole_wire::chain::ChainHead;
use keyhole_wire::seal::SealError;
use keyhole_wire::tls::ConnectError;
use tokio::sync::{mpsc, oneshot, watch};

pub use assembly::{StreamError, decode_stream};
use failover::{Failover, addresses};
use session::SessionEnd;
use task_calls::PendingTaskCalls;

use self::unknown_services::UnknownServices;
use crate::cluster::join::Membership;
use crate::evidence::audit::{Audit, DailyReads};
use crate::evidence::health::HealthHandle;
use crate::evidence::readers::ReaderTracker;
use crate::memory::registry::Task;
use crate::serve::view_updater::{AssignmentChange, UpdaterGone, UpdaterHandle};

/// Why the node has no stream of assignments now.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The connection to the manager failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the peer at {addr} is {found}, not a manager of this node's cluster")]
    NotOurs { addr: String, found: String },
    #[error("{addr}: {message}")]
    Status { addr: String, message: String },
    #[error(
        "this node was removed from the cluster and serves no secrets ({addr}: {message}): to \
         join again, stop the node, remove the file `identity` from its data directory, and run \
         'keyhole cluster join', or start the node with --join ADDR and --token-file FILE"
    )]
    Removed { addr: String, message: String },
    #[error("{addr}: {message}")]
    DuplicateIdentity { addr: String, message: String },
    #[error("{addr}: {source}")]
    Stream { addr: String, source: StreamError },
    #[error("cannot generate a key for the assignment stream: {0}")]
    Key(#[from] keyhole_secmem::LockError),
    /// The key for the stream's values cannot be used.
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error("this node has no manager address: start it with --join ADDR")]
    NoManagers,
    /// This worker is shutting down.
    #[error(transparent)]
    ShuttingDown(#[from] UpdaterGone),
}

impl AgentError {
    fn is_removal(&self) -> bool {
        matches!(self, Self::Removed { .. })
    }
}

/// Why a claim failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    #[error("{0}")]
    Refused(String),
    /// The managers know no service with the task's name or id.
    #[error("{0}")]
    UnknownService(String),
    /// This worker is shutting down.
    #[error(transparent)]
    ShuttingDown(#[from] UpdaterGone),
}

/// Whether the agent has an open stream of assignments now.
#[derive(Debug, Clone, Default)]
pub struct AgentStatus {
    /// The address of the manager whose stream is open.
    pub manager: Option<String>,
    /// Why no stream is open. `None` while one is.
    pub last_error: Option<Arc<str>>,
    /// When the last stream ended. `None` while a stream is open, and before the first one.
    pub disconnected_at: Option<Instant>,
    /// Why the manager could not decide on the last claim. `None` if it could.
    pub claim_error: Option<String>,
    /// Whether a manager has reported that this node was removed.
    pub is_removed: bool,
    /// A warning that the cluster knows this node by another hostname.
    pub hostname_warning: Option<String>,
}

/// The token with which a manager checks a pod. It is only in the memory of this worker.
#[derive(Clone)]
pub struct PodToken(zeroize::Zeroizing<String>);

impl PodToken {
    pub fn new(token: &str) -> Self {
        Self(token.to_owned().into())
    }
}

impl std::fmt::Debug for PodToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PodToken")
    }
}

/// What a stop of the node leaves behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopKind {
    /// Tasks keep running, with what they have read.
    WithTasks,
    /// Nothing remains: no task runs, or the whole machine is going down.
    Shutdown,
}

#[derive(Debug)]
enum Request {
    Token {
        task: TaskId,
        token: PodToken,
    },
    /// Without `reply`, nobody waits for the answer. If a manager refuses the task, it ends.
    Claim {
        task: Task,
        reply: Option<oneshot::Sender<Result<(), ClaimError>>>,
    },
    Restarting(Task),
    /// The sender is dropped when a manager has answered, or if none is connected.
    Stopping(StopKind, oneshot::Sender<()>),
    End {
        task: TaskId,
        reason: String,
    },
}

/// A handle to the agent, for the other components of the worker. Clones share one agent.
#[derive(Debug, Clone)]
pub struct AgentHandle {
    unknown_services: UnknownServices,
    requests: mpsc::UnboundedSender<Request>,
    status: watch::Receiver<AgentStatus>,
    managers: watch::Receiver<Vec<String>>,
    ca: watch::Receiver<Vec<u8>>,
    confirmed_head: watch::Receiver<ChainHead>,
}

impl AgentHandle {
    /// Claims `task`: tells a manager that this node runs the task. The task must already be
    /// registered on this node. Waits until a manager has answered, without a time limit.
    pub async fn claim(&self, task: Task) -> Result<(), ClaimError> {
        let service = task.service.clone();
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::Claim { task, reply: Some(reply) }).map_err(|_| UpdaterGone)?;
        let outcome = answer.await.map_err(|_| UpdaterGone)?;
        if matches!(outcome, Err(ClaimError::UnknownService(_))) {
            self.unknown_services.record(service);
        }
        outcome
    }

    /// Sets which task of a service is being restarted for a new version. The next new task
    /// with the same [cgroup](crate::memory::registry::TaskKind::workload_cgroup) is its successor.
    pub fn set_restarting(&self, task: Task) {
        // Sending fails only during shutdown. The successor then gets the current version.
        let _shutting_down = self.requests.send(Request::Restarting(task));
    }

    /// Gives the agent the newest token of a pod. The claim of a pod waits until it has one.
    pub fn set_token(&self, task: TaskId, token: PodToken) {
        // Sending fails only during shutdown. The kubelet gives the next worker a token, too.
        let _shutting_down = self.requests.send(Request::Token { task, token });
    }

    /// Claims a task that has its files already, as soon as a manager is reachable. If the managers
    /// refuse the task, it loses them.
    pub fn claim_later(&self, task: Task) {
        // Sending fails only during shutdown. The next worker claims the task if it is missing from
        // the assignment.
        let _shutting_down = self.requests.send(Request::Claim { task, reply: None });
    }

    /// Tells the managers that a task has ended. Returns at once. The agent repeats the call until
    /// a manager has answered.
    pub fn end_task(&self, task: TaskId, reason: &str) {
        // Sending fails only during shutdown. The next worker sends the manager a list of the
        // node's live tasks. The ended task is not in that list, so the manager ends this task too.
        let _shutting_down = self.requests.send(Request::End { task, reason: reason.to_owned() });
    }

    /// Reports that the node is about to stop, and waits for the answer.
    pub async fn report_stop(&self, kind: StopKind) {
        if self.status().manager.is_some() {
            let (sender, done) = oneshot::channel();
            let _shutting_down = self.requests.send(Request::Stopping(kind, sender));
            let _dropped = done.await;
        }
    }

    /// Waits until a manager has said that this node was removed.
    pub async fn removed(&self) {
        let mut status = self.status.clone();
        let _shutting_down = status.wait_for(|status| status.is_removed).await;
    }

    /// Whether the agent has a stream now, and if not, why.
    pub fn status(&self) -> AgentStatus {
        self.status.borrow().clone()
    }

    pub fn watch_status(&self) -> watch::Receiver<AgentStatus> {
        self.status.clone()
    }

    /// Waits until a manager has confirmed this head of the audit log. Returns at once if no
    /// manager is connected.
    pub async fn wait_for_audit_head(&self, head: ChainHead) {
        if self.status().manager.is_some() {
            let mut confirmed = self.confirmed_head.clone();
            let _shutting_down = confirmed.wait_for(|confirmed| *confirmed == head).await;
        }
    }

    /// The known addresses of managers, in the order in which this node prefers them.
    pub fn managers(&self) -> watch::Receiver<Vec<String>> {
        self.managers.clone()
    }

    /// The id of the root CA's key. It is empty until a manager has sent the id.
    pub fn ca(&self) -> watch::Receiver<Vec<u8>> {
        self.ca.clone()
    }
}

/// The node's agent. It does nothing until [`Agent::run`] is called.
#[derive(Debug)]
pub struct Agent {
    membership: Membership,
    updater: UpdaterHandle,
    readers: ReaderTracker,
    health: HealthHandle,
    unknown_services: UnknownServices,
    /// The managers' addresses from the node's settings.
    configured: Vec<String>,
    /// The newest revision that a manager has sent to this node. The node refuses assignments of
    /// older revisions.
    seen: Revision,
    /// The name with which the node would join now.
    hostname: String,
    /// A number that is new at each start of the node.
    run: u64,
    /// Whether a manager has reported that another process with this identity is connected.
    suspected: bool,
    failover: Failover,
    task_calls: PendingTaskCalls,
    /// The head of the audit log, to be reported to a manager.
    audit_head: watch::Receiver<ChainHead>,
    reads: Arc<DailyReads>,
    /// The head that a manager has confirmed.
    confirmed_head: watch::Sender<ChainHead>,
    /// A change that is held back, and since when. See [`Self::publish_held`].
    held: Option<(Instant, AssignmentChange)>,
    /// Whether no change of the current stream has been published yet.
    is_new_stream: bool,
    requests: mpsc::UnboundedReceiver<Request>,
    status: watch::Sender<AgentStatus>,
    managers: watch::Sender<Vec<String>>,
    ca: watch::Sender<Vec<u8>>,
}

/// Creates a node's agent, and the handle through which other components of the worker use the
/// agent.
///
/// `run` is a number that is new at each start of the node. From it, the managers can tell the node
/// from a copy.
pub fn agent(
    membership: Membership,
    hostname: String,
    run: u64,
    updater: UpdaterHandle,
    readers: ReaderTracker,
    health: HealthHandle,
    audit: &Audit,
) -> (Agent, AgentHandle) {
    let (requests, receiver) = mpsc::unbounded_channel();
    let (status, status_rx) = watch::channel(AgentStatus::default());
    let configured = membership.join.clone();
    let manager_addrs = addresses(&membership.node, &membership.managers, &configured);
    let (managers, managers_rx) = watch::channel(manager_addrs);
    let (ca, ca_rx) = watch::channel(Vec::new());
    let (confirmed_head, confirmed_head_rx) = watch::channel(ChainHead::default());
    let unknown_services = UnknownServices::default();
    let seen = updater.revision();
    let failover = Failover::new(membership.cluster_size);
    // The tasks of the previous worker count as claimed. But a claim may have been lost when that
    // worker exited. Then the task is missing in the next assignment, and the agent claims the task
    // again.
    let task_calls = PendingTaskCalls::new(updater.tasks().values().map(|task| task.id));

    let agent = Agent {
        membership,
        updater,
        readers,
        health,
        unknown_services: unknown_services.clone(),
        configured,
        seen,
        hostname,
        run,
        suspected: false,
        failover,
        task_calls,
        audit_head: audit.head(),
        reads: audit.reads(),
        confirmed_head,
        held: None,
        is_new_stream: true,
        requests: receiver,
        status,
        managers,
        ca,
    };
    let handle = AgentHandle {
        unknown_services,
        requests,
        status: status_rx,
        managers: managers_rx,
        ca: ca_rx,
        confirmed_head: confirmed_head_rx,
    };
    (agent, handle)
}

impl Agent {
    /// Keeps a stream of assignments open until this worker exits.
    pub async fn run(mut self) {
        let mut last = None;
        // The previous worker's assignment may still contain tasks that have ended. `detach` drops
        // the values of these tasks.
        self.updater.detach();
        loop {
            let manager_addrs = self.managers.borrow().clone();
            let started = Instant::now();
            let (served, error) = match failover::next(&manager_addrs, last.as_deref()) {
                Some(addr) => {
                    let SessionEnd { last_addr, served, error } = self.session(addr).await;
                    self.failover.on_stream_closed(&last_addr, started.elapsed());
                    last = Some(last_addr);
                    (served, error)
                }
                None => (false, AgentError::NoManagers),
            };
            if let AgentError::ShuttingDown(_) = error {
                return;
            }

            self.updater.detach();
            self.report_disconnect(&error);
            self.suspected |= matches!(error, AgentError::DuplicateIdentity { .. });
            if error.is_removal() {
                self.status.send_modify(|status| status.is_removed = true);
                // A removed node must not show secrets any longer.
                self.updater.revoke_all("this node was removed from the cluster".to_owned());
                // Each further call would only add a refusal to a manager's audit log.
                let _shutting_down = self.pause(std::time::Duration::MAX).await;
                return;
            }

            let delay = self.failover.retry_delay(served);
            if self.pause(delay).await.is_err() {
                return;
            }
        }
    }

    /// Sleeps, but keeps accepting requests.
    async fn pause(&mut self, pause: std::time::Duration) -> Result<(), UpdaterGone> {
        let sleep = tokio::time::sleep(pause);
        tokio::pin!(sleep);
        loop {
            tokio::select! {
                () = &mut sleep => return Ok(()),
                request = self.requests.recv() => self.task_calls.enqueue(request.ok_or(UpdaterGone)?),
            }
        }
    }

    /// Records in the status why there is no stream. The reason is logged only when it changes, or
    /// a long outage would add a line every five seconds.
    fn report_disconnect(&self, error: &AgentError) {
        // If the node's certificate is too old to be renewed over the network, then this is the
        // reason to report, not the connection error.
        let text: Arc<str> = match self.membership.check_renewable() {
            Err(too_old) if !error.is_removal() => too_old.to_string().into(),
            _ => error.to_string().into(),
        };
        let before = self.status.borrow().clone();
        if before.last_error.as_ref() != Some(&text) {
            tracing::warn!(reason = %text, "cannot receive assignments from a manager");
        }
        let disconnected_at =
            if before.manager.is_some() { Some(Instant::now()) } else { before.disconnected_at };
        self.status.send_replace(AgentStatus {
            manager: None,
            last_error: Some(text),
            disconnected_at,
            claim_error: None,
            is_removed: before.is_removed,
            hostname_warning: before.hostname_warning,
        });
    }
}
