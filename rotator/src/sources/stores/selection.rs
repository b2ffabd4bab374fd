//! What a section selects in its store: a directory or a single item, and which items stay whole.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Failure, JsonFields, field_values};
use crate::stores::fetch::{FetchRequest, FetchedItem, FieldValue};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathKind {
    Directory,
    /// The item has the name `""`, so its fields follow the prefix directly.
    Item,
}

/// The settings `path`, `item` and `whole`.
pub(super) struct Selection<'a> {
    request: &'a FetchRequest,
    /// Without a trailing slash.
    pub(super) path: &'a str,
    /// `None` if it depends on what the store has.
    pub(super) kind: Option<PathKind>,
    whole: WholeItems<'a>,
}

enum WholeItems<'a> {
    All,
    Named(Vec<&'a str>),
}

impl<'a> Selection<'a> {
    /// `example` is a path for the error.
    pub(super) fn new(request: &'a FetchRequest, example: &str) -> Result<Self, Failure> {
        let [path, item] =
            ["path", "item"].map(|key| request.settings.get(key).and_then(Value::as_str));
        let (path, kind) = match (path, item) {
            (Some(path), None) if path.is_empty() || path.ends_with('/') => {
                (path, Some(PathKind::Directory))
            }
            (Some(path), None) => (path, request.after.as_deref().map(kind_from_item_name)),
            (None, Some(item)) => (item, Some(PathKind::Item)),
            (None, None) => {
                return Err(Failure::new(format!(
                    "the setting path is missing; use a path such as {example}"
                )));
            }
            (Some(_), Some(_)) => {
                return Err(Failure::new("both path and item are set: remove one"));
            }
        };
        let whole = WholeItems::parse(request.settings.get("whole")).ok_or_else(|| {
            Failure::new("the setting whole is invalid: write true, or a list of items")
        })?;
        Ok(Self { request, path: path.trim_end_matches('/'), kind, whole })
    }

    /// Resolves an ambiguous path, and warns if the store also has the other kind. An existing sync
    /// keeps its kind.
    pub(super) fn choose(
        &self,
        has_item: bool,
        has_directory: bool,
        warnings: &mut Vec<String>,
    ) -> PathKind {
        let path = self.path;
        let kind = match self.request.known.keys().next_back() {
            Some(name) => kind_from_item_name(name),
            None if has_item && !has_directory => PathKind::Item,
            None => PathKind::Directory,
        };
        match kind {
            PathKind::Directory if has_item => warnings.push(format!(
                "the directory {path}/ was read, not the item {path}; choose one with path={path}/ or item={path}"
            )),
            PathKind::Item if has_directory => warnings.push(format!(
                "the item {path} was read, not the directory {path}/; choose one with item={path} or path={path}/"
            )),
            PathKind::Directory | PathKind::Item => {}
        }
        kind
    }

    pub(super) fn is_whole(&self, name: &str) -> bool {
        match &self.whole {
            WholeItems::All => true,
            WholeItems::Named(names) => {
                names.contains(&if name.is_empty() { self.base_name() } else { name })
            }
        }
    }

    /// Returns `stamp`, with a suffix if the item stays whole.
    ///
    /// A change of `whole` must fetch the item again.
    pub(super) fn stamp(&self, name: &str, stamp: &str) -> String {
        if self.is_whole(name) { format!("{stamp} whole") } else { stamp.to_owned() }
    }

    /// The item for a JSON object.
    pub(super) fn object(&self, name: &str, stamp: &str, fields: &JsonFields) -> FetchedItem {
        if self.is_whole(name) && !fields.is_empty() {
            return self.value(
                name,
                stamp,
                FieldValue::new(serde_json::to_vec(fields).unwrap_or_default()),
            );
        }
        FetchedItem::new(name, self.stamp(name, stamp), field_values(fields))
    }

    /// An item that becomes a single secret.
    pub(super) fn value(&self, name: &str, stamp: &str, value: FieldValue) -> FetchedItem {
        // The prefix alone is not a valid secret name.
        let field = if name.is_empty() { self.base_name() } else { "" };
        FetchedItem::new(name, self.stamp(name, stamp), BTreeMap::from([(field.to_owned(), value)]))
    }

    pub(super) fn base_name(&self) -> &'a str {
        self.path.rsplit_once('/').map_or(self.path, |(_, name)| name)
    }
}

/// The kind of path that yields an item called `name`.
fn kind_from_item_name(name: &str) -> PathKind {
    if name.is_empty() { PathKind::Item } else { PathKind::Directory }
}

impl<'a> WholeItems<'a> {
    /// On the command line, every setting is a string.
    fn parse(setting: Option<&'a Value>) -> Option<Self> {
        match setting {
            None | Some(Value::Bool(false)) => Some(Self::Named(Vec::new())),
            Some(Value::Bool(true)) => Some(Self::All),
            Some(Value::String(text)) if text.eq_ignore_ascii_case("true") => Some(Self::All),
            Some(Value::String(names)) => {
                Some(Self::Named(names.split(',').map(str::trim).collect()))
            }
            Some(Value::Array(names)) => {
                names.iter().map(Value::as_str).collect::<Option<_>>().map(Self::Named)
            }
            Some(_) => None,
        }
    }
}
