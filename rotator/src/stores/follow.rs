//! Keeps the secrets of a section as its store has them.
//!
//! Invariant: what the managers have is read before the store is asked, and each write names it. So a run that has
//! slept cannot put an older value over a newer one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures::StreamExt;
use keyhole_domain::SectionName;
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::Write;
use tokio::sync::watch;

use super::walk::{NamedItem, StoreWalk};
use crate::config::StoreSection;
use crate::source::SourcePaths;
use crate::work::ManagerError;

/// The pause after the first failure, unless `every` is shorter.
const FIRST_FAILURE_DELAY: Duration = Duration::from_secs(10);
const MAX_FAILURE_DELAY: Duration = Duration::from_secs(10 * 60);
/// The pause after another rotator was faster.
const OVERTAKEN_DELAY: Duration = Duration::from_secs(1);
/// So many writes share the flushes of the managers' log.
const CONCURRENT_WRITES: usize = 16;
/// A report names so many problems, and counts the others.
const NAMED_PROBLEMS: usize = 3;

/// The managers, for a section that follows a store.
pub trait StoreManagers: Sync {
    /// The items from which the cluster has secrets.
    fn known_items(
        &self,
        section: &SectionName,
    ) -> impl Future<Output = Result<Vec<v1::KnownItem>, ManagerError>> + Send;
    /// Sends `write` with the item's values. Returns the new versions, or `None` if another run was faster.
    fn write_item(
        &self,
        write: Write,
        item: &NamedItem,
    ) -> impl Future<Output = Result<Option<Vec<v1::SecretChanged>>, ManagerError>> + Send;
}

/// What a run does with the items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPurpose {
    /// Writes those that have changed.
    Follow,
    /// Reads all of them, and only asks whether they could be written.
    Check,
    /// Writes all of them, also over secrets that somebody else has made.
    Adopt,
}

/// One run through a store.
#[derive(Debug, Default)]
pub struct StoreRun {
    /// What it has found.
    pub walk: StoreWalk,
    /// The secrets that have got a new version.
    pub changed: Vec<v1::SecretChanged>,
    /// How many secrets the fetched items give.
    pub secrets: usize,
    /// The items that the cluster had when the run began.
    expected: Option<BTreeSet<String>>,
    was_overtaken: bool,
    /// If it is not empty, all other items are left alone.
    only: Vec<String>,
}

impl StoreRun {
    /// A whole run, for a command that a person waits for.
    pub async fn once(
        managers: &impl StoreManagers,
        sources: &SourcePaths,
        section: &StoreSection,
        purpose: RunPurpose,
        only: &[String],
    ) -> Result<Self, String> {
        let mut run = Self { only: only.to_vec(), ..Self::default() };
        while !run.walk.is_done {
            run.walk.pause().await.map_err(|error| error.to_string())?;
            run.step(managers, sources, section, purpose).await?;
        }
        for name in only.iter().filter(|name| !run.walk.found.contains(*name)) {
            run.walk.problems.push(format!("the store has no item {name}"));
        }
        if run.was_overtaken && purpose == RunPurpose::Adopt {
            run.walk.problems.push(
                "a running rotator has changed an item at the same time; repeat the command"
                    .to_owned(),
            );
        }
        Ok(run)
    }

    async fn step(
        &mut self,
        managers: &impl StoreManagers,
        sources: &SourcePaths,
        section: &StoreSection,
        purpose: RunPurpose,
    ) -> Result<(), String> {
        let known = managers.known_items(&section.name).await.map_err(|error| error.to_string())?;
        self.expected.get_or_insert_with(|| known.iter().map(|item| item.name.clone()).collect());
        let seen: BTreeMap<_, _> =
            known.iter().map(|item| (item.name.as_str(), item.seen)).collect();
        let stamps = known.iter().filter(|_| purpose == RunPurpose::Follow);
        let stamps = stamps.map(|item| (item.name.clone(), item.stamp.clone())).collect();
        let mut items = self
            .walk
            .next_page(sources, section, stamps)
            .await
            .map_err(|error| error.to_string())?;
        items.retain(|item| self.only.is_empty() || self.only.contains(&item.name));
        self.secrets += items.iter().map(|item| item.secrets.len()).sum::<usize>();
        // An item without values has no secret that could keep its stamp.
        items.retain(|item| !item.secrets.is_empty() || seen.contains_key(item.name.as_str()));
        let mut writes = Vec::new();
        for item in &items {
            let write = Write {
                item: Some(v1::StoreItem {
                    section: section.name.to_string(),
                    store: section.store(),
                    name: item.name.clone(),
                    stamp: item.stamp.clone(),
                }),
                seen: seen.get(item.name.as_str()).copied().unwrap_or(0),
                adopt: purpose == RunPurpose::Adopt,
                dry_run: purpose == RunPurpose::Check,
                fields: Vec::new(),
            };
            writes.push(managers.write_item(write, item));
        }
        let mut outcomes = futures::stream::iter(writes).buffered(CONCURRENT_WRITES);
        for item in &items {
            match outcomes.next().await.transpose().map(Option::flatten) {
                Ok(Some(changed)) => self.changed.extend(changed),
                Ok(None) => self.was_overtaken = true,
                Err(ManagerError::Refused(why)) => {
                    self.walk.problems.push(format!("item {}: {why}", item.name))
                }
                Err(ManagerError::Unreachable(why)) => return Err(self.begin_again(why)),
            }
        }
        if self.walk.is_done {
            match managers.known_items(&section.name).await {
                Ok(known) => self.note_gone(&known),
                Err(error) => return Err(self.begin_again(error.to_string())),
            }
        }
        Ok(())
    }

    /// The cursor is behind items that the managers may lack.
    fn begin_again(&mut self, why: String) -> String {
        *self = Self::default();
        why
    }

    fn note_gone(&mut self, known: &[v1::KnownItem]) {
        let was_expected = |name| self.expected.as_ref().is_some_and(|all| all.contains(name));
        for v1::KnownItem { name, gone, .. } in known {
            if was_expected(name) && !self.walk.found.contains(name) {
                self.walk.problems.push(format!(
                    "item {name} is gone from the store, and its secrets keep their values"
                ));
                continue;
            }
            let text =
                |secret| format!("{secret} is gone from its item or empty, and keeps its value");
            self.walk.problems.extend(gone.iter().map(text));
        }
    }

    fn problem(&self) -> String {
        let (named, others) =
            self.walk.problems.split_at(self.walk.problems.len().min(NAMED_PROBLEMS));
        let more = (!others.is_empty()).then(|| format!("{} more", others.len()));
        Vec::from_iter(named.iter().cloned().chain(more)).join("; ")
    }
}

/// The pause after so many failures in a row.
fn failure_delay(every: Duration, failures: u32) -> Duration {
    let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
    every.min(FIRST_FAILURE_DELAY).saturating_mul(factor).min(MAX_FAILURE_DELAY)
}

fn nanos_in(time: Duration) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.saturating_add(time).as_nanos()).unwrap_or(u64::MAX)
}

/// Follows the store until the caller drops the future. `report` always says how that goes.
pub async fn follow(
    managers: &impl StoreManagers,
    sources: &SourcePaths,
    section: &StoreSection,
    report: &watch::Sender<v1::SectionReport>,
) {
    let name = section.name.to_string();
    let mut run = StoreRun::default();
    let mut failures = 0;
    let mut warned = Vec::new();
    loop {
        let stepped = run.step(managers, sources, section, RunPurpose::Follow).await;
        for changed in run.changed.drain(..) {
            tracing::info!(
                secret = changed.name,
                version = changed.version,
                "taken from the store"
            );
            changed.warnings.iter().for_each(|why| tracing::warn!(section = name, "{why}"));
        }
        let mut next = report.borrow().clone();
        let pause = match stepped {
            Err(why) => {
                failures += 1;
                next.problem = why;
                let pause = failure_delay(section.every, failures);
                // The cursor itself may be what fails.
                if pause == MAX_FAILURE_DELAY {
                    run = StoreRun::default();
                }
                pause
            }
            Ok(()) if !run.walk.is_done && run.walk.idle_pages > 0 => {
                next.problem = "the store limits its requests, and has given nothing".to_owned();
                run.walk.wait.max(failure_delay(section.every, run.walk.idle_pages))
            }
            Ok(()) if !run.walk.is_done => {
                failures = 0;
                run.walk.wait
            }
            Ok(()) if run.was_overtaken => {
                run = StoreRun::default();
                OVERTAKEN_DELAY
            }
            Ok(()) => {
                failures = 0;
                next.problem = run.problem();
                if next.problem.is_empty() {
                    next.last_success = nanos_in(Duration::ZERO);
                }
                let warnings = std::mem::take(&mut run).walk.warnings;
                let new = warnings.iter().filter(|text| !warned.contains(*text));
                new.for_each(|why| tracing::warn!(section = name, "{why}"));
                warned = warnings;
                section.every
            }
        };
        if !next.problem.is_empty() && next.problem != report.borrow().problem {
            tracing::warn!(section = name, "{}", next.problem);
        }
        next.next_at = nanos_in(pause);
        report.send_replace(next);
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_ten_minutes() {
        let pauses = |every, all: [u32; 4]| {
            all.map(|it| failure_delay(Duration::from_secs(every), it).as_secs())
        };
        assert_eq!(pauses(3600, [1, 2, 7, u32::MAX]), [10, 20, 600, 600]);
        assert_eq!(pauses(1, [1, 2, 3, 11]), [1, 2, 4, 600]);
    }
}
