//! A secret is a named value with numbered versions. Invariant: exactly one of the stored versions
//! of a secret is its current version.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use keyhole_domain::{
    ImportedVersions, KEPT_VERSIONS, Labels, SecretId, SecretName, Timestamp, ValueKey, Version,
    check_value_len,
};

use crate::{
    Command, Envelope, Outcome, Rejection, RenderedResult, RotateItem, Rotation, RowKey, State,
    Versions,
    apply::{ApplyContext, CommandEffects},
    changed_results, min_level,
};

/// The length of the AES-GCM tag at the end of each ciphertext.
const TAG_BYTES: usize = 16;
/// Rotations to values that are not larger may use up to this multiple of the quota.
const ROTATION_QUOTA_FACTOR: u64 = 2;

/// A stored secret value. Each value is encrypted with its own key, derived from `salt` and the
/// cluster's value key.
#[derive(Clone, PartialEq, Eq)]
pub struct SealedValue {
    /// The number of the value key. Each new value key has the next number.
    pub epoch: u32,
    /// 32 random bytes, new for each encryption.
    pub salt: [u8; 32],
    /// The encrypted value, followed by its tag.
    pub ciphertext: Vec<u8>,
    /// When the value expires. Every command that writes a value thus commits this date with it.
    /// `None` below cluster level 4, so read it through [`Secret::expiry`].
    pub expires_at: Option<Timestamp>,
}

impl SealedValue {
    /// The length of the plaintext value, in bytes.
    pub fn size(&self) -> u64 {
        self.ciphertext.len().saturating_sub(TAG_BYTES) as u64
    }
}

impl fmt::Debug for SealedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealedValue(epoch {}, {} bytes)", self.epoch, self.size())
    }
}

/// One version of a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretVersion {
    pub created_at: Timestamp,
    /// The log index of the command that created this version.
    pub index: u64,
    /// The version that was current before this one was made. `None` for the first version, and for
    /// versions from before cluster level 1.
    pub after: Option<Version>,
    /// The versions of other secrets from which a template rendered this one.
    pub inputs: Vec<ValueKey>,
    pub value: Arc<SealedValue>,
    /// The operator's name, or `uid N`. Empty for versions from before cluster level 2.
    pub author: Box<str>,
    /// Whether it failed as a canary version. Below cluster level 3, a cancelled canary counts as
    /// failed too.
    pub has_failed: bool,
    /// Whether a service was failing with it when it was last replaced.
    pub has_failed_rollout: bool,
    /// Whether an operator has said that no service may fall back to it.
    pub is_leaked: bool,
    /// Whether it was stored as given, and not rendered. That decides how `--env-file` reads its quotes.
    /// False for all versions from before cluster level 7, whose reading must not change.
    pub is_written: bool,
}

impl SecretVersion {
    pub(crate) fn new(context: ApplyContext, value: Arc<SealedValue>) -> Self {
        Self {
            created_at: context.at,
            index: context.index,
            after: None,
            inputs: Vec::new(),
            value,
            author: Box::default(),
            has_failed: false,
            has_failed_rollout: false,
            is_leaked: false,
            is_written: false,
        }
    }
}

/// A secret with its stored versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secret {
    /// The id of the secret, which never changes.
    pub id: SecretId,
    /// The unique name of the secret.
    pub name: SecretName,
    pub labels: Labels,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The log index of the last change. It corresponds to Docker's `Version.Index`.
    pub index: u64,
    /// The current version. Grants without a pinned version show this version.
    pub current: Version,
    /// The highest version that ever existed. Version numbers are never reused.
    pub last: Version,
    /// The versions that are still stored.
    pub versions: Versions,
    /// The external store that is the secret's source of truth.
    pub origin: Option<Box<crate::Origin>>,
    /// The canary version, which only some tasks see.
    pub canary: Option<Box<crate::CanaryVersion>>,
    /// The newest version that a removed node may have had. `None` before cluster level 3.
    pub on_removed_node: Option<Version>,
    /// The services that have lost it, oldest first. From level 7 on.
    pub former_users: Vec<crate::FormerUser>,
}

impl Secret {
    /// When the current version became current. After a rollback, a change of the labels counts,
    /// too.
    pub fn current_since(&self) -> Timestamp {
        match self.versions.get(self.current) {
            Some(version) if self.current == self.last => version.created_at,
            _ => self.updated_at,
        }
    }

    pub(crate) fn is_expiring_or_synced(&self) -> bool {
        self.origin.is_some() || self.expiries().next().is_some()
    }

    fn kept(&self) -> Vec<Version> {
        self.versions.numbers().collect()
    }

    /// The version that the current one replaced when it was created, if known.
    fn previous(&self) -> Option<Version> {
        self.versions.get(self.current).and_then(|version| version.after)
    }

    /// Whether a rollback without a target may choose this version. Versions between the previous
    /// and the current one were already rolled back because they did not work.
    fn is_rollback_candidate(&self, version: Version) -> bool {
        self.previous().map_or(version < self.current, |previous| version <= previous)
            && self.versions.get(version).is_some_and(|stored| !stored.has_failed)
    }

    /// Drops old versions of the secret and returns them. The newest [`KEPT_VERSIONS`], the current
    /// version, the one before it and all pinned versions stay.
    fn prune(&mut self, pinned: &BTreeSet<Version>) -> Vec<(Version, SecretVersion)> {
        let in_use = [Some(self.current), self.previous()];
        let old = self.versions.numbers().rev().skip(KEPT_VERSIONS);
        let dropped = Vec::from_iter(
            old.filter(|version| !in_use.contains(&Some(*version)) && !pinned.contains(version)),
        );
        dropped
            .into_iter()
            .filter_map(|version| Some((version, self.versions.remove(version)?)))
            .collect()
    }
}

impl State {
    pub(crate) fn create_secret(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        id: SecretId,
        name: &SecretName,
        labels: &Labels,
        value: &SealedValue,
    ) -> Result<CommandEffects, Rejection> {
        if self.secret_names.contains_key(name) {
            return Err(Rejection::Exists { kind: "secret", name: name.to_string() });
        }
        if self.secrets.contains_key(&id) || self.archive.versions_of(id).next().is_some() {
            return Err(Rejection::IdTaken { kind: "secret", id: id.to_string() });
        }
        self.check_value(name, value)?;
        self.check_quota(value.size())?;
        let mut versions = Versions::default();
        versions.insert(
            Version::FIRST,
            SecretVersion::new(ApplyContext { at, index }, Arc::new(value.clone())),
        );
        self.values.add(value);
        self.secret_names.insert(name.clone(), id);
        self.secrets.insert(
            id,
            Secret {
                id,
                name: name.clone(),
                labels: labels.clone(),
                created_at: at,
                updated_at: at,
                index,
                current: Version::FIRST,
                last: Version::FIRST,
                versions,
                origin: None,
                canary: None,
                on_removed_node: None,
                former_users: Vec::new(),
            },
        );
        let rows = [RowKey::Secret(id), RowKey::Version(id, Version::FIRST)];
        Ok(CommandEffects::rows(rows, Outcome::Secrets(vec![(id, Version::FIRST)])))
    }

    pub(crate) fn set_secret_labels(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        id: SecretId,
        expected: u64,
        labels: &Labels,
    ) -> Result<CommandEffects, Rejection> {
        let secret = self.secret_mut(id)?;
        if expected != 0 && expected != secret.index {
            let name = secret.name.to_string();
            let actual = secret.index;
            return Err(Rejection::OutOfSequence { kind: "secret", name, expected, actual });
        }
        secret.labels = labels.clone();
        secret.updated_at = at;
        secret.index = index;
        let outcome = Outcome::Secrets(vec![(id, secret.current)]);
        Ok(CommandEffects::rows([RowKey::Secret(id)], outcome))
    }

    pub(crate) fn rotate_secrets(
        &mut self,
        context: ApplyContext,
        items: &[RotateItem],
        results: &[RenderedResult],
    ) -> Result<CommandEffects, Rejection> {
        self.check_rotation(items, results, 0)?;
        let versions = items.iter().map(|item| (item.id, item.version)).collect();
        let mut effects = CommandEffects::rows([], Outcome::Secrets(versions));
        for item in items {
            self.add_version(context, item, &mut effects)?;
        }
        self.add_results(context, results, &mut effects)?;
        Ok(effects)
    }

    /// Stores a validated version and makes it current.
    pub(crate) fn add_version(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        item: &RotateItem,
        effects: &mut CommandEffects,
    ) -> Result<(), Rejection> {
        self.cancel_canary(item.id, effects);
        effects.nodes.extend(self.invalidate_secret(item.id));
        let records_previous = self.level >= min_level::PREVIOUS_VERSIONS;
        let inputs = self.current_inputs(item.id);
        let secret = self.secret_mut(item.id)?;
        let value = Arc::new(item.value.clone());
        let after = records_previous.then_some(secret.current);
        secret.versions.insert(
            item.version,
            SecretVersion {
                after,
                inputs,
                ..SecretVersion::new(ApplyContext { at, index }, value)
            },
        );
        let replaced = std::mem::replace(&mut secret.current, item.version);
        secret.last = item.version;
        secret.updated_at = at;
        secret.index = index;
        self.values.add(&item.value);
        self.switches.insert(item.id, after);
        self.replaced.insert(item.id, replaced);
        effects.rows.extend([RowKey::Secret(item.id), RowKey::Version(item.id, item.version)]);
        self.prune_versions([item.id].into(), effects);
        Ok(())
    }

    /// Validates all items up front, which makes the rotation atomic. `pending_bytes` is the number
    /// of bytes that other commands store first.
    pub(crate) fn check_rotation(
        &self,
        items: &[RotateItem],
        results: &[RenderedResult],
        pending_bytes: u64,
    ) -> Result<(), Rejection> {
        for item in items {
            self.secret(item.id)?.check_no_origin()?;
        }
        self.check_results(&Vec::from_iter(items.iter().map(|item| item.id)), results)?;
        self.check_versions(items.iter().chain(changed_results(results)).collect(), pending_bytes)
    }

    pub(crate) fn check_versions(
        &self,
        new_versions: Vec<&RotateItem>,
        pending_bytes: u64,
    ) -> Result<(), Rejection> {
        let mut seen = BTreeSet::new();
        for item in &new_versions {
            let secret = self.secret(item.id)?;
            if !seen.insert(item.id) {
                return Err(Rejection::DuplicateSecret { name: secret.name.to_string() });
            }
            let next = secret.last.next();
            if item.version != next {
                let name = secret.name.to_string();
                return Err(Rejection::VersionRaced { name, given: item.version, next });
            }
            self.check_value(&secret.name, &item.value)?;
        }
        self.check_rotation_quota(&new_versions, pending_bytes)
    }

    fn check_rotation_quota(
        &self,
        new_versions: &[&RotateItem],
        pending_bytes: u64,
    ) -> Result<(), Rejection> {
        let size = |items: &[&RotateItem]| {
            pending_bytes + items.iter().map(|item| item.value.size()).sum::<u64>()
        };
        if self.level < min_level::ROTATION_OVER_QUOTA {
            return self.check_quota(size(new_versions));
        }
        // A leaked password must be replaceable even when the quota is exhausted. Pinned old
        // versions are never pruned, though, so rotations are capped at twice the quota.
        let mut larger = new_versions.to_vec();
        larger.retain(|item| {
            self.secrets
                .get(&item.id)
                .and_then(|secret| secret.versions.get(secret.current))
                .is_none_or(|current| item.value.size() > current.value.size())
        });
        if !larger.is_empty() {
            self.check_quota(size(&larger))?;
        }
        self.check_scaled_quota(size(new_versions), ROTATION_QUOTA_FACTOR)
    }

    /// Checks that the state would accept this batch of one caller's commands. New secrets must
    /// come before the rotation.
    ///
    /// # Errors
    /// What [`Self::apply`] would answer to the first command that it refuses for its caller, its values or
    /// the quota.
    pub fn check_batch(&self, envelopes: &[Envelope]) -> Result<(), Rejection> {
        let mut pending_bytes = 0;
        for envelope in envelopes {
            self.permit(envelope)?;
            match &envelope.command {
                Command::CreateSecret { name, value, .. } => {
                    self.check_value(name, value)?;
                    pending_bytes += value.size();
                    self.check_quota(pending_bytes)?;
                }
                Command::RotateSecrets { items, results, .. } => {
                    self.check_rotation(items, results, pending_bytes)?
                }
                Command::SyncItems { items, results, .. } => self.check_sync(items, results)?,
                Command::ApplyServices { changes } => self.check_service_changes(changes)?,
                Command::WriteTemplate(new) => {
                    self.check_template(new, pending_bytes)?;
                    pending_bytes += new.text.size() + new.result.value.size();
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The version that `secret rollback` would make current. `None` if it would be refused.
    pub fn rollback_target(&self, id: SecretId) -> Option<Version> {
        self.check_rollback(id, None).ok()
    }

    /// The version that a rollback makes current: `to`, or else the previous one.
    ///
    /// # Errors
    /// If there is no such version, or it cannot become current.
    pub fn check_rollback(&self, id: SecretId, to: Option<Version>) -> Result<Version, Rejection> {
        let secret = self.secret(id)?;
        let name = secret.name.to_string();
        if self.template(id).is_some() {
            return Err(Rejection::IsResult { name });
        }
        let previous =
            secret.versions.numbers().rfind(|version| secret.is_rollback_candidate(*version));
        match to.or(previous) {
            None => Err(Rejection::NoPreviousVersion {
                name,
                current: secret.current,
                kept: secret.kept(),
            }),
            Some(version) if self.revoked_versions(id).contains(&version) => {
                Err(Rejection::CredentialRevoked { name, version })
            }
            Some(version)
                if secret
                    .canary
                    .as_ref()
                    .is_some_and(|canary_version| canary_version.version == version) =>
            {
                Err(Rejection::IsCanaryVersion { name, version })
            }
            Some(version) if secret.versions.contains(version) => Ok(version),
            Some(version) => Err(Rejection::NoVersion { name, version, kept: secret.kept() }),
        }
    }

    pub(crate) fn rollback_secret(
        &mut self,
        context: ApplyContext,
        id: SecretId,
        to: Option<Version>,
        results: &[RenderedResult],
    ) -> Result<CommandEffects, Rejection> {
        self.secret(id)?;
        if to.is_none() && !results.is_empty() && self.template(id).is_none() {
            return Err(Rejection::ResultsRaced);
        }
        let version = self.check_rollback(id, to)?;
        self.make_current(context, vec![(id, version)], results)
    }

    /// Makes the target versions current. Idempotent: a target that is already current changes
    /// nothing.
    pub(crate) fn rollback_secrets(
        &mut self,
        context: ApplyContext,
        targets: &[ValueKey],
        results: &[RenderedResult],
    ) -> Result<CommandEffects, Rejection> {
        let mut seen = BTreeSet::new();
        let mut changed = Vec::new();
        for &ValueKey { secret: id, version } in targets {
            self.check_rollback(id, Some(version))?;
            let secret = self.secret(id)?;
            if !seen.insert(id) {
                return Err(Rejection::DuplicateSecret { name: secret.name.to_string() });
            }
            if secret.current != version {
                changed.push((id, version));
            }
        }
        let mut effects = self.make_current(context, changed, results)?;
        for id in seen {
            self.cancel_canary(id, &mut effects);
        }
        effects.outcome = Outcome::Secrets(
            targets.iter().map(|target| (target.secret, target.version)).collect(),
        );
        Ok(effects)
    }

    fn make_current(
        &mut self,
        context: ApplyContext,
        versions: Vec<(SecretId, Version)>,
        results: &[RenderedResult],
    ) -> Result<CommandEffects, Rejection> {
        self.check_results(&Vec::from_iter(versions.iter().map(|(id, _)| *id)), results)?;
        if !results.is_empty() {
            self.check_versions(changed_results(results).collect(), 0)?;
        }
        let mut effects = CommandEffects::rows([], Outcome::Secrets(versions.clone()));
        for (id, version) in versions {
            effects.nodes.extend(self.invalidate_secret(id));
            effects.rows.insert(RowKey::Secret(id));
            let secret = self.secret_mut(id)?;
            let replaced = std::mem::replace(&mut secret.current, version);
            secret.updated_at = context.at;
            secret.index = context.index;
            self.cancel_canary(id, &mut effects);
            self.switches.insert(id, None);
            self.replaced.insert(id, replaced);
        }
        self.add_results(context, results, &mut effects)?;
        Ok(effects)
    }

    /// Drops the versions of these secrets that are no longer needed.
    pub(crate) fn prune_versions(
        &mut self,
        secrets: BTreeSet<SecretId>,
        effects: &mut CommandEffects,
    ) {
        for id in secrets {
            let mut pinned = self.pinned_versions(id);
            pinned.extend(self.last_working_versions(id));
            // The rotator still has to revoke these credentials.
            let live_credentials =
                self.rotations.get(&id).into_iter().flat_map(Rotation::unrevoked);
            pinned.extend(live_credentials.map(|(version, _)| version));
            let Some(secret) = self.secrets.get_mut(&id) else {
                continue;
            };
            // These versions are needed to detect whether a project's file has changed.
            if self.level >= min_level::KEPT_IMPORTS
                && let Some(imported) = ImportedVersions::from_labels(&secret.labels)
            {
                pinned.extend(imported.versions());
            }
            for (version, stored) in secret.prune(&pinned) {
                self.values.remove(&stored.value);
                effects.rows.insert(RowKey::Version(id, version));
                self.keep_mark(ValueKey { secret: id, version }, stored, effects);
            }
            if self.forget_credentials(id) {
                effects.rows.insert(RowKey::Rotation(id));
            }
        }
    }

    pub(crate) fn secret(&self, id: SecretId) -> Result<&Secret, Rejection> {
        self.secrets.get(&id).ok_or_else(|| not_found(id))
    }

    pub(crate) fn secret_mut(&mut self, id: SecretId) -> Result<&mut Secret, Rejection> {
        self.secrets.get_mut(&id).ok_or_else(|| not_found(id))
    }

    pub(crate) fn check_value(
        &self,
        name: &SecretName,
        value: &SealedValue,
    ) -> Result<(), Rejection> {
        if value.size() > 0 || self.level < min_level::EMPTY_VALUES {
            check_value_len(value.size())
                .map_err(|error| Rejection::Value { name: name.to_string(), error })?;
        }
        let cluster = self.cluster.as_ref().ok_or(Rejection::NotInitialised)?;
        if value.epoch != cluster.epoch {
            return Err(Rejection::Epoch { name: name.to_string(), given: value.epoch });
        }
        Ok(())
    }

    /// Checks that the quota has room for `wanted` more bytes.
    pub(crate) fn check_quota(&self, wanted: u64) -> Result<(), Rejection> {
        self.check_scaled_quota(wanted, 1)
    }

    /// Checks that the quota, multiplied by `factor`, has room for `wanted` more bytes.
    fn check_scaled_quota(&self, wanted: u64, factor: u64) -> Result<(), Rejection> {
        let quota = self.cluster.as_ref().ok_or(Rejection::NotInitialised)?.quota_bytes;
        if self.values.bytes.saturating_add(wanted) > quota.saturating_mul(factor) {
            return Err(Rejection::Quota { quota, used: self.values.bytes, wanted });
        }
        Ok(())
    }
}

fn not_found(id: SecretId) -> Rejection {
    Rejection::NotFound { kind: "secret", name: id.to_string() }
}
