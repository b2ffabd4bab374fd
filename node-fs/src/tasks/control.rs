//! The gRPC service `Control`. Commands such as `keyhole run` and `keyhole task` call it on the
//! same machine.
//!
//! Invariant: the service answers only callers with uid 0, whatever the mode of the socket's file
//! is.

mod runtimes;
mod tasks;
mod windows;

use std::collections::BTreeSet;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::control_server::{Control, ControlServer};
use keyhole_wire::format;
use keyhole_wire::status::truncate_message;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::interceptor::InterceptorLayer;
use tonic::transport::Server;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Response, Status};

use keyhole_wire::records;
pub use tasks::{CgroupSelector, TaskControl, TaskError};
pub(crate) use tasks::{age, check_service};

use crate::cluster::agent::StopKind;
use crate::cluster::join::Membership;
use crate::evidence::audit::Audit;
use crate::memory::registry::{RegistryError, Task, TaskKind};
use crate::serve::view_updater::task_outcome;
use crate::tasks::servers::ShutdownSignal;

/// How long `keyhole run` and `keyhole task add` wait for the task's files if the caller gives no
/// time.
const DEFAULT_FILES_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time for which a caller can wait for the task's files.
const MAX_FILES_TIMEOUT: Duration = Duration::from_secs(600);
/// The largest request in bytes.
const MAX_REQUEST: usize = 64 << 10;

/// Facts about the node that the gRPC service `Control` reports.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub membership: Membership,
    pub mount: PathBuf,
    /// The number of workers that were started since the node started.
    pub worker_starts: u64,
}

/// The gRPC service `Control`. Its clones share the tasks and the facts.
#[derive(Debug, Clone)]
pub struct ControlApi {
    tasks: Arc<TaskControl>,
    info: Arc<NodeInfo>,
    audit: Audit,
}

impl ControlApi {
    pub fn new(tasks: Arc<TaskControl>, info: NodeInfo, audit: Audit) -> Self {
        Self { tasks, info: Arc::new(info), audit }
    }

    /// Serves the control socket `listener`, which the supervisor has made, until this worker
    /// exits.
    pub async fn serve(
        self,
        listener: UnixListener,
        shutdown: ShutdownSignal,
    ) -> Result<(), ServeError> {
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let service = ControlServer::new(self).max_decoding_message_size(MAX_REQUEST);
        let service = tonic::service::interceptor::InterceptedService::new(service, require_root);
        Server::builder()
            .layer(InterceptorLayer::new(format::check))
            .add_service(service)
            .serve_with_incoming_shutdown(UnixListenerStream::new(listener), shutdown)
            .await?;
        Ok(())
    }

    fn describe(&self, task: &Task) -> v1::NodeTask {
        let view = self.tasks.updater().published_view().view();
        let (state, reason) = match task_outcome(&view, task.id) {
            Some(Ok(())) => ("Running", String::new()),
            Some(Err(refusal)) => ("Rejected", refusal.to_string()),
            None => ("Pending", self.tasks.pending_reason()),
        };
        let files: BTreeSet<_> = view.files(task.id).map(|file| file.target.to_string()).collect();
        v1::NodeTask {
            id: task.id.to_string(),
            service: task.service.clone(),
            cgroup: match &task.kind {
                TaskKind::Volume(_) | TaskKind::Pod(..) => {
                    self.tasks.containers().last_container(task.id).unwrap_or_default().to_string()
                }
                TaskKind::Cgroup(cgroup) => cgroup.path.display().to_string(),
            },
            pod: task.pod().map(ToString::to_string).unwrap_or_default(),
            state: state.to_owned(),
            reason,
            since: task.since.0,
            files: files.into_iter().collect(),
            mount: self.info.mount.display().to_string(),
            view: if self.tasks.updater().published_view().has_own_directory(task.id) {
                "directory".to_owned()
            } else {
                "caller".to_owned()
            },
        }
    }
}

/// Why the control socket is not served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("cannot serve the control socket: {0}")]
    Socket(#[from] std::io::Error),
    #[error("cannot serve the control socket: {0}")]
    Server(#[from] tonic::transport::Error),
}

/// Refuses every peer except root. The kernel recorded the peer's uid when the peer connected
/// (SO_PEERCRED).
fn require_root(request: Request<()>) -> Result<Request<()>, Status> {
    let peer = request.extensions().get::<UdsConnectInfo>().and_then(|info| info.peer_cred);
    match peer.map(|peer| peer.uid()) {
        Some(0) => Ok(request),
        Some(uid) => Err(Status::permission_denied(format!(
            "the node's control socket serves root only, not uid {uid}: use sudo"
        ))),
        None => Err(Status::permission_denied("the node cannot determine the caller's uid")),
    }
}

/// The process that made the request. The kernel recorded it when the process connected.
fn peer_pid<T>(request: &Request<T>) -> Option<u32> {
    let peer = request.extensions().get::<UdsConnectInfo>()?.peer_cred?;
    peer.pid().and_then(|pid| u32::try_from(pid).ok())
}

fn files_timeout(millis: u32) -> Duration {
    match millis {
        0 => DEFAULT_FILES_TIMEOUT,
        millis => Duration::from_millis(millis.into()).min(MAX_FILES_TIMEOUT),
    }
}

#[tonic::async_trait]
impl Control for ControlApi {
    async fn run_task(
        &self,
        request: Request<v1::RunTaskRequest>,
    ) -> Result<Response<v1::NodeTask>, Status> {
        let caller = peer_pid(&request);
        let request = request.into_inner();
        let task =
            self.tasks.run(request.service, caller, files_timeout(request.wait_millis)).await?;
        Ok(Response::new(self.describe(&task)))
    }

    async fn add_task(
        &self,
        request: Request<v1::AddTaskRequest>,
    ) -> Result<Response<v1::NodeTask>, Status> {
        use v1::add_task_request::Which as Wire;
        let request = request.into_inner();
        let selector = match request.which {
            Some(Wire::Cgroup(path)) => CgroupSelector::Cgroup(path.into()),
            Some(Wire::Pid(pid)) => CgroupSelector::Process(pid),
            None => return Err(Status::invalid_argument("specify a cgroup directory or a pid")),
        };
        let delegated = request.allow_delegated;
        let wait = files_timeout(request.wait_millis);
        let task = self.tasks.add(request.service, selector, delegated, wait).await?;
        Ok(Response::new(self.describe(&task)))
    }

    async fn mount_directory(
        &self,
        request: Request<v1::MountDirectoryRequest>,
    ) -> Result<Response<v1::NodeTask>, Status> {
        let pid = peer_pid(&request);
        let pid = pid.ok_or_else(|| Status::internal("the node cannot determine your pid"))?;
        let task = self.tasks.mount_directory(&request.into_inner().id, pid).await?;
        Ok(Response::new(self.describe(&task)))
    }

    async fn list_tasks(
        &self,
        _: Request<v1::ListTasksRequest>,
    ) -> Result<Response<v1::NodeTaskList>, Status> {
        let tasks = self.tasks.updater().tasks().values().map(|task| self.describe(task)).collect();
        Ok(Response::new(v1::NodeTaskList { tasks }))
    }

    async fn remove_task(
        &self,
        request: Request<v1::RemoveTaskRequest>,
    ) -> Result<Response<v1::NodeTask>, Status> {
        let task = self.tasks.remove(&request.into_inner().id).await?;
        Ok(Response::new(v1::NodeTask { state: "Ended".to_owned(), ..self.describe(&task) }))
    }

    async fn open_task_windows(
        &self,
        request: Request<v1::OpenTaskWindowsRequest>,
    ) -> Result<Response<v1::NodeTaskList>, Status> {
        let pid = peer_pid(&request).unwrap_or_default();
        let opened = windows::open(&self.tasks, &self.audit, &request.get_ref().which, pid).await?;
        let tasks = opened.iter().map(|task| self.describe(task)).collect();
        Ok(Response::new(v1::NodeTaskList { tasks }))
    }

    async fn node_status(
        &self,
        _: Request<v1::NodeStatusRequest>,
    ) -> Result<Response<v1::NodeStatusReply>, Status> {
        let NodeInfo { membership, mount, worker_starts } = &*self.info;
        let expires = membership.tls.identity().map_or(0, |id| id.subject().not_after);
        let updater = self.tasks.updater();
        let agent = self.tasks.agent().status();
        Ok(Response::new(v1::NodeStatusReply {
            id: membership.node.to_string(),
            cluster: membership.cluster.to_string(),
            manager: agent.manager.unwrap_or_default(),
            revision: Some(records::revision_ref(updater.revision())),
            mount: mount.display().to_string(),
            tasks: u32::try_from(updater.tasks().len()).unwrap_or(u32::MAX),
            worker_starts: *worker_starts,
            is_removed: agent.is_removed,
            // The certificate has this time in seconds, but the reply has it in nanoseconds.
            certificate_expires_at: expires.saturating_mul(1_000_000_000),
            trouble: agent.last_error.map(|reason| reason.to_string()).unwrap_or_default(),
            warning: agent.hostname_warning.unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn report_shutdown(
        &self,
        _: Request<v1::ReportShutdownRequest>,
    ) -> Result<Response<v1::ReportShutdownReply>, Status> {
        self.tasks.agent().report_stop(StopKind::Shutdown).await;
        Ok(Response::new(v1::ReportShutdownReply {}))
    }

    async fn reload(
        &self,
        _: Request<v1::ReloadRequest>,
    ) -> Result<Response<v1::ReloadReply>, Status> {
        let supervisor = rustix::process::getppid();
        let supervisor =
            supervisor.ok_or_else(|| Status::unavailable("the node is shutting down"))?;
        rustix::process::kill_process(supervisor, rustix::process::Signal::HUP)
            .map_err(|error| Status::internal(format!("cannot signal the supervisor: {error}")))?;
        Ok(Response::new(v1::ReloadReply {}))
    }
}

impl From<TaskError> for Status {
    fn from(error: TaskError) -> Self {
        let message = truncate_message(error.to_string());
        match error {
            TaskError::Registry(RegistryError::Unknown { .. }) | TaskError::ShortId(_) => {
                Self::not_found(message)
            }
            TaskError::Registry(RegistryError::Ambiguous { .. }) | TaskError::Service(_) => {
                Self::invalid_argument(message)
            }
            TaskError::NoProcess { .. } => Self::not_found(message),
            TaskError::Registry(RegistryError::Taken { .. })
            | TaskError::Adopt(_)
            | TaskError::Refused(_)
            | TaskError::UnknownService(_)
            | TaskError::SecondService(_)
            | TaskError::Moved { .. } => Self::failed_precondition(message),
            TaskError::TimedOut { .. } => Self::deadline_exceeded(message),
            TaskError::ShuttingDown(_) => Self::unavailable(message),
            TaskError::Registry(RegistryError::File { .. } | RegistryError::NewerFormat { .. })
            | TaskError::Cgroup(_)
            | TaskError::Random(_)
            | TaskError::Directory(_)
            | TaskError::Failed => Self::internal(message),
        }
    }
}

#[cfg(test)]
mod tests;
