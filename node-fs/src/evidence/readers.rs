//! Tracks who reads which version of a secret, and reports that to the managers.
//!
//! Invariant: the table is never locked while processes are searched. A process that opens a file
//! would wait for the lock.

mod dead_mounts;
mod open_files;
mod openers;
mod report;
mod rereads;
mod version_use;
mod workload_names;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use keyhole_domain::{SecretId, TaskId};
use keyhole_view::ShownFile;
use keyhole_view::readers::{
    HeldValue, Process, ProcessCensus, Read, ReadSource, ReadersChange, RecentOpens,
};
use parking_lot::Mutex;

pub use self::version_use::VersionUse;
pub use self::workload_names::WorkloadNames;
use crate::evidence::exits::ExitLog;
use crate::evidence::members::{MemberSearch, TaskMembers};
use crate::evidence::reader_journal::JournaledReaders;
use crate::evidence::reload_history::ReloadHistory;
use crate::evidence::service_reads::{ServiceRead, ServiceReads};
use crate::kernel::clock::now;
use crate::kernel::processes::{moment, tick};
use crate::memory::registry::{LiveTasks, Task};
use crate::serve::view_updater::UpdaterHandle;

/// How often exited processes and ended tasks are pruned.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
const TICK_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// The readers of all secrets on this node. Clones share one table.
#[derive(Debug, Clone)]
pub struct ReaderTracker {
    readers: Arc<Mutex<JournaledReaders>>,
    /// The clock tick of the newest read that has changed the table.
    last_read_tick: Arc<AtomicU64>,
    recorded_reads: Arc<AtomicU64>,
    opens: Arc<Mutex<RecentOpens>>,
    reload_history: Arc<ReloadHistory>,
    exits: Arc<ExitLog>,
    service_reads: Arc<ServiceReads>,
    workload_names: Arc<WorkloadNames>,
    mount: PathBuf,
    /// The tasks that may still have files of an earlier mount.
    older_than_mount: Arc<Mutex<BTreeSet<TaskId>>>,
}

impl ReaderTracker {
    /// `reload_history` has the versions that programs were notified of, and `exits`
    /// whether they survived.
    pub fn new(
        readers: JournaledReaders,
        reload_history: Arc<ReloadHistory>,
        exits: Arc<ExitLog>,
        service_reads: Arc<ServiceReads>,
        workload_names: WorkloadNames,
        mount: PathBuf,
        older_than_mount: BTreeSet<TaskId>,
    ) -> Self {
        let older_than_mount = Arc::new(Mutex::new(older_than_mount));
        Self {
            readers: Arc::new(Mutex::new(readers)),
            last_read_tick: Arc::default(),
            recorded_reads: Arc::default(),
            opens: Arc::default(),
            reload_history,
            exits,
            service_reads,
            workload_names: Arc::new(workload_names),
            mount,
            older_than_mount,
        }
    }

    /// Records an open, while its process still waits for the reply. `container` is the process's
    /// cgroup, if the file is in a volume.
    pub fn record_open(
        &self,
        file: &ShownFile,
        uid: u32,
        process: Option<&Process>,
        container: Option<&str>,
        updater: &UpdaterHandle,
    ) {
        let ShownFile { task, shown, .. } = *file;
        let read =
            Read { task, secret: file.value.secret, value: file.held_value(), shown, at: now() };
        let unknown = Process::UNKNOWN;
        let process = process.unwrap_or(&unknown);
        self.opens.lock().record(&read, &file.target, uid, &process.program, container);
        let mut readers = self.readers.lock();
        if readers.unjournaled().try_record_repeat(file.grant, &read, process) {
            return;
        }
        if readers.table().is_first_read(&read) {
            self.exits.record_first_read(file, process, container);
            if let Some(task) = updater.tasks().get(&task) {
                let last = ServiceRead {
                    incarnation: file.incarnation,
                    version: file.value.version,
                    at: read.at,
                };
                self.service_reads.record(read.secret, service_of(task), last);
            }
        } else if readers.table().last_reads_by_grant(task, read.secret).any(|(grant, last)| {
            grant.is_none_or(|grant| grant == file.grant) && last.value != read.value
        }) && self.exits.has_older_receipt(task)
        {
            // After a rollback, a file may come back with its original timestamp.
            self.exits.record_receipt(task);
        }
        let view = updater.published_view().view();
        let grants = view.files_of_secret(task, read.secret).map(|other| other.grant);
        let other_grants = grants.filter(|grant| *grant != file.grant).collect();
        let source = ReadSource { grant: Some(file.grant), other_grants };
        let moment = moment();
        readers.apply(&ReadersChange::Read(source, read, process.clone(), moment));
        self.last_read_tick.store(moment.tick, Ordering::Release);
        self.recorded_reads.fetch_add(1, Ordering::Release);
        drop(readers);
        self.exits.watch_worker(task, process);
    }

    /// How many reads have changed the table. A process that reads a version again does not.
    pub fn recorded_reads(&self) -> u64 {
        self.recorded_reads.load(Ordering::Acquire)
    }

    /// Rebuilds a lost record of service reads from what the running tasks have read.
    pub fn rebuild_service_reads(&self, tasks: &LiveTasks) {
        if self.service_reads.lost_at().is_none() {
            return;
        }
        let readers = self.readers.lock();
        let mut reads = Vec::new();
        for task in tasks.values() {
            for (secret, last) in readers.table().last_reads(task.id) {
                let HeldValue::Version { incarnation, version } = last.value else { continue };
                let service = service_of(task);
                if self.service_reads.last_reads(secret).iter().all(|(known, _)| *known != service)
                {
                    reads.push((
                        secret,
                        service,
                        ServiceRead { incarnation, version, at: last.at },
                    ));
                }
            }
        }
        reads.sort_by_key(|(.., read)| read.at);
        for (secret, service, read) in reads {
            self.service_reads.record(secret, service, read);
        }
    }

    /// Forgets exited processes and ended tasks.
    pub async fn prune_periodically(self, updater: UpdaterHandle) {
        loop {
            tokio::time::sleep(PRUNE_INTERVAL).await;
            let tracker = self.clone();
            let updater = updater.clone();
            let _panicked = tokio::task::spawn_blocking(move || tracker.prune(&updater)).await;
        }
    }

    /// Saves what has to outlive this worker and a reboot.
    pub fn save_service_reads(&self) {
        self.service_reads.save();
    }

    /// Saves the table for the next start of the node.
    pub fn persist(&self, data_dir: &Path, node: &str) -> io::Result<()> {
        self.readers.lock().persist(data_dir, node)
    }

    fn prune(&self, updater: &UpdaterHandle) {
        // In this order, because a task that begins meanwhile must not count as ended.
        let tracked_tasks = self.readers.lock().table().tasks();
        let live = updater.tasks();
        let mut search = MemberSearch::default();
        for id in tracked_tasks {
            match live.get(&id) {
                Some(task) => {
                    self.take_census(task, None, &mut search);
                }
                None => {
                    self.readers.lock().apply(&ReadersChange::Ended(id));
                    self.opens.lock().forget(id);
                }
            }
        }
        self.readers.lock().compact();
    }

    /// Blocks for at most one tick. A census in the tick of a read cannot tell which came first, so
    /// it would assume that the reader still has its previous version.
    fn wait_for_tick_after_last_read(&self) {
        let last_read = self.last_read_tick.load(Ordering::Acquire);
        while tick() == last_read {
            std::thread::sleep(TICK_CHECK_INTERVAL);
        }
    }

    /// Finds the processes of a task, and records them in the table.
    fn take_census(
        &self,
        task: &Task,
        secret: Option<SecretId>,
        search: &mut MemberSearch,
    ) -> (TaskMembers, ProcessCensus) {
        let mut members = search.members(task);
        let tracked_processes = self.readers.lock().table().processes(task.id, secret);
        members.add_living(tracked_processes);
        let census = members.census();
        if members.is_complete {
            self.readers.lock().apply(&ReadersChange::CensusTaken(task.id, secret, census.clone()));
        }
        (members, census)
    }
}

/// The id of a task's service, or its name while the id is unknown.
fn service_of(task: &Task) -> String {
    task.service_id.map_or_else(|| task.service.clone(), |id| id.to_string())
}
