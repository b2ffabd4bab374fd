//! Writes the state as a new generation of the store.
//!
//! Invariant: only one generation is written at a time, and Raft learns of its snapshot only when it
//! is on disk.
use super::log::on_disk;
use super::scan::{RowScan, ScannedRow};
use super::shared_state::SharedState;
use super::types::{SnapshotMeta, position};
use super::wire::{meta_bytes, row_key_bytes};
use crate::codec::encode_row;
use crate::keys::Kek;
use crate::store::{self, DraftGeneration, SealedFor, Store, StoreError};
use keyhole_state::{Row, RowKey};
use prost::Message;
use std::sync::Arc;

/// Writes the current state without blocking changes, and keeps `keep_bytes` of applied log entries.
/// `progress` gets the number of written rows, and the number of all rows.
pub(super) async fn renew(
    store: &Arc<Store>,
    live: &SharedState,
    keys: Option<(Kek, SealedFor)>,
    keep_bytes: u64,
    progress: impl Fn(usize, usize),
) -> Result<(), StoreError> {
    let mut scan = RowScan::begin(live).await;
    let handle = store.clone();
    let mut draft = store.blocking(move || handle.draft(keys)).await?;
    let mut written = 0;
    let total = live.tip().rows;
    loop {
        store.running()?;
        progress(written.min(total), total);
        let rows;
        (rows, draft, scan) =
            store.blocking(|| Ok((write_frame(&mut draft, &mut scan)?, draft, scan))).await?;
        match rows {
            Some(rows) => written += rows,
            None => return finish(store, draft, &scan.meta, keep_bytes).await,
        }
    }
}

/// Writes one frame, and returns the number of its rows. `None` at the end of the scan.
fn write_frame(
    draft: &mut DraftGeneration,
    scan: &mut RowScan,
) -> Result<Option<usize>, StoreError> {
    draft.leave_room()?;
    for (count, ScannedRow { key, row, again }) in (1..).zip(scan) {
        if draft.put(store::EncodedRow { again, ..stored(key, row.as_ref()) })? {
            return Ok(Some(count));
        }
    }
    Ok(None)
}

/// Writes rows that replace the whole state, and returns them. Without these rows, the manager
/// cannot continue, so they may use the space that is reserved for commits.
pub(super) async fn replace(
    store: &Arc<Store>,
    rows: Vec<Row>,
    meta: &SnapshotMeta,
) -> Result<Vec<Row>, StoreError> {
    let handle = store.clone();
    let written = store.blocking(move || {
        let mut draft = handle.draft(None)?;
        for row in &rows {
            draft.put(stored(row.key(), Some(row)))?;
        }
        Ok((draft, rows))
    });
    let (draft, rows) = written.await?;
    finish(store, draft, meta, 0).await.map(|()| rows)
}

async fn finish(
    store: &Arc<Store>,
    draft: DraftGeneration,
    meta: &SnapshotMeta,
    keep_bytes: u64,
) -> Result<(), StoreError> {
    let handle = store.clone();
    let applied = meta_bytes(meta);
    let at = meta.last_log_id.as_ref().map(position);
    let next = store.blocking(move || handle.prepare(draft, applied, at, keep_bytes)).await?;
    on_disk(|done| store.switch(next, done)).await
}

pub(super) fn stored(key: RowKey, row: Option<&Row>) -> store::EncodedRow {
    let value = row.map(|row| encode_row(row).encode_to_vec().into());
    store::EncodedRow { key: row_key_bytes(&key).into(), value, again: false }
}
