//! Follows one stream of assignments, from its opening to its end.
//!
//! Each stream is opened with the node's certificate. When this certificate expires, the manager
//! ends the stream. So a node with a new certificate first opens another stream, and then leaves
//! the current one. The node does the same to return to a manager that it prefers. While another
//! stream opens, changes wait, normally for a few milliseconds. Invariant: the node leaves a
//! working stream only when the next one is open.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::Revision;
use keyhole_proto::v1;
use keyhole_proto::v1::dispatch_client::DispatchClient;
use keyhole_wire::chain::ChainHead;
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::records;
use keyhole_wire::seal::{Protocol, ReceiverKeyPair, SealInfo};
use keyhole_wire::tls::{
    ConnectError, Identity, ManagerConnection, Role, Timeouts, connect_manager,
};
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch::{self, error::RecvError};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::assembly::ChangeAssembly;
use super::failover::{OPEN_TIMEOUT, SWITCH_TIMEOUT};
use super::task_calls::{CallOutcome, CallResult, TaskCall, claimed_in};
use super::{Agent, AgentError, AgentStatus, Request, StopKind, addresses};
use crate::cluster::join::Membership;
use crate::evidence::audit::DailyReads;
use crate::serve::view_updater::{FilesReport, UpdaterGone, UpdaterHandle};

/// The largest message that the node accepts. The managers split changes into chunks of about 1
/// MiB, and a single value has at most 500 KiB.
const MAX_CHUNK_BYTES: usize = 8 << 20;
/// The timeout of each call that claims or ends a task, or reports the shown revision.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before the node repeats a call that failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long tasks keep their files while the node claims them again.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

type Client = DispatchClient<Channel>;

/// A connection to a manager of this node's cluster.
#[derive(Debug)]
struct ConnectedManager {
    addr: String,
    connection: ManagerConnection,
    /// The node's certificate with which the connection was made.
    identity: Option<Arc<Identity>>,
    timeouts: Timeouts,
}

/// An open stream of assignments.
#[derive(Debug)]
struct Link {
    addr: String,
    client: Client,
    /// Replies to the manager's polls.
    answers: mpsc::Sender<v1::ReadsAnswer>,
    chunks: Streaming<v1::AssignmentPart>,
    assembly: ChangeAssembly,
    /// The node's certificate with which the stream was opened.
    identity: Option<Arc<Identity>>,
    timeouts: Timeouts,
    since: Instant,
}

/// The result of a call that ran in the background while the node read the stream.
enum FinishedCall {
    TaskCall(CallResult),
    /// A report of the node's files, made on the stream with this number. `report` is `None` if the
    /// call failed.
    Reported {
        stream: u64,
        report: Option<FilesReport>,
    },
    /// A report of the audit log's head. `None` if the report failed.
    Audited(Option<ChainHead>),
    /// A report of reads has ended, whatever its result.
    ReadsReported,
    /// The connection for another stream.
    Connected(Box<Result<ConnectedManager, AgentError>>),
}

/// The state of a session's background calls. At most one of each kind runs at a time.
#[derive(Default)]
struct BackgroundCalls {
    /// The number of the current stream, to recognise late results from an earlier one.
    stream: u64,
    /// The last report on the current stream.
    reported: Option<FilesReport>,
    reporting_revision: bool,
    reporting_audit: bool,
    reporting_reads: bool,
    connecting: bool,
}

impl BackgroundCalls {
    /// Makes the node report its revision again, because a new manager may not know what the
    /// previous one was told.
    fn reset_for_new_stream(&mut self) {
        self.stream += 1;
        self.reported = None;
        self.reporting_revision = false;
    }

    fn spawn_connect(&mut self, connector: Connector, work: &mut JoinSet<FinishedCall>) {
        work.spawn(async { FinishedCall::Connected(Box::new(connector.run().await)) });
        self.connecting = true;
    }
}

/// How a session has ended.
pub(super) struct SessionEnd {
    /// The address of the last manager.
    pub(super) last_addr: String,
    /// Whether any assignment was shown.
    pub(super) served: bool,
    pub(super) error: AgentError,
}

impl Agent {
    /// Follows a stream of the manager at `addr`. If the node then changes to another manager,
    /// follows the stream of that manager. Ends only with an error.
    pub(super) async fn session(&mut self, addr: &str) -> SessionEnd {
        let mut current_addr = addr.to_owned();
        let mut served = false;
        let Err(error) = self.run_session(&mut current_addr, &mut served).await;
        self.task_calls.reset_in_flight();
        self.held = None;
        SessionEnd { last_addr: current_addr, served, error }
    }

    async fn run_session(
        &mut self,
        current_addr: &mut String,
        served: &mut bool,
    ) -> Result<!, AgentError> {
        let connected = self.connector(vec![current_addr.clone()]).run().await?;
        let mut link = self.open(connected, OPEN_TIMEOUT).await?;
        self.on_stream_open(&link.addr);

        let mut calls = BackgroundCalls::default();
        self.failover.schedule_switch();
        let updater = self.updater.clone();
        let mut work = JoinSet::new();
        let mut retry = interval(RETRY_DELAY);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let reads = self.reads.clone();
        let mut polls = Vec::new();

        loop {
            // A poll can overtake the stream's first assignment.
            let is_due = |(_, question): &mut _| !(self.is_new_stream && is_about_all(question));
            for (answers, question) in polls.extract_if(.., is_due) {
                self.reply_to_poll(answers, question);
            }
            current_addr.clone_from(&link.addr);
            self.spawn_task_calls(&link.client, &mut work);
            let confirmed = *self.confirmed_head.borrow();
            tokio::select! {
                chunk = link.chunks.message() => match chunk {
                    Ok(Some(v1::AssignmentPart { question: Some(question), .. })) => {
                        if link.answers.is_closed() {
                            link.answers = open_answers(link.client.clone());
                        }
                        polls.push((link.answers.clone(), question));
                    }
                    Ok(Some(chunk)) => *served |= self.on_chunk(&mut link, chunk)?,
                    result => return Err(closed_error(&link.addr, result)),
                },
                request = self.requests.recv() => match request.ok_or(UpdaterGone)? {
                    Request::Stopping(kind, done) => {
                        let client = link.client.clone();
                        tokio::spawn(report_stop(client, updater.revision(), kind, done));
                    }
                    request => self.task_calls.enqueue(request),
                },

                // Start the reports that are due.
                report = updater.next_report(calls.reported.as_ref()),
                    if *served && !calls.reporting_revision =>
                {
                    calls.reporting_revision = true;
                    work.spawn(report_files(link.client.clone(), calls.stream, report?));
                }
                Ok(head) = unconfirmed_head(&mut self.audit_head, confirmed),
                    if *served && !calls.reporting_audit =>
                {
                    calls.reporting_audit = true;
                    work.spawn(report_audit(link.client.clone(), updater.revision(), head));
                }
                due = reads.next_report(), if *served && !calls.reporting_reads => {
                    calls.reporting_reads = true;
                    let client = link.client.clone();
                    work.spawn(report_reads(client, updater.revision(), reads.clone(), due));
                }

                Some(joined) = work.join_next(), if !work.is_empty() => match joined {
                    Ok(call) => self.on_finished_call(call, &mut link, &mut calls, served).await?,
                    Err(panicked) => return Err(stream_error(&link.addr, panicked.to_string())),
                },

                // Retry a held change, and reconnect if the certificate has been renewed.
                _ = retry.tick() => {
                    *served |= self.publish_held()?;
                    if !calls.connecting && !self.is_current_identity(link.identity.as_ref()) {
                        calls.spawn_connect(self.connector(vec![link.addr.clone()]), &mut work);
                    }
                }
                // Try to return to a preferred manager, or to get other timeouts.
                () = sleep_until(self.failover.next_switch()), if *served && !calls.connecting => {
                    let Link { addr, timeouts, since, .. } = &link;
                    let known = self.managers.borrow().clone();
                    let targets = self.failover.switch_targets(&known, addr, *timeouts, since.elapsed());
                    if !targets.is_empty() {
                        calls.spawn_connect(self.connector(targets), &mut work);
                    }
                }
            }
        }
    }

    /// Applies the result of a background call. A new connection replaces `link` once its stream is
    /// open. Sets `served` if a change is published.
    async fn on_finished_call(
        &mut self,
        call: FinishedCall,
        link: &mut Link,
        calls: &mut BackgroundCalls,
        served: &mut bool,
    ) -> Result<(), AgentError> {
        match call {
            FinishedCall::TaskCall(result) => {
                self.on_call_result(result);
                *served |= self.publish_held()?;
            }
            FinishedCall::Reported { stream, report } => {
                if stream == calls.stream {
                    calls.reporting_revision = false;
                    calls.reported = report.or(calls.reported.take());
                }
            }
            FinishedCall::Audited(confirmed) => {
                calls.reporting_audit = false;
                if let Some(head) = confirmed {
                    self.confirmed_head.send_replace(head);
                }
            }
            FinishedCall::ReadsReported => calls.reporting_reads = false,
            FinishedCall::Connected(connected) => {
                calls.connecting = false;
                let next = match *connected {
                    Ok(connected) => self.open(connected, SWITCH_TIMEOUT).await,
                    Err(error) => Err(error),
                };
                match next {
                    Ok(next) => {
                        *link = next;
                        calls.reset_for_new_stream();
                        self.on_stream_open(&link.addr);
                    }
                    Err(error) if error.is_removal() => return Err(error),
                    Err(error) => tracing::debug!(
                        %error,
                        "cannot open a replacement assignment stream yet"
                    ),
                }
            }
        }
        Ok(())
    }

    /// Whether `identity` is still the node's current certificate.
    fn is_current_identity(&self, identity: Option<&Arc<Identity>>) -> bool {
        match (self.membership.tls.identity(), identity) {
            (Some(current), Some(used)) => Arc::ptr_eq(&current, used),
            (current, used) => current.is_none() && used.is_none(),
        }
    }

    fn connector(&self, addrs: Vec<String>) -> Connector {
        let managers = self.managers.borrow().len();
        let addrs = addrs
            .into_iter()
            .map(|addr| {
                let timeouts = self.failover.timeouts(&addr, managers);
                (addr, timeouts)
            })
            .collect();
        Connector { addrs, membership: self.membership.clone() }
    }

    /// Opens a stream on a connection. After a success, the manager knows which tasks are live on
    /// this node.
    async fn open(&self, connected: ConnectedManager, limit: Duration) -> Result<Link, AgentError> {
        let ConnectedManager { addr, connection, identity, timeouts } = connected;
        let ManagerConnection { channel, exporter, manager } = connection;
        let keys = ReceiverKeyPair::generate()?;
        let node = &self.membership.node;
        let cluster = &self.membership.cluster;
        let info = SealInfo::new(Protocol::ManagerToNode, cluster, &manager.id, node.as_str());
        let request = v1::AssignmentsRequest {
            stream_key: keys.public().as_bytes().to_vec().into(),
            last: Some(records::revision_ref(self.seen)),
            live: self.updater.tasks().values().map(|task| task.id.to_string()).collect(),
            run: self.run,
            answers: true,
            suspected: self.suspected,
        };
        let mut client = Client::new(channel).max_decoding_message_size(MAX_CHUNK_BYTES);
        let chunks = timeout(limit, client.assignments(request))
            .await
            .unwrap_or_else(|_elapsed| {
                let message = format!(
                    "the manager did not open the assignment stream within {} s",
                    limit.as_secs()
                );
                Err(Status::unavailable(message))
            })
            .map_err(|status| status_error(&addr, &status))?
            .into_inner();
        let assembly = ChangeAssembly::new(
            keys,
            info.exporter(&exporter),
            self.seen,
            self.updater.assignment(),
        );
        let since = Instant::now();
        let answers = open_answers(client.clone());
        Ok(Link { addr, client, answers, chunks, assembly, identity, timeouts, since })
    }

    fn on_stream_open(&mut self, addr: &str) {
        self.suspected = false;
        self.is_new_stream = true;
        tracing::info!(manager = addr, "stream of assignments open");
        let manager = Some(addr.to_owned());
        self.status.send_replace(AgentStatus { manager, ..AgentStatus::default() });
    }

    /// Applies what a chunk says about the cluster and the node's hostname.
    fn update_cluster_info(&mut self, chunk: &v1::AssignmentPart) {
        if let Some(nodes) = chunk.cluster_size {
            self.failover.set_cluster_size(ClusterSize { nodes });
        }
        if !chunk.managers.is_empty() {
            let manager_addrs = addresses(&self.membership.node, &chunk.managers, &self.configured);
            self.managers.send_if_modified(|current| {
                let is_modified = *current != manager_addrs;
                *current = manager_addrs;
                is_modified
            });
        }
        if !chunk.hostname.is_empty() && chunk.hostname != self.hostname {
            let hostname_warning = format!(
                "this machine's hostname is {}, but the cluster and its constraints still know it \
                 as {}; to use the new name, join the cluster again",
                self.hostname, chunk.hostname
            );
            tracing::warn!("{hostname_warning}");
            self.status.send_modify(|status| status.hostname_warning = Some(hostname_warning));
        }
        if !chunk.ca.is_empty() {
            self.ca.send_replace(chunk.ca.to_vec());
        }
    }

    /// Returns whether the chunk completed a change that is now being published.
    fn on_chunk(&mut self, link: &mut Link, chunk: v1::AssignmentPart) -> Result<bool, AgentError> {
        self.update_cluster_info(&chunk);
        let change = link
            .assembly
            .push(chunk, self.updater.published_view().values())
            .map_err(|source| AgentError::Stream { addr: link.addr.clone(), source })?;
        let Some(change) = change else { return Ok(false) };
        self.seen = change.assignment.revision;
        let lost = self.task_calls.reconcile(&change.assignment, &self.updater.tasks());
        for task in lost {
            self.drop_task(task, "the managers no longer have the task".to_owned());
        }
        self.held = Some(match self.held.take() {
            Some((since, older)) => (since, older.merge(change)),
            None => (Instant::now(), change),
        });
        self.publish_held()
    }

    /// Passes the change in `held` to the view updater, unless it has to wait. Returns whether it
    /// did.
    ///
    /// After a restore from a backup, or after this node has expired, a stream's first change is missing
    /// tasks. The node claims them again. The change waits, and the tasks keep their files, until
    /// a manager has answered or [`HOLD_TIMEOUT`] has passed.
    fn publish_held(&mut self) -> Result<bool, AgentError> {
        let Some((since, change)) = self.held.take() else { return Ok(false) };
        let has_shown_files = self.updater.revision() != Revision::default();
        let may_lose_files =
            has_shown_files && self.is_new_stream && self.task_calls.is_reclaiming();
        if may_lose_files && since.elapsed() < HOLD_TIMEOUT {
            self.held = Some((since, change));
            return Ok(false);
        }
        self.is_new_stream = false;
        self.updater.assign(change)?;
        Ok(true)
    }

    /// Replies to a manager's poll. If this fails, the manager treats the result as unknown.
    fn reply_to_poll(&self, answers: mpsc::Sender<v1::ReadsAnswer>, question: v1::ReadsQuestion) {
        let readers = self.readers.clone();
        let updater = self.updater.clone();
        let health = self.health.clone();
        let unknown_services =
            if question.secret.is_empty() { self.unknown_services.recent() } else { Vec::new() };
        let seen = self.seen;
        tokio::spawn(async move {
            if is_about_all(&question) && updater.wait_for_revision(seen).await.is_err() {
                return;
            }
            let answer = if question.health.is_empty() {
                tokio::task::spawn_blocking(move || v1::ReadsAnswer {
                    unknown_services,
                    ..readers.report(&question, &updater)
                })
                .await
            } else {
                let health = health.answer(question.health).await;
                Ok(v1::ReadsAnswer { question: question.number, health, ..Default::default() })
            };
            if let Ok(answer) = answer {
                let _closed = answers.send(answer).await;
            }
        });
    }

    fn on_call_result(&mut self, answer: CallResult) {
        if let Some((task, reason)) = self.task_calls.complete(answer) {
            self.drop_task(task, reason);
        }
    }

    /// Revokes the secrets of a task that the managers refuse. Its processes keep running, and it
    /// stays listed with the reason.
    pub(super) fn drop_task(&self, task: keyhole_domain::TaskId, reason: String) {
        tracing::error!(
            %task, reason,
            "the task no longer belongs to the cluster, and has lost access to its secrets"
        );
        self.updater.refuse(task, reason);
    }

    /// Starts all calls in `task_calls` that have to be made now.
    fn spawn_task_calls(&mut self, client: &Client, work: &mut JoinSet<FinishedCall>) {
        for task_call in self.task_calls.take_due() {
            work.spawn(run_task_call(
                client.clone(),
                self.updater.clone(),
                self.status.clone(),
                task_call,
            ));
        }
    }
}

/// The answer to such a question lists only the processes whose version differs from that of their
/// files. With outdated files, it would call old versions current.
fn is_about_all(question: &v1::ReadsQuestion) -> bool {
    question.secret.is_empty() && question.health.is_empty()
}

/// Opens the stream for answers. The sender is closed when the stream has ended, whatever the
/// reason.
fn open_answers(mut client: Client) -> mpsc::Sender<v1::ReadsAnswer> {
    let (answers, mut waiting) = mpsc::channel(4);
    tokio::spawn(async move {
        // The connection may keep the body of an ended request, so the request gets a channel of
        // its own.
        let (body, sent) = mpsc::channel(1);
        let forward = async move {
            while let Some(answer) = waiting.recv().await {
                if body.send(answer).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = forward => {}
            ended = client.tell_reads(ReceiverStream::new(sent)) => {
                tracing::debug!(?ended, "the stream of reader reports was closed");
            }
        }
    });
    answers
}

/// An attempt to connect to a manager, with the addresses to try.
struct Connector {
    addrs: Vec<(String, Timeouts)>,
    membership: Membership,
}

impl Connector {
    /// Connects to the first manager that answers.
    async fn run(self) -> Result<ConnectedManager, AgentError> {
        let mut last_error = AgentError::NoManagers;
        for (addr, timeouts) in &self.addrs {
            match self.connect(addr, *timeouts).await {
                Ok(connected) => return Ok(connected),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn connect(
        &self,
        addr: &str,
        timeouts: Timeouts,
    ) -> Result<ConnectedManager, AgentError> {
        let addr = addr.to_owned();
        let identity = self.membership.tls.identity();
        let connected = connect_manager(&addr, &self.membership.tls, timeouts).await;
        let connection = connected.map_err(|error| match error {
            ConnectError::RetiredCa { ref addr } => {
                AgentError::Removed { addr: addr.clone(), message: error.to_string() }
            }
            other => AgentError::Connect(other),
        })?;
        let manager = &connection.manager;
        if manager.role != Role::Manager || manager.cluster != self.membership.cluster {
            let found = format!("{} {} of {}", manager.role.as_str(), manager.id, manager.cluster);
            return Err(AgentError::NotOurs { addr, found });
        }
        Ok(ConnectedManager { addr, connection, identity, timeouts })
    }
}

/// The error to report when a stream gives no further chunk.
fn closed_error(addr: &str, result: Result<Option<v1::AssignmentPart>, Status>) -> AgentError {
    match result {
        Ok(_) => stream_error(addr, "the manager closed the stream".to_owned()),
        Err(status) => status_error(addr, &status),
    }
}

fn stream_error(addr: &str, message: String) -> AgentError {
    AgentError::Status { addr: addr.to_owned(), message }
}

/// The error for a stream that a manager refused or ended. PERMISSION_DENIED always means that the
/// node was removed from its cluster.
fn status_error(addr: &str, status: &Status) -> AgentError {
    let addr = addr.to_owned();
    let message = format!("{} ({})", status.message(), status.code());
    match status.code() {
        Code::AlreadyExists => {
            AgentError::DuplicateIdentity { addr, message: status.message().to_owned() }
        }
        Code::PermissionDenied => AgentError::Removed { addr, message },
        _ => AgentError::Status { addr, message },
    }
}

async fn report_files(mut client: Client, stream: u64, report: FilesReport) -> FinishedCall {
    let revision = report.revision();
    let names = report.services().into_iter().map(ToString::to_string).collect();
    let request = v1::ReportRequest {
        revision: Some(records::revision_ref(revision)),
        cached: Some(v1::CachedServices { names }),
        ..Default::default()
    };
    match timeout(CALL_TIMEOUT, client.report(request)).await {
        Ok(Ok(_)) => FinishedCall::Reported { stream, report: Some(report) },
        Ok(Err(status)) => {
            tracing::debug!(
                %revision, message = status.message(),
                "the manager did not accept a status report"
            );
            tokio::time::sleep(RETRY_DELAY).await;
            FinishedCall::Reported { stream, report: None }
        }
        Err(_elapsed) => FinishedCall::Reported { stream, report: None },
    }
}

/// Waits until the head of the audit log differs from `confirmed`, which a manager has confirmed.
async fn unconfirmed_head(
    audit_head: &mut watch::Receiver<ChainHead>,
    confirmed: ChainHead,
) -> Result<ChainHead, RecvError> {
    audit_head.wait_for(|last| *last != confirmed).await.map(|last| *last)
}

/// Reports the head of the audit log.
async fn report_audit(
    mut client: Client,
    shown_revision: Revision,
    head: ChainHead,
) -> FinishedCall {
    let hash = head.hash.to_vec().into();
    let request = v1::ReportRequest {
        revision: Some(records::revision_ref(shown_revision)),
        audit_head: Some(v1::AuditHead { seq: head.seq, hash, at: 0 }),
        ..Default::default()
    };
    if let Ok(Ok(_)) = timeout(CALL_TIMEOUT, client.report(request)).await {
        return FinishedCall::Audited(Some(head));
    }
    sleep(RETRY_DELAY).await;
    FinishedCall::Audited(None)
}

async fn report_stop(
    mut client: Client,
    shown_revision: Revision,
    kind: StopKind,
    _done: oneshot::Sender<()>,
) {
    let revision = Some(records::revision_ref(shown_revision));
    let request = v1::ReportRequest {
        revision,
        is_stopping: kind == StopKind::WithTasks,
        is_shutting_down: kind == StopKind::Shutdown,
        ..Default::default()
    };
    if let Err(status) = client.report(request).await {
        tracing::debug!(%status, "cannot report that the node is stopping");
    }
}

async fn report_reads(
    mut client: Client,
    shown_revision: Revision,
    reads: Arc<DailyReads>,
    mut report: v1::ReportRequest,
) -> FinishedCall {
    report.revision = Some(records::revision_ref(shown_revision));
    let count = report.reads.len();
    let lost = report.lost_reads;
    match timeout(CALL_TIMEOUT, client.report(report)).await {
        Ok(Ok(reply)) if reply.get_ref().has_reads => {
            reads.confirm(count, lost);
            reads.collect().await;
        }
        _ => sleep(RETRY_DELAY).await,
    }
    FinishedCall::ReadsReported
}

async fn run_task_call(
    mut client: Client,
    updater: UpdaterHandle,
    status: tokio::sync::watch::Sender<AgentStatus>,
    task_call: TaskCall,
) -> FinishedCall {
    let answer = match task_call {
        TaskCall::Claim(task, request) => {
            let call = timeout(CALL_TIMEOUT, client.claim_task(request)).await;
            let claim_error = match &call {
                Ok(Err(error)) if error.code() == Code::Unavailable => {
                    Some(error.message().to_owned())
                }
                _ => None,
            };
            status.send_if_modified(|status| {
                let is_modified = status.claim_error != claim_error;
                status.claim_error = claim_error;
                is_modified
            });
            let outcome = call_outcome(call, |reply| {
                if let Ok(service) = reply.service_id.parse() {
                    updater.set_service_id(task, service);
                }
                claim_outcome(&reply)
            });
            CallResult::Claim(task, outcome)
        }
        TaskCall::End(task, request) => {
            let call = timeout(CALL_TIMEOUT, client.end_task(request)).await;
            CallResult::End(task, call_outcome(call, |_| CallOutcome::Done(())))
        }
    };
    if matches!(
        answer,
        CallResult::Claim(_, CallOutcome::Lost) | CallResult::End(_, CallOutcome::Lost)
    ) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    FinishedCall::TaskCall(answer)
}

fn claim_outcome(reply: &v1::ClaimTaskReply) -> CallOutcome<Revision> {
    if reply.rejected.is_empty() {
        CallOutcome::Done(claimed_in(reply))
    } else {
        CallOutcome::Refused(reply.rejected.clone())
    }
}

fn call_outcome<R, T>(
    call: Result<Result<tonic::Response<R>, Status>, tokio::time::error::Elapsed>,
    accepted: impl FnOnce(R) -> CallOutcome<T>,
) -> CallOutcome<T> {
    match call {
        Ok(Ok(reply)) => accepted(reply.into_inner()),
        Ok(Err(status)) if status.code() == Code::NotFound => {
            CallOutcome::NotFound(status.message().to_owned())
        }
        Ok(Err(status)) if is_final(status.code()) => {
            CallOutcome::Refused(status.message().to_owned())
        }
        Ok(Err(_)) | Err(_) => CallOutcome::Lost,
    }
}

/// Whether a manager would refuse the same call again after this error code.
fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::NotFound
            | Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
            // The managers know that the task has ended, and never take its id again.
            | Code::Aborted
    )
}
