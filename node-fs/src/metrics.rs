//! A node's metrics and health checks. The worker serves them, so they are briefly unavailable when
//! it is replaced, and the counters reset.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use keyhole_wire::metrics::{DaemonReport, MetricsPage};
use keyhole_wire::tls::LiveTls;

use crate::cluster::agent::AgentStatus;
use crate::evidence::audit::OpenCounts;
use crate::serve::view_updater::task_outcome;
use crate::serve::waiting::WaitingRequests;
use crate::tasks::control::TaskControl;

/// The report of a worker that serves the mount.
pub(crate) struct WorkerReport {
    pub(crate) tasks: Arc<TaskControl>,
    pub(crate) waiting: Arc<WaitingRequests>,
    pub(crate) opens: Arc<OpenCounts>,
    pub(crate) tls: LiveTls,
    pub(crate) worker_starts: u64,
    /// When this worker started.
    pub(crate) since: Instant,
}

impl DaemonReport for WorkerReport {
    fn collect_metrics(&self, page: &mut MetricsPage) {
        let AgentStatus { manager, disconnected_at, .. } = self.tasks.agent().status();
        let disconnected_seconds = match &manager {
            Some(_) => 0.0,
            None => disconnected_at.unwrap_or(self.since).elapsed().as_secs_f64(),
        };
        let help = "Whether a manager is connected";
        page.gauge("node_connected", help, manager.is_some().into());
        let help = "Seconds without a connection to a manager; 0 while connected";
        page.gauge("node_last_contact_seconds", help, disconnected_seconds);
        let help = "Tasks on this node. Pending tasks wait for their files, rejected ones get none";
        page.gauges("node_tasks", help, "state", self.count_tasks());
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let opens =
            [("allowed", read(&self.opens.allowed)), ("refused", read(&self.opens.refused))];
        page.counters("node_opens", "Attempts to open a secret file", "outcome", opens);
        let help = "Processes that are waiting for their task's secrets";
        page.gauge("node_waiting_readers", help, self.waiting.count() as f64);
        let help = "Starts of the worker process since the node started";
        page.counter("node_worker_starts", help, self.worker_starts);
        let help = "Opens of secret files that are missing from the audit log";
        page.counter("node_audit_dropped_lines", help, read(&self.opens.dropped));
        let expiry = self.tls.identity().map(|own| ("node", own.subject().not_after as f64));
        let help = "When certificates expire, in seconds since 1970";
        page.gauges("certificate_expiry_timestamp_seconds", help, "kind", expiry);
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        let AgentStatus { manager, last_error, .. } = self.tasks.agent().status();
        let ready = match manager {
            Some(_) => Ok(()),
            None => Err(format!(
                "no manager is connected: {}",
                last_error.as_deref().unwrap_or("still connecting")
            )),
        };
        std::future::ready(ready).boxed()
    }
}

impl WorkerReport {
    fn count_tasks(&self) -> [(&'static str, f64); 3] {
        let updater = self.tasks.updater();
        let view = updater.published_view().view();
        let [mut running, mut pending, mut rejected] = [0.0; 3];
        for task in updater.tasks().values() {
            match task_outcome(&view, task.id) {
                Some(Ok(())) => running += 1.0,
                Some(Err(_)) => rejected += 1.0,
                None => pending += 1.0,
            }
        }
        [("running", running), ("pending", pending), ("rejected", rejected)]
    }
}
