//! Condenses clap's multi-line errors into one line.
//!
//! The code depends on the layout of these errors. First comes the mistake, then each tip on a line
//! of its own, and then the usage.

mod ambiguity;
mod docker;
mod hints;
mod invocation;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use keyhole_terminal::failure::Failure;

use self::invocation::Invocation;

/// What clap returned in place of a command to run.
pub(crate) enum ParseOutcome {
    /// Help or the version was asked for. It is printed to standard output.
    HelpOrVersion,
    /// A command is incomplete, such as `keyhole secret`. Its help is the most useful answer.
    MissingCommand,
    /// The command line has a mistake.
    UsageError,
}

pub(crate) fn classify(error: &clap::Error) -> ParseOutcome {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ParseOutcome::HelpOrVersion,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => ParseOutcome::MissingCommand,
        _ => ParseOutcome::UsageError,
    }
}

/// One line with the error, the tips, and the help to read. `source` is the variable or file line
/// that has the wrong value, or `None` if the value is from the command line.
pub(crate) fn failure(mut error: clap::Error, source: Option<&str>, argv: &[OsString]) -> Failure {
    let command_path =
        command_path(&error.render().to_string()).unwrap_or_else(|| "keyhole".to_owned());
    if !matches!(classify(&error), ParseOutcome::UsageError) {
        return Failure::usage(format!(
            "'{command_path}' needs a command; see '{command_path} --help'"
        ));
    }
    let hint = hints::improve(&mut error, &command_path, argv);
    let hidden = hide_values(&mut error).map(str::to_owned);
    let message = single_line(&error.render().to_string(), hint.or(hidden));
    match source {
        Some(source) => Failure::usage(format!("{source}: {message}")),
        None => Failure::usage(message),
    }
}

/// Adds hints to the failure of a command whose arguments clap has accepted, but may have misread.
pub(crate) fn explain_ambiguity(failure: Failure, argv: &[OsString]) -> Failure {
    if failure.cause().is_empty() {
        return failure;
    }
    failure.with_details(ambiguity::hints(&Invocation::new(argv)))
}

/// Removes a word from the error that may be the value of a secret. Somebody may have typed the
/// value as an argument, and the error may end up in a log. Returns a hint if a word was removed.
fn hide_values(error: &mut clap::Error) -> Option<&'static str> {
    let (kind, is_public): (_, fn(&str) -> bool) = match error.kind() {
        ErrorKind::UnknownArgument => (ContextKind::InvalidArg, looks_like_option),
        ErrorKind::InvalidSubcommand => (ContextKind::InvalidSubcommand, looks_like_command),
        // `--secret` of `keyhole dev`
        ErrorKind::ValueValidation if is_about(error, "--secret <NAME=FILE>") => {
            (ContextKind::InvalidValue, str::is_empty)
        }
        _ => return None,
    };
    if matches!(error.get(kind), Some(ContextValue::String(word)) if is_public(word)) {
        return None;
    }
    error.insert(kind, ContextValue::String("...".to_owned()));
    Some("its text is not shown, because it could be a secret")
}

fn is_about(error: &clap::Error, arg: &str) -> bool {
    matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(text)) if text == arg)
}

fn looks_like_command(word: &str) -> bool {
    word.chars().all(|c| c.is_ascii_alphabetic() || c == '-')
}

/// Whether the word is written like an option: `-x`, or `--` and lowercase letters.
fn looks_like_option(word: &str) -> bool {
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    word.strip_prefix("--").is_some_and(is_name) || (word.starts_with('-') && word.len() == 2)
}

fn single_line(text: &str, hint: Option<String>) -> String {
    let end = text.find("\nUsage:").unwrap_or(text.len());
    let mut message = String::new();
    for part in text[..end].lines().map(str::trim).filter(|part| !part.is_empty()) {
        let (separator, part) = match part.strip_prefix("tip: ") {
            Some(tip) => ("; ", tip),
            None if part.starts_with("For more information") => continue,
            None => (" ", part.strip_prefix("error: ").unwrap_or(part)),
        };
        if !message.is_empty() {
            message.push_str(separator);
        }
        message.push_str(&truncate(part));
    }
    if let Some(hint) = hint {
        message = format!("{message}: {hint}");
    }
    match command_path(text) {
        Some(command_path) => format!("{message}; see '{command_path} --help'"),
        None => format!("{message}; see --help"),
    }
}

/// Shortens a long text, because clap repeats everything that was typed.
fn truncate(part: &str) -> String {
    const MAX_CHARS: usize = 300;
    match part.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}...", &part[..end]),
        None => part.to_owned(),
    }
}

/// The command that clap names in the line with the usage, for example `keyhole secret ls`.
fn command_path(text: &str) -> Option<String> {
    let usage = text.rsplit_once("Usage: ")?.1.lines().next()?;
    let args: Vec<_> = usage
        .split_whitespace()
        .take_while(|word| word.starts_with(|c: char| c.is_ascii_lowercase()))
        .collect();
    (!args.is_empty()).then(|| args.join(" "))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::parse::args::Cli;

    fn error_for(args: &[&str]) -> String {
        let argv: Vec<_> = ["keyhole"].iter().chain(args).map(OsString::from).collect();
        let error = Cli::command().try_get_matches_from(&argv).unwrap_err();
        let failure = failure(error, None, &argv);
        assert_eq!(failure.exit_code(), 2, "{args:?}");
        failure.to_string()
    }

    #[test]
    fn typos_get_a_suggestion() {
        for (args, line) in [
            (
                &["secert", "ls"][..],
                "unrecognized subcommand 'secert'; a similar subcommand exists: 'secret'; see 'keyhole --help'",
            ),
            (
                &["secret", "rotat", "db"],
                "unrecognized subcommand 'rotat'; a similar subcommand exists: 'rotate'; see 'keyhole secret --help'",
            ),
            (
                &["service", "creat"],
                "unrecognized subcommand 'creat'; a similar subcommand exists: 'create'; see 'keyhole service --help'",
            ),
            (
                &["secret", "create", "--lable", "a=b", "db", "-"],
                "unexpected argument '--lable' found; a similar argument exists: '--label'; see 'keyhole secret \
                 create --help'",
            ),
            (
                &["cluster", "join-token", "wroker"],
                "invalid value 'wroker' for '<ROLE>' [possible values: worker, manager]; a similar value exists: \
                 'worker'; see --help",
            ),
        ] {
            assert_eq!(error_for(args), line);
        }
    }

    #[test]
    fn commands_of_other_tools_get_a_hint() {
        for (args, wanted, never) in [
            (&["service", "update", "--secret", "db", "web"][..], "'--secret-add'", "--secret-rm"),
            (&["node", "promote", "x"], "'keyhole manager promote'", "'rm'"),
            (&["node", "demote", "x"], "'keyhole manager promote'", "'remove'"),
            (&["run", "--service", "web", "--user", "33", "--", "id"], "'--uid'", "not found"),
            (&["run", "--service", "web", "--udi", "33", "--", "id"], "'--uid'", "not found"),
            (&["swarm", "init"], "'keyhole cluster init'", "similar"),
            (&["stack", "deploy"], "'keyhole docker stack'", "'task'"),
            (&["compose", "up", "-d"], "'keyhole docker compose'", "similar"),
            (&["exec", "x"], "'keyhole docker exec'", "similar"),
            (&["service", "logs", "web"], "'keyhole docker service logs'", "'ls'"),
            (&["service", "scale", "web=2"], "'keyhole docker service scale'", "similar"),
            (&["cluster", "create"], "'keyhole cluster init'", "similar"),
            (&["secret", "get", "db"], "no command prints a value", "similar"),
            (
                &["service", "create", "--name", "web", "nginx"],
                "'keyhole docker service create --name web nginx'",
                "similar",
            ),
            (
                &["service", "create", "web", "nginx"],
                "'keyhole docker service create --name web nginx'",
                "similar",
            ),
            (
                &["service", "create", "web", "--env", "A=hunter2"],
                "'keyhole docker service create web --env ...'",
                "hunter2",
            ),
            (
                &["service", "update", "--image", "nginx:2", "web"],
                "'keyhole docker service update --image nginx:2 web'",
                "similar",
            ),
            (
                &["service", "create", "--name", "w", "--env=A=hunter2", "-p", "80:80"],
                "'keyhole docker service create --name w --env ... -p 80:80'",
                "hunter2",
            ),
            (&["service", "create", "--name", "a", "--name", "b"], "multiple times", "containers"),
            (&["service", "update", "--force", "--force", "a"], "multiple times", "containers"),
            (&["start"], "unrecognized", "containers"),
            (&["service", "rollback", "--image", "x", "web"], "starts no containers", "similar"),
            (&["service", "update", "--dry-run", "web"], "'--dry-run'", "containers"),
            (&["service", "update", "web", "hunter2"], "could be a secret", "hunter2"),
        ] {
            let line = error_for(args);
            assert!(line.contains(wanted) && !line.contains(never), "{args:?}: {line}");
        }
    }

    #[test]
    fn missing_and_conflicting_arguments_are_reported() {
        for (args, parts) in [
            (&["secret", "create"][..], &["<NAME>", "'keyhole secret create --help'"][..]),
            (
                &["secret", "inspect", "--pretty", "-f", "x", "db"],
                &["--pretty", "cannot be used with"],
            ),
            (&["secret", "rollback", "db", "--to", "0"], &["'0'", "--to"]),
            (&["manager", "run", "--init", "--join", "a:1"], &["--init", "--join"]),
            (&["secret", "rotate", "db", "-", "--wait-timeout", "1s"], &["--wait"]),
            (&["secret", "ls", "--filter"], &["--filter", "value is required"]),
            (&["secret", "ls", "--filter", "name"], &["key=value"]),
            (&["run", "--service", "web"], &["<COMMAND>"]),
            (&["--host", "ftp://x", "secret", "ls"], &["ftp://x", "tcp://HOST:PORT"]),
        ] {
            let line = error_for(args);
            for part in parts {
                assert!(line.contains(part), "{args:?}: {part:?} in {line:?}");
            }
            assert!(!line.contains('\n') && !line.contains("error:"), "{line}");
        }
    }

    #[test]
    fn a_word_that_could_be_a_secret_is_not_repeated() {
        for args in [
            &["secret", "create", "db", "-", "hunter2"][..],
            &["secret", "create", "db", "--hunter2"],
            &["secret", "update", "db", "hunter2"],
            &["cluster", "unlock", "hunter2"],
            &["cluster", "backup", "b.age", "hunter2"],
            &["dev", "--secret", "hunter2"],
        ] {
            let line = error_for(args);
            assert!(!line.contains("hunter2") && line.contains("could be a secret"), "{line}");
        }
    }

    #[test]
    fn a_noun_alone_needs_a_verb() {
        assert_eq!(
            error_for(&["secret"]),
            "'keyhole secret' needs a command; see 'keyhole secret --help'"
        );
        assert_eq!(error_for(&[]), "'keyhole' needs a command; see 'keyhole --help'");
    }

    #[test]
    fn no_argument_breaks_the_line() {
        for text in ["a\nb", "a\nUsage: keyhole x", "\x1b[2J", "a\n\nerror: tip: "] {
            let line = error_for(&["secret", "ls", text]);
            assert!(!line.contains(char::is_control), "{line:?}");
        }
        let line = error_for(&["secret", "ls", &"é".repeat(100_000)]);
        assert!(line.len() < 1_000 && line.ends_with("see 'keyhole secret ls --help'"), "{line}");
    }
}
