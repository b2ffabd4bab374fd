//! Detects changes after which a certificate no longer matches its private key.
//!
//! Invariant: only a pair that once matched can break, so unrelated secrets never block a change.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, Version, min_level};
use keyhole_secmem::SecretBytes;
use keyhole_state::plan::key_pairs::{mismatch_record, possible_partners};
use keyhole_state::{Mismatch, RotateItem, State};
use tonic::Status;

use super::OperatorAction;
use super::values::stored_value;
use crate::authz::Authorized;
use crate::certificates::PublicKeys;
use crate::manager::Manager;

/// The size of the smallest private key, which is one for Ed25519 in DER.
const MIN_KEY_BYTES: u64 = 48;

/// The secrets of one command that had a certificate or a key.
pub(super) struct KeyPairs<'a, A: OperatorAction> {
    manager: &'a Manager,
    by: &'a Authorized<A>,
    /// The keys in the current versions.
    before: BTreeMap<SecretId, PublicKeys>,
    /// The keys in the new versions.
    after: BTreeMap<SecretId, PublicKeys>,
    /// The pairs that are broken already.
    already_broken: Vec<Mismatch>,
}

/// The pairs that are broken after a command.
#[derive(Debug, Default)]
pub(super) struct BrokenPairs {
    /// Each with a secret of the command.
    pub(super) warnings: Vec<(SecretId, String)>,
    /// Empty below cluster level 3.
    pub(super) mismatches: Vec<Mismatch>,
}

impl<'a, A: OperatorAction> KeyPairs<'a, A> {
    pub(super) fn new(manager: &'a Manager, by: &'a Authorized<A>) -> Self {
        let already_broken = manager.view(by, |state| state.mismatches().to_vec());
        Self { manager, by, before: BTreeMap::new(), after: BTreeMap::new(), already_broken }
    }

    /// Records that the command sets a secret to `value`. Call this for unchanged values too.
    pub(super) fn add_value(&mut self, id: SecretId, value: &SecretBytes) -> Result<(), Status> {
        let before = self.current_keys(id)?;
        if before != PublicKeys::default()
            || self.already_broken.iter().any(|pair| pair.involves(id))
        {
            self.before.insert(id, before);
            self.after.insert(id, PublicKeys::parse(value.as_slice()));
        }
        Ok(())
    }

    /// Returns the pairs that are broken once `items` are current. Fails if the command itself
    /// contains a certificate and a key that do not match, unless `force` is set.
    pub(super) fn check<'i>(
        mut self,
        items: impl IntoIterator<Item = &'i RotateItem>,
        force: bool,
    ) -> Result<BrokenPairs, Status> {
        self.already_broken.retain(|pair| self.after.keys().any(|id| pair.involves(*id)));
        if self.before == self.after && self.already_broken.is_empty() {
            return Ok(BrokenPairs::default());
        }
        let changed = self.after.keys().copied().collect();
        let partners = self.manager.view(self.by, |state| possible_partners(state, &changed));
        for id in partners {
            self.before.insert(id, self.current_keys(id)?);
        }
        let versions = items.into_iter().map(|item| (item.id, item.version)).collect();
        let mut broken = BrokenPairs::default();
        for (certificate, key) in self.pairs() {
            let Some(warning) = self.check_pair(certificate, key, force)? else { continue };
            broken.warnings.push(warning);
            if !(force && self.is_dissolved(certificate, key)) {
                broken.mismatches.extend(self.manager.view(self.by, |state| {
                    mismatch_record(
                        state,
                        &self.already_broken,
                        [certificate, key],
                        &versions,
                        force,
                    )
                }));
            }
        }
        Ok(broken)
    }

    /// The certificates and keys that match before the command, or are already known to be broken.
    fn pairs(&self) -> BTreeSet<(SecretId, SecretId)> {
        let mut keys: BTreeMap<&Vec<u8>, Vec<SecretId>> = BTreeMap::new();
        for (id, before) in &self.before {
            if let Some(key) = &before.from_private_key {
                keys.entry(key).or_default().push(*id);
            }
        }
        let mut pairs: BTreeSet<_> = self
            .already_broken
            .iter()
            .map(|pair| (pair.certificate.secret, pair.key.secret))
            .collect();
        for (certificate, before) in &self.before {
            let matching =
                before.from_certificates.iter().filter_map(|key| keys.get(key)).flatten();
            pairs.extend(matching.map(|key| (*certificate, *key)));
        }
        pairs
    }

    /// Whether one half stops being a certificate or a key. With `--force`, the pair is then forgotten.
    fn is_dissolved(&self, certificate: SecretId, key: SecretId) -> bool {
        self.after.get(&certificate).is_some_and(|keys| keys.from_certificates.is_empty())
            || self.after.get(&key).is_some_and(|keys| keys.from_private_key.is_none())
    }

    /// The warning, if a pair does not match after the command.
    fn check_pair(
        &self,
        certificate: SecretId,
        key: SecretId,
        force: bool,
    ) -> Result<Option<(SecretId, String)>, Status> {
        let next = |id| self.after.get(&id).or_else(|| self.before.get(&id));
        let (Some(certificate_half), Some(key_half)) = (next(certificate), next(key)) else {
            return Ok(None);
        };
        if certificate_half.matches_key(key_half) {
            return Ok(None);
        }

        let name = |id| {
            let name = self
                .manager
                .read_scoped(self.by, |scoped| Some(scoped.secret(id)?.name.to_string()));
            name.unwrap_or_else(|| "a secret outside your scope".to_owned())
        };
        let pair = format!("the certificate in {} and the key in {}", name(certificate), name(key));
        // The two files may also have been swapped.
        let replaces_both = self.after.contains_key(&certificate)
            && self.after.contains_key(&key)
            && [certificate_half, key_half].iter().any(|keys| !keys.from_certificates.is_empty())
            && [certificate_half, key_half].iter().any(|keys| keys.from_private_key.is_some());
        if replaces_both && !force {
            return Err(Status::failed_precondition(format!(
                "{pair} would no longer match, so nothing was changed; check the files, or add --force"
            )));
        }
        // No second command could complete this pair.
        if certificate != key
            && self.after.get(&certificate) == Some(&PublicKeys::default())
            && !force
            && self.manager.view(self.by, State::level) >= min_level::MISMATCHES
        {
            return Err(Status::failed_precondition(format!(
                "the new value of {} has no certificate, so nothing was changed; check the file, or add --force",
                name(certificate)
            )));
        }

        let changed = if self.after.contains_key(&certificate) { certificate } else { key };
        let warning =
            format!("{pair} no longer match, so TLS will fail; rotate the other secret too");
        Ok(Some((changed, warning)))
    }

    fn current_keys(&self, id: SecretId) -> Result<PublicKeys, Status> {
        let version: Option<Version> = self.manager.view(self.by, |state| {
            let secret = state.secrets().get(&id)?;
            (secret.versions.get(secret.current)?.value.size() >= MIN_KEY_BYTES)
                .then_some(secret.current)
        });
        let Some(version) = version else { return Ok(PublicKeys::default()) };
        let value = stored_value(self.manager, self.by, id, version)?;
        Ok(value.map(|value| PublicKeys::parse(value.as_slice())).unwrap_or_default())
    }
}
