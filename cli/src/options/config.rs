//! Reads options from a TOML file and from the environment. An option on the command line wins over
//! a `KEYHOLE_*` variable, and a variable wins over the file.
//!
//! Each long option has a variable and a key in the file. Both are named after the option's
//! command. For example, `keyhole manager run` has the option `--listen`. Its variable is
//! `KEYHOLE_MANAGER_RUN_LISTEN`, and its key is `listen` in the table `[manager.run]`. An unknown
//! key in the file is an error.
//!
//! docs/reference/commands.md lists all options.

mod file;
mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::{BoolishValueParser, Resettable};
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use keyhole_terminal::failure::Failure;
use toml::{Table, Value};

pub(crate) use file::OptionsFile;
pub(crate) use variables::{intended_variable, known_variables, mistyped_variables};

/// Options that are ignored in the file and the environment when certain other options are typed.
/// For example, `format` is ignored there when `--quiet` or `--pretty` is typed.
const OVERRIDDEN_BY: [(&str, [&str; 2]); 1] = [("format", ["quiet", "pretty"])];

/// Options that restrict something. Without them, an operator may use all secrets, a service may run
/// on all nodes, a list has all objects, and a task has all rights of the caller. So an empty
/// variable or list is an error for these options.
const RESTRICTING_OPTIONS: [&str; 6] =
    ["secrets", "services", "constraint", "constraint-add", "filter", "uid"];

/// A known key is suggested for an unknown one if their Jaro-Winkler similarity is above this.
const SIMILARITY_THRESHOLD: f64 = 0.85;

/// The value of a global option on the command line, before clap parses it. The last one wins.
pub(crate) fn explicit_value(argv: &[OsString], option: &str) -> Option<OsString> {
    let args: Vec<_> = argv.iter().skip(1).take_while(|word| *word != "--").collect();
    let mut found = None;
    for (at, word) in args.iter().enumerate() {
        match word.to_str().and_then(|word| word.strip_prefix(option)) {
            Some("") => found = args.get(at + 1).map(|next| (*next).clone()).or(found),
            Some(rest) => found = rest.strip_prefix('=').map(OsString::from).or(found),
            None => {}
        }
    }
    found
}

/// The options file that `--config` or `KEYHOLE_CONFIG` names.
pub(crate) fn options_file(argv: &[OsString], environment: Option<OsString>) -> Option<PathBuf> {
    let named = explicit_value(argv, "--config").map(PathBuf::from);
    named.or_else(|| environment.filter(|path| !path.is_empty()).map(PathBuf::from))
}

/// The long names of all typed options.
fn explicit_options(command: Command, argv: &[OsString]) -> Vec<String> {
    let matches = command.ignore_errors(true).try_get_matches_from(argv);
    let mut explicit = Vec::new();
    let mut level = matches.as_ref().ok();
    while let Some(matches) = level {
        let ids = matches.ids().filter(|id| is_explicit(matches, id.as_str()));
        explicit.extend(ids.map(|id| id.as_str().replace('_', "-")));
        level = matches.subcommand().map(|(_, matches)| matches);
    }
    explicit
}

fn is_explicit(matches: &ArgMatches, id: &str) -> bool {
    matches.try_contains_id(id).is_ok()
        && matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// A command line whose options take defaults from the environment and the options file.
pub(crate) struct LayeredCommand {
    /// The command line with these defaults.
    pub(crate) command: Command,
    defaults: Vec<OptionDefault>,
}

/// A value from the environment or the file.
struct OptionDefault {
    long: String,
    text: String,
    /// The name of the variable, or the file and the line number.
    source: String,
}

impl LayeredCommand {
    /// Adds the defaults from the environment and the options file to `command`. `argv` is used only
    /// to find the options file and the explicit options.
    pub(crate) fn load(command: Command, argv: &[OsString]) -> Result<Self, Failure> {
        let options = match options_file(argv, std::env::var_os("KEYHOLE_CONFIG")) {
            Some(file) => OptionsFile::read(&file)?,
            None => OptionsFile::default(),
        };
        let explicit = explicit_options(command.clone(), argv);
        Self::new(command, &options, &explicit, argv)
    }

    /// Gives each option of `command` its variable, and its default from `options`. `explicit` has the
    /// names of the options on the command line. For these options, the variable and the default
    /// are ignored. To start fast, subcommands that `argv` does not name stay as they are.
    pub(crate) fn new(
        command: Command,
        options: &OptionsFile,
        explicit: &[String],
        argv: &[OsString],
    ) -> Result<Self, Failure> {
        let mut layers = Layers {
            options,
            unit: None,
            explicit,
            argv,
            defaults: Vec::new(),
            errors: Vec::new(),
        };
        let table = layers.normalize_keys(&[], options.table.clone());
        let command = layers.layer_command(command, &[], table);
        match layers.errors.into_iter().next() {
            None => Ok(Self { command, defaults: layers.defaults }),
            Some(error) => Err(Failure::new(error)),
        }
    }

    /// Predicts the options that the command at `path` will have when it is started with `args`.
    /// `unit` has the variables of its systemd unit; without it, those of this process apply.
    pub(crate) fn predict<A: Args + FromArgMatches>(
        path: &[&str],
        args: &[&str],
        file: Option<&Path>,
        unit: Option<&UnitEnvironment>,
    ) -> Result<A, Failure> {
        let options = file.map(OptionsFile::read).transpose()?.unwrap_or_default();
        let command = A::augment_args(Command::new("keyhole"));
        let argv = Vec::from_iter(["keyhole"].iter().chain(args).map(OsString::from));
        let explicit = explicit_options(command.clone(), &argv);
        let mut layers = Layers {
            options: &options,
            unit,
            explicit: &explicit,
            argv: &argv,
            defaults: Vec::new(),
            errors: Vec::new(),
        };
        let table =
            path.iter().try_fold(&options.table, |table, word| table.get(*word)?.as_table());
        let path = Vec::from_iter(path.iter().map(ToString::to_string));
        let table = layers.normalize_keys(&path, table.cloned().unwrap_or_default());
        let command = layers.layer_command(command, &path, table);
        if let Some(error) = layers.errors.into_iter().next() {
            return Err(Failure::new(error));
        }

        let layered = Self { command, defaults: layers.defaults };
        let matches = layered.command.clone().try_get_matches_from(&argv);
        matches.and_then(|matches| A::from_arg_matches(&matches)).map_err(|error| {
            let source = layered.source_of(&error).unwrap_or_else(|| path.join(" "));
            let text = error.to_string();
            let reason =
                text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
            Failure::new(format!(
                "{source}: {}",
                Vec::from_iter(reason.split_whitespace()).join(" ")
            ))
        })
    }

    /// The source of a value that clap refuses: the name of a variable, or a line of the file.
    /// `None` if the value is from the command line.
    pub(crate) fn source_of(&self, error: &clap::Error) -> Option<String> {
        let text = |kind| match error.get(kind) {
            Some(ContextValue::String(text)) => Some(text.as_str()),
            _ => None,
        };
        let long = text(ContextKind::InvalidArg)?.strip_prefix("--")?.split(' ').next()?;
        let value = text(ContextKind::InvalidValue)?;
        let found =
            self.defaults.iter().find(|default| default.long == long && default.text == value);
        found.map(|default| default.source.clone())
    }
}

/// The variables of a systemd unit that are not empty.
pub(crate) type UnitEnvironment = BTreeMap<String, String>;

struct Layers<'a> {
    options: &'a OptionsFile,
    unit: Option<&'a UnitEnvironment>,
    explicit: &'a [String],
    argv: &'a [OsString],
    defaults: Vec<OptionDefault>,
    errors: Vec<String>,
}

impl Layers<'_> {
    /// Replaces `_` by `-` in keys, so that `node_socket` and `node-socket` mean the same option.
    fn normalize_keys(&mut self, path: &[String], table: Table) -> Table {
        let mut normalized = Table::new();
        for (key, value) in table {
            let key = key.replace('_', "-");
            if normalized.insert(key.clone(), value).is_some() {
                self.record_error(
                    path,
                    &key,
                    &format!("{key:?}{} is set twice", table_suffix(path)),
                );
            }
        }
        normalized
    }

    fn record_error(&mut self, path: &[String], key: &str, reason: &str) {
        self.errors.push(format!("{}: {reason}", self.options.source_of(path, key)));
    }

    fn layer_command(&mut self, command: Command, path: &[String], mut options: Table) -> Command {
        let valid_keys = keys(&command);
        let overridden = self.overridden_options(&command);
        let command = command.mut_args(|arg| {
            let long = arg.get_long().filter(|long| is_allowed_in_file(&arg, long));
            // The key `context` has two meanings. The table `[context.ls]` has options for a
            // command. The text in `context = 'prod'` is the value of the option `--context`.
            let value = long.and_then(|long| match options.get(long) {
                Some(Value::Table(_)) => None,
                _ => options.remove(long),
            });
            if arg.get_long().is_some_and(|long| overridden.iter().any(|name| name == long)) {
                return arg.env(Resettable::Reset);
            }
            self.layer_arg(arg, path, value)
        });

        let command = command.mut_subcommands(|sub| {
            let name = sub.get_name().to_owned();
            let path: Vec<_> = path.iter().cloned().chain([name.clone()]).collect();
            let table = match options.remove(&name) {
                None => Table::new(),
                Some(Value::Table(table)) => self.normalize_keys(&path, table),
                Some(_) => {
                    let table = path.join(".");
                    let parent = &path[..path.len() - 1];
                    self.record_error(
                        parent,
                        &name,
                        &format!("{name:?} must be a table: [{table}]"),
                    );
                    Table::new()
                }
            };
            // A table is always read, so that its mistakes are reported.
            if table.is_empty() && !self.is_named(&sub) {
                return sub;
            }
            self.layer_command(sub, &path, table)
        });

        if let Some(key) = options.keys().next() {
            let advice = match nearest(key, valid_keys.iter().map(String::as_str)) {
                Some(intended) => format!("did you mean {intended:?}?"),
                None if valid_keys.is_empty() => "nothing can be set here".to_owned(),
                None => format!("valid keys are {}", valid_keys.join(", ")),
            };
            let reason =
                format!("{key:?}{} is not an option or command; {advice}", table_suffix(path));
            self.record_error(path, key, &reason);
        }
        command
    }

    /// The options that a typed option excludes. Their variables and their keys in the file are
    /// ignored.
    fn overridden_options(&self, command: &Command) -> Vec<String> {
        let (explicit, others): (Vec<&Arg>, Vec<&Arg>) = command
            .get_arguments()
            .filter(|arg| !arg.is_global_set())
            .partition(|arg| arg.get_long().is_some_and(|long| self.is_explicit(long)));
        others
            .into_iter()
            .filter(|arg| {
                explicit.iter().any(|explicit| {
                    excludes(command, explicit, arg)
                        || excludes(command, arg, explicit)
                        || is_overridden_by(arg, explicit)
                })
            })
            .filter_map(|arg| arg.get_long().map(str::to_owned))
            .collect()
    }

    fn is_named(&self, command: &Command) -> bool {
        let mut names = std::iter::once(command.get_name()).chain(command.get_all_aliases());
        names.any(|name| self.argv.iter().any(|word| word == name))
    }

    fn is_explicit(&self, long: &str) -> bool {
        self.explicit.iter().any(|explicit| explicit == long)
    }

    /// Gives an option its variable, and its default from `value` in the options file.
    fn layer_arg(&mut self, mut arg: Arg, path: &[String], value: Option<Value>) -> Arg {
        let long = match arg.get_long() {
            Some(long) if is_option(&arg) => long.to_owned(),
            _ => return arg,
        };
        if !arg.get_action().takes_values() {
            arg = arg.value_parser(BoolishValueParser::new());
        }
        let name = match arg.get_env() {
            Some(name) => name.to_string_lossy().into_owned(),
            None => {
                let name = variable(path, &long);
                arg = arg.env(name.clone()).hide_env(true);
                name
            }
        };
        if let Some(unit) = self.unit {
            arg = arg.env(Resettable::Reset);
            if let Some(text) = unit.get(&name) {
                self.record_default(&long, text, &name);
                return arg.default_value(text.clone());
            }
        } else {
            arg = self.layer_variable(arg, &long, &name);
        }
        match value {
            Some(value) => self.layer_file_value(arg, path, &long, &value),
            None => arg,
        }
    }

    fn layer_variable(&mut self, arg: Arg, long: &str, name: &str) -> Arg {
        match std::env::var_os(name) {
            Some(text) if text.is_empty() && self.refuses_empty(long) => {
                self.record_default(long, "", name);
                arg.value_parser(refuse_empty)
            }
            // An empty variable counts as unset, which is what scripts usually mean by it.
            Some(text) if text.is_empty() => arg.env(Resettable::Reset),
            Some(text) if !self.is_explicit(long) => {
                self.record_default(long, &text.to_string_lossy(), name);
                arg
            }
            _ => arg,
        }
    }

    fn layer_file_value(
        &mut self,
        mut arg: Arg,
        path: &[String],
        long: &str,
        value: &Value,
    ) -> Arg {
        let Some(mut values) = to_strings(value) else {
            let reason = format!("{long:?} must be a string, a number, true or false, or a list");
            self.record_error(path, long, &reason);
            return arg;
        };
        if values.is_empty() && self.refuses_empty(long) {
            values.push(String::new());
            arg = arg.value_parser(refuse_empty);
        }
        if !self.is_explicit(long) {
            let source = self.options.source_of(path, long);
            for value in &values {
                self.record_default(long, value, &source);
            }
        }
        if arg.get_action().takes_values() {
            arg = arg.hide_default_value(true);
        }
        arg.default_values(values).required(false)
    }

    fn refuses_empty(&self, long: &str) -> bool {
        RESTRICTING_OPTIONS.contains(&long) && !self.is_explicit(long)
    }

    fn record_default(&mut self, long: &str, text: &str, source: &str) {
        self.defaults.push(OptionDefault {
            long: long.to_owned(),
            text: text.to_owned(),
            source: source.to_owned(),
        });
    }
}

/// The parser for an option of [`RESTRICTING_OPTIONS`] that is set, but empty.
fn refuse_empty(_: &str) -> Result<String, &'static str> {
    Err("an empty value would mean no limit; set a value, or leave the option unset")
}

fn excludes(command: &Command, arg: &Arg, other: &Arg) -> bool {
    command.get_arg_conflicts_with(arg).iter().any(|conflict| conflict.get_id() == other.get_id())
}

fn is_overridden_by(arg: &Arg, other: &Arg) -> bool {
    let (Some(long), Some(other)) = (arg.get_long(), other.get_long()) else { return false };
    OVERRIDDEN_BY.iter().any(|(name, overriding)| *name == long && overriding.contains(&other))
}

/// Whether the argument is an option that a variable can set.
fn is_option(arg: &Arg) -> bool {
    arg.get_long().is_some() && !matches!(arg.get_action(), ArgAction::Help | ArgAction::Version)
}

/// Whether the options file can set this option. It cannot set `--config`, because a file cannot
/// name another file.
fn is_allowed_in_file(arg: &Arg, long: &str) -> bool {
    is_option(arg) && long != "config"
}

/// The keys that a table of the file may have: options, and the names of subcommands.
fn keys(command: &Command) -> Vec<String> {
    let longs = command.get_arguments().filter_map(|arg| {
        let long = arg.get_long()?;
        is_allowed_in_file(arg, long).then(|| long.to_owned())
    });
    let subs = command.get_subcommands().filter(|sub| !sub.is_hide_set() && has_options(sub));
    longs.chain(subs.map(|sub| sub.get_name().to_owned())).collect()
}

fn has_options(command: &Command) -> bool {
    command.get_arguments().any(is_option) || command.get_subcommands().any(has_options)
}

/// A suffix for messages, such as ` in [manager.run]`. Empty for the top level.
fn table_suffix(path: &[String]) -> String {
    if path.is_empty() { String::new() } else { format!(" in [{}]", path.join(".")) }
}

/// The known word that is most similar to the typed word. `None` if no known word is similar
/// enough.
fn nearest<'a>(input: &str, valid_keys: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (score, best) = valid_keys
        .map(|word| (strsim::jaro_winkler(input, word), word))
        .max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (score > SIMILARITY_THRESHOLD).then_some(best)
}

/// The name of an option's variable, for example `KEYHOLE_MANAGER_RUN_LISTEN`.
fn variable(path: &[String], long: &str) -> String {
    let segments = ["keyhole"].into_iter().chain(path.iter().map(String::as_str)).chain([long]);
    let segments: Vec<_> =
        segments.map(|segment| segment.replace('-', "_").to_uppercase()).collect();
    segments.join("_")
}

fn to_strings(value: &Value) -> Option<Vec<String>> {
    Some(match value {
        Value::String(text) => vec![text.clone()],
        Value::Integer(number) => vec![number.to_string()],
        Value::Boolean(flag) => vec![flag.to_string()],
        Value::Array(items) => {
            let items: Option<Vec<_>> = items.iter().map(to_strings).collect();
            items?.concat()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use keyhole_commands::SecretCommand;

    use super::*;
    use crate::commands::manager::ManagerCommand;
    use crate::parse::args::{Cli, Command as Verb};

    fn layered(toml: &str, argv: &[&str]) -> Result<LayeredCommand, String> {
        let argv: Vec<_> = argv.iter().map(OsString::from).collect();
        let options = OptionsFile::parse("o.toml".to_owned(), toml).map_err(|e| e.to_string())?;
        let explicit = explicit_options(Cli::command(), &argv);
        LayeredCommand::new(Cli::command(), &options, &explicit, &argv).map_err(|e| e.to_string())
    }

    fn parse(toml: &str, argv: &[&str]) -> Result<Cli, String> {
        let layered = layered(toml, argv)?;
        let matches = layered.command.clone().try_get_matches_from(argv).map_err(|error| {
            format!("{}: {error}", layered.source_of(&error).unwrap_or_default())
        })?;
        Cli::from_arg_matches(&matches).map_err(|e| e.to_string())
    }

    #[test]
    fn variables_work_with_an_alias_too() {
        for verb in ["ls", "list"] {
            let layered =
                layered("", &["keyhole", "secret", verb]).unwrap_or_else(|e| panic!("{e}"));
            let secret = layered.command.find_subcommand("secret");
            let ls = secret.and_then(|secret| secret.find_subcommand("ls")).expect("it exists");
            let mut names = ls.get_arguments().filter_map(Arg::get_env);
            assert!(names.any(|name| name == "KEYHOLE_SECRET_LS_QUIET"), "{verb}");
        }
    }

    #[test]
    fn the_command_line_is_sound() {
        layered("", &["keyhole"]).unwrap().command.debug_assert();
    }

    #[test]
    fn a_bad_value_is_blamed_on_its_line() {
        let argv = &["keyhole", "secret", "ls"];
        let error = parse("[secret.ls]\n\nquiet = 'perhaps'", argv).unwrap_err();
        assert!(error.starts_with("o.toml, line 3: ") && error.contains("perhaps"), "{error}");
        let argv = &["keyhole", "secret", "rotate", "--wait-timeout", "x", "a", "-"];
        let error = parse("[secret.rotate]\nwait-timeout = 'x'", argv).unwrap_err();
        assert!(error.starts_with(": "), "it was typed: {error}");
    }

    #[test]
    fn flags_accept_1_and_0() {
        for (value, quiet) in [("1", true), ("0", false), ("true", true), ("'0'", false)] {
            let cli = parse(&format!("[secret.ls]\nquiet = {value}"), &["keyhole", "secret", "ls"]);
            let Verb::Secret(SecretCommand::Ls(list)) = cli.unwrap().command else {
                panic!("another command");
            };
            assert_eq!(list.quiet, quiet, "{value}");
        }
    }

    #[test]
    fn explicit_options_override_conflicting_defaults() {
        let toml = "[secret.ls]\nformat = '{{.Name}}'\n[secret.inspect]\nformat = 'x'\n[manager.run]\ninit = true";
        let cli = parse(toml, &["keyhole", "secret", "ls", "-q"]).unwrap();
        let Verb::Secret(SecretCommand::Ls(list)) = cli.command else { panic!("another command") };
        assert!(list.quiet && list.format.is_none());
        parse(toml, &["keyhole", "secret", "inspect", "--pretty", "x"]).unwrap();
        let join = ["--data-dir", "d", "--listen", "a:1", "--join", "b:1", "--token-file", "t"];
        let argv = [&["keyhole", "manager", "run"][..], &join].concat();
        let Verb::Manager(ManagerCommand::Run(run)) = parse(toml, &argv).unwrap().command else {
            panic!("another command");
        };
        assert!(!run.init);
    }

    #[test]
    fn a_file_gives_options_and_the_command_line_wins() {
        let toml = "host = 'tcp://a:1'\nnode_socket = '/n'\n[manager.run]\ndata-dir = '/d'\nlisten = '1.2.3.4:5'\n\
                    init = true\n";
        let cli = parse(toml, &["keyhole", "manager", "run", "--listen", "0.0.0.0:9"]).unwrap();
        assert_eq!(cli.global.host.unwrap().to_string(), "tcp://a:1");
        assert_eq!(cli.global.node_socket, PathBuf::from("/n"));
        let Verb::Manager(ManagerCommand::Run(run)) = cli.command else {
            panic!("another command");
        };
        assert_eq!(run.data_dir, PathBuf::from("/d"));
        assert_eq!(run.listen.to_string(), "0.0.0.0:9");
        assert!(run.init);
    }

    #[test]
    fn an_empty_restriction_is_refused() {
        let toml = "[operator.create]\nrole = 'writer'\nsecrets = []\n[secret.ls]\nformat = []";
        let create = ["keyhole", "operator", "create", "ci", "--out", "ci.toml"];
        let error = parse(toml, &create).unwrap_err();
        assert!(error.starts_with("o.toml, line 3: ") && error.contains("no limit"), "{error}");
        parse(toml, &[&create[..], &["--secrets", "web-*"]].concat()).unwrap();
        parse(toml, &["keyhole", "secret", "ls"]).unwrap();
    }

    #[test]
    fn an_option_and_a_command_of_one_name_are_told_apart() {
        let argv = &["keyhole", "context", "ls"];
        let named = parse("context = 'prod'", argv).unwrap();
        assert_eq!(named.global.context.as_deref(), Some("prod"));
        let quiet = parse("[context.ls]\nquiet = true", argv).unwrap();
        assert_eq!(quiet.global.context, None);
    }

    #[test]
    fn unknown_keys_are_reported_with_their_table() {
        let argv = &["keyhole", "secret", "ls"];
        assert!(parse("hots = 'x'", argv).unwrap_err().contains("hots"));
        let error = parse("[manager.run]\ncolour = 1", argv).unwrap_err();
        assert!(error.contains("colour") && error.contains("[manager.run]"), "{error}");
        assert!(parse("manager = 1", argv).unwrap_err().contains("manager"));
        assert!(parse("host = 1.5", argv).unwrap_err().contains("host"));
    }

    #[test]
    fn unknown_keys_get_a_suggestion() {
        let argv = &["keyhole", "secret", "ls"];
        for (toml, line) in [
            (
                "hots = 'x'",
                "o.toml, line 1: \"hots\" is not an option or command; did you mean \"host\"?",
            ),
            (
                "[manager.run]\ndata_dri = '/d'",
                "o.toml, line 2: \"data-dri\" in [manager.run] is not an option or command; did you mean \"data-dir\"?",
            ),
            (
                "[sceret.ls]\nquiet = true",
                "o.toml, line 1: \"sceret\" is not an option or command; did you mean \"secret\"?",
            ),
            (
                "[cluster.join-token]\nzzz = 1",
                "o.toml, line 2: \"zzz\" in [cluster.join-token] is not an option or command; valid keys \
                 are quiet, rotate, expiry, label, remove-after",
            ),
            (
                "[manager.promote]\nforce = true",
                "o.toml, line 2: \"force\" in [manager.promote] is not an option or command; nothing can be set here",
            ),
            (
                "config = '/x'",
                "o.toml, line 1: \"config\" is not an option or command; valid keys are host, context, context-dir, \
                 cert, key, ca, pod-token, node-socket, output, status, ui, secret, service, node, cluster, operator, login, \
                 context, manager, audit, run, task, rotator, docker, dev",
            ),
            (
                "node-socket = '/a'\nnode_socket = '/b'",
                "o.toml, line 2: \"node-socket\" is set twice",
            ),
        ] {
            assert_eq!(parse(toml, argv).unwrap_err(), line, "{toml}");
        }
    }

    #[test]
    fn the_file_is_found_before_parsing() {
        let argv = |args: &[&str]| args.iter().map(OsString::from).collect::<Vec<_>>();
        let env = || Some(OsString::from("/env"));
        let found = |args: &[&str]| options_file(&argv(args), env());
        assert_eq!(found(&["keyhole", "--config", "/a", "run"]), Some("/a".into()));
        assert_eq!(found(&["keyhole", "run", "--config=/b"]), Some("/b".into()));
        assert_eq!(found(&["keyhole", "run", "--", "x", "--config", "/c"]), Some("/env".into()));
        assert_eq!(options_file(&argv(&["keyhole"]), None), None);
    }

    #[test]
    fn variables_are_named_after_their_command() {
        let path = ["manager".to_owned(), "run".to_owned()];
        assert_eq!(variable(&path, "data-dir"), "KEYHOLE_MANAGER_RUN_DATA_DIR");
        assert_eq!(variable(&[], "host"), "KEYHOLE_HOST");
    }

    #[test]
    fn a_broken_file_is_named_with_the_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "host = 'a'\nlisten =\n").unwrap();
        let error = OptionsFile::read(file.path()).err().unwrap().to_string();
        assert!(error.contains("line 2"), "{error}");
        let error = OptionsFile::read("/nonexistent/x".as_ref()).err().unwrap().to_string();
        assert!(error.contains("/nonexistent/x"), "{error}");
    }
}
