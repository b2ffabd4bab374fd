//! Generates the commands of docs/reference/commands.md from the command line, and checks the examples of the help.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, Command, CommandFactory};

use crate::parse::args::Cli;

/// Each command that is more than a group of others, with the words that name it.
fn commands(command: &Command, path: &str) -> Vec<(String, Command)> {
    let own = command.get_after_help().map(|_| (path.to_owned(), command.clone()));
    let below = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    own.into_iter()
        .chain(below.flat_map(|sub| commands(sub, &format!("{path} {}", sub.get_name()))))
        .collect()
}

fn after_help(command: &Command) -> String {
    command.get_after_help().map(ToString::to_string).unwrap_or_default()
}

fn is_comparison(note: &str) -> bool {
    note.starts_with("Use '") || note.starts_with("None of these ")
}

fn item(arg: &Arg) -> String {
    let takes_value = arg.get_action().takes_values();
    let value = match arg.get_value_names() {
        Some(names) if takes_value => names.join(" "),
        _ => String::new(),
    };
    let many = if matches!(arg.get_action(), clap::ArgAction::Append) { "…" } else { "" };
    let short = arg.get_short().map_or(String::new(), |short| format!("-{short}, "));
    let name = match arg.get_long() {
        Some(long) if arg.is_require_equals_set() => format!("{short}--{long}[={value}]"),
        Some(long) => format!("{short}--{long} {value}{many}"),
        None if !arg.is_positional() => format!("{} {value}", short.trim_end_matches(", ")),
        None if arg.is_required_set() => format!("{value}{many}"),
        None => format!("[{value}{many}]"),
    };
    let mut text = format!("- `{}`: {}", name.trim_end(), arg.get_help().unwrap_or_default())
        .replace('*', "\\*");
    let values =
        Vec::from_iter(arg.get_possible_values().iter().map(|value| value.get_name().to_owned()));
    if takes_value && !values.is_empty() && !arg.is_hide_possible_values_set() {
        text += &format!(" [one of: {}]", values.join(", "));
    }
    if takes_value && let Some(default) = arg.get_default_values().first() {
        text += &format!(" [default: {}]", default.display());
    }
    if arg.is_required_set() && !arg.is_positional() {
        text += " [required]";
    }
    text + "\n"
}

/// What earlier sections have said. Similar commands share parts of their help, which the page has once.
#[derive(Default)]
struct Said {
    comparisons: BTreeSet<String>,
    /// The first command that has each option, by the option's whole line.
    options: BTreeMap<String, String>,
}

fn section(path: &str, command: &Command, said: &mut Said) -> String {
    let help = after_help(command);
    let is_list = help.contains("\nFilters: ");
    let mut text = format!("\n### {path}\n\n{}.", command.get_about().unwrap_or_default());
    let mut known = String::new();
    for note in help.lines().skip_while(|line| !line.is_empty()).filter(|line| !line.is_empty()) {
        match note.split_once(": ") {
            Some(("Filters", "")) => {}
            Some((kind @ ("Fields" | "Filters"), names)) => {
                known += &format!("- {kind}: `{names}`\n")
            }
            _ if is_comparison(note) && !said.comparisons.insert(note.to_owned()) => {}
            _ => text += &format!(" {note}"),
        }
    }
    text += if is_list { " It has the [options of lists](#formats-and-filters).\n" } else { "\n" };
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for arg in command.get_arguments() {
        let is_list_option =
            is_list && matches!(arg.get_long(), Some("quiet" | "filter" | "format"));
        if arg.is_hide_set() || is_list_option {
            continue;
        }
        let first = said.options.entry(item(arg)).or_insert_with(|| path.to_owned());
        match arg.get_long() {
            Some(long) if first != path => {
                shared.entry(first.clone()).or_default().push(format!("`--{long}`"));
            }
            _ => text += &item(arg),
        }
    }
    for (first, options) in shared {
        let name = first.trim_start_matches("keyhole ");
        text +=
            &format!("- {}: as for [{name}](#{})\n", options.join(", "), first.replace(' ', "-"));
    }
    text + &known
}

#[test]
fn the_reference_has_every_command() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (prose, _) = page.split_once("<!-- commands: begin -->").unwrap();
    let all = commands(&Cli::command(), "keyhole");
    let mut said = Said::default();
    let sections =
        String::from_iter(all.iter().map(|(path, command)| section(path, command, &mut said)));
    let expected = format!("{prose}<!-- commands: begin -->\n{sections}");
    if std::env::var_os("KEYHOLE_WRITE_DOCS").is_some() {
        return std::fs::write(path, expected).unwrap();
    }
    assert!(page == expected, "write it again: set KEYHOLE_WRITE_DOCS=1 and run this test");
}

/// clap wraps at 100 columns. That must break no example, and no text that is already broken.
#[test]
fn examples_can_be_pasted_and_texts_are_wrapped_once() {
    let mut wrong = Vec::new();
    for (_, command) in commands(&Cli::command(), "keyhole") {
        let help = after_help(&command);
        let (examples, notes) = help.split_once("\n\n").unwrap_or((&help, ""));
        let mut shell = std::process::Command::new("bash");
        if !shell.args(["-n", "-c", examples]).status().unwrap().success() {
            wrong.push(examples.to_owned());
        }
        let long = examples.lines().filter(|line| line.len() > 99);
        let cut = notes.lines().filter(|line| line.starts_with(char::is_lowercase));
        wrong.extend(long.chain(cut).map(str::to_owned));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
