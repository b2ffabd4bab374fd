//! The values of `keyhole secret rotate` and `apply`: `NAME FILE`, or `NAME=FILE` for several.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::UNIX_EPOCH;

use clap::Args;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;

use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::text::time;
use crate::terminal::value::ValueOptions;

/// The option that says when a value expires.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct ExpiryOption {
    /// When the value expires; certificates say it themselves
    #[arg(long, value_name = "DATE")]
    expires: Option<Date>,
}

/// A typed date, in nanoseconds since 1970. Without a time, it is the beginning of this day in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Date(u64);

impl FromStr for Date {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_day = text.len() == "2027-01-02".len();
        let time = if is_day { format!("{text}T00:00:00Z") } else { text.to_owned() };
        let time = humantime::parse_rfc3339(&time).ok();
        let since = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let nanos = since.and_then(|since| u64::try_from(since.as_nanos()).ok());
        nanos.map(Self).ok_or_else(|| "write it as 2027-01-02 or 2027-01-02T15:04:05Z".to_owned())
    }
}

impl ExpiryOption {
    /// The date for the request. 0 if none was typed.
    pub(super) fn checked(self, console: &Console) -> Result<u64, Failure> {
        match self.expires {
            None => Ok(0),
            Some(Date(at)) if at > console.now() => Ok(at),
            Some(Date(at)) => Err(Failure::usage(format!(
                "--expires {} has passed: give a date in the future",
                &time::rfc3339(at)[..10]
            ))),
        }
    }

    /// Prints the manager's warnings, and another one if it did not note a typed date.
    pub(super) fn confirm(self, console: &mut Console, changed: &[v1::SecretChanged]) {
        changed.iter().flat_map(|secret| &secret.warnings).for_each(|text| console.warn(text));
        for secret in changed.iter().filter(|secret| secret.expires_at == 0) {
            if self.expires.is_some() {
                console.warn(&format!(
                    "the manager did not note when {0} expires: upgrade it if 'keyhole manager ls' shows a version \
                     before 0.2, then repeat this with 'keyhole secret apply'",
                    secret.name
                ));
            }
        }
    }
}

/// A secret and the file with its value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ValueSource {
    pub(super) name: String,
    source: PathBuf,
}

/// Parses `NAME FILE` or `NAME=FILE …`. A name has no `=`, so the first word shows which of these
/// two forms was typed.
pub(super) fn items(words: &[String], options: ValueOptions) -> Result<Vec<ValueSource>, Failure> {
    match words {
        [name] if options.generate && !name.contains('=') => {
            Ok(vec![ValueSource { name: name.clone(), source: PathBuf::new() }])
        }
        _ if options.generate => Err(Failure::usage("--generate takes one name, and no file")),
        _ => parse(words).map_err(Failure::usage),
    }
}

fn parse(words: &[String]) -> Result<Vec<ValueSource>, String> {
    let first = words.first().map_or("", String::as_str);
    if !first.contains('=') {
        return match words {
            [name, source] => Ok(vec![ValueSource { name: name.clone(), source: source.into() }]),
            [_] => Err("secret file is required: give a file name, or - for standard input".into()),
            _ => Err("several secrets are written NAME=FILE each".into()),
        };
    }
    let mut items = Vec::new();
    for (at, word) in words.iter().enumerate() {
        match word.split_once('=') {
            Some((name, source)) if !name.is_empty() && !source.is_empty() => {
                items.push(ValueSource { name: name.to_owned(), source: source.into() })
            }
            // The word may be a value, so the error has only its position.
            _ => return Err(format!("argument {} is not NAME=FILE", at + 1)),
        }
    }
    if items.iter().filter(|item| item.source.as_os_str() == "-").count() > 1 {
        return Err("only one value can come from standard input".into());
    }
    Ok(items)
}

/// Reads the values one after another, because an ordinary user has little locked memory. Typing a
/// value takes long, so the value from standard input is read at once. So is a single value, because
/// its file may be a slow pipe.
pub(super) fn read(
    items: Vec<ValueSource>,
    options: ValueOptions,
    console: &mut Console,
) -> Result<impl Iterator<Item = Result<(String, SecretBytes), Failure>>, Failure> {
    let is_single = items.len() == 1;
    let is_early = move |item: &ValueSource| is_single || item.source.as_os_str() == "-";
    let mut early = match items.iter().find(|item| is_early(item)) {
        Some(item) => Some(options.read(console, &item.name, &item.source)?),
        None => None,
    };
    Ok(items.into_iter().map(move |item| {
        let value = match early.take_if(|_| is_early(&item)) {
            Some(value) => value,
            None => options.read(console, &item.name, &item.source)?,
        };
        Ok((item.name, value))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<Vec<(String, String)>, String> {
        let words: Vec<_> = words.iter().map(|w| (*w).to_owned()).collect();
        let pair = |i: ValueSource| (i.name, i.source.display().to_string());
        super::parse(&words).map(|list| list.into_iter().map(pair).collect())
    }

    #[test]
    fn both_ways_of_writing() {
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(parse(&["db", "-"]), Ok(vec![pair("db", "-")]));
        assert_eq!(parse(&["db", "a=b"]), Ok(vec![pair("db", "a=b")]));
        assert_eq!(parse(&["a=x", "b=y=z"]), Ok(vec![pair("a", "x"), pair("b", "y=z")]));
        assert_eq!(parse(&["a=-", "b=f"]), Ok(vec![pair("a", "-"), pair("b", "f")]));
    }

    #[test]
    fn dates_have_a_time_or_begin_with_the_day() {
        let nanos = |text: &str| text.parse::<Date>().map(|Date(nanos)| nanos);
        assert_eq!(nanos("2023-11-15"), Ok(1_700_006_400_000_000_000));
        assert_eq!(nanos("2023-11-14T22:13:20Z"), Ok(1_700_000_000_000_000_000));
        for wrong in ["", "90d", "2023-11-31", "15.11.2023", "1969-01-01", "9999-01-01"] {
            assert!(nanos(wrong).unwrap_err().contains("2027-01-02"), "{wrong}");
        }
    }

    #[test]
    fn mistakes_are_told_before_anything_is_read() {
        for (words, word) in [
            (&["db"][..], "secret file is required"),
            (&["a", "b", "c"], "NAME=FILE"),
            (&["a=x", "b"], "argument 2 is not NAME=FILE"),
            (&["a="], "argument 1"),
            (&["=x"], "argument 1"),
            (&["a=-", "b=-"], "one value"),
        ] {
            let error = parse(words).unwrap_err();
            assert!(error.contains(word), "{words:?}: {error}");
        }
    }
}
