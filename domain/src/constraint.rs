//! Placement constraints say which nodes may run a service.
//!
//! A node gets only the secrets of services that it may run, so a stolen node reveals only those.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use crate::{Labels, NodeId};

/// The facts about a node that constraints compare. They are set when the node joins, or by an
/// operator. The node itself cannot change them later.
#[derive(Debug, Clone, Copy)]
pub struct NodeFacts<'a> {
    pub id: NodeId,
    pub hostname: &'a str,
    pub labels: &'a Labels,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Attribute {
    Id,
    Hostname,
    Label(String),
}

impl Attribute {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "node.id" => Some(Self::Id),
            "node.hostname" => Some(Self::Hostname),
            _ => {
                let key = text.strip_prefix("node.labels.")?;
                // The key `a!` with `==x` would be printed as `a!==x`, which parses as the key `a`
                // with `!=`. So a key must not end in `!` or `=`.
                let is_valid = !key.is_empty()
                    && !key.contains(char::is_whitespace)
                    && !key.ends_with(['!', '=']);
                is_valid.then(|| Self::Label(key.to_owned()))
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Comparison {
    Unequal,
    Equal,
    /// The value is a list with commas.
    In,
}

/// Compares `node.id`, `node.hostname` or `node.labels.KEY` with a value by `==` or `!=`, or with a
/// list of values by `in`. A missing label counts as the empty value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    attribute: Attribute,
    comparison: Comparison,
    value: String,
}

/// Why a text cannot be parsed as a constraint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error(
        "constraint {text:?} has neither '==' nor '!='; {}",
        advice(text, "write for example node.labels.zone==eu, or 'node.hostname in a,b'")
    )]
    NoOperator { text: String },
    /// The text left of the operator is not a known attribute, or has a label key that is not
    /// allowed.
    #[error(
        "constraint {text:?}: {attribute:?} is unknown; {}",
        advice(text, "use node.id, node.hostname or node.labels.KEY")
    )]
    Attribute { text: String, attribute: String },
    #[error("constraint {text:?}: the value must have 1 to 1024 bytes and no control characters")]
    Value { text: String },
}

/// Suggests the constraint that was meant, if `text` is only missing `node.` or a second `=`.
fn advice(text: &str, fallback: &str) -> String {
    let text = text.trim();
    let mut corrected = format!("node.{}", text.trim_prefix("node."));
    if split_at_operator(text).is_none() {
        corrected = corrected.replacen('=', "==", 1);
    }
    match corrected.parse::<Constraint>() {
        Ok(constraint) => format!("write '{constraint}'"),
        Err(_) => fallback.to_owned(),
    }
}

impl Constraint {
    /// Whether the node meets this constraint. Host names are case-insensitive.
    pub fn admits(&self, node: &NodeFacts<'_>) -> bool {
        self.compare(node, self.attribute == Attribute::Hostname)
    }

    /// As [`Self::admits`], by the rule of the oldest logs.
    pub fn admits_case_sensitively(&self, node: &NodeFacts<'_>) -> bool {
        self.compare(node, false)
    }

    fn compare(&self, node: &NodeFacts<'_>, ignores_case: bool) -> bool {
        let actual = match &self.attribute {
            Attribute::Id => node.id.as_str(),
            Attribute::Hostname => node.hostname,
            Attribute::Label(key) => node.labels.value(key).unwrap_or_default(),
        };
        let is_actual =
            |value: &str| value == actual || (ignores_case && value.eq_ignore_ascii_case(actual));
        match self.comparison {
            Comparison::Unequal => !is_actual(&self.value),
            Comparison::Equal => is_actual(&self.value),
            Comparison::In => self.value.split(',').any(is_actual),
        }
    }

    /// Whether it requires a label or an id. A machine can choose neither.
    pub fn requires_label_or_id(&self) -> bool {
        self.attribute != Attribute::Hostname && self.selects_machines()
    }

    /// Whether it says which machines are admitted. `!=` also admits every machine that joins later.
    pub fn selects_machines(&self) -> bool {
        self.comparison != Comparison::Unequal
    }

    /// Admits the nodes with these host names. `None` if there is none, or if a name has a comma.
    pub fn for_hostnames<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        Self::one_of(Attribute::Hostname, names.into_iter().collect())
    }

    /// Admits these nodes. `None` if there is none.
    pub fn for_ids<'a>(ids: impl IntoIterator<Item = &'a NodeId>) -> Option<Self> {
        Self::one_of(Attribute::Id, ids.into_iter().map(NodeId::as_str).collect())
    }

    fn one_of(attribute: Attribute, values: BTreeSet<&str>) -> Option<Self> {
        if values.is_empty() || values.iter().any(|value| value.contains(',')) {
            return None;
        }
        let comparison = if values.len() == 1 { Comparison::Equal } else { Comparison::In };
        Some(Self { attribute, comparison, value: Vec::from_iter(values).join(",") })
    }

    /// This constraint, but with the node's host name or id among its values. `None` unless it selects
    /// machines by those.
    pub fn admitting(&self, node: &NodeFacts<'_>) -> Option<Self> {
        let own = match self.attribute {
            Attribute::Id => node.id.as_str(),
            Attribute::Hostname => node.hostname,
            Attribute::Label(_) => return None,
        };
        if !self.selects_machines() {
            return None;
        }
        Self::one_of(self.attribute.clone(), self.value.split(',').chain([own]).collect())
    }

    /// A label with which a node meets this constraint, as `KEY=VALUE`.
    pub fn required_label(&self) -> Option<String> {
        let Attribute::Label(key) = &self.attribute else { return None };
        match self.comparison {
            Comparison::Unequal => None,
            Comparison::Equal => Some(format!("{key}={}", self.value)),
            Comparison::In => Some(format!("{key}={}", self.value.split(',').next()?)),
        }
    }

    /// Whether this constraint has a list of values.
    pub fn is_list(&self) -> bool {
        self.comparison == Comparison::In
    }

    /// Whether no node can meet both constraints, because they ask for two values of one attribute.
    pub fn excludes(&self, other: &Self) -> bool {
        self.attribute == other.attribute
            && [self.comparison, other.comparison] == [Comparison::Equal; 2]
            && !self.value.eq_ignore_ascii_case(&other.value)
    }

    /// The union of this constraint and one that it [excludes](Self::excludes).
    #[must_use]
    pub fn or(&self, other: &Self) -> Self {
        let value = format!("{},{}", self.value, other.value);
        Self { attribute: self.attribute.clone(), comparison: Comparison::In, value }
    }

    /// This constraint with the id or host name of `new` in place of that of `old`. `None` if that
    /// changes nothing.
    pub fn replacing(&self, old: &NodeFacts<'_>, new: &NodeFacts<'_>) -> Option<Self> {
        let (old, new) = match self.attribute {
            Attribute::Id => (old.id.as_str(), new.id.as_str()),
            Attribute::Hostname => (old.hostname, new.hostname),
            Attribute::Label(_) => return None,
        };
        let mut values: Vec<&str> =
            if self.is_list() { self.value.split(',').collect() } else { vec![&self.value] };
        let count = values.len();
        values.retain(|value| !value.eq_ignore_ascii_case(old));
        if values.len() == count || old.eq_ignore_ascii_case(new) {
            return None;
        }
        if !values.contains(&new) {
            values.push(new);
        }
        Some(Self { value: values.join(","), ..self.clone() })
    }

    /// As [`Self::replacing`], for a node that gets nothing through its host name. A list of names cannot
    /// take its id, and gets its name.
    pub fn replacing_with_id(&self, old: &NodeFacts<'_>, new: &NodeFacts<'_>) -> Option<Self> {
        let requires_old_name = self.comparison != Comparison::Unequal
            && self.hostname().is_some_and(|name| name.eq_ignore_ascii_case(old.hostname));
        if !requires_old_name {
            return self.replacing(old, new);
        }
        let value = new.id.to_string();
        Some(Self { attribute: Attribute::Id, comparison: Comparison::Equal, value })
    }

    /// The host name in this constraint, if it compares one.
    pub fn hostname(&self) -> Option<&str> {
        (self.attribute == Attribute::Hostname).then_some(&self.value)
    }
}

impl FromStr for Constraint {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        let excerpt = || text.chars().take(120).collect::<String>();
        let Some((left, comparison, right)) = split_at_operator(text) else {
            return Err(ConstraintError::NoOperator { text: excerpt() });
        };
        let left = left.trim();
        let Some(attribute) = Attribute::parse(left) else {
            return Err(ConstraintError::Attribute { text: excerpt(), attribute: left.to_owned() });
        };
        let values: Vec<&str> = match comparison {
            Comparison::In => right.split(',').map(str::trim).collect(),
            Comparison::Equal | Comparison::Unequal => vec![right.trim()],
        };
        if !values.iter().all(|value| is_valid_value(value)) {
            return Err(ConstraintError::Value { text: excerpt() });
        }
        Ok(Self { attribute, comparison, value: values.join(",") })
    }
}

/// Splits at the first `==` or `!=`, because the value may contain these too, or else at `in`.
fn split_at_operator(text: &str) -> Option<(&str, Comparison, &str)> {
    let split = |operator: &str, comparison: Comparison| {
        text.split_once(operator).map(|(left, right)| (left, comparison, right))
    };
    [split("==", Comparison::Equal), split("!=", Comparison::Unequal)]
        .into_iter()
        .flatten()
        .min_by_key(|(left, ..)| left.len())
        .or_else(|| split(" in ", Comparison::In))
}

fn is_valid_value(value: &str) -> bool {
    (1..=1024).contains(&value.len()) && !value.contains(char::is_control)
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.attribute {
            Attribute::Id => f.write_str("node.id")?,
            Attribute::Hostname => f.write_str("node.hostname")?,
            Attribute::Label(key) => write!(f, "node.labels.{key}")?,
        }
        let operator = match self.comparison {
            Comparison::Unequal => "!=",
            Comparison::Equal => "==",
            Comparison::In => " in ",
        };
        write!(f, "{operator}{}", self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn admits(text: &str) -> bool {
        evaluate(text, Constraint::admits)
    }

    fn evaluate(text: &str, rule: fn(&Constraint, &NodeFacts<'_>) -> bool) -> bool {
        let labels = Labels::new(BTreeMap::from([("zone".into(), "eu".into())])).unwrap();
        let id = NodeId::from_entropy([1; 16]);
        let facts = NodeFacts { id, hostname: "alpha", labels: &labels };
        rule(&text.parse().unwrap(), &facts)
    }

    #[test]
    fn equal_and_unequal() {
        assert!(admits("node.labels.zone==eu"));
        assert!(admits("node.labels.zone == eu"));
        assert!(!admits("node.labels.zone!=eu"));
        assert!(!admits("node.labels.zone==us"));
        assert!(admits("node.hostname==alpha"));
        for (text, before, now) in
            [("node.hostname==ALPHA", false, true), ("node.hostname!=ALPHA", true, false)]
        {
            let sensitively = evaluate(text, Constraint::admits_case_sensitively);
            assert_eq!((sensitively, admits(text)), (before, now), "{text}");
        }
        assert!(admits(&format!("node.id=={}", NodeId::from_entropy([1; 16]))));
    }

    #[test]
    fn a_list_admits_each_of_its_values() {
        assert!(admits("node.hostname in beta, ALPHA"));
        assert!(admits("node.labels.zone in eu"));
        assert!(!admits("node.hostname in alp,ha,alphabet"));
        assert!(!admits("node.labels.gpu in yes,no"));
        for text in ["node.labels.gpu in yes,", "node.labels.gpu in ", "node.role in a"] {
            assert!(text.parse::<Constraint>().is_err(), "{text:?}");
        }
        let parsed = |text: &str| text.parse::<Constraint>().unwrap();
        assert_eq!(parsed("node.id  in  a , b").to_string(), "node.id in a,b");
        assert!(!parsed("node.labels.x==a in b").is_list(), "as before there were lists");
    }

    #[test]
    fn a_missing_label_is_never_equal_and_always_unequal() {
        assert!(!admits("node.labels.gpu==yes"));
        assert!(admits("node.labels.gpu!=yes"));
    }

    #[test]
    fn malformed_constraints_are_rejected() {
        for text in [
            "",
            "node.id",
            "node.id=x",
            "node.role==manager",
            "node.labels.==x",
            "node.id==",
            "==x",
        ] {
            assert!(text.parse::<Constraint>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn errors_suggest_the_right_form() {
        for (text, expected) in [
            ("hostname==x", "write 'node.hostname==x'"),
            ("node.hostname=x", "write 'node.hostname==x'"),
            ("labels.zone=eu", "write 'node.labels.zone==eu'"),
            ("node.role==manager", "use node.id, node.hostname or node.labels.KEY"),
            ("eu", "for example node.labels.zone==eu"),
        ] {
            let error = text.parse::<Constraint>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn text_round_trips() {
        for text in ["node.labels.zone==eu", "node.id!=x", "node.hostname==a!=b"] {
            assert_eq!(text.parse::<Constraint>().unwrap().to_string(), text);
        }
    }

    /// If a key could end in `!` or `=`, the printed constraint would be parsed as a different one.
    #[test]
    fn a_label_does_not_end_in_half_an_operator() {
        for text in ["node.labels.one! == x", "node.labels.one= == x", "node.labels.one= != x"] {
            let refused = text.parse::<Constraint>().unwrap_err();
            assert!(matches!(refused, ConstraintError::Attribute { .. }), "{refused}");
        }
        assert!("node.labels.o!n=e == x".parse::<Constraint>().is_ok());
    }

    #[test]
    fn only_the_whole_name_of_a_node_is_replaced() {
        let labels = &Labels::default();
        let [old, new] = ["web1", "new"].map(|hostname| NodeFacts {
            id: NodeId::from_entropy([0; 16]),
            hostname,
            labels,
        });
        for (text, expected) in [
            ("node.hostname==WEB1", Some("node.hostname==new")),
            ("node.hostname!=web1", Some("node.hostname!=new")),
            ("node.hostname in web10,web1", Some("node.hostname in web10,new")),
            ("node.hostname in web1,new", Some("node.hostname in new")),
            ("node.hostname==web10", None),
            ("node.labels.role==web1", None),
        ] {
            let replaced = text.parse::<Constraint>().unwrap().replacing(&old, &new);
            assert_eq!(replaced.map(|replaced| replaced.to_string()).as_deref(), expected);
        }
    }

    /// Tries `node.labels.` followed by every sequence of one to eight characters from `a`, `!`,
    /// `=` and space.
    #[test]
    fn display_round_trips_for_all_short_inputs() {
        let mut texts = vec![String::from("node.labels.")];
        let mut accepted = 0;
        for _ in 0..8 {
            texts = texts
                .iter()
                .flat_map(|text| ['a', '!', '=', ' '].map(|letter| format!("{text}{letter}")))
                .collect();
            for text in &texts {
                let Ok(parsed) = text.parse::<Constraint>() else { continue };
                assert_eq!(parsed.to_string().parse().as_ref(), Ok(&parsed), "{text:?}");
                accepted += 1;
            }
        }
        assert!(accepted > 1_000, "{accepted}");
    }
}
