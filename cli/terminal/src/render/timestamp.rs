//! `TemplateTime`: a time whose parts templates can use, as with Docker: `{{.CreatedAt.Year}}`.

use std::fmt;

use chrono::{Datelike, Timelike};

use crate::text::time;

/// A time in nanoseconds since 1970-01-01 UTC. It is printed as RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TemplateTime(pub u64);

/// The names that a template can put after a time, such as `.CreatedAt.Year`.
pub(crate) const PARTS: &str =
    "Year, Month, Day, Hour, Minute, Second, Weekday, Unix, UnixMilli, UnixNano, UTC, Format";

/// The elements of Go's layouts, and their form for `strftime` in UTC. If one element begins with
/// another element, the longer one comes first.
const ELEMENTS: [(&str, &str); 28] = [
    ("_2006", "_%Y"),
    ("January", "%B"),
    ("Jan", "%b"),
    ("Monday", "%A"),
    ("Mon", "%a"),
    ("MST", "UTC"),
    ("2006", "%Y"),
    ("-07:00", "+00:00"),
    ("-0700", "+0000"),
    ("-07", "+00"),
    ("Z07:00", "Z"),
    ("Z0700", "Z"),
    ("Z07", "Z"),
    ("_2", "%e"),
    ("01", "%m"),
    ("02", "%d"),
    ("03", "%I"),
    ("04", "%M"),
    ("05", "%S"),
    ("06", "%y"),
    ("15", "%H"),
    ("PM", "%p"),
    ("pm", "%P"),
    ("1", "%-m"),
    ("2", "%-d"),
    ("3", "%-I"),
    ("4", "%-M"),
    ("5", "%-S"),
];

impl TemplateTime {
    /// A part of the time that is a number, such as `Year`.
    pub(crate) fn number(self, part: &str) -> Option<u64> {
        let time = time::utc(self.0);
        match part {
            "Year" => time.year().try_into().ok(),
            "Day" => Some(time.day().into()),
            "Hour" => Some(time.hour().into()),
            "Minute" => Some(time.minute().into()),
            "Second" => Some(time.second().into()),
            "Unix" => Some(self.0 / 1_000_000_000),
            "UnixMilli" => Some(self.0 / 1_000_000),
            "UnixNano" => Some(self.0),
            _ => None,
        }
    }

    /// Formats the time as Go does. The layout shows how 2006-01-02 15:04:05 would look.
    pub fn format(self, layout: &str) -> String {
        let time = time::utc(self.0);
        let mut text = String::new();
        let mut rest = layout;
        while let Some(first) = rest.chars().next() {
            let element = ELEMENTS.iter().find(|(element, _)| rest.starts_with(element));
            let length = if let Some((element, strftime)) = element {
                text.push_str(&time.format(strftime).to_string());
                element.len()
            } else if let Some((fraction, length)) = fraction(rest, time.nanosecond()) {
                text.push_str(&fraction);
                length
            } else {
                text.push(first);
                first.len_utf8()
            };
            rest = &rest[length..];
        }
        text
    }
}

/// The fraction of a second for `.000` or `.999`, and the length of this element. With nines, Go
/// leaves out zeros at the end.
fn fraction(layout: &str, nanos: u32) -> Option<(String, usize)> {
    let digits = layout.strip_prefix(['.', ','])?;
    let digit = digits.chars().next().filter(|c| matches!(c, '0' | '9'))?;
    let count = digits.find(|c| c != digit).unwrap_or(digits.len());
    if digits[count..].starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let nine_digits = format!("{nanos:09}");
    let shown = count.min(9);
    let text = format!("{}{nine_digits:0<count$.shown$}", &layout[..1]);
    let trimmed = match digit {
        '9' => text.trim_end_matches('0').trim_end_matches(['.', ',']),
        _ => &text,
    };
    Some((trimmed.to_owned(), 1 + count))
}

impl fmt::Display for TemplateTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&time::rfc3339(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2023-11-04T22:03:07.120Z, a Saturday
    const EVENING: TemplateTime = TemplateTime(1_699_135_387_120_000_000);

    #[test]
    fn layouts_are_those_of_go() {
        for (layout, text) in [
            ("2006-01-02", "2023-11-04"),
            ("2006-01-02T15:04:05Z07:00", "2023-11-04T22:03:07Z"),
            ("Mon, 02 Jan 2006 15:04:05 MST", "Sat, 04 Nov 2023 22:03:07 UTC"),
            ("Monday, January 2, 06 3:4:5pm -0700", "Saturday, November 4, 23 10:3:7pm +0000"),
            ("Jan _2 15:04:05.000", "Nov  4 22:03:07.120"),
            ("05.999 05.999999 05,0", "07.12 07.12 07,1"),
            ("20060102_2006 é %", "20231104_2023 é %"),
            ("", ""),
        ] {
            assert_eq!(EVENING.format(layout), text, "{layout}");
        }
        assert_eq!(TemplateTime(0).format("3PM 1/2 Mon .999"), "12AM 1/1 Thu ");
        assert_eq!(TemplateTime(12 * 3_600_000_000_000).format("03 PM"), "12 PM");
    }

    #[test]
    fn parts_are_numbers() {
        for (part, number) in [
            ("Year", 2023),
            ("Day", 4),
            ("Hour", 22),
            ("Minute", 3),
            ("Second", 7),
            ("Unix", 1_699_135_387),
            ("UnixMilli", 1_699_135_387_120),
        ] {
            assert_eq!(EVENING.number(part), Some(number), "{part}");
        }
        assert_eq!(EVENING.number("Month"), None, "it is a word, as in Go");
    }

    #[test]
    fn unusual_layouts_do_not_panic() {
        for (layout, text) in [
            (".00000000000", ".12000000000"),
            (",9999999999999999", ",12"),
            (".", "."),
            (".01", ".11"),
            ("2006é", "2023é"),
        ] {
            assert_eq!(EVENING.format(layout), text, "{layout}");
        }
        assert_eq!(TemplateTime(u64::MAX).format("2006 Monday"), "2554 Sunday");
    }
}
