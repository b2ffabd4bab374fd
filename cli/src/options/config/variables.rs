//! Lists the variables of all options, to detect mistyped ones.
//!
//! The list is made from the command line itself, so it is always complete.

use clap::{Arg, Args, Command};
use keyhole_client::options::global::GlobalOptions;

use super::{is_option, variable};

/// Finds mistyped variables, and returns each with the known name that is similar. A variable
/// counts as mistyped if it differs from a known name in one or two letters. Only names that begin
/// with `KEYHOLE_` are checked. `build_command` builds the command line.
pub(crate) fn mistyped_variables(build_command: fn() -> Command) -> Vec<(String, String)> {
    let set: Vec<String> = std::env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter(|name| name.starts_with("KEYHOLE_") && name != "KEYHOLE_ID_TOKEN")
        .collect();
    // Most people set only global options, and `build_command` is slow.
    let global = known_variables(&GlobalOptions::augment_args(Command::new("keyhole")));
    if set.iter().all(|name| global.contains(name)) {
        return Vec::new();
    }
    find_typos(&set, &known_variables(&build_command()))
}

fn find_typos(set: &[String], known: &[String]) -> Vec<(String, String)> {
    let unknown = set.iter().filter(|name| !known.contains(name));
    unknown.filter_map(|name| Some((name.clone(), similar(name, known)?.clone()))).collect()
}

fn similar<'a>(name: &str, known: &'a [String]) -> Option<&'a String> {
    let distance = |known: &&String| strsim::damerau_levenshtein(name, known);
    known.iter().filter(|known| distance(known) <= 2).min_by_key(distance)
}

/// The daemon's variable that an unknown `name` probably stands for. The name may be mistyped, or
/// omit the command.
pub(crate) fn intended_variable<'a>(name: &str, known: &'a [String]) -> Option<&'a String> {
    similar(name, known).or_else(|| {
        let option = name.strip_prefix("KEYHOLE_")?;
        known
            .iter()
            .find(|known| known.split_once("_RUN_").is_some_and(|(_, suffix)| suffix == option))
    })
}

/// The variables of all options of `command` and its subcommands, in the order of the help.
pub(crate) fn known_variables(command: &Command) -> Vec<String> {
    let mut known = Vec::new();
    collect(command, &[], &mut known);
    known
}

/// `path` has the names that lead to `command`, such as `manager` and `run`.
fn collect(command: &Command, path: &[String], known: &mut Vec<String>) {
    for arg in command.get_arguments().filter(|arg| is_option(arg)) {
        known.extend(arg.get_long().map(|long| variable_for_arg(path, arg, long)));
    }
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        let path: Vec<_> = path.iter().cloned().chain([sub.get_name().to_owned()]).collect();
        collect(sub, &path, known);
    }
}

fn variable_for_arg(path: &[String], arg: &Arg, long: &str) -> String {
    match arg.get_env() {
        Some(name) => name.to_string_lossy().into_owned(),
        None => variable(path, long),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_variables_are_noticed_and_others_left_alone() {
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let known = names(&["KEYHOLE_HOST", "KEYHOLE_SECRET_LS_QUIET"]);
        let set = names(&[
            "KEYHOLE_HOTS",
            "KEYHOLE_HOST",
            "KEYHOLE_BIN_FOLDER",
            "KEYHOLE_SECRET_LS_QIET",
        ]);
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(
            find_typos(&set, &known),
            [
                pair("KEYHOLE_HOTS", "KEYHOLE_HOST"),
                pair("KEYHOLE_SECRET_LS_QIET", "KEYHOLE_SECRET_LS_QUIET")
            ]
        );
    }
}
