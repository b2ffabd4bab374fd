//! A digest of the replicated state. After the same log entry, all managers have the same digest. So
//! managers compare their digests to notice that their states differ, whatever the cause is.
//!
//! Invariant: the digest depends only on the rows of the state, not on the order of changes.

use std::collections::{HashMap, VecDeque};

use crate::codec::encode_row;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf;
use keyhole_state::{RowKey, State};
use prost::Message;

/// For how many of the last log entries a manager knows the digest. Other managers may be this many
/// entries behind.
const HISTORY_LEN: usize = 4096;

/// The digest of the state after a log entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateDigest {
    /// The index of the entry.
    pub index: u64,
    /// The digest of all rows.
    pub digest: u64,
}

/// The digest of the current rows. A changed row costs only the hash of its new content.
#[derive(Debug, Default)]
pub(super) struct RowDigests {
    rows: HashMap<RowKey, u64>,
    combined: u64,
}

impl RowDigests {
    /// Rehashes the rows with these keys, which were added, changed or removed.
    pub(super) fn update(&mut self, state: &State, keys: impl Iterator<Item = RowKey>) {
        for key in keys {
            let new = state.row(key).map(|row| {
                // Without the processor's SHA extensions, aws-lc takes half the time of the crate sha2.
                digest(&SHA256, &encode_row(&row).encode_to_vec()).as_ref().get_u64_le()
            });
            let old = match new {
                Some(new) => self.rows.insert(key, new),
                None => self.rows.remove(&key),
            };
            self.combined ^= new.unwrap_or(0) ^ old.unwrap_or(0);
        }
    }

    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn combined(&self) -> u64 {
        self.combined
    }
}

/// The digests after the last log entries, oldest first.
#[derive(Debug, Default)]
pub(super) struct DigestHistory(VecDeque<StateDigest>);

impl DigestHistory {
    pub(super) fn beginning_with(digest: StateDigest) -> Self {
        Self([digest].into())
    }

    pub(super) fn push(&mut self, digest: StateDigest) {
        if self.0.len() == HISTORY_LEN {
            self.0.pop_front();
        }
        self.0.push_back(digest);
    }

    pub(super) fn newest(&self) -> StateDigest {
        self.0.back().copied().unwrap_or_default()
    }

    /// The digest after the entry at `index`. `None` if this manager has not applied the entry, or
    /// no longer knows the digest.
    pub(super) fn at(&self, index: u64) -> Option<u64> {
        let found = self.0.binary_search_by_key(&index, |digest| digest.index).ok()?;
        self.0.get(found).map(|digest| digest.digest)
    }
}
