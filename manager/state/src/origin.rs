//! Secrets that a rotator syncs from an external store, such as Vault. An *item* in the store has
//! *fields*, and each field is one secret.
//!
//! Invariants: all secrets of an item have the same stamp and change in one command. A sync never
//! removes or empties a secret.

use std::collections::BTreeSet;
use std::ops::Bound;

use keyhole_domain::{Labels, SecretId, SecretName, SectionName, Version, is_same_store};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{
    Outcome, Rejection, RenderedResult, RotateItem, RowKey, SealedValue, Secret, State,
    changed_results, min_level,
};

/// The longest stamp, and the longest description of a store, in bytes.
const MAX_TEXT_BYTES: usize = 255;

/// One revision of an item in an external store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreItem {
    /// The section of the rotator's configuration that syncs the store.
    pub section: SectionName,
    /// The store's source and path, such as `vault secret/shop`.
    pub store: String,
    /// The server or account, which is empty for a file. `None` below cluster level 3.
    pub address: Option<String>,
    /// The item's name below the store's path. From cluster level 3 on, it is empty if the path
    /// names the item.
    pub name: String,
    /// An opaque token that changes with the item's content.
    pub stamp: String,
}

/// Where a secret comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The item of which the secret is a field.
    pub item: StoreItem,
    /// The log index at which the item got its stamp. Unlike a stamp, an index never repeats.
    pub index: u64,
    /// The version with the store's value. `None` if the item has lost the field, or the field is
    /// empty.
    pub taken: Option<Version>,
}

/// A field that has no secret yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewField {
    /// The id of the new secret.
    pub id: SecretId,
    pub name: SecretName,
    /// Its first version.
    pub value: SealedValue,
}

/// What a rotator has found in one item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemSync {
    /// The item, with its new stamp.
    pub item: StoreItem,
    /// [`Origin::index`] as of before the rotator read the store. 0 for a new item.
    pub seen: u64,
    /// Whether secrets without an origin may be taken over.
    pub adopt: bool,
    /// The fields without a secret.
    pub new: Vec<NewField>,
    /// The fields whose value changed.
    pub changed: Vec<RotateItem>,
    /// The other fields, each with the stored version that has its value.
    pub same: Vec<keyhole_domain::ValueKey>,
}

/// The secrets that the items of one command write.
#[derive(Debug, Default)]
pub struct SyncedSecrets {
    names: BTreeSet<SecretName>,
    new_ids: BTreeSet<SecretId>,
    new_bytes: u64,
}

impl ItemSync {
    /// The versions that this creates.
    pub fn new_versions(&self) -> impl Iterator<Item = (SecretId, Version)> {
        let first = self.new.iter().map(|field| (field.id, Version::FIRST));
        first.chain(self.changed.iter().map(|next| (next.id, next.version)))
    }

    /// The secrets that have to exist already.
    pub fn existing(&self) -> impl Iterator<Item = SecretId> {
        self.changed.iter().map(|item| item.id).chain(self.same.iter().map(|key| key.secret))
    }
}

impl Origin {
    /// Whether the secret is a field of this item, regardless of the stamp.
    pub fn belongs_to(&self, item: &StoreItem) -> bool {
        self.item.section == item.section && self.item.name == item.name
    }
}

impl StoreItem {
    fn is_well_formed(&self, level: u32) -> bool {
        is_valid_text(&self.store)
            && is_valid_text(&self.stamp)
            && (is_valid_text(&self.name)
                || (self.name.is_empty() && level >= min_level::UNNAMED_ITEMS))
            && self
                .address
                .as_ref()
                .is_none_or(|address| address.is_empty() || is_valid_text(address))
    }
}

fn is_valid_text(text: &str) -> bool {
    (1..=MAX_TEXT_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}

impl std::fmt::Display for StoreItem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.name.is_empty() {
            write!(f, "item {} of ", self.name)?;
        }
        write!(f, "{} (section {})", self.store, self.section)
    }
}

impl Secret {
    /// Refuses a secret that comes from an external store, because only a sync may write it.
    pub(crate) fn check_no_origin(&self) -> Result<(), Rejection> {
        let Some(origin) = &self.origin else { return Ok(()) };
        Err(Rejection::HasOrigin { name: self.name.to_string(), origin: origin.item.to_string() })
    }
}

impl State {
    /// The secrets with an origin whose names begin with `prefix`.
    pub fn origins_with_prefix<'a>(
        &'a self,
        prefix: &str,
    ) -> impl Iterator<Item = (&'a Secret, &'a Origin)> + use<'a> {
        let first = prefix.trim_end_matches(['.', '-', '_']).parse::<SecretName>().ok();
        let start = first.map_or(Bound::Unbounded, Bound::Included);
        let prefix = prefix.to_owned();
        self.secret_names
            .range((start, Bound::Unbounded))
            .take_while(move |(name, _)| {
                name.as_str() < prefix.as_str() || name.as_str().starts_with(&prefix)
            })
            .filter_map(|(_, id)| self.secrets.get(id))
            .filter_map(|secret| Some((secret, secret.origin.as_deref()?)))
    }

    /// The secrets that are or were fields of an item.
    pub fn fields_of<'a>(
        &'a self,
        item: &'a StoreItem,
    ) -> impl Iterator<Item = (&'a Secret, &'a Origin)> {
        self.origins_with_prefix(&item.section.name_for(&item.name, ""))
            .filter(|(_, origin)| origin.belongs_to(item))
    }

    /// The secrets whose values were replaced by the sync that wrote this secret's current version.
    pub fn synced_with<'a>(&'a self, secret: &'a Secret) -> impl Iterator<Item = &'a Secret> {
        let written_index = |secret: &Secret| Some(secret.versions.get(secret.current)?.index);
        let section = secret
            .origin
            .iter()
            .flat_map(|origin| self.origins_with_prefix(origin.item.section.prefix()));
        section.map(|(other, _)| other).filter(move |other| {
            other.current != Version::FIRST && written_index(other) == written_index(secret)
        })
    }

    /// Checks that nobody has written the item since a rotator saw it at the index `seen`.
    pub fn check_item_unchanged(&self, item: &StoreItem, seen: u64) -> Result<(), Rejection> {
        if self.fields_of(item).next().map_or(0, |(_, origin)| origin.index) == seen {
            Ok(())
        } else {
            Err(Rejection::StampRaced { item: item.to_string() })
        }
    }

    /// Checks that the item's secrets do not belong to another source or path. Handlers call this,
    /// so that it holds at cluster level 2 as well; [`Self::check_item_unchanged`] covers the time until the
    /// command is applied.
    pub fn check_store(&self, item: &StoreItem) -> Result<(), Rejection> {
        let Some((secret, Origin { item: recorded, .. })) = self.fields_of(item).next() else {
            return Ok(());
        };
        // Keyhole 0.3 recorded a moved store only at the item's next change.
        let has_moved_earlier = recorded.address.is_none() && recorded.stamp == item.stamp;
        if is_same_store(&recorded.store, &item.store) || has_moved_earlier {
            return Ok(());
        }
        let why = format!(
            "it comes from {}, not from {}; correct the path in the rotator's configuration, or \
             switch to the new path and replace the values with 'keyhole rotator check --adopt \
             \"{}\"'",
            recorded.store, item.store, item.section
        );
        Err(Rejection::NameTaken { name: secret.name.to_string(), why })
    }

    /// Checks that an item may write a secret that exists.
    pub fn check_field(
        &self,
        secret: &Secret,
        item: &StoreItem,
        adopt: bool,
    ) -> Result<(), Rejection> {
        let why = match &secret.origin {
            Some(origin) if origin.belongs_to(item) => return Ok(()),
            Some(origin) => format!("it comes from {}; rename one of them", origin.item),
            None if self.template(secret.id).is_some() => {
                "a template makes it; rename one of them".to_owned()
            }
            None if self.rotations.contains_key(&secret.id) => {
                "a rotator makes its value; rename one of them".to_owned()
            }
            None if adopt => return Ok(()),
            None => format!(
                "somebody else has made it, or has freed it; to give it the store's value, run 'keyhole rotator check --adopt \"{}\" --item {:?}'",
                item.section, item.name
            ),
        };
        Err(Rejection::NameTaken { name: secret.name.to_string(), why })
    }

    /// Checks one item of a command. `earlier` accumulates the secrets of the items checked so far.
    pub fn check_item(
        &self,
        sync: &ItemSync,
        earlier: &mut SyncedSecrets,
    ) -> Result<(), Rejection> {
        let ItemSync { item, seen, adopt, new, .. } = sync;
        if !item.is_well_formed(self.level) {
            return Err(Rejection::ItemText { limit: MAX_TEXT_BYTES });
        }
        self.check_item_unchanged(item, *seen)?;

        let prefix = item.section.name_for(&item.name, "");
        let mut names = BTreeSet::new();
        let mut check_name = |name: &SecretName| {
            if !name.as_str().starts_with(&prefix) {
                let why = format!("its name does not begin with {prefix}");
                return Err(Rejection::NameTaken { name: name.to_string(), why });
            }
            if earlier.names.contains(name) || !names.insert(name.clone()) {
                return Err(Rejection::DuplicateSecret { name: name.to_string() });
            }
            Ok(())
        };
        for id in sync.existing() {
            let secret = self.secret(id)?;
            check_name(&secret.name)?;
            self.check_field(secret, item, *adopt)?;
        }
        for NewField { id, name, value } in new {
            check_name(name)?;
            if self.secret_id(name).is_some() {
                return Err(Rejection::Exists { kind: "secret", name: name.to_string() });
            }
            if self.secrets.contains_key(id) || !earlier.new_ids.insert(*id) {
                return Err(Rejection::IdTaken { kind: "secret", id: id.to_string() });
            }
            self.check_value(name, value)?;
        }

        let added = earlier.new_bytes + new.iter().map(|field| field.value.size()).sum::<u64>();
        if !new.is_empty() {
            self.check_quota(added)?;
        }
        earlier.names.extend(names);
        earlier.new_bytes = added;
        Ok(())
    }

    pub(crate) fn check_sync(
        &self,
        items: &[ItemSync],
        results: &[RenderedResult],
    ) -> Result<(), Rejection> {
        let mut synced = SyncedSecrets::default();
        for sync in items {
            self.check_item(sync, &mut synced)?;
        }
        let changed = items.iter().flat_map(|sync| &sync.changed);
        self.check_results(&Vec::from_iter(changed.clone().map(|version| version.id)), results)?;
        self.check_versions(changed.chain(changed_results(results)).collect(), synced.new_bytes)
    }

    pub(crate) fn sync_items(
        &mut self,
        context: ApplyContext,
        items: &[ItemSync],
        results: &[RenderedResult],
    ) -> Result<CommandEffects, Rejection> {
        self.check_sync(items, results)?;
        let versions = items.iter().flat_map(ItemSync::new_versions).collect();
        let mut effects = CommandEffects::rows([], Outcome::Secrets(versions));
        for sync in items {
            for NewField { id, name, value } in &sync.new {
                let created = self.create_secret(context, *id, name, &Labels::default(), value)?;
                effects.rows.extend(created.rows);
            }
            for version in &sync.changed {
                self.add_version(context, version, &mut effects)?;
            }
        }
        self.add_results(context, results, &mut effects)?;
        for sync in items {
            self.set_origins(context.index, sync, &mut effects)?;
        }
        Ok(effects)
    }

    fn set_origins(
        &mut self,
        index: u64,
        sync: &ItemSync,
        effects: &mut CommandEffects,
    ) -> Result<(), Rejection> {
        // Mark all fields as missing first. Those that the item still has are overwritten below.
        let mut fields: Vec<_> =
            self.fields_of(&sync.item).map(|(secret, _)| (secret.id, None)).collect();
        fields.extend(sync.new_versions().map(|(id, version)| (id, Some(version))));
        fields.extend(sync.same.iter().map(|same| (same.secret, Some(same.version))));
        for (id, taken) in fields {
            self.cancel_canary(id, effects);
            self.secret_mut(id)?.origin =
                Some(Box::new(Origin { item: sync.item.clone(), index, taken }));
            effects.rows.insert(RowKey::Secret(id));
        }
        Ok(())
    }

    pub(crate) fn forget_origin(&mut self, id: SecretId) -> Result<CommandEffects, Rejection> {
        let secret = self.secret_mut(id)?;
        if secret.origin.take().is_none() {
            return Err(Rejection::NoOrigin { name: secret.name.to_string() });
        }
        Ok(CommandEffects::rows([RowKey::Secret(id)], Outcome::Secrets(vec![(id, secret.current)])))
    }
}
