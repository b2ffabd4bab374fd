//! Reads all rows of the state without blocking changes. A copy of a large state would stop all changes
//! for a tenth of a second.
//!
//! Invariant: the last value that a scan returns for each row is its value at one and the same
//! position of the log.
use super::shared_state::SharedState;
use super::types::SnapshotMeta;
use keyhole_state::{Row, RowKey};
use std::collections::BTreeSet;
use tokio::sync::OwnedMutexGuard;

/// How many keys are listed at once, and how many changed rows are read while changes wait.
const BATCH_ROWS: usize = 256;

/// The content of a row, or `None` if it was removed.
pub(super) struct ScannedRow {
    pub(super) key: RowKey,
    pub(super) row: Option<Row>,
    /// Whether the scan may have returned this key before.
    pub(super) is_repeat: bool,
}

/// An iterator over the rows. It blocks, so it must not run in an async task.
pub(super) struct RowScan {
    shared: SharedState,
    keys: std::vec::IntoIter<RowKey>,
    after: Option<RowKey>,
    /// How many rows the last round had to read again. `None` in the first round.
    last_reread: Option<usize>,
    final_round: Option<std::vec::IntoIter<ScannedRow>>,
    /// The log position of the rows. Valid once the scan has finished.
    pub(super) meta: SnapshotMeta,
    _scan_lock: OwnedMutexGuard<()>,
}

impl RowScan {
    /// Waits until no other scan runs.
    pub(super) async fn begin(shared: &SharedState) -> Self {
        let _scan_lock = shared.lock_for_scan().await;
        shared.tip().changed = Some(BTreeSet::new());
        Self {
            shared: shared.clone(),
            keys: Default::default(),
            after: None,
            last_reread: None,
            final_round: None,
            meta: Default::default(),
            _scan_lock,
        }
    }

    /// All rows, each once. They share their values with the state.
    pub(super) fn into_rows(mut self) -> (SnapshotMeta, Vec<Row>) {
        let mut rows = Vec::with_capacity(self.shared.tip().rows + BATCH_ROWS);
        let mut changed = std::collections::BTreeMap::new();
        for ScannedRow { key, row, is_repeat } in &mut self {
            if is_repeat {
                changed.insert(key, row);
            } else {
                rows.extend(row);
            }
        }
        rows.retain(|row| !changed.contains_key(&row.key()));
        rows.extend(changed.into_values().flatten());
        (self.meta.clone(), rows)
    }

    fn read(&self, key: RowKey) -> ScannedRow {
        ScannedRow { key, row: self.shared.state().row(key), is_repeat: self.last_reread.is_some() }
    }

    fn next_round(&mut self) {
        let mut tip = self.shared.tip();
        let changed = Vec::from_iter(tip.changed.take().unwrap_or_default());
        // If rows change faster than they are read, the changes have to wait once.
        let is_converging = self.last_reread.is_none_or(|before| changed.len() < before);
        self.last_reread = Some(changed.len());
        if is_converging && changed.len() > BATCH_ROWS {
            tip.changed = Some(BTreeSet::new());
            self.keys = changed.into_iter();
        } else {
            self.final_round =
                Some(Vec::from_iter(changed.iter().map(|key| self.read(*key))).into_iter());
            self.meta = tip.meta.clone();
        }
    }
}

impl Iterator for RowScan {
    type Item = ScannedRow;

    fn next(&mut self) -> Option<ScannedRow> {
        while self.final_round.is_none() {
            if self.last_reread.is_none() && self.keys.len() == 0 {
                let state = self.shared.state();
                self.keys =
                    Vec::from_iter(state.row_keys_after(self.after).take(BATCH_ROWS)).into_iter();
            }
            self.after = self.keys.next();
            match self.after {
                Some(key) => return Some(self.read(key)),
                None => self.next_round(),
            }
        }
        self.final_round.as_mut()?.next()
    }
}

impl Drop for RowScan {
    fn drop(&mut self) {
        self.shared.tip().changed = None;
    }
}
