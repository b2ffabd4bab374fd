//! Reads and authenticates a whole store of format 1, and writes it as generation 1.
//!
//! Invariant: a store that passes has exactly the rows of its last commit, and no acknowledged
//! commit is missing. Every other store is refused, and stays as it is.
use super::cipher::LegacyCipher;
use super::database::{Checksums, LegacyDatabase, Table, catch_redb_panic};
use super::{MARK, NEXT_MARK, STORE};
use crate::generation_key::{GenerationKey, LocalSecrets, locked_copy};
use crate::keys::Kek;
use crate::log_record::{LogChange, LogProgress};
use crate::{
    Disk, DraftGeneration, EncodedRow, LogPosition, LogRow, PreparedGeneration, RowLoader,
    SealedFor, StoreError,
};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;

const LOG: Table<u64> = Table::new("log");
const ROWS: Table<[u8; 16]> = Table::new("rows");
const LOCALS: Table<[u8; 16]> = Table::new("locals");

/// The record of the last commit: its number, the vote, and how many rows each table has.
#[derive(Message)]
struct Tip {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(uint64, tag = "2")]
    log_first: u64,
    #[prost(uint64, tag = "3")]
    log_len: u64,
    #[prost(message, optional, tag = "4")]
    purged: Option<LogPosition>,
    #[prost(uint64, tag = "5")]
    rows: u64,
    #[prost(uint64, tag = "6")]
    locals: u64,
    #[prost(bytes = "vec", optional, tag = "7")]
    vote: Option<Vec<u8>>,
    #[prost(message, optional, tag = "8")]
    committed: Option<LogPosition>,
    #[prost(bytes = "vec", optional, tag = "9")]
    applied: Option<Vec<u8>>,
    #[prost(uint64, tag = "10")]
    key_number: u64,
}

/// Replaces the old store by generation 1. `load` gets each row before that, and may refuse it.
pub(crate) fn migrate(
    disk: &Arc<dyn Disk>,
    kek: &Kek,
    load: RowLoader<'_>,
) -> Result<(), StoreError> {
    catch_redb_panic(&disk.name(STORE), || copy(disk, kek, load))?.replace_legacy()?;
    tracing::info!(
        folder = disk.dir(),
        "migrated the database to format 2, which older versions cannot open"
    );
    Ok(())
}

fn copy(
    disk: &Arc<dyn Disk>,
    kek: &Kek,
    load: RowLoader<'_>,
) -> Result<PreparedGeneration, StoreError> {
    let db = LegacyDatabase::open(&**disk, STORE, Checksums::Verify)?;
    let header = db.header()?;
    let cipher =
        LegacyCipher { dek: header.unwrap_key(kek, &db.name)?, identity: header.identity.aad() };
    let tip =
        cipher.open("tip", b"", &mut db.meta("tip")?).and_then(|(_, tip)| Tip::decode(tip).ok());
    let tip = tip.ok_or_else(|| db.damaged("its last commit record cannot be decrypted"))?;
    // A rewrite may have been cut short after it had replaced the store, but not yet the mark.
    let mark = |file| read_mark(&**disk, file, &cipher);
    let acknowledged = mark(MARK).or_else(|error| mark(NEXT_MARK).map_err(|_| error))?;
    if tip.seq < acknowledged {
        return Err(StoreError::RolledBack { file: db.name, found: tip.seq, acknowledged });
    }
    let changes = read_log(&db, &cipher, &tip)?;
    let local_secrets = read_local_secrets(&db, &cipher, &tip)?;
    let sealed_for = SealedFor { number: tip.key_number, locked: header.locked };
    let key = GenerationKey::new(header.identity, 1, kek, sealed_for)?;
    let mut draft = DraftGeneration::new(disk.clone(), key, None)?;
    db.for_each_row(ROWS, tip.rows, |hash, sealed| {
        let mut sealed = sealed.to_vec();
        let (key, value) = cipher
            .open_named("row", &hash, &mut sealed)
            .ok_or_else(|| db.damaged("a state row cannot be decrypted"))?;
        load(key, value).map_err(|error| StoreError::io("read", &db.name, &error))?;
        let [key, value] = [key, value].map(Bytes::copy_from_slice);
        draft.put(EncodedRow { key, value: Some(value), again: false }).map(drop)
    })?;
    draft.complete(tip.applied, &local_secrets, changes)
}

fn read_mark(disk: &dyn Disk, file: &str, cipher: &LegacyCipher) -> Result<u64, StoreError> {
    let name = disk.name(file);
    let read_error = |error| StoreError::io("read", &name, &error);
    let file = disk.open_existing(file).map_err(read_error)?;
    let mut bytes = vec![0; file.size().map_err(read_error)?.min(512) as usize];
    file.read(0, &mut bytes).map_err(read_error)?;
    cipher
        .open_mark(&bytes)
        .ok_or_else(|| StoreError::damaged(&name, "its commit number failed authentication"))
}

fn read_log(
    db: &LegacyDatabase,
    cipher: &LegacyCipher,
    tip: &Tip,
) -> Result<Vec<LogChange>, StoreError> {
    let mut changes = Vec::from_iter(tip.purged.map(LogChange::Purge));
    let mut expected = tip.log_first..;
    db.for_each_row(LOG, tip.log_len, |index, sealed| {
        let mut sealed = sealed.to_vec();
        let (term, data) = cipher
            .open("log", &index.to_le_bytes(), &mut sealed)
            .ok_or_else(|| db.damaged(format!("log entry {index} cannot be decrypted")))?;
        if expected.next() != Some(index) {
            return Err(db.damaged(format!("log entry {index} is out of place")));
        }
        let position = LogPosition { term, index };
        let data = Bytes::copy_from_slice(data);
        changes.push(LogChange::Entry(LogRow { position, data }));
        Ok(())
    })?;
    changes.extend(tip.vote.clone().map(LogChange::Vote));
    changes.push(LogChange::Reached(LogProgress { committed: tip.committed, applied: None }));
    Ok(changes)
}

fn read_local_secrets(
    db: &LegacyDatabase,
    cipher: &LegacyCipher,
    tip: &Tip,
) -> Result<LocalSecrets, StoreError> {
    let mut local_secrets = LocalSecrets::new();
    db.for_each_row(LOCALS, tip.locals, |hash, sealed| {
        let mut sealed = locked_copy(&[sealed])?;
        let (name, secret) = cipher
            .open_named("local", &hash, sealed.as_mut_slice())
            .ok_or_else(|| db.damaged("a local row cannot be decrypted"))?;
        local_secrets
            .insert(String::from_utf8_lossy(name).into_owned(), Arc::new(locked_copy(&[secret])?));
        Ok(())
    })?;
    Ok(local_secrets)
}
