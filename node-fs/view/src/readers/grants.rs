//! The reads of one secret in one task, by grant. A task can have two versions at once, such as a
//! current key and the pinned previous one.
//!
//! Invariant: a read of one file never replaces what a process got from another file that still exists.

use keyhole_domain::GrantId;
use serde::{Deserialize, Serialize};

use super::history::SecretHistory;
use super::{HeldValue, KernelMoment, LastRead, Process, Read};
use crate::ShownFile;

/// What a task's files of one secret contain.
#[derive(Debug, Clone, Default)]
pub struct GrantedValues(pub Vec<(GrantId, HeldValue)>);

impl GrantedValues {
    pub fn values(&self) -> impl Iterator<Item = HeldValue> {
        self.0.iter().map(|(_, value)| *value)
    }

    /// What a reader of this grant should hold. If the grant is gone or unknown, any file may have
    /// taken its place.
    pub fn expected(&self, grant: Option<GrantId>) -> impl Iterator<Item = HeldValue> {
        let is_gone = self.0.iter().all(|(id, _)| Some(*id) != grant);
        self.0.iter().filter(move |(id, _)| is_gone || Some(*id) == grant).map(|(_, value)| *value)
    }

    pub fn is_current(&self, grant: Option<GrantId>, value: HeldValue) -> bool {
        self.expected(grant).any(|expected| expected == value)
    }
}

impl<'a> FromIterator<&'a ShownFile> for GrantedValues {
    fn from_iter<I: IntoIterator<Item = &'a ShownFile>>(files: I) -> Self {
        Self(files.into_iter().map(|file| (file.grant, file.held_value())).collect())
    }
}

/// Which of a task's files of one secret was read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadSource {
    /// `None` in the records of releases before 0.6.
    pub grant: Option<GrantId>,
    /// The task's other grants of the secret at that moment.
    pub other_grants: Vec<GrantId>,
}

/// A list needs less memory than a map, and most have one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GrantHistories(pub(super) Vec<(Option<GrantId>, SecretHistory)>);

impl GrantHistories {
    pub(super) fn record_read(
        &mut self,
        source: &ReadSource,
        read: &Read,
        process: &Process,
        moment: KernelMoment,
    ) {
        if self.get_mut(source.grant).is_none() {
            match self.0.first_mut() {
                // The only file has a new grant, as after a change of its mode.
                Some((grant, _)) if source.other_grants.is_empty() => *grant = source.grant,
                _ => {
                    self.0.reserve_exact(1);
                    self.0.push((source.grant, SecretHistory::default()));
                }
            }
        }
        // Nobody can read a removed file again, so any read of the secret replaces its value.
        for (grant, history) in &mut self.0 {
            if grant.is_none_or(|grant| !source.other_grants.contains(&grant)) {
                history.record_read(read, process, moment);
            }
        }
    }

    pub(super) fn get_mut(&mut self, grant: Option<GrantId>) -> Option<&mut SecretHistory> {
        self.0.iter_mut().find(|(id, _)| *id == grant).map(|(_, history)| history)
    }

    pub(super) fn last_reads(&self) -> impl Iterator<Item = (Option<GrantId>, &LastRead)> {
        self.0.iter().filter_map(|(grant, history)| Some((*grant, history.last.as_ref()?)))
    }

    pub(super) fn last_read(&self) -> Option<&LastRead> {
        self.last_reads().map(|(_, last)| last).max_by_key(|last| last.at)
    }

    /// Whether processes can hold only what the files contain.
    pub(super) fn holds_only(&self, shown: &GrantedValues) -> bool {
        let mut histories = self.0.iter();
        histories
            .all(|(grant, history)| history.values().all(|value| shown.is_current(*grant, value)))
    }
}
