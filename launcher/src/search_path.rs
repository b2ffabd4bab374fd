//! Tells a command that does not exist from one that may not be executed.

use std::ffi::OsStr;
use std::io::{Error, ErrorKind};

/// Whether `program` failed to start with `error` because it does not exist. `path` is the `PATH`
/// in which it was searched.
///
/// `execvp` reports "Permission denied" for a missing program if it may not search one of the
/// directories, as happens after `su` or with Docker's `--user`.
pub fn is_missing_program(program: &OsStr, path: Option<&OsStr>, error: &Error) -> bool {
    let was_searched = !program.as_encoded_bytes().contains(&b'/');
    match (error.kind(), path) {
        (ErrorKind::NotFound, _) => true,
        (ErrorKind::PermissionDenied, Some(path)) if was_searched => {
            !std::env::split_paths(path).any(|dir| dir.join(program).exists())
        }
        _ => false,
    }
}
