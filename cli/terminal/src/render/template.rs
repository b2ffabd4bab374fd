//! Go-style templates for `--format`: fields, variables, pipelines, `range`, `if`, `with`, and
//! Docker's functions.
//!
//! A template is parsed once, before any request is sent. It can then be applied to any [`Datum`].
//! An error about an unknown function or field lists the known names.

mod eval;
mod function;
mod parse;
mod printf;
mod tokens;

use super::datum::Datum;
use function::Function;

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub struct Template {
    nodes: Vec<Node>,
}

/// A part of a template.
#[derive(Debug, Clone, PartialEq)]
enum Node {
    Text(String),
    Print(Pipeline),
    /// Assigns to the variable at this stack position, or declares one at the top of the stack.
    Set {
        variable: usize,
        value: Pipeline,
    },
    Branch {
        kind: Branch,
        /// How many variables the block declares. Only `range` can have two.
        variables: usize,
        on: Pipeline,
        then: Vec<Node>,
        otherwise: Vec<Node>,
    },
}

/// The kinds of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Branch {
    If,
    Range,
    With,
}

/// Commands joined by `|`. Each command gets the result of the previous command as its last
/// argument.
#[derive(Debug, Clone, PartialEq)]
struct Pipeline(Vec<Command>);

/// The operands of a command. The first one may be a function.
#[derive(Debug, Clone, PartialEq)]
struct Command(Vec<Operand>);

#[derive(Debug, Clone, PartialEq)]
enum Operand {
    /// A path from the current value: `.A.B`.
    Field(Vec<String>),
    /// A path from a variable: `$version.Size`.
    Variable {
        variable: usize,
        path: Vec<String>,
    },
    /// A path from the result of a pipeline in parentheses: `(index .X 0).Name`.
    Group {
        pipeline: Pipeline,
        path: Vec<String>,
    },
    Function(Function),
    Literal(Datum),
}

/// What a template is applied to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TemplateMode {
    /// Values. Functions work on them.
    Values,
    /// The headings of a table. All functions except `printf` return them unchanged.
    Headings,
}

/// Why a template cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateError(String);

impl std::fmt::Display for TemplateError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "--format: {}", self.0)
    }
}

fn fail<T>(message: impl Into<String>) -> Result<T, TemplateError> {
    Err(TemplateError(message.into()))
}

/// The type of a value, for error messages.
fn type_name(value: &Datum) -> &'static str {
    match value {
        Datum::Null | Datum::Unused => "nothing",
        Datum::Bool(_) => "a boolean",
        Datum::Number(_) => "a number",
        Datum::Text(_) => "a string",
        Datum::Time(_) => "a time",
        Datum::List(_) => "a list",
        Datum::Map(_) => "a map",
        Datum::Record(_) => "an object",
        Datum::Lookup(_) => "a field that takes a key",
        Datum::Layout(_) => "a field that takes a layout",
    }
}

/// Words that other tools take as formats, and names of fields. As a template, such a word would
/// print itself for each object.
const FORMAT_KEYWORDS: [&str; 24] = [
    "json", "jsonl", "yaml", "yml", "toml", "xml", "csv", "tsv", "html", "markdown", "table",
    "pretty", "raw", "plain", "text", "wide", "short", "long", "list", "id", "ids", "name",
    "names", "labels",
];

impl Template {
    /// Parses the value of `--format`. `formats` lists the command's keywords, for the error message.
    pub(crate) fn parse_option(format: &str, formats: &str) -> Result<Self, TemplateError> {
        match FORMAT_KEYWORDS.iter().find(|word| word.eq_ignore_ascii_case(format.trim())) {
            Some(word) => fail(format!(
                "this command does not support {word}; use {formats} or a Go template, such as \
                 {{{{.ID}}}}"
            )),
            None => Self::parse(format),
        }
    }

    /// Parses a template. As in Docker, `\t` and `\n` may be written as two characters.
    pub fn parse(format: &str) -> Result<Self, TemplateError> {
        let format = format.replace("\\t", "\t").replace("\\n", "\n");
        parse::template(&format).map(|nodes| Self { nodes })
    }

    /// Formats `value`.
    pub fn apply(&self, value: &Datum) -> Result<String, TemplateError> {
        eval::apply(&self.nodes, value, TemplateMode::Values)
    }

    /// Formats the headings of a table. Functions leave headings unchanged.
    pub(crate) fn apply_to_headings(&self, headings: &Datum) -> Result<String, TemplateError> {
        eval::apply(&self.nodes, headings, TemplateMode::Headings)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn sample() -> Datum {
        let labels = BTreeMap::from([("env".to_owned(), Datum::from("prod"))]);
        let version = |n: u64, current: bool| {
            Datum::Record(vec![("Version", n.into()), ("Current", current.into())])
        };
        let both = BTreeMap::from([("env".into(), "prod".into()), ("team".into(), "web".into())]);
        Datum::Record(vec![
            ("ID", "abc".into()),
            (
                "Spec",
                Datum::Record(vec![("Name", "Db_Password".into()), ("Labels", Datum::Map(labels))]),
            ),
            ("Services", Datum::texts(&["web".into(), "api".into()])),
            ("Versions", Datum::List(vec![version(1, false), version(2, true)])),
            ("PreviousSpec", Datum::Null),
            ("Driver", Datum::Unused),
            ("Both", Datum::Map(both)),
            ("CreatedAt", Datum::time(1_700_000_000_000_000_000)),
            ("Label", Datum::Lookup(BTreeMap::from([("env".to_owned(), "prod".to_owned())]))),
        ])
    }

    fn apply(format: &str) -> Result<String, String> {
        Template::parse(format)
            .and_then(|template| template.apply(&sample()))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn formats_that_docker_users_write() {
        for (format, text) in [
            ("", ""),
            ("plain", "plain"),
            ("{{.ID}}", "abc"),
            ("{{ .ID }}\\t{{.Spec.Name}}", "abc\tDb_Password"),
            ("{{json .Spec.Labels}}", r#"{"env":"prod"}"#),
            ("{{json .Spec.Name}}", r#""Db_Password""#),
            ("{{upper .Spec.Name}}", "DB_PASSWORD"),
            ("{{.Spec.Name | lower}}", "db_password"),
            ("{{lower .Spec.Name | json}}", r#""db_password""#),
            ("{{join .Services \", \"}}", "web, api"),
            ("{{.Services}}", "[web api]"),
            ("{{len .Services}}", "2"),
            ("{{index .Services 1}}", "api"),
            ("{{index .Spec.Labels \"env\"}}", "prod"),
            ("{{index .Spec.Labels \"none\"}}", ""),
            ("{{.Spec.Labels.env}}", "prod"),
            ("{{.Spec.Labels.none}}", "<no value>"),
            ("{{.PreviousSpec.Name}}", "<no value>"),
            ("{{.Label \"env\"}}{{.Label \"none\"}}", "prod"),
            ("{{range .Versions}}{{.Version}}{{if .Current}}*{{end}} {{end}}", "1 2* "),
            (
                "{{range .Versions}}{{if .Current}}now{{else}}old{{end}} {{$.ID}};{{end}}",
                "old abc;now abc;",
            ),
            ("{{with .Spec}}{{.Name}}{{end}}", "Db_Password"),
            ("{{if .PreviousSpec}}yes{{else}}no{{end}}", "no"),
            ("{{range .PreviousSpec}}x{{else}}none{{end}}", "none"),
            ("{{if eq .ID \"abc\"}}same{{end}}", "same"),
            ("{{(index .Versions 1).Version}}", "2"),
            ("a  {{- .ID -}}  b", "aabcb"),
            ("{{/* nothing */}}{{.ID}}", "abc"),
            ("{{pad .ID 1 2}}|{{truncate .ID 2}}", " abc  |ab"),
            ("{{title \"hello\"}}{{println .ID}}", "Helloabc\n"),
            ("{{range split \"a,b\" \",\"}}<{{.}}>{{end}}", "<a><b>"),
            ("{{and .ID .PreviousSpec}}{{not .ID}}", "<no value>false"),
        ] {
            assert_eq!(apply(format).as_deref(), Ok(text), "{format}");
        }
    }

    #[test]
    fn variables_live_until_their_block_ends() {
        for (format, text) in [
            ("{{$n := .ID}}{{$n}}-{{$n}}", "abc-abc"),
            ("{{$n:=.Spec}}{{$n.Name}}", "Db_Password"),
            ("{{range $k, $v := .Both}}{{$k}}={{$v}} {{end}}", "env=prod team=web "),
            ("{{range $i, $s := .Services}}{{if $i}},{{end}}{{$s}}{{end}}", "web,api"),
            ("{{range $s := .Services}}{{$s}}{{.}} {{end}}", "webweb apiapi "),
            ("{{$n := 1}}{{range .Services}}{{$n := .}}{{$n}}{{end}}{{$n}}", "webapi1"),
            ("{{$n := 1}}{{range .Services}}{{$n = .}}{{end}}{{$n}}", "api"),
            ("{{$n := 1}}{{if .ID}}{{$m := 2}}{{$n = $m}}{{end}}{{$m := 3}}{{$n}}{{$m}}", "23"),
            ("{{if .ID}}{{$m := 1}}{{end}}{{range $v := .Services}}{{$v}}{{end}}", "webapi"),
            ("{{with $s := .Spec}}{{$s.Name}}{{.Name}}{{end}}", "Db_PasswordDb_Password"),
            ("{{if $p := .PreviousSpec}}a{{else}}{{$p}}{{end}}", "<no value>"),
            ("{{range $k, $v := .PreviousSpec}}a{{else}}{{$.ID}}{{end}}", "abc"),
            (
                "{{range $v := .Versions}}{{range $.Services}}{{$v.Version}}{{.}}{{end}}{{end}}",
                "1web1api2web2api",
            ),
        ] {
            assert_eq!(apply(format).as_deref(), Ok(text), "{format}");
        }
        for format in [
            "{{$n}}",
            "{{$n = 1}}",
            "{{if .ID}}{{$n := 1}}{{end}}{{$n}}",
            "{{if .ID}}{{$n := 1}}{{else}}{{$n}}{{end}}",
            "{{range $n := .Services}}{{end}}{{$n}}",
            "{{$n := $n}}",
        ] {
            let error = Template::parse(format).unwrap_err().to_string();
            assert!(error.contains("variable $n is undefined"), "{format}: {error}");
        }
    }

    #[test]
    fn comparisons_and_else_chains_work() {
        for (format, text) in [
            ("{{if .PreviousSpec}}a{{else if .ID}}b{{else}}c{{end}}", "b"),
            (
                "{{if .Driver}}a{{else if .PreviousSpec}}b{{else if .Driver}}c{{else}}d{{end}}!",
                "d!",
            ),
            ("{{with .PreviousSpec}}a{{else with .Spec}}{{.Name}}{{end}}", "Db_Password"),
            ("{{if lt (len .Services) 3}}few{{end}}", "few"),
            (
                "{{lt 1 2}} {{le 2 2}} {{gt 1 2}} {{ge 1 2}} {{ge \"b\" \"a\"}}",
                "true true false false true",
            ),
            ("{{slice .ID 1}} {{slice .ID 0 2}} {{slice .Services 1}}", "bc ab [api]"),
            ("{{print .ID 1 2 \"x\"}}", "abc1 2x"),
            (
                "{{printf \"%s|%s\" .ID .Spec.Labels.env}} {{.ID | printf \"%5s\"}}",
                "abc|prod   abc",
            ),
        ] {
            assert_eq!(apply(format).as_deref(), Ok(text), "{format}");
        }
    }

    #[test]
    fn times_have_parts_and_are_texts_for_functions() {
        for (format, text) in [
            ("{{.CreatedAt}}", "2023-11-14T22:13:20.000000000Z"),
            ("{{json .CreatedAt}}", "\"2023-11-14T22:13:20.000000000Z\""),
            (
                "{{.CreatedAt.Year}} {{.CreatedAt.Month}} {{.CreatedAt.Unix}}",
                "2023 November 1700000000",
            ),
            ("{{.CreatedAt.Format \"2006-01-02\"}}", "2023-11-14"),
            ("{{(.CreatedAt.UTC.Format \"15:04\") | printf \"%s!\"}}", "22:13!"),
            ("{{slice .CreatedAt 0 10}} {{truncate .CreatedAt 4}}", "2023-11-14 2023"),
            ("{{index (split .CreatedAt \"T\") 0}}", "2023-11-14"),
            ("{{if eq .CreatedAt \"2023-11-14T22:13:20.000000000Z\"}}same{{end}}", "same"),
            ("{{$t := .CreatedAt}}{{$t.Day}}", "14"),
        ] {
            assert_eq!(apply(format).as_deref(), Ok(text), "{format}");
        }
    }

    #[test]
    fn unsupported_format_keywords_are_refused() {
        for word in ["yaml", "csv", "wide", "ID", "Name", " json "] {
            let error = Template::parse_option(word, "json, table").unwrap_err().to_string();
            assert!(error.contains("use json, table or"), "{word}: {error}");
        }
        for text in ["x", "one per line", "{{.ID}} yaml", "yaml:"] {
            assert!(Template::parse_option(text, "json").is_ok(), "{text}");
        }
    }

    #[test]
    fn errors_list_the_valid_choices() {
        for (format, word) in [
            ("{{.Name}}", "ID, Spec, Services, Versions, PreviousSpec"),
            ("{{.Spec.Value}}", "Name, Labels"),
            ("{{shout .ID}}", "json, upper, lower"),
            ("{{.ID", "not closed"),
            ("{{range .Services}}", "{{end}}"),
            ("{{end}}", "{{end}}"),
            ("{{else}}", "{{else}}"),
            ("{{}}", "empty"),
            ("{{.ID.Deeper}}", "Deeper"),
            ("{{join .ID \",\"}}", "join"),
            ("{{index .Services 9}}", "9"),
            ("{{\"open}}", "quote"),
            ("{{range .ID}}{{end}}", "range"),
            ("{{.ID \"argument\"}}", "argument"),
            ("{{(.ID}}", ")"),
            ("{{.ID | }}", "|"),
            ("{{range $k, $v}}{{end}}", "{{range $key, $value := .Labels}}"),
            ("{{.ID, .ID}}", "','"),
            ("{{if .ID}}{{else range .Services}}{{end}}", "{{else if .Name}}"),
            ("{{template \"x\"}}", "printf"),
            ("{{printf \"%5.2f\" .ID}}", "%s %v %d"),
            ("{{.CreatedAt.Century}}", "Year, Month"),
            ("{{.CreatedAt.Format}}x{{.CreatedAt.Format 1}}", "layout"),
            ("{{lt .ID 1}}", "lt does not accept these arguments: (a string, a number)"),
            ("{{slice .ID 2 1}}", "2 to 1"),
            ("{{slice .ID 9}}", "for length 3"),
        ] {
            let error = apply(format).unwrap_err();
            assert!(error.contains(word), "{format}: {error}");
            assert!(error.starts_with("--format: "), "{error}");
        }
    }

    #[test]
    fn deep_nesting_is_refused_and_not_a_crash() {
        let groups = format!("{{{{{}}}}}", "(".repeat(100_000));
        assert!(apply(&groups).unwrap_err().contains("nested"));
        let blocks = "{{if .ID}}".repeat(100_000);
        assert!(apply(&blocks).unwrap_err().contains("nested"));
    }
}
