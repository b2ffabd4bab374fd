//! Pages through a store, and maps each field to a secret name.
//!
//! Invariant: an item is accepted completely or not at all, and a bad item does not block the
//! others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::{MAX_SECRET_BYTES, SecretName, SectionName};

use super::fetch::{FetchRequest, FetchedItem, FetchedPage, FieldValue};
use crate::config::StoreSection;
use crate::source::{self, SourcePaths};

/// A store that asks for a longer delay has probably sent a timestamp.
const MAX_WAIT_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// An interactive command gives up after this many throttled pages without progress.
const MAX_IDLE_PAGES: u32 = 10;
/// An interactive command gives up if the store asks for a longer delay.
const MAX_INTERACTIVE_DELAY: Duration = Duration::from_secs(60);
/// All values of an item travel in one request to a manager.
const MAX_ITEM_BYTES: usize = 2 << 20;
/// Names and messages from a store are truncated to this length.
const MAX_SHOWN_CHARS: usize = 300;

/// An item whose fields can become secrets.
#[derive(Debug)]
pub struct NamedItem {
    /// Its name in the store.
    pub name: String,
    /// As in [`FetchedItem`].
    pub stamp: String,
    /// The fields that are not empty.
    pub secrets: Vec<(SecretName, FieldValue)>,
    /// The names of the secrets of the other fields.
    pub empty: Vec<String>,
}

/// One traversal of a store, from its first item to its last.
#[derive(Debug, Default)]
pub struct StoreWalk {
    after: Option<String>,
    /// The item that each name belongs to.
    owners: BTreeMap<SecretName, String>,
    /// The number of consecutive pages that did not advance the cursor.
    pub(super) idle_pages: u32,
    /// The names of all items so far.
    pub(super) found: BTreeSet<String>,
    /// The delay that the store requested before the next page.
    pub(super) wait: Duration,
    pub is_done: bool,
    /// Why items were skipped.
    pub problems: Vec<String>,
    /// Warnings that did not cause an item to be skipped.
    pub warnings: Vec<String>,
    /// The warnings that are about the store as a whole.
    pub(super) store_warnings: BTreeSet<String>,
}

impl StoreWalk {
    /// Fetches the next page, and returns the items whose stamps are not `known`. After an error,
    /// the next call retries the same page.
    pub async fn next_page(
        &mut self,
        sources: &SourcePaths,
        section: &StoreSection,
        known: BTreeMap<String, String>,
    ) -> Result<Vec<NamedItem>, source::Error> {
        let request =
            FetchRequest { settings: section.settings.clone(), known, after: self.after.clone() };
        let page = source::call(sources, &section.source, &request).await?;
        self.process_page(&section.name, page, &request.known)
    }

    /// Waits as long as the store requested, or fails if that is too long for an interactive
    /// command.
    pub async fn wait_if_throttled(&self) -> Result<(), source::Error> {
        if self.idle_pages >= MAX_IDLE_PAGES || self.wait > MAX_INTERACTIVE_DELAY {
            let reason = format!(
                "the external store is rate-limiting requests, and asks to wait {} s; try again \
                 later",
                self.wait.as_secs()
            );
            return Err(source::Error::Refused(reason));
        }
        tokio::time::sleep(self.wait).await;
        Ok(())
    }

    /// Like [`Self::next_page`], for a page that has already been fetched.
    pub fn process_page(
        &mut self,
        section: &SectionName,
        FetchedPage { items, next, wait, warnings }: FetchedPage,
        known: &BTreeMap<String, String>,
    ) -> Result<Vec<NamedItem>, source::Error> {
        let has_moved = next.is_some() && next != self.after;
        if next.is_some() && !has_moved && wait.is_none() {
            return Err(source::Error::Refused(
                "the source returned the same cursor that it was given, so the listing would \
                 never finish"
                    .to_owned(),
            ));
        }
        self.is_done = next.is_none() && wait.is_none();
        self.idle_pages = if has_moved { 0 } else { self.idle_pages.saturating_add(1) };
        self.after = next.or(self.after.take());
        self.wait = wait.map_or(Duration::ZERO, |seconds| {
            Duration::from_secs(seconds.max(1)).min(MAX_WAIT_DELAY)
        });
        for text in warnings {
            self.warn_about_store(&text);
        }

        let mut named = Vec::new();
        for item in items {
            let name = item.name.clone();
            // A store that changes during the walk may return an item twice.
            let is_new = self.found.insert(item.name.clone());
            if is_new && (item.error.is_some() || known.get(&item.name) != Some(&item.stamp)) {
                match self.map_to_secrets(section, item) {
                    Ok(item) => named.push(item),
                    Err(reason) => self.reject(&name, &reason),
                }
            }
        }
        Ok(named)
    }

    pub(super) fn warn_about_store(&mut self, text: &str) {
        if self.store_warnings.insert(sanitize(text)) {
            self.warnings.push(sanitize(text));
        }
    }

    pub(super) fn reject(&mut self, item: &str, reason: &str) {
        self.problems.push(format!("{}: {reason}", item_label(item)));
    }

    fn map_to_secrets(
        &mut self,
        section: &SectionName,
        item: FetchedItem,
    ) -> Result<NamedItem, String> {
        let FetchedItem { name, stamp, fields, error, warnings } = item;
        if let Some(error) = error {
            return Err(sanitize(&error));
        }
        let fields = fields.ok_or("the source returned neither fields nor an error")?;
        if fields.values().map(|value| value.as_slice().len()).sum::<usize>() > MAX_ITEM_BYTES {
            return Err(format!(
                "its fields are larger than {} MiB; split the item",
                MAX_ITEM_BYTES >> 20
            ));
        }
        let mut warnings: Vec<_> = warnings.iter().map(|text| sanitize(text)).collect();
        if fields.is_empty() {
            warnings.push("it has no fields".to_owned());
        }

        let mut secrets = BTreeMap::new();
        let mut empty = Vec::new();
        for (field, value) in fields {
            let secret = section.name_for(&name, &field);
            let size = value.as_slice().len();
            if size == 0 {
                warnings.push(format!("{} is empty and was skipped", sanitize(&secret)));
                empty.push(secret);
                continue;
            }
            let secret = secret.parse::<SecretName>().map_err(|error| {
                sanitize(&format!("{}; rename it at its source", error.quoting(&secret)))
            })?;
            if size > MAX_SECRET_BYTES {
                return Err(format!(
                    "{secret} is too large: {size} bytes, and the limit is {MAX_SECRET_BYTES}"
                ));
            }
            if let Some(other) = self.owners.get(&secret) {
                return Err(format!(
                    "item {other} also maps to the secret {secret}; rename one of them"
                ));
            }
            if secrets.insert(secret.clone(), value).is_some() {
                return Err(format!(
                    "two of its fields map to the secret {secret}; rename one of them"
                ));
            }
        }

        self.owners.extend(secrets.keys().map(|secret| (secret.clone(), name.clone())));
        self.warnings.extend(warnings.iter().map(|text| format!("{}: {text}", item_label(&name))));
        Ok(NamedItem { name, stamp, secrets: secrets.into_iter().collect(), empty })
    }
}

/// How messages refer to an item.
pub fn item_label(name: &str) -> String {
    if name.is_empty() { "the item".to_owned() } else { format!("item {}", sanitize(name)) }
}

/// Makes a store's text safe for terminals and logs.
fn sanitize(text: &str) -> String {
    text.chars().take(MAX_SHOWN_CHARS).map(|c| if c.is_control() { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn take(walk: &mut StoreWalk, page: serde_json::Value) -> Result<Vec<String>, source::Error> {
        let known = [("old".to_owned(), "1".to_owned())].into();
        let items = walk.process_page(
            &"shop.*".parse().unwrap(),
            serde_json::from_value(page).unwrap(),
            &known,
        )?;
        Ok(items.iter().flat_map(|item| &item.secrets).map(|(name, _)| name.to_string()).collect())
    }

    #[test]
    fn bad_item_is_reported_and_does_not_block_the_others() {
        let item = |name: &str, fields| json!({"name": name, "stamp": "1", "fields": fields});
        let page = json!({"items": [
            item("a/b", json!({"c": "eA==", "empty": ""})),
            item("a", json!({"b.c": "eA==", "d": "eA=="})),
            item("twice", json!({"x/y": "eA==", "x.y": "eA=="})),
            item("a b", json!({"": "eA=="})),
            item(&"n".repeat(70), json!({"": "eA=="})),
            {"name": "old", "stamp": "1"},
            {"name": "new", "stamp": "1"},
            {"name": "bad\u{1b}", "error": "no right"},
            item("plain", json!({"": "eA\n=="})),
        ]});
        let mut walk = StoreWalk::default();
        assert_eq!(take(&mut walk, page).unwrap(), ["shop.a.b.c", "shop.plain"]);
        let expected = [
            "item a/b also maps to the secret",
            "two of its fields",
            "invalid",
            "nnn",
            "neither",
            "item bad?: no right",
        ];
        assert_eq!(walk.problems.len(), expected.len(), "{:?}", walk.problems);
        for (problem, expected) in walk.problems.iter().zip(expected) {
            assert!(problem.contains(expected), "{problem}");
        }
        assert_eq!(walk.warnings, ["item a/b: shop.a.b.empty is empty and was skipped"]);
        assert!(walk.is_done);
    }

    #[test]
    fn a_pause_keeps_the_cursor_and_a_cursor_has_to_move() {
        let mut walk = StoreWalk::default();
        take(&mut walk, json!({"items": [], "next": "a"})).unwrap();
        take(&mut walk, json!({"items": [], "wait": 7})).unwrap();
        assert_eq!(
            (walk.after.as_deref(), walk.wait.as_secs(), walk.is_done),
            (Some("a"), 7, false)
        );
        assert!(take(&mut walk, json!({"items": [], "next": "a"})).is_err());
    }
}
