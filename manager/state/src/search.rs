//! Collects one page of search results from batches of objects that are ordered by a key.
//!
//! Invariant: the cursor for the next page is the key of a hit, because any other key may be outside
//! the caller's scope.

use std::collections::BTreeMap;

const MAX_LIMIT: u32 = 1000;

#[derive(Debug)]
pub enum SearchText {
    /// A part of a name or of a label's `KEY=VALUE`, in lower case.
    Part(String),
    /// One whole `KEY=VALUE`, so that `env=prod` does not find `env=prod-test`.
    Label(String),
}

impl SearchText {
    pub fn part(text: &str) -> Self {
        Self::Part(text.to_lowercase())
    }

    pub fn matches_name(&self, name: &str) -> bool {
        matches!(self, Self::Part(part) if name.to_lowercase().contains(part))
    }

    pub fn matches_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut labels = labels.iter().map(|(key, value)| format!("{key}={value}"));
        match self {
            Self::Part(_) => labels.any(|label| self.matches_name(&label)),
            Self::Label(wanted) => labels.any(|label| label.trim() == wanted),
        }
    }
}

#[derive(Debug)]
pub struct SearchPage<R> {
    limit: usize,
    /// One hit beyond `limit` shows that there is another page.
    hits: Vec<(String, R)>,
    /// `None` after an empty batch.
    last_scanned: Option<String>,
}

impl<R> SearchPage<R> {
    pub fn new(after: String, limit: u32) -> Self {
        Self {
            limit: limit.clamp(1, MAX_LIMIT) as usize,
            hits: Vec::new(),
            last_scanned: Some(after),
        }
    }

    /// The key after which the next batch starts. `None` if the page is complete.
    pub fn resume_after(&self) -> Option<String> {
        if self.is_full() { None } else { self.last_scanned.clone() }
    }

    /// Adds the hits of a batch, which has `None` for each miss. Stops reading when the page is full.
    pub fn scan<'a>(&mut self, batch: impl IntoIterator<Item = (&'a str, Option<R>)>) {
        let mut last = None;
        for (key, hit) in batch {
            last = Some(key);
            if let Some(hit) = hit {
                self.hits.push((key.to_owned(), hit));
            }
            if self.is_full() {
                break;
            }
        }
        self.last_scanned = last.map(str::to_owned);
    }

    /// The hits, and the cursor for the next page if there is one.
    pub fn finish(mut self) -> (Vec<R>, Option<String>) {
        let mut cursor = None;
        if self.is_full() {
            self.hits.truncate(self.limit);
            cursor = self.hits.last().map(|(key, _)| key.clone());
        }
        (self.hits.into_iter().map(|(_, hit)| hit).collect(), cursor)
    }

    fn is_full(&self) -> bool {
        self.hits.len() > self.limit
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_text_matches_part_of_a_name_or_label_in_any_case() {
        let labels = [("team".to_owned(), "Shop".to_owned())].into();
        assert!(SearchText::part("PASS").matches_name("db_password"));
        assert!(SearchText::part("m=sh").matches_labels(&labels));
        assert!(!SearchText::part("blog").matches_labels(&labels));
    }

    #[test]
    fn the_cursor_is_the_last_hit_of_a_full_page() {
        let mut page = SearchPage::new(String::new(), 1);
        page.scan([("a", Some(1)), ("hidden", None)]);
        assert_eq!(page.resume_after().as_deref(), Some("hidden"));
        let mut batch = [("x", Some(2)), ("y", Some(3))].into_iter();
        page.scan(&mut batch);
        assert_eq!(batch.len(), 1);
        assert_eq!(page.resume_after(), None);
        assert_eq!(page.finish(), (vec![1], Some("a".to_owned())));
    }

    #[test]
    fn the_last_page_has_no_cursor() {
        let mut page = SearchPage::new(String::new(), 0);
        page.scan([("a", Some(1))]);
        page.scan([]);
        assert_eq!(page.resume_after(), None);
        assert_eq!(page.finish(), (vec![1], None));
    }
}
