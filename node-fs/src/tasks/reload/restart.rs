//! `--on-rotate restart` below cluster level 3. From that level on, the leader orders restarts; see `serve::health`.
//!
//! Invariants: a program is ended only if systemd or a container engine can start it again. Of the tasks of one
//! service on this node, the next one is ended only after the successor of the last one has read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{AssignedTask, OnRotate, TaskId};
use rustix::process::{Signal, pidfd_send_signal};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use super::Reloader;
use super::program::{self, RestartWay};
use crate::kernel::clock::now;
use crate::kernel::held_process::HeldProcess;
use crate::memory::registry::Task;
use crate::memory::reload_history::LastReload;

/// How long it may take until the successor has read. After that, the other tasks are left alone.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a container may take to end, as with `docker stop`.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the status says that no successor has come.
const REPORT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

impl Reloader {
    /// Restarts the main processes of a task, and waits for their successor.
    pub(super) async fn restart(
        self: &Arc<Self>,
        task: &Arc<Task>,
        assigned: &AssignedTask,
        found: Vec<HeldProcess>,
    ) {
        let service = &assigned.service;
        let way = self.in_background(task, program::restart_way).await.flatten();
        let Some(way) = way.filter(|_| !found.is_empty()) else {
            let why = "nothing would start it again, because it is neither a unit nor a container";
            return self.told.note_left(assigned, (!found.is_empty()).then_some(why));
        };
        let news = self.told.pending(assigned);
        let others: BTreeSet<TaskId> =
            self.updater.tasks().values().map(|it| it.id).filter(|id| *id != task.id).collect();
        let mut readers = self.reads.readers_of(news.iter().map(|value| value.secret).collect());
        let watched = found.iter().filter_map(|process| HeldProcess::hold(process.id)).collect();
        self.trials.begin_at_signal(task.id, &news, watched, true);
        self.told.note(assigned, LastReload { how: OnRotate::Restart, at: now() });
        tracing::info!(task = %task.id, %service, "restarting a program for a new version");
        let pass_on_trial = || {
            self.agent.set_restarting(&task.service, assigned.is_canary.then(|| Task::clone(task)));
        };
        let restarted = async {
            let has_home = task.kind.home().is_some();
            has_home.then(pass_on_trial);
            self.end(task, way, &found).await?;
            // Nothing tells which container has asked for a volume. So only one that starts after this end counts.
            (!has_home).then(pass_on_trial);
            self.successor(assigned, &others, &mut readers).await;
            Ok(())
        };
        let restarted = timeout(SUCCESSOR_TIMEOUT, restarted).await;
        self.agent.set_restarting(&task.service, None);
        let why = match restarted {
            Ok(Ok(())) => return self.told.set_stopped(service, None),
            Ok(Err(why)) => why,
            Err(_) => "60 s after a restart, no successor had read the new version".to_owned(),
        };
        tracing::error!(task = %task.id, %service, why, "the other tasks of this service are not restarted");
        let left = self.due.lock().get_mut(service).map(std::mem::take).unwrap_or_default();
        for other in left.into_iter().filter_map(|id| self.assigned(id)) {
            self.told.note_left(&other, Some("the restart of another one has failed"));
        }
        self.told.set_stopped(service, Some(why));
        let reloader = self.clone();
        let assigned = assigned.clone();
        tokio::spawn(async move {
            let _never =
                timeout(REPORT_TIMEOUT, reloader.successor(&assigned, &others, &mut readers)).await;
            reloader.told.set_stopped(&assigned.service, None);
        });
    }

    /// Returns when these processes have ended.
    async fn end(
        &self,
        task: &Arc<Task>,
        way: RestartWay,
        found: &[HeldProcess],
    ) -> Result<(), String> {
        let send = |signal| {
            for process in found {
                let _ended_by_itself = pidfd_send_signal(&process.pidfd, signal);
            }
        };
        let ended = async || {
            for process in found {
                process.exited().await?;
            }
            std::io::Result::Ok(())
        };
        match way {
            RestartWay::Unit(unit) => {
                let asked = self
                    .in_background(task, move |_, _| program::ask_systemd("try-restart", unit))
                    .await;
                asked.transpose().map_err(|error| error.to_string())?;
            }
            RestartWay::Container => {
                send(Signal::TERM);
                // The first process of a container ignores a signal for which it has no handler.
                if timeout(STOP_TIMEOUT, ended()).await.is_err() {
                    send(Signal::KILL);
                }
            }
        }
        ended().await.map_err(|error| format!("cannot wait for the program's end: {error}"))
    }

    /// Returns when the restarted task, or a new one of its service, has read and has a running program.
    async fn successor(
        &self,
        restarted: &AssignedTask,
        others: &BTreeSet<TaskId>,
        readers: &mut UnboundedReceiver<TaskId>,
    ) {
        while let Some(reader) = readers.recv().await {
            let is_same_service = |task: &Arc<Task>| {
                task.service == restarted.service.as_str()
                    || self.assigned(task.id).is_some_and(|it| it.service == restarted.service)
            };
            let task = self.updater.tasks().get(&reader).cloned();
            if let Some(task) =
                task.filter(|task| !others.contains(&task.id) && is_same_service(task))
                && !self.find(&task).await.is_empty()
            {
                return;
            }
        }
    }
}
