//! What a node reports about one task that has a secret's canary version.

use std::time::Duration;

use keyhole_domain::UpdateConfig;
use keyhole_evidence::{Process, Reader, Reports};
use keyhole_state::{CanaryTask, CanaryVersion, Secret};

use super::poll::Poll;
use super::replica::{ReplicaFacts, Replicas};

pub(crate) struct CanaryFacts<'a> {
    pub(crate) has_exited: bool,
    /// Whether the task's successor would get the canary version.
    pub(crate) may_move: bool,
    /// The task's replicas, of which there are several if containers share its volume.
    pub(crate) replicas: Vec<ReplicaFacts>,
    /// The service's monitor period, or the soak time if that is longer.
    pub(crate) monitor: Duration,
    pub(crate) late_after: Duration,
    pub(crate) read_timeout: Duration,
    /// How long the replica has had the version: since its read, or else its notification or start.
    pub(crate) held_for: Option<Duration>,
    /// Whether the report on its health is from after the read. A busy node answers with its previous one.
    pub(crate) is_health_current: bool,
    pub(crate) is_unresponsive: bool,
    /// Whether the node has not answered for every file, so that an unlisted process may still run.
    pub(crate) are_reads_incomplete: bool,
    pub(crate) has_read: bool,
    /// The oldest process that has the canary version.
    pub(crate) reader: Option<&'a Reader>,
    /// The processes that have another version.
    pub(crate) outdated: Vec<&'a Process>,
}

impl<'a> CanaryFacts<'a> {
    /// `None` if the task runs without a file with the canary version of the secret, or of a secret rendered from it.
    pub(crate) fn gather(
        poll: Poll<'a>,
        secret: &Secret,
        version: &CanaryVersion,
        canary: &CanaryTask,
        reports: &'a Reports,
        soak_time: Duration,
    ) -> Option<Self> {
        let mut facts = Self::without_reads(poll, version, canary, soak_time);
        let CanaryTask { task, node, .. } = *canary;
        let mut has_file = false;
        let mut readers = Vec::new();
        for carrier in poll.state.secret_and_results(secret.id) {
            let Some(version) = carrier.canary.as_ref().map(|canary| canary.version) else {
                continue;
            };
            let grants = poll.service.grants_of(task).iter();
            let unpinned =
                grants.filter(|grant| grant.secret == carrier.id && grant.pinned.is_none());
            let Some(pattern) = unpinned.map(|grant| grant.reads).min() else { continue };
            has_file = true;
            let answer = reports.get(&node).and_then(|report| report.answers.get(&carrier.id));
            let reads = answer.and_then(|answer| answer.tasks.get(&task));
            let checked = reads.filter(|reads| reads.is_checked);
            let Some(reads) = checked.filter(|reads| reads.files.contains(&Some(version))) else {
                facts.are_reads_incomplete = true;
                continue;
            };
            facts.has_read |= reads.last_read == Some(version);
            let current = reads.readers.iter().filter(|one| one.process.version == Ok(version));
            // `processes` lists only those with another version than the file has.
            let outdated = reads.processes.iter().filter(|process| pattern.counts(process.kind));
            readers.extend(current);
            facts.outdated.extend(outdated);
        }
        // Among processes of the same second, the first is the parent.
        facts.reader =
            readers.into_iter().rev().max_by_key(|reader| reader.age.map(|age| age.as_secs()));
        (has_file || facts.has_exited).then_some(facts)
    }

    fn without_reads(
        poll: Poll<'a>,
        version: &CanaryVersion,
        &CanaryTask { task, node, may_move, .. }: &CanaryTask,
        soak_time: Duration,
    ) -> Self {
        let mut replicas = Replicas::gather(poll, soak_time);
        replicas.all.retain(|replica| replica.id.task == task);
        let report = replicas.all.first().map(|replica| &replica.report);
        let read_timeout = report
            .map_or(replicas.monitor, |report| replicas.read_timeout(report.first_read_after));
        Self {
            has_exited: poll.state.running_task(&task).is_none(),
            may_move,
            monitor: replicas.monitor,
            late_after: replicas.late_after(),
            // A short soak time must not cut off the read, which a canary cannot do without.
            read_timeout: read_timeout.max(UpdateConfig::DEFAULT_MONITOR),
            held_for: report.map(|report| {
                let at = report.receipt.at;
                let since = if report.has_read { at } else { at.max(report.started_at) };
                report.observed_at.since(since)
            }),
            is_health_current: report.is_some_and(|report| {
                (report.has_read || report.observed_at >= poll.observed.now)
                    && report.receipt.revision.index >= version.index
            }),
            is_unresponsive: poll.observed.unresponsive.contains(&node),
            are_reads_incomplete: poll.observed.offline.contains(&node),
            has_read: false,
            reader: None,
            outdated: Vec::new(),
            replicas: replicas.all,
        }
    }
}
