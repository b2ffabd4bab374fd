//! Reading a template's result counts as reading its inputs. Nodes know only the result, so its
//! versions have to be translated.

use keyhole_domain::{SecretId, Version};
use keyhole_state::{ContainedInput, Secret, State};

use crate::HeldVersion;

/// A granted secret that may contain the queried one: the secret itself, or a template's result.
#[derive(Debug, Clone, Copy)]
pub struct ContainingSecret<'a> {
    /// The secret in the file.
    pub id: SecretId,
    /// The queried secret.
    pub secret: &'a Secret,
    /// `None` if the secret in the file has been removed.
    stored: Option<&'a Secret>,
}

impl<'a> ContainingSecret<'a> {
    /// The secret `id` as a carrier of `secret`.
    pub fn new(state: &'a State, id: SecretId, secret: &'a Secret) -> Self {
        Self { id, secret, stored: state.secrets().get(&id) }
    }

    /// Whether this version of the carrier is older than the secret's current version, and so
    /// cannot contain it.
    pub(crate) fn predates_current(self, version: Version) -> bool {
        let carried = self.stored.and_then(|stored| stored.versions.get(version));
        let current = self.secret.versions.get(self.secret.current);
        carried.zip(current).is_some_and(|(carried, current)| carried.index < current.index)
    }

    /// The version of the secret that this version of the carrier contains. A result that was
    /// pruned, or predates its template, may contain any version.
    pub fn contents(self, version: Version) -> Option<HeldVersion> {
        let ingredient = self.stored.map(|stored| stored.contained_input(version, self.secret.id));
        match ingredient.unwrap_or(ContainedInput::Unknown) {
            ContainedInput::Absent => None,
            ContainedInput::Version(version) => Some(HeldVersion::Exactly(version)),
            ContainedInput::Unknown if self.secret.last == Version::FIRST => {
                Some(HeldVersion::Exactly(Version::FIRST))
            }
            ContainedInput::Unknown => Some(HeldVersion::Any),
        }
    }
}
