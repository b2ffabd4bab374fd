//! Reads the hand-written file with an administrator's login.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use keyhole_domain::decode_text;
use zeroize::Zeroizing;

use super::failure::Failure;

/// A login has a few lines.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// The trimmed lines of a login file, without blank lines and comments. Never printed.
pub(super) struct AdminFile(Vec<Zeroizing<String>>);

impl AdminFile {
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        require_file("admin", path)?;
        let read_error = |reason: &dyn std::fmt::Display| {
            Failure::new(format!(
                "cannot read the administrator's login in {}: {reason}",
                path.display()
            ))
        };
        let mut bytes = Zeroizing::new(Vec::new());
        let length = File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            .map_err(|error| read_error(&error))?;
        if length as u64 > MAX_FILE_BYTES {
            return Err(read_error(&format!("it is larger than {MAX_FILE_BYTES} bytes")));
        }
        Ok(Self::parse(decode_text(&bytes).map_err(|error| read_error(&error))?))
    }

    pub(super) fn parse(text: &str) -> Self {
        let lines = text
            .split(['\n', '\r'])
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with(['#', ';']));
        Self(lines.map(|line| Zeroizing::new(line.to_owned())).collect())
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|line| line.as_str())
    }
}

/// Fails unless a setting names something that exists, so that later messages may repeat it. It could be
/// the credential itself.
pub(super) fn require_file(setting: &str, path: &Path) -> Result<(), Failure> {
    let Err(error) = path.metadata() else { return Ok(()) };
    // A token may begin with a slash, but hardly with a directory of this machine.
    let is_path = path.is_absolute()
        && path.ancestors().skip(1).any(|dir| dir.parent().is_some() && dir.is_dir());
    Err(Failure::new(if is_path {
        format!("cannot read {}, which the setting {setting} names: {error}", path.display())
    } else {
        format!(
            "the setting {setting} must be the path of a file, not a credential; it is not shown, because no such file exists"
        )
    }))
}

/// The name in a line such as `[client]`.
pub(super) fn parse_group(line: &str) -> Option<&str> {
    Some(line.strip_prefix('[')?.split_once(']')?.0.trim())
}

/// Splits a line such as `user = keyhole`. The value is empty if there is no `=`.
pub(super) fn split_key_value(line: &str) -> (&str, &str) {
    line.split_once('=').map_or((line, ""), |(key, value)| (key.trim_end(), value.trim_start()))
}
