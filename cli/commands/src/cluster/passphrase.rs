//! Reads the passphrase of a backup from a file, standard input or the terminal.
//!
//! Invariant: a passphrase is only in locked memory.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::Path;

use keyhole_client::credentials::expect_file;
use keyhole_domain::passphrase::only_line;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::{EndKey, read_hidden};

const MAX_PASSPHRASE_BYTES: usize = 4096;

/// Reads a passphrase from a file or standard input. Strips a line ending or byte-order mark that
/// an editor may have added, because they could not be typed at a prompt later.
pub(super) fn read_passphrase_line(
    console: &mut Console,
    source: &Path,
) -> Result<SecretBytes, Failure> {
    let to_failure = |reason: &dyn std::fmt::Display| {
        Failure::new(format!("cannot use {}: {reason}", source.display()))
    };
    let text = read_passphrase(console, source)?;
    let line = only_line(text.as_slice()).map_err(|reason| to_failure(&reason))?;
    if line.trim() != line {
        console.warn(&format!(
            "the passphrase in {} begins or ends with white space, which is part of the \
             passphrase; include it when you restore",
            source.display()
        ));
    }
    let mut passphrase = SecretBytes::zeroed(line.len()).map_err(|e| to_failure(&e))?;
    passphrase.as_mut_slice().copy_from_slice(line.as_bytes());
    Ok(passphrase)
}

pub fn read_passphrase(console: &mut Console, source: &Path) -> Result<SecretBytes, Failure> {
    if source.as_os_str() == "-" && io::stdin().is_terminal() {
        return prompt_passphrase(console, "Passphrase: ");
    }
    expect_file("passphrase-file", source)?;
    read_secret(source, "the passphrase", MAX_PASSPHRASE_BYTES)
}

pub fn read_secret(source: &Path, description: &str, limit: usize) -> Result<SecretBytes, Failure> {
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::new(format!("cannot read {description} from {}: {error}", source.display()))
    };
    if source.as_os_str() == "-" {
        return SecretBytes::read_from(io::stdin().as_fd(), limit).map_err(|e| to_failure(&e));
    }
    let file = File::open(source).map_err(|e| to_failure(&e))?;
    SecretBytes::read_from(file.as_fd(), limit).map_err(|e| to_failure(&e))
}

pub(super) fn prompt_twice(console: &mut Console) -> Result<SecretBytes, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            "a backup must be encrypted: use --recipient AGE1... (an age public key) or \
             --passphrase-file FILE, or run this at a terminal to type a passphrase",
        ));
    }
    let first = prompt_passphrase(console, "Passphrase for the backup: ")?;
    if prompt_passphrase(console, "Repeat the passphrase: ")? == first {
        Ok(first)
    } else {
        Err(Failure::new("the two passphrases differ; nothing was written"))
    }
}

/// Reads one line from the terminal, without echo.
pub fn prompt_passphrase(console: &mut Console, prompt: &str) -> Result<SecretBytes, Failure> {
    read_hidden(console, prompt, MAX_PASSPHRASE_BYTES, EndKey::Enter)
}
