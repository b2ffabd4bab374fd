//! `TemplateTime`: a time whose parts templates can use, as with Docker: `{{.CreatedAt.Year}}`.

use std::fmt;

use crate::text::time;

/// A time in nanoseconds since 1970-01-01 UTC. It is printed as RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TemplateTime(pub u64);

/// The names that a template can put after a time, such as `.CreatedAt.Year`.
pub(crate) const PARTS: &str =
    "Year, Month, Day, Hour, Minute, Second, Weekday, Unix, UnixMilli, UnixNano, UTC, Format";

/// The elements of a layout. If one element begins with another element, the longer one comes
/// first.
const ELEMENTS: [&str; 28] = [
    "_2006", "January", "Jan", "Monday", "Mon", "MST", "2006", "-07:00", "-0700", "Z07:00",
    "Z0700", "_2", "01", "02", "03", "04", "05", "06", "15", "PM", "pm", "1", "2", "3", "4", "5",
    "-07", "Z07",
];

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

/// 1970-01-01 was a Thursday.
const WEEKDAYS: [&str; 7] =
    ["Thursday", "Friday", "Saturday", "Sunday", "Monday", "Tuesday", "Wednesday"];

impl TemplateTime {
    /// A part of the time that is a number, such as `Year`.
    pub(crate) fn number(self, part: &str) -> Option<u64> {
        let layout = match part {
            "Year" => "2006",
            "Day" => "2",
            "Hour" => "15",
            "Minute" => "4",
            "Second" => "5",
            "Unix" => return Some(self.0 / 1_000_000_000),
            "UnixMilli" => return Some(self.0 / 1_000_000),
            "UnixNano" => return Some(self.0),
            _ => return None,
        };
        self.format(layout).parse().ok()
    }

    /// Formats the time as Go does. The layout shows how 2006-01-02 15:04:05 would look.
    pub fn format(self, layout: &str) -> String {
        let exact = self.to_string();
        let mut text = String::new();
        let mut rest = layout;
        while let Some(first) = rest.chars().next() {
            let length = if let Some(element) = ELEMENTS.iter().find(|e| rest.starts_with(**e)) {
                text.push_str(&self.element(element, &exact));
                element.len()
            } else if let Some((fraction, length)) = fraction(rest, &exact) {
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

    /// One element of a layout. `exact` is this time as RFC 3339.
    fn element(self, element: &str, exact: &str) -> String {
        // Offsets in `2006-01-02T15:04:05`.
        const SHORT_YEAR: usize = 2;
        const MONTH: usize = 5;
        const DAY: usize = 8;
        const HOUR: usize = 11;
        const MINUTE: usize = 14;
        const SECOND: usize = 17;

        let two_digits = |at: usize| &exact[at..at + 2];
        let short = |at: usize| two_digits(at).trim_start_matches('0');
        let hour: usize = two_digits(HOUR).parse().unwrap_or(0);
        let twelve_hours = (hour + 11) % 12 + 1;
        let month = MONTHS[two_digits(MONTH).parse::<usize>().map_or(0, |month| month.max(1) - 1)];
        let weekday = WEEKDAYS[usize::try_from(self.0 / 86_400_000_000_000 % 7).unwrap_or(0)];
        match element {
            "January" => month.to_owned(),
            "Jan" => month[..3].to_owned(),
            "Monday" => weekday.to_owned(),
            "Mon" => weekday[..3].to_owned(),
            "2006" => exact[..4].to_owned(),
            "_2006" => format!("_{}", &exact[..4]),
            "06" => two_digits(SHORT_YEAR).to_owned(),
            "01" => two_digits(MONTH).to_owned(),
            "1" => short(MONTH).to_owned(),
            "02" => two_digits(DAY).to_owned(),
            "2" => short(DAY).to_owned(),
            "_2" => format!("{:>2}", short(DAY)),
            "15" => two_digits(HOUR).to_owned(),
            "03" => format!("{twelve_hours:02}"),
            "3" => twelve_hours.to_string(),
            "04" => two_digits(MINUTE).to_owned(),
            "4" => two_digits(MINUTE).parse().unwrap_or(0_u8).to_string(),
            "05" => two_digits(SECOND).to_owned(),
            "5" => two_digits(SECOND).parse().unwrap_or(0_u8).to_string(),
            "PM" => if hour < 12 { "AM" } else { "PM" }.to_owned(),
            "pm" => if hour < 12 { "am" } else { "pm" }.to_owned(),
            "MST" => "UTC".to_owned(),
            "-07:00" => "+00:00".to_owned(),
            "-0700" => "+0000".to_owned(),
            "-07" => "+00".to_owned(),
            // "Z07:00", "Z0700" and "Z07"
            _ => "Z".to_owned(),
        }
    }
}

/// The fraction of a second for `.000` or `.999`, and the length of this element. With nines, Go
/// leaves out zeros at the end.
fn fraction(layout: &str, exact: &str) -> Option<(String, usize)> {
    let digits = layout.strip_prefix(['.', ','])?;
    let digit = digits.chars().next().filter(|c| matches!(c, '0' | '9'))?;
    let count = digits.find(|c| c != digit).unwrap_or(digits.len());
    if digits[count..].starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let text = format!("{}{:0<count$}", &layout[..1], &exact[20..20 + count.min(9)]);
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
