//! `printf` of templates: the verbs of Go's `fmt` for strings, numbers and booleans.

use super::{TemplateError, TemplateMode, fail, type_name};
use crate::render::datum::Datum;

/// The greatest width. A larger one is a mistake, and could use up the memory.
const MAX_WIDTH: usize = 1_000;

/// How a value is written: the part of `%-10.3s` between `%` and the verb.
#[derive(Debug, Clone, Copy, Default)]
struct FormatSpec {
    left: bool,
    zeros: bool,
    width: usize,
    precision: Option<usize>,
}

/// Formats `values`, one for each verb. The headings of a table are always texts, also those of
/// numbers.
pub(super) fn printf(
    format: &str,
    values: &[Datum],
    mode: TemplateMode,
) -> Result<String, TemplateError> {
    let mut text = String::new();
    let mut rest = format;
    let mut values = values.iter();
    while let Some((plain, after)) = rest.split_once('%') {
        text.push_str(plain);
        let (spec, after) = parse_spec(after);
        let mut chars = after.chars();
        match chars.next() {
            Some('%') => text.push('%'),
            Some(verb) => match values.next() {
                Some(heading) if mode == TemplateMode::Headings => {
                    text.push_str(&spec.pad(&heading.to_string()));
                }
                Some(value) => {
                    text.push_str(&spec.pad(&format_value(verb, value, spec.precision)?))
                }
                None => return fail(format!("printf has no value for %{verb}")),
            },
            None => return fail("printf: the format ends with an incomplete % verb"),
        }
        rest = chars.as_str();
    }
    match values.count() {
        0 => Ok(text + rest),
        more => fail(format!("printf has {more} more values than verbs")),
    }
}

fn parse_spec(text: &str) -> (FormatSpec, &str) {
    let flags = text.find(|c| !matches!(c, '-' | '0')).unwrap_or(text.len());
    let (flags, rest) = text.split_at(flags);
    let (width, mut rest) = number(rest);
    let mut spec = FormatSpec {
        left: flags.contains('-'),
        zeros: flags.contains('0'),
        width,
        precision: None,
    };
    if let Some(after) = rest.strip_prefix('.') {
        let (precision, after) = number(after);
        spec.precision = Some(precision);
        rest = after;
    }
    (spec, rest)
}

fn number(text: &str) -> (usize, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, rest) = text.split_at(end);
    (digits.parse().unwrap_or(if digits.is_empty() { 0 } else { usize::MAX }), rest)
}

impl FormatSpec {
    fn pad(self, text: &str) -> String {
        let width = self.width.min(MAX_WIDTH);
        match self {
            Self { left: true, .. } => format!("{text:<width$}"),
            Self { zeros: true, .. } => format!("{text:0>width$}"),
            _ => format!("{text:>width$}"),
        }
    }
}

fn format_value(
    verb: char,
    value: &Datum,
    precision: Option<usize>,
) -> Result<String, TemplateError> {
    let truncate = |text: String| match precision {
        Some(max_chars) => text.chars().take(max_chars).collect(),
        None => text,
    };
    Ok(match (verb, value) {
        ('s' | 'v', value) => truncate(value.to_string()),
        ('q', Datum::List(items)) => {
            let items: Result<Vec<_>, _> =
                items.iter().map(|item| format_value(verb, item, precision)).collect();
            format!("[{}]", items?.join(" "))
        }
        ('q', value) => Datum::Text(truncate(value.to_string())).json(),
        ('d', Datum::Number(number)) => number.to_string(),
        // Lists have their numbers as texts.
        ('d', Datum::Text(text)) if text.parse::<u64>().is_ok() => text.clone(),
        ('x', Datum::Number(number)) => format!("{number:x}"),
        ('x', Datum::Text(text)) => {
            truncate(text.clone()).bytes().map(|byte| format!("{byte:02x}")).collect()
        }
        ('t', Datum::Bool(value)) => value.to_string(),
        ('d' | 'x' | 't', value) => {
            return fail(format!(
                "printf %{verb} cannot format {}; use %v, which accepts any type",
                type_name(value)
            ));
        }
        _ => {
            return fail(format!(
                "printf %{verb} is unknown; valid verbs are %s %v %d %q %x %t and %%"
            ));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbs_are_those_of_go() {
        for (format, value, text) in [
            ("%s", Datum::from("db"), "db"),
            ("%5s|%%", "db".into(), "   db|%"),
            ("%-5s|", "é".into(), "é    |"),
            ("%.2s", "éab".into(), "éa"),
            ("%v", Datum::texts(&["a".into(), "b".into()]), "[a b]"),
            ("%q", "a\"b".into(), r#""a\"b""#),
            ("%q", Datum::texts(&["a".into(), "b".into()]), r#"["a" "b"]"#),
            ("%d", 7_u64.into(), "7"),
            ("%03d", "7".into(), "007"),
            ("%x", 255_u64.into(), "ff"),
            ("%x", "hi".into(), "6869"),
            ("%t", true.into(), "true"),
        ] {
            assert_eq!(
                printf(format, &[value], TemplateMode::Values).as_deref(),
                Ok(text),
                "{format}"
            );
        }
        assert_eq!(printf("100%%", &[], TemplateMode::Values).as_deref(), Ok("100%"));
    }

    #[test]
    fn invalid_formats_are_reported() {
        for (format, values, words) in [
            ("%f", vec![Datum::from("a")], "%s %v %d"),
            ("%d", vec!["a".into()], "%d cannot format a string"),
            ("%s %s", vec!["a".into()], "no value for %s"),
            ("a", vec!["a".into()], "1 more values"),
            ("%", vec!["a".into()], "incomplete %"),
            ("%-5", vec!["a".into()], "incomplete %"),
        ] {
            let error = printf(format, &values, TemplateMode::Values).unwrap_err().to_string();
            assert!(error.contains(words), "{format}: {error}");
        }
    }

    #[test]
    fn a_huge_width_uses_no_memory() {
        let text = printf("%99999999999999999999s", &["a".into()], TemplateMode::Values).unwrap();
        assert_eq!(text.len(), MAX_WIDTH);
    }
}
