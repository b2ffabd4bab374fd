//! Shuts a worker down on a signal, after finishing what the next worker or run cannot do.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::NodeId;

use super::service_threads;
use crate::cluster::agent::StopKind;
use crate::evidence::audit::Audit;
use crate::evidence::exits::ExitLog;
use crate::evidence::readers::ReaderTracker;
use crate::process::meter::RequestMeter;
use crate::serve::mounter::Mounter;
use crate::serve::waiting::WaitingRequests;
use crate::tasks::control::TaskControl;
use crate::tasks::servers::Servers;
use crate::tasks::volumes::Volumes;

/// How long a worker that is shutting down may take to answer the socket requests that it has
/// begun.
pub(super) const SOCKET_DRAIN_TIMEOUT: Duration = Duration::from_millis(3500);
/// How long the worker then lingers. The node's tasks often end at the same moment, and the worker
/// uses this time to report that to a manager.
const EXIT_DELAY: Duration = Duration::from_millis(200);
/// How long a stopping node waits for a manager to confirm a report.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the worker may then take to finish the requests that it is answering. Before Linux 6.9,
/// the kernel cannot send them to the next worker.
const FUSE_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits for SIGTERM or SIGINT, and exits shortly afterwards. Meanwhile, running requests are
/// answered, and ended tasks can still be reported. SIGINT means that the whole node is stopping.
pub(super) async fn exit_on_signal(
    servers: Servers,
    volumes: Option<Arc<Volumes>>,
    tasks: Arc<TaskControl>,
    data_dir: PathBuf,
    cleanup: Cleanup,
) {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut sigterm, mut sigint) =
        match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
            (Ok(sigterm), Ok(sigint)) => (sigterm, sigint),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(
                    %error,
                    "cannot install signal handlers; a signal will stop this worker without a \
                     graceful shutdown"
                );
                return;
            }
        };
    let is_node_stopping = tokio::select! {
        _ = sigterm.recv() => false,
        _ = sigint.recv() => true,
    };

    // Finish the requests on the sockets, and make the last reports.
    if tokio::time::timeout(SOCKET_DRAIN_TIMEOUT, servers.shut_down()).await.is_err() {
        tracing::warn!("timed out waiting for open requests during shutdown");
    }
    if is_node_stopping {
        if let Some(volumes) = volumes {
            volumes.withdraw_unused().await;
        }
        let agent = tasks.agent();
        let confirmed = async {
            if let Some(last) = cleanup.audit.report().await {
                agent.wait_for_audit_head(last).await;
            }
        };
        let _timed_out = tokio::time::timeout(LAST_REPORT_TIMEOUT, confirmed).await;
    }
    tokio::time::sleep(EXIT_DELAY).await;
    if is_node_stopping {
        // A stop erases the key of the offline cache.
        let kind = if tasks.updater().tasks().is_empty() {
            StopKind::Shutdown
        } else {
            StopKind::WithTasks
        };
        let _timed_out =
            tokio::time::timeout(LAST_REPORT_TIMEOUT, tasks.agent().report_stop(kind)).await;
    }

    // Stop serving, and save what the next worker or node needs.
    let _paused = tasks.updater().published_view().pause();
    cleanup.meter.drain(FUSE_DRAIN_TIMEOUT);
    if is_node_stopping
        && let Err(error) = cleanup.readers.persist(&data_dir, cleanup.node.as_str())
    {
        tracing::warn!(
            %error,
            "cannot save what running tasks have read; this will be unknown after the next start"
        );
    }
    cleanup.audit.reads().save();
    cleanup.exits.save(&data_dir);
    cleanup.readers.save_service_reads();
    cleanup.requeue_in_kernel();
    std::process::exit(0);
}

/// What has to be finished before this worker exits.
pub(super) struct Cleanup {
    pub(super) audit: Audit,
    pub(super) readers: ReaderTracker,
    pub(super) exits: Arc<ExitLog>,
    pub(super) node: NodeId,
    pub(super) meter: Arc<RequestMeter>,
    pub(super) waiting: Arc<WaitingRequests>,
    /// Only on kernels that do not send unanswered requests to the next worker.
    pub(super) mounter: Option<Arc<Mounter>>,
}

impl Cleanup {
    /// Gives the requests that wait for files back to the kernel, if it would lose them with this
    /// worker.
    fn requeue_in_kernel(self) {
        let Some(mounter) = self.mounter else { return };
        if self.waiting.count() == 0 {
            return;
        }
        // Each idle thread still reads one request, which must not be a requeued one. So feed it a
        // ping. When no thread is left, the ping goes unanswered, and this worker exits.
        std::thread::spawn(move || while mounter.ping().is_ok() {});
        let deadline = Instant::now() + FUSE_DRAIN_TIMEOUT;
        while self.meter.stopped() < service_threads() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.waiting.requeue_in_kernel();
    }
}
