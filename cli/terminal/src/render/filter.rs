//! `--filter`, as in Docker. If there are several filters, an object has to match:
//!
//! - at least one of the filters with the keys `id`, `name` and `names`,
//! - all filters for labels,
//! - at least one filter of each other key.
//!
//! The filters `id` and `name` match a prefix. The filter `names` matches the whole name, and `id`
//! matches a whole version number. With `*` or `?`, a filter is a glob for the whole text, as in
//! the scope of an operator. Labels are never globs, because their values can contain these
//! characters.

use std::collections::BTreeMap;
use std::str::FromStr;

use keyhole_state::Pattern;

/// One filter, written `key=value`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    key: String,
    value: String,
    pattern: Option<Pattern>,
}

impl FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) =
            text.split_once('=').ok_or("a filter must be key=value, for example name=db")?;
        let key = key.trim().to_ascii_lowercase();
        let value = value.trim().to_owned();
        let is_label = key == "label" || key == "node.label";
        let pattern = if is_label || !value.contains(['*', '?']) {
            None
        } else if matches!(key.as_str(), "id" | "name" | "names") {
            Some(value.parse::<Pattern>())
        } else {
            // The other filters ignore upper and lower case.
            Some(value.to_ascii_lowercase().parse())
        };
        let pattern = pattern.transpose().map_err(|error| error.to_string())?;
        Ok(Self { key, value, pattern })
    }
}

/// The properties of an object that filters compare.
pub struct FilterSubject<'a> {
    pub id: &'a str,
    pub name: &'a str,
    /// The object's labels, if this kind of object has labels.
    pub labels: Option<&'a BTreeMap<String, String>>,
    /// Other properties. A filter compares the whole value, and ignores upper and lower case.
    pub properties: &'a [(&'static str, &'a str)],
}

impl Filter {
    /// Refuses a filter whose key the listed objects do not have.
    pub fn check(filters: &[Self], valid_keys: &[&str]) -> Result<(), String> {
        let Some(filter) = filters.iter().find(|f| !valid_keys.contains(&f.key.as_str())) else {
            return Ok(());
        };
        Err(format!("invalid filter '{}'; valid filters are {}", filter.key, valid_keys.join(", ")))
    }

    /// Refuses a filter with this key that matches none of the values that the key can have.
    pub fn check_values(
        filters: &[Self],
        key: &'static str,
        valid_values: &[&str],
    ) -> Result<(), String> {
        for filter in filters.iter().filter(|filter| filter.key == key) {
            let is_known = valid_values.iter().any(|value| {
                let subject =
                    FilterSubject { id: "", name: "", labels: None, properties: &[(key, value)] };
                Self::matches(std::slice::from_ref(filter), &subject)
            });
            if !is_known {
                return Err(format!(
                    "invalid {key} '{}'; valid values are {}",
                    filter.value,
                    valid_values.join(", ")
                ));
            }
        }
        Ok(())
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    /// The beginnings of which a name must have one. Empty if these filters may admit any name.
    pub fn name_prefixes(filters: &[Self]) -> Vec<String> {
        let prefixes = filters.iter().filter(|filter| filter.is_identity_filter()).map(|filter| {
            let literal = filter.value.split(['*', '?']).next().unwrap_or_default();
            if filter.key == "id" { "" } else { literal }
        });
        prefixes.map(str::to_owned).collect()
    }

    /// Whether `subject` passes the filters.
    pub fn matches(filters: &[Self], subject: &FilterSubject<'_>) -> bool {
        let mut by_identity = filters.iter().filter(|f| f.is_identity_filter()).peekable();
        let identity_matches =
            by_identity.peek().is_none() || by_identity.any(|f| f.matches_identity(subject));
        identity_matches
            && filters
                .iter()
                .filter(|f| !f.is_identity_filter())
                .all(|f| f.matches_property(subject, filters))
    }

    pub(super) fn is_identity_filter(&self) -> bool {
        matches!(self.key.as_str(), "id" | "name" | "names")
    }

    fn matches_identity(&self, subject: &FilterSubject<'_>) -> bool {
        if let Some(pattern) = &self.pattern {
            return pattern.matches(if self.key == "id" { subject.id } else { subject.name });
        }
        match self.key.as_str() {
            // A version number fits a `u64`, and an id does not, even if it has only digits.
            "id" if subject.id.parse::<u64>().is_ok() => subject.id == self.value,
            "id" => subject.id.starts_with(&self.value),
            "name" => subject.name.starts_with(&self.value),
            _ => subject.name == self.value,
        }
    }

    fn matches_property(&self, subject: &FilterSubject<'_>, filters: &[Self]) -> bool {
        if self.key == "label" || self.key == "node.label" {
            let (key, wanted) = match self.value.split_once('=') {
                Some((key, value)) => (key, Some(value)),
                None => (self.value.as_str(), None),
            };
            let found = subject.labels.and_then(|labels| labels.get(key));
            return found.is_some_and(|value| wanted.is_none_or(|wanted| wanted == value));
        }
        // Several values of one key are alternatives: `-f node=a -f node=b` shows objects on either
        // node.
        let mut same_key = filters.iter().filter(|f| f.key == self.key);
        same_key.any(|filter| {
            let mut others = subject.properties.iter().filter(|(key, _)| *key == filter.key);
            others.any(|(_, value)| match &filter.pattern {
                Some(pattern) => pattern.matches(&value.to_ascii_lowercase()),
                None => value.eq_ignore_ascii_case(&filter.value),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_exclude_no_name_that_matches() {
        let prefixes = |filters: &[&str]| {
            Filter::name_prefixes(&Vec::from_iter(filters.iter().map(|text| text.parse().unwrap())))
        };
        assert_eq!(prefixes(&["name=db", "names=a?c*", "label=x"]), ["db", "a"]);
        assert_eq!(prefixes(&["name=db", "id=abc", "name=*pw"]), ["db", "", ""]);
        assert!(prefixes(&["label=x"]).is_empty());
    }

    fn admits(filters: &[&str]) -> bool {
        let filters: Vec<Filter> = filters.iter().map(|f| f.parse().unwrap()).collect();
        let labels = BTreeMap::from([("env".into(), "prod".into()), ("bare".into(), "".into())]);
        Filter::matches(
            &filters,
            &FilterSubject {
                id: "abc123",
                name: "db_password",
                labels: Some(&labels),
                properties: &[("node", "alpha")],
            },
        )
    }

    #[test]
    fn any_name_or_id_filter_may_match() {
        assert!(admits(&[]));
        assert!(admits(&["name=db"]));
        assert!(admits(&["id=abc"]));
        assert!(admits(&["name=zzz", "id=abc"]));
        assert!(admits(&["names=db_password"]));
        assert!(!admits(&["names=db"]));
        assert!(!admits(&["name=password"]));
        assert!(!admits(&["name=DB"]));
    }

    #[test]
    fn stars_match_as_in_the_scope_of_an_operator() {
        for filter in ["name=db_*", "name=*word", "names=db?pass*", "id=abc*", "node=AL*"] {
            assert!(admits(&[filter]), "{filter}");
        }
        for filter in ["name=db*x", "name=DB*", "names=b*", "id=*abc", "node=b*", "label=en*"] {
            assert!(!admits(&[filter]), "{filter}");
        }
        let error = "name=[ab]*".parse::<Filter>().unwrap_err();
        assert!(error.contains("with * for any characters"), "{error}");
    }

    #[test]
    fn versions_do_not_match_by_prefix() {
        let filter = ["id=1".parse().unwrap()];
        let admits = |id| {
            Filter::matches(&filter, &FilterSubject { id, name: "", labels: None, properties: &[] })
        };
        assert!(admits("1") && !admits("10") && admits("1234567890123456789012345"));
    }

    #[test]
    fn all_label_filters_must_match() {
        assert!(admits(&["label=env"]));
        assert!(admits(&["label=env=prod", "label=bare"]));
        assert!(!admits(&["label=env=prod", "label=none"]));
        assert!(!admits(&["name=db", "label=env=dev"]));
        assert!(admits(&["label=bare="]));
    }

    #[test]
    fn filters_with_the_same_key_are_alternatives() {
        assert!(admits(&["node=beta", "node=ALPHA"]));
        assert!(!admits(&["node=beta"]));
    }

    #[test]
    fn unknown_keys_and_bad_syntax_are_reported() {
        let filters = ["colour=red".parse().unwrap()];
        let error = Filter::check(&filters, &["id", "name"]).unwrap_err();
        assert_eq!(error, "invalid filter 'colour'; valid filters are id, name");
        assert!("name".parse::<Filter>().is_err());
    }
}
