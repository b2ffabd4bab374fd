//! Converts the rows of a secret's status to protobuf, for the caller's scope. Nothing is judged here.

use std::collections::{BTreeSet, HashMap};

use keyhole_domain::{NodeId, OnRotate, SecretId, TaskId, Verdict, Version};
use keyhole_evidence::{ContainingSecret, Holder, Reports, RowKey, TaskRow, TaskRows};
use keyhole_proto::v1;
use keyhole_state::{ScopedState, Secret, Task};
use keyhole_wire::task_status::{judgement, verdict_to_proto};

use crate::node_reports::{HolderReports, process_out};

/// The rows that the caller may see, and the number of tasks and nodes outside its scope.
pub(super) fn task_rows(
    scoped: ScopedState<'_>,
    secret: &Secret,
    holder_reports: &HolderReports,
    reports: &Reports,
    holders: &[Holder],
) -> (Vec<v1::TaskDelivery>, u32) {
    let served = &|task: &Task| {
        holder_reports.sessions.view(task.node).shown.task(task.id).unwrap_or_default()
    };
    let rows = TaskRows { state: scoped.state, secret, reports, holders, served }.rows();
    let (visible, hidden): (Vec<_>, Vec<_>) =
        rows.into_iter().partition(|row| scoped.has_service_named(row.key.service));
    let hidden: BTreeSet<_> = hidden.iter().map(|row| (row.key.node, row.key.task)).collect();

    let answers = holder_reports.answers.iter();
    let reads = answers.map(|(carrier, _, answers)| (*carrier, answers.by_task())).collect();
    let encoder = RowEncoder { scoped, secret, reads };
    let visible = visible.into_iter().map(|row| encoder.encode(row)).collect();
    (visible, u32::try_from(hidden.len()).unwrap_or(u32::MAX))
}

struct RowEncoder<'a> {
    scoped: ScopedState<'a>,
    secret: &'a Secret,
    /// By carrier.
    reads: HashMap<SecretId, HashMap<(NodeId, TaskId), &'a v1::SecretReads>>,
}

impl RowEncoder<'_> {
    fn encode(&self, row: TaskRow<'_>) -> v1::TaskDelivery {
        let TaskRow { key, grant, status, outdated, doubt } = row;
        let state = self.scoped.state;
        let task = key.task.and_then(|task| state.running_or_ended_task(&task));
        let on_rotate = grant.and_then(|(service, _)| service.spec.labels.value(OnRotate::LABEL));
        let canary = self.secret.canary.as_ref().map(|canary| canary.version);
        let details = self.details(key);
        let workload = details
            .iter()
            .flat_map(|reads| [&reads.unit, &reads.container])
            .find(|name| !name.is_empty())
            .cloned();
        // Reads without holders would mean "nobody".
        let reads = if status.outdated == Verdict::Unknown { None } else { details };
        let holders = outdated.into_iter().filter_map(process_out).collect();
        v1::TaskDelivery {
            task: key.task.map(|task| task.to_string()).unwrap_or_default(),
            service: key.service.to_owned(),
            node: key.node.to_string(),
            hostname: state
                .nodes()
                .get(&key.node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            version: status.file.map_or(0, Version::get),
            entitled: status.entitled.map_or(0, Version::get),
            connected: status.is_connected,
            reads: reads.map(|reads| v1::SecretReads { holders, ..reads }),
            outdated: verdict_to_proto(status.outdated).into(),
            doubt: doubt.unwrap_or_default(),
            pod: task
                .and_then(|task| task.pod.as_ref())
                .map(ToString::to_string)
                .unwrap_or_default(),
            template: self.template_name(key.carrier),
            is_revoked: status.is_revoked,
            target: grant.map(|(_, target)| target.to_string()).unwrap_or_default(),
            on_rotate: on_rotate.unwrap_or_default().to_owned(),
            workload,
            judgement: Some(judgement(status, self.secret.current, canary)),
        }
    }

    fn template_name(&self, carrier: SecretId) -> String {
        if carrier == self.secret.id {
            String::new()
        } else if let Some(result) = self.scoped.secret(carrier) {
            result.name.to_string()
        } else if self.scoped.state.secrets().contains_key(&carrier) {
            "outside your scope".to_owned()
        } else {
            "removed".to_owned()
        }
    }

    /// What the node says about the task, such as its unit and its last read, with the secret's versions
    /// in place of the carrier's.
    fn details(&self, key: RowKey<'_>) -> Option<v1::SecretReads> {
        let mut reads = (*self.reads.get(&key.carrier)?.get(&(key.node, key.task?))?).clone();
        let carrier = ContainingSecret::new(self.scoped.state, key.carrier, self.secret);
        let readers = reads.readers.iter_mut().map(|reader| &mut reader.version);
        for number in readers.chain(&mut reads.shown).chain([&mut reads.version]) {
            let held = Version::new(*number).and_then(|version| carrier.contents(version)?.exact());
            *number = held.map_or(0, Version::get);
        }
        Some(reads)
    }
}
