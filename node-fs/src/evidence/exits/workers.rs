//! Watches workers for a moment after they read, because a main process can outlive all of them.
//!
//! Invariant: only a sample of the workers is watched, so a task cannot use up the node's descriptors.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::TaskId;
use keyhole_proto::v1;
use keyhole_view::readers::{Process, ProcessId, WorkerOutcome, WorkerRead};
use tokio::time::timeout;

use super::{ExitLog, Receipt};
use crate::kernel::clock::now;
use crate::kernel::exhaustion::leaves_spare_descriptors;
use crate::kernel::process_handle::{ProcessHandle, started_at};

const WATCH_PERIOD: Duration = Duration::from_secs(10);
/// The workers of a crash loop are young. An old one may read all day.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_WORKERS: usize = 256;
const MAX_WORKERS_PER_REPLICA: usize = 8;
const MAX_REPORTED_PROGRAMS: usize = 8;
/// With these signals, a parent stops a worker, or a pipeline ends.
const ORDERLY_SIGNALS: [i32; 6] =
    [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGKILL, libc::SIGPIPE, libc::SIGTERM];

impl ExitLog {
    /// Call this while the reader waits for its reply.
    pub fn watch_worker(self: &Arc<Self>, task: TaskId, reader: &Process) {
        let Some(&main) = reader.ancestors.last() else { return };
        let at = now();
        if at.since(started_at(reader.id)) > MAX_AGE {
            return;
        }
        let assignment = self.updater.assignment();
        let Some(assigned) = assignment.find(task) else { return };
        let mut table = self.table.lock();
        let siblings = table.workers.values().filter(|other| **other == main).count();
        if table.workers.len() >= MAX_WORKERS
            || siblings >= MAX_WORKERS_PER_REPLICA
            || table.workers.insert(reader.id, main).is_some()
        {
            return;
        }
        let Receipt { revision, .. } = table.receipts.get(&task).copied().unwrap_or_default();
        drop(table);

        let service = assigned.service.to_string();
        let read = WorkerRead { service, program: reader.program.clone(), main, revision, at };
        let id = reader.id;
        let worker =
            ProcessHandle::open(id).filter(|worker| leaves_spare_descriptors(&worker.pidfd));
        let exits = self.clone();
        self.runtime.spawn(async move {
            let outcome = wait_for_outcome(worker).await;
            let mut table = exits.table.lock();
            table.workers.remove(&id);
            if outcome.is_some_and(|outcome| table.worker_failures.record(read, outcome, now())) {
                exits.note_change();
            }
        });
    }

    /// The programs that have been failing below these main processes since `receipt`.
    pub fn worker_failures(
        &self,
        mains: &[ProcessId],
        receipt: Receipt,
    ) -> Vec<v1::WorkerFailures> {
        let table = self.table.lock();
        mains
            .iter()
            .flat_map(|main| table.worker_failures.streaks(*main, receipt.revision))
            .take(MAX_REPORTED_PROGRAMS)
            .map(|(program, streak)| v1::WorkerFailures {
                program: program.to_owned(),
                count: streak.count,
                first_at: streak.first_at.0,
                last_at: streak.last_at.0,
                status: streak.status,
            })
            .collect()
    }

    /// The field `failing_since` of a service's report.
    pub fn failing_since(&self, service: &str) -> BTreeMap<String, u64> {
        let table = self.table.lock();
        let programs = table.worker_failures.failing_since(service);
        programs.map(|(program, since)| (program.to_owned(), since.0)).collect()
    }
}

/// `None` if the worker was stopped, or the kernel does not report its status.
async fn wait_for_outcome(worker: Option<ProcessHandle>) -> Option<WorkerOutcome> {
    let worker = worker?;
    if timeout(WATCH_PERIOD, worker.exited()).await.is_err() {
        return Some(WorkerOutcome::Survived);
    }
    let status = worker.exit_status()?;
    match ExitStatus::from_raw(status).signal() {
        Some(signal) if ORDERLY_SIGNALS.contains(&signal) => None,
        _ if status == 0 => Some(WorkerOutcome::Succeeded),
        _ => Some(WorkerOutcome::Failed(status)),
    }
}
