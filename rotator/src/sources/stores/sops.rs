//! A SOPS-encrypted file, through `sops`. Each top-level key is an item.

use std::collections::BTreeMap;
use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use tokio::process::Command;

use super::selection::Selection;
use super::{Failure, JsonFields, PageBuilder, Stop, field_value, run_command, run_json};
use crate::stores::fetch::{FetchedItem, FieldValue};

const MAX_FILE_BYTES: u64 = 16 << 20;

/// An encrypted file. It is read once, so that stamp and values are from the same moment.
struct SopsFile<'a> {
    content: Vec<u8>,
    format: &'static str,
    age_key: Option<&'a str>,
    /// A hash of the ciphertext, which says nothing about a value.
    stamp: String,
}

pub(super) async fn fetch(page: &mut PageBuilder<'_>) -> Result<(), Stop> {
    let [admin, format, ..] = page.settings(["admin", "format", "path", "whole"])?;
    let selection = Selection::new(page.request, "secrets.yaml")?;
    let path = selection.path;
    let file = SopsFile::read(path, format, admin)?;
    let root: Box<RawValue> = run_json(&mut file.decrypt_command(&[]), &file.content)
        .await
        .map_err(|failure| Failure::new(format!("cannot decrypt {path}: {failure}")))?;
    let items =
        parse_object(&root).ok_or_else(|| Failure::new(format!("{path} has no top-level keys")))?;

    if let Some(name) = manifest_name(&items) {
        // Keyhole 0.3 turned a manifest's top-level keys into items, and services use those names.
        let has_legacy_items = ["data", "stringData"]
            .iter()
            .any(|key| *key != name && page.request.known.contains_key(*key));
        if !has_legacy_items {
            if selection.is_whole(&name) {
                return Err(Failure::new(format!(
                    "{path} is a Kubernetes Secret, whose keys are files: remove the setting whole"
                ))
                .into());
            }
            return page.add(file.manifest_item(&name, &items).await);
        }
        if items.contains_key("data") {
            page.page.warnings.push(format!(
                "{path} is a Kubernetes Secret, and Keyhole keeps the values of 'data' in Base64 \
                 under their existing names; to decode them, use another prefix"
            ));
        }
    }
    if items.get("kind").is_some_and(|kind| kind.get().ends_with("List\""))
        && items.contains_key("items")
    {
        page.page.warnings.push(format!(
            "{path} is a Kubernetes list, which is not decoded; keep each Secret in its own file"
        ));
    }

    if selection.is_whole("") {
        let name =
            selection.base_name().trim_start_matches('.').split('.').next().unwrap_or_default();
        return page.add(file.whole_item(&selection, name, &root));
    }
    for (name, json) in items {
        let item = if selection.is_whole(&name) {
            file.whole_item(&selection, &name, &json)
        } else {
            file.item(page, &name, &json).await
        };
        page.add(item)?;
    }
    Ok(())
}

impl<'a> SopsFile<'a> {
    fn read(
        path: &'a str,
        format: Option<&'a str>,
        age_key: Option<&'a str>,
    ) -> Result<Self, Failure> {
        // Unlike `Path::extension`, this finds one in `.env`.
        let extension = path.rsplit_once('.').map_or("", |(_, extension)| extension);
        let format = match format.unwrap_or(extension).to_ascii_lowercase().as_str() {
            "yaml" | "yml" => "yaml",
            "env" | "dotenv" => "dotenv",
            "ini" => "ini",
            // SOPS keeps a binary file as JSON with the one key `data`.
            "json" | "binary" => "json",
            _ => {
                return Err(Failure::new(format!(
                    "the format of {path} is unknown; set format to yaml, json, dotenv, ini or \
                     binary"
                )));
            }
        };

        let mut content = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut content))
            .map_err(|error| Failure::new(format!("cannot read {path}: {error}")))?;
        if content.len() as u64 > MAX_FILE_BYTES {
            return Err(Failure::new(format!(
                "{path} is larger than {} MiB; split it",
                MAX_FILE_BYTES >> 20
            )));
        }
        if !content.windows(4).any(|bytes| bytes == b"ENC[") {
            return Err(Failure::new(format!(
                "{path} is not encrypted with SOPS, or not saved as UTF-8"
            )));
        }
        // With JSON output, sops prints only the first document.
        if format == "yaml" && content.windows(6).filter(|bytes| bytes == b"\nsops:").count() > 1 {
            return Err(Failure::new(format!("{path} has several YAML documents; split it")));
        }
        let stamp = URL_SAFE_NO_PAD.encode(Sha256::digest(&content));
        Ok(Self { content, format, age_key, stamp })
    }

    fn decrypt_command(&self, options: &[&str]) -> Command {
        let mut command = Command::new("sops");
        command.args(["--decrypt", "--input-type", self.format, "--output-type", "json"]);
        command.args(options).arg("/dev/stdin");
        command.env("SOPS_DISABLE_VERSION_CHECK", "1");
        command.envs(self.age_key.map(|key| ("SOPS_AGE_KEY_FILE", key)));
        command
    }

    async fn item(&self, page: &PageBuilder<'_>, name: &str, json: &RawValue) -> FetchedItem {
        let mut item = FetchedItem::new(name, self.stamp.clone(), BTreeMap::new());
        if is_damaged(json) {
            // Keyhole 0.3 may have stored the damaged value with the plain stamp.
            item.stamp += " binary";
        }
        if page.is_after_cursor(name) && !page.is_known(name, &item.stamp) {
            let fields =
                parse_object(json).unwrap_or_else(|| [(String::new(), json.to_owned())].into());
            self.add_fields(&mut item, name, fields, page.request.known.contains_key(name)).await;
        }
        item
    }

    /// Adds the fields below a top-level key. `is_synced` turns an error into a warning, so that the item keeps syncing.
    async fn add_fields(
        &self,
        item: &mut FetchedItem,
        key: &str,
        fields: JsonFields,
        is_synced: bool,
    ) {
        for (field, json) in fields {
            let label = if field.is_empty() { "its value" } else { &field };
            let mut value = field_value(&json);
            if is_damaged(&json) {
                let reason = format!(
                    "{label} has binary data, which SOPS cannot extract intact from this key; \
                     store it as Base64"
                );
                match self.extract([key, &field], &json).await {
                    Ok(Some(bytes)) => value = bytes,
                    Ok(None) if is_synced => item.warnings.push(reason),
                    Ok(None) => item.error = Some(reason),
                    Err(failure) => item.error = Some(failure.to_string()),
                }
            }
            if let Some(reason) = value_warning(self.format, json.get()) {
                item.warnings.push(format!("{label} {reason}"));
            }
            item.fields.get_or_insert_default().insert(field, value);
        }
    }

    /// The exact bytes of a string. `None` if `--extract` cannot give them.
    async fn extract(
        &self,
        keys: [&str; 2],
        json: &RawValue,
    ) -> Result<Option<FieldValue>, Failure> {
        if !json.get().starts_with('"') || keys.iter().any(|key| key.contains(['[', ']', '"'])) {
            return Ok(None);
        }
        let path: String =
            keys.iter().filter(|key| !key.is_empty()).map(|key| format!("[\"{key}\"]")).collect();
        let bytes =
            run_command(&mut self.decrypt_command(&["--extract", &path]), &self.content).await?;
        Ok(Some(FieldValue::new(bytes)))
    }

    fn whole_item(&self, selection: &Selection<'_>, name: &str, json: &RawValue) -> FetchedItem {
        if is_damaged(json) {
            return FetchedItem::failed(
                name,
                "it has binary data, which JSON cannot hold; store that as Base64",
            );
        }
        let mut item = selection.value(name, &self.stamp, field_value(json));
        for (field, json) in parse_object(json).unwrap_or_default() {
            if let Some(reason) = value_warning(self.format, json.get()) {
                item.warnings.push(format!("{field} {reason}"));
            }
        }
        item
    }

    /// The item that the `kubernetes` source would return after `kubectl apply`.
    async fn manifest_item(&self, name: &str, manifest: &JsonFields) -> FetchedItem {
        let section =
            |key| manifest.get(key).and_then(|json| parse_object(json)).unwrap_or_default();
        let mut fields = BTreeMap::new();
        for (key, json) in section("data") {
            let Ok(value) = serde_json::from_str::<Option<FieldValue>>(json.get()) else {
                return FetchedItem::failed(
                    name,
                    format!("{key} is not Base64, as Kubernetes requires; move it to stringData"),
                );
            };
            fields.insert(key, value.unwrap_or_default());
        }
        let mut item = FetchedItem::new(name, self.stamp.clone(), fields);
        let is_synced = false;
        self.add_fields(&mut item, "stringData", section("stringData"), is_synced).await;
        item
    }
}

fn parse_object(json: &RawValue) -> Option<JsonFields> {
    serde_json::from_str(json.get()).ok()
}

/// The name of the Kubernetes Secret that a file describes.
fn manifest_name(root: &JsonFields) -> Option<String> {
    if root.get("kind")?.get() != r#""Secret""# || root.get("apiVersion")?.get() != r#""v1""# {
        return None;
    }
    let metadata = root.get("metadata").and_then(|json| parse_object(json)).unwrap_or_default();
    let name = metadata.get("name").and_then(|json| serde_json::from_str(json.get()).ok());
    Some(name.unwrap_or_else(|| "secret".to_owned()))
}

/// Whether decryption may have lost bytes of this value.
///
/// In JSON, sops replaces each byte that is not UTF-8 with U+FFFD.
fn is_damaged(json: &RawValue) -> bool {
    json.get().contains(r"\ufffd") || json.get().contains('\u{fffd}')
}

/// Why a value may differ from what its author intended.
fn value_warning(format: &str, json: &str) -> Option<&'static str> {
    if json.starts_with(|first: char| first.is_ascii_digit() || first == '-') {
        return Some(
            "is a number, and SOPS may have changed its digits (012345 becomes 5349); put it in quotes",
        );
    }
    if format == "yaml" && json.ends_with("T00:00:00Z\"") {
        return Some("is a date, to which SOPS may have added a time; put it in quotes");
    }
    if format == "dotenv" && json.ends_with("\\r\"") {
        return Some(
            "ends with CR, because the file had CRLF; save it with LF, and encrypt it again",
        );
    }
    if format == "dotenv" && json.replace(r"\\", "").contains(r"\n") {
        return Some(
            "has a line break, because SOPS reads \\n as one; to keep those two characters, use a YAML file",
        );
    }
    let has_syntax = json.starts_with("\"\\\"") || json.starts_with("\"'") || json.contains(" #");
    (format == "dotenv" && has_syntax)
        .then_some("has quotes or a comment, which SOPS keeps as a part of the value")
}
