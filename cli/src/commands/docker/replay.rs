//! Lets Docker's client read the files of `stack deploy` twice, even if they are pipes.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::process::Stdio;

use super::program::MemoryFile;
use crate::terminal::failure::Failure;

/// Shells give the pipes of `3<` and `<(…)` these numbers.
const SHELL_DESCRIPTORS: std::ops::Range<u32> = 3..64;

/// Copies of the pipes that a command line names.
#[derive(Debug, Default)]
pub(super) struct ReplayedFiles {
    stdin: Option<MemoryFile>,
    _others: Vec<MemoryFile>,
}

impl ReplayedFiles {
    /// Puts copies in place of the pipes in these words. `None` if the command has another pipe, which may
    /// be the file of a secret. Then nothing is read.
    pub(super) fn of(words: &mut [OsString]) -> Result<Option<Self>, Failure> {
        let paths = SHELL_DESCRIPTORS.map(|number| format!("/dev/fd/{number}"));
        let pipes =
            paths.filter(|path| std::fs::metadata(path).is_ok_and(|it| it.file_type().is_fifo()));
        let named =
            pipes.map(|pipe| Some((words.iter().position(|word| names(word, &pipe))?, pipe)));
        let Some(named) = named.collect::<Option<Vec<_>>>() else { return Ok(None) };
        let mut others = Vec::new();
        for (at, pipe) in named {
            let copy = MemoryFile::new(File::open(&pipe).map_err(Failure::new)?)?;
            words[at] = words[at].to_string_lossy().replace(&pipe, &copy.path()).into();
            others.push(copy);
        }
        let reads_stdin = words.iter().any(|word| names(word, "-") || names(word, "/dev/stdin"));
        let stdin = reads_stdin.then(|| MemoryFile::new(std::io::stdin())).transpose()?;
        Ok(Some(Self { stdin, _others: others }))
    }

    /// Standard input from its beginning. `None` if no compose file comes from there.
    pub(super) fn stdin(&self) -> Result<Option<Stdio>, Failure> {
        let file = self.stdin.as_ref().map(|copy| File::open(copy.path())).transpose();
        Ok(file.map_err(Failure::new)?.map(Stdio::from))
    }
}

/// Whether a word is this path, alone or as the value of an option.
fn names(word: &OsString, path: &str) -> bool {
    word.to_string_lossy().trim_start_matches("-c").rsplit('=').next() == Some(path)
}
