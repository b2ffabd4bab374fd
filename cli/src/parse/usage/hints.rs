//! Hints for commands and options that Keyhole does not have. A hint says what to use in their
//! place, or why Keyhole does not have them.
//!
//! Clap suggests names that only look similar, such as `rm` for `node promote`. This module
//! suggests a name only if the input is probably a misspelling of it.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory};

use super::docker;
use crate::parse::args::Cli;

/// Commands of other tools. Each entry has a `keyhole` command, the words that somebody may type
/// after it, and a hint.
const COMMANDS: [(&str, &[&str], &str); 5] = [
    (
        "keyhole",
        &["swarm"],
        "'keyhole cluster init' creates a cluster, 'keyhole cluster join' adds a machine to it, 'keyhole cluster status' \
         shows it",
    ),
    ("keyhole cluster", &["create"], "'keyhole cluster init' creates a cluster"),
    (
        "keyhole cluster",
        &["leave"],
        "'keyhole node rm' removes a node from the cluster, 'keyhole manager rm' a manager",
    ),
    (
        "keyhole secret",
        &["get", "show", "read", "cat", "view", "print"],
        "no command prints a value; a task of a service that has the secret reads it as a file, as with 'keyhole run \
         --service SERVICE -- cat /run/secrets/NAME'",
    ),
    (
        "keyhole node",
        &["promote", "demote"],
        "managers are not nodes here; use 'keyhole manager promote' or 'keyhole manager demote'",
    ),
];

/// Options that a command has under another name. Each entry has the command, the typed option, and
/// the right option.
const OPTIONS: [(&str, &str, &str); 6] = [
    ("keyhole service update", "--secret", "--secret-add"),
    ("keyhole service update", "--constraint", "--constraint-add"),
    ("keyhole service update", "--label", "--label-add"),
    ("keyhole secret update", "--label", "--label-add"),
    ("keyhole node update", "--label", "--label-add"),
    ("keyhole run", "--user", "--uid"),
];

/// Commands of Docker that are about containers. Each entry has a `keyhole` command, and the words that
/// somebody may type after it. Words such as `start` are missing, because they can be about managers.
const DOCKER_COMMANDS: [(&str, &[&str]); 2] = [
    (
        "keyhole",
        &[
            "stack",
            "compose",
            "build",
            "container",
            "exec",
            "image",
            "images",
            "pull",
            "push",
            "volume",
        ],
    ),
    ("keyhole service", &["logs", "scale"]),
];

const NO_CONTAINERS: &str = "keyhole itself starts no containers; use";

/// Replaces clap's suggestions with better ones. Returns a hint if there is one for this error.
pub(super) fn improve(
    error: &mut clap::Error,
    command_path: &str,
    argv: &[OsString],
) -> Option<String> {
    // Remove the tip "To pass '--env' as a value, use '-- --env'". This tip helps nobody.
    error.remove(ContextKind::Suggested);
    if let Some(word) = text(error, ContextKind::InvalidSubcommand) {
        suggest(error, ContextKind::SuggestedSubcommand, &word, commands(command_path));
        let hint = command_hint(command_path, &word)?;
        error.remove(ContextKind::SuggestedSubcommand);
        return Some(hint);
    }
    let word = text(error, ContextKind::InvalidArg)?;
    match error.kind() {
        ErrorKind::UnknownArgument => {
            suggest(error, ContextKind::SuggestedArg, &word, options(command_path));
            let other = OPTIONS.iter().find(|(at, typed, _)| *at == command_path && *typed == word);
            if let Some((.., other)) = other {
                let other = ContextValue::String((*other).to_owned());
                error.insert(ContextKind::SuggestedArg, other);
            }
            // Only `create` has an image after the name of the service.
            let about_containers = docker::is_about_containers(&word)
                || (command_path == "keyhole service create" && !word.starts_with('-'));
            let has_suggestion = error.get(ContextKind::SuggestedArg).is_some();
            if about_containers && !has_suggestion {
                docker_service_hint(command_path, argv)
            } else {
                None
            }
        }
        // Somebody may type `--name web nginx:latest`, as with Docker. Clap then takes the image
        // `nginx:latest` for the name of the service.
        // If an option is typed twice, it conflicts with itself.
        ErrorKind::ArgumentConflict if text(error, ContextKind::PriorArg) != Some(word) => {
            docker_service_hint(command_path, argv)
        }
        _ => None,
    }
}

/// The hint for an unknown subcommand `name` below the command `command_path`.
fn command_hint(command_path: &str, name: &str) -> Option<String> {
    for (parent, names, hint) in COMMANDS {
        if parent == command_path && names.contains(&name) {
            return Some(hint.to_owned());
        }
    }
    if DOCKER_COMMANDS
        .iter()
        .any(|(parent, names)| *parent == command_path && names.contains(&name))
    {
        let noun = command_path.strip_prefix("keyhole").unwrap_or_default();
        return Some(format!("{NO_CONTAINERS} 'keyhole docker{noun} {name}'"));
    }
    None
}

fn docker_service_hint(command_path: &str, argv: &[OsString]) -> Option<String> {
    match command_path.strip_prefix("keyhole service ")? {
        verb @ ("create" | "update" | "rollback") => {
            Some(format!("{NO_CONTAINERS} '{}'", docker::equivalent_command(argv, verb)))
        }
        _ => None,
    }
}

fn text(error: &clap::Error, kind: ContextKind) -> Option<String> {
    match error.get(kind)? {
        ContextValue::String(text) => Some(text.clone()),
        _ => None,
    }
}

/// The clap command for the words in `command_path`, such as `keyhole secret ls`.
fn command(command_path: &str) -> Command {
    let mut command = Cli::command();
    for word in command_path.split(' ').skip(1) {
        match command.find_subcommand(word) {
            Some(found) => command = found.clone(),
            None => break,
        }
    }
    command
}

fn commands(command_path: &str) -> Vec<String> {
    let command = command(command_path);
    let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    visible.map(|sub| sub.get_name().to_owned()).collect()
}

fn options(command_path: &str) -> Vec<String> {
    let subcommand = command(command_path);
    let root = Cli::command();
    let args = subcommand.get_arguments().chain(root.get_arguments());
    args.filter_map(Arg::get_long).map(|long| format!("--{long}")).collect()
}

/// Replaces clap's suggestions with the known names that are similar to `typed`.
fn suggest(error: &mut clap::Error, kind: ContextKind, typed: &str, candidates: Vec<String>) {
    error.remove(kind);
    let mut similar: Vec<String> =
        candidates.into_iter().filter(|word| is_misspelt(typed, word)).collect();
    similar.dedup();
    if similar.len() > 1 {
        error.insert(kind, ContextValue::Strings(similar));
    } else if let Some(one) = similar.pop() {
        error.insert(kind, ContextValue::String(one));
    }
}

/// Whether `typed` is probably `word` with typing errors. One error is allowed, or two in a longer
/// word if the first letter is right. So `logs` is not a misspelt `ls`.
fn is_misspelt(typed: &str, word: &str) -> bool {
    let first = |word: &str| word.trim_start_matches('-').chars().next();
    match strsim::damerau_levenshtein(typed, word) {
        0 | 1 => true,
        2 => word.trim_start_matches('-').len() > 3 && first(typed) == first(word),
        _ => false,
    }
}
