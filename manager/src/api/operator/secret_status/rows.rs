//! Arranges the holders of a secret as entries for each task and file.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use keyhole_domain::{HoldKind, NodeId, OnRotate, SecretId, Target, TaskId, Verdict, Version};
use keyhole_evidence::{Caller, Carrier, Doubt, HeldVersion, Holder, Reason};
use keyhole_proto::v1;
use keyhole_state::{ScopedState, Secret, Service, Task, TaskStanding};
use keyhole_wire::records::verdict_out;

use crate::reads::{Inquiry, process_out};

/// One service on one node, with one of its tasks and the secret in the task's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place<'a> {
    node: NodeId,
    service: &'a str,
    task: Option<TaskId>,
    carrier: SecretId,
}

struct Rows<'a> {
    scoped: ScopedState<'a>,
    secret: &'a Secret,
    inquiry: &'a Inquiry,
    reads: HashMap<SecretId, HashMap<(NodeId, TaskId), &'a v1::SecretReads>>,
}

/// The entries that the caller may see, and the number of tasks and nodes outside its scope.
pub(super) fn of_holders<'a>(
    scoped: ScopedState<'a>,
    secret: &'a Secret,
    inquiry: &'a Inquiry,
    holders: &'a [Holder],
) -> (Vec<v1::TaskDelivery>, u32) {
    let mut places: BTreeMap<Place<'_>, Vec<&Holder>> = BTreeMap::new();
    for holder in holders.iter().filter(|holder| Caller::ReadWait.is_blocked_by(&holder.reason)) {
        let Holder { node: Some(node), task, carrier, service, .. } = holder else { continue };
        let place = Place { node: *node, service, task: *task, carrier: *carrier };
        places.entry(place).or_default().push(holder);
    }
    let reads = inquiry.answers.iter().map(|(carrier, _, answers)| (*carrier, answers.by_task()));
    let rows = Rows { scoped, secret, inquiry, reads: reads.collect() };
    let mut all = Vec::new();
    for carrier in scoped.state.carriers_of(secret.id) {
        for service in scoped.state.users_of(carrier.id) {
            for task in scoped.state.tasks_of_service(service.id).filter(|task| task.end.is_none())
            {
                let service_name = service.name.as_str();
                let place = Place {
                    node: task.node,
                    service: service_name,
                    task: Some(task.id),
                    carrier: carrier.id,
                };
                let files = rows.files(place, service, task, carrier);
                if !files.is_empty() {
                    let holders = places.remove(&place).unwrap_or_default();
                    let judged = files.into_iter().map(|file| rows.judged(file, place, &holders));
                    all.extend(judged.filter(|row| rows.matters(row, carrier)));
                }
            }
        }
    }
    let (of_tasks, of_nodes): (Vec<_>, Vec<_>) =
        places.into_iter().partition(|(place, _)| place.task.is_some());
    all.extend(of_tasks.iter().map(|(place, holders)| rows.without_grant(*place, holders)));
    // A node needs an entry of its own only if none of its tasks stands for it.
    let doubtful = all.iter().filter(|row| !row.connected || row.outdated() != v1::Verdict::No);
    let mut listed: BTreeSet<_> =
        doubtful.map(|row| (row.node.clone(), row.service.clone())).collect();
    for (place, holders) in &of_nodes {
        if listed.insert((place.node.to_string(), place.service.to_owned())) {
            all.push(rows.without_grant(*place, holders));
        }
    }
    let (seen, hidden): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|row| scoped.has_service_named(&row.service));
    let hidden: BTreeSet<_> = hidden.into_iter().map(|row| (row.node, row.task)).collect();
    (seen, u32::try_from(hidden.len()).unwrap_or(u32::MAX))
}

impl<'a> Rows<'a> {
    /// One entry for each version that the task's grants of the carrier give. Several grants differ if one
    /// of them is pinned.
    fn files(
        &self,
        place: Place<'_>,
        service: &Service,
        task: &Task,
        carrier: &Secret,
    ) -> Vec<v1::TaskDelivery> {
        let state = self.scoped.state;
        let shown = self.inquiry.sessions.view(task.node).shown.task(task.id).unwrap_or_default();
        let is_admitted = state.standing(task) == TaskStanding::Admitted;
        let mut versions = BTreeMap::new();
        for grant in service.grants_of(task.id).iter().filter(|grant| grant.secret == carrier.id) {
            let version = shown
                .iter()
                .find(|(id, _)| *id == grant.id)
                .map_or(0, |(_, version)| version.get());
            let entitled =
                if is_admitted { state.version_for(task, carrier, grant).get() } else { 0 };
            versions.entry((version, entitled)).or_insert(&grant.target);
        }
        let has_read = self.reported(place).is_some_and(|reads| reads.version != 0);
        let on_rotate = service.spec.labels.value(OnRotate::LABEL).unwrap_or_default();
        let file = |((version, entitled), target): (_, &Target)| v1::TaskDelivery {
            version: self.translated(carrier.id, version),
            entitled: self.translated(carrier.id, entitled),
            is_revoked: has_read && !is_admitted,
            target: target.to_string(),
            on_rotate: on_rotate.to_owned(),
            ..self.empty(place)
        };
        versions.into_iter().map(file).collect()
    }

    /// The entry for a task that has lost its grant or is not claimed yet, or for a node.
    fn without_grant(&self, place: Place<'_>, holders: &[&Holder]) -> v1::TaskDelivery {
        let files = holders.iter().filter(|holder| holder.reason == Reason::File);
        let versions = files.filter_map(|holder| holder.version.exact());
        let version = versions.max_by_key(|version| *version != self.secret.current);
        let is_entitled = |holder: &&Holder| {
            holder.service_id.is_some_and(|service| {
                self.scoped.state.is_entitled(place.node, service, place.carrier)
            })
        };
        let row = v1::TaskDelivery {
            version: version.map_or(0, Version::get),
            is_revoked: !holders.iter().any(is_entitled),
            ..self.empty(place)
        };
        self.judged(row, place, holders)
    }

    fn empty(&self, place: Place<'_>) -> v1::TaskDelivery {
        let state = self.scoped.state;
        let template = match self.scoped.secret(place.carrier) {
            _ if place.carrier == self.secret.id => String::new(),
            Some(result) => result.name.to_string(),
            None if state.secrets().contains_key(&place.carrier) => "outside your scope".to_owned(),
            None => "removed".to_owned(),
        };
        let pod = place.task.and_then(|task| state.tasks().get(&task)?.pod.as_ref());
        v1::TaskDelivery {
            task: place.task.map(|task| task.to_string()).unwrap_or_default(),
            service: place.service.to_owned(),
            node: place.node.to_string(),
            hostname: state
                .nodes()
                .get(&place.node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            connected: self.inquiry.sessions.view(place.node).connected,
            pod: pod.map(ToString::to_string).unwrap_or_default(),
            template,
            ..v1::TaskDelivery::default()
        }
    }

    /// Adds what the task has read, and whether it uses another version than it shows.
    fn judged(
        &self,
        mut row: v1::TaskDelivery,
        place: Place<'_>,
        holders: &[&Holder],
    ) -> v1::TaskDelivery {
        let reported = self.reported(place);
        let mut doubt = holders.iter().find_map(|holder| doubt(holder, reported));
        let Some(reported) = reported else {
            row.doubt = doubt.unwrap_or_else(|| UNANSWERED.to_owned());
            return row;
        };
        let mut reads = self.in_versions_of_secret(place, reported);
        if row.version != 0 && !reads.shown.contains(&row.version) {
            doubt.get_or_insert_with(|| "its files have just changed".to_owned());
        }
        // In a task without files, the current version is no old one.
        let wanted = Version::new(row.version).unwrap_or(self.secret.current);
        let others = holders.iter().filter(|holder| holder.version != HeldVersion::Exactly(wanted));
        reads.holders = others
            .filter_map(|holder| match &holder.reason {
                Reason::Process(process) => process_out(process),
                _ => None,
            })
            .collect();
        let verdict = match (reads.holders.is_empty(), &doubt) {
            (false, _) => Verdict::Yes,
            (true, Some(_)) => Verdict::NotKnown,
            (true, None) => Verdict::No,
        };
        row.set_outdated(verdict_out(verdict));
        // An older CLI knows no verdict. To it, reads without holders would mean "nobody".
        row.reads = (verdict != Verdict::NotKnown).then_some(reads);
        row.doubt = doubt.unwrap_or_default();
        row
    }

    fn reported(&self, place: Place<'_>) -> Option<&'a v1::SecretReads> {
        self.reads.get(&place.carrier)?.get(&(place.node, place.task?)).copied()
    }

    fn in_versions_of_secret(
        &self,
        place: Place<'_>,
        reported: &v1::SecretReads,
    ) -> v1::SecretReads {
        let mut reads = reported.clone();
        let readers = reads.readers.iter_mut().map(|reader| &mut reader.version);
        for version in readers.chain(&mut reads.shown).chain([&mut reads.version]) {
            *version = self.translated(place.carrier, *version);
        }
        let task = place.task.and_then(|task| self.scoped.state.tasks().get(&task));
        let is_new = task.is_some_and(|task| task.claimed_at >= self.secret.current_since());
        if is_new && reads.trial() == v1::Trial::OfOldProcess {
            reads.set_trial(v1::Trial::OfNewProcess);
        }
        reads
    }

    /// The version of the secret in a version of a carrier. 0 stands for none, and for an unknown one.
    fn translated(&self, carrier: SecretId, version: u64) -> u64 {
        let carrier = Carrier::new(self.scoped.state, carrier, self.secret);
        let held = Version::new(version).and_then(|version| carrier.contents(version)?.exact());
        held.map_or(0, Version::get)
    }

    /// A template may no longer have the secret as an input.
    fn matters(&self, row: &v1::TaskDelivery, carrier: &Secret) -> bool {
        self.translated(carrier.id, carrier.current.get()) != 0
            || row.version != 0
            || row.outdated() != v1::Verdict::No
    }
}

const UNANSWERED: &str = "its node does not tell what was read";

/// Why the version of a holder is unknown. `None` if it is known.
fn doubt(holder: &Holder, reported: Option<&v1::SecretReads>) -> Option<String> {
    let text = match &holder.reason {
        Reason::Process(process) => {
            let why = match process.version.err()? {
                Doubt::Pruned => "has a version of its file whose inputs are not known",
                Doubt::Restored => "has read before the restore",
                Doubt::Unrecorded if process.kind == HoldKind::Open => {
                    "has a file open from before its node was stopped"
                }
                Doubt::Unrecorded => "is older than its node's record of reads",
            };
            return Some(match process.pid {
                Some(pid) => format!("{}, pid {pid}, {why}", process.program),
                None => format!("a process {why}"),
            });
        }
        Reason::File if holder.version == HeldVersion::Any => "its file has an unknown version",
        Reason::Unchecked
            if reported.is_some_and(|reads| reads.shown.is_empty() && reads.version != 0) =>
        {
            "its node is too old to find all processes"
        }
        Reason::Unchecked => "its node could not look at all processes",
        Reason::Revocation { .. } => "the node has not confirmed the revocation",
        Reason::OfflineCache => "the node may start a task from its cache",
        Reason::OfflineTask | Reason::Unanswered => UNANSWERED,
        _ => return None,
    };
    Some(text.to_owned())
}
