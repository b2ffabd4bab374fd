//! Derives the released fields `trial` and `ends` from the record of exits. They describe the *sudden*
//! exits, which follow a new version within [`SUDDEN_PERIOD`].

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::{SecretId, TaskId, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use serde::{Deserialize, Serialize};

use super::{Exit, ExitLog, Table, WATCH_NANOS};
use crate::kernel::clock::now;
use crate::kernel::process_handle::TICK_NANOS;

const SUDDEN_PERIOD: Duration = Duration::from_secs(2);
/// A node can have 100,000 files, so longer lists are kept only as long as a sudden exit needs them.
const MAX_KEPT_VERSIONS: usize = 16;

/// The versions that a task has read, or was notified of.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ReceivedVersions {
    /// Each with the time of its receipt.
    versions: BTreeMap<SecretId, (Version, Timestamp)>,
    /// When the node began to show the newest of them.
    shown: Timestamp,
    last_at: Timestamp,
}

impl ReceivedVersions {
    pub(super) fn add(&mut self, value: ValueKey, shown: Timestamp, at: Timestamp) {
        self.versions.insert(value.secret, (value.version, at));
        self.shown = self.shown.max(shown);
        self.last_at = at;
    }

    /// Empty if the list may be incomplete.
    pub fn values(&self) -> Vec<ValueKey> {
        if self.versions.len() > MAX_KEPT_VERSIONS {
            return Vec::new();
        }
        self.versions.iter().map(|(&secret, &(version, _))| ValueKey { secret, version }).collect()
    }

    pub(super) fn is_new_at(&self, at: Timestamp) -> bool {
        at.since(self.last_at) < SUDDEN_PERIOD
    }

    pub(super) fn forget_if_many(&mut self) {
        // One entry too many marks the list as incomplete, also after further reads.
        while self.versions.len() > MAX_KEPT_VERSIONS + 1 {
            self.versions.pop_last();
        }
    }

    fn are_newer_than(&self, started_at: Timestamp) -> bool {
        started_at.0 <= self.shown.0.saturating_add(TICK_NANOS)
    }
}

impl Exit {
    /// A successful exit does not count, unless the process was meant to restart.
    pub(super) fn is_sudden(&self) -> bool {
        self.versions.is_new_at(self.at) && (self.status != Some(0) || self.run.is_ordered)
    }

    /// Without a secret, the result lists one of the new values.
    fn to_program_end(&self, secret: Option<SecretId>) -> Option<v1::ProgramEnd> {
        let ReceivedVersions { versions, last_at, .. } = &self.versions;
        let (secret, (version, _)) = versions
            .iter()
            .filter(|(id, (_, at))| {
                secret.is_none_or(|secret| secret == **id) && last_at.since(*at) < SUDDEN_PERIOD
            })
            .max_by_key(|(_, (version, _))| *version)?;
        Some(v1::ProgramEnd {
            task: self.run.task.to_string(),
            service: self.run.service.clone(),
            secret: secret.to_string(),
            version: version.get(),
            program: self.run.program.clone(),
            pid: self.run.process.pid,
            started_at: self.started_at.0,
            at: self.at.0,
            status: self.status,
            ran_before: self.versions.are_newer_than(self.started_at),
            restart: self.run.is_ordered,
            ..Default::default()
        })
    }
}

impl Table {
    pub(super) fn has_new_version(&self, task: TaskId) -> bool {
        self.versions.get(&task).is_some_and(|versions| versions.is_new_at(now()))
    }
}

impl ExitLog {
    /// The sudden exits of the last minutes, after a version of this secret or of any.
    pub fn sudden_exits(&self, secret: Option<SecretId>) -> Vec<v1::ProgramEnd> {
        self.collect_exits(|table, run| table.has_new_version(run.task));
        let table = self.table.lock();
        table
            .exits
            .iter()
            .filter(|exit| exit.is_sudden() && now().0.saturating_sub(exit.at.0) < WATCH_NANOS)
            .filter_map(|exit| exit.to_program_end(secret))
            .collect()
    }
}
