//! Reports which replicas wait for a signal or a reload, and carries out the leader's orders for them.
//!
//! Invariant: all state is in the reload history and in systemd, so the next worker neither repeats a
//! notification nor forgets that a reload has failed.

use keyhole_domain::OnRotate;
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
        self.send(how, request, replicas, sources)
    }

    /// Reloads the unit with the same files again, if the leader allows that by now.
    pub(super) fn repeat_failed_reload(
        &self,
        request: &v1::HealthQuestion,
        sources: &HealthSources,
    ) {
        let Some((last, delay)) = self.failed_reload.zip(request.reload_retry_seconds) else {
            return;
        };
        // New files have to wait for their step.
        let is_due = !self.report.awaits_notification && now().since(last.at).as_secs() >= delay;
        if is_due && let Err(error) = self.send(OnRotate::Reload, request, &[], sources) {
            tracing::warn!(%error, "cannot repeat a failed reload");
        }
    }

    fn send(
        &self,
        how: OnRotate,
        request: &v1::HealthQuestion,
        replicas: &[Self],
        sources: &HealthSources,
    ) -> Result<(), NotifyError> {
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
