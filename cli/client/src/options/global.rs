//! The global options, which every command has.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command};
use keyhole_terminal::console::OutputFormat;
use keyhole_terminal::failure::Failure;

use crate::options::host::{ManagerAddress, NODE_SOCKET};

/// The global options.
#[derive(Debug, Clone, Args)]
pub struct GlobalOptions {
    /// Address of the manager: unix:///PATH or tcp://HOST:PORT
    #[arg(
        short = 'H',
        long,
        global = true,
        hide_env = true,
        env = "KEYHOLE_HOST",
        value_name = "URL"
    )]
    pub host: Option<ManagerAddress>,
    /// Context to use ('keyhole context ls')
    #[arg(
        short = 'c',
        long,
        global = true,
        hide_env = true,
        env = "KEYHOLE_CONTEXT",
        value_name = "CONTEXT"
    )]
    pub context: Option<String>,
    /// Directory of contexts [default: ~/.keyhole/contexts]
    #[arg(long, global = true, hide_env = true, env = "KEYHOLE_CONTEXT_DIR", value_name = "DIR")]
    pub context_dir: Option<PathBuf>,
    /// Certificate of the operator, for tcp:// (PEM)
    #[arg(long, global = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key of the certificate (PEM, PKCS #8)
    #[arg(long, global = true, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// CA certificate of the cluster (PEM)
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Kubernetes service account token, instead of --cert and --key
    #[arg(long, global = true, value_name = "FILE")]
    pub pod_token: Option<PathBuf>,
    /// Socket of this machine's node
    #[arg(long, global = true, hide_env = true, env = "KEYHOLE_NODE_SOCKET", value_name = "PATH", default_value = NODE_SOCKET)]
    pub node_socket: PathBuf,
    /// TOML file with options
    #[arg(long, global = true, hide_env = true, env = "KEYHOLE_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Format of errors and lists: text or json
    #[arg(
        long,
        global = true,
        value_enum,
        hide_possible_values = true,
        value_name = "FORMAT",
        default_value = "text"
    )]
    pub output: OutputFormat,
    /// Whether a variable or the options file has chosen the host or the context.
    #[arg(skip)]
    pub is_manager_inherited: bool,
}

/// Last line in the help of every command.
const GLOBAL_OPTIONS_FOOTER: &str = "Global options, such as --host and --output: keyhole --help";

/// Shows the global options only in the help of `keyhole` itself, and not in the help of its
/// commands.
pub fn hide_in_subcommands(command: Command) -> Command {
    let global = command.get_arguments().filter(|arg| arg.is_global_set());
    let hidden: Vec<Arg> = global.map(|arg| arg.clone().hide(true)).collect();
    command.mut_subcommands(|noun| add_footer(noun.args(&hidden)))
}

fn add_footer(command: Command) -> Command {
    let help = match command.get_after_help() {
        Some(examples) => format!("{examples}\n\n{GLOBAL_OPTIONS_FOOTER}"),
        None => GLOBAL_OPTIONS_FOOTER.to_owned(),
    };
    command.after_help(help).mut_subcommands(add_footer)
}

impl GlobalOptions {
    /// Decides between `--host` and `--context`, which both say where the manager is. If only one
    /// of the two options was typed, the typed option wins. If both come from variables or the
    /// options file, `--host` wins. Typing both options is an error.
    pub fn choose_manager(&mut self, matches: &ArgMatches) -> Result<(), Failure> {
        let typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        match (typed("host"), typed("context")) {
            (true, true) => Err(Failure::usage(
                "--host and --context both select the manager: use only one of them",
            )),
            (false, true) => {
                self.host = None;
                Ok(())
            }
            (true, false) => Ok(()),
            (false, false) => {
                self.is_manager_inherited = self.host.is_some() || self.context.is_some();
                Ok(())
            }
        }
    }
}
