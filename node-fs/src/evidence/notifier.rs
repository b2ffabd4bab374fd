//! Notifies programs that their files have new versions, as their service's `--on-rotate` asks.
//!
//! Invariants: a program is watched before it is notified, and gets no signal that is known to end it
//! for good. The node runs no user-supplied command: it sends a signal, or asks systemd.

mod assignments;
mod program;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keyhole_domain::{AssignedTask, OnRotate, SignalName};

use crate::evidence::exits::ExitLog;
use crate::evidence::reload_history::ReloadHistory;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::process_handle::ProcessHandle;
use crate::kernel::systemd::UnitState;
use crate::memory::registry::Task;
use crate::serve::windows::WindowTable;

/// Why a program is not notified.
#[derive(Debug, thiserror::Error)]
pub enum NotifyError {
    #[error("it is still starting")]
    Starting,
    #[error("it has no handler for SIG{0}, and systemd would not start it again")]
    NoHandler(SignalName),
    #[error("it is not a systemd unit, so there is nothing to reload")]
    NoUnit,
    #[error("its unit has no ExecReload=")]
    NoReload,
    #[error("cannot signal process {pid}: {source}")]
    Signal { pid: u32, source: std::io::Error },
    #[error("systemctl reload {unit}: {source}")]
    Systemctl { unit: String, source: std::io::Error },
}

#[derive(Debug)]
pub struct Notifier {
    pub history: Arc<ReloadHistory>,
    cgroups: Arc<CgroupRoot>,
    exits: Arc<ExitLog>,
    windows: Arc<WindowTable>,
    are_files_readable: AtomicBool,
}

impl Notifier {
    pub fn new(
        cgroups: Arc<CgroupRoot>,
        history: Arc<ReloadHistory>,
        exits: Arc<ExitLog>,
        windows: Arc<WindowTable>,
    ) -> Self {
        Self { history, cgroups, exits, windows, are_files_readable: AtomicBool::new(false) }
    }

    /// Whether these main processes can be notified now. `query` asks systemd about a unit.
    pub fn check(
        &self,
        task: &Task,
        how: OnRotate,
        processes: &[ProcessHandle],
        query: impl FnOnce(&str) -> Option<UnitState>,
    ) -> Result<(), NotifyError> {
        if !self.are_files_readable.load(Ordering::Acquire) {
            return Err(NotifyError::Starting);
        }
        let unit = program::unit_of(&self.cgroups, task);
        let OnRotate::Signal(signal) = how else {
            return match query(&unit.ok_or(NotifyError::NoUnit)?) {
                Some(unit) if unit.text("CanReload") == "no" => Err(NotifyError::NoReload),
                // systemd would merge the reload into the start.
                Some(unit) if unit.text("ActiveState") == "activating" => {
                    Err(NotifyError::Starting)
                }
                _ => Ok(()),
            };
        };
        if processes.iter().any(|process| program::is_starting(process, signal)) {
            return Err(NotifyError::Starting);
        }
        if let [main] = processes
            && program::would_be_killed(main, signal)
            && let Some(unit) = unit.and_then(|name| query(&name))
            && unit.number("MainPID") == u64::from(main.id.pid)
            && !unit.may_restart_after(signal.number())
        {
            return Err(NotifyError::NoHandler(signal));
        }
        Ok(())
    }

    /// Sends the signal, or asks systemd for the reload. The caller records that in the history.
    pub fn notify(
        &self,
        task: &Task,
        assigned: &AssignedTask,
        how: OnRotate,
        processes: &[ProcessHandle],
    ) -> Result<(), NotifyError> {
        self.exits.record_receipt(task.id);
        self.exits.record_versions(task.id, self.history.pending(assigned).into_iter().collect());
        for process in processes {
            self.exits.watch(self.exits.describe(task, process, None), process);
        }
        self.windows.open(task.id);
        let whom = match how {
            OnRotate::Signal(signal) => program::signal(&self.cgroups, task, processes, signal)?,
            OnRotate::Reload => program::reload_unit(&self.cgroups, task)?,
            OnRotate::Restart => return Ok(()),
        };
        tracing::info!(
            task = %task.id, service = task.service, %how, whom,
            "notified a program of a new version"
        );
        Ok(())
    }
}
