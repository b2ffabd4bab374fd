//! Reads the value of a secret from a file or standard input.
//!
//! Invariant: a value is in locked memory ([`SecretBytes`]). It is never in the program's
//! arguments or in an ordinary buffer.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use keyhole_domain::{MAX_SECRET_BYTES, NOT_UTF8, SecretName, ValueLenError};
use keyhole_domain::{ValueEncoding, ValueForm, has_stray_newline};
use keyhole_secmem::{ReadError, SecretBytes, harden};
use rustix::fs::{FileType, fstat, stat};

use crate::console::Console;
use crate::failure::Failure;
use crate::prompt::{EndKey, read_hidden};

const GENERATED_LETTERS: usize = 32;

/// Forbids core dumps of this process. Also, other processes without privileges can no longer read
/// its memory.
pub fn protect_process() -> Result<(), Failure> {
    #[cfg(target_os = "linux")]
    harden::set_non_dumpable().map_err(Failure::new)?;
    harden::disable_core_dumps().map_err(Failure::new)
}

/// Options for reading a value from a file or a pipe.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct ValueOptions {
    /// Remove one newline from the end of the value
    #[arg(long)]
    trim_newline: bool,
    /// Accept an empty value
    #[arg(long)]
    pub allow_empty: bool,
    #[arg(skip)]
    is_template: bool,
    #[arg(skip)]
    is_compared: bool,
}

impl ValueOptions {
    /// The same options for templates, which usually should end with a newline.
    pub fn for_templates(self) -> Self {
        Self { is_template: true, ..self }
    }

    /// The same options for a value whose end the manager compares with that of a stored one.
    pub fn for_existing(self) -> Self {
        Self { is_compared: true, ..self }
    }

    /// Reads the value of the secret `name` from `source`, a file or `-`.
    ///
    /// All bytes of a file or a pipe are kept, unless the options say otherwise. At a terminal, the
    /// last newline is removed, because a person ends the last line with Enter.
    pub fn read(
        self,
        console: &mut Console,
        name: &str,
        source: &Path,
    ) -> Result<SecretBytes, Failure> {
        // The messages below repeat the name, and an invalid one may be the value.
        name.parse::<SecretName>().map_err(Failure::new)?;
        if source.as_os_str() == "-" && io::stdin().is_terminal() {
            let prompt =
                format!("Type or paste the value of {name} (it is not shown), then Ctrl-D: ");
            let mut value = read_hidden(console, &prompt, MAX_SECRET_BYTES, EndKey::CtrlD)?;
            trim_newline(&mut value);
            return self.reject_empty(name, value);
        }
        let mut value = self.read_bytes(name, source)?;
        if self.trim_newline {
            trim_newline(&mut value);
        } else if self.is_template && value.as_slice().windows(2).any(|pair| pair == b"\r\n") {
            console.warn(&format!(
                "the template of {name} has Windows line endings (CRLF), and a shell treats the \
                 CR as part of each value; save it with LF line endings unless the program \
                 expects CRLF"
            ));
        } else if self.is_compared {
            return self.reject_empty(name, value);
        } else if !self.is_template && has_stray_newline(value.as_slice()) && is_pipe(source) {
            console.warn(&format!(
                "the value of {name} ends with a newline, which becomes part of the secret; to \
                 remove it, pass --trim-newline"
            ));
        } else if !self.is_template && value.as_slice().ends_with(b"\n") {
            console.hint(&format!(
                "The value of {name} ends with a newline, which is kept; --trim-newline leaves it out."
            ));
        }
        self.reject_empty(name, value)
    }

    /// Refuses an empty value without `--allow-empty`. It usually comes from a pipe whose first
    /// command has failed.
    fn reject_empty(self, name: &str, value: SecretBytes) -> Result<SecretBytes, Failure> {
        if value.is_empty() && !self.allow_empty {
            return Err(Failure::new(format!("secret {name}: {}", empty_value())).about(name));
        }
        Ok(value)
    }

    fn read_bytes(self, name: &str, source: &Path) -> Result<SecretBytes, Failure> {
        if source.as_os_str() == "-" {
            return self.read_from(name, "standard input", io::stdin().as_fd());
        }
        // Do not repeat `source` before the file is open. Somebody may have typed the value itself.
        let file = File::open(source).map_err(|error| {
            Failure::new(format!(
                "secret {name}: cannot open the file with its value: {error}; give a file path or \
                 - for standard input, not the value itself"
            ))
            .about(name)
        })?;
        self.read_from(name, &source.display().to_string(), file.as_fd())
    }

    fn read_from(
        self,
        name: &str,
        source: &str,
        fd: BorrowedFd<'_>,
    ) -> Result<SecretBytes, Failure> {
        let reason = match read_value(fd) {
            Ok(value) if value.is_empty() && !self.allow_empty => empty_value(),
            Ok(value) if self.is_template && value.as_slice().contains(&0) => NOT_UTF8.to_owned(),
            Ok(value) => return Ok(value),
            Err(ReadError::TooLarge { size, .. }) => ValueLenError::TooLarge { size }.to_string(),
            Err(ReadError::Io(error)) => format!("cannot read it: {error}"),
            Err(error) => error.to_string(),
        };
        Err(Failure::new(format!("secret {name}: value from {source}: {reason}")).about(name))
    }
}

/// A random value. Without a form, it has 190 bits, and needs no quotes in a URL, a shell or SQL.
pub fn generate(form: Option<ValueForm>) -> Result<SecretBytes, Failure> {
    let length = form.map_or(GENERATED_LETTERS, ValueForm::length);
    let mut value = SecretBytes::zeroed(length).map_err(Failure::new)?;
    match form {
        None => fill_with(&mut value, u8::is_ascii_alphanumeric)?,
        Some(ValueForm { encoding: ValueEncoding::Hex, .. }) => {
            fill_with(&mut value, |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))?;
        }
        Some(ValueForm { encoding: ValueEncoding::Base64, bytes }) => {
            let mut random = SecretBytes::zeroed(bytes).map_err(Failure::new)?;
            fill(random.as_mut_slice())?;
            BASE64_STANDARD
                .encode_slice(random.as_slice(), value.as_mut_slice())
                .map_err(Failure::new)?;
        }
    }
    Ok(value)
}

/// Fills a zeroed value so that each allowed byte is equally likely.
fn fill_with(value: &mut SecretBytes, is_allowed: fn(&u8) -> bool) -> Result<(), Failure> {
    for byte in value.as_mut_slice() {
        while !is_allowed(byte) {
            fill(std::slice::from_mut(byte))?;
        }
    }
    Ok(())
}

fn fill(bytes: &mut [u8]) -> Result<(), Failure> {
    getrandom::fill(bytes)
        .map_err(|error| Failure::new(format!("cannot get random bytes from the kernel: {error}")))
}

/// Reads a value, which may be empty.
pub fn read_value(fd: BorrowedFd<'_>) -> Result<SecretBytes, ReadError> {
    match SecretBytes::read_from(fd, MAX_SECRET_BYTES) {
        Err(ReadError::Empty) => Ok(SecretBytes::zeroed(0)?),
        read => read,
    }
}

fn empty_value() -> String {
    format!("{}; if it is meant to be empty, add --allow-empty", ValueLenError::Empty)
}

/// Whether `source`, a path or `-`, is a pipe. Some shells and SSH servers use sockets as pipes.
fn is_pipe(source: &Path) -> bool {
    let metadata = if source.as_os_str() == "-" { fstat(io::stdin()) } else { stat(source) };
    metadata.is_ok_and(|metadata| {
        matches!(FileType::from_raw_mode(metadata.st_mode), FileType::Fifo | FileType::Socket)
    })
}

fn trim_newline(value: &mut SecretBytes) {
    if let Some(line) = value.as_slice().strip_suffix(b"\n") {
        let length = line.trim_suffix(b"\r").len();
        value.truncate(length);
    }
}

/// Reads a key or a token from the terminal, without showing it, or from standard input. `label` is its
/// name in prompts and errors.
pub fn prompt_secret(
    console: &mut Console,
    label: &str,
    limit: usize,
) -> Result<SecretBytes, Failure> {
    if io::stdin().is_terminal() {
        return read_hidden(console, &format!("Enter {label}: "), limit, EndKey::Enter);
    }
    SecretBytes::read_from(io::stdin().as_fd(), limit).map_err(|error| {
        Failure::new(match error {
            ReadError::Empty => format!("no {label}: give it on standard input"),
            error => format!("cannot read the {label} from standard input: {error}"),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    fn file_with(contents: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(contents).unwrap();
        file
    }

    fn console() -> Console {
        Console::with_streams(Box::new(io::sink()), Box::new(io::sink()), || 0)
    }

    /// The value that is read from `source`, and whether that prints a warning.
    fn read_and_warn(options: ValueOptions, source: &Path) -> (SecretBytes, bool) {
        let log = file_with(b"");
        let err = Box::new(log.reopen().unwrap());
        let mut console = Console::with_streams(Box::new(io::sink()), err, || 0);
        let value = options.read(&mut console, "db", source).unwrap();
        (value, std::fs::read_to_string(log.path()).unwrap().contains("--trim-newline"))
    }

    fn read_piped(options: ValueOptions, bytes: &[u8]) -> (SecretBytes, bool) {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(bytes).unwrap();
        drop(writer);
        read_and_warn(options, Path::new(&format!("/proc/self/fd/{}", reader.as_raw_fd())))
    }

    #[test]
    fn a_piped_line_keeps_its_newline_with_a_warning() {
        let options = ValueOptions::default();
        let cases: [(&[u8], bool); 9] = [
            (b"pw\n", true),
            (b"pw\r\n", true),
            (b"\n", true),
            (b"{pw\n", true),
            (b"pw", false),
            (b"a\nb\n", false),
            (b"\0a\n", false),
            (b"\xff\n", false),
            (b"{\"a\": 1}\n", false),
        ];
        for (bytes, expected) in cases {
            let (value, has_warned) = read_piped(options, bytes);
            assert_eq!((value.as_slice(), has_warned), (bytes, expected));
        }
        assert!(!read_piped(options.for_templates(), b"pw\n").1);
        assert!(!read_piped(ValueOptions { trim_newline: true, ..options }, b"pw\n").1);
        assert!(!read_and_warn(options, file_with(b"pw\n").path()).1);
    }

    #[test]
    fn values_are_exact_and_limits_are_named() {
        let value: Vec<u8> = (0..512_000).map(|i| (i % 256) as u8).collect();
        let read_it =
            |bytes: &[u8]| ValueOptions::default().read_bytes("db", file_with(bytes).path());
        assert!(read_it(&value).unwrap().as_slice() == value);
        let error = read_it(&[7; 512_001]).unwrap_err().to_string();
        assert!(error.contains("512001") && error.contains("512000"), "{error}");
        let error = read_it(&[]).unwrap_err().to_string();
        assert!(error.contains("empty"), "{error}");
    }

    #[test]
    fn one_newline_at_the_end_is_left_out_on_request_only() {
        for (value, trimmed) in
            [("a\n", "a"), ("a\r\n", "a"), ("a\n\n", "a\n"), ("a\r", "a\r"), (" a ", " a ")]
        {
            let file = file_with(value.as_bytes());
            let read = |trim_newline| {
                ValueOptions { trim_newline, ..ValueOptions::default() }
                    .read(&mut console(), "db", file.path())
                    .unwrap()
            };
            assert_eq!(read(false).as_slice(), value.as_bytes());
            assert_eq!(read(true).as_slice(), trimmed.as_bytes());
        }
        let file = file_with(b"\n");
        let options = ValueOptions { trim_newline: true, ..ValueOptions::default() };
        let error = options.read(&mut console(), "db", file.path()).unwrap_err().to_string();
        assert!(error.contains("empty"), "{error}");
    }

    #[test]
    fn unreadable_files_are_named_but_never_a_typed_value() {
        let error =
            ValueOptions::default().read_bytes("db", Path::new("hunter2")).unwrap_err().to_string();
        assert!(error.contains("db") && error.contains("No such file"), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
        let error =
            ValueOptions::default().read_bytes("db", Path::new("/")).unwrap_err().to_string();
        assert!(error.contains("from /:") && error.contains("directory"), "{error}");
    }
}
