//! Secrets whose credentials are created at their source, such as a database.
//!
//! The rotator, a separate program, creates and revokes credentials. The state holds only what all
//! rotators must agree on. Invariant: only the newest run can deliver a credential, so a stalled
//! rotator cannot deliver a password that a later run has replaced.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    Labels, MAX_PROBLEM_BYTES, Revision, SecretId, SecretName, Timestamp, ValueKey, Version,
    rotator,
};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{
    LookupIntent, Outcome, Rejection, RenderedResult, RotateItem, RowKey, SealedValue, Secret,
    State, min_level,
};

/// The longest name that a source may give a credential, in bytes.
const MAX_CREDENTIAL_BYTES: usize = 128;
/// How many warnings a revoked credential keeps.
const MAX_WARNINGS: usize = 8;

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_PROBLEM_BYTES)].to_owned()
}

/// The rotation state of one secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    /// The secret. Before the first credential was delivered, there is no secret with this id.
    pub secret: SecretId,
    pub name: SecretName,
    /// The pending request for a new credential.
    pub asked: Option<RotationRequest>,
    /// The revision at which the newest run began, which serves as that run's fencing token.
    pub run: Revision,
    /// The credentials of the stored versions. A version that an operator wrote has none.
    pub credentials: BTreeMap<Version, Credential>,
    /// Why the last run failed. Empty if it succeeded.
    pub problem: String,
    /// Whether an application has shown that it follows rotations. `None` until the first step at level 4.
    pub has_proof: Option<bool>,
    /// Whether the secret is no longer meant to rotate. Its credentials stay known, so that it can resume.
    pub is_stopped: bool,
}

/// A request for a new credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationRequest {
    pub at: Timestamp,
    /// The log index of the request.
    pub index: u64,
    /// Whether to revoke the old credentials immediately, even if they are in use.
    pub now: bool,
}

/// A credential at the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    /// What the source calls it, for example the name of a database role.
    pub id: String,
    /// The log index of the run that has created it. `None` below cluster level 3.
    pub run: Option<u64>,
    /// Whether the source still accepts it.
    pub life: CredentialStatus,
    /// What the revocation left behind, such as open sessions. Stored here because the waiting
    /// operator is on another machine.
    pub warnings: Vec<String>,
}

/// Whether a source accepts a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialStatus {
    /// The source accepts it.
    Active,
    /// The rotator must revoke it. Its version can no longer become current.
    Revoking {
        /// Whether open sessions are terminated too.
        now: bool,
    },
    /// It was revoked at this time.
    Revoked(Timestamp),
}

/// What a rotator reports about a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceStep {
    /// A run begins, identified by this command's revision.
    Begin {
        /// The secret's name. The secret need not exist yet.
        name: SecretName,
    },
    /// A run has created and tested a credential.
    Deliver {
        /// The revision at which the run began.
        run: Revision,
        /// What the source calls the credential.
        credential: String,
        /// The number of the new version. As in [`RotateItem`], it must be the next one.
        version: Version,
        /// The file with the credential, encrypted.
        value: SealedValue,
        /// As in [`Command::RotateSecrets`](crate::Command::RotateSecrets).
        results: Vec<RenderedResult>,
        mismatches: Vec<crate::Mismatch>,
    },
    /// A version's credential is about to be revoked. This begins a new run.
    Ending {
        version: Version,
        /// Whether to revoke it even if a service pins this version.
        now: bool,
    },
    /// The source no longer accepts the credential of a version.
    Ended {
        version: Version,
        /// The evidence that the credential was unused, for the audit log only.
        evidence: String,
        /// What the revocation left behind. This needs cluster level 2.
        warnings: Vec<String>,
    },
    /// An application has logged in with a rotated credential. This needs cluster level 4.
    Proven {
        /// For the audit log only.
        evidence: String,
    },
    /// The rotation stops or resumes. This needs cluster level 4.
    SetStopped { is_stopped: bool },
    /// The run produced no credential. An empty `problem` clears the previous one.
    Failed {
        /// The reason, for operators.
        problem: String,
    },
}

impl Rotation {
    /// The versions whose credentials the source may still accept.
    pub fn unrevoked(&self) -> impl Iterator<Item = (Version, &Credential)> {
        self.credentials
            .iter()
            .filter(|(_, credential)| !matches!(credential.life, CredentialStatus::Revoked(_)))
            .map(|(version, credential)| (*version, credential))
    }

    /// Without a proof, the application may have copied its first login, and a revocation would lock it
    /// out. One that has outlived a revocation below level 4 needs no other proof.
    pub fn is_proven(&self) -> bool {
        self.has_proof
            .unwrap_or_else(|| self.credentials.keys().any(|version| self.is_revoked(*version)))
    }

    /// Whether this version's credential is revoked or being revoked.
    fn is_revoked(&self, version: Version) -> bool {
        self.credentials
            .get(&version)
            .is_some_and(|credential| credential.life != CredentialStatus::Active)
    }

    fn record_delivery(&mut self, at: Timestamp, run: u64, version: Version, new: Credential) {
        // A request made after the run began needs another credential, so it stays pending.
        let fulfilled = self.asked.take_if(|asked| asked.index < run);
        let is_immediate = fulfilled.is_some_and(|asked| asked.now);
        for credential in self.credentials.values_mut() {
            if credential.id == new.id {
                // The source has given it a new password, so the older one no longer works.
                credential.life = CredentialStatus::Revoked(at);
            } else if is_immediate && credential.life == CredentialStatus::Active {
                credential.life = CredentialStatus::Revoking { now: is_immediate };
            }
        }
        self.credentials.insert(version, new);
        self.problem.clear();
    }
}

impl State {
    /// The logins that `rotator add` has granted to the rotator, each after the name of the secret
    /// that it is for. That secret need not exist yet.
    pub fn rotator_logins(&self) -> impl Iterator<Item = (SecretName, &Secret)> {
        let service = self.find_service(rotator::SERVICE, LookupIntent::Grant).ok();
        let grants = service.into_iter().flat_map(|service| &service.spec.grants);
        grants.filter_map(|grant| {
            let login = self.secrets.get(&grant.secret)?;
            Some((login.labels.value(rotator::LABEL)?.parse().ok()?, login))
        })
    }

    /// The rotation state of each secret that has a source.
    pub fn rotations(&self) -> &BTreeMap<SecretId, Rotation> {
        &self.rotations
    }

    /// Whether a rotator makes this secret's values.
    pub fn is_rotated(&self, id: SecretId) -> bool {
        self.rotations
            .get(&id)
            .is_some_and(|rotation| !rotation.is_stopped && !rotation.credentials.is_empty())
    }

    /// Whether an operator has replaced the rotator's value. Nobody knows whether the source accepts theirs.
    pub fn lacks_credential(&self, id: SecretId) -> bool {
        let found = self.rotations.get(&id).zip(self.secrets.get(&id));
        found.is_some_and(|(rotation, secret)| !rotation.credentials.contains_key(&secret.current))
    }

    pub(crate) fn ask_rotation(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        ids: &[SecretId],
        is_immediate: bool,
    ) -> Result<CommandEffects, Rejection> {
        for id in ids {
            let secret = self.secret(*id)?;
            secret.check_no_origin()?;
            if self.rotations.get(id).is_none_or(|rotation| rotation.is_stopped) {
                return Err(Rejection::NoSource { name: secret.name.to_string() });
            }
        }
        for id in ids {
            if let Some(rotation) = self.rotations.get_mut(id) {
                let is_immediate = is_immediate || rotation.asked.is_some_and(|asked| asked.now);
                rotation.asked = Some(RotationRequest { at, index, now: is_immediate });
            }
        }
        Ok(CommandEffects::rows(ids.iter().map(|id| RowKey::Rotation(*id)), Outcome::Done))
    }

    pub(crate) fn apply_source_step(
        &mut self,
        context: ApplyContext,
        id: SecretId,
        step: &SourceStep,
    ) -> Result<CommandEffects, Rejection> {
        // Decided before the step, because a revocation at level 4 proves nothing.
        let is_proven = matches!(step, SourceStep::Proven { .. })
            || self.rotations.get(&id).is_some_and(Rotation::is_proven);
        let effects = match step {
            SourceStep::Begin { name } => self.begin_run(context.at, id, name),
            SourceStep::Deliver { run, credential, version, value, results, .. } => {
                let item = RotateItem { id, version: *version, value: value.clone() };
                self.deliver(context, *run, credential, &item, results)
            }
            SourceStep::Ending { version, now } => self.begin_revocation(id, *version, *now),
            SourceStep::Ended { version, warnings, .. } => {
                self.finish_revocation(context.at, id, *version, warnings)
            }
            SourceStep::Failed { problem } => {
                self.rotation_mut(id)?.problem = truncated(problem);
                Ok(CommandEffects::rows([RowKey::Rotation(id)], Outcome::Done))
            }
            SourceStep::SetStopped { is_stopped } => {
                self.rotation_mut(id)?.is_stopped = *is_stopped;
                Ok(CommandEffects::rows([RowKey::Rotation(id)], Outcome::Done))
            }
            SourceStep::Proven { .. } => {
                Ok(CommandEffects::rows([RowKey::Rotation(id)], Outcome::Done))
            }
        }?;
        if self.level() >= min_level::LOGIN_PROOFS {
            self.rotation_mut(id)?.has_proof = Some(is_proven);
        }
        Ok(effects)
    }

    fn rotation_mut(&mut self, id: SecretId) -> Result<&mut Rotation, Rejection> {
        let name =
            self.secrets.get(&id).map_or_else(|| id.to_string(), |secret| secret.name.to_string());
        self.rotations.get_mut(&id).ok_or(Rejection::NoSource { name })
    }

    fn begin_run(
        &mut self,
        at: Timestamp,
        id: SecretId,
        name: &SecretName,
    ) -> Result<CommandEffects, Rejection> {
        if self.template(id).is_some() {
            return Err(Rejection::IsResult { name: name.to_string() });
        }
        if let Some(secret) = self.secrets.get(&id) {
            secret.check_no_origin()?;
        }

        let run = self.revision();
        let is_valid_id = match self.secret_id(name) {
            Some(existing_id) => existing_id == id,
            None => !self.secrets.contains_key(&id) && !self.rotations.contains_key(&id),
        };
        if !is_valid_id {
            return Err(Rejection::IdTaken { kind: "secret", id: id.to_string() });
        }

        // An operator may have created the secret manually while its first credential was pending.
        let duplicates: Vec<SecretId> = self
            .rotations
            .values()
            .filter(|other| other.name == *name && other.secret != id)
            .map(|other| other.secret)
            .collect();
        // A new credential stays due until one is delivered, even if this run fails.
        let due = RotationRequest { at, index: 0, now: false };
        let rotation = self.rotations.entry(id).or_insert_with(|| Rotation {
            secret: id,
            name: name.clone(),
            asked: Some(due),
            run,
            credentials: BTreeMap::new(),
            problem: String::new(),
            has_proof: None,
            is_stopped: false,
        });
        if rotation.run.incarnation < run.incarnation {
            // The cluster was restored from a backup. The source may have newer credentials, so a
            // new one is needed. Old credentials must not block it, since they may no longer work.
            rotation.asked = rotation.asked.or(Some(due));
            let current = self.secrets.get(&id).map(|secret| secret.current);
            for (version, credential) in &mut rotation.credentials {
                if Some(*version) != current {
                    credential.life = CredentialStatus::Revoked(at);
                }
            }
        }

        rotation.is_stopped = false;
        rotation.run = run;
        self.rotations.retain(|id, _| !duplicates.contains(id));
        let changed = duplicates.into_iter().chain([id]);
        Ok(CommandEffects::rows(changed.map(RowKey::Rotation), Outcome::Done))
    }

    /// Whether a secret with this name exists that no rotator has ever managed.
    pub fn is_unmanaged_secret(&self, name: &SecretName) -> bool {
        self.secret_names.get(name).is_some_and(|id| !self.rotations.contains_key(id))
    }

    /// The id of the secret with this name. While a rotator creates the first credential, this is
    /// the id that the secret will get.
    pub fn secret_id(&self, name: &SecretName) -> Option<SecretId> {
        if let Some(id) = self.secret_names.get(name) {
            return Some(*id);
        }
        self.rotations
            .values()
            .find(|rotation| rotation.name == *name)
            .map(|rotation| rotation.secret)
    }

    fn deliver(
        &mut self,
        context: ApplyContext,
        run: Revision,
        credential: &str,
        item: &RotateItem,
        results: &[RenderedResult],
    ) -> Result<CommandEffects, Rejection> {
        let rotation = self.rotation_mut(item.id)?;
        let name = rotation.name.clone();
        if rotation.run != run {
            return Err(Rejection::StaleRun { name: name.to_string() });
        }
        let has_valid_length = (1..=MAX_CREDENTIAL_BYTES).contains(&credential.len());
        if !has_valid_length || credential.contains(char::is_control) {
            return Err(Rejection::CredentialName { limit: MAX_CREDENTIAL_BYTES });
        }

        let mut effects = if self.secrets.contains_key(&item.id) {
            self.rotate_secrets(context, std::slice::from_ref(item), results)?
        } else if item.version == Version::FIRST {
            self.create_secret(context, item.id, &name, &Labels::default(), &item.value)?
        } else {
            let name = name.to_string();
            let given = item.version;
            return Err(Rejection::VersionRaced { name, given, next: Version::FIRST });
        };

        let credential = Credential {
            id: credential.to_owned(),
            run: (self.level() >= min_level::CREDENTIAL_RUNS).then_some(run.index),
            life: CredentialStatus::Active,
            warnings: Vec::new(),
        };
        self.rotation_mut(item.id)?.record_delivery(
            context.at,
            run.index,
            item.version,
            credential,
        );
        effects.rows.insert(RowKey::Rotation(item.id));
        Ok(effects)
    }

    /// Records that a rotator is about to revoke a credential. This begins a new run, which fences
    /// off any run that has just set a new password for the same credential.
    fn begin_revocation(
        &mut self,
        id: SecretId,
        version: Version,
        is_immediate: bool,
    ) -> Result<CommandEffects, Rejection> {
        let run = self.revision();
        let rotation = self.rotations.get(&id);
        let life = rotation.and_then(|rotation| Some(rotation.credentials.get(&version)?.life));
        let is_immediate = match life {
            Some(CredentialStatus::Active) => {
                self.check_revocable(id, version, is_immediate)?;
                is_immediate
            }
            // An earlier attempt did not finish.
            Some(CredentialStatus::Revoking { now: before }) => is_immediate || before,
            Some(CredentialStatus::Revoked(_)) | None => {
                let name = self.rotation_mut(id)?.name.to_string();
                return Err(Rejection::CredentialRevoked { name, version });
            }
        };
        let rotation = self.rotation_mut(id)?;
        rotation.run = run;
        if let Some(credential) = rotation.credentials.get_mut(&version) {
            credential.life = CredentialStatus::Revoking { now: is_immediate };
        }
        Ok(CommandEffects::rows([RowKey::Rotation(id)], Outcome::Done))
    }

    fn finish_revocation(
        &mut self,
        at: Timestamp,
        id: SecretId,
        version: Version,
        warnings: &[String],
    ) -> Result<CommandEffects, Rejection> {
        let credential = self.rotation_mut(id)?.credentials.get_mut(&version);
        // A rotator may report this twice.
        if let Some(credential) = credential
            && matches!(credential.life, CredentialStatus::Revoking { .. })
        {
            credential.life = CredentialStatus::Revoked(at);
            credential.warnings =
                warnings.iter().take(MAX_WARNINGS).map(|warning| truncated(warning)).collect();
        }
        Ok(CommandEffects::rows([RowKey::Rotation(id)], Outcome::Done))
    }

    fn check_revocable(
        &self,
        id: SecretId,
        version: Version,
        is_immediate: bool,
    ) -> Result<(), Rejection> {
        let Some(secret) = self.secrets.get(&id) else { return Ok(()) };
        if secret.current == version {
            return Err(Rejection::StillCurrent { name: secret.name.to_string(), version });
        }
        if !is_immediate && self.pinned_versions(id).contains(&version) {
            Err(Rejection::StillPinned { name: secret.name.to_string(), version })
        } else {
            Ok(())
        }
    }

    /// The versions of a secret whose credentials are revoked or being revoked.
    pub(crate) fn revoked_versions(&self, id: SecretId) -> BTreeSet<Version> {
        let Some(rotation) = self.rotations.get(&id) else { return BTreeSet::new() };
        rotation
            .credentials
            .keys()
            .copied()
            .filter(|version| rotation.is_revoked(*version))
            .collect()
    }

    /// Checks that a service may pin this version of a secret.
    pub(crate) fn check_credential(
        &self,
        id: SecretId,
        pinned: Option<Version>,
    ) -> Result<(), Rejection> {
        let Some(version) = pinned else { return Ok(()) };
        let secret = self.secret(id)?;
        let name = secret.name.to_string();
        if self.revoked_versions(id).contains(&version) {
            Err(Rejection::CredentialRevoked { name, version })
        } else if let Some(stored) = secret.versions.get(version)
            && stored.inputs.iter().any(|input| self.is_input_revoked(input))
        {
            Err(Rejection::InputRevoked { name, version })
        } else {
            Ok(())
        }
    }

    fn is_input_revoked(&self, input: &ValueKey) -> bool {
        let Some(rotation) = self.rotations.get(&input.secret) else { return false };
        let is_stored = self
            .secrets
            .get(&input.secret)
            .is_some_and(|secret| secret.versions.contains(input.version));
        // The version of a valid credential is never pruned.
        !is_stored || rotation.is_revoked(input.version)
    }

    /// Forgets the credentials of versions that are no longer stored. Returns whether this changed
    /// anything.
    pub(crate) fn forget_credentials(&mut self, id: SecretId) -> bool {
        let Some(rotation) = self.rotations.get_mut(&id) else { return false };
        let before = rotation.credentials.len();
        let secret = self.secrets.get(&id);
        rotation
            .credentials
            .retain(|version, _| secret.is_some_and(|secret| secret.versions.contains(*version)));
        rotation.credentials.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_revocation_below_level_4_is_a_proof() {
        for (revoked_at, needs_proof) in [(3, false), (4, true)] {
            let mut state = State { level: revoked_at, ..State::default() };
            let id = SecretId::from_entropy([1; 16]);
            let context = ApplyContext { at: Timestamp(1), index: 1 };
            state
                .apply_source_step(context, id, &SourceStep::Begin { name: "db".parse().unwrap() })
                .unwrap();
            let life = CredentialStatus::Active;
            let credential = Credential { id: "a".into(), run: None, life, warnings: Vec::new() };
            state.rotation_mut(id).unwrap().credentials.insert(Version::FIRST, credential);
            state
                .apply_source_step(
                    context,
                    id,
                    &SourceStep::Ending { version: Version::FIRST, now: true },
                )
                .unwrap();
            assert_eq!(!state.rotations[&id].is_proven(), needs_proof);
        }
    }
}
