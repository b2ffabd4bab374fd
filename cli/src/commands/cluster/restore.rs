//! `keyhole cluster restore` creates a new cluster from a backup.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use keyhole_client::credentials::expect_file;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_commands::cluster::lock::{print_key_instructions, show_first_key};
use keyhole_commands::cluster::passphrase::{prompt_passphrase, read_passphrase, read_secret};
use keyhole_domain::passphrase::whole_text;
use keyhole_domain::{decode_text, shell_quote};
use keyhole_manager::app;
use keyhole_manager::seal::backup::BackupKey;
use keyhole_manager::unlock::{FirstUnlockKey, UnlockProgram};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::pluralize;
use keyhole_terminal::text::{natural, time};
use keyhole_terminal::value::protect_process;
use keyhole_wire::unlock_key::unlock_key_text;

use super::setup::RestoredKeys;
use crate::options::unit_file::CommandLine;

const MAX_IDENTITIES_BYTES: usize = 64 << 10;

/// Arguments of `keyhole cluster restore`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("unlock"))]
pub(crate) struct ClusterRestoreArgs {
    /// Backup to restore
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Data directory of the restored manager; must be empty or missing
    #[arg(long, value_name = "DIR", required_unless_present = "check")]
    data_dir: Option<PathBuf>,
    /// Only check the backup, and compare it with the cluster
    #[arg(long, conflicts_with_all = ["data_dir", "kek_file", "unlock_with", "autolock"])]
    check: bool,
    /// File with the backup's passphrase, or - for standard input
    #[arg(long, value_name = "FILE", group = "unlock")]
    passphrase_file: Option<PathBuf>,
    /// File with age identities (AGE-SECRET-KEY-1...) of a recipient
    #[arg(long, value_name = "FILE", group = "unlock")]
    identity_file: Option<PathBuf>,
    /// Key file that protects the database key, mode 0600 [default: in the data directory]
    #[arg(long, value_name = "FILE")]
    kek_file: Option<PathBuf>,
    /// Use this auto-unlock program instead of a key file: tpm, tang, or your own
    #[arg(long, value_name = "NAME", conflicts_with = "kek_file")]
    unlock_with: Option<UnlockProgram>,
    /// Require a new unlock key at each start; needed if the cluster had autolock
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    #[arg(conflicts_with_all = ["kek_file", "unlock_with"])]
    autolock: Option<bool>,
}

impl ClusterRestoreArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
        command_line: CommandLine,
    ) -> Result<(), Failure> {
        protect_process()?;
        let unlock = match (&self.passphrase_file, &self.identity_file) {
            (_, Some(source)) => {
                expect_file("identity-file", source)?;
                let identities = read_secret(source, "the identities", MAX_IDENTITIES_BYTES)?;
                decode_text(identities.as_slice())
                    .map_err(|error| Failure::new(format!("{}, {error}", source.display())))?;
                BackupKey::Identities(identities)
            }
            (Some(source), None) => {
                let passphrase = read_passphrase(console, source)?;
                whole_text(passphrase.as_slice())
                    .map_err(|error| Failure::new(format!("{}: {error}", source.display())))?;
                BackupKey::Passphrase(passphrase)
            }
            (None, None) if !io::stdin().is_terminal() => {
                return Err(Failure::usage(
                    "the backup is encrypted: use --identity-file FILE (an age private key) or \
                     --passphrase-file FILE, or run this at a terminal to type the passphrase",
                ));
            }
            (None, None) => {
                BackupKey::Passphrase(prompt_passphrase(console, "Passphrase of the backup: ")?)
            }
        };
        let Some(data_dir) = self.data_dir else {
            return check(&self.from, &unlock, global, console).await;
        };
        let kek_file = self.kek_file.as_deref();
        let mut keys =
            RestoredKeys::plan(console, command_line, &data_dir, kek_file, self.unlock_with)
                .await?;
        if self.autolock == Some(true) {
            keys.autolock = Some(FirstUnlockKey::manual().map_err(Failure::new)?);
        }
        let options = app::RestoreOptions {
            data_dir: data_dir.clone(),
            from: self.from,
            unlock,
            kek_file: keys.config.kek_file.clone(),
            autolock: keys.autolock.as_ref(),
            may_drop_autolock: self.autolock == Some(false) || kek_file.is_some(),
        };
        let restored = app::restore(options).map_err(|error| Failure::new(error.to_string()))?;
        print_restored(restored, &data_dir, &keys, console)?;
        keys.save()
    }
}

/// Prints what was restored, and how to start the manager.
fn print_restored(
    restored: app::RestoreSummary,
    data_dir: &Path,
    keys: &RestoredKeys,
    console: &mut Console,
) -> Result<(), Failure> {
    let app::RestoreSummary { cluster, incarnation, taken_at, secrets, services, nodes, .. } =
        restored;
    console.line(&format!(
        "restored cluster {cluster} as of {}: incarnation {incarnation}, {}",
        time::rfc3339(taken_at.0),
        object_counts(secrets.len(), services, nodes)
    ))?;
    let mut start =
        format!("keyhole manager run --data-dir {}", shell_quote(&data_dir.to_string_lossy()));
    if let Some(key) = &keys.autolock {
        let text = unlock_key_text(key.key()).map_err(Failure::new)?;
        let text = std::str::from_utf8(text.as_slice()).map_err(Failure::new)?;
        match &keys.config.unlock_with {
            Some(program) => {
                show_first_key(console, program, text)?;
                start += &format!(" --unlock-with {}", shell_quote(&program.to_string()));
            }
            None => print_key_instructions(console, text)?,
        }
    } else if let Some(file) = &keys.config.kek_file {
        start += &format!(" --kek-file {}", shell_quote(&file.to_string_lossy()));
    }
    console.hint(&format!("Start it with: {start} --listen HOST:PORT"));
    Ok(())
}

/// `keyhole cluster restore --check`: reads the whole backup, and writes nothing.
async fn check(
    from: &Path,
    unlock: &BackupKey,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let backup =
        app::check_backup(from, unlock).map_err(|error| Failure::new(error.to_string()))?;
    console.line(&format!(
        "can be restored: cluster {} as of {}, {}",
        backup.cluster,
        time::rfc3339(backup.taken_at.0),
        object_counts(backup.secrets.len(), backup.services, backup.nodes)
    ))?;
    if backup.had_autolock {
        console.line(app::AUTOLOCK_OPTIONS)?;
    }
    match changes_since(&backup, global).await {
        Ok(newer) if newer.is_empty() => {
            console.line("no secret in the cluster is newer than the backup")
        }
        Ok(newer) => newer.iter().try_for_each(|line| console.line(line)),
        Err(failure) => {
            console
                .warn(&format!("the backup was not compared with the running cluster: {failure}"));
            Ok(())
        }
    }
}

fn object_counts(secrets: usize, services: usize, nodes: usize) -> String {
    [pluralize(secrets, "secret"), pluralize(services, "service"), pluralize(nodes, "node")]
        .join(", ")
}

/// One line for each secret of the running cluster that is missing in the backup, or that has a newer
/// version now.
async fn changes_since(
    backup: &app::RestoreSummary,
    global: &GlobalOptions,
) -> Result<Vec<String>, Failure> {
    let mut manager = ManagerClient::connect(global).await?;
    let cluster = manager.api.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner().id;
    if cluster != backup.cluster.as_str() {
        return Err(Failure::new(format!("the manager belongs to another cluster ({cluster})")));
    }
    let mut secrets =
        manager.api.list_secrets(v1::ListObjectsRequest::default()).await?.into_inner().secrets;
    secrets.sort_by(|a, b| natural::compare(&a.name, &b.name));
    Ok(secrets.iter().filter_map(|secret| describe_change(backup, secret)).collect())
}

fn describe_change(backup: &app::RestoreSummary, secret: &v1::SecretInfo) -> Option<String> {
    let newest = secret.versions.iter().map(|version| version.version).max()?;
    match secret.id.parse().ok().and_then(|id| backup.secrets.get(&id)) {
        None => Some(format!("{}: not in the backup", secret.name)),
        Some(last) if last.get() < newest => Some(format!(
            "{}: version {newest}, but the newest in the backup is {last}",
            secret.name
        )),
        Some(_) => None,
    }
}
