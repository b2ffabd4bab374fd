//! Changes the labels of an object. As in Docker, removals come first and additions second.

pub(crate) mod expiry;

use std::collections::BTreeMap;

use keyhole_domain::{Labels, TakenVersions};
use tonic::Status;

use crate::status::invalid;

pub(crate) fn parse(labels: BTreeMap<String, String>) -> Result<Labels, Status> {
    Labels::new(labels.into_iter().collect()).map_err(invalid)
}

pub(crate) fn to_map(labels: &Labels) -> BTreeMap<String, String> {
    labels.as_map().clone().into_iter().collect()
}

/// The labels of a secret without those in which the managers keep their own notes.
pub(crate) fn visible(labels: &Labels) -> BTreeMap<String, String> {
    let mut visible = expiry::without_expiry(labels);
    if TakenVersions::of(labels).is_some() {
        visible.remove(TakenVersions::LABEL);
    }
    visible
}

/// The labels after the change. It is an error to remove a label that does not exist, because the
/// key is probably misspelt.
pub(crate) fn changed(
    before: &Labels,
    remove: &[String],
    add: &BTreeMap<String, String>,
) -> Result<Labels, Status> {
    let mut labels = before.as_map().clone();
    for key in remove {
        if labels.remove(key).is_none() {
            return Err(Status::not_found(format!("label {key:?} not found")));
        }
    }
    labels.extend(add.clone());
    checked(labels)
}

/// Checks labels. If they exceed a limit, the label with the expiry is left out, because operators do
/// not see it.
fn checked(mut labels: BTreeMap<String, String>) -> Result<Labels, Status> {
    match Labels::new(labels.clone()) {
        Err(_) if labels.remove(expiry::LABEL).is_some() => Labels::new(labels).map_err(invalid),
        checked => checked.map_err(invalid),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removals_come_first_and_unknown_ones_are_named() {
        let pair = |k: &str, v: &str| BTreeMap::from([(k.to_owned(), v.to_owned())]);
        let before = parse(pair("a", "1")).unwrap();
        let after = changed(&before, &["a".into()], &pair("a", "2")).unwrap();
        assert_eq!(after.value("a"), Some("2"));
        let error = changed(&before, &["b".into()], &pair("a", "2")).unwrap_err();
        assert!(error.message().contains("\"b\""), "{error}");
    }
}
