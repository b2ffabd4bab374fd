//! The end of a command's help: its examples, and the fields and filters that it knows.
//!
//! Invariant: fields and filters come from the code that prints them, so the help has all of them.

use crate::render::datum::Datum;
use crate::render::listing::Columns;

/// The end of the help of a list.
pub fn list(examples: &str, columns: &Columns) -> String {
    let fields: Vec<_> = columns
        .headings
        .iter()
        .map(|(name, _)| match *name {
            "Label" => ".Label \"KEY\"".to_owned(),
            name => format!(".{name}"),
        })
        .collect();
    format!("{examples}\n\nFields: {}\nFilters: {}", fields.join(" "), columns.filters.join(" "))
}

/// The end of the help of a command that shows objects with `datum`.
pub fn object<T: Default>(examples: &str, datum: fn(&T) -> Datum) -> String {
    format!("{examples}\n\nFields: {}", fields("", &datum(&T::default())).join(" "))
}

fn fields(path: &str, datum: &Datum) -> Vec<String> {
    match datum {
        Datum::Record(entries) => entries
            .iter()
            .flat_map(|(name, datum)| fields(&format!("{path}.{name}"), datum))
            .collect(),
        Datum::Unused => Vec::new(),
        _ => vec![path.to_owned()],
    }
}
