//! Removes, restores and purges secrets.
//!
//! Invariant: a removed secret is in no table but the archive, so nothing can grant or deliver it.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{RESTORE_PERIOD, SecretId, SecretName, Timestamp, ValueKey, Version};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{
    Actor, ArchivedVersion, NewTemplate, Outcome, Rejection, RowKey, SealedValue, Secret,
    SecretVersion, State, Template, min_level,
};

/// A secret that can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedSecret {
    /// Without its versions, which are in the archive. Its last change is the removal.
    pub secret: Secret,
    /// Who has removed it, as in [`SecretVersion`].
    pub author: String,
}

impl RemovedSecret {
    pub fn restorable_until(&self) -> Timestamp {
        self.secret.updated_at.saturating_add(RESTORE_PERIOD)
    }
}

impl State {
    /// The removed secrets, including those whose time has just ended.
    pub fn removed_secrets(&self) -> impl Iterator<Item = &RemovedSecret> {
        self.archive.removed.values()
    }

    pub fn removed_secret(&self, id: SecretId) -> Option<&RemovedSecret> {
        self.archive.removed.get(&id)
    }

    /// Whether a removal can be undone at the cluster's level.
    pub fn keeps_removed_secrets(&self) -> bool {
        self.level >= min_level::ARCHIVE
    }

    /// The text and the inputs of a removed template.
    pub fn removed_template(&self, secret: SecretId) -> Option<(&Arc<SealedValue>, Vec<SecretId>)> {
        let stored =
            |version| Some(&self.archive.versions.get(&ValueKey { secret, version })?.stored);
        let inputs = &stored(self.removed_secret(secret)?.secret.current)?.inputs;
        Some((&stored(Version::TEMPLATE)?.value, inputs.iter().map(|input| input.secret).collect()))
    }

    pub(crate) fn remove_secret(
        &mut self,
        context: ApplyContext,
        actor: &Actor,
        id: SecretId,
    ) -> Result<CommandEffects, Rejection> {
        let template = self.template(id).cloned();
        let (mut secret, mut effects) = self.take_unused(id)?;
        // A grant with `field=` makes its secret again.
        let is_field = template.as_ref().is_some_and(|template| template.field.is_some());
        if is_field || !self.keeps_removed_secrets() {
            return Ok(effects);
        }

        let text = template
            .map(|template| (Version::TEMPLATE, SecretVersion::new(context, template.text)));
        for (version, stored) in std::mem::take(&mut secret.versions).into_iter().chain(text) {
            let key = ValueKey { secret: id, version };
            // A mark stays with the name that the secret had before it was restored under another.
            let name =
                self.archive.versions.get(&key).map_or(&secret.name, |mark| &mark.name).clone();
            self.archive.insert(ArchivedVersion { key, name, stored });
            effects.rows.insert(RowKey::ArchivedVersion(key));
        }
        let removed = RemovedSecret {
            secret: Secret { updated_at: context.at, index: context.index, origin: None, ..secret },
            author: self.author(actor),
        };
        self.archive.removed.insert(id, removed);
        effects.rows.insert(RowKey::RemovedSecret(id));
        Ok(effects)
    }

    fn take_unused(&mut self, id: SecretId) -> Result<(Secret, CommandEffects), Rejection> {
        let name = self.secret(id)?.name.clone();
        let services = self.services_using(id);
        if !services.is_empty() {
            return Err(Rejection::InUse { name: name.to_string(), services });
        }
        let mut effects = CommandEffects::rows([], Outcome::Done);
        self.release_input(&name, id, &mut effects)?;
        let secret = self.erase_secret(id, &mut effects).ok_or_else(|| not_removed(id))?;
        Ok((secret, effects))
    }

    pub(crate) fn erase_secret(
        &mut self,
        id: SecretId,
        effects: &mut CommandEffects,
    ) -> Option<Secret> {
        self.cancel_canary(id, effects);
        let secret = self.secrets.remove(&id)?;
        effects.rows.insert(RowKey::Secret(id));
        for (version, stored) in secret.versions.iter() {
            self.values.remove(&stored.value);
            effects.rows.insert(RowKey::Version(id, version));
        }
        self.secret_names.remove(&secret.name);
        if self.rotations.remove(&id).is_some() {
            effects.rows.insert(RowKey::Rotation(id));
        }
        if self.remove_template(id).is_some() {
            effects.rows.insert(RowKey::Template(id));
        }
        Some(secret)
    }

    /// Keeps nothing of a secret, nor of earlier ones of its name, unless another secret has that now.
    pub(crate) fn purge_secret(
        &mut self,
        id: SecretId,
        name: &SecretName,
    ) -> Result<CommandEffects, Rejection> {
        let mut effects = match self.secret_id(name) {
            Some(live) if live == id => self.take_unused(id)?.1,
            _ => CommandEffects::rows([], Outcome::Done),
        };
        let mut purged = BTreeSet::from([id]);
        if self.secret_id(name).is_none() {
            let namesakes = self.archive.versions.values().filter(|version| version.name == *name);
            purged.extend(namesakes.map(|version| version.key.secret));
        }
        let results = self.archive.versions.values().filter(|version| {
            version.stored.inputs.iter().any(|input| purged.contains(&input.secret))
        });
        let results = BTreeSet::from_iter(results.map(|version| version.key.secret));
        for id in purged.union(&results) {
            self.archive.forget(*id, |_| true, &mut effects);
        }
        Ok(effects)
    }

    /// A template's inputs may have changed since the removal, so `rendered` is its next version.
    pub(crate) fn restore_secret(
        &mut self,
        context: ApplyContext,
        id: SecretId,
        name: &SecretName,
        rendered: Option<&NewTemplate>,
    ) -> Result<CommandEffects, Rejection> {
        let removed =
            self.removed_secret(id).filter(|removed| context.at < removed.restorable_until());
        let mut secret = removed.ok_or_else(|| not_removed(id))?.secret.clone();
        if self.secret_names.contains_key(name) {
            return Err(Rejection::Exists { kind: "secret", name: name.to_string() });
        }
        let text = self.removed_template(id).map(|(text, _)| text.clone());
        if text.is_some() != rendered.is_some_and(|new| new.result.id == id && new.name == *name) {
            return Err(Rejection::ResultsRaced);
        }
        secret.name = name.clone();
        // As for any result, a version goes with its input.
        let is_plain = |input: &ValueKey| {
            self.secrets.contains_key(&input.secret) && self.template(input.secret).is_none()
        };
        for ArchivedVersion { key, stored, .. } in self.archive.versions_of(id) {
            if key.version != Version::TEMPLATE && stored.inputs.iter().all(is_plain) {
                secret.versions.insert(key.version, stored.clone());
            }
        }
        self.check_quota(secret.versions.iter().map(|(_, stored)| stored.value.size()).sum())?;

        let mut effects = self.insert_secret(secret, text);
        if let Some(new) = rendered {
            let written = self.write_template(context, new);
            let written = written.inspect_err(|_| drop(self.erase_secret(id, &mut effects)))?;
            effects.rows.extend(written.rows);
            effects.nodes.extend(written.nodes);
        }
        // Its marks stay, because they also protect a secret that has taken the old name.
        self.archive.lapse(id, &mut effects);
        self.prune_versions([id].into(), &mut effects);
        let secret = self.secret_mut(id)?;
        (secret.updated_at, secret.index) = (context.at, context.index);
        effects.outcome = Outcome::Secrets(vec![(id, secret.current)]);
        Ok(effects)
    }

    fn insert_secret(&mut self, secret: Secret, text: Option<Arc<SealedValue>>) -> CommandEffects {
        let id = secret.id;
        let mut effects = CommandEffects::rows([RowKey::Secret(id)], Outcome::Done);
        let mut former_inputs = BTreeSet::new();
        for (version, stored) in secret.versions.iter() {
            self.values.add(&stored.value);
            former_inputs.extend(stored.inputs.iter().map(|input| input.secret));
            effects.rows.insert(RowKey::Version(id, version));
        }
        if let Some(text) = text {
            self.values.add(&text);
            self.templates.insert(Template {
                secret: id,
                text,
                inputs: Vec::new(),
                former_inputs,
                field: None,
            });
        }
        self.secret_names.insert(secret.name.clone(), id);
        self.secrets.insert(id, secret);
        effects
    }

    /// The removed secrets that can no longer be restored.
    pub fn lapsed_secrets(&self, now: Timestamp) -> impl Iterator<Item = SecretId> {
        let lapsed =
            self.removed_secrets().filter(move |removed| removed.restorable_until() <= now);
        lapsed.map(|removed| removed.secret.id)
    }

    pub(crate) fn forget_removed_secrets(&mut self, at: Timestamp) -> CommandEffects {
        let mut effects = CommandEffects::rows([], Outcome::Done);
        for id in Vec::from_iter(self.lapsed_secrets(at)) {
            self.archive.lapse(id, &mut effects);
        }
        effects
    }
}

fn not_removed(id: SecretId) -> Rejection {
    Rejection::NotFound { kind: "removed secret", name: id.to_string() }
}
