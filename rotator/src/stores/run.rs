//! One sync run: fetches a store's changed items, and writes them together.
//!
//! Invariant: the managers' state is read before the store is, and each write is conditional on
//! that state. A stalled run therefore cannot overwrite a newer value.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SectionName, is_same_store};
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::Write;

use super::batch::{Batches, MAX_BATCH_BYTES, SPLIT_WARNING, request_bytes};
use super::walk::{NamedItem, StoreWalk, item_label};
use crate::config::StoreSection;
use crate::manager_error::ManagerError;
use crate::source::SourcePaths;

/// How many times a check is attempted if it loses races with a running rotator.
const CHECK_ATTEMPTS: usize = 3;
/// A report lists this many problems, and counts the rest.
const MAX_LISTED_PROBLEMS: usize = 3;

/// The managers' API for syncing from an external store.
pub trait StoreManagers: Sync {
    /// The items from which the cluster has secrets.
    fn known_items(
        &self,
        section: &SectionName,
    ) -> impl Future<Output = Result<Vec<v1::KnownItem>, ManagerError>> + Send;
    /// Sends the writes and their items' values in one command. Returns `None` if another run won
    /// the race.
    fn write_items(
        &self,
        writes: &[Write],
        items: &[NamedItem],
    ) -> impl Future<Output = Result<Option<v1::FollowStoreReply>, ManagerError>> + Send;
}

/// What a run does with the items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPurpose {
    /// Writes the changed items.
    Sync,
    /// Reads all items, and writes them as a dry run.
    Check,
    /// Writes all items, and takes over existing secrets.
    Adopt,
}

/// The state of one sync run.
#[derive(Debug, Default)]
pub struct StoreRun {
    pub walk: StoreWalk,
    /// The secrets that got a new version.
    pub changed: Vec<v1::SecretChanged>,
    /// The number of secrets in the fetched items.
    pub secret_count: usize,
    /// The ids of the templates that rejected an item.
    pub blocking_templates: BTreeSet<String>,
    /// The items that the cluster had when the run began.
    expected: Option<BTreeSet<String>>,
    /// The fetched items that wait for the end of the run, each with its write.
    pending: Vec<(Write, NamedItem)>,
    /// In a check, the secrets that each item would no longer have.
    planned_removals: BTreeMap<String, Vec<String>>,
    /// How many commands have replaced values.
    command_count: usize,
    pub(super) lost_race: bool,
    /// Restricts the run to these items, unless it is empty.
    only: Vec<String>,
}

impl StoreRun {
    /// Performs a complete run for an interactive command.
    pub async fn run_once(
        managers: &impl StoreManagers,
        sources: &SourcePaths,
        section: &StoreSection,
        purpose: RunPurpose,
        only: &[String],
    ) -> Result<Self, String> {
        for _ in 0..CHECK_ATTEMPTS {
            let mut run = Self { only: only.to_vec(), ..Self::default() };
            while !run.walk.is_done {
                run.walk.wait_if_throttled().await.map_err(|error| error.to_string())?;
                run.step(managers, sources, section, purpose).await?;
            }
            for name in only.iter().filter(|name| !run.walk.found.contains(*name)) {
                run.walk.problems.push(format!("the external store has no item {name}"));
            }
            if !run.lost_race {
                return Ok(run);
            }
        }
        Err("a running rotator changed an item at the same time; retry the command".to_owned())
    }

    pub(super) async fn step(
        &mut self,
        managers: &impl StoreManagers,
        sources: &SourcePaths,
        section: &StoreSection,
        purpose: RunPurpose,
    ) -> Result<(), String> {
        let known_items =
            managers.known_items(&section.name).await.map_err(|error| error.to_string())?;
        self.expected
            .get_or_insert_with(|| known_items.iter().map(|item| item.name.clone()).collect());
        let seen: BTreeMap<_, _> =
            known_items.iter().map(|item| (item.name.as_str(), item.seen)).collect();
        let stamps = self.stamps(&known_items, section, purpose);

        let mut items = self
            .walk
            .next_page(sources, section, stamps)
            .await
            .map_err(|error| error.to_string())?;
        items.retain(|item| self.only.is_empty() || self.only.contains(&item.name));
        self.secret_count += items.iter().map(|item| item.secrets.len()).sum::<usize>();
        // An item without values has no secret that could keep its stamp.
        items.retain(|item| !item.secrets.is_empty() || seen.contains_key(item.name.as_str()));

        for item in items {
            let write = Write {
                item: Some(v1::StoreItem {
                    section: section.name.to_string(),
                    store: section.store_id(),
                    address: Some(section.address()),
                    name: item.name.clone(),
                    stamp: item.stamp.clone(),
                }),
                seen: seen.get(item.name.as_str()).copied().unwrap_or(0),
                adopt: purpose == RunPurpose::Adopt,
                dry_run: purpose == RunPurpose::Check,
                fields: Vec::new(),
                empty_fields: item.empty.clone(),
            };
            self.pending.push((write, item));
        }

        let bytes: usize = self.pending.iter().map(|(_, item)| request_bytes(item)).sum();
        if bytes > MAX_BATCH_BYTES || (self.walk.is_done && bytes > 0) {
            self.write_pending(managers).await.map_err(|error| self.reset_after(&error))?;
        }
        if self.walk.is_done {
            let known_items = managers
                .known_items(&section.name)
                .await
                .map_err(|error| self.reset_after(&error))?;
            self.report_deleted(&known_items);
        }
        Ok(())
    }

    /// The stamps to send to the source. An empty stamp forces the item to be fetched.
    fn stamps(
        &mut self,
        known_items: &[v1::KnownItem],
        section: &StoreSection,
        purpose: RunPurpose,
    ) -> BTreeMap<String, String> {
        let store = section.store_id();
        let address = section.address();
        let mut stamps = BTreeMap::new();
        for item in known_items {
            let other_store = item.store.as_ref().filter(|known| !is_same_store(known, &store));
            let other_address = item.address.as_ref().filter(|known| **known != address);
            let moved = match (other_store, other_address) {
                (Some(from), _) => Some((from, &store)),
                (None, Some(from)) => Some((from, &address)),
                (None, None) => None,
            };
            if let Some((from, to)) = moved
                && purpose != RunPurpose::Adopt
            {
                self.walk.warn_about_store(&format!(
                    "its secrets came from {from:?}, but a rotator reads {to:?}; correct the \
                     rotator's configuration, or use --adopt if the external store has moved"
                ));
            }
            let may_skip = purpose == RunPurpose::Sync && other_store.is_none();
            stamps.insert(
                item.name.clone(),
                if may_skip { item.stamp.clone() } else { String::new() },
            );
        }
        stamps
    }

    async fn write_pending(&mut self, managers: &impl StoreManagers) -> Result<(), ManagerError> {
        let (writes, items): (Vec<_>, Vec<_>) = self.pending.drain(..).unzip();
        let mut batches = Batches::new(&items);
        while let Some(batch) = batches.pop() {
            match managers.write_items(&writes[batch.clone()], &items[batch.clone()]).await {
                Ok(Some(reply)) => self.record_reply(reply),
                Ok(None) => self.lost_race = true,
                Err(ManagerError::Refused(_)) if batch.len() > 1 => batches.split(batch),
                Err(ManagerError::Refused(reason)) => {
                    self.walk.reject(&items[batch.start].name, &reason)
                }
                Err(unreachable) => return Err(unreachable),
            }
        }
        Ok(())
    }

    fn record_reply(&mut self, reply: v1::FollowStoreReply) {
        // A newly created secret does not count, because no task uses it yet.
        if reply.changed.iter().any(|secret| secret.version > 1) {
            self.command_count += 1;
            if self.command_count == 2 {
                self.walk.warn_about_store(SPLIT_WARNING);
            }
        }
        self.changed.extend(reply.changed);
        self.planned_removals.extend(reply.known.into_iter().map(|item| (item.name, item.gone)));
        for refusal in reply.refused {
            self.walk.reject(&refusal.item, &refusal.why);
            self.blocking_templates.extend(refusal.template);
        }
    }

    /// Resets the run, because the cursor has passed items that may not have been written.
    fn reset_after(&mut self, error: &ManagerError) -> String {
        *self = Self::default();
        error.to_string()
    }

    fn report_deleted(&mut self, known_items: &[v1::KnownItem]) {
        for v1::KnownItem { name, gone, .. } in known_items {
            let was_expected = self.expected.as_ref().is_some_and(|names| names.contains(name));
            if was_expected && !self.walk.found.contains(name) {
                self.walk.problems.push(format!(
                    "{} is missing from the external store, so its secrets keep their last values",
                    item_label(name)
                ));
                continue;
            }
            for secret in self.planned_removals.get(name).unwrap_or(gone) {
                let problem = format!(
                    "{secret} is missing or empty in the external store, so it keeps its last \
                         value"
                );
                self.walk.problems.push(problem);
            }
        }
    }

    pub(super) fn problem_summary(&self) -> String {
        let problems = &self.walk.problems;
        let mut listed: Vec<_> = problems.iter().take(MAX_LISTED_PROBLEMS).cloned().collect();
        if problems.len() > MAX_LISTED_PROBLEMS {
            listed.push(format!("{} more", problems.len() - MAX_LISTED_PROBLEMS));
        }
        listed.join("; ")
    }
}
