//! Builders of assignments and views, for tests.

use std::collections::BTreeSet;

use keyhole_domain::{
    AssignedGrant, AssignedTask, Assignment, GrantId, Revision, SecretId, TaskId, Timestamp,
    ValueKey, Version,
};

use super::{View, ViewRecord};
use crate::MountProperties;

pub(super) const FACTS: MountProperties = MountProperties { mounted: Timestamp(5) };

pub(super) fn task(n: u8) -> TaskId {
    TaskId::from_entropy([n; 16])
}

pub(super) fn version(n: u64) -> Version {
    Version::new(n).unwrap()
}

/// Makes the grant with the number `id`, for the secret with the same number at version `v`. The
/// size and the owner are computed from these numbers.
pub(crate) fn grant(id: u64, target: &str, v: u64) -> AssignedGrant {
    let byte = u8::try_from(id).unwrap();
    AssignedGrant {
        id: GrantId(id),
        value: ValueKey { secret: SecretId::from_entropy([byte; 16]), version: version(v) },
        size: u32::try_from(id * 1000 + v).unwrap(),
        is_written: false,
        name: format!("secret{id}").parse().unwrap(),
        target: target.parse().unwrap(),
        uid: 1000 + u32::from(byte),
        gid: 100,
        mode: "0440".parse().unwrap(),
        window: None,
    }
}

pub(crate) fn assigned(n: u8, grants: Vec<AssignedGrant>) -> AssignedTask {
    AssignedTask {
        id: task(n),
        service: "web".parse().unwrap(),
        grants: grants.into(),
        rejected: None,
        on_rotate: None,
        is_canary: false,
    }
}

pub(crate) fn assignment(incarnation: u64, tasks: Vec<AssignedTask>) -> Assignment {
    Assignment { revision: Revision { incarnation, index: 1 }, tasks }
}

/// Makes the next view. All assigned tasks are live. No inode is held.
pub(super) fn next_view(view: &View, tasks: Vec<AssignedTask>) -> View {
    let live: BTreeSet<TaskId> = tasks.iter().map(|task| task.id).collect();
    view.next(&assignment(1, tasks), &live, Timestamp(10), |_| false).0
}

pub(super) fn initial_view(tasks: Vec<AssignedTask>) -> View {
    next_view(&View::empty(FACTS), tasks)
}

/// Everything that a worker saves of a view for the next worker.
pub(super) fn record(view: &View) -> ViewRecord {
    let mut whole = view.past_record();
    for (_, shown) in view.task_views() {
        let ViewRecord { files, sets } = shown.record();
        whole.files.extend(files);
        whole.sets.extend(sets);
    }
    whole
}
