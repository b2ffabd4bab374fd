//! Starts the components of a worker that run on the tokio runtime.

use std::os::unix::net::UnixListener;
use std::sync::Arc;

use super::shutdown::{Cleanup, exit_on_signal};
use crate::cluster::agent::Agent;
use crate::cluster::join::CertificateRenewal;
use crate::config::NodeConfig;
use crate::evidence::notifier::Notifier;
use crate::serve::view_updater::UpdaterHandle;
use crate::tasks::control::{ControlApi, NodeInfo, TaskControl};
use crate::tasks::credentials;
use crate::tasks::csi::CsiDriver;
use crate::tasks::servers::Servers;
use crate::tasks::volumes::{Volumes, engines, socket};

/// Everything except the threads that answer the kernel, which do not run on the runtime.
pub(super) struct AsyncComponents {
    pub(super) agent: Agent,
    pub(super) renewal: CertificateRenewal,
    pub(super) tasks: Arc<TaskControl>,
    pub(super) notifier: Arc<Notifier>,
    pub(super) updater: UpdaterHandle,
    pub(super) info: NodeInfo,
    pub(super) sockets: ListeningSockets,
    pub(super) config: NodeConfig,
    pub(super) cleanup: Cleanup,
}

/// The sockets that the supervisor holds.
pub(super) struct ListeningSockets {
    pub(super) control: UnixListener,
    pub(super) credentials: UnixListener,
    pub(super) plugins: Vec<UnixListener>,
}

impl AsyncComponents {
    pub(super) fn start(self) -> std::io::Result<()> {
        let mut servers = Servers::default();
        let volumes =
            serve_volumes(&mut servers, &self.config, self.sockets.plugins, self.tasks.clone());
        let is_first_worker = self.info.worker_starts == 1;
        self.tasks.watch_all(is_first_worker);
        let readable = self.tasks.restore_directories(is_first_worker, &self.config.mount);
        self.notifier.follow_assignments(self.updater, readable)?;
        let updater = self.tasks.updater().clone();
        let tasks = self.tasks.clone();
        tokio::spawn(self.cleanup.waiting.clone().run(updater, move || tasks.pending_reason()));
        let tasks = self.tasks.clone();
        let mount = self.config.mount.clone();
        servers.start(|shutdown| async move {
            let served = credentials::serve(self.sockets.credentials, tasks, &mount, shutdown);
            if let Err(error) = served.await {
                tracing::error!(
                    %error,
                    "cannot serve the credentials socket; systemd units get no secrets"
                );
            }
        });
        if let Some(paths) = self.config.kubernetes.clone() {
            let driver = CsiDriver::new(self.tasks.clone(), self.config.hostname());
            servers.start(|shutdown| async move {
                if let Err(error) = driver.serve(&paths.csi_socket, shutdown).await {
                    tracing::error!(
                        %error,
                        "the CSI driver failed; pods cannot mount Keyhole volumes"
                    );
                }
            });
        }
        let control = ControlApi::new(self.tasks.clone(), self.info, self.cleanup.audit.clone());
        servers.start(|shutdown| async move {
            if let Err(error) = control.serve(self.sockets.control, shutdown).await {
                tracing::error!(
                    %error,
                    "the control socket failed; `keyhole run` and `keyhole task` do not work"
                );
            }
        });
        let agent = self.tasks.agent().clone();
        tokio::spawn(exit_on_signal(
            servers,
            volumes,
            self.tasks,
            self.config.data_dir,
            self.cleanup,
        ));
        tokio::spawn(self.agent.run());
        tokio::spawn(async move {
            tokio::select! {
                () = self.renewal.run() => {}
                () = agent.removed() => {}
            }
        });
        Ok(())
    }
}

/// Starts the volume plugin for container engines. Without it, the node still serves its other
/// tasks.
fn serve_volumes(
    servers: &mut Servers,
    config: &NodeConfig,
    sockets: Vec<UnixListener>,
    tasks: Arc<TaskControl>,
) -> Option<Arc<Volumes>> {
    let dir = config.control_socket.with_file_name("volumes");
    let volumes = match Volumes::open(&config.data_dir, dir, tasks) {
        Ok(volumes) => volumes,
        Err(error) => {
            tracing::error!(
                %error,
                "cannot read volumes.json; containers cannot mount Keyhole volumes"
            );
            let refusal = "the node cannot read volumes.json; its log says why";
            socket::refuse(servers, sockets, refusal);
            return None;
        }
    };
    tokio::spawn(volumes.clone().maintain());
    socket::serve(servers, sockets, volumes.clone());
    if let Some(plugin) = config.volume_plugin.clone() {
        tokio::spawn(engines::announce_plugin(plugin));
    }
    Some(volumes)
}
