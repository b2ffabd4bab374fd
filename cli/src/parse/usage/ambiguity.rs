//! Hints for words that clap may accept, but not with the intended meaning. In `--wait read`, it
//! takes `read` for a secret. In `-format=json`, it finds `-f ormat=json`.
//!
//! Invariant: these hints only accompany a failure, because a secret may really be called `read`.

use clap::{Arg, Command};
use keyhole_domain::shell_quote;

use super::invocation::Invocation;

/// A hint for each word that was probably misread.
pub(super) fn hints(typed: &Invocation) -> Vec<String> {
    let mut hints = Vec::new();
    for (word, next) in &typed.options {
        hints.extend(missing_dash(typed, word));
        if let Some(next) = next {
            hints.extend(missing_equals(typed, word, next));
        }
    }
    if typed.path == "keyhole secret rollback"
        && let [_, version] = typed.positionals.as_slice()
        && version.trim_start_matches('v').parse::<u64>().is_ok()
    {
        hints.push("to choose a version, use 'keyhole secret rollback NAME --to VERSION'".into());
    }
    hints
}

fn missing_dash(typed: &Invocation, word: &str) -> Option<String> {
    let long = typed.find_option(&format!("-{word}"))?.get_long()?;
    Some(format!("long options start with two dashes: write '--{long}', not '-{long}'"))
}

fn missing_equals(typed: &Invocation, word: &str, next: &str) -> Option<String> {
    let option = typed.find_option(word)?;
    if !option.is_require_equals_set() || word.contains('=') || !accepts(option, next) {
        return None;
    }
    let long = option.get_long()?;
    let value = shell_quote(next);
    Some(format!(
        "'{next}' counts as a separate argument; to pass it to --{long}, write --{long}={value}"
    ))
}

/// Whether `word` is a valid value of the option. Only such a word may be echoed.
fn accepts(option: &Arg, word: &str) -> bool {
    let value = Arg::new("value").value_parser(option.get_value_parser().clone());
    Command::new("keyhole").arg(value).try_get_matches_from(["keyhole", "--", word]).is_ok()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory;

    use super::*;
    use crate::parse::args::Cli;

    fn hints_for(line: &str) -> String {
        let argv: Vec<_> = line.split(' ').map(OsString::from).collect();
        hints(&Invocation::new(&argv)).join("\n")
    }

    #[test]
    fn misread_words_are_found_in_any_position() {
        for (line, wanted) in [
            ("keyhole secret rotate db - --wait read", "--wait=read"),
            ("keyhole -c secret secret rotate --wait read db -", "--wait=read"),
            ("keyhole secret rotate db --canary 30s -", "--canary=30s"),
            ("keyhole service update -d false web", "--detach=false"),
            ("keyhole secret list -format=json", "'--format'"),
            ("keyhole secret rollback db 1", "--to VERSION"),
        ] {
            assert!(hints_for(line).contains(wanted), "{line}: {}", hints_for(line));
        }
    }

    #[test]
    fn unambiguous_words_get_no_hint() {
        for line in [
            "keyhole secret rotate --wait db -",
            "keyhole secret rotate --wait=read read -",
            "keyhole secret rotate --wait -- read -",
            "keyhole secret rollback db --to 1",
            "keyhole secret ls -fname=db",
            "keyhole run --service web --wait 30s app -config x",
        ] {
            assert_eq!(hints_for(line), "", "{line}");
        }
    }

    #[test]
    fn no_option_lets_arbitrary_text_be_echoed() {
        fn visit(command: &Command) {
            for option in command.get_arguments().filter(|arg| arg.is_require_equals_set()) {
                assert!(!accepts(option, "hunter2"), "{}", option.get_id());
            }
            command.get_subcommands().for_each(visit);
        }
        visit(&Cli::command());
    }
}
