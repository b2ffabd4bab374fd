//! Compares two `.env` files that are stored as JSON objects.
//!
//! Invariant: the result has no value, and no key that may be a token.

use serde_json::value::RawValue;

use crate::functions::{fields, is_variable_name};

/// A longer part of a name may be random, as in an object from API keys to their users.
const MAX_WORD_LEN: usize = 15;
const MAX_NAME_LEN: usize = 80;
const MAX_LISTED: usize = 100;

/// Whether both are objects, and a field has become an empty text.
pub fn empties_field(before: &[u8], after: &[u8]) -> bool {
    let (Some(before), Some(after)) = (fields(before), fields(after)) else { return false };
    let is_empty = |json: &RawValue| json.get() == r#""""#;
    after
        .iter()
        .any(|(name, new)| is_empty(new) && before.get(name).is_some_and(|old| !is_empty(old)))
}

/// Lists the variables that only `before` has.
pub fn describe_lost(before: &[u8], after: &[u8]) -> Option<String> {
    let after = fields(after)?;
    let mut names = Vec::from_iter(fields(before)?.into_keys());
    names.retain(|name| !after.contains_key(name));
    let count = names.len();
    names.retain(|name| {
        is_variable_name(name)
            && name.len() <= MAX_NAME_LEN
            && name.split('_').all(|word| word.len() <= MAX_WORD_LEN)
    });
    names.truncate(MAX_LISTED);
    if count > names.len() {
        names.push(format!("{} not shown", count - names.len()));
    }
    (count > 0).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_may_be_a_token_is_only_counted() {
        let before = br#"{"A": "1", "db_url": "2", "key_0123456789abcdef": "3", "x-1": "4"}"#;
        assert_eq!(describe_lost(before, br#"{"A": ""}"#).unwrap(), "db_url, 2 not shown");
        assert_eq!(describe_lost(before, before), None);
        assert_eq!(describe_lost(b"text", before), None);
    }
}
