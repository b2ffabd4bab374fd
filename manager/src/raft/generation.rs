//! Writes the state as a new generation of the store.
//!
//! Invariant: only one generation is written at a time, and Raft learns of its snapshot only when it
//! is on disk.
use super::log::wait_durable;
use super::scan::{RowScan, ScannedRow};
use super::shared_state::SharedState;
use super::types::{SnapshotMeta, position};
use super::wire::{encode_meta, encode_row_key};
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
    shared: &SharedState,
    keys: Option<(Kek, SealedFor)>,
    keep_bytes: u64,
    progress: impl Fn(usize, usize),
) -> Result<(), StoreError> {
    let mut scan = RowScan::begin(shared).await;
    let handle = store.clone();
    let mut draft = store.run_blocking(move || handle.begin_generation(keys)).await?;
    let mut written = 0;
    let total = shared.tip().rows;
    loop {
        store.check_running()?;
        progress(written.min(total), total);
        let rows;
        (rows, draft, scan) =
            store.run_blocking(|| Ok((write_frame(&mut draft, &mut scan)?, draft, scan))).await?;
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
    for (count, ScannedRow { key, row, is_repeat }) in (1..).zip(scan) {
        let wrote_frame =
            draft.put(store::EncodedRow { again: is_repeat, ..encoded_row(key, row.as_ref()) })?;
        if wrote_frame {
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
    let written = store.run_blocking(move || {
        let mut draft = handle.begin_generation(None)?;
        for row in &rows {
            draft.put(encoded_row(row.key(), Some(row)))?;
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
    let applied = encode_meta(meta);
    let at = meta.last_log_id.as_ref().map(position);
    let next = store
        .run_blocking(move || handle.prepare_generation(draft, applied, at, keep_bytes))
        .await?;
    wait_durable(|done| store.switch_generation(next, done)).await
}

pub(super) fn encoded_row(key: RowKey, row: Option<&Row>) -> store::EncodedRow {
    let value = row.map(|row| encode_row(row).encode_to_vec().into());
    store::EncodedRow { key: encode_row_key(&key).into(), value, again: false }
}
