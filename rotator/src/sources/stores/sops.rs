//! A file that SOPS has encrypted, through the command `sops`. Each key at its top is an item.

use std::io::Read;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};
use tokio::process::Command;

use super::{Failure, JsonFields, PageBuilder, Stop, field_value, field_values, json_of};
use crate::stores::fetch::FetchedItem;

const MAX_FILE_BYTES: u64 = 16 << 20;

pub(super) async fn fetch(page: &mut PageBuilder<'_>) -> Result<(), Stop> {
    let [path, admin, format] = page.settings(["path", "admin", "format"])?;
    let path =
        path.ok_or_else(|| Failure::new("the setting path is missing: name the encrypted file"))?;
    let format = match format.or(Path::new(path).extension().and_then(|it| it.to_str())) {
        Some("yaml" | "yml") => "yaml",
        Some("env" | "dotenv") => "dotenv",
        Some(format @ ("json" | "ini")) => format,
        None if path.ends_with(".env") => "dotenv",
        _ => {
            return Err(Failure::new(format!(
                "the format of {path} is not known: set format to yaml, json, dotenv or ini"
            ))
            .into());
        }
    };
    // The file is read once, so that stamp and values are of the same moment.
    let mut file = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|it| it.take(MAX_FILE_BYTES + 1).read_to_end(&mut file));
    if read.map_err(|error| Failure::new(format!("cannot read {path}: {error}")))? as u64
        > MAX_FILE_BYTES
    {
        return Err(Failure::new(format!(
            "{path} has more than {} MiB; split it",
            MAX_FILE_BYTES >> 20
        ))
        .into());
    }
    if !file.windows(4).any(|bytes| bytes == b"ENC[") {
        return Err(Failure::new(format!(
            "{path} is not encrypted with SOPS, or not saved as UTF-8"
        ))
        .into());
    }
    // As JSON, sops prints only the first.
    if format == "yaml" && file.windows(6).filter(|bytes| bytes == b"\nsops:").count() > 1 {
        return Err(Failure::new(format!("{path} has several YAML documents; split it")).into());
    }
    let mut command = Command::new("sops");
    command.args(["--decrypt", "--input-type", format, "--output-type", "json", "/dev/stdin"]);
    command
        .env("SOPS_DISABLE_VERSION_CHECK", "1")
        .envs(admin.map(|key| ("SOPS_AGE_KEY_FILE", key)));
    let items: JsonFields = json_of(&mut command, &file)
        .await
        .map_err(|failure| Failure::new(format!("cannot decrypt {path}: {failure}")))?;
    // This is a hash of ciphertext, so it tells nothing about a value.
    let stamp = URL_SAFE_NO_PAD.encode(Sha256::digest(&file));
    for (name, json) in items {
        let object = serde_json::from_str::<JsonFields>(json.get()).ok();
        let fields = object
            .as_ref()
            .map_or_else(|| [(String::new(), field_value(&json))].into(), field_values);
        let written = object.unwrap_or_else(|| [("its value".to_owned(), json)].into());
        let warnings = written
            .iter()
            .filter_map(|(field, json)| Some(format!("{field} {}", doubt(format, json.get())?)))
            .collect();
        page.add(FetchedItem { warnings, ..FetchedItem::new(&name, stamp.clone(), fields) })?;
    }
    Ok(())
}

/// Why a value may not be what its author has meant.
fn doubt(format: &str, json: &str) -> Option<&'static str> {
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
    let has_syntax = json.starts_with("\"\\\"") || json.starts_with("\"'") || json.contains(" #");
    (format == "dotenv" && has_syntax)
        .then_some("has quotes or a comment, which SOPS keeps as a part of the value")
}
