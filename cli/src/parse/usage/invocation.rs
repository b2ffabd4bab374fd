//! Splits a command line that may be invalid into its command, options and positional arguments.
//!
//! Invariant: only `path` is safe to print. Any typed word may be the value of a secret.

use std::ffi::OsString;

use clap::{Arg, Command, CommandFactory};

use crate::parse::args::Cli;

/// A command line, up to `--` or the command of a child process.
pub(super) struct Invocation {
    pub(super) root: Command,
    /// The innermost command that was recognised.
    pub(super) command: Command,
    /// The full name of `command`, such as `keyhole secret ls`.
    pub(super) path: String,
    /// Each option as it was typed, with the word that follows it.
    pub(super) options: Vec<(String, Option<String>)>,
    pub(super) positionals: Vec<String>,
}

impl Invocation {
    pub(super) fn new(argv: &[OsString]) -> Self {
        let root = Cli::command();
        let mut typed = Self {
            command: root.clone(),
            root,
            path: "keyhole".to_owned(),
            options: Vec::new(),
            positionals: Vec::new(),
        };
        let words = argv.iter().skip(1).map(|word| word.to_string_lossy().into_owned());
        let mut words = words.take_while(|word| word != "--").peekable();
        // Like clap, look for subcommands only until the first unknown word.
        let mut is_path_complete = false;
        while let Some(word) = words.next() {
            if word.starts_with('-') && word != "-" {
                let option = typed.find_option(&word);
                is_path_complete |= option.is_none();
                let next = if option.is_some_and(|option| takes_next_word(option, &word)) {
                    words.next()
                } else {
                    words.peek().cloned()
                };
                typed.options.push((word, next));
            } else if !is_path_complete
                && let Some(sub) = typed.command.find_subcommand(&word).cloned()
            {
                typed.path = format!("{} {}", typed.path, sub.get_name());
                typed.command = sub;
            } else if word == "help" && typed.command.has_subcommands() {
                // `keyhole help secret rm` is about the same command as `keyhole secret rm`.
            } else {
                is_path_complete = true;
                typed.positionals.push(word);
                if typed.command.get_arguments().any(Arg::is_trailing_var_arg_set) {
                    break;
                }
            }
        }
        typed
    }

    /// The arguments that the command accepts, including the global options.
    pub(super) fn known_arguments(&self) -> impl Iterator<Item = &Arg> {
        self.command.get_arguments().chain(self.root.get_arguments())
    }

    /// The option that a word such as `--format=json` or `-q` sets.
    pub(super) fn find_option(&self, word: &str) -> Option<&Arg> {
        if let Some(rest) = word.strip_prefix("--") {
            let long = rest.split('=').next()?;
            return self.known_arguments().find(|arg| arg.get_long() == Some(long));
        }
        let short = word.strip_prefix('-')?.chars().next()?;
        self.known_arguments().find(|arg| arg.get_short() == Some(short))
    }
}

fn takes_next_word(option: &Arg, word: &str) -> bool {
    let has_value = if word.starts_with("--") { word.contains('=') } else { word.len() > 2 };
    option.get_action().takes_values() && !option.is_require_equals_set() && !has_value
}
