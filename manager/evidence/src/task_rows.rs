//! Arranges the holders of a secret as one row for each task and file, and judges each row.
//!
//! Invariants: each holder that blocks `--wait=read` is covered by a row. A doubt never hides an
//! outdated process, and never yields "no".

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    GrantId, HoldKind, NodeId, SecretId, Target, TaskId, TaskStatus, Verdict, Version,
};
use keyhole_state::{Secret, Service, State, Task, TaskAdmission};

use crate::{
    ContainingSecret, HeldVersion, Holder, HolderCheck, Process, Reason, Reports, TaskReads,
    UnknownVersion,
};

const UNANSWERED: &str = "its node has not reported its reads";

/// One service on one node, with one of its tasks and the secret in the task's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKey<'a> {
    pub node: NodeId,
    pub service: &'a str,
    /// `None` if the row stands for the node, which may have the secret in its cache.
    pub task: Option<TaskId>,
    pub carrier: SecretId,
}

#[derive(Debug, Clone)]
pub struct TaskRow<'a> {
    pub key: RowKey<'a>,
    /// `None` if the task has no grant.
    pub grant: Option<(&'a Service, &'a Target)>,
    pub status: TaskStatus,
    /// The processes that are known to have another version than the file.
    pub outdated: Vec<&'a Process>,
    /// Why some version is unknown.
    pub doubt: Option<String>,
}

/// The inputs of [`Self::rows`].
pub struct TaskRows<'a> {
    pub state: &'a State,
    pub secret: &'a Secret,
    pub reports: &'a Reports,
    pub holders: &'a [Holder],
    /// The grants that a task's node has confirmed, each with the version of its carrier.
    pub served: &'a dyn Fn(&Task) -> Vec<(GrantId, Version)>,
}

type HoldersByRow<'a> = BTreeMap<RowKey<'a>, Vec<&'a Holder>>;

impl<'a> TaskRows<'a> {
    pub fn rows(&self) -> Vec<TaskRow<'a>> {
        let mut holders_by_row = HoldersByRow::new();
        for holder in self.holders {
            if let Holder { node: Some(node), task, carrier, service, reason, .. } = holder
                && HolderCheck::ReadWait.is_blocked_by(reason)
            {
                let key = RowKey { node: *node, service, task: *task, carrier: *carrier };
                holders_by_row.entry(key).or_default().push(holder);
            }
        }

        let mut rows = self.granted(&mut holders_by_row);
        let (of_tasks, of_nodes): (Vec<_>, Vec<_>) =
            holders_by_row.into_iter().partition(|(key, _)| key.task.is_some());
        rows.extend(of_tasks.iter().map(|(key, holders)| self.without_grant(*key, holders)));
        // A node needs a row of its own only if none of its tasks stands for it.
        let doubtful = rows.iter().filter(|row| row.status.outdated != Verdict::No);
        let mut listed: BTreeSet<_> = doubtful.map(|row| (row.key.node, row.key.service)).collect();
        for (key, holders) in &of_nodes {
            if listed.insert((key.node, key.service)) {
                rows.push(self.without_grant(*key, holders));
            }
        }
        rows
    }

    /// The rows of running tasks that have a grant. Removes their holders from `holders_by_row`.
    fn granted(&self, holders_by_row: &mut HoldersByRow<'a>) -> Vec<TaskRow<'a>> {
        let mut rows = Vec::new();
        for carrier in self.state.secret_and_results(self.secret.id) {
            // A template may no longer have the secret as an input.
            let is_input = self.contained(carrier.id, Some(carrier.current)).is_some();
            for service in self.state.users_of(carrier.id) {
                for task in self.state.tasks_of_service(service.id).running() {
                    let files = self.files(service, task, carrier, holders_by_row);
                    rows.extend(files.into_iter().filter(|TaskRow { status, .. }| {
                        is_input || status.file.is_some() || status.outdated != Verdict::No
                    }));
                }
            }
        }
        rows
    }

    /// One row for each version that the task's grants of the carrier give. Several grants differ if one
    /// of them is pinned.
    fn files(
        &self,
        service: &'a Service,
        task: &Task,
        carrier: &Secret,
        holders_by_row: &mut HoldersByRow<'a>,
    ) -> Vec<TaskRow<'a>> {
        let served = (self.served)(task);
        let is_admitted = self.state.admission(task) == TaskAdmission::Admitted;
        let mut targets = BTreeMap::new();
        for grant in service.grants_of(task.id).iter().filter(|grant| grant.secret == carrier.id) {
            let file = served.iter().find(|(id, _)| *id == grant.id).map(|(_, version)| *version);
            let entitled = is_admitted.then(|| self.state.version_for(task, carrier, grant));
            targets.entry([file, entitled]).or_insert(&grant.target);
        }
        if targets.is_empty() {
            return Vec::new();
        }

        let key = RowKey {
            node: task.node,
            service: service.name.as_str(),
            task: Some(task.id),
            carrier: carrier.id,
        };
        let holders = holders_by_row.remove(&key).unwrap_or_default();
        let has_read = self.reported(key).is_some_and(|reads| reads.last_read.is_some());
        let rows = targets.into_iter().map(|(versions, target)| {
            let versions = versions.map(|version| self.contained(carrier.id, version));
            let row = self.judge(key, versions, has_read && !is_admitted, &holders);
            TaskRow { grant: Some((service, target)), ..row }
        });
        rows.collect()
    }

    /// The row for a task that has lost its grant or is not claimed yet, or for a node.
    fn without_grant(&self, key: RowKey<'a>, holders: &[&'a Holder]) -> TaskRow<'a> {
        let file = holders
            .iter()
            .filter(|holder| holder.reason == Reason::File)
            .filter_map(|holder| holder.version.exact())
            .max_by_key(|version| *version != self.secret.current);
        let is_entitled = holders
            .iter()
            .filter_map(|holder| holder.service_id)
            .any(|service| self.state.is_entitled(key.node, service, key.carrier));
        self.judge(key, [file, None], !is_entitled, holders)
    }

    fn judge(
        &self,
        key: RowKey<'a>,
        [file, entitled]: [Option<Version>; 2],
        is_revoked: bool,
        holders: &[&'a Holder],
    ) -> TaskRow<'a> {
        let reported = self.reported(key);
        let mut doubt = holders.iter().copied().find_map(doubt);
        let mut outdated = Vec::new();
        if let Some(reads) = reported {
            let has_file = |shown: &Option<Version>| self.contained(key.carrier, *shown) == file;
            if file.is_some() && !reads.files.iter().any(has_file) {
                doubt.get_or_insert_with(|| "its files have just changed".to_owned());
            }
            // In a task without files, the current version does not count as outdated.
            outdated = outdated_processes(holders, file.unwrap_or(self.secret.current));
        } else {
            doubt.get_or_insert_with(|| UNANSWERED.to_owned());
        }

        let status = TaskStatus {
            is_connected: self.reports.contains_key(&key.node),
            file,
            entitled,
            is_revoked,
            last_read: self.contained(key.carrier, reported.and_then(|reads| reads.last_read)),
            outdated: verdict(&outdated, doubt.is_some()),
        };
        TaskRow { key, grant: None, status, outdated, doubt }
    }

    fn reported(&self, key: RowKey<'_>) -> Option<&'a TaskReads> {
        self.reports.get(&key.node)?.answers.get(&key.carrier)?.tasks.get(&key.task?)
    }

    fn contained(&self, carrier: SecretId, version: Option<Version>) -> Option<Version> {
        ContainingSecret::new(self.state, carrier, self.secret).contents(version?)?.exact()
    }
}

fn outdated_processes<'a>(holders: &[&'a Holder], expected: Version) -> Vec<&'a Process> {
    holders
        .iter()
        .filter(|holder| holder.version.exact() != Some(expected))
        .filter_map(|holder| match &holder.reason {
            Reason::Process(process) if process.version.is_ok() => Some(process),
            _ => None,
        })
        .collect()
}

fn verdict(outdated: &[&Process], has_doubt: bool) -> Verdict {
    if !outdated.is_empty() {
        Verdict::Yes
    } else if has_doubt {
        Verdict::Unknown
    } else {
        Verdict::No
    }
}

/// Why the version of a holder is unknown. `None` if it is known.
fn doubt(holder: &Holder) -> Option<String> {
    let text = match &holder.reason {
        Reason::Process(process) => {
            let reason = match process.version.err()? {
                UnknownVersion::Pruned => {
                    "has a file that was rendered from unknown versions of its inputs"
                }
                UnknownVersion::Restored => "read the secret before the cluster was restored",
                UnknownVersion::Unrecorded if process.kind == HoldKind::Open => {
                    "has a file open from before its node was stopped"
                }
                UnknownVersion::Unrecorded => "started before its node began to record reads",
            };
            return Some(match process.pid {
                Some(pid) => format!("{}, pid {pid}, {reason}", process.program),
                None => format!("a process {reason}"),
            });
        }
        Reason::File if holder.version == HeldVersion::Any => "its file has an unknown version",
        Reason::Unchecked => "its node could not inspect all processes",
        Reason::Revocation { .. } => "the node has not confirmed the revocation",
        Reason::OfflineCache => "the node may start a task from its cache",
        Reason::OfflineTask | Reason::Unanswered => UNANSWERED,
        _ => return None,
    };
    Some(text.to_owned())
}

#[cfg(test)]
mod tests {
    use keyhole_domain::Timestamp;

    use super::*;

    fn reader(version: Result<Version, UnknownVersion>) -> Holder {
        Holder {
            service: "web".to_owned(),
            service_id: None,
            node: None,
            task: None,
            carrier: SecretId::from_entropy([1; 16]),
            version: version.map_or(HeldVersion::Any, HeldVersion::Exactly),
            reason: Reason::Process(Process {
                pid: Some(7),
                program: "nginx".to_owned(),
                version,
                kind: HoldKind::Open,
                read_at: Timestamp(1),
                more: 0,
            }),
        }
    }

    #[test]
    fn only_a_known_other_version_makes_a_task_outdated() {
        let expected = Version::new(2).unwrap();
        let old = reader(Ok(Version::FIRST));
        let current = reader(Ok(expected));
        let unknown = reader(Err(UnknownVersion::Restored));
        for (holders, has_doubt, judged) in [
            (vec![&current], false, Verdict::No),
            (vec![&current, &unknown], true, Verdict::Unknown),
            (vec![&old, &unknown], true, Verdict::Yes),
        ] {
            assert_eq!(verdict(&outdated_processes(&holders, expected), has_doubt), judged);
        }
    }
}
