//! Condenses clap's multi-line errors into one line, and adds hints that lead to the right command.
//!
//! The code depends on the layout of these errors. First comes the mistake, then each tip on a line
//! of its own, and then the usage.

mod ambiguity;
mod docker;
mod hints;
mod invocation;
mod tables;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use keyhole_terminal::failure::Failure;

use self::invocation::Invocation;

/// A hint that would make the error longer than this goes below it.
const MAX_LINE_BYTES: usize = 150;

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

/// The error, its hints, and the help to read. `source` is the variable or file line
/// that has the wrong value, or `None` if the value is from the command line.
pub(crate) fn failure(mut error: clap::Error, source: Option<&str>, argv: &[OsString]) -> Failure {
    let typed = Invocation::new(argv);
    let see_help = format!("see '{} --help'", typed.path);
    // Clap reports `MissingSubcommand` instead of showing the help if a global option is set.
    if error.kind() == ErrorKind::MissingSubcommand
        || !matches!(classify(&error), ParseOutcome::UsageError)
    {
        return Failure::usage(format!("'{}' needs a command; {see_help}", typed.path))
            .with_details(hints::list_subcommands(&typed));
    }

    let hint = hints::improve(&mut error, &typed, argv);
    // A misread word shifts the other arguments, so a hint about those would mislead.
    let mut details = ambiguity::hints(&typed);
    if details.is_empty()
        && let Some(hint) = hint
    {
        details.extend(hint.lines().map(str::to_owned));
    }
    let hidden = hide_values(&mut error);
    let mut message = single_line(&error.render().to_string());
    if let Some(source) = source {
        message = format!("{source}: {message}");
    }
    if let Some(reason) = hidden {
        message = format!("{message}: {reason}");
    } else if let [hint] = details.as_slice() {
        let line = format!("{message}: {hint}; {see_help}");
        if line.len() <= MAX_LINE_BYTES {
            return Failure::usage(line);
        }
    }
    Failure::usage(format!("{message}; {see_help}")).with_details(details)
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

/// Whether the word is written like an option: `-`, `-x`, or `--` and lowercase letters.
fn looks_like_option(word: &str) -> bool {
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    word.strip_prefix("--").is_some_and(is_name) || (word.starts_with('-') && word.len() <= 2)
}

fn single_line(text: &str) -> String {
    let end = text.find("\nUsage:").unwrap_or(text.len());
    let mut message = String::new();
    for part in text[..end].lines().map(str::trim).filter(|part| !part.is_empty()) {
        let (separator, part) = match part.strip_prefix("tip: ") {
            Some(tip) => ("; ", tip),
            None if part.starts_with("For more information") => continue,
            None => (" ", part.trim_prefix("error: ")),
        };
        if !message.is_empty() {
            message.push_str(separator);
        }
        message.push_str(&truncate(part));
    }
    message
}

/// Shortens a long text, because clap repeats everything that was typed.
fn truncate(part: &str) -> String {
    const MAX_CHARS: usize = 300;
    match part.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}...", &part[..end]),
        None => part.to_owned(),
    }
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
        failure.json(2)["error"].as_str().unwrap().to_owned()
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
                &["node", "update", "n", "--availability", "pasue"],
                "invalid value 'pasue' for '--availability <AVAILABILITY>' [possible values: active, pause, \
                 drain]; a similar value exists: 'pause'; see 'keyhole node update --help'",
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
                "'keyhole docker service create --name SERVICE IMAGE'",
                "nginx",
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
        for args in [&["secret"][..], &["secret", "-c", "prod"]] {
            let line = error_for(args);
            let first = "'keyhole secret' needs a command; see 'keyhole secret --help'";
            assert!(line.starts_with(first) && line.contains("'keyhole secret ls'"), "{line}");
        }
        assert!(error_for(&[]).starts_with("'keyhole' needs a command; see 'keyhole --help'"));
    }

    #[test]
    fn each_kind_of_mistake_leads_to_the_right_command() {
        for (typed, wanted) in [
            ("kv put db password=hunter2", "'keyhole secret create NAME FILE'"),
            ("service delete web", "try 'keyhole service rm'"),
            ("-c prod get nodes", "try 'keyhole node ls'"),
            ("operator unseal hunter2", "try 'keyhole cluster unlock'"),
            ("rotate db hunter2", "try 'keyhole secret rotate'"),
            ("apply -f x", "'keyhole service apply': "),
            ("node list -o json", "'keyhole node ls --format json'"),
            ("secret create db --value=hunter2", "standard input"),
            ("secret update db hunter2", "'keyhole secret rotate NAME FILE'"),
            ("service update --wait read web", "--wait=read"),
            ("run web -- ls", "'keyhole run --service SERVICE -- COMMAND'"),
            ("operator create ann", "keyhole operator create ann --role"),
            ("operator create ann --role viewer", "--role auditor"),
        ] {
            let line = error_for(&Vec::from_iter(typed.split(' ')));
            assert!(line.contains(wanted) && !line.contains("hunter2"), "{typed}: {line}");
        }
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
