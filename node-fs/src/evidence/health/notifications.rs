//! Reports which replicas wait for a signal or a reload, and carries out the leader's orders for them.
//!
//! Invariant: all state is in the reload history and in systemd, so the next worker neither repeats a
//! notification nor forgets that a reload has failed.

use keyhole_proto::v1;

use super::HealthSources;
use super::platforms::Platforms;
use super::replicas::Replica;
use crate::evidence::notifier::NotifyError;
use crate::evidence::reload_history::LastReload;
use crate::kernel::clock::now;

impl Replica {
    /// Finds out whether it waits for the leader's order. With `is_repair`, it does so even if it has
    /// been notified of these files before.
    pub(super) fn add_notification(
        &mut self,
        is_repair: bool,
        platforms: &mut Platforms,
        sources: &HealthSources,
    ) {
        let notifier = &sources.notifier;
        let Some(how) = self.assigned.on_rotate else { return };
        self.report.awaits_notification =
            is_repair || notifier.history.awaits(&self.assigned, self.run.process);
        if !self.report.awaits_notification {
            return;
        }
        match notifier.check(&self.task, how, &self.open_processes(), |name| platforms.unit(name)) {
            Ok(()) => self.due_notification = Some(how),
            Err(NotifyError::Starting) => {}
            Err(refusal) => self.report.refusal = Some(refusal.to_string()),
        }
    }

    /// Sends nothing if it has been notified, or cannot be now. The leader repeats its order.
    pub(super) fn notify(
        &self,
        request: &v1::HealthQuestion,
        replicas: &[Self],
        sources: &HealthSources,
    ) -> Result<(), NotifyError> {
        if !self.report.awaits_notification {
            sources.exits.record_order(self.task.id, request.change);
        }
        let Some(how) = self.due_notification else { return Ok(()) };
        // The order is not for files that have arrived since, such as half a key pair.
        let assigned = &self.assigned;
        if sources.updater.assignment().find(assigned.id) != Some(assigned) {
            return Ok(());
        }
        sources.exits.record_order(self.task.id, request.change);
        sources.notifier.notify(&self.task, assigned, how, &self.open_processes())?;
        let others: Vec<_> = replicas
            .iter()
            .filter(|other| other.task.id == self.task.id && other.run.process != self.run.process)
            .map(|other| other.run.process)
            .collect();
        let reload = LastReload { how, at: now(), change: Some(request.change) };
        sources.notifier.history.record(assigned, reload, &others);
        Ok(())
    }
}
