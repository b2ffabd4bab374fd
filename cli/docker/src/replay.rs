//! Lets Docker's client read the files of `stack deploy` twice, even if they are pipes.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Stdio;

use keyhole_domain::decode_text;
use keyhole_terminal::failure::Failure;

use crate::program::MemoryFile;

/// Shells give the pipes of `3<` and `<(…)` these numbers.
const SHELL_DESCRIPTORS: std::ops::Range<u32> = 3..64;

/// Copies of the pipes that a command line names.
#[derive(Debug, Default)]
pub(crate) struct ReplayedFiles {
    stdin: Option<MemoryFile>,
    _others: Vec<MemoryFile>,
    /// False if the command has another pipe, which may be the file of a secret.
    pub(crate) can_repeat: bool,
}

impl ReplayedFiles {
    /// Replaces the pipes in the arguments with in-memory copies.
    pub(crate) fn replace_pipes(args: &mut [OsString]) -> Result<Self, Failure> {
        // Find all pipes first, because copying one opens more descriptors.
        let mut named_pipes = Vec::new();
        let mut can_repeat = true;
        for fd in SHELL_DESCRIPTORS {
            let path = format!("/dev/fd/{fd}");
            if !std::fs::metadata(&path).is_ok_and(|metadata| metadata.file_type().is_fifo()) {
                continue;
            }
            match args.iter().position(|arg| refers_to(arg, &path)) {
                Some(index) => named_pipes.push((index, path)),
                None => can_repeat = false,
            }
        }
        let mut others = Vec::new();
        for (index, pipe) in named_pipes {
            let copy = MemoryFile::new(File::open(&pipe).map_err(Failure::new)?)?;
            args[index] = args[index].to_string_lossy().replace(&pipe, &copy.path()).into();
            others.push(copy);
        }
        let reads_stdin =
            args.iter().any(|arg| refers_to(arg, "-") || refers_to(arg, "/dev/stdin"));
        let stdin = if reads_stdin { Some(MemoryFile::new(std::io::stdin())?) } else { None };
        Ok(Self { stdin, _others: others, can_repeat })
    }

    /// The contents of the compose files in the arguments. Docker's client reports unreadable ones.
    pub(crate) fn compose_files(&self, args: &[OsString]) -> Result<Vec<String>, String> {
        let mut texts = Vec::new();
        let mut args = args.iter().filter_map(|arg| arg.to_str());
        while let Some(arg) = args.next() {
            let after_option = arg.strip_prefix("--compose-file").or_else(|| {
                arg.strip_prefix('-')?.trim_start_matches(['d', 'q']).strip_prefix('c')
            });
            let list = match after_option {
                Some("") => args.next(),
                attached => attached.map(|list| list.trim_start_matches('=')),
            };
            for name in list.into_iter().flat_map(|list| list.split(',')) {
                let path = match (name, &self.stdin) {
                    ("-" | "/dev/stdin", Some(copy)) => copy.path(),
                    _ => name.to_owned(),
                };
                if Path::new(&path).is_file()
                    && let Ok(bytes) = std::fs::read(path)
                {
                    let text = decode_text(&bytes).map_err(|error| format!("{name}, {error}"))?;
                    texts.push(text.to_owned());
                }
            }
        }
        Ok(texts)
    }

    /// Standard input from its beginning. `None` if no compose file comes from there.
    pub(crate) fn stdin(&self) -> Result<Option<Stdio>, Failure> {
        let Some(copy) = &self.stdin else { return Ok(None) };
        Ok(Some(File::open(copy.path()).map_err(Failure::new)?.into()))
    }
}

/// Whether an argument is this path, alone or as the value of an option.
fn refers_to(arg: &OsString, path: &str) -> bool {
    arg.to_string_lossy().trim_start_matches("-c").rsplit('=').next() == Some(path)
}
