//! Connects each open to the audit log, the table of readers, and the wait after a reload.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use keyhole_domain::TaskId;

use crate::cluster::agent::AgentHandle;
use crate::config::NodeConfig;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::memory::reader_journal::JournaledReaders;
use crate::memory::reload_history::ReloadHistory;
use crate::memory::service_reads::ServiceReads;
use crate::serve::audit::{Audit, OpenAttempt};
use crate::serve::caller::CallerResolver;
use crate::serve::fuse::{OnOpen, OpenedFile};
use crate::serve::health::Sources;
use crate::serve::readers::{ReaderBook, Workloads};
use crate::serve::trials::Trials;
use crate::serve::view_updater::UpdaterHandle;
use crate::tasks::reload::{AwaitedReads, Reloader};

/// The parts that know who has read what.
pub(super) struct ReadTracking {
    pub(super) readers: ReaderBook,
    pub(super) trials: Arc<Trials>,
    told: Arc<ReloadHistory>,
    reads: Arc<AwaitedReads>,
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
        let told = Arc::new(ReloadHistory::open(&config.data_dir));
        let reads = Arc::new(AwaitedReads::default());
        let trials = Trials::new(root.clone(), updater.clone(), runtime.clone());
        trials.resume(&config.data_dir);
        trials.exits.resume(&config.data_dir);
        runtime.spawn(trials.exits.clone().keep_saved(config.data_dir.as_path().into()));
        runtime.spawn(trials.clone().keep_saved(config.data_dir.as_path().into()));
        let service_reads = Arc::new(ServiceReads::open(&config.data_dir));
        runtime.spawn(service_reads.clone().keep_saved());
        let readers = ReaderBook::new(
            journal,
            told.clone(),
            trials.clone(),
            service_reads,
            Workloads::new(root.clone(), config.volume_plugin.clone()),
            config.mount.clone(),
            older_than_mount,
        );
        readers.refill_service_reads(&updater.tasks());
        runtime.spawn(readers.clone().keep(updater.clone()));
        Self { readers, trials, told, reads, updater: updater.clone() }
    }

    pub(super) fn reloader(&self, root: Arc<CgroupRoot>, agent: AgentHandle) -> Arc<Reloader> {
        Reloader::new(
            root,
            self.updater.clone(),
            self.told.clone(),
            self.reads.clone(),
            self.trials.clone(),
            agent,
        )
    }

    pub(super) fn health_sources(&self, cgroups: Arc<CgroupRoot>, config: &NodeConfig) -> Sources {
        Sources {
            cgroups,
            updater: self.updater.clone(),
            readers: self.readers.clone(),
            trials: self.trials.clone(),
            plugin: config.volume_plugin.clone(),
        }
    }

    /// The callback for each open. It runs on the threads that answer the kernel, so it only records
    /// the open in memory and queues it for the audit log.
    pub(super) fn on_open(&self, audit: Audit, callers: Arc<CallerResolver>) -> OnOpen {
        let updater = self.updater.clone();
        let readers = self.readers.clone();
        let reads = self.reads.clone();
        Box::new(move |opened| {
            let file = opened.file;
            let process = callers.process_of(opened.tid);
            if opened.refused.is_none() {
                readers.note(file, process.as_deref(), opened.container, &updater);
                reads.opened(file.task, file.value);
            }
            audit.record(OpenAttempt {
                at: now(),
                task: file.task,
                service: service_of(&updater, file.task),
                secret: file.secret.to_string(),
                secret_id: file.value.secret,
                version: file.value.version.get(),
                target: file.target.to_string(),
                uid: opened.uid,
                pid: opened.tid,
                process,
                cgroup: cgroup_of(&updater, &opened),
                pod: updater.tasks().get(&file.task).and_then(|task| Some(task.pod()?.to_string())),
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
