//! `keyhole rotator`: changes credentials at their source, such as a database.
//!
//! The rules and the sources are in the crate `keyhole-rotator`. This module connects them to the
//! managers.

mod cluster;
mod list;

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::{Begin, Step, Watch};
use keyhole_rotator::config::{self, Section};
use keyhole_rotator::contract::{End, Make, Run as Number, Test, Used};
use keyhole_rotator::source::{self, Places};
use keyhole_rotator::sources;
use keyhole_rotator::work::{self, Managers};
use tokio::time::{Instant, sleep_until};

use crate::console::Console;
use crate::failure::Failure;
use crate::global::Global;
use crate::logs::LogOptions;
use crate::render::listing::ListOptions;
use crate::value;
use cluster::Cluster;

/// The time between two reports that the rotator runs.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The commands below `keyhole rotator`.
#[derive(Debug, Subcommand)]
pub(crate) enum RotatorCommand {
    /// Change credentials at their source, until it is stopped
    #[command(after_help = "Examples:\n  \
        keyhole rotator run\n  \
        keyhole run --service rotator -- keyhole rotator run")]
    Run(Run),
    /// Try the sources without changing a secret in use
    #[command(after_help = "Examples:\n  keyhole rotator check\n  keyhole rotator check db")]
    Check(Check),
    /// List rotated secrets, with next time, old credentials and problems
    #[command(
        after_help = crate::help::list("Examples:\n  keyhole rotator ls\n  keyhole rotator ls --format '{{.Name}} {{.Problem}}'", &list::COLUMNS)
    )]
    Ls(Ls),
    /// A source that comes with Keyhole; started by the rotator only
    #[command(hide = true)]
    Source(Source),
}

/// Where the rotator finds its settings and its certificate.
#[derive(Debug, Clone, Args)]
pub(crate) struct Files {
    /// File that says how each secret is made
    #[arg(long, value_name = "FILE", default_value = "/etc/keyhole/rotator.toml")]
    file: PathBuf,
    /// Credentials file of the rotator [default: /etc/keyhole/rotator.operator, if it exists]
    #[arg(long, value_name = "FILE")]
    operator: Option<PathBuf>,
}

/// Arguments of `keyhole rotator run`.
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    logs: LogOptions,
}

/// Arguments of `keyhole rotator check`.
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Secrets to try [default: all of the file]
    #[arg(value_name = "SECRET")]
    secrets: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Whether this process already is a task of the service 'rotator'.
    #[arg(long, hide = true)]
    in_task: bool,
}

/// Arguments of `keyhole rotator ls`.
#[derive(Debug, Args)]
pub(crate) struct Ls {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    options: ListOptions,
}

/// Arguments of `keyhole rotator source`.
#[derive(Debug, Args)]
pub(crate) struct Source {
    name: String,
    verb: String,
}

impl RotatorCommand {
    pub(crate) async fn run(self, global: &Global, console: &mut Console) -> Result<(), Failure> {
        match self {
            Self::Run(run) => run.run(global).await,
            Self::Check(check) => check.run(global, console).await,
            Self::Ls(ls) => list::run(&ls.files, &ls.options, global, console).await,
            Self::Source(source) => source.run().await,
        }
    }
}

impl Run {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        value::protect_process()?;
        self.logs.start()?;
        let sections = config::read(&self.files.file).map_err(Failure::new)?;
        let cluster = Cluster::new(global, self.files.operator)?.renewing();
        cluster.list().await.map_err(Failure::new)?;
        let secrets = sections.keys().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        tracing::info!(secrets, "ready");
        let cluster = Arc::new(cluster);
        tokio::join!(
            report(&cluster, &sections),
            work::run(cluster.clone(), Arc::new(Places::default()), sections.clone())
        );
        Ok(())
    }
}

/// Tells the managers again and again that these secrets have a rotator. Otherwise `keyhole status` says that
/// they have none.
async fn report(cluster: &Cluster, sections: &BTreeMap<SecretName, Section>) {
    loop {
        let next = Instant::now() + REPORT_INTERVAL;
        for (name, section) in sections {
            let every_seconds = section.every.map_or(0, |every| every.as_secs().max(1));
            if let Err(why) = cluster.step(name, Step::Watch(Watch { every_seconds })).await {
                tracing::debug!(secret = %name, why, "cannot report to the managers");
            }
        }
        sleep_until(next).await;
    }
}

impl Check {
    async fn run(self, global: &Global, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        let mut sections = config::read(&self.files.file).map_err(Failure::new)?;
        for name in &self.secrets {
            if !sections.keys().any(|known| known.as_str() == name) {
                let file = self.files.file.display();
                return Err(Failure::usage(format!("{file} has no section [{name}]")));
            }
        }
        sections.retain(|name, _| {
            self.secrets.is_empty() || self.secrets.iter().any(|wanted| wanted == name.as_str())
        });
        let admin = |section: &Section| section.settings.get("admin")?.as_str().map(PathBuf::from);
        if !self.in_task && sections.values().filter_map(admin).any(|file| !file.exists()) {
            return Err(as_task(global));
        }
        let cluster = Cluster::new(global, self.files.operator)?;
        let mut outcome = Ok(());
        for (name, section) in &sections {
            let begun = cluster.step(name, Step::Begin(Begin {})).await.map_err(Failure::new)?;
            match try_source(section, &begun.run, begun.keep).await {
                Ok(id) => console.line(&format!("{name}: ok, tried with {id}"))?,
                Err(why) => {
                    console.report(&Failure::new(format!("{name}: {why}")).about(name.as_str()), 1);
                    outcome = Err(Failure::reported());
                }
            }
        }
        outcome
    }
}

/// Runs this command again as a task of the service `rotator`, which has the logins of administrators
/// in its `/run/secrets`. Returns only if that fails.
fn as_task(global: &Global) -> Failure {
    let mut command = Command::new("/proc/self/exe");
    command.arg("--node-socket").arg(&global.node_socket).args([
        "run",
        "--service",
        "rotator",
        "--",
    ]);
    command.arg("/proc/self/exe").args(std::env::args_os().skip(1)).arg("--in-task");
    Failure::new(format!("cannot start a task of the service rotator: {}", command.exec()))
}

/// Uses all four verbs of a source with a credential that nobody needs. Returns its name.
async fn try_source(section: &Section, run: &str, keep: Vec<String>) -> Result<String, String> {
    let places = Places::default();
    let text = |error: source::Error| error.to_string();
    let run: Number = run.parse().map_err(|error| format!("{error}"))?;
    let settings = || section.settings.clone();
    let make = Make { run: run.clone(), keep, settings: settings() };
    let made = source::call(&places, &section.source, &make).await.map_err(text)?;
    let test = Test { id: made.id, value: made.value, settings: settings() };
    source::call(&places, &section.source, &test).await.map_err(text)?;
    let used = Used { id: test.id.clone(), watch: 0, settings: settings() };
    source::call(&places, &section.source, &used).await.map_err(text)?;
    let end = End { id: test.id.clone(), run, now: true, settings: settings() };
    source::call(&places, &section.source, &end).await.map_err(text)?;
    Ok(test.id)
}

impl Source {
    async fn run(self) -> Result<(), Failure> {
        value::protect_process()?;
        let (input, output) = (tokio::io::stdin(), tokio::io::stdout());
        match sources::run(&self.name, &self.verb, input, output).await == ExitCode::SUCCESS {
            true => Ok(()),
            false => Err(Failure::reported()),
        }
    }
}
