//! Lists the variables of all options, to detect mistyped ones.
//!
//! The list is made from the command line itself, so it is always complete.

use clap::{Arg, Args, Command};

use super::{is_option, variable};
use crate::options::global::GlobalOptions;

/// Finds mistyped variables, and returns each with the known name that is similar. A variable
/// counts as mistyped if it differs from a known name in one or two letters. Only names that begin
/// with `KEYHOLE_` are checked. `line` builds the command line.
pub(crate) fn mistyped_variables(line: fn() -> Command) -> Vec<(String, String)> {
    let set = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let set: Vec<String> = set.filter(|name| name.starts_with("KEYHOLE_")).collect();
    let mut known = Vec::new();
    // Most people set only global options, and `line` takes long.
    let global = GlobalOptions::augment_args(Command::new("keyhole"));
    each(&global, &[], &mut |path, arg, long| known.push(variable_of(path, arg, long)));
    if set.iter().all(|name| known.contains(name)) {
        return Vec::new();
    }
    each(&line(), &[], &mut |path, arg, long| known.push(variable_of(path, arg, long)));
    beside(&set, &known)
}

fn beside(set: &[String], known: &[String]) -> Vec<(String, String)> {
    let unknown = set.iter().filter(|name| !known.contains(name));
    let near = |name: &&String| {
        let near = known.iter().find(|known| strsim::damerau_levenshtein(name, known) <= 2);
        near.map(|known| ((*name).clone(), known.clone()))
    };
    unknown.filter_map(|name| near(&name)).collect()
}

/// Calls `see` for each option of `command` and its subcommands, in the order of the help. `path`
/// has the words that are typed for `command`, such as `manager` and `run`.
fn each(command: &Command, path: &[String], see: &mut impl FnMut(&[String], &Arg, &str)) {
    for arg in command.get_arguments().filter(|arg| is_option(arg) && !arg.is_hide_set()) {
        if let Some(long) = arg.get_long() {
            see(path, arg, long);
        }
    }
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        let path: Vec<_> = path.iter().cloned().chain([sub.get_name().to_owned()]).collect();
        each(sub, &path, see);
    }
}

fn variable_of(path: &[String], arg: &Arg, long: &str) -> String {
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
            beside(&set, &known),
            [
                pair("KEYHOLE_HOTS", "KEYHOLE_HOST"),
                pair("KEYHOLE_SECRET_LS_QIET", "KEYHOLE_SECRET_LS_QUIET")
            ]
        );
    }
}
