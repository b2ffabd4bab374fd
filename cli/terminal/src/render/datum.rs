//! `Datum`: the data for templates and for JSON output. Fields keep their order.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};

use super::timestamp::TemplateTime;

/// A dynamically typed value in a command's output.
#[derive(Debug, Clone, PartialEq)]
pub enum Datum {
    Null,
    Bool(bool),
    Number(u64),
    Text(String),
    Time(TemplateTime),
    List(Vec<Datum>),
    /// Values with keys that users chose. An unknown key is no error.
    Map(BTreeMap<String, Datum>),
    /// Values with field names that Keyhole chose. An unknown field name is an error.
    Record(Vec<(&'static str, Datum)>),
    /// Texts that a template gets by a key, as in `{{.Label "key"}}`. JSON leaves them out.
    Lookup(BTreeMap<String, String>),
    /// A time that still needs a layout, as in `{{.CreatedAt.Format "2006-01-02"}}`.
    Layout(TemplateTime),
    /// The value of a field that Docker has and Keyhole does not need. JSON leaves it out.
    Unused,
}

impl Datum {
    pub fn labels(labels: &BTreeMap<String, String>) -> Self {
        Self::Map(labels.iter().map(|(key, value)| (key.clone(), Self::from(value))).collect())
    }

    pub fn texts(texts: &[String]) -> Self {
        Self::List(texts.iter().map(Self::from).collect())
    }

    /// `nanos` counts from 1970-01-01 UTC.
    pub fn time(nanos: u64) -> Self {
        Self::Time(TemplateTime(nanos))
    }

    /// Whether a Go template treats the value as true.
    pub(crate) fn is_true(&self) -> bool {
        match self {
            Self::Null | Self::Unused => false,
            Self::Bool(value) => *value,
            Self::Number(number) => *number != 0,
            Self::Text(text) => !text.is_empty(),
            Self::List(items) => !items.is_empty(),
            Self::Map(map) => !map.is_empty(),
            Self::Time(_) | Self::Record(_) | Self::Lookup(_) | Self::Layout(_) => true,
        }
    }

    /// The value as JSON on one line.
    pub fn json(&self) -> String {
        // This cannot fail, because all keys are strings.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Prints the value as Go's `fmt` does.
impl fmt::Display for Datum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null | Self::Unused => f.write_str("<no value>"),
            Self::Bool(value) => value.fmt(f),
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => f.write_str(text),
            Self::Time(moment) => moment.fmt(f),
            Self::List(items) => {
                let items: Vec<_> = items.iter().map(ToString::to_string).collect();
                write!(f, "[{}]", items.join(" "))
            }
            Self::Map(map) => {
                let entries: Vec<_> = map.iter().map(|(k, v)| format!("{k}:{v}")).collect();
                write!(f, "map[{}]", entries.join(" "))
            }
            Self::Record(fields) => {
                let used_fields = fields.iter().filter(|(_, value)| *value != Self::Unused);
                let values: Vec<_> = used_fields.map(|(_, value)| value.to_string()).collect();
                write!(f, "{{{}}}", values.join(" "))
            }
            Self::Lookup(_) | Self::Layout(_) => Ok(()),
        }
    }
}

impl Serialize for Datum {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null | Self::Lookup(_) | Self::Layout(_) | Self::Unused => {
                serializer.serialize_unit()
            }
            Self::Bool(value) => serializer.serialize_bool(*value),
            Self::Number(number) => serializer.serialize_u64(*number),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Time(moment) => serializer.collect_str(moment),
            Self::List(items) => items.serialize(serializer),
            Self::Map(map) => map.serialize(serializer),
            Self::Record(fields) => {
                let mut map = serializer.serialize_map(None)?;
                for (name, value) in fields {
                    if !matches!(value, Self::Lookup(_) | Self::Unused) {
                        map.serialize_entry(name, value)?;
                    }
                }
                map.end()
            }
        }
    }
}

impl From<&str> for Datum {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<&String> for Datum {
    fn from(text: &String) -> Self {
        Self::Text(text.clone())
    }
}

impl From<String> for Datum {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<u64> for Datum {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<u32> for Datum {
    fn from(number: u32) -> Self {
        Self::Number(number.into())
    }
}

impl From<bool> for Datum {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_the_order_of_records_and_hides_what_only_templates_need() {
        let record = Datum::Record(vec![
            ("Name", "b".into()),
            ("ID", "a\"".into()),
            ("Label", Datum::Lookup(BTreeMap::new())),
            ("Driver", Datum::Unused),
            ("At", Datum::time(0)),
            ("None", Datum::Null),
            ("Count", 3_u64.into()),
        ]);
        assert_eq!(
            record.json(),
            r#"{"Name":"b","ID":"a\"","At":"1970-01-01T00:00:00.000000000Z","None":null,"Count":3}"#
        );
    }

    #[test]
    fn text_is_printed_as_go_does() {
        let labels = BTreeMap::from([("b".into(), "2".into()), ("a".into(), "1".into())]);
        assert_eq!(Datum::labels(&labels).to_string(), "map[a:1 b:2]");
        assert_eq!(Datum::texts(&["x".into(), "y".into()]).to_string(), "[x y]");
    }
}
