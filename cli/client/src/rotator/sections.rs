//! Writes the rotator's configuration files, readable by its user whatever the umask is.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use keyhole_domain::SecretName;
use keyhole_terminal::failure::Failure;

use crate::atomic_file;

/// The text of a section with those settings that have a value.
pub fn format_section(secret: &SecretName, settings: &[(&str, Option<toml::Value>)]) -> String {
    let lines: String = settings
        .iter()
        .filter_map(|(key, value)| Some(format!("{key} = {}\n", value.as_ref()?)))
        .collect();
    if secret.as_str().contains('.') {
        format!("[\"{secret}\"]\n{lines}")
    } else {
        format!("[{secret}]\n{lines}")
    }
}

/// Formats with a single unit. `humantime` would write 60 days as months, days, hours and minutes.
pub fn format_interval(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(24 * 60 * 60, 'd'), (60 * 60, 'h'), (60, 'm')];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

/// Creates the directory that will contain `file`, as [`create_directory`] does.
pub fn create_parent(file: &Path) -> Result<(), Failure> {
    match file.parent() {
        Some(parent) => create_directory(parent),
        None => Ok(()),
    }
}

/// Creates a directory and its missing ancestors one at a time, so that each gets mode 0755.
pub fn create_directory(path: &Path) -> Result<(), Failure> {
    if path.is_empty() || path.exists() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_directory(parent)?;
    }
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755)))
        .map_err(|error| write_error(path, &error))
}

pub fn append(path: &Path, text: &str) -> Result<(), Failure> {
    if !path.exists() {
        return replace(path, text);
    }
    let file = fs::File::options().append(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| write_error(path, &error))
}

pub fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    atomic_file::replace(path, text.as_bytes(), 0o644).map_err(|error| write_error(path, &error))
}

pub fn write_error(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("cannot write {}: {error}", path.display()))
}
