//! Holds the node's [`Windows`], and saves them for the next worker.
//!
//! The file is in the runtime directory, because its times mean nothing after a reboot. It also says
//! when the node last ran. Invariant: the threads that answer the kernel never wait for the file.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{Assignment, TaskId};
use keyhole_proto::v1;
use keyhole_view::window::{Access, LateOpen, LateOpenLog, Windows};
use keyhole_view::{Ino, View};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::kernel::processes::{since_boot, tick};
use crate::memory::state_file::{StateContent, StateFile, Stored};

const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The node may have served for this long after its last save. Counting that time as an outage
/// could reopen a window.
const SAVE_MARGIN: Duration = Duration::from_secs(2);
const MAX_REPORTED: usize = 100;

#[derive(Debug, Serialize, Deserialize)]
struct SavedWindows {
    boot: String,
    at: Duration,
    windows: Windows,
    late_opens: LateOpenLog,
}

impl StateContent for SavedWindows {
    const NAME: &str = "windows.state";
    const FORMAT: u32 = 1;

    fn from_release_0_3(_: &[u8]) -> Option<Self> {
        None
    }
}

#[derive(Debug)]
struct Storage {
    file: StateFile<SavedWindows>,
    boot: String,
    may_exist: bool,
}

#[derive(Debug, Default)]
pub struct WindowTable {
    windows: RwLock<Windows>,
    late_opens: Mutex<LateOpenLog>,
    storage: Mutex<Option<Storage>>,
}

fn now() -> Duration {
    since_boot(tick())
}

impl WindowTable {
    /// Continues from the file in `dir`. Call this before the first view is published.
    pub(crate) fn resume(&self, dir: &Path, boot: String) {
        let file = StateFile::<SavedWindows>::new(dir);
        if let Stored::Loaded(Some(mut saved)) = file.load()
            && saved.boot == boot
        {
            saved.windows.suspend(now().min(saved.at.saturating_add(SAVE_MARGIN)));
            *self.windows.write() = saved.windows;
            *self.late_opens.lock() = saved.late_opens;
        }
        *self.storage.lock() = Some(Storage { file, boot, may_exist: true });
    }

    pub(crate) fn register(&self, task: TaskId) {
        self.windows.write().register(task);
    }

    pub(crate) fn has_window(&self, task: TaskId) -> bool {
        self.windows.read().has_window(task)
    }

    pub(crate) fn open(&self, task: TaskId) {
        if self.has_window(task) {
            self.windows.write().open(task, now());
            self.save();
        }
    }

    /// For an event that the next worker can ask about again, so it is not saved at once.
    pub(super) fn open_since(&self, task: TaskId, at: Duration) {
        self.windows.write().open(task, at);
    }

    /// See [`Windows::prepare`].
    pub(super) fn prepare(
        &self,
        changed: &BTreeSet<TaskId>,
        shown: Option<&Assignment>,
        next: &Assignment,
    ) {
        let now = now();
        for task in changed {
            self.windows.write().prepare(*task, shown, next, now);
        }
        if changed.iter().any(|task| self.has_window(*task)) {
            self.save();
        }
    }

    /// See [`Windows::commit`].
    pub(super) fn commit(
        &self,
        changed: &BTreeSet<TaskId>,
        shown: &Assignment,
        live: &BTreeSet<TaskId>,
    ) {
        let mut windows = self.windows.write();
        for task in changed {
            windows.commit(*task, shown);
        }
        windows.retain(live);
    }

    pub(super) fn access(&self, view: &View, ino: Ino) -> Access {
        let windows = self.windows.read();
        if windows.has_none() {
            return Access::WholeTask;
        }
        view.file(ino)
            .map_or(Access::WholeTask, |(file, _)| windows.access(file.task, &file.target, now()))
    }

    /// See [`LateOpenLog::record`].
    pub(crate) fn record_late_open(&self, open: LateOpen) -> bool {
        self.late_opens.lock().record(open)
    }

    pub(crate) fn late_opens(&self) -> Vec<v1::LateOpens> {
        let log = self.late_opens.lock();
        let reports = log.iter().take(MAX_REPORTED).map(|(last, count)| {
            let LateOpen { service, target, program, pid, at } = last.clone();
            let age_seconds = Some(now().saturating_sub(at).as_secs());
            v1::LateOpens { service, target, count, program, pid, age_seconds }
        });
        reports.collect()
    }

    pub(crate) fn last_late_open_age(&self, service: &str) -> Option<Duration> {
        let log = self.late_opens.lock();
        let opens = log.iter().filter(|(last, _)| last.service == service);
        opens.map(|(last, _)| now().saturating_sub(last.at)).min()
    }

    pub(crate) async fn save_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            self.late_opens.lock().expire(now());
            self.save();
        }
    }

    fn save(&self) {
        let Some(storage) = &mut *self.storage.lock() else { return };
        let windows = self.windows.read().clone();
        let late_opens = self.late_opens.lock().clone();
        if !windows.is_empty() || late_opens.iter().next().is_some() {
            let saved = SavedWindows { boot: storage.boot.clone(), at: now(), windows, late_opens };
            let Err(error) = storage.file.save(&saved) else {
                storage.may_exist = true;
                return;
            };
            if storage.may_exist {
                tracing::warn!(%error, "cannot save the windows; a restart of the node would close them");
            }
        }
        // The next worker would take the age of an outdated file for an outage.
        storage.may_exist = storage.may_exist && storage.file.remove().is_err();
    }
}
