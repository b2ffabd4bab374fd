//! Connects each open to the audit log, the table of readers, and the wait after a reload.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use keyhole_domain::TaskId;
use keyhole_view::Denial;
use keyhole_view::window::LateOpen;

use crate::config::NodeConfig;
use crate::evidence::audit::{Audit, OpenAttempt};
use crate::evidence::exits::ExitLog;
use crate::evidence::health::HealthSources;
use crate::evidence::notifier::Notifier;
use crate::evidence::reader_journal::JournaledReaders;
use crate::evidence::readers::{ReaderTracker, WorkloadNames};
use crate::evidence::reload_history::ReloadHistory;
use crate::evidence::service_reads::ServiceReads;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::processes::{since_boot, tick};
use crate::serve::caller::CallerResolver;
use crate::serve::open::{OnOpen, OpenedFile};
use crate::serve::view_updater::UpdaterHandle;

/// The components that track who has read what.
pub(super) struct ReadTracking {
    pub(super) readers: ReaderTracker,
    pub(super) exits: Arc<ExitLog>,
    pub(super) notifier: Arc<Notifier>,
    updater: UpdaterHandle,
}

impl ReadTracking {
    pub(super) fn start(
        journal: JournaledReaders,
        older_than_mount: BTreeSet<TaskId>,
        config: &NodeConfig,
        root: &Arc<CgroupRoot>,
        updater: &UpdaterHandle,
        runtime: &tokio::runtime::Handle,
    ) -> Self {
        let history = Arc::new(ReloadHistory::open(&config.data_dir));
        let exits = ExitLog::new(root.clone(), updater.clone(), runtime.clone());
        exits.resume(&config.data_dir);
        runtime.spawn(exits.clone().save_on_change(config.data_dir.as_path().into()));
        let service_reads = Arc::new(ServiceReads::open(&config.data_dir));
        runtime.spawn(service_reads.clone().save_on_change());
        let readers = ReaderTracker::new(
            journal,
            history.clone(),
            exits.clone(),
            service_reads,
            WorkloadNames::new(root.clone(), config.volume_plugin.clone()),
            config.mount.clone(),
            older_than_mount,
        );
        readers.rebuild_service_reads(&updater.tasks());
        runtime.spawn(readers.clone().prune_periodically(updater.clone()));
        let windows = updater.published_view().windows().clone();
        runtime.spawn(windows.clone().save_periodically());
        let notifier = Arc::new(Notifier::new(root.clone(), history, exits.clone(), windows));
        Self { readers, exits, notifier, updater: updater.clone() }
    }

    pub(super) fn health_sources(
        &self,
        cgroups: Arc<CgroupRoot>,
        config: &NodeConfig,
    ) -> HealthSources {
        HealthSources {
            cgroups,
            updater: self.updater.clone(),
            readers: self.readers.clone(),
            exits: self.exits.clone(),
            notifier: self.notifier.clone(),
            plugin: config.volume_plugin.clone(),
        }
    }

    /// The callback for each open. It runs on the threads that answer the kernel, so it only
    /// records the open in memory and queues it for the audit log.
    pub(super) fn on_open(&self, audit: Audit, callers: Arc<CallerResolver>) -> OnOpen {
        let updater = self.updater.clone();
        let readers = self.readers.clone();
        Box::new(move |opened| {
            let file = opened.file;
            let process = callers.process_of(opened.tid);
            if opened.refused.is_none() {
                readers.record_open(
                    file,
                    opened.uid,
                    process.as_deref(),
                    opened.container,
                    &updater,
                );
            }
            if opened.refused == Some(Denial::WindowClosed) {
                let is_audited = updater.published_view().windows().record_late_open(LateOpen {
                    service: service_of(&updater, file.task),
                    target: file.target.to_string(),
                    program: process
                        .as_ref()
                        .map(|process| process.program.clone())
                        .unwrap_or_default(),
                    pid: process.as_ref().map_or(opened.tid, |process| process.id.pid),
                    at: since_boot(tick()),
                });
                if !is_audited {
                    return;
                }
            }
            let task = updater.tasks().get(&file.task).cloned();
            audit.record(OpenAttempt {
                at: now(),
                task: file.task,
                service: service_of(&updater, file.task),
                secret: file.secret.to_string(),
                secret_id: file.value.secret,
                version: file.value.version.get(),
                target: file.target.to_string(),
                uid: opened.uid,
                login_uid: task.as_ref().and_then(|task| task.login_uid),
                pid: opened.tid,
                process,
                cgroup: cgroup_of(&updater, &opened),
                pod: task.and_then(|task| Some(task.pod()?.to_string())),
                refused: opened.refused.map(|denied| denied.to_string()),
            });
        })
    }
}

/// The cgroup of the container or unit that has opened a file.
fn cgroup_of(updater: &UpdaterHandle, opened: &OpenedFile<'_>) -> PathBuf {
    if let Some(container) = opened.container {
        return container.into();
    }
    let tasks = updater.tasks();
    tasks.get(&opened.file.task).map(|task| task.location().to_owned()).unwrap_or_default()
}

fn service_of(updater: &UpdaterHandle, task: TaskId) -> String {
    let tasks = updater.tasks();
    tasks.get(&task).map(|task| task.service.clone()).unwrap_or_default()
}
