//! Starts the daemons' log: lines on standard error, as text or JSON.

use clap::{Args, ValueEnum};
use keyhole_terminal::failure::Failure;
use tracing_subscriber::EnvFilter;

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    // For people
    Text,
    // One JSON object on each line
    Json,
}

/// The log options of the daemons.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogOptions {
    /// Lowest level to log: error, warn, info, debug, trace; or a filter
    #[arg(long, value_name = "LEVEL", default_value = "info,openraft=error")]
    log_level: String,
    /// Format of log lines
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
}

impl LogOptions {
    /// The same options as arguments for a child process.
    pub(crate) fn arguments(&self) -> [String; 4] {
        let format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        ["--log-level", &self.log_level, "--log-format", format].map(str::to_owned)
    }

    pub(crate) fn filter(&self) -> Result<EnvFilter, Failure> {
        self.log_level.parse().map_err(|error| {
            Failure::usage(format!(
                "--log-level {:?} is not a level or filter: {error}",
                self.log_level
            ))
        })
    }

    /// Starts the log on standard error. An invalid `--log-level` is an error.
    pub(crate) fn start(&self) -> Result<(), Failure> {
        let lines = tracing_subscriber::fmt()
            .with_env_filter(self.filter()?)
            .with_writer(std::io::stderr)
            .with_ansi(keyhole_terminal::console::use_colour(&std::io::stderr()));
        let started = match self.log_format {
            LogFormat::Text => lines.try_init(),
            LogFormat::Json => lines.json().try_init(),
        };
        started.map_err(|error| Failure::new(format!("cannot set up logging: {error}")))
    }
}
