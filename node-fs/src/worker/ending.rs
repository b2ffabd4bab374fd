//! Ends a worker at a signal, after it has finished what the next worker or run cannot do.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::NodeId;

use super::service_threads;
use crate::memory::registry::leave_old_list;
use crate::process::meter::RequestMeter;
use crate::serve::audit::Audit;
use crate::serve::mounter::Mounter;
use crate::serve::readers::ReaderBook;
use crate::serve::trials::Trials;
use crate::serve::waiting::WaitingRequests;
use crate::tasks::control::TaskControl;
use crate::tasks::servers::Servers;
use crate::tasks::volumes::Volumes;

/// How long the worker may take, after it was asked to end, to answer the requests that it has begun.
pub(super) const LAST_REQUESTS_TIMEOUT: Duration = Duration::from_millis(3500);
/// How long a worker then continues. Often the node's tasks end at the same moment. The worker uses this
/// time to report their ends to a manager.
const EXIT_DELAY: Duration = Duration::from_millis(200);
/// How long the worker of an ending node waits until a manager knows the last line of the audit.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the worker may then take to finish the requests that it is answering. Before Linux 6.9, the
/// kernel cannot send them to the next worker.
const LAST_ANSWERS_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits for SIGTERM or SIGINT, and ends this process a short time later. During this time, running
/// requests are answered, and the ends of tasks can still be reported. SIGINT means that the whole node
/// ends.
pub(super) async fn end_on_signal(
    servers: Servers,
    volumes: Option<Arc<Volumes>>,
    tasks: Arc<TaskControl>,
    data_dir: PathBuf,
    ends: FinalWork,
) {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut replaced), Ok(mut ended)) => {
            let node_ends = tokio::select! {
                _ = replaced.recv() => false,
                _ = ended.recv() => true,
            };
            if tokio::time::timeout(LAST_REQUESTS_TIMEOUT, servers.finish()).await.is_err() {
                tracing::warn!("a request was not answered in time");
            }
            if let (true, Some(volumes)) = (node_ends, volumes) {
                volumes.withdraw_unused().await;
            }
            if node_ends {
                let agent = tasks.agent();
                let told = async {
                    if let Some(last) = ends.audit.report().await {
                        agent.audit_known(last).await;
                    }
                };
                let _late = tokio::time::timeout(LAST_REPORT_TIMEOUT, told).await;
            }
            tokio::time::sleep(EXIT_DELAY).await;
            let _no_change = tasks.updater().published_view().pause();
            if node_ends && let Err(error) = leave_old_list(&data_dir, &tasks.updater().tasks()) {
                tracing::warn!(%error, "running tasks lose their files if an older keyhole starts next");
            }
            ends.meter.finish(LAST_ANSWERS_TIMEOUT);
            if node_ends && let Err(error) = ends.readers.leave(&data_dir, ends.node.as_str()) {
                tracing::warn!(%error, "after the next start, it is not known what running tasks have read");
            }
            ends.audit.reads().save();
            ends.trials.save(&data_dir);
            ends.trials.exits.save(&data_dir);
            ends.readers.save_service_reads();
            ends.give_back();
            std::process::exit(0);
        }
        (Err(error), _) | (_, Err(error)) => {
            tracing::warn!(%error, "cannot wait for signals: they will end this worker at once")
        }
    }
}

/// What has to be finished before this worker ends.
pub(super) struct FinalWork {
    pub(super) audit: Audit,
    pub(super) readers: ReaderBook,
    pub(super) trials: Arc<Trials>,
    pub(super) node: NodeId,
    pub(super) meter: Arc<RequestMeter>,
    pub(super) waiting: Arc<WaitingRequests>,
    /// Only on kernels that do not send unanswered requests to the next worker.
    pub(super) mounter: Option<Arc<Mounter>>,
}

impl FinalWork {
    /// Gives the requests that wait for files back to the kernel, if it would lose them with this worker.
    fn give_back(self) {
        let Some(mounter) = self.mounter.filter(|_| self.waiting.count() > 0) else { return };
        // Each idle thread still takes one request, which must not be one of those. So give it another.
        // When no thread is left, nobody answers, and this worker ends.
        std::thread::spawn(move || while mounter.knock().is_ok() {});
        let end = Instant::now() + LAST_ANSWERS_TIMEOUT;
        while self.meter.stopped() < service_threads() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.waiting.give_back();
    }
}
