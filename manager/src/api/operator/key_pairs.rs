//! Notices when a change separates a certificate from its private key.
//!
//! Invariant: only a pair that has fitted can be broken. So secrets that are no pair never get in the way.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, Version};
use keyhole_secmem::SecretBytes;
use tonic::Status;

use super::OperatorAction;
use super::secrets::stored_value;
use crate::authz::Authorized;
use crate::certificates::PublicKeys;
use crate::manager::Manager;

/// The size of the smallest private key, which is one for Ed25519 in DER.
const MIN_KEY_BYTES: u64 = 48;

/// The secrets of one command that had a certificate or a key.
pub(super) struct KeyPairs<'a, A: OperatorAction> {
    manager: &'a Manager,
    by: &'a Authorized<A>,
    /// What each has now.
    before: BTreeMap<SecretId, PublicKeys>,
    /// What each gets.
    after: BTreeMap<SecretId, PublicKeys>,
}

impl<'a, A: OperatorAction> KeyPairs<'a, A> {
    pub(super) fn new(manager: &'a Manager, by: &'a Authorized<A>) -> Self {
        Self { manager, by, before: BTreeMap::new(), after: BTreeMap::new() }
    }

    /// Notes that the command gives this value to a secret, also if the secret has it already.
    pub(super) fn bring(&mut self, id: SecretId, value: &SecretBytes) -> Result<(), Status> {
        let before = self.current(id)?;
        if before != PublicKeys::default() {
            self.before.insert(id, before);
            self.after.insert(id, PublicKeys::of(value.as_slice()));
        }
        Ok(())
    }

    /// The warnings, each with a secret of the command. It is an error if the command itself brings a
    /// certificate and a key that do not fit, unless `force` is set.
    pub(super) fn check(mut self, force: bool) -> Result<Vec<(SecretId, String)>, Status> {
        if self.before == self.after {
            return Ok(Vec::new());
        }
        let partners: BTreeSet<SecretId> = self.manager.view(self.by, |state| {
            let carriers: Vec<SecretId> =
                self.after.keys().flat_map(|id| state.carriers_of(*id)).map(|it| it.id).collect();
            let users = carriers.iter().flat_map(|id| state.users_of(*id));
            let users: BTreeMap<_, _> = users.map(|user| (user.id, user)).collect();
            let grants = users.into_values().flat_map(|user| user.live_grants());
            let all = grants
                .map(|grant| grant.secret)
                .chain(carriers)
                .flat_map(|id| state.ingredients_of(id));
            // A result follows its inputs, so only they can stay behind.
            all.map(|it| it.id)
                .filter(|id| !self.after.contains_key(id) && state.template(*id).is_none())
                .collect()
        });
        for id in partners {
            self.before.insert(id, self.current(id)?);
        }
        let mut keys: BTreeMap<&Vec<u8>, Vec<SecretId>> = BTreeMap::new();
        for (id, before) in &self.before {
            before.of_private_key.iter().for_each(|key| keys.entry(key).or_default().push(*id));
        }
        let mut warnings = Vec::new();
        for (certificate, before) in &self.before {
            let fitted = before.certified.iter().filter_map(|key| keys.get(key)).flatten();
            for key in fitted.collect::<BTreeSet<_>>() {
                warnings.extend(self.judge(*certificate, *key, force)?);
            }
        }
        Ok(warnings)
    }

    /// Judges a certificate and a key that fit each other now.
    fn judge(
        &self,
        certificate: SecretId,
        key: SecretId,
        force: bool,
    ) -> Result<Option<(SecretId, String)>, Status> {
        let next = |id| self.after.get(&id).or_else(|| self.before.get(&id));
        let (Some(first), Some(second)) = (next(certificate), next(key)) else { return Ok(None) };
        if first.fits(second) {
            return Ok(None);
        }
        let name = |id| {
            let name =
                self.manager.read_scoped(self.by, |seen| Some(seen.secret(id)?.name.to_string()));
            name.unwrap_or_else(|| "a secret outside your scope".to_owned())
        };
        let pair = format!("the certificate in {} and the key in {}", name(certificate), name(key));
        // The two files may also have been swapped.
        let brings_both = self.after.contains_key(&certificate)
            && self.after.contains_key(&key)
            && [first, second].iter().any(|it| !it.certified.is_empty())
            && [first, second].iter().any(|it| it.of_private_key.is_some());
        if brings_both && !force {
            return Err(Status::failed_precondition(format!(
                "{pair} would no longer fit each other, so nothing was changed; check the files, or add --force"
            )));
        }
        let changed = if self.after.contains_key(&certificate) { certificate } else { key };
        let warning = format!(
            "{pair} no longer fit each other, so TLS fails with them; change the other one, too"
        );
        Ok(Some((changed, warning)))
    }

    /// The keys in a secret's current version.
    fn current(&self, id: SecretId) -> Result<PublicKeys, Status> {
        let version: Option<Version> = self.manager.view(self.by, |state| {
            let secret = state.secrets().get(&id)?;
            (secret.versions.get(secret.current)?.value.size() >= MIN_KEY_BYTES)
                .then_some(secret.current)
        });
        let Some(version) = version else { return Ok(PublicKeys::default()) };
        let value = stored_value(self.manager, self.by, id, version)?;
        Ok(value.map(|value| PublicKeys::of(value.as_slice())).unwrap_or_default())
    }
}
