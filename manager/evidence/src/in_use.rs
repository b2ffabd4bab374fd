//! Decides whether an exposed version is still a risk.

use std::collections::BTreeSet;

use keyhole_domain::{OperatorName, SecretId, Version};
use keyhole_state::{Secret, State};

use crate::{Holder, HolderCheck};

/// Why a rotation has not made an exposed version useless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StillInUse {
    /// An active version has the same bytes as the exposed one.
    SameValue { version: Version, exposed: Version },
    /// The exposed version is no longer stored, and no stored version shows that the value has ever
    /// changed.
    NeverChanged(Version),
    /// Something may still have this exposed version, so it is probably still accepted.
    Held(Version),
}

/// Why a version may be known outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemovedParty {
    /// The operator with this name has written it, and was removed.
    RemovedOperator(String),
    /// A node that was removed has had the secret while this version existed.
    RemovedNode,
}

/// Whether one of these versions is current, pinned or in a canary, or its source still accepts it.
/// The number 0 stands for any version.
pub fn is_any_version_active(state: &State, secret: SecretId, versions: &[u64]) -> bool {
    active_versions(state, secret)
        .into_iter()
        .any(|version| versions.contains(&version.get()) || versions.contains(&0))
}

fn active_versions(state: &State, id: SecretId) -> BTreeSet<Version> {
    let mut versions = state.pinned_versions(id);
    if let Some(secret) = state.secrets().get(&id) {
        versions.insert(secret.current);
        versions.extend(secret.canary.as_ref().map(|canary_version| canary_version.version));
    }
    if let Some(rotation) = state.rotations().get(&id) {
        versions.extend(rotation.unrevoked().map(|(version, _)| version));
    }
    versions
}

/// Checks exposed versions, none of which is [active](is_any_version_active). `have_same_value`
/// compares two stored versions.
pub fn still_in_use(
    state: &State,
    secret: &Secret,
    exposed: &[u64],
    holders: &[Holder],
    have_same_value: impl Fn(Version, Version) -> bool,
) -> Option<StillInUse> {
    let exposed = || exposed.iter().filter_map(|number| Version::new(*number));
    let is_stored = |version: &Version| secret.versions.contains(*version);
    for version in active_versions(state, secret.id).into_iter().filter(is_stored) {
        if let Some(exposed) =
            exposed().filter(is_stored).find(|old| have_same_value(*old, version))
        {
            return Some(StillInUse::SameValue { version, exposed });
        }
    }
    if let Some(pruned) = exposed().rfind(|version| !is_stored(version))
        && secret.versions.len() > 1
        && secret.versions.numbers().all(|version| have_same_value(version, secret.current))
    {
        return Some(StillInUse::NeverChanged(pruned));
    }
    exposed()
        .rfind(|old| {
            holders.iter().any(|holder| {
                HolderCheck::Exposed.is_blocked_by(&holder.reason) && holder.version.may_be(*old)
            })
        })
        .map(StillInUse::Held)
}

/// The removed parties that may know a stored version, according to the state.
pub fn removed_parties_knowing(
    state: &State,
    secret: &Secret,
    version: Version,
) -> Vec<RemovedParty> {
    let Some(stored) = secret.versions.get(version) else { return Vec::new() };
    let mut parties = Vec::new();
    // A local user is not an operator. Names can be reused, so the creation time matters too.
    if let Ok(author) = stored.author.parse::<OperatorName>() {
        let mut operators = state.operators().values();
        if !operators
            .any(|operator| operator.name == author && operator.created_at <= stored.created_at)
        {
            parties.push(RemovedParty::RemovedOperator(author.to_string()));
        }
    }
    if secret.on_removed_node.is_some_and(|newest| version <= newest) {
        parties.push(RemovedParty::RemovedNode);
    }
    parties
}
