//! Reports the tasks that a new window would cut off from a file.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::{GrantId, SecretId, Target, TaskId};
use keyhole_proto::v1;
use keyhole_view::readers::{Reopens, Rereads};
use tokio::runtime::Handle;

use super::ReaderTracker;
use crate::kernel::clock::now;
use crate::serve::view_updater::UpdaterHandle;
use crate::serve::window_gate::WindowGate;

/// Blocks while it asks systemd.
pub(super) fn find(
    tracker: &ReaderTracker,
    updater: &UpdaterHandle,
    secret: SecretId,
    grant: GrantId,
) -> BTreeMap<TaskId, v1::Rereads> {
    let view = updater.published_view().view().clone();
    let copy_reopens = |task: TaskId| {
        let target = &view.files_of_secret(task, secret).find(|file| file.grant == grant)?.target;
        let opens = tracker.opens.lock();
        let reopens = opens.reopens(task, secret)?;
        reopens.has_several(target).then(|| (task, (target, reopens.clone())))
    };
    let suspects: BTreeMap<TaskId, (&Target, Reopens)> =
        updater.tasks().values().filter_map(|task| copy_reopens(task.id)).collect();
    let gate = WindowGate::new(tracker.workload_names.cgroups.clone(), updater.clone());
    let reloads = Handle::current().block_on(gate.reload_ages(suspects.keys().copied().collect()));

    let found = suspects.into_iter().filter_map(|(task, (target, reopens))| {
        let delivered = view.last_delivery(task);
        let notified = tracker.reload_history.last(task).map(|reload| reload.at);
        let reloaded = reloads.get(&task).map(|age| now().saturating_sub(*age));
        let for_all = delivered.max(notified).max(reloaded)?;
        let Rereads { program, age, delay } = reopens.rereads(target, now(), |container| {
            Some(gate.run_start(task, container)?.max(for_all))
        })?;
        Some((task, v1::Rereads { program, age_millis: millis(age), delay_millis: millis(delay) }))
    });
    found.collect()
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
