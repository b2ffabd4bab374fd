//! Encodes the state's rows for the store and for snapshots, and decodes them.

use std::collections::BTreeMap;

use keyhole_domain::{JoinTerms, Timestamp, ValueKey, Version};
use keyhole_proto::v1::{self, rotation_row, row, store_keys};
use keyhole_state::{
    ArchivedVersion, AuditHead, CanaryTask, CanaryVersion, Cluster, Credential, CredentialStatus,
    ExpiredNode, ForcedRemoval, FormerUser, GroupToken, Node, Origin, RemovedSecret,
    RetainedGrants, Revocation, RevokedSecret, Rotation, RotationRequest, Row, Secret,
    SecretVersion, Service, Shred, StoreItem, StoreKeyId, StoreKeys, StoreReport, Task, TaskEnd,
    Template,
};
use prost::Message;

use super::wire::{WireForm, convert, mandatory, oneof, record};
use super::{DecodeError, Result, first_field, level_in};

/// Encodes a row as a record for the store and for snapshots.
pub fn encode_row(row: &Row) -> v1::Row {
    v1::Row { row: row.to_wire() }
}

/// Decodes a row from a record, and checks every field.
pub fn decode_row(row: v1::Row) -> Result<Row> {
    WireForm::from_wire(row.row, "row")
}

/// Decodes a row from a record's bytes. If only a newer keyhole knows this kind of row, the error
/// says so.
pub fn row_from_bytes(bytes: &[u8]) -> Result<Row> {
    let row = v1::Row::decode(bytes).map_err(|error| DecodeError::new("row", error))?;
    if row.row.is_none()
        && let Some(kind) = first_field(bytes, &[])
    {
        return Err(DecodeError::unknown("row", kind));
    }
    decode_row(row)
}

oneof!(Row as row::Row,
    fields {}
    records {
        Cluster Member Secret Service Task Node Operator Rotation Template Rollout ExpiredNode
        RemovedSecret ArchivedVersion
    }
    to_wire {
        Row::Version(secret, version, stored) => {
            row::Row::Version(version_out(ValueKey { secret: *secret, version: *version }, stored))
        }
        Row::Level(level) => row::Row::Level(v1::LevelRow { level: *level }),
    }
    from_wire {
        row::Row::Version(row) => {
            let (key, stored) = version_in(row)?;
            Row::Version(key.secret, key.version, stored)
        }
        row::Row::Level(row) => Row::Level(level_in(row.level)?),
    }
);

fn version_out(key: ValueKey, stored: &SecretVersion) -> v1::VersionRow {
    v1::VersionRow {
        secret: key.secret.to_wire(),
        version: key.version.get(),
        created_at: stored.created_at.0,
        index: stored.index,
        after: stored.after.to_wire(),
        inputs: stored.inputs.to_wire(),
        value: stored.value.to_wire(),
        author: stored.author.to_string(),
        has_failed: stored.has_failed,
        has_failed_rollout: stored.has_failed_rollout,
        is_leaked: stored.is_leaked,
        is_written: stored.is_written,
    }
}

fn version_in(row: v1::VersionRow) -> Result<(ValueKey, SecretVersion)> {
    let stored = SecretVersion {
        created_at: Timestamp(row.created_at),
        index: row.index,
        after: Version::new(row.after),
        inputs: WireForm::from_wire(row.inputs, "version.inputs")?,
        value: WireForm::from_wire(row.value, "version.value")?,
        author: row.author.into(),
        has_failed: row.has_failed,
        has_failed_rollout: row.has_failed_rollout,
        is_leaked: row.is_leaked,
        is_written: row.is_written,
    };
    let secret = WireForm::from_wire(row.secret, "version.secret")?;
    Ok((ValueKey { secret, version: WireForm::from_wire(row.version, "version.version")? }, stored))
}

convert!(
    ArchivedVersion as v1::ArchivedVersionRow,
    |ArchivedVersion { key, name, stored }| v1::ArchivedVersionRow {
        name: name.to_wire(),
        version: Some(version_out(*key, stored)),
    },
    |row, _| {
        let (key, stored) = version_in(super::required("archived.version", row.version)?)?;
        Ok(Self { key, name: WireForm::from_wire(row.name, "archived.name")?, stored })
    }
);

record!(RemovedSecret as v1::RemovedSecretRow, "removed." { secret, author });
record!(RotationRequest as rotation_row::Asked, "asked." { at, index, now });
record!(Cluster as v1::ClusterRow, "cluster." {
    id, incarnation, created_at, ca_certificate, ca_key, keyring, epoch, worker_token,
    manager_token, unconstrained, quota_bytes, certificate_seconds, next_grant, next_member, rekey,
    store_keys, audit_heads, former_cas, forgotten_cas, ca_number, ca_since, keys_since,
    new_ca_due, uncertified_operators, removed_at, uncertified, removed_managers, last_backup_at,
    manager_token_shown_at, forced_removals, mismatches, group_tokens
});
record!(ForcedRemoval as v1::ForcedRemoval, "forced_removal." { hostname, at });
record!(Node as v1::NodeRow, "node." {
    id, hostname, labels, availability, joined_at, index, former_certificate, level, machine,
    certified_since, served, revocations, cached, stopped_at, shut_down_at, is_restricted,
    remove_after_seconds, is_name_withheld
});
record!(ExpiredNode as v1::ExpiredNodeRow, "expired_node." { node, ca_number, lapses_at });
record!(JoinTerms as v1::JoinTerms, "terms." { labels, remove_after_seconds });
record!(GroupToken as v1::GroupToken, "group_token." {
    terms, shown_at, lifetime_seconds, ca_number, base_hash
});
record!(Revocation as v1::RevocationRecord, "node.revocation." {
    service, name, secrets, tasks, unconfirmed
});
record!(RevokedSecret as v1::revocation_record::Secret, "node.revocation.secret." {
    id, inputs, reads
});
record!(RetainedGrants as v1::RetainedGrantsRecord, "service.retained." { tasks, grants });
record!(Rotation as v1::RotationRow, "rotation." {
    secret, name, asked, run, credentials, problem, has_proof, is_stopped
});
record!(Secret as v1::SecretRow, "secret." {
    id, name, labels, created_at, updated_at, index, current, last, origin, canary as trial,
    on_removed_node, former_users; versions
});
record!(FormerUser as v1::FormerUser, "secret.former_user." { service, version });
record!(CanaryVersion as v1::TrialRecord, "trial." { version, index, canaries });
record!(CanaryTask as v1::trial_record::Canary, "canary." { task, service, node, may_move });
record!(Origin as v1::OriginRecord, "origin." { item, index, taken });
record!(StoreItem as v1::StoreItem, "item." { section, store, address, name, stamp });
record!(Service as v1::ServiceRow, "service." {
    id, name, created_at, updated_at, index, spec, previous, retained, window_requests, fallback,
    has_inherited_pause, placed_by_raise_at
});
record!(Task as v1::TaskRow, "task." {
    id, service, node, cgroup, pod, claimed_at, claimed_index, waits_for_node, end
});
record!(Template as v1::TemplateRow, "template." { secret, text, inputs, former_inputs, field });
record!(TaskEnd as v1::task_row::End, "task.end." { at, rejected, missed, reason });

convert!(Vec<AuditHead> as v1::AuditHeads,
    |heads| v1::AuditHeads { heads: heads.to_wire() },
    |row, field| WireForm::from_wire(row.heads, field));

/// The field is absent as long as all stores have their first keys. So a row without this field does
/// not change when it is decoded and encoded again.
impl WireForm<Option<v1::StoreKeys>> for StoreKeys {
    fn to_wire(&self) -> Option<v1::StoreKeys> {
        if *self == Self::default() {
            return None;
        }
        Some(v1::StoreKeys {
            number: self.number,
            unlock: self.unlock.to_wire(),
            written: self.written.to_wire(),
            renewal_due: self.renewal_due,
            index: self.index,
            shred: self.shred.to_wire(),
            seen: self.seen,
        })
    }

    fn from_wire(keys: Option<v1::StoreKeys>, field: &'static str) -> Result<Self> {
        let keys = keys.unwrap_or_default();
        Ok(Self {
            number: keys.number,
            unlock: WireForm::from_wire(keys.unlock, field)?,
            written: WireForm::from_wire(keys.written, field)?,
            shred: WireForm::from_wire(keys.shred, field)?,
            seen: keys.seen,
            renewal_due: keys.renewal_due,
            index: keys.index,
        })
    }
}

impl WireForm<store_keys::Written> for StoreReport {
    fn to_wire(&self) -> store_keys::Written {
        let StoreKeyId { number, locked } = self.under;
        store_keys::Written { number, locked, at: self.at.0 }
    }

    fn from_wire(written: store_keys::Written, _: &'static str) -> Result<Self> {
        let under = StoreKeyId { number: written.number, locked: written.locked };
        Ok(Self { under, at: Timestamp(written.at) })
    }
}

impl WireForm<store_keys::Shred> for Shred {
    fn to_wire(&self) -> store_keys::Shred {
        let (number, index) = self.stores.unwrap_or_default();
        store_keys::Shred { at: self.at.0, epoch: self.epoch, number, index }
    }

    fn from_wire(shred: store_keys::Shred, _: &'static str) -> Result<Self> {
        let stores = (shred.number != 0).then_some((shred.number, shred.index));
        Ok(Self { at: Timestamp(shred.at), epoch: shred.epoch, stores })
    }
}

impl WireForm<Vec<rotation_row::Credential>> for BTreeMap<Version, Credential> {
    fn to_wire(&self) -> Vec<rotation_row::Credential> {
        self.iter()
            .map(|(version, credential)| rotation_row::Credential {
                version: version.get(),
                id: credential.id.clone(),
                run: credential.run,
                ending: matches!(credential.life, CredentialStatus::Revoking { .. }),
                now: matches!(credential.life, CredentialStatus::Revoking { now: true }),
                ended: match credential.life {
                    CredentialStatus::Revoked(at) => at.0,
                    CredentialStatus::Active | CredentialStatus::Revoking { .. } => 0,
                },
                warnings: credential.warnings.clone(),
            })
            .collect()
    }

    fn from_wire(records: Vec<rotation_row::Credential>, _: &'static str) -> Result<Self> {
        records
            .into_iter()
            .map(|record| {
                let life = match (record.ended, record.ending) {
                    (0, false) => CredentialStatus::Active,
                    (0, true) => CredentialStatus::Revoking { now: record.now },
                    (at, _) => CredentialStatus::Revoked(Timestamp(at)),
                };
                let version = WireForm::from_wire(record.version, "credential.version")?;
                Ok((
                    version,
                    Credential { id: record.id, run: record.run, life, warnings: record.warnings },
                ))
            })
            .collect()
    }
}
