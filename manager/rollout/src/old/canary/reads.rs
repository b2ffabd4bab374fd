//! What a node reports about the files of one task that have a secret's canary version.

use keyhole_state::{Secret, Task};

use crate::old::Judge;
use keyhole_evidence::{Process, Reader, Reports};

#[derive(Default)]
pub(super) struct CanaryReads<'a> {
    /// Whether the node has not answered for every file, so that an unlisted process may still run.
    pub(super) is_incomplete: bool,
    pub(super) has_read: bool,
    /// The processes that have the canary version.
    readers: Vec<&'a Reader>,
    /// The processes that have another version, which are the only ones in a report's `processes`.
    pub(super) outdated: Vec<&'a Process>,
}

impl<'a> CanaryReads<'a> {
    /// `None` if the task has no file with the canary version of the secret, or of a secret rendered from it.
    pub(super) fn find(
        judge: Judge<'_>,
        secret: &Secret,
        task: &Task,
        reports: &'a Reports,
    ) -> Option<Self> {
        let grants = judge.service.grants_of(task.id);
        let mut found: Option<Self> = None;
        for carrier in judge.state.secret_and_results(secret.id) {
            let Some(canary) = &carrier.canary else { continue };
            let unpinned =
                grants.iter().filter(|grant| grant.secret == carrier.id && grant.pinned.is_none());
            let Some(pattern) = unpinned.map(|grant| grant.reads).min() else { continue };
            let found = found.get_or_insert_default();
            let reads = reports
                .get(&task.node)
                .and_then(|node| node.answers.get(&carrier.id)?.tasks.get(&task.id))
                .filter(|reads| reads.is_checked && reads.files.contains(&Some(canary.version)));
            let Some(reads) = reads else {
                found.is_incomplete = true;
                continue;
            };
            found.has_read |= reads.last_read == Some(canary.version);
            found.readers.extend(
                reads.readers.iter().filter(|reader| reader.process.version == Ok(canary.version)),
            );
            found
                .outdated
                .extend(reads.processes.iter().filter(|process| pattern.counts(process.kind)));
        }
        found
    }

    /// Among processes of the same second, the first is the parent.
    pub(super) fn oldest_reader(&self) -> Option<&'a Reader> {
        self.readers.iter().copied().rev().max_by_key(|reader| reader.age.map(|age| age.as_secs()))
    }
}
