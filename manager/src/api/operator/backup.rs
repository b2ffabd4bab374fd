//! Streams a backup to an operator in chunks. The backup is one file, encrypted with `age`.
//!
//! Invariant: the audit log records a backup before its first byte is sent. A backup counts as
//! the cluster's last backup only when the client has stored it. Keys leave this process only
//! encrypted with `age`.

mod chunks;

use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_proto::v1;
use keyhole_state::Command;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::chunks::ChunkWriter;
use crate::authz::{Authorized, act};
use crate::clock;
use crate::manager::Manager;
use crate::seal::backup::{BackupEncryption, PendingBackup};
use crate::status::internal;
use crate::values::input_opener;

/// How many chunks may wait to be sent to the operator.
const IN_FLIGHT: usize = 4;
/// If the client reads nothing for this long, the backup is aborted. Until then, its rows stay in
/// memory, even those that were removed since.
const READER_TIMEOUT: Duration = Duration::from_secs(10 * 60);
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
    let opener = input_opener(&manager, &by);
    let encryption = manager.view(&by, |state| {
        BackupEncryption::requested(&by, state, &manager.audit, &request, opener)
    })?;
    let recipients = request.recipients;

    let at = clock::now();
    manager.audit.record_backup_start(by.actor(), &recipients);

    // Both deriving a key from the passphrase and the rows need much memory, so one follows the other.
    let encryptor = tokio::task::spawn_blocking(move || encryption.encryptor())
        .await
        .map_err(|error| internal("cannot create the backup", error))?;
    let rows = manager.rows(&by).await?;
    tokio::task::spawn_blocking(move || {
        let written = encryptor.and_then(|encryptor| {
            let backup = PendingBackup::new(rows, &manager.keyring, at)?;
            let first = v1::BackupPart {
                header: Some(backup.header().clone()),
                data: Vec::new().into(),
                unconfirmed: true,
            };
            let mut out = ChunkWriter::new(chunks.clone(), first, READER_TIMEOUT);
            backup.write(encryptor, &mut out)
        });
        match written {
            Ok(()) => remember_unconfirmed(&manager, at, recipients),
            // A client that has disconnected needs no answer.
            Err(error) => {
                let _ = chunks.blocking_send(Err(internal("cannot create the backup", error)));
            }
        }
    });
    Ok(ReceiverStream::new(receiver))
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
