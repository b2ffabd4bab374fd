//! Arranges the holders of a secret as entries for each task and file.
//!
//! A *carrier* is the secret in a task's file: this secret, or one rendered from it by a template.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use keyhole_domain::{HoldKind, NodeId, OnRotate, SecretId, TaskId, Verdict, Version};
use keyhole_evidence::{
    ContainingSecret, HeldVersion, Holder, HolderCheck, Reason, UnknownVersion, outdated_processes,
    outdated_verdict,
};
use keyhole_proto::v1;
use keyhole_state::{ScopedState, Secret, Service, Task, TaskAdmission};
use keyhole_wire::records::verdict_to_proto;

use crate::node_reports::{HolderReports, process_out};

/// One service on one node, with one of its tasks and the secret in the task's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RowKey<'a> {
    node: NodeId,
    service: &'a str,
    task: Option<TaskId>,
    carrier: SecretId,
}

struct Rows<'a> {
    scoped: ScopedState<'a>,
    secret: &'a Secret,
    holder_reports: &'a HolderReports,
    reads: HashMap<SecretId, HashMap<(NodeId, TaskId), &'a v1::SecretReads>>,
}

/// The entries that the caller may see, and the number of tasks and nodes outside its scope.
pub(super) fn task_rows<'a>(
    scoped: ScopedState<'a>,
    secret: &'a Secret,
    holder_reports: &'a HolderReports,
    holders: &'a [Holder],
) -> (Vec<v1::TaskDelivery>, u32) {
    let mut holders_by_row: BTreeMap<RowKey<'_>, Vec<&Holder>> = BTreeMap::new();
    for holder in
        holders.iter().filter(|holder| HolderCheck::ReadWait.is_blocked_by(&holder.reason))
    {
        let Holder { node: Some(node), task, carrier, service, .. } = holder else { continue };
        let key = RowKey { node: *node, service, task: *task, carrier: *carrier };
        holders_by_row.entry(key).or_default().push(holder);
    }

    let reads =
        holder_reports.answers.iter().map(|(carrier, _, answers)| (*carrier, answers.by_task()));
    let rows = Rows { scoped, secret, holder_reports, reads: reads.collect() };
    let mut entries = rows.granted(&mut holders_by_row);
    let (task_holders, node_holders): (Vec<_>, Vec<_>) =
        holders_by_row.into_iter().partition(|(key, _)| key.task.is_some());
    entries.extend(task_holders.iter().map(|(key, holders)| rows.without_grant(*key, holders)));
    // A node needs an entry of its own only if none of its tasks stands for it.
    let doubtful = entries.iter().filter(|row| !row.connected || row.outdated() != v1::Verdict::No);
    let mut listed: BTreeSet<_> =
        doubtful.map(|row| (row.node.clone(), row.service.clone())).collect();
    for (key, holders) in &node_holders {
        if listed.insert((key.node.to_string(), key.service.to_owned())) {
            entries.push(rows.without_grant(*key, holders));
        }
    }

    let (visible, hidden): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|row| scoped.has_service_named(&row.service));
    let hidden: BTreeSet<_> = hidden.into_iter().map(|row| (row.node, row.task)).collect();
    (visible, u32::try_from(hidden.len()).unwrap_or(u32::MAX))
}

impl<'a> Rows<'a> {
    /// The entries of running tasks that have a grant. Removes their holders from `holders_by_row`.
    fn granted(
        &self,
        holders_by_row: &mut BTreeMap<RowKey<'a>, Vec<&Holder>>,
    ) -> Vec<v1::TaskDelivery> {
        let state = self.scoped.state;
        let mut rows = Vec::new();
        for carrier in state.secret_and_results(self.secret.id) {
            for service in state.users_of(carrier.id) {
                for task in state.tasks_of_service(service.id).filter(|task| task.end.is_none()) {
                    let key = RowKey {
                        node: task.node,
                        service: service.name.as_str(),
                        task: Some(task.id),
                        carrier: carrier.id,
                    };
                    let files = self.files(key, service, task, carrier);
                    if files.is_empty() {
                        continue;
                    }
                    let holders = holders_by_row.remove(&key).unwrap_or_default();
                    for file in files {
                        let row = self.with_verdict(file, key, &holders);
                        if self.is_relevant(&row, carrier) {
                            rows.push(row);
                        }
                    }
                }
            }
        }
        rows
    }

    /// One entry for each version that the task's grants of the carrier give. Several grants differ if one
    /// of them is pinned.
    fn files(
        &self,
        key: RowKey<'_>,
        service: &Service,
        task: &Task,
        carrier: &Secret,
    ) -> Vec<v1::TaskDelivery> {
        let state = self.scoped.state;
        let served_grants =
            self.holder_reports.sessions.view(task.node).shown.task(task.id).unwrap_or_default();
        let is_admitted = state.admission(task) == TaskAdmission::Admitted;
        let mut versions = BTreeMap::new();
        for grant in service.grants_of(task.id).iter().filter(|grant| grant.secret == carrier.id) {
            let version = served_grants
                .iter()
                .find(|(id, _)| *id == grant.id)
                .map_or(0, |(_, version)| version.get());
            let entitled =
                if is_admitted { state.version_for(task, carrier, grant).get() } else { 0 };
            versions.entry((version, entitled)).or_insert(&grant.target);
        }
        let has_read = self.reported(key).is_some_and(|reads| reads.version != 0);
        let on_rotate = service.spec.labels.value(OnRotate::LABEL).unwrap_or_default();
        versions
            .into_iter()
            .map(|((version, entitled), target)| v1::TaskDelivery {
                version: self.secret_version(carrier.id, version),
                entitled: self.secret_version(carrier.id, entitled),
                is_revoked: has_read && !is_admitted,
                target: target.to_string(),
                on_rotate: on_rotate.to_owned(),
                ..self.base_row(key)
            })
            .collect()
    }

    /// The entry for a task that has lost its grant or is not claimed yet, or for a node.
    fn without_grant(&self, key: RowKey<'_>, holders: &[&Holder]) -> v1::TaskDelivery {
        let version = holders
            .iter()
            .filter(|holder| holder.reason == Reason::File)
            .filter_map(|holder| holder.version.exact())
            .max_by_key(|version| *version != self.secret.current);
        let is_entitled = holders
            .iter()
            .filter_map(|holder| holder.service_id)
            .any(|service| self.scoped.state.is_entitled(key.node, service, key.carrier));
        let row = v1::TaskDelivery {
            version: version.map_or(0, Version::get),
            is_revoked: !is_entitled,
            ..self.base_row(key)
        };
        self.with_verdict(row, key, holders)
    }

    fn base_row(&self, key: RowKey<'_>) -> v1::TaskDelivery {
        let state = self.scoped.state;
        let template = if key.carrier == self.secret.id {
            String::new()
        } else if let Some(result) = self.scoped.secret(key.carrier) {
            result.name.to_string()
        } else if state.secrets().contains_key(&key.carrier) {
            "outside your scope".to_owned()
        } else {
            "removed".to_owned()
        };
        let pod = key.task.and_then(|task| state.tasks().get(&task)?.pod.as_ref());
        v1::TaskDelivery {
            task: key.task.map(|task| task.to_string()).unwrap_or_default(),
            service: key.service.to_owned(),
            node: key.node.to_string(),
            hostname: state
                .nodes()
                .get(&key.node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            connected: self.holder_reports.sessions.view(key.node).connected,
            pod: pod.map(ToString::to_string).unwrap_or_default(),
            template,
            ..v1::TaskDelivery::default()
        }
    }

    /// Adds what the task has read, and whether it uses another version than its file has.
    fn with_verdict(
        &self,
        mut row: v1::TaskDelivery,
        key: RowKey<'_>,
        holders: &[&Holder],
    ) -> v1::TaskDelivery {
        let reported = self.reported(key);
        let mut doubt = holders.iter().find_map(|holder| doubt(holder, reported));
        let Some(reported) = reported else {
            row.doubt = doubt.unwrap_or_else(|| UNANSWERED.to_owned());
            return row;
        };
        let mut reads = self.translate_reads(key, reported);
        if row.version != 0 && !reads.shown.contains(&row.version) {
            doubt.get_or_insert_with(|| "its files have just changed".to_owned());
        }
        // In a task without files, the current version does not count as outdated.
        let wanted = Version::new(row.version).unwrap_or(self.secret.current);
        let outdated = outdated_processes(holders, wanted);
        let verdict = outdated_verdict(&outdated, doubt.is_some());
        reads.holders = outdated.into_iter().filter_map(process_out).collect();
        row.set_outdated(verdict_to_proto(verdict));
        // An older CLI knows no verdict. To it, reads without holders would mean "nobody".
        row.reads = (verdict != Verdict::Unknown).then_some(reads);
        row.doubt = doubt.unwrap_or_default();
        row
    }

    fn reported(&self, key: RowKey<'_>) -> Option<&'a v1::SecretReads> {
        self.reads.get(&key.carrier)?.get(&(key.node, key.task?)).copied()
    }

    fn translate_reads(&self, key: RowKey<'_>, reported: &v1::SecretReads) -> v1::SecretReads {
        let mut reads = reported.clone();
        let readers = reads.readers.iter_mut().map(|reader| &mut reader.version);
        for version in readers.chain(&mut reads.shown).chain([&mut reads.version]) {
            *version = self.secret_version(key.carrier, *version);
        }
        let task = key.task.and_then(|task| self.scoped.state.tasks().get(&task));
        let is_new = task.is_some_and(|task| task.claimed_at >= self.secret.current_since());
        if is_new && reads.trial() == v1::Trial::OfOldProcess {
            reads.set_trial(v1::Trial::OfNewProcess);
        }
        reads
    }

    /// The version of the secret in a version of a carrier. 0 stands for none, and for an unknown one.
    fn secret_version(&self, carrier: SecretId, version: u64) -> u64 {
        let carrier = ContainingSecret::new(self.scoped.state, carrier, self.secret);
        let held = Version::new(version).and_then(|version| carrier.contents(version)?.exact());
        held.map_or(0, Version::get)
    }

    /// Whether the row still concerns the secret, which a template may no longer have as an input.
    fn is_relevant(&self, row: &v1::TaskDelivery, carrier: &Secret) -> bool {
        self.secret_version(carrier.id, carrier.current.get()) != 0
            || row.version != 0
            || row.outdated() != v1::Verdict::No
    }
}

const UNANSWERED: &str = "its node has not reported its reads";

/// Why the version of a holder is unknown. `None` if it is known.
fn doubt(holder: &Holder, reported: Option<&v1::SecretReads>) -> Option<String> {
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
        Reason::Unchecked
            if reported.is_some_and(|reads| reads.shown.is_empty() && reads.version != 0) =>
        {
            "its node is too old to find all processes"
        }
        Reason::Unchecked => "its node could not inspect all processes",
        Reason::Revocation { .. } => "the node has not confirmed the revocation",
        Reason::OfflineCache => "the node may start a task from its cache",
        Reason::OfflineTask | Reason::Unanswered => UNANSWERED,
        _ => return None,
    };
    Some(text.to_owned())
}
