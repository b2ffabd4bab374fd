//! The CSI driver: how a pod of Kubernetes gets the secrets of a service. One socket serves the
//! kubelet's registration and its requests.
//!
//! Invariants: a pod's volume is mounted only once its files have arrived, so the pod waits until
//! then. It stays until the kubelet unpublishes it, even if no container uses it.

pub(super) mod authority;
mod request;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::TryStreamExt;
use keyhole_domain::KUBERNETES_NAME;
use keyhole_proto::{csi, registration};
use keyhole_wire::private_socket::listen;
use parking_lot::Mutex;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use self::request::{PodVolume, target};
use crate::kernel::pods;
use crate::memory::registry::Task;
use crate::tasks::control::{TaskControl, TaskError};
use crate::tasks::servers::ShutdownSignal;

type Reply<T> = Result<Response<T>, Status>;

/// The gRPC services for the kubelet. Clones share everything.
#[derive(Debug, Clone)]
pub struct CsiDriver {
    tasks: Arc<TaskControl>,
    hostname: String,
    /// The targets with a request in progress.
    busy: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl CsiDriver {
    /// `hostname` is the name of this machine in Kubernetes.
    pub fn new(tasks: Arc<TaskControl>, hostname: String) -> Self {
        Self { tasks, hostname, busy: Arc::default() }
    }

    /// Serves until this worker exits. Each worker makes a new socket, and the kubelet registers it
    /// again. The file stays, because it may be that of the next pod by then.
    pub async fn serve(self, socket: &Path, shutdown: ShutdownSignal) -> anyhow::Result<()> {
        let listener = listen(socket)?;
        listener.set_nonblocking(true)?;
        let connections = UnixListenerStream::new(tokio::net::UnixListener::from_std(listener)?);
        Server::builder()
            .add_service(registration::registration_server::RegistrationServer::new(self.clone()))
            .add_service(csi::identity_server::IdentityServer::new(self.clone()))
            .add_service(csi::node_server::NodeServer::new(self))
            .serve_with_incoming_shutdown(connections.map_ok(authority::rewrite), shutdown)
            .await?;
        Ok(())
    }

    /// Runs at most one request per target, to completion even if the kubelet gives up.
    async fn run_exclusive(
        &self,
        target: PathBuf,
        work: impl Future<Output = Result<(), Status>> + Send + 'static,
    ) -> Reply<csi::Empty> {
        if !self.busy.lock().insert(target.clone()) {
            return Err(Status::aborted("another request for this volume is in progress"));
        }
        let busy = self.busy.clone();
        let work = tokio::spawn(async move {
            let outcome = work.await;
            busy.lock().remove(&target);
            outcome
        });
        work.await.map_err(|_panicked| TaskError::Failed)??;
        Ok(Response::new(csi::Empty {}))
    }

    fn task_at(&self, target: &Path) -> Option<Arc<Task>> {
        let tasks = self.tasks.updater().tasks();
        tasks.values().find(|task| task.pod().is_some() && task.volume() == Some(target)).cloned()
    }

    async fn publish(self, volume: PodVolume) -> Result<(), Status> {
        if let Some(task) = self.task_at(&volume.target) {
            if task.service != volume.service || task.pod() != Some(&volume.pod) {
                return Err(Status::already_exists("another volume is at this path"));
            }
            // The kubelet repeats its request with a new token, and after its own restart.
            if self.tasks.renew_pod(&task, volume.token.clone()) {
                return Ok(());
            }
            self.tasks.end_volume(task.id, "its start was interrupted").await;
        }
        let PodVolume { service, target, pod, token } = volume;
        // A new task would look healthy, while the pod's containers have the directory of a lost
        // one.
        if let Ok(Ok(running)) = tokio::task::spawn_blocking(pods::running).await
            && running.contains(&pod.uid)
        {
            return Err(Status::failed_precondition(format!(
                "pod {pod} has lost its files, because the Keyhole node on its machine lost its \
                 data directory: delete the pod"
            )));
        }
        self.tasks.new_pod(service, target, pod, token).await.map_err(|error| match error {
            TaskError::TimedOut { .. } => Status::unavailable(error.to_string()),
            TaskError::UnknownService(_) => Status::not_found(error.to_string()),
            error => error.into(),
        })
    }

    async fn unpublish(self, target: PathBuf) -> Result<(), Status> {
        if let Some(task) = self.task_at(&target) {
            self.tasks.end_volume(task.id, "its pod has ended").await;
        }
        // An earlier node may have left a mount, and only this tells whether the path is free.
        Ok(self.tasks.clear_mount_point(target).await?)
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for CsiDriver {
    async fn node_get_info(&self, _: Request<csi::Empty>) -> Reply<csi::NodeInfo> {
        Ok(Response::new(csi::NodeInfo { node_id: self.hostname.clone() }))
    }

    async fn node_get_capabilities(&self, _: Request<csi::Empty>) -> Reply<csi::Empty> {
        Ok(Response::new(csi::Empty {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::PublishRequest>,
    ) -> Reply<csi::Empty> {
        let volume =
            PodVolume::from_request(request.into_inner()).map_err(Status::invalid_argument)?;
        self.run_exclusive(volume.target.clone(), self.clone().publish(volume)).await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::UnpublishRequest>,
    ) -> Reply<csi::Empty> {
        let csi::UnpublishRequest { volume_id, target_path } = request.into_inner();
        let target = target(&volume_id, target_path).map_err(Status::invalid_argument)?;
        self.run_exclusive(target.clone(), self.clone().unpublish(target)).await
    }
}

#[tonic::async_trait]
impl csi::identity_server::Identity for CsiDriver {
    async fn get_plugin_info(&self, _: Request<csi::Empty>) -> Reply<csi::PluginInfo> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(csi::PluginInfo { name: KUBERNETES_NAME.to_owned(), vendor_version }))
    }

    async fn get_plugin_capabilities(&self, _: Request<csi::Empty>) -> Reply<csi::Empty> {
        Ok(Response::new(csi::Empty {}))
    }

    async fn probe(&self, _: Request<csi::Empty>) -> Reply<csi::Empty> {
        Ok(Response::new(csi::Empty {}))
    }
}

#[tonic::async_trait]
impl registration::registration_server::Registration for CsiDriver {
    async fn get_info(&self, _: Request<registration::Empty>) -> Reply<registration::PluginInfo> {
        Ok(Response::new(registration::PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: KUBERNETES_NAME.to_owned(),
            endpoint: String::new(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<registration::RegistrationStatus>,
    ) -> Reply<registration::Empty> {
        let registration::RegistrationStatus { plugin_registered, error } = request.into_inner();
        if plugin_registered {
            tracing::info!("the kubelet has registered this node");
        } else {
            tracing::error!(
                error,
                "the kubelet refused to register this node; pods cannot mount Keyhole volumes"
            );
        }
        Ok(Response::new(registration::Empty {}))
    }
}
