//! Edits the labels of an object. As in Docker, removals come first and additions second.

use std::collections::BTreeMap;

use keyhole_domain::Labels;

use super::PlanError;
use crate::EXPIRY_LABEL;

/// Returns the labels after the removals and additions. Removing a label that does not exist is an
/// error, because the key is probably misspelt.
pub fn edit_labels(
    before: &Labels,
    remove: &[String],
    add: &BTreeMap<String, String>,
) -> Result<Labels, PlanError> {
    let mut labels = before.as_map().clone();
    for key in remove {
        if labels.remove(key).is_none() {
            return Err(PlanError::NotFound(format!("label {key:?} not found")));
        }
    }
    labels.extend(add.clone());

    // Operators cannot see the expiry label, so it must not count against their limits.
    let mut validated = Labels::new(labels.clone());
    if validated.is_err() && labels.contains_key(EXPIRY_LABEL) {
        labels.remove(EXPIRY_LABEL);
        validated = Labels::new(labels);
    }
    validated.map_err(PlanError::invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removals_come_first_and_unknown_keys_are_reported() {
        let pair = |k: &str, v: &str| BTreeMap::from([(k.to_owned(), v.to_owned())]);
        let before = Labels::new(pair("a", "1")).unwrap();
        let after = edit_labels(&before, &["a".into()], &pair("a", "2")).unwrap();
        assert_eq!(after.value("a"), Some("2"));
        let error = edit_labels(&before, &["b".into()], &pair("a", "2")).unwrap_err();
        assert!(error.to_string().contains("\"b\""), "{error}");
    }
}
