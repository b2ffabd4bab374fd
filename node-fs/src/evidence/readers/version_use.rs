//! Whether a task needs a restart for some secrets, and whether it has read their new versions.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{GrantId, HoldKind, ReadPattern, SecretId, Timestamp};
use keyhole_view::cgroup::CgroupPath;
use keyhole_view::readers::{GrantedValues, HeldValue};

use super::ReaderTracker;
use super::report::open_file_holders;
use crate::evidence::members::{MemberSearch, TaskMembers};
use crate::kernel::cgroups::CgroupRoot;
use crate::memory::registry::Task;
use crate::serve::view_updater::UpdaterHandle;

/// Which versions of some secrets a task uses.
#[derive(Debug, Default)]
pub struct VersionUse {
    /// The processes that may hold another version than the files.
    holders: BTreeSet<u32>,
    /// Whether a process holds a newer version than the files, as after a rollback.
    pub holds_withdrawn: bool,
    /// Whether the last read was of another version. A helper that has exited may have left a copy.
    has_old_read: bool,
    /// The containers that have read a shown version. Empty if they are unknown, and `None` if
    /// nobody has.
    readers: Option<BTreeSet<String>>,
    /// When each secret was read first and last.
    read_times: Vec<[Timestamp; 2]>,
}

impl VersionUse {
    /// When a run had first read all of the secrets that it uses. If the task is older than the run, this
    /// may be too late, but never too early.
    pub fn first_read_since(&self, started_at: Timestamp) -> Option<Timestamp> {
        let times = self.read_times.iter();
        times.filter_map(|times| times.iter().copied().find(|at| *at >= started_at)).max()
    }

    /// Whether the task, or one of its containers, may have another version than the files.
    pub fn is_outdated(&self, container: Option<&CgroupPath>, cgroups: &CgroupRoot) -> bool {
        self.has_old_read
            || self.holders.iter().any(|pid| {
                container.is_none_or(|container| {
                    cgroups
                        .process_cgroup(&pid.to_string())
                        .is_ok_and(|own| container.contains(&own))
                })
            })
    }

    /// Whether the task, or one of its containers, has read a shown version, and none is left to reread.
    pub fn has_read(&self, container: Option<&CgroupPath>) -> bool {
        if self.has_old_read {
            return false;
        }
        match (&self.readers, container) {
            (Some(readers), Some(container)) if !readers.is_empty() => {
                readers.iter().any(|reader| reader.starts_with(container.as_str()))
            }
            (readers, _) => readers.is_some(),
        }
    }
}

impl ReaderTracker {
    /// Inspects the processes of a task.
    pub fn version_use(
        &self,
        task: &Task,
        secrets: &BTreeMap<SecretId, ReadPattern>,
        updater: &UpdaterHandle,
        search: &mut MemberSearch,
    ) -> (TaskMembers, VersionUse) {
        let view = updater.published_view().view().clone();
        let current_members = search.members(task);
        // Outside a rollout only the health matters, and a census visits every secret of the task.
        if secrets.is_empty() {
            return (current_members, VersionUse::default());
        }
        let (mut members, census) = self.take_census(task, None, search);
        let mut open_holders = open_file_holders(self, &view, task, &mut members, search);

        let mut usage = VersionUse::default();
        for (&secret, pattern) in secrets {
            let shown: GrantedValues = view.files_of_secret(task.id, secret).collect();
            let readers = self.readers.lock();
            let mut holders = readers.table().holders(task.id, secret, &census);
            let last_at = readers.table().last_read(task.id, secret).map(|last| last.at);
            let has_old_read = readers
                .table()
                .last_reads_by_grant(task.id, secret)
                .any(|(grant, last)| !has_version(&shown, grant, last.value));
            drop(readers);
            holders.extend(open_holders.remove(&secret).unwrap_or_default());
            holders.retain(|holder| {
                pattern.counts(holder.kind) && !has_version(&shown, holder.grant, holder.value)
            });
            usage.holds_withdrawn |= holders.iter().any(|holder| {
                holder.value != HeldValue::Unrecorded
                    && shown.expected(holder.grant).any(|value| holder.value > value)
            });
            usage.holders.extend(holders.iter().map(|holder| holder.process.pid));

            let Some(last_at) = last_at else { continue };
            let opens = self.opens.lock();
            usage.read_times.push([opens.first_open(task.id, secret).unwrap_or(last_at), last_at]);
            if has_old_read {
                // A pod that restarts in place never reads a secret again that it has lost.
                usage.has_old_read |= pattern.counts(HoldKind::Read) && !shown.0.is_empty();
            } else {
                let containers = opens.all_containers(task.id, secret).into_iter().flatten();
                usage.readers.get_or_insert_default().extend(containers.cloned());
            }
        }
        (current_members, usage)
    }
}

/// Only the numbers decide, so that a restore does not restart every task.
fn has_version(shown: &GrantedValues, grant: Option<GrantId>, held: HeldValue) -> bool {
    let HeldValue::Version { version: held, .. } = held else { return false };
    shown
        .expected(grant)
        .any(|value| matches!(value, HeldValue::Version { version, .. } if version == held))
}
