//! Reads all rows of the state while changes go on. A copy of a large state would stop all changes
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
const AT_ONCE: usize = 256;

/// The content of a row, or `None` if it was removed.
pub(super) struct ScannedRow {
    pub(super) key: RowKey,
    pub(super) row: Option<Row>,
    /// Whether the scan may have returned this key before.
    pub(super) again: bool,
}

/// An iterator over the rows. It blocks, so it must not run in an async task.
pub(super) struct RowScan {
    live: SharedState,
    keys: std::vec::IntoIter<RowKey>,
    after: Option<RowKey>,
    /// How many rows the last round had to read again. `None` in the first round.
    again: Option<usize>,
    last: Option<std::vec::IntoIter<ScannedRow>>,
    /// At the end: the position of the rows.
    pub(super) meta: SnapshotMeta,
    _alone: OwnedMutexGuard<()>,
}

impl RowScan {
    /// Waits until no other scan runs.
    pub(super) async fn begin(live: &SharedState) -> Self {
        let _alone = live.lock_for_scan().await;
        live.tip().changed = Some(BTreeSet::new());
        Self {
            live: live.clone(),
            keys: Default::default(),
            after: None,
            again: None,
            last: None,
            meta: Default::default(),
            _alone,
        }
    }

    /// All rows, each once. They share their values with the state.
    pub(super) fn into_rows(mut self) -> (SnapshotMeta, Vec<Row>) {
        let mut rows = Vec::with_capacity(self.live.tip().rows + AT_ONCE);
        let mut changed = std::collections::BTreeMap::new();
        for ScannedRow { key, row, again } in &mut self {
            if again { drop(changed.insert(key, row)) } else { rows.extend(row) }
        }
        rows.retain(|row| !changed.contains_key(&row.key()));
        rows.extend(changed.into_values().flatten());
        (self.meta.clone(), rows)
    }

    fn read(&self, key: RowKey) -> ScannedRow {
        ScannedRow { key, row: self.live.state().row(key), again: self.again.is_some() }
    }

    fn next_round(&mut self) {
        let mut tip = self.live.tip();
        let changed = Vec::from_iter(tip.changed.take().unwrap_or_default());
        // If rows change faster than they are read, the changes have to wait once.
        let gains = self.again.replace(changed.len()).is_none_or(|before| changed.len() < before);
        if gains && changed.len() > AT_ONCE {
            tip.changed = Some(BTreeSet::new());
            self.keys = changed.into_iter();
        } else {
            self.last = Some(Vec::from_iter(changed.iter().map(|key| self.read(*key))).into_iter());
            self.meta = tip.meta.clone();
        }
    }
}

impl Iterator for RowScan {
    type Item = ScannedRow;

    fn next(&mut self) -> Option<ScannedRow> {
        while self.last.is_none() {
            if self.again.is_none() && self.keys.len() == 0 {
                let state = self.live.state();
                self.keys =
                    Vec::from_iter(state.row_keys_after(self.after).take(AT_ONCE)).into_iter();
            }
            self.after = self.keys.next();
            match self.after {
                Some(key) => return Some(self.read(key)),
                None => self.next_round(),
            }
        }
        self.last.as_mut()?.next()
    }
}

impl Drop for RowScan {
    fn drop(&mut self) {
        self.live.tip().changed = None;
    }
}
