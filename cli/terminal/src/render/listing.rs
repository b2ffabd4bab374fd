//! The output of `ls` and `ps`: a table like Docker's, or the format of `--format`.

use keyhole_proto::v1::{self, list_objects_request::Detail};

use super::datum::Datum;
use super::filter::Filter;
use super::table;
use super::template::Template;
use crate::console::OutputFormat;
use crate::failure::Failure;
use crate::text::printable;

/// The options of all lists.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ListOptions {
    /// Print only IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Filter the list: name=PREFIX, name=*-key, or another filter listed below
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<Filter>,
    /// Format the output: 'json', 'table {{.ID}}\t{{.Name}}' or a template like {{.Name}}
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<String>,
    /// `--output`, which every command has. With `json`, a list is JSON without `--format`, too.
    #[arg(from_global)]
    pub output: OutputFormat,
}

impl ListOptions {
    /// The request for as much of the secrets or services as these options need.
    pub fn request(&self) -> v1::ListObjectsRequest {
        let needs_only_names =
            self.prints_only_ids() && self.filters.iter().all(Filter::is_identity_filter);
        v1::ListObjectsRequest {
            name_prefixes: Filter::name_prefixes(&self.filters),
            detail: if needs_only_names { Detail::Name } else { Detail::Summary }.into(),
            ..Default::default()
        }
    }

    /// Whether the output is the whole id of each object, so that no rows are needed.
    pub fn prints_only_ids(&self) -> bool {
        self.format() == Some("{{.ID}}")
    }

    /// The format for programs, or `None` for the table for people.
    pub fn format(&self) -> Option<&str> {
        match self.format.as_deref() {
            None | Some("") if self.quiet => Some("{{.ID}}"),
            None | Some("") => (self.output == OutputFormat::Json).then_some("json"),
            Some(format) if self.quiet && format.starts_with("table") => Some("{{.ID}}"),
            format => format,
        }
    }
}

/// A default table has these fields only if a row has a value, because most lists have none.
const RARE_FIELDS: [&str; 7] = ["Pod", "Pods", "Template", "Author", "Note", "Because", "Workload"];

/// The columns and filters of one kind of list.
pub struct Columns {
    /// All fields that `--format` can use, each with its heading.
    pub headings: &'static [(&'static str, &'static str)],
    /// The fields of the default table, in order.
    pub table: &'static [&'static str],
    /// The keys of `--filter`.
    pub filters: &'static [&'static str],
}

/// A list whose options are already checked.
pub struct Listing {
    columns: &'static Columns,
    style: Style,
}

enum Style {
    Lines(Template),
    Table(Template),
    DefaultTable,
    Json,
}

impl Listing {
    /// Checks the options, before any request is sent.
    pub fn new(columns: &'static Columns, options: &ListOptions) -> Result<Self, Failure> {
        Filter::check(&options.filters, columns.filters).map_err(Failure::usage)?;
        let style = match options.format() {
            None => Style::DefaultTable,
            Some("json") => Style::Json,
            Some(format) => match format.strip_prefix("table").map(str::trim) {
                Some("") => Style::DefaultTable,
                Some(format) => Style::Table(Template::parse(format).map_err(Failure::usage)?),
                None => Style::Lines(
                    Template::parse_option(format, "json, table").map_err(Failure::usage)?,
                ),
            },
        };
        let listing = Self { columns, style };
        if let Style::Lines(template) | Style::Table(template) = &listing.style {
            // Report an unknown field now, even if the list will be empty.
            listing.heading(template)?;
        }
        Ok(listing)
    }

    /// Formats the rows.
    pub fn show(&self, rows: &[Datum]) -> Result<String, Failure> {
        match &self.style {
            Style::Json => Ok(rows.iter().map(|row| row.json() + "\n").collect()),
            Style::Lines(template) => {
                Ok(render_rows(template, rows)?.into_iter().map(|line| line + "\n").collect())
            }
            Style::Table(template) => self.render_table(template, rows),
            Style::DefaultTable => self.render_table(&self.default_table(rows)?, rows),
        }
    }

    fn render_table(&self, template: &Template, rows: &[Datum]) -> Result<String, Failure> {
        let mut lines = vec![self.heading(template)?];
        lines.extend(render_rows(template, rows)?);
        Ok(table::align(&lines))
    }

    fn default_table(&self, rows: &[Datum]) -> Result<Template, Failure> {
        let fields: Vec<_> = self
            .columns
            .table
            .iter()
            .filter(|field| {
                !RARE_FIELDS.contains(field) || rows.iter().any(|row| has_value(row, field))
            })
            .map(|field| format!("{{{{.{field}}}}}"))
            .collect();
        Template::parse(&fields.join("\t")).map_err(Failure::usage)
    }

    fn heading(&self, template: &Template) -> Result<String, Failure> {
        let headings = self.columns.headings.iter();
        let row = Datum::Record(headings.map(|(f, heading)| (*f, (*heading).into())).collect());
        template.apply_to_headings(&row).map_err(Failure::usage)
    }
}

fn render_rows(template: &Template, rows: &[Datum]) -> Result<Vec<String>, Failure> {
    rows.iter().map(|row| template.apply(row).map_err(Failure::usage)).collect()
}

fn has_value(row: &Datum, field: &str) -> bool {
    let Datum::Record(cells) = row else { return false };
    cells
        .iter()
        .any(|(name, cell)| *name == field && !matches!(cell, Datum::Text(text) if text.is_empty()))
}

/// Makes a table cell. Control characters are replaced, because they could move the cursor.
pub fn cell(text: &str) -> Datum {
    Datum::Text(printable(text))
}

/// Shortens an id to its first twelve characters, as Docker does, unless `no_trunc` is set.
pub fn truncate_id(id: &str, no_trunc: bool) -> &str {
    if no_trunc { id } else { id.get(..12).unwrap_or(id) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    static COLUMNS: Columns = Columns {
        headings: &[("ID", "ID"), ("Name", "NAME"), ("CreatedAt", "CREATED"), ("Label", "")],
        table: &["ID", "Name", "CreatedAt"],
        filters: &["id", "name"],
    };

    fn show(format: Option<&str>, quiet: bool) -> Result<String, String> {
        show_as(OutputFormat::Text, format, quiet)
    }

    fn show_as(output: OutputFormat, format: Option<&str>, quiet: bool) -> Result<String, String> {
        let format = format.map(str::to_owned);
        let options = ListOptions { quiet, format, filters: vec![], output };
        let row = |id: &str, name: &str| {
            let labels = BTreeMap::from([("com.x.my_env".to_owned(), "prod".to_owned())]);
            Datum::Record(vec![
                ("ID", id.into()),
                ("Name", name.into()),
                ("CreatedAt", "2 minutes ago".into()),
                ("Label", Datum::Lookup(labels)),
            ])
        };
        let rows = [row("aaa", "one"), row("bbb", "two")];
        Listing::new(&COLUMNS, &options)
            .and_then(|listing| listing.show(&rows))
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn the_default_is_dockers_table() {
        assert_eq!(
            show(None, false).unwrap(),
            "ID        NAME      CREATED\n\
             aaa       one       2 minutes ago\n\
             bbb       two       2 minutes ago\n"
        );
        assert_eq!(show(Some("table"), false), show(None, false));
        assert_eq!(show(Some(""), false), show(None, false));
    }

    #[test]
    fn quiet_prints_ids_instead_of_any_table() {
        for format in [None, Some(""), Some("table"), Some("table {{.Name}}")] {
            assert_eq!(show(format, true).unwrap(), "aaa\nbbb\n", "{format:?}");
        }
        assert_eq!(show(Some("{{.Name}}"), true).unwrap(), "one\ntwo\n");
    }

    #[test]
    fn lists_are_json_with_output_json() {
        let json = |format, quiet| show_as(OutputFormat::Json, format, quiet);
        assert_eq!(json(None, false), show(Some("json"), false));
        assert_eq!(json(None, true), show(None, true));
        assert_eq!(json(Some("table"), false), show(None, false), "the typed format wins");
    }

    #[test]
    fn headings_stay_readable() {
        for (format, heading) in [
            ("table{{.Name}}", "NAME"),
            ("table {{printf \"%-5s|%3d\" .Name .ID}}", "NAME | ID"),
            ("table {{$n := .Name}}{{slice $n 0 1}}", "NAME"),
            ("table {{range $i, $n := split .Name \"-\"}}{{$n}}{{end}}", "NAME"),
            ("table {{if ge .Name \"p\"}}{{.Name}}{{else if .ID}}{{.ID}}{{end}}", "NAME"),
        ] {
            let columns = Listing::new(
                &COLUMNS,
                &ListOptions { format: Some(format.to_owned()), ..ListOptions::default() },
            );
            let shown = columns.unwrap().show(&[]).unwrap();
            assert_eq!(shown, format!("{heading}\n"), "{format}");
        }
    }

    #[test]
    fn format_keywords_of_other_tools_are_refused() {
        let error = show(Some("yaml"), false).unwrap_err();
        assert!(
            error.contains("this command does not support yaml; use json, table or"),
            "{error}"
        );
    }

    #[test]
    fn formats_of_lists() {
        assert_eq!(show(None, true).unwrap(), "aaa\nbbb\n");
        assert_eq!(show(Some("{{.Name}}!"), false).unwrap(), "one!\ntwo!\n");
        assert_eq!(
            show(Some("table {{upper .Name}}\\t{{.Label \"com.x.my_env\"}}"), false).unwrap(),
            "NAME      MY ENV\nONE       prod\nTWO       prod\n"
        );
        assert_eq!(
            show(Some("json"), false).unwrap().lines().next().unwrap(),
            r#"{"ID":"aaa","Name":"one","CreatedAt":"2 minutes ago"}"#
        );
    }

    #[test]
    fn unknown_fields_are_found_without_a_row() {
        let options =
            ListOptions { format: Some("{{.Value}}".to_owned()), ..ListOptions::default() };
        let error = Listing::new(&COLUMNS, &options).err().unwrap().to_string();
        assert!(error.contains("ID, Name, CreatedAt"), "{error}");
    }

    #[test]
    fn cells_cannot_drive_the_terminal() {
        assert_eq!(cell("a\x1b[2J\tb\n").to_string(), "a [2J b ");
    }
}
