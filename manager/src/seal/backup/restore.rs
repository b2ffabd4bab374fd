//! Reads a backup for a restore, and seals all its values under a new value key.
//!
//! Invariant: each value is sealed again as soon as it was read.

use std::io::Read;
use std::sync::Arc;

use keyhole_domain::{ClusterId, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_state::{Member, NewKey, Row, State};

use super::{BackupError, BackupReader};
use crate::seal::value::open_value;
use crate::seal::{CaKey, OpaqueValue, SealingKey};

/// What a backup has in addition to the replicated state.
pub(crate) struct RestoredKeys {
    pub(crate) header: v1::BackupHeader,
    pub(crate) ca_key: CaKey,
    value_key: SealingKey,
}

impl RestoredKeys {
    /// Seals the new value key for the restored manager. Whoever has opened the backup may choose it.
    pub(crate) fn seal_value_key(&self, root: &[u8], to: &Member) -> Result<NewKey, BackupError> {
        self.value_key.seal_for(root, [to]).map_err(BackupError::damaged)
    }
}

impl<R: Read> BackupReader<R> {
    pub(crate) fn restore(mut self) -> Result<(State, RestoredKeys), BackupError> {
        let header = self.header().clone();
        let cluster: ClusterId =
            header.cluster.parse().map_err(|e| BackupError::Damaged(format!("cluster: {e}")))?;
        let epoch = header.epochs.iter().max().map_or(1, |last| last + 1);
        let value_key = SealingKey::generate(cluster, epoch)?;
        let mut rows = Vec::new();
        while let Some(mut batch) = self.next_rows(rows.len() as u64)? {
            for row in &mut batch {
                self.reseal(row, &cluster, &value_key)?;
            }
            rows.append(&mut batch);
        }
        let ca_key = CaKey::from_pkcs8(self.ca_key()).map_err(BackupError::damaged)?;
        Ok((State::from_rows(header.index, rows), RestoredKeys { header, ca_key, value_key }))
    }

    fn reseal(
        &self,
        row: &mut Row,
        cluster: &ClusterId,
        key: &SealingKey,
    ) -> Result<(), BackupError> {
        let (id, stored) = match row {
            Row::Version(secret, version, record) => {
                (ValueKey { secret: *secret, version: *version }, &mut record.value)
            }
            Row::Template(template) => (
                ValueKey { secret: template.secret, version: Version::TEMPLATE },
                &mut template.text,
            ),
            Row::ArchivedVersion(version) => (version.key, &mut version.stored.value),
            _ => return Ok(()),
        };
        let old = self
            .value_key(stored.epoch)
            .ok_or_else(|| BackupError::damaged(format!("no key of epoch {}", stored.epoch)))?;
        let value = open_value(old, cluster, id, stored).map_err(BackupError::damaged)?;
        let sealed = key.seal(id, OpaqueValue(value), stored.expires_at);
        *stored = Arc::new(sealed.map_err(BackupError::damaged)?);
        Ok(())
    }
}
