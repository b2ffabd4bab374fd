//! Reading a template's result counts as reading its inputs. Nodes know only the result, so its
//! versions have to be translated.

use keyhole_domain::{SecretId, Version};
use keyhole_state::{Ingredient, Secret, State};

use crate::HeldVersion;

/// A secret that tasks have as a file, as a way to have another one. Both may be the same.
#[derive(Debug, Clone, Copy)]
pub struct Carrier<'a> {
    /// The secret in the file.
    pub id: SecretId,
    /// The secret that is asked about.
    pub secret: &'a Secret,
    /// `None` if the secret in the file has been removed.
    stored: Option<&'a Secret>,
}

impl<'a> Carrier<'a> {
    /// The secret `id` as a carrier of `secret`.
    pub fn new(state: &'a State, id: SecretId, secret: &'a Secret) -> Self {
        Self { id, secret, stored: state.secrets().get(&id) }
    }

    /// Whether a version of the carrier existed before the secret's current version, so that it has nothing new of it.
    pub(crate) fn predates_current(self, version: Version) -> bool {
        let own = self.stored.and_then(|stored| stored.versions.get(version));
        let current = self.secret.versions.get(self.secret.current);
        own.zip(current).is_some_and(|(own, current)| own.index < current.index)
    }

    /// What a version of the carrier has of the secret. A result that is no longer stored, or is older
    /// than its template, may have any version.
    pub fn contents(self, version: Version) -> Option<HeldVersion> {
        let ingredient = self.stored.map(|stored| stored.ingredient(version, self.secret.id));
        match ingredient.unwrap_or(Ingredient::Unknown) {
            Ingredient::Absent => None,
            Ingredient::Version(version) => Some(HeldVersion::Exactly(version)),
            Ingredient::Unknown if self.secret.last == Version::FIRST => {
                Some(HeldVersion::Exactly(Version::FIRST))
            }
            Ingredient::Unknown => Some(HeldVersion::Any),
        }
    }
}
