//! `keyhole cluster init` and `keyhole cluster join`.
//!
//! Both initialize the data directories before they start the services, which therefore need no
//! first-start option or token. A service with an empty data directory, for example because
//! its disk is not mounted, never creates or joins a cluster.

mod preflight;
mod services;
mod settings;

use std::io::{IsTerminal, PipeReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use keyhole_client::connection::manager_over_unix;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::{ManagerAddress, UNIT_DATA_DIR, host_and_port};
use keyhole_commands::cluster::lock;
use keyhole_domain::shell_quote;
use keyhole_manager::app::{self, JoinManager, ManagerConfig, StartError};
use keyhole_manager::store::Store;
use keyhole_manager::unlock::{FirstUnlockKey, UnlockProgram};
use keyhole_node_fs::cluster::join::{IdentityStore, JoinCredential, Membership};
use keyhole_node_fs::kernel::security_policy;
use keyhole_node_fs::memory::registry;
use keyhole_proto::v1;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;
use keyhole_terminal::value::{prompt_secret, protect_process};
use keyhole_wire::token::JoinToken;

use crate::options::unit_file::{CommandLine, UNIT_FILE};
use services::{MANAGER, NODE};
use settings::UnitVariables;

const NODE_DIR: &str = "/var/lib/keyhole/node";
/// Longest input for a join token, with white space around the token.
const MAX_TOKEN_INPUT_BYTES: usize = 1024;
/// How long a script waits for a manager. Its address may be wrong.
const JOIN_PATIENCE: Duration = Duration::from_secs(120);

/// Arguments of `keyhole cluster init`.
#[derive(Debug, Args)]
pub(crate) struct ClusterInitArgs {
    /// Address that other machines use [default: this machine's, port 7070]
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    advertise: Option<String>,
    /// Use this auto-unlock program instead of a key file: tpm, tang, or your own
    #[arg(long, value_name = "NAME")]
    unlock_with: Option<UnlockProgram>,
    /// Path of the key file, ideally in its own directory on another device [default: in the data directory]
    #[arg(long, value_name = "FILE", conflicts_with = "unlock_with")]
    kek_file: Option<PathBuf>,
}

/// Arguments of `keyhole cluster join`.
#[derive(Debug, Args)]
pub(crate) struct ClusterJoinArgs {
    /// Address of a manager
    #[arg(value_name = "HOST:PORT", value_parser = host_and_port)]
    address: String,
    /// Wait this long for a manager [default: 2m in scripts, or no limit if the token has --remove-after]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "manager")]
    wait_timeout: Option<Duration>,
    /// Join as a manager, with the token for managers
    #[arg(long)]
    manager: bool,
    /// Address that other machines use [default: this machine's, port 7070]
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port, requires = "manager")]
    advertise: Option<String>,
    /// Auto-unlock program to use if autolock is on: tpm, tang, or your own
    #[arg(long, value_name = "NAME", requires = "manager")]
    unlock_with: Option<UnlockProgram>,
    /// Path of the key file, ideally in its own directory on another device [default: in the data directory]
    #[arg(long, value_name = "FILE", requires = "manager")]
    kek_file: Option<PathBuf>,
}

/// The command-line options for a new manager.
struct ManagerOptions {
    advertise: Option<String>,
    unlock_with: Option<UnlockProgram>,
    kek_file: Option<PathBuf>,
}

impl ClusterInitArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
        command_line: CommandLine,
    ) -> Result<(), Failure> {
        check_root()?;
        let has_units = services::has_units();
        let mut settings =
            if has_units { UnitVariables::read(command_line)? } else { UnitVariables::default() };
        let options = ManagerOptions {
            advertise: self.advertise,
            unlock_with: self.unlock_with,
            kek_file: self.kek_file,
        };
        let NewManager { config, address, command } =
            NewManager::plan(global, console, &mut settings, options).await?;
        check_no_node()?;
        preflight::check_node(console, &settings, global.config.as_deref())?;

        app::harden_process().map_err(Failure::new)?;
        create_cluster(global, console, &settings, &config).await?;

        if !has_units {
            return console.print(&format!(
                "The cluster is ready.\n\
                 Keyhole's systemd units were not found, so start the manager and the node \
                 yourself:\n\n    \
                 {command}\n    \
                 keyhole node run\n\
                 {}",
                key_file_notice(&config)
            ));
        }
        settings.save()?;
        services::enable(MANAGER)?;
        services::wait_for_manager(console, &config.socket).await?;
        services::warn_of_old_systemd(console);
        services::widen_apparmor_profiles(console);
        services::enable(NODE)?;
        services::wait_for_node(console, settings.node_socket()).await?;

        let address = address.unwrap_or_else(|| "ADDRESS:7070".to_owned());
        console.print(&format!(
            "The cluster is running, with a manager and a node on this machine.\n\n\
             To add a machine, install Keyhole there, and run this command as root:\n\n    \
             keyhole cluster join {address}\n\n\
             It asks for the join token. To print that, run 'keyhole cluster join-token -q node' \
             here.\n\
             {}",
            key_file_notice(&config)
        ))
    }
}

/// Initializes the data directories of a new cluster's first manager and first node.
async fn create_cluster(
    global: &GlobalOptions,
    console: &mut Console,
    settings: &UnitVariables,
    config: &ManagerConfig,
) -> Result<(), Failure> {
    // This manager runs only until this machine's node has joined, and the store has its keys.
    let manager =
        app::start(ManagerConfig { init: true, ..config.clone() }).await.map_err(start_failure)?;
    let finished = async {
        join_own_node(console, settings, &config.socket, manager.address())
            .await
            .map_err(|failure| format!("this machine's node failed to join it: {failure}"))?;
        enable_autolock(global, console, config)
            .await
            .map_err(|failure| format!("autolock could not be enabled: {failure}"))
    }
    .await;
    manager.shutdown().await.map_err(Failure::new)?;
    finished.map_err(|reason| {
        Failure::new(format!(
            "the cluster was created, but {reason}; empty {} and {NODE_DIR}, and try again",
            config.data_dir.display()
        ))
    })
}

/// The manager advises `--listen`, which `init` and `join` do not have.
fn start_failure(error: StartError) -> Failure {
    let place = if services::has_units() { UNIT_FILE } else { "the environment" };
    match error {
        StartError::Port(_) => {
            Failure::new(format!("{error} (KEYHOLE_MANAGER_RUN_LISTEN in {place})"))
        }
        error => Failure::new(security_policy::explain(&error)),
    }
}

/// With an unlock program, turns autolock on in the manager that runs in this process.
async fn enable_autolock(
    global: &GlobalOptions,
    console: &mut Console,
    config: &ManagerConfig,
) -> Result<(), Failure> {
    let Some(program) = &config.unlock_with else { return Ok(()) };
    let host = Some(ManagerAddress::Unix(config.socket.clone()));
    let local = GlobalOptions { host, context: None, ..global.clone() };
    lock::lock_new_cluster(&mut ManagerClient::connect(&local).await?, console, program).await
}

fn key_file_notice(config: &ManagerConfig) -> String {
    match config.unlock_with {
        Some(_) => String::new(),
        None => format!(
            "\n\
             The key file is {}.\n\
             Anyone who copies it together with the data directory can read all secrets.\n",
            config.kek().display()
        ),
    }
}

/// The manager that this machine is about to get.
struct NewManager {
    config: ManagerConfig,
    /// Where other machines reach it.
    address: Option<String>,
    /// The command that starts it on a machine without systemd.
    command: String,
}

impl NewManager {
    /// Validates as much as possible before anything is created.
    async fn plan(
        global: &GlobalOptions,
        console: &mut Console,
        settings: &mut UnitVariables,
        ManagerOptions { advertise, unlock_with, kek_file }: ManagerOptions,
    ) -> Result<Self, Failure> {
        let mut config = settings.manager(global.config.as_deref())?;
        if Store::exists(&config.data_dir) {
            return Err(already_member(MANAGER, &config.data_dir.display().to_string()));
        }
        let mut command = "keyhole manager run".to_owned();
        let address = settings.advertise(&mut config, advertise);
        if let Some(address) = &address {
            command += &format!(" --advertise {address}");
        }
        if let Some(file) = kek_file {
            let file = settings.kek_file(&mut config, &file)?;
            command += &format!(" --kek-file {}", shell_quote(&file.to_string_lossy()));
        }
        if let Some(program) = unlock_with {
            command += &format!(" --unlock-with {}", shell_quote(&program.to_string()));
            settings.unlock_with(&mut config, program);
        }
        preflight::check_manager(settings)?;
        if let Some(program) = &mut config.unlock_with {
            first_unlock_key(console, settings, program).await?;
        }
        Ok(Self { config, address, command })
    }
}

impl ClusterJoinArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
        command_line: CommandLine,
    ) -> Result<(), Failure> {
        check_root()?;
        protect_process()?;
        let has_units = services::has_units();
        let mut settings =
            if has_units { UnitVariables::read(command_line)? } else { UnitVariables::default() };

        let (command, manager_socket) = if self.manager {
            let options = ManagerOptions {
                advertise: self.advertise,
                unlock_with: self.unlock_with,
                kek_file: self.kek_file,
            };
            let NewManager { config, command, .. } =
                NewManager::plan(global, console, &mut settings, options).await?;
            let token = token_pipe(&read_token(console, "manager")?)?;
            let join = Some(JoinManager { address: self.address, token_file: fd_path(&token) });
            app::prepare(ManagerConfig { join, ..config.clone() }).await.map_err(start_failure)?;
            (command, Some(config.socket))
        } else {
            check_no_node()?;
            preflight::check_node(console, &settings, global.config.as_deref())?;
            let token = read_token(console, "node")?;
            let patience = self.wait_timeout.unwrap_or_else(|| default_patience(&token));
            join_node(console, &settings, self.address, token, patience).await?;
            if keyhole_docker::is_in_swarm().await {
                console.note("To admit this machine to its Swarm's services, run this on a manager of the Swarm: keyhole docker admit");
            }
            ("keyhole node run".to_owned(), None)
        };

        if !has_units {
            return console.print(&format!(
                "This machine has joined the cluster.\n\
                 Keyhole's systemd units were not found, so start Keyhole yourself:\n\n    \
                 {command}\n"
            ));
        }
        settings.save()?;
        if let Some(socket) = manager_socket {
            services::enable(MANAGER)?;
            services::wait_for_manager(console, &socket).await?;
        } else {
            services::warn_of_old_systemd(console);
            services::widen_apparmor_profiles(console);
            services::enable(NODE)?;
            services::wait_for_node(console, settings.node_socket()).await?;
        }
        console.print("This machine has joined the cluster.\n")
    }
}

/// Tests the unlock program in the environment of the manager's unit.
async fn first_unlock_key(
    console: &mut Console,
    settings: &UnitVariables,
    program: &mut UnlockProgram,
) -> Result<FirstUnlockKey, Failure> {
    if let Some(variables) = settings.variables() {
        program.set_variables(variables);
    }
    FirstUnlockKey::new(program).await.map_err(|error| {
        console.quote(&error.raw_errors());
        Failure::new(format!("the auto-unlock program failed, so nothing was changed: {error}"))
    })
}

/// How the database of a restored manager is opened.
pub(super) struct RestoredKeys {
    pub(super) config: ManagerConfig,
    pub(super) autolock: Option<FirstUnlockKey>,
    settings: UnitVariables,
    is_for_unit: bool,
}

impl RestoredKeys {
    /// Without `--kek-file`, a restore into the unit's data directory uses the unit's key file.
    pub(super) async fn plan(
        console: &mut Console,
        command_line: CommandLine,
        data_dir: &Path,
        kek_file: Option<&Path>,
        unlock_with: Option<UnlockProgram>,
    ) -> Result<Self, Failure> {
        let is_default =
            std::path::absolute(data_dir).is_ok_and(|path| path == Path::new(UNIT_DATA_DIR));
        let is_for_unit = is_default && services::has_units();
        let mut config = ManagerConfig::new(data_dir);
        let mut settings = UnitVariables::default();
        if is_for_unit {
            settings = UnitVariables::read(command_line)?;
            config.kek_file = settings.manager(None)?.kek_file;
        }
        if let Some(file) = kek_file {
            settings.kek_file(&mut config, file)?;
        }
        let mut autolock = None;
        if let Some(mut program) = unlock_with {
            autolock = Some(first_unlock_key(console, &settings, &mut program).await?);
            settings.unlock_with(&mut config, program);
        }
        Ok(Self { config, autolock, settings, is_for_unit })
    }

    /// Saves the options for the unit, so that it can open the database.
    pub(super) fn save(&self) -> Result<(), Failure> {
        if self.is_for_unit { self.settings.save() } else { Ok(()) }
    }
}

fn check_root() -> Result<(), Failure> {
    if rustix::process::geteuid().is_root() {
        Ok(())
    } else {
        Err(Failure::new("this command must run as root; use sudo"))
    }
}

fn check_no_node() -> Result<(), Failure> {
    if IdentityStore::at(Path::new(NODE_DIR)).path().exists() {
        Err(already_member(NODE, NODE_DIR))
    } else if services::property(NODE, "ActiveState").is_ok_and(|state| state == "active") {
        Err(Failure::new(format!(
            "this machine's node still runs with its old identity; first run 'systemctl stop {NODE}'"
        )))
    } else {
        Ok(())
    }
}

fn already_member(unit: &str, dir: &str) -> Failure {
    Failure::new(format!("this machine already belongs to a cluster (data in {dir})")).with_details(
        [
            "To set up this machine again, move that directory away first.".to_owned(),
            format!("To keep using that cluster, run: systemctl enable --now {unit}"),
        ],
    )
}

/// Joins this machine's node to the manager that runs in this process.
async fn join_own_node(
    console: &mut Console,
    settings: &UnitVariables,
    socket: &Path,
    mut address: SocketAddr,
) -> Result<(), Failure> {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let mut manager = OperatorClient::new(manager_over_unix(socket).await?);
    let request = v1::JoinTokenRequest { role: v1::TokenRole::Worker.into(), ..Default::default() };
    let token = manager.join_token(request).await?.into_inner().token;
    let token = JoinToken::parse(&token).map_err(Failure::new)?;
    join_node(console, settings, address.to_string(), token, Duration::ZERO).await
}

/// A person wants the error at once. Nobody will repeat the join of a machine in a group.
fn default_patience(token: &JoinToken) -> Duration {
    if std::io::stderr().is_terminal() {
        Duration::ZERO
    } else if token.terms.remove_after_seconds.is_some() {
        Duration::MAX
    } else {
        JOIN_PATIENCE
    }
}

/// Gets an identity for this machine's node, and stores it.
async fn join_node(
    console: &mut Console,
    settings: &UnitVariables,
    address: String,
    token: JoinToken,
    patience: Duration,
) -> Result<(), Failure> {
    let dir = Path::new(NODE_DIR);
    let store = IdentityStore::open(dir).map_err(Failure::new)?;
    registry::regenerate_task_ids(dir).map_err(Failure::new)?;
    let credential = JoinCredential::Token(token);
    let on_wait = |reason: &str| console.note(&format!("waiting for a manager: {reason}"));
    let joined =
        Membership::join(&[address], &credential, &settings.hostname(), &store, patience, on_wait)
            .await;
    if let Some(warning) = joined.map_err(Failure::new)?.warning {
        console.warn(&warning);
    }
    Ok(())
}

fn read_token(console: &mut Console, role: &str) -> Result<JoinToken, Failure> {
    if std::io::stdin().is_terminal() {
        console.hint(&format!(
            "To get the token, run 'keyhole cluster join-token -q {role}' on a manager."
        ));
    }
    let input = prompt_secret(console, "join token", MAX_TOKEN_INPUT_BYTES)?;
    JoinToken::parse(input.as_slice()).map_err(Failure::new)
}

/// A pipe with the token, because the manager reads it from a file.
fn token_pipe(token: &JoinToken) -> Result<PipeReader, Failure> {
    let to_failure =
        |error| Failure::new(format!("cannot write the join token to a pipe: {error}"));
    let (reader, mut writer) = std::io::pipe().map_err(to_failure)?;
    writer.write_all(token.reveal().as_bytes()).map_err(to_failure)?;
    Ok(reader)
}

fn fd_path(pipe: &PipeReader) -> PathBuf {
    format!("/proc/self/fd/{}", pipe.as_raw_fd()).into()
}
