//! The values of `keyhole secret rotate` and `apply`: `NAME FILE`, or `NAME=FILE` for several.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::UNIX_EPOCH;

use clap::Args;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;
use keyhole_terminal::value::ValueOptions;

use super::remedy;

/// The option that says when a value expires.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct ExpiryOption {
    /// Set the value's expiry date; for certificates, it is detected automatically
    #[arg(long, value_name = "DATE")]
    expires: Option<Date>,
}

/// A date in nanoseconds since the Unix epoch. The time defaults to midnight UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Date(u64);

impl FromStr for Date {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_day = text.len() == "2027-01-02".len();
        let time = if is_day { format!("{text}T00:00:00Z") } else { text.to_owned() };
        humantime::parse_rfc3339(&time)
            .ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
            .and_then(|since| u64::try_from(since.as_nanos()).ok())
            .map(Self)
            .ok_or_else(|| "write it as 2027-01-02 or 2027-01-02T15:04:05Z".to_owned())
    }
}

impl ExpiryOption {
    /// The request's `expires_at` field, which is 0 without `--expires`.
    pub(super) fn expires_at(self, console: &Console) -> Result<u64, Failure> {
        match self.expires {
            None => Ok(0),
            Some(Date(at)) if at > console.now() => Ok(at),
            Some(Date(at)) => Err(Failure::usage(format!(
                "--expires {} has passed: give a date in the future",
                time::utc(at).date_naive()
            ))),
        }
    }
}

pub(super) fn print_warnings(console: &mut Console, changed: &[v1::SecretChanged]) {
    changed.iter().flat_map(|secret| &secret.warnings).for_each(|text| console.warn(text));
}

/// A secret and the file with its value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ValueSource {
    pub(super) name: String,
    source: PathBuf,
}

/// Parses `NAME FILE` or `NAME=FILE …`. A name has no `=`, so the first argument decides the form.
pub(super) fn parse_sources(args: &[String]) -> Result<Vec<ValueSource>, Failure> {
    parse(args).map_err(Failure::usage)
}

fn parse(args: &[String]) -> Result<Vec<ValueSource>, String> {
    let first = args.first().map_or("", String::as_str);
    if !first.contains('=') {
        return match args {
            [name, source] => Ok(vec![ValueSource { name: name.clone(), source: source.into() }]),
            [_] => Err(remedy::FILE_REQUIRED.into()),
            _ => {
                Err("too many arguments: write NAME FILE for one secret, or NAME=FILE for each of \
                 several"
                    .into())
            }
        };
    }
    let mut items = Vec::new();
    for (index, arg) in args.iter().enumerate() {
        match arg.split_once('=') {
            Some((name, source)) if !name.is_empty() && !source.is_empty() => {
                items.push(ValueSource { name: name.to_owned(), source: source.into() })
            }
            // The argument may be a secret value, so the error gives only its position.
            _ => return Err(format!("argument {} is not NAME=FILE", index + 1)),
        }
    }
    if items.iter().filter(|item| item.source.as_os_str() == "-").count() > 1 {
        return Err("only one value can come from standard input".into());
    }
    Ok(items)
}

/// Reads the values lazily, because an unprivileged user has little locked memory. Standard input
/// is read eagerly because typing is slow, and so is a single file, which may be a slow pipe.
pub(super) fn read(
    verb: &'static str,
    items: Vec<ValueSource>,
    options: ValueOptions,
    console: &mut Console,
) -> Result<impl Iterator<Item = Result<(String, SecretBytes), Failure>>, Failure> {
    let is_single = items.len() == 1;
    let is_eager = move |item: &ValueSource| is_single || item.source.as_os_str() == "-";
    let mut eager = match items.iter().find(|item| is_eager(item)) {
        Some(item) => Some(read_one(verb, &item.name, &item.source, options, console)?),
        None => None,
    };
    Ok(items.into_iter().map(move |item| {
        let value = match eager.take_if(|_| is_eager(&item)) {
            Some(value) => value,
            None => read_one(verb, &item.name, &item.source, options, console)?,
        };
        Ok((item.name, value))
    }))
}

/// Reads a value for `keyhole secret VERB`. A file that does not exist is often the value itself.
pub(super) fn read_one(
    verb: &str,
    name: &str,
    source: &Path,
    options: ValueOptions,
    console: &mut Console,
) -> Result<SecretBytes, Failure> {
    remedy::parse_name(name)?;
    options.read(console, name, source).map_err(|failure| {
        if source.as_os_str() == "-" || source.exists() {
            failure
        } else {
            failure.with_details(remedy::value_commands(verb, name))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Vec<(String, String)>, String> {
        let args: Vec<_> = args.iter().map(|w| (*w).to_owned()).collect();
        let pair = |i: ValueSource| (i.name, i.source.display().to_string());
        super::parse(&args).map(|list| list.into_iter().map(pair).collect())
    }

    #[test]
    fn both_argument_forms_parse() {
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(parse(&["db", "-"]), Ok(vec![pair("db", "-")]));
        assert_eq!(parse(&["db", "a=b"]), Ok(vec![pair("db", "a=b")]));
        assert_eq!(parse(&["a=x", "b=y=z"]), Ok(vec![pair("a", "x"), pair("b", "y=z")]));
        assert_eq!(parse(&["a=-", "b=f"]), Ok(vec![pair("a", "-"), pair("b", "f")]));
    }

    #[test]
    fn a_date_without_a_time_means_midnight() {
        let nanos = |text: &str| text.parse::<Date>().map(|Date(nanos)| nanos);
        assert_eq!(nanos("2023-11-15"), Ok(1_700_006_400_000_000_000));
        assert_eq!(nanos("2023-11-14T22:13:20Z"), Ok(1_700_000_000_000_000_000));
        for wrong in ["", "90d", "2023-11-31", "15.11.2023", "1969-01-01", "9999-01-01"] {
            assert!(nanos(wrong).unwrap_err().contains("2027-01-02"), "{wrong}");
        }
    }

    #[test]
    fn malformed_arguments_are_rejected() {
        for (args, expected) in [
            (&["db"][..], "secret file is required"),
            (&["a", "b", "c"], "NAME=FILE"),
            (&["a=x", "b"], "argument 2 is not NAME=FILE"),
            (&["a="], "argument 1"),
            (&["=x"], "argument 1"),
            (&["a=-", "b=-"], "one value"),
        ] {
            let error = parse(args).unwrap_err();
            assert!(error.contains(expected), "{args:?}: {error}");
        }
    }
}
