//! Streams a backup to an operator in chunks. The backup is one file, encrypted with `age`.
//!
//! Invariant: the audit log records a backup before its first byte is sent. A backup counts as
//! the cluster's last backup only when the client has stored it, unless the client is of an older
//! version. Keys leave this process only encrypted with `age`.

use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_proto::v1;
use keyhole_state::{ActionKind, Command};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::authz::{Action, Authorized, act};
use crate::backup::{BackupEncryption, ChunkWriter, PendingBackup};
use crate::clock;
use crate::manager::Manager;
use crate::seal::{InputPurpose, input_aad, input_info, open_input};
use crate::status::{internal, invalid, rejected};

/// How many chunks may wait to be sent to the operator.
const IN_FLIGHT: usize = 4;
/// If the client reads nothing for this long, the backup is aborted. Until then, its rows stay in
/// memory, even those that were removed since.
const READER_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The largest number of recipients. Nobody is expected to have more.
pub(super) const MAX_RECIPIENTS: usize = 64;
/// How many backups may wait for the client's second request. If there are more, the oldest ones can
/// no longer count as the last backup.
const MAX_UNCONFIRMED: usize = 64;

pub(super) async fn start(
    manager: Arc<Manager>,
    by: Authorized<act::Backup>,
    request: v1::BackupRequest,
) -> Result<ReceiverStream<Result<v1::BackupPart, Status>>, Status> {
    let (chunks, receiver) = mpsc::channel(IN_FLIGHT);
    if request.stored != 0 {
        confirm_stored(&manager, &by, Timestamp(request.stored)).await?;
        return Ok(ReceiverStream::new(receiver));
    }
    authorize_recipients(&manager, &by, &request.recipients)?;
    let encryption = encryption_target(&manager, &by, &request)?;
    let v1::BackupRequest { recipients, confirms, .. } = request;

    let at = clock::now();
    if confirms {
        manager.audit.record_backup_start(by.actor(), &recipients);
    } else {
        let command = Command::NoteBackup { recipients: recipients.clone() };
        manager.propose_at(&by, at, command).await?;
    }

    // Both deriving a key from the passphrase and the rows need much memory, so one follows the other.
    let encryptor = tokio::task::spawn_blocking(move || encryption.encryptor())
        .await
        .map_err(|error| internal("cannot create the backup", error))?;
    let rows = manager.rows(&by).await?;
    tokio::task::spawn_blocking(move || {
        let written = encryptor.and_then(|encryptor| {
            let backup = PendingBackup::new(rows, manager.keyring.member_key(), at)?;
            let first = v1::BackupPart {
                header: Some(backup.header().clone()),
                data: Vec::new().into(),
                unconfirmed: confirms,
            };
            let mut out = ChunkWriter::new(chunks.clone(), first, READER_TIMEOUT);
            backup.write(encryptor, &mut out)
        });
        match written {
            Ok(()) if confirms => remember_unconfirmed(&manager, at, recipients),
            Ok(()) => {}
            // A client that has disconnected needs no answer.
            Err(error) => {
                let _ = chunks.blocking_send(Err(internal("cannot create the backup", error)));
            }
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Checks that the caller may encrypt a backup to `recipients`, and audits a refusal.
fn authorize_recipients(
    manager: &Manager,
    by: &Authorized<act::Backup>,
    recipients: &[String],
) -> Result<(), Status> {
    let allowed = manager.view(by, |state| match by.subject().id() {
        Some(id) => state.admit_operator(id, ActionKind::Backup)?.check_recipients(recipients),
        None => Ok(()),
    });
    if let Err(rejection) = allowed {
        manager.audit.record_refusal(by.actor(), act::Backup::NAME, &rejection.to_string());
        return Err(rejected(&rejection));
    }
    Ok(())
}

fn remember_unconfirmed(manager: &Manager, at: Timestamp, recipients: Vec<String>) {
    let mut unconfirmed = manager.unconfirmed_backups();
    unconfirmed.insert(at, recipients);
    if unconfirmed.len() > MAX_UNCONFIRMED {
        unconfirmed.pop_first();
    }
}

/// Records the backup that began at `at`, which the client has stored, as the cluster's last one.
async fn confirm_stored(
    manager: &Manager,
    by: &Authorized<act::Backup>,
    at: Timestamp,
) -> Result<(), Status> {
    let recipients = manager.unconfirmed_backups().remove(&at).ok_or_else(|| {
        Status::failed_precondition("this manager has restarted since it created the backup")
    })?;
    manager.propose_at(by, at, Command::NoteBackup { recipients }).await?;
    Ok(())
}

fn encryption_target(
    manager: &Manager,
    by: &Authorized<act::Backup>,
    request: &v1::BackupRequest,
) -> Result<BackupEncryption, Status> {
    match (&request.passphrase, request.recipients.as_slice()) {
        (None, []) => Err(invalid("give a passphrase or recipients to encrypt the backup")),
        (Some(_), [_, ..]) => {
            Err(invalid("a backup is encrypted to a passphrase or to recipients, not to both"))
        }
        (None, recipients) if recipients.len() > MAX_RECIPIENTS => Err(invalid(format!(
            "{} recipients given; the limit is {MAX_RECIPIENTS}",
            recipients.len()
        ))),
        (None, recipients) => BackupEncryption::recipients(recipients).map_err(invalid),
        (Some(input), []) => {
            let exporter = by.subject().exporter();
            let info = input_info(&manager.own.cluster, manager.own.manager.as_str(), exporter);
            let aad = input_aad(InputPurpose::Backup, "passphrase");
            let opened = open_input(&manager.input_key, &info, &aad, input).map_err(|error| {
                Status::failed_precondition(format!(
                    "cannot decrypt the passphrase in the request ({error}); if the manager has \
                     just restarted, run the command again"
                ))
            })?;
            BackupEncryption::passphrase(&opened).map_err(invalid)
        }
    }
}
