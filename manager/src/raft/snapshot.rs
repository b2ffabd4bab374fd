//! Snapshots of the replicated state. To send a snapshot to another manager, it is split into
//! chunks.
//!
//! Invariant: a snapshot has one log position and all rows of the state at that position. An
//! incomplete snapshot is never installed.
use super::generation::renew;
use super::shared_state::SharedState;
use super::types::{SnapshotMeta, TypeConfig};
use super::wire::{decode_meta, header_in, header_out, invalid};
use crate::codec::{decode_row, encode_row};
use crate::store::{Snapshot, Store};
use keyhole_proto::v1;
use keyhole_state::{AuditHead, Row, RowKey, State};
use openraft::RaftSnapshotBuilder;
use openraft::alias::SnapshotOf;
use prost::Message;
use std::io;
use std::sync::Arc;

/// Approximate size of the rows in one chunk, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// The content of a snapshot.
pub enum SnapshotData {
    /// The rows are in this manager's own store.
    Stored(Arc<Snapshot>),
    /// The rows are in memory, for example because another manager has sent them.
    Rows(Vec<Row>),
}

impl SnapshotData {
    /// Passes the chunks to `send` in order, until `send` returns `false`. This function blocks, so
    /// it must not run in an async task.
    pub fn for_each_chunk(
        &self,
        meta: &SnapshotMeta,
        send: &mut dyn FnMut(v1::SnapshotChunk) -> bool,
    ) -> io::Result<()> {
        use v1::snapshot_chunk::Chunk;
        let chunk = |chunk| v1::SnapshotChunk { chunk: Some(chunk) };
        let mut count = 0;
        self.for_each_row(&mut |_| {
            count += 1;
            true
        })?;
        if !send(chunk(Chunk::Header(header_out(meta, count)))) {
            return Ok(());
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut open = true;
        self.for_each_row(&mut |row| {
            bytes += row.encoded_len();
            batch.push(row);
            if bytes >= CHUNK_BYTES {
                bytes = 0;
                let rows = std::mem::take(&mut batch);
                open = send(chunk(Chunk::Rows(v1::RowBatch { rows })));
            }
            open
        })?;
        if open && !batch.is_empty() {
            send(chunk(Chunk::Rows(v1::RowBatch { rows: batch })));
        }
        Ok(())
    }

    /// Passes each row to `visit`, in no particular order, until `visit` returns `false`. This
    /// function blocks, so it must not run in an async task.
    pub(crate) fn for_each_row(&self, visit: &mut dyn FnMut(v1::Row) -> bool) -> io::Result<()> {
        match self {
            Self::Rows(rows) => {
                let _ = rows.iter().map(encode_row).all(visit);
                Ok(())
            }
            Self::Stored(file) => Ok(file.for_each(|_, value| Ok(visit(v1::Row::decode(value)?)))?),
        }
    }

    /// Whether this snapshot cannot be a successor of `state`. Each manager periodically commits the
    /// head of its audit log, whose sequence number only grows.
    pub(super) fn has_older_audit_heads(&self, state: &State) -> bool {
        let Self::Rows(rows) = self else { return false };
        let Some(Row::Cluster(cluster)) = rows.iter().find(|row| row.key() == RowKey::Cluster)
        else {
            return false;
        };
        let last = |heads: &[AuditHead]| heads.last().map_or(0, |head| head.seq);
        cluster
            .audit_heads
            .iter()
            .any(|(member, heads)| last(heads) < last(state.audit_heads(*member)))
    }

    /// All rows, decoded. It is an error if a row is not valid.
    pub(crate) fn into_rows(self) -> io::Result<Vec<Row>> {
        let file = match self {
            Self::Rows(rows) => return Ok(rows),
            Self::Stored(file) => file,
        };
        let mut rows = Vec::new();
        file.for_each(|_, value| {
            rows.push(decode_state_row(v1::Row::decode(value)?)?);
            Ok(true)
        })?;
        Ok(rows)
    }
}

fn decode_state_row(record: v1::Row) -> io::Result<Row> {
    decode_row(record).map_err(|error| error.to_io_error("state row"))
}

/// Builds a snapshot from the chunks that another manager sends.
#[derive(Default)]
pub struct SnapshotInput {
    header: Option<v1::SnapshotHeader>,
    rows: Vec<Row>,
}

impl SnapshotInput {
    /// Adds the next chunk. It is an error if the header is not the first chunk.
    pub fn push(&mut self, chunk: v1::SnapshotChunk) -> io::Result<()> {
        use v1::snapshot_chunk::Chunk;
        match (chunk.chunk, &self.header) {
            (Some(Chunk::Header(header)), None) => self.header = Some(header),
            (Some(Chunk::Rows(batch)), Some(_)) => {
                for record in batch.rows {
                    self.rows.push(decode_state_row(record)?);
                }
            }
            _ => return Err(invalid("a snapshot's chunks are out of order".to_owned())),
        }
        Ok(())
    }

    /// The snapshot, if all of its rows were received.
    pub fn finish(self) -> io::Result<(SnapshotMeta, SnapshotData)> {
        let header = self.header.ok_or_else(|| invalid("a snapshot has no header".to_owned()))?;
        let expected = header.rows;
        let found = self.rows.len() as u64;
        if expected != found {
            return Err(invalid(format!("a snapshot has {found} of its {expected} rows")));
        }
        Ok((header_in(header)?, SnapshotData::Rows(self.rows)))
    }
}

/// Gives openraft a snapshot that is on disk. openraft purges the entries that a snapshot covers.
pub struct SnapshotBuilder {
    pub(super) file: Arc<Snapshot>,
    /// Writes a new generation first. openraft insists on that only if there is no snapshot.
    pub(super) forced: Option<(Arc<Store>, SharedState)>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotData>> {
        if let Some((store, shared)) = &self.forced {
            renew(store, shared, None, u64::MAX, |_, _| ()).await?;
            self.file = store.snapshot();
        }
        let meta = snapshot_meta(&self.file)?;
        let snapshot = SnapshotData::Stored(self.file.clone());
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot })
    }
}

pub(super) fn snapshot_meta(file: &Snapshot) -> io::Result<SnapshotMeta> {
    Ok(file.applied().map(decode_meta).transpose()?.unwrap_or_default())
}
