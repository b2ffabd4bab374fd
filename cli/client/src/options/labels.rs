//! Labels on the command line: `KEY=VALUE`. As in Docker, `KEY` alone has an empty value.

use std::collections::BTreeMap;
use std::str::FromStr;

use keyhole_domain::Labels;
use keyhole_terminal::failure::Failure;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    key: String,
    value: String,
}

impl FromStr for Label {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        Ok(Self { key: key.to_owned(), value: value.to_owned() })
    }
}

/// Checks labels by the same rules as the manager. If a key is given twice, the last value counts.
pub fn to_map(labels: &[Label]) -> Result<BTreeMap<String, String>, Failure> {
    validate(labels.iter().map(|l| (l.key.clone(), l.value.clone())).collect())
}

/// Returns the labels if the manager accepts them.
pub fn validate(labels: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Failure> {
    Labels::new(labels.clone()).map_err(Failure::new)?;
    Ok(labels)
}

/// All labels for a table, sorted by key: `a=1,b=2`.
pub fn joined(labels: &BTreeMap<String, String>) -> String {
    pairs(labels).join(",")
}

/// Each label as `KEY=VALUE`, sorted by key.
pub fn pairs(labels: &BTreeMap<String, String>) -> Vec<String> {
    let mut pairs: Vec<_> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
    pairs.sort();
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(texts: &[&str]) -> Result<BTreeMap<String, String>, String> {
        let labels: Vec<Label> = texts.iter().map(|t| t.parse().unwrap()).collect();
        to_map(&labels).map_err(|failure| failure.to_string())
    }

    #[test]
    fn label_values_are_optional() {
        let labels = check(&["b=2=3", "a", "b=4"]).unwrap();
        assert_eq!(pairs(&labels), ["a=", "b=4"]);
        assert_eq!(joined(&labels), "a=,b=4");
    }

    #[test]
    fn invalid_keys_are_reported() {
        for text in ["a b=c", "=x", ""] {
            assert!(check(&[text]).is_err(), "{text:?}");
        }
        assert!(check(&["a b=c"]).unwrap_err().contains("a b"));
    }
}
