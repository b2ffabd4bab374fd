//! The commands of operators as a program of their own, for laptops and pipelines.

use std::process::ExitCode;

use clap::error::ContextKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use keyhole_client::options::global::{GlobalOptions, hide_in_subcommands};
use keyhole_commands::{OperatorRequest, block_on};
use keyhole_secmem::ZeroingAllocator;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use tokio::io::{stdin, stdout};

#[global_allocator]
static ALLOCATOR: ZeroingAllocator = ZeroingAllocator;

/// Manage a Keyhole cluster from a laptop or a pipeline
#[derive(Debug, Parser)]
#[command(name = "keyhole", version)]
struct Cli {
    #[command(flatten)]
    global: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Operator(Box<OperatorRequest>),
    /// Read an external store for 'secret import'
    #[command(hide = true)]
    Rotator {
        #[arg(value_parser = ["source"])]
        source: String,
        name: String,
        verb: String,
    },
}

fn main() -> ExitCode {
    keyhole_secmem::harden::install_panic_hook();
    let mut console = Console::stdio();
    let Err(failure) = run(&mut console) else { return ExitCode::SUCCESS };
    console.report(&failure, failure.exit_code());
    ExitCode::from(failure.exit_code())
}

fn run(console: &mut Console) -> Result<(), Failure> {
    let matches = hide_in_subcommands(Cli::command()).try_get_matches().map_err(usage)?;
    let Cli { mut global, command } = Cli::from_arg_matches(&matches).map_err(usage)?;
    global.choose_manager(&matches)?;
    console.output = global.output;
    if global.config.is_some() {
        return Err(Failure::usage(
            "this client reads no options file; give the options on the command line",
        ));
    }
    match command {
        Command::Operator(request) => request.run(&global, console),
        Command::Rotator { name, verb, .. } => block_on(async {
            keyhole_terminal::value::protect_process()?;
            let code = keyhole_rotator::sources::run(&name, &verb, stdin(), stdout()).await;
            if code == ExitCode::SUCCESS { Ok(()) } else { Err(Failure::reported()) }
        }),
    }
}

/// Clap's other messages repeat the argument, which may be a secret's value.
fn usage(error: clap::Error) -> Failure {
    use clap::error::ErrorKind::{
        ArgumentConflict, InvalidValue, MissingRequiredArgument, ValueValidation,
    };
    let reason = match (error.kind(), error.kind().as_str(), error.get(ContextKind::InvalidArg)) {
        (ArgumentConflict | MissingRequiredArgument, ..) | (_, None, _) => error.exit(),
        // For these errors, this is the option's name from the help.
        (InvalidValue | ValueValidation, _, Some(option)) => {
            format!("invalid value for '{option}'")
        }
        (_, Some(reason), _) => reason.to_owned(),
    };
    Failure::usage(format!("{reason}; add --help to see the usage"))
}
