//! The output of `inspect`: Docker's JSON array, one line for each object with a template, or text
//! with `--pretty`. Also the output of `status`, which shows one object.

use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};

use super::datum::Datum;
use super::template::Template;
use crate::console::OutputFormat;
use crate::failure::Failure;
use crate::text::printable;

/// The options of every `inspect`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct InspectOptions {
    /// Format the output: 'json', 'pretty' or a template like {{.Spec.Name}}
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "pretty")]
    pub format: Option<String>,
    /// Print human-readable text
    #[arg(long)]
    pub pretty: bool,
}

/// The output format of `inspect`. The options for it are already checked.
pub enum InspectFormat {
    /// A JSON array of all objects.
    Array,
    /// The same array on one line.
    ShortArray,
    /// One line for each object.
    Lines(Template),
    /// Text for people.
    Pretty,
}

impl InspectFormat {
    /// Checks the options, before any request is sent.
    pub fn new(options: &InspectOptions) -> Result<Self, Failure> {
        match options.format.as_deref() {
            None | Some("") if options.pretty => Ok(Self::Pretty),
            None | Some("") => Ok(Self::Array),
            Some("json") => Ok(Self::ShortArray),
            Some("pretty") => Ok(Self::Pretty),
            Some(format) => Self::lines(format, "json, pretty"),
        }
    }

    /// Checks the format of a command that shows one object. Without a format, it is for people.
    pub fn for_single_object(format: Option<&str>, output: OutputFormat) -> Result<Self, Failure> {
        match format {
            None | Some("") if output == OutputFormat::Json => Self::lines("{{json .}}", ""),
            None | Some("" | "pretty") => Ok(Self::Pretty),
            Some("json") => Self::lines("{{json .}}", ""),
            Some(format) => Self::lines(format, "json, pretty"),
        }
    }

    fn lines(format: &str, formats: &str) -> Result<Self, Failure> {
        Template::parse_option(format, formats).map(Self::Lines).map_err(Failure::usage)
    }

    /// Formats the objects. `pretty` formats one object for people.
    pub fn show<T>(
        &self,
        objects: &[T],
        datum: impl Fn(&T) -> Datum,
        pretty: impl Fn(&T) -> String,
    ) -> Result<String, Failure> {
        match self {
            Self::Array => Ok(array(objects.iter().map(datum).collect())),
            Self::ShortArray => Ok(Datum::List(objects.iter().map(datum).collect()).json() + "\n"),
            Self::Lines(template) => objects
                .iter()
                .map(|object| Ok(template.apply(&datum(object)).map_err(Failure::usage)? + "\n"))
                .collect(),
            Self::Pretty => Ok(objects.iter().map(pretty).collect::<Vec<_>>().join("\n")),
        }
    }
}

/// Formats a JSON array with an indentation of four spaces, as Docker does.
fn array(objects: Vec<Datum>) -> String {
    let mut bytes = Vec::new();
    let mut serializer =
        Serializer::with_formatter(&mut bytes, PrettyFormatter::with_indent(b"    "));
    // This cannot fail: it writes to memory, and all keys are strings.
    let _ = Datum::List(objects).serialize(&mut serializer);
    bytes.push(b'\n');
    String::from_utf8(bytes).unwrap_or_default()
}

/// Formats lines of `Name:   value` with all values in one column.
pub fn pretty_lines(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(name, _)| name.len() + 1).max().unwrap_or(0) + 2;
    let mut text = String::new();
    for (name, value) in lines {
        let name = format!("{name}:");
        let line = format!("{name:width$}{}", printable(value));
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a heading and a line ` - item` for each item. Empty if there are no items.
pub fn pretty_list(name: &str, items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }
    let items: String = items.iter().map(|i| format!(" - {}\n", printable(i))).collect();
    format!("{name}:\n{items}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn show(options: InspectOptions) -> Result<String, Failure> {
        let datum = |name: &&str| {
            Datum::Record(vec![
                ("Name", (*name).into()),
                ("Labels", Datum::Map(Default::default())),
            ])
        };
        let pretty =
            |name: &&str| pretty_lines(&[("Name", (*name).to_owned()), ("Long", "x".into())]);
        InspectFormat::new(&options)?.show(&["a", "b"], datum, pretty)
    }

    #[test]
    fn the_default_is_dockers_array() {
        assert_eq!(
            show(InspectOptions::default()).unwrap(),
            "[\n    {\n        \"Name\": \"a\",\n        \"Labels\": {}\n    },\n    {\n        \
             \"Name\": \"b\",\n        \"Labels\": {}\n    }\n]\n"
        );
    }

    #[test]
    fn formats_are_those_of_docker() {
        let format =
            |format: &str| show(InspectOptions { format: Some(format.to_owned()), pretty: false });
        assert_eq!(format("{{.Name}}").unwrap(), "a\nb\n");
        assert_eq!(
            format("json").unwrap(),
            "[{\"Name\":\"a\",\"Labels\":{}},{\"Name\":\"b\",\"Labels\":{}}]\n"
        );
        assert_eq!(format("").unwrap(), show(InspectOptions::default()).unwrap());
        assert_eq!(format("pretty").unwrap(), "Name:  a\nLong:  x\n\nName:  b\nLong:  x\n");
        assert!(format("yaml").unwrap_err().to_string().contains("json, pretty"));
        assert!(format("{{.Value}}").is_err());
    }

    #[test]
    fn one_object_is_for_people_or_a_line_of_json() {
        let show = |format, output| {
            let datum = |name: &&str| Datum::Record(vec![("Name", (*name).into())]);
            let pretty = |name: &&str| format!("pretty {name}\n");
            InspectFormat::for_single_object(format, output)
                .unwrap()
                .show(&["a"], datum, pretty)
                .unwrap()
        };
        for (format, output, text) in [
            (None, OutputFormat::Text, "pretty a\n"),
            (Some("pretty"), OutputFormat::Json, "pretty a\n"),
            (None, OutputFormat::Json, "{\"Name\":\"a\"}\n"),
            (Some("json"), OutputFormat::Text, "{\"Name\":\"a\"}\n"),
            (Some("{{.Name}}"), OutputFormat::Json, "a\n"),
        ] {
            assert_eq!(show(format, output), text, "{format:?} {output:?}");
        }
    }

    #[test]
    fn pretty_puts_values_in_a_column() {
        let options = InspectOptions { format: None, pretty: true };
        assert_eq!(show(options).unwrap(), "Name:  a\nLong:  x\n\nName:  b\nLong:  x\n");
    }
}
