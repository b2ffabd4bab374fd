//! The built-in sources for external stores, and their shared paging.
//!
//! An item's *stamp* changes with its content, like an ETag.

mod aws;
mod kubernetes;
mod selection;
mod sops;
mod vault;

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::Failure;
use crate::source::read_tail;
use crate::stores::fetch::{FetchRequest, FetchedItem, FetchedPage, FieldValue};

pub(super) const NAMES: [&str; 4] = ["vault", "aws", "kubernetes", "sops"];

/// A page ends after this time, well before the source would be killed.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// An answer is limited to 4 MiB, and Base64 adds a third.
const MAX_PAGE_BYTES: usize = 2560 << 10;
/// The allowance for the JSON syntax around a field.
const FIELD_OVERHEAD_BYTES: usize = 8;
/// The allowance for the stamp, messages and JSON syntax of an item.
const ITEM_OVERHEAD_BYTES: usize = 512;
/// The most that is read from a program or a server at once.
const MAX_INPUT_BYTES: usize = 256 << 20;

/// The fields of an item as its store writes them.
type JsonFields = BTreeMap<String, Box<RawValue>>;

pub(super) async fn fetch(name: &str, request: &FetchRequest) -> Result<FetchedPage, Failure> {
    let mut page =
        PageBuilder { request, started: Instant::now(), bytes: 0, page: FetchedPage::default() };
    let outcome = match name {
        "vault" => vault::fetch(&mut page).await,
        "aws" => aws::fetch(&mut page).await,
        "kubernetes" => kubernetes::fetch(&mut page).await,
        _ => sops::fetch(&mut page).await,
    };
    let mut page = page.page;
    let last = page.items.last().map(|item| item.name.clone());
    match outcome {
        Ok(()) => return Ok(page),
        Err(Stop::Throttled(seconds)) => page.wait = Some(seconds),
        Err(Stop::Failed(failure)) if last.is_none() => return Err(failure),
        // Keep the items so far. The next page will hit the failure again.
        Err(Stop::Full | Stop::Failed(_)) => {}
    }
    page.next = last;
    Ok(page)
}

/// Why a page stops before the store's last item.
enum Stop {
    Full,
    /// With the seconds to wait.
    Throttled(u64),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Collects a page. Items must be added in name order, because the last name is the cursor.
struct PageBuilder<'a> {
    request: &'a FetchRequest,
    started: Instant,
    bytes: usize,
    page: FetchedPage,
}

impl<'a> PageBuilder<'a> {
    /// The settings with these names. Any other one is refused, because it is probably misspelt.
    fn settings<const N: usize>(&self, names: [&str; N]) -> Result<[Option<&'a str>; N], Failure> {
        let settings = &self.request.settings;
        for (key, value) in settings.iter().filter(|(key, _)| *key != "name") {
            if !names.contains(&key.as_str()) {
                return Err(Failure::new(format!(
                    "unknown setting {key:?}: use {}",
                    names.join(", ")
                )));
            }
            if !value.is_string() && key != "whole" {
                return Err(Failure::new(format!(
                    "the setting {key} must be a string; put its value in quotes"
                )));
            }
            if let ("admin" | "ca", Some(path)) = (key.as_str(), value.as_str()) {
                super::admin::require_file(key, path.as_ref())?;
            }
        }
        Ok(names.map(|name| settings.get(name)?.as_str()))
    }

    fn is_after_cursor(&self, name: &str) -> bool {
        self.request.after.as_deref().is_none_or(|after| name > after)
    }

    fn is_known(&self, name: &str, stamp: &str) -> bool {
        self.request.known.get(name).is_some_and(|known| known == stamp)
    }

    fn add(&mut self, mut item: FetchedItem) -> Result<(), Stop> {
        if !self.is_after_cursor(&item.name) {
            return Ok(());
        }
        if self.is_known(&item.name, &item.stamp) {
            item.fields = None;
        }
        let fields = item
            .fields
            .iter()
            .flatten()
            .map(|(name, value)| name.len() + value.as_slice().len() + FIELD_OVERHEAD_BYTES);
        let mut bytes = fields.sum::<usize>();
        if bytes > MAX_PAGE_BYTES {
            item = FetchedItem::failed(
                &item.name,
                format!("its fields are too large ({bytes} bytes); split the item"),
            );
            bytes = 0;
        }
        self.bytes += bytes + item.name.len() + ITEM_OVERHEAD_BYTES;
        if self.bytes > MAX_PAGE_BYTES && !self.page.items.is_empty() {
            return Err(Stop::Full);
        }
        self.page.items.push(item);
        if self.started.elapsed() > PAGE_TIMEOUT { Err(Stop::Full) } else { Ok(()) }
    }
}

/// Unquotes a string, maps `null` to empty, and keeps everything else as compact JSON. Numbers keep
/// their exact digits.
fn field_value(json: &RawValue) -> FieldValue {
    let raw = json.get();
    if let Ok(text) = serde_json::from_str::<Option<String>>(raw) {
        return FieldValue::new(text.unwrap_or_default());
    }
    let mut in_string = false;
    let mut is_escaped = false;
    let mut compact = Vec::new();
    for byte in raw.bytes() {
        in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        if in_string || !byte.is_ascii_whitespace() {
            compact.push(byte);
        }
    }
    FieldValue::new(compact)
}

fn field_values(fields: &JsonFields) -> BTreeMap<String, FieldValue> {
    fields.iter().map(|(name, json)| (name.clone(), field_value(json))).collect()
}

/// Runs a store's CLI, and parses its output.
async fn run_json<T: DeserializeOwned>(command: &mut Command, input: &[u8]) -> Result<T, Failure> {
    let output = run_command(command, input).await?;
    let program = command.as_std().get_program().display();
    // serde's message may quote a value.
    serde_json::from_slice(&output)
        .map_err(|_| Failure::new(format!("{program} did not print the expected JSON; upgrade it")))
}

async fn run_command(command: &mut Command, input: &[u8]) -> Result<Vec<u8>, Failure> {
    let program = command.as_std().get_program().display().to_string();
    let run_error =
        |error| Failure::new(format!("cannot run {program}: {error}; install it on this machine"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(run_error)?;
    let (Some(mut stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(run_error(std::io::ErrorKind::BrokenPipe.into()));
    };
    let mut output = Vec::new();
    let write = async move { stdin.write_all(input).await };
    let read = async { stdout.take(MAX_INPUT_BYTES as u64).read_to_end(&mut output).await };
    // A failing program may not read its input. Its own error is more useful than the broken pipe.
    let (_, read, errors) = tokio::join!(write, read, read_tail(stderr));
    if read.map_err(run_error)? == MAX_INPUT_BYTES {
        return Err(Failure::new(format!(
            "{program} printed more than {} MiB; select fewer secrets",
            MAX_INPUT_BYTES >> 20
        )));
    }
    let status = child.wait().await.map_err(run_error)?;
    if !status.success() {
        let context = format!("{program} failed ({status})");
        return Err(Failure::diagnose(context, &errors.map_err(run_error)?));
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_string_fields_stay_json() {
        let json = r#"{"a": "x\ny", "b": null, "c": {"k": [1, "a \" b\\" ]}, "d": 12345678901234567890123, "e": 1.10}"#;
        let fields = field_values(&serde_json::from_str(json).unwrap());
        let texts =
            Vec::from_iter(fields.values().map(|value| str::from_utf8(value.as_slice()).unwrap()));
        assert_eq!(
            texts,
            ["x\ny", "", r#"{"k":[1,"a \" b\\"]}"#, "12345678901234567890123", "1.10"]
        );
    }
}
