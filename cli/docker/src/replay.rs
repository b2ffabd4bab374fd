//! Lets Docker's client read the files of `stack deploy` twice, even if they are pipes.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Stdio;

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
    /// Puts copies in place of the pipes in these words.
    pub(crate) fn replace_pipes(words: &mut [OsString]) -> Result<Self, Failure> {
        let paths = SHELL_DESCRIPTORS.map(|number| format!("/dev/fd/{number}"));
        let pipes =
            paths.filter(|path| std::fs::metadata(path).is_ok_and(|it| it.file_type().is_fifo()));
        let named =
            pipes.map(|pipe| Some((words.iter().position(|word| names(word, &pipe))?, pipe)));
        let named: Vec<_> = named.collect();
        let can_repeat = named.iter().all(Option::is_some);
        let mut others = Vec::new();
        for (at, pipe) in named.into_iter().flatten() {
            let copy = MemoryFile::new(File::open(&pipe).map_err(Failure::new)?)?;
            words[at] = words[at].to_string_lossy().replace(&pipe, &copy.path()).into();
            others.push(copy);
        }
        let reads_stdin = words.iter().any(|word| names(word, "-") || names(word, "/dev/stdin"));
        let stdin = reads_stdin.then(|| MemoryFile::new(std::io::stdin())).transpose()?;
        Ok(Self { stdin, _others: others, can_repeat })
    }

    /// The texts of the compose files in these words. Docker's client reports those that it cannot read.
    pub(crate) fn compose_files(&self, words: &[OsString]) -> Vec<String> {
        let mut texts = Vec::new();
        let mut words = words.iter().filter_map(|word| word.to_str());
        while let Some(word) = words.next() {
            let short = || word.strip_prefix('-')?.trim_start_matches(['d', 'q']).strip_prefix('c');
            let list = match word.strip_prefix("--compose-file").or_else(short) {
                Some("") => words.next(),
                attached => attached.map(|list| list.trim_start_matches('=')),
            };
            for path in list.into_iter().flat_map(|list| list.split(',')) {
                let path = match (path, &self.stdin) {
                    ("-" | "/dev/stdin", Some(copy)) => copy.path(),
                    _ => path.to_owned(),
                };
                if Path::new(&path).is_file() {
                    texts.extend(
                        std::fs::read(path)
                            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
                    );
                }
            }
        }
        texts
    }

    /// Standard input from its beginning. `None` if no compose file comes from there.
    pub(crate) fn stdin(&self) -> Result<Option<Stdio>, Failure> {
        let file = self.stdin.as_ref().map(|copy| File::open(copy.path())).transpose();
        Ok(file.map_err(Failure::new)?.map(Stdio::from))
    }
}

/// Whether a word is this path, alone or as the value of an option.
fn names(word: &OsString, path: &str) -> bool {
    word.to_string_lossy().trim_start_matches("-c").rsplit('=').next() == Some(path)
}
