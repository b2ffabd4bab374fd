//! Looks into certificates, for what `status` says about their renewal.

use keyhole_domain::ImportedVersions;
use keyhole_domain::{SecretId, Timestamp, ValueKey, Version};
use keyhole_state::problems::{Expiry, expiry_warning_nanos};
use keyhole_state::{Secret, State};

use crate::authz::AuthorizedCaller;
use crate::manager::Manager;
use crate::seal::OpaqueValue;
use crate::values::stored_value;

/// How many secrets are searched for the key of one certificate.
const MAX_KEY_CANDIDATES: usize = 32;

/// Adds a certificate's lifetime, and its key once it is due. Any other value stays as it is.
pub(super) fn add_details(
    manager: &Manager,
    by: &AuthorizedCaller,
    expiry: &mut Expiry,
    now: Timestamp,
) {
    let ValueKey { secret, version } = expiry.value;
    let is_current = manager.view(by, |state| {
        state.secrets().get(&secret).is_some_and(|stored| stored.current == version)
    });
    if !is_current && expiry.at <= now {
        return;
    }
    let Ok(Some(value)) = stored_value(manager, by, secret, version) else { return };
    let Some(since) = value.valid_since(expiry.at) else { return };
    expiry.warning_nanos = expiry_warning_nanos(expiry.at.0.saturating_sub(since.0));
    if !is_current || expiry.at.0.saturating_sub(now.0) > expiry.warning_nanos {
        return;
    }

    let candidates = manager.view(by, |state| key_candidates(state, secret));
    expiry.key = find_key(manager, by, &value, candidates);
}

/// The key of a certificate, if an operator has last written the two with separate commands.
pub(super) fn separate_key(
    manager: &Manager,
    by: &AuthorizedCaller,
    id: SecretId,
) -> Option<SecretId> {
    let (version, candidates) = manager.view(by, |state| {
        let certificate =
            state.secrets().get(&id).filter(|secret| is_renewed_by_hand(state, secret))?;
        let is_separate = |key: &Secret| {
            let index = key.versions.get(key.current).map(|stored| stored.index);
            certificate.versions.iter().all(|(_, stored)| Some(stored.index) != index)
        };
        let mut candidates = key_candidates(state, id);
        candidates.retain(|(key, _)| {
            state
                .secrets()
                .get(key)
                .is_some_and(|key| is_renewed_by_hand(state, key) && is_separate(key))
        });
        (!candidates.is_empty()).then_some((certificate.current, candidates))
    })?;
    find_key(manager, by, &stored_value(manager, by, id, version).ok()??, candidates)
}

/// Rotators, syncs and deployments are not refused for half of a pair, or write both at once.
fn is_renewed_by_hand(state: &State, secret: &Secret) -> bool {
    secret.current > Version::FIRST
        && secret.origin.is_none()
        && !state.is_rotated(secret.id)
        && ImportedVersions::from_labels(&secret.labels).is_none()
}

fn find_key(
    manager: &Manager,
    by: &AuthorizedCaller,
    certificate: &OpaqueValue,
    candidates: Vec<(SecretId, Version)>,
) -> Option<SecretId> {
    let keys = certificate.facts().keys;
    let is_key = |value: OpaqueValue| keys.matches_key(&value.facts().keys);
    let mut candidates = candidates.into_iter();
    candidates
        .find(|(id, version)| {
            stored_value(manager, by, *id, *version).is_ok_and(|value| value.is_some_and(is_key))
        })
        .map(|(id, _)| id)
}

/// The other secrets of a service that uses `certificate`, those with the most similar names first.
fn key_candidates(state: &State, certificate: SecretId) -> Vec<(SecretId, Version)> {
    let Some(own) = state.secrets().get(&certificate) else { return Vec::new() };
    let mut others: Vec<_> = state
        .secret_and_results(certificate)
        .flat_map(|carrier| state.users_of(carrier.id))
        .take(MAX_KEY_CANDIDATES)
        .flat_map(|service| service.live_grants())
        .flat_map(|grant| state.secret_and_inputs(grant.secret))
        .filter(|other| other.id != certificate && state.template(other.id).is_none())
        .collect();
    others.sort_by_cached_key(|other| {
        let pairs = other.name.as_str().bytes().zip(own.name.as_str().bytes());
        (pairs.take_while(|(a, b)| a == b).count(), other.id)
    });
    others.dedup_by_key(|other| other.id);
    others.iter().rev().take(MAX_KEY_CANDIDATES).map(|other| (other.id, other.current)).collect()
}
