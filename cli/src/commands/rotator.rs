//! `keyhole rotator`: changes credentials at their source, such as a database.
//!
//! The rules and the sources are in the crate `keyhole-rotator`. This module connects them to the
//! managers.

mod add;
mod cluster;
mod expired;
mod list;
mod stores;
mod unit;

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;

use clap::{Args, Subcommand};
use futures::future::join_all;
use keyhole_client::contexts::Context;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::host_and_port;
use keyhole_client::rotator::{CONFIG_FILE, OPERATOR_FILE};
use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::{Step, Watch};
use keyhole_rotator::check::{LoginTest, check};
use keyhole_rotator::config::{self, Section};
use keyhole_rotator::source::SourcePaths;
use keyhole_rotator::sources;
use keyhole_rotator::work::{self, Managers, REPORT_INTERVAL};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::ListOptions;
use keyhole_terminal::value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};

use crate::commands::manager::sandbox::is_unsandboxed;
use crate::options::logs::LogOptions;
use cluster::RotatorClient;

/// The commands below `keyhole rotator`.
#[derive(Debug, Subcommand)]
pub(crate) enum RotatorCommand {
    /// Set up password rotation for a database, and print the SQL to run
    #[command(after_help = "Examples:\n  \
        keyhole rotator add db --source postgres --host db.example --like shop > roles.sql\n  \
        keyhole rotator add db --source postgres --host pg-1,pg-2 --like shop --rotator-ca /ca.pem")]
    Add(Box<add::RotatorAddArgs>),
    /// Run the rotator, which rotates credentials and syncs external stores
    #[command(after_help = "Examples:\n  \
        keyhole rotator run\n  \
        keyhole run --service rotator -- keyhole rotator run")]
    Run(RotatorRunArgs),
    /// Test the rotator's configuration without changing a secret in use
    #[command(
        after_help = "Examples:\n  keyhole rotator check\n  keyhole rotator check db\n  keyhole rotator \
             check --adopt db"
    )]
    Check(RotatorCheckArgs),
    /// List rotated secrets and external stores, with schedules and problems
    #[command(
        after_help = keyhole_terminal::help::list("Examples:\n  keyhole rotator ls\n  keyhole rotator ls --format '{{.Name}} \
             {{.Problem}}'", &list::COLUMNS)
    )]
    Ls(RotatorLsArgs),
    /// Record that a secret is no longer rotated, after you have removed its section
    #[command(after_help = "Examples:\n  keyhole rotator stop db")]
    Stop(RotatorStopArgs),
    /// Give the rotator the address of managers that have moved
    #[command(after_help = "Examples:\n  keyhole rotator update --managers 10.0.0.2:7070")]
    Update(RotatorUpdateArgs),
    /// Run a built-in source; only the rotator uses this command
    #[command(hide = true)]
    Source(RotatorSourceArgs),
}

/// Where the rotator finds its settings and its certificate.
#[derive(Debug, Clone, Args)]
pub(crate) struct RotatorFiles {
    /// Configuration file of the rotator
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    file: PathBuf,
    /// Credentials file of the rotator [default: /etc/keyhole/rotator.operator, if it exists]
    #[arg(long, value_name = "FILE")]
    operator: Option<PathBuf>,
}

impl RotatorFiles {
    /// Without a credentials file, the rotator connects as every other command does.
    fn operator(&self) -> Option<PathBuf> {
        self.operator
            .clone()
            .or_else(|| Path::new(OPERATOR_FILE).exists().then(|| OPERATOR_FILE.into()))
    }
}

/// Arguments of `keyhole rotator run`.
#[derive(Debug, Args)]
pub(crate) struct RotatorRunArgs {
    #[command(flatten)]
    files: RotatorFiles,
    /// Only prepare the start of the packaged unit
    #[arg(long, hide = true)]
    prepare_unit: bool,
    #[command(flatten)]
    logs: LogOptions,
}

/// Arguments of `keyhole rotator check`.
#[derive(Debug, Args)]
pub(crate) struct RotatorCheckArgs {
    /// Secrets or sections to test [default: all]
    #[arg(value_name = "SECRET")]
    secrets: Vec<String>,
    /// Take over existing roles and secrets; this replaces the secrets' values
    #[arg(long, requires = "secrets")]
    adopt: bool,
    /// Confirm that the application logs in with the current version, if the rotator sees no login
    #[arg(long, requires = "secrets")]
    confirm: bool,
    /// Check or adopt only this item of an external store
    #[arg(long, value_name = "NAME", requires = "secrets")]
    item: Vec<String>,
    #[command(flatten)]
    files: RotatorFiles,
    /// Whether this process already is a task of the service 'rotator'.
    #[arg(long, hide = true)]
    in_task: bool,
}

/// Arguments of `keyhole rotator ls`.
#[derive(Debug, Args)]
pub(crate) struct RotatorLsArgs {
    #[command(flatten)]
    files: RotatorFiles,
    #[command(flatten)]
    options: ListOptions,
}

/// Arguments of `keyhole rotator stop`.
#[derive(Debug, Args)]
pub(crate) struct RotatorStopArgs {
    /// Name of the secret, which keeps its current value
    secret: SecretName,
    #[command(flatten)]
    files: RotatorFiles,
}

/// Arguments of `keyhole rotator update`.
#[derive(Debug, Args)]
pub(crate) struct RotatorUpdateArgs {
    /// Address of a manager, from which the rotator learns the others
    #[arg(long, required = true, value_name = "HOST:PORT", value_delimiter = ',', value_parser = host_and_port)]
    managers: Vec<String>,
    /// Credentials file of the rotator
    #[arg(long, value_name = "FILE", default_value = OPERATOR_FILE)]
    operator: PathBuf,
}

/// Arguments of `keyhole rotator source`.
#[derive(Debug, Args)]
pub(crate) struct RotatorSourceArgs {
    name: String,
    verb: String,
}

impl RotatorCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Add(add) => add.run(global, console).await,
            Self::Run(run) => run.run(global).await,
            Self::Check(check) => check.run(global, console).await,
            Self::Ls(ls) => list::run(&ls.files, &ls.options, global, console).await,
            Self::Stop(stop) => stop.run(global, console).await,
            Self::Update(update) => update.run(global, console).await,
            Self::Source(source) => source.run().await,
        }
    }
}

impl RotatorRunArgs {
    async fn run(self, global: &GlobalOptions) -> Result<(), Failure> {
        value::protect_process()?;
        self.logs.start()?;
        let config = config::read(&self.files.file).map_err(Failure::new)?;
        let operator = self.files.operator();
        if let Some(operator) = &operator {
            expired::renew_as_root(operator).await;
        }
        if self.prepare_unit {
            return unit::prepare(&self.files, &config);
        }
        let cluster = RotatorClient::new(global, &self.files)?;
        cluster.wait_for_node().await?;
        let cluster = cluster.renewing();
        cluster.list().await.map_err(Failure::new)?;
        let secrets = config.names().join(" ");
        tracing::info!(secrets, "ready");

        let cluster = Arc::new(cluster);
        let work = async {
            tokio::join!(
                send_heartbeats(&cluster, &config.secrets),
                join_all(config.stores.iter().map(|section| stores::sync(&cluster, section))),
                work::run(
                    cluster.clone(),
                    Arc::new(SourcePaths::default()),
                    config.secrets.clone()
                )
            );
        };
        // The first process of a container gets only the signals that it handles.
        let mut terminate = signal(SignalKind::terminate()).map_err(Failure::new)?;
        tokio::select! {
            () = work => {}
            failure = expired::until_restart_is_due(operator.as_deref()) => return Err(failure),
            _ = terminate.recv() => {}
        }
        Ok(())
    }
}

/// Sends heartbeats for these secrets. Without them, `keyhole status` reports that they have no rotator.
/// Each round also asks for the managers' addresses.
async fn send_heartbeats(cluster: &RotatorClient, sections: &BTreeMap<SecretName, Section>) {
    loop {
        let next = Instant::now() + REPORT_INTERVAL;
        for (name, section) in sections {
            let every_seconds =
                section.schedule.map_or(0, |schedule| schedule.max_interval().as_secs().max(1));
            let watch = Watch {
                every_seconds,
                is_unsandboxed: is_unsandboxed(),
                is_paused: section.is_paused(),
                is_loopback: sources::delivers_loopback(&section.settings),
                process: work::own_presence().process,
            };
            if let Err(reason) = cluster.step(name, Step::Watch(watch)).await {
                tracing::debug!(secret = %name, why = %reason, "cannot report to the managers");
            }
        }
        if let Err(reason) = cluster.learn_managers().await {
            tracing::debug!(why = %reason, "cannot update the managers' addresses");
        }
        sleep_until(next).await;
    }
}

impl RotatorCheckArgs {
    /// Reads the configuration, and keeps only the sections that the command selects.
    fn selected_config(&self) -> Result<config::RotatorConfig, Failure> {
        let mut config = config::read(&self.files.file).map_err(Failure::new)?;
        for name in &self.secrets {
            if !config.names().contains(name) {
                let file = self.files.file.display();
                return Err(Failure::usage(format!("{file} has no section [{name}]")));
            }
        }
        let is_wanted = |name: String| self.secrets.is_empty() || self.secrets.contains(&name);
        config.secrets.retain(|name, _| is_wanted(name.to_string()));
        config.stores.retain(|section| is_wanted(section.name.to_string()));
        if config.names().is_empty() {
            let file = self.files.file.display();
            return Err(Failure::new(format!(
                "{file} has no sections, so nothing was checked; to add one, see 'keyhole help \
                 rotator add'"
            )));
        }
        Ok(config)
    }

    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        let config = self.selected_config()?;
        let refusal = if self.in_task { None } else { Some(exec_as_task(global)) };

        let cluster = RotatorClient::new(global, &self.files)?;
        let mut outcome = Ok(());
        for (name, section) in &config.secrets {
            if self.confirm {
                let step = Step::Proven("an operator has confirmed it".to_owned());
                cluster.step(name, step).await.map_err(Failure::new)?;
                console.line(&format!(
                    "{name}: confirmed; an unused old password is now revoked, at once if a \
                     rotation is waiting or the last one is a day old"
                ))?;
            }
            if section.is_paused() {
                console
                    .line(&format!("{name}: not checked, because its database is not running"))?;
                continue;
            }
            let sources = SourcePaths::default().interactive();
            match check(&cluster, &sources, name, section, self.adopt).await {
                Ok(checked) => {
                    for warning in &checked.warnings {
                        console.warn(&format!("{name}: {warning}"));
                    }
                    console.line(&describe_login_test(name, &checked.login))?;
                }
                Err(reason) => {
                    console
                        .report(&Failure::new(format!("{name}: {reason}")).about(name.as_str()), 1);
                    console.quote(&sources.take_stderr_lines());
                    outcome = Err(Failure::reported());
                }
            }
        }
        for section in &config.stores {
            let has_passed =
                stores::check(&cluster, section, self.adopt, &self.item, console).await?;
            if !has_passed {
                outcome = Err(Failure::reported());
            }
        }
        if outcome.is_err()
            && let Some(reason) = refusal
        {
            console.note(&format!("The check had no secrets of the service rotator: {reason}"));
        }
        outcome
    }
}

fn describe_login_test(name: &SecretName, login: &LoginTest) -> String {
    match login {
        LoginTest::Passed { id } => format!("{name}: ok, tried with {id}"),
        LoginTest::AwaitsRevocation { version, id } => format!(
            "{name}: login test skipped, because version {version} ({id}) is not revoked yet\n  \
             This is normal after a rotation. The test needs a free role, so check again later.\n  \
             To see what the revocation is waiting for: keyhole status"
        ),
    }
}

/// Runs this command again as a task of the service `rotator`, so that the sources find the same files in
/// `/run/secrets` as in the unit. Returns the reason if this machine cannot start such a task.
fn exec_as_task(global: &GlobalOptions) -> String {
    let keyhole_as_task = || {
        let mut command = Command::new("/proc/self/exe");
        command.arg("--node-socket").arg(&global.node_socket);
        command.args(["run", "--service", "rotator", "--", "/proc/self/exe"]);
        command
    };
    // After `exec`, a refusal by the node would end the check.
    match keyhole_as_task().arg("--version").output() {
        Ok(tried) if tried.status.success() => {
            let args = std::env::args_os().skip(1);
            keyhole_as_task().args(args).arg("--in-task").exec().to_string()
        }
        Ok(tried) => {
            String::from_utf8_lossy(&tried.stderr).trim().trim_start_matches("keyhole: ").to_owned()
        }
        Err(error) => error.to_string(),
    }
}

impl RotatorStopArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        let name = &self.secret;
        // Its next rotation would resume it. The file of a retired rotator may be gone.
        if config::read(&self.files.file).is_ok_and(|config| config.secrets.contains_key(name)) {
            return Err(Failure::new(format!(
                "the rotator still has a section [{name}]; remove it, and restart keyhole-rotator \
                 first"
            )));
        }
        let cluster = RotatorClient::new(global, &self.files)?;
        cluster.step(name, Step::SetStopped(true)).await.map_err(Failure::new)?;
        console.line(&format!("{name}: no longer rotated"))
    }
}

impl RotatorUpdateArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        let mut context = Context::for_rotator(&self.operator, global)?;
        context.move_to(self.managers).await?;
        context.bundle.replace(&self.operator)?;
        console.line(&format!("rotator: {}", context.bundle.describe_managers()))
    }
}

impl RotatorSourceArgs {
    async fn run(self) -> Result<(), Failure> {
        value::protect_process()?;
        let input = tokio::io::stdin();
        let output = tokio::io::stdout();
        if sources::run(&self.name, &self.verb, input, output).await == ExitCode::SUCCESS {
            Ok(())
        } else {
            Err(Failure::reported())
        }
    }
}
