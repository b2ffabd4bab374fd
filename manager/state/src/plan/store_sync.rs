//! Decides which fields of an item in an external store get a new version.
//!
//! Invariant: a rollback lasts until a value of the item changes. A new stamp is not enough, because
//! it also changes with labels, or with other items of the same file.

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};

use super::PlanError;
use crate::{State, StoreItem};

/// A field whose secret exists.
#[derive(Debug, Clone, Copy)]
pub struct KnownField {
    pub id: SecretId,
    pub next: Version,
    current: Version,
    /// The version that was last synced. `None` if the item did not have the field then.
    synced: Option<Version>,
    is_adopted: bool,
}

/// Looks up the secret of each field. Call this before comparing any value, because it rejects an item
/// that may not write one of them. `seen` is the index at which the rotator read the item's state.
pub fn known_fields<'a>(
    state: &State,
    item: &StoreItem,
    names: impl IntoIterator<Item = &'a str>,
    seen: u64,
    adopt: bool,
) -> Result<Vec<Option<KnownField>>, PlanError> {
    state.check_item_unchanged(item, seen)?;
    if !adopt {
        state.check_store(item)?;
    }
    let mut fields = Vec::new();
    for text in names {
        let name: SecretName = text.parse().map_err(PlanError::invalid)?;
        if !text.starts_with(item.section.prefix()) {
            return Err(PlanError::invalid(format!(
                "secret {name} does not belong to section {}",
                item.section
            )));
        }
        let secret = state.secret_id(&name).and_then(|id| state.secrets().get(&id));
        if let Some(secret) = secret {
            state.check_field(secret, item, adopt)?;
        }
        fields.push(secret.map(|secret| KnownField {
            id: secret.id,
            current: secret.current,
            next: secret.last.next(),
            synced: secret.origin.as_ref().and_then(|origin| origin.taken),
            is_adopted: secret.origin.is_none(),
        }));
    }
    Ok(fields)
}

/// Fails if one of these empty fields has had a value. Its secret would keep that, beside the new values of
/// the others.
pub fn check_empty_fields(
    state: &State,
    item: &StoreItem,
    names: &[String],
) -> Result<(), PlanError> {
    let mut synced = state.fields_of(item).filter(|(_, origin)| origin.taken.is_some());
    match synced.find(|(secret, _)| names.iter().any(|name| name == secret.name.as_str())) {
        Some((secret, _)) => Err(PlanError::FailedPrecondition(format!(
            "{} has become empty in the external store; give it a value there, or remove the field",
            secret.name
        ))),
        None => Ok(()),
    }
}

impl KnownField {
    /// Whether the field was edited in the store since the last sync. `equals` says whether its value
    /// there equals a stored version.
    pub fn is_edited<E>(
        &self,
        equals: impl FnOnce(ValueKey) -> Result<bool, E>,
    ) -> Result<bool, E> {
        if self.is_adopted {
            return Ok(false);
        }
        match self.synced {
            Some(version) => Ok(!equals(ValueKey { secret: self.id, version })?),
            None => Ok(true),
        }
    }

    /// The stored version that stands for the field. `None` if the field needs a new version.
    pub fn matching_version<E>(
        &self,
        is_item_edited: bool,
        equals: impl FnOnce(ValueKey) -> Result<bool, E>,
    ) -> Result<Option<Version>, E> {
        if !is_item_edited && self.synced.is_some() {
            return Ok(self.synced);
        }
        let is_current = equals(ValueKey { secret: self.id, version: self.current })?;
        Ok(is_current.then_some(self.current))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, version};

    fn equal_to(number: u64) -> impl FnOnce(ValueKey) -> Result<bool, ()> {
        move |key| Ok(key.version == version(number))
    }

    #[test]
    fn a_rollback_lasts_until_the_item_is_edited() {
        let field = KnownField {
            id: SecretId::from_entropy([1; 16]),
            current: version(1),
            synced: Some(version(2)),
            next: version(3),
            is_adopted: false,
        };
        assert_eq!(field.is_edited(equal_to(2)), Ok(false));
        assert_eq!(field.is_edited(equal_to(1)), Ok(true));
        assert_eq!(field.matching_version(false, equal_to(2)), Ok(Some(version(2))));
        assert_eq!(field.matching_version(true, equal_to(2)), Ok(None));
        assert_eq!(field.matching_version(true, equal_to(1)), Ok(Some(version(1))));
        assert_eq!(KnownField { synced: None, ..field }.is_edited(equal_to(2)), Ok(true));
    }

    #[test]
    fn an_existing_secret_must_be_adopted_and_is_no_edit_of_the_item() {
        let (TestCluster { state }, _) = TestCluster::with_secrets(["shop.db.user"]);
        let item = StoreItem {
            section: "shop.*".parse().unwrap(),
            store: "vault secret/shop".to_owned(),
            address: None,
            name: "db".to_owned(),
            stamp: "1".to_owned(),
        };
        assert!(known_fields(&state, &item, ["other.db.user"], 0, true).is_err());
        assert!(known_fields(&state, &item, ["shop.db.user"], 0, false).is_err());
        let field = known_fields(&state, &item, ["shop.db.user"], 0, true).unwrap()[0].unwrap();
        assert_eq!(field.is_edited(equal_to(2)), Ok(false));
        assert_eq!(field.matching_version(false, equal_to(1)), Ok(Some(version(1))));
        assert_eq!(field.matching_version(false, equal_to(2)), Ok(None));
    }
}
