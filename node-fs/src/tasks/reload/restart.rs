//! `--on-rotate restart` below cluster level 3. From that level on, the leader orders restarts; see
//! `evidence::health`.
//!
//! Invariants: a program is stopped only if systemd or a container engine can restart it. Within a
//! service on this node, the next task is stopped only after the previous one's successor has read
//! the new version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{AssignedTask, OnRotate, ServiceName, TaskId};
use rustix::process::{Signal, pidfd_send_signal};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use super::Reloader;
use super::program::{self, RestartMethod};
use crate::evidence::reload_history::LastReload;
use crate::kernel::clock::now;
use crate::kernel::process_handle::ProcessHandle;
use crate::memory::registry::Task;

/// How long the successor may take to read the new version. After that, the other tasks are not
/// restarted.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a container may take to exit, as with `docker stop`.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the status reports a missing successor.
const REPORT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

impl Reloader {
    /// Restarts the main processes of a task, and waits for their successor.
    pub(super) async fn restart(
        self: &Arc<Self>,
        task: &Arc<Task>,
        assigned: &AssignedTask,
        processes: Vec<ProcessHandle>,
    ) {
        let service = &assigned.service;
        let method = self.run_blocking(task, program::restart_method).await.flatten();
        if processes.is_empty() {
            return self.history.record_skipped(assigned, None);
        }
        let Some(method) = method else {
            let reason =
                "nothing would start it again, because it is neither a unit nor a container";
            return self.history.record_skipped(assigned, Some(reason));
        };

        let versions = self.history.pending(assigned);
        let others: BTreeSet<TaskId> = self
            .updater
            .tasks()
            .values()
            .map(|other| other.id)
            .filter(|id| *id != task.id)
            .collect();
        let mut readers = self.reads.subscribe(versions.iter().map(|value| value.secret).collect());
        let watched =
            processes.iter().filter_map(|process| ProcessHandle::open(process.id)).collect();
        let is_restart = true;
        self.crash_watcher.start_on_signal(task.id, &versions, watched, is_restart);
        self.history.record(assigned, LastReload { how: OnRotate::Restart, at: now() });

        tracing::info!(task = %task.id, %service, "restarting a program for a new version");
        let transfer_canary = || {
            self.agent.set_restarting(&task.service, assigned.is_canary.then(|| Task::clone(task)));
        };
        let restarted = async {
            let has_cgroup = task.kind.workload_cgroup().is_some();
            if has_cgroup {
                transfer_canary();
            }
            self.stop(task, method, &processes).await?;
            // A volume request does not identify its container, so only a container that starts
            // after this exit counts as the successor.
            if !has_cgroup {
                transfer_canary();
            }
            self.wait_for_successor(assigned, &others, &mut readers).await;
            Ok(())
        };
        let restarted = timeout(SUCCESSOR_TIMEOUT, restarted).await;
        self.agent.set_restarting(&task.service, None);

        let reason = match restarted {
            Ok(Ok(())) => return self.history.set_stopped(service, None),
            Ok(Err(reason)) => reason,
            Err(_) => "no new process read the new version within 60 s of a restart".to_owned(),
        };
        tracing::error!(
            task = %task.id, %service, why = reason,
            "rolling restart stopped: the other tasks of this service are not restarted"
        );
        self.skip_remaining(service, reason);

        // Clear the reported failure once a successor reads after all, or the report expires.
        let reloader = self.clone();
        let assigned = assigned.clone();
        tokio::spawn(async move {
            let _timed_out = timeout(
                REPORT_TIMEOUT,
                reloader.wait_for_successor(&assigned, &others, &mut readers),
            )
            .await;
            reloader.history.set_stopped(&assigned.service, None);
        });
    }

    fn skip_remaining(&self, service: &ServiceName, reason: String) {
        let remaining = self.queues.lock().get_mut(service).map(std::mem::take).unwrap_or_default();
        for other in remaining.into_iter().filter_map(|id| self.assigned(id)) {
            self.history
                .record_skipped(&other, Some("another task of the service failed to restart"));
        }
        self.history.set_stopped(service, Some(reason));
    }

    /// Stops these processes, and waits until they have exited.
    async fn stop(
        &self,
        task: &Arc<Task>,
        method: RestartMethod,
        processes: &[ProcessHandle],
    ) -> Result<(), String> {
        let send = |signal| {
            for process in processes {
                let _already_exited = pidfd_send_signal(&process.pidfd, signal);
            }
        };
        let all_exited = async || {
            for process in processes {
                process.exited().await?;
            }
            std::io::Result::Ok(())
        };
        match method {
            RestartMethod::Unit(unit) => {
                self.run_blocking(task, move |_, _| program::enqueue_unit_job("try-restart", unit))
                    .await
                    .transpose()
                    .map_err(|error| error.to_string())?;
            }
            RestartMethod::Container => {
                send(Signal::TERM);
                // The first process of a container ignores a signal for which it has no handler.
                if timeout(STOP_TIMEOUT, all_exited()).await.is_err() {
                    send(Signal::KILL);
                }
            }
        }
        all_exited().await.map_err(|error| format!("cannot wait for the program to exit: {error}"))
    }

    /// Waits until the restarted task, or a new one of its service, has read the secret and has a
    /// running program.
    async fn wait_for_successor(
        &self,
        restarted: &AssignedTask,
        others: &BTreeSet<TaskId>,
        readers: &mut UnboundedReceiver<TaskId>,
    ) {
        while let Some(reader) = readers.recv().await {
            let task = self.updater.tasks().get(&reader).cloned();
            if let Some(task) = task
                && !others.contains(&task.id)
                && (task.service == restarted.service.as_str()
                    || self
                        .assigned(task.id)
                        .is_some_and(|other| other.service == restarted.service))
                && !self.main_processes(&task).await.is_empty()
            {
                return;
            }
        }
    }
}
