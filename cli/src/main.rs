//! The `keyhole` program: the commands of operators, the manager, the node, and `run`. No other
//! crate of the product uses the code of both the manager and the node.
//!
//! Its modules are layers, and each uses only those below it: [`parse`], [`commands`], [`options`].
//! Below them are the crates [`keyhole_commands`], [`keyhole_docker`], [`keyhole_client`] and
//! [`keyhole_terminal`].

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, ValueEnum};
use keyhole_client::options::global;
use keyhole_commands::{OperatorRequest, SecretCommand, block_on};
use keyhole_secmem::ZeroingAllocator;
use keyhole_terminal::console::{Console, OutputFormat};
use keyhole_terminal::failure::Failure;

use crate::commands::docker;
use crate::options::config::{self, LayeredCommand, OptionsFile};
use crate::options::unit_file::UnitFile;
use crate::parse::args::{Cli, Command};
use crate::parse::usage::ParseOutcome;
use crate::parse::{complete, overview, usage};

mod commands;
mod options;
mod parse;
#[cfg(test)]
mod testing;

/// Wipes all memory when it is freed, in the daemons and in the CLI.
#[global_allocator]
static ALLOCATOR: ZeroingAllocator = ZeroingAllocator;

fn main() -> ExitCode {
    keyhole_secmem::harden::install_panic_hook();
    let argv = docker::insert_separator(std::env::args_os().collect(), command_index);
    if let Some(shell) = std::env::var_os(complete::VARIABLE) {
        let succeeded = complete::print_candidates(&shell, &argv, Cli::command);
        return if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }

    let mut console = Console::stdio();
    let failure = match parse(&argv) {
        Ok(cli) => {
            console.output = cli.global.output;
            warn_about_environment(&argv, &mut console);
            match dispatch(cli, &mut console) {
                Ok(()) => return ExitCode::SUCCESS,
                Err(failure) => usage::explain_ambiguity(failure, &argv),
            }
        }
        Err(failure) => {
            console.output = fallback_output(&argv);
            match failure {
                ParseFailure::Clap { error, source } => {
                    match (usage::classify(&error), console.output) {
                        (ParseOutcome::HelpOrVersion, _) => {
                            let _ = error.print();
                            return ExitCode::SUCCESS;
                        }
                        (ParseOutcome::MissingCommand, OutputFormat::Text) => {
                            let _ = error.print();
                            return ExitCode::from(2);
                        }
                        _ => usage::failure(*error, source.as_deref(), &argv),
                    }
                }
                ParseFailure::Config(failure) => failure,
            }
        }
    };

    let exit = if uses_child_exit_codes(&argv) {
        failure.wrapper_exit_code()
    } else {
        failure.exit_code()
    };
    console.report(&failure, exit);
    ExitCode::from(exit)
}

/// Warns about variables and lines of the units' environment file that set no option.
fn warn_about_environment(argv: &[OsString], console: &mut Console) {
    // A node's worker skips this check, which its supervisor has already made. Tasks cannot read
    // their files until the worker has started.
    if !is_worker(argv) {
        for (variable, intended) in config::mistyped_variables(Cli::command) {
            console.warn(&format!(
                "the environment variable {variable} sets no option; did you mean {intended}?"
            ));
        }
    }
    if starts_unit(argv) {
        // An upgrade must not stop a service, so here a line without effect is only a warning.
        for mistake in UnitFile::read().unwrap_or_default().warnings(Cli::command) {
            console.warn(&mistake);
        }
    }
}

/// The value of `--output` when the command line cannot be parsed.
fn fallback_output(argv: &[OsString]) -> OutputFormat {
    if let Some(arg) = config::explicit_value(argv, "--output") {
        let ignore_case = true;
        return OutputFormat::from_str(&arg.to_string_lossy(), ignore_case).unwrap_or_default();
    }
    configured_output(&argv[..1]).unwrap_or_default()
}

/// The value of `--output` from the environment or the options file.
fn configured_output(argv: &[OsString]) -> Option<OutputFormat> {
    let matches =
        layered(argv).ok()?.command.ignore_errors(true).try_get_matches_from(argv).ok()?;
    matches.try_get_one("output").ok()?.copied()
}

/// Why the command line gives no command to run.
enum ParseFailure {
    /// Help was asked for, or the command line is wrong.
    Clap {
        error: Box<clap::Error>,
        /// The variable, or the line of the file, that has the wrong value. `None` if the value was
        /// typed.
        source: Option<String>,
    },
    /// The options file cannot be used.
    Config(Failure),
}

fn parse(argv: &[OsString]) -> Result<Cli, ParseFailure> {
    if let Some(cli) = parse_quickly(argv) {
        return Ok(cli);
    }
    let mut layered = layered(argv).map_err(ParseFailure::Config)?;
    layered.command = overview::group_commands(global::hide_in_subcommands(layered.command));
    parse_with(layered, argv)
}

/// The fast path, which builds only the invoked command. Help, errors and an options file need all commands.
fn parse_quickly(argv: &[OsString]) -> Option<Cli> {
    if config::options_file(argv, std::env::var_os("KEYHOLE_CONFIG")).is_some() {
        return None;
    }
    let mut args = argv[command_index(argv)?..].iter().map(|arg| arg.to_str());
    let command = Cli::only(args.next()??, args.next().flatten())?;
    parse_with(LayeredCommand::load(command, argv).ok()?, argv).ok()
}

fn parse_with(mut layered: LayeredCommand, argv: &[OsString]) -> Result<Cli, ParseFailure> {
    let parsed = layered.command.try_get_matches_from_mut(argv).and_then(|matches| {
        let cli = Cli::from_arg_matches(&matches)?;
        Ok((cli, matches))
    });
    let (mut cli, matches) = parsed.map_err(|error| ParseFailure::Clap {
        source: layered.source_of(&error),
        error: Box::new(error),
    })?;
    cli.global.choose_manager(&matches).map_err(ParseFailure::Config)?;
    Ok(cli)
}

/// The command line with the defaults from the environment and the options file.
fn layered(argv: &[OsString]) -> Result<LayeredCommand, Failure> {
    // A node's worker gets all options from its supervisor, and does not read the options file.
    // Otherwise a mistake in this file could prevent a restart of the worker.
    if is_worker(argv) {
        return LayeredCommand::new(Cli::command(), &OptionsFile::default(), &[], argv);
    }
    LayeredCommand::load(Cli::command(), argv)
}

/// Whether this process is a node's worker, which serves the files to tasks.
fn is_worker(argv: &[OsString]) -> bool {
    argv.get(1..3).is_some_and(|args| args == ["node", "worker"])
}

/// Whether this is the first process of a packaged unit. Only that one is sure to run as root.
fn starts_unit(argv: &[OsString]) -> bool {
    let is_node = argv.get(1..3).is_some_and(|args| args == ["node", "run"]);
    let prepares = argv.last().is_some_and(|arg| arg == "--prepare-unit");
    prepares || (is_node && std::env::var_os("INVOCATION_ID").is_some())
}

/// Whether the command is `run`, `dev` or `docker`. If these commands fail, their exit codes differ
/// from those of all other commands. This function also works if the rest of the command line cannot
/// be parsed.
fn uses_child_exit_codes(argv: &[OsString]) -> bool {
    let command = command_index(argv).and_then(|index| argv[index].to_str());
    matches!(command, Some("run" | "dev" | "docker"))
}

/// The index of the command's name, such as `secret`, which follows the global options.
fn command_index(argv: &[OsString]) -> Option<usize> {
    const WITH_VALUE: [&str; 12] = [
        "-H",
        "--host",
        "-c",
        "--context",
        "--context-dir",
        "--cert",
        "--key",
        "--ca",
        "--pod-token",
        "--node-socket",
        "--config",
        "--output",
    ];
    let mut args = argv.iter().map(|arg| arg.to_string_lossy()).enumerate().skip(1);
    while let Some((index, arg)) = args.next() {
        if WITH_VALUE.contains(&arg.as_ref()) {
            args.next();
        } else if !arg.starts_with('-') {
            return Some(index);
        }
    }
    None
}

fn dispatch(cli: Cli, console: &mut Console) -> Result<(), Failure> {
    let global = &cli.global;
    match cli.command {
        Command::Status(status) => OperatorRequest::Status(status).run(global, console),
        Command::Ui(ui) => OperatorRequest::Ui(ui).run(global, console),
        Command::Secret(mut secret) => {
            if let SecretCommand::Rm(rm) = &mut secret {
                rm.release =
                    Some(|global, name| Box::pin(keyhole_docker::release_secret(global, name)));
            }
            OperatorRequest::Secret(secret).run(global, console)
        }
        Command::Service(service) => OperatorRequest::Service(service).run(global, console),
        Command::Node(node) => node.run(global, console),
        Command::Cluster(cluster) => cluster.run(global, console, Cli::command),
        Command::Operator(operator) => OperatorRequest::Operator(operator).run(global, console),
        Command::Login(login) => OperatorRequest::Login(login).run(global, console),
        Command::Context(context) => OperatorRequest::Context(context).run(global, console),
        Command::Manager(manager) => manager.run(global, console, Cli::command),
        Command::Audit(audit) => audit.run(global, console),
        Command::Run(run) => run.run(global, console),
        Command::Task(task) => block_on(task.run(global, console)),
        Command::Rotator(rotator) => block_on(rotator.run(global, console)),
        Command::Docker(docker) => block_on(docker.run(global)),
        Command::Launcher(launcher) => launcher.run(console),
        Command::Dev(dev) => dev.run(global, console),
        Command::DevPart(part) => part.run(),
        Command::Completion(completion) => completion.run(console),
        Command::Man(manual) => manual.run(Cli::command(), console),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_reads_no_options_file() {
        let argv: Vec<OsString> =
            ["keyhole", "node", "worker", "--config", "/nonexistent", "--config-fd", "3"]
                .map(OsString::from)
                .to_vec();
        assert!(parse(&argv).is_ok());
        assert!(matches!(
            parse(&argv[..2].iter().cloned().chain(argv[3..5].iter().cloned()).collect::<Vec<_>>()),
            Err(ParseFailure::Config(_))
        ));
    }

    #[test]
    fn the_fast_path_agrees_with_the_full_parser() {
        for line in [
            "keyhole secret create -l a=b --trim-newline pw - --output json",
            "keyhole -H unix:///x secret rotate pw file --wait=read --expires 2030-01-02",
            "keyhole secret --output json rotate a=b c=d",
            "keyhole secret rm create",
        ] {
            let argv = Vec::from_iter(line.split(' ').map(OsString::from));
            let whole = parse_with(layered(&argv).unwrap(), &argv).ok().unwrap();
            assert_eq!(format!("{:?}", parse_quickly(&argv).unwrap()), format!("{whole:?}"));
        }
    }

    #[test]
    fn the_output_format_is_found_in_an_invalid_command_line() {
        let format_for =
            |args: &[&str]| fallback_output(&args.iter().map(OsString::from).collect::<Vec<_>>());
        assert_eq!(
            format_for(&["keyhole", "secret", "--output", "json", "ls", "--bad"]),
            OutputFormat::Json
        );
        assert_eq!(
            format_for(&["keyhole", "secret", "ls", "--bad", "--output=json"]),
            OutputFormat::Json
        );
        assert_eq!(format_for(&["keyhole", "--output", "json"]), OutputFormat::Json);
        assert_eq!(format_for(&["keyhole", "--output", "json", "nothing"]), OutputFormat::Json);
        assert_eq!(format_for(&["keyhole", "secret", "ls", "--output", "xml"]), OutputFormat::Text);
        assert_eq!(
            format_for(&["keyhole", "run", "--", "x", "--output", "json"]),
            OutputFormat::Text
        );
    }

    #[test]
    fn every_verb_has_examples() {
        fn visit(command: &clap::Command, path: &str, missing: &mut Vec<String>) {
            for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
                let path = format!("{path} {}", sub.get_name());
                let help = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
                if sub.has_subcommands() {
                    visit(sub, &path, missing);
                } else if !help.starts_with("Examples:") || !help.contains(&path) {
                    missing.push(path);
                }
            }
        }
        let mut missing = Vec::new();
        visit(&Cli::command(), "keyhole", &mut missing);
        assert!(missing.is_empty(), "no examples in the help of {missing:?}");
    }

    #[test]
    fn the_value_of_a_global_option_is_not_taken_for_the_command() {
        for option in Cli::command().get_arguments().filter(|arg| arg.get_action().takes_values()) {
            let flag = format!("--{}", option.get_long().unwrap());
            let argv = ["keyhole", &flag, "value", "run"].map(OsString::from);
            assert_eq!(command_index(&argv), Some(3), "{flag}");
        }
    }

    #[test]
    fn run_is_recognised_only_as_the_top_level_command() {
        let is = |args: &[&str]| {
            uses_child_exit_codes(&args.iter().map(OsString::from).collect::<Vec<_>>())
        };
        assert!(is(&["keyhole", "run", "--bad"]));
        assert!(is(&["keyhole", "--host", "unix:///x", "run"]));
        assert!(is(&["keyhole", "--output=json", "run"]));
        assert!(is(&["keyhole", "dev", "--bad"]));
        assert!(!is(&["keyhole", "node", "run"]));
        assert!(!is(&["keyhole", "--config", "run", "secret", "ls"]));
        assert!(!is(&["keyhole"]));
    }
}
