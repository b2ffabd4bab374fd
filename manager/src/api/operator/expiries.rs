//! Looks into a value that expires soon, for what its warning needs.

use keyhole_domain::{SecretId, Timestamp, ValueKey, Version};
use keyhole_state::State;
use keyhole_state::problems::{Expiry, expiry_warning_nanos};

use crate::authz::AuthorizedCaller;
use crate::manager::Manager;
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

    let keys = value.facts().keys;
    for (other, version) in manager.view(by, |state| key_candidates(state, secret)) {
        if let Ok(Some(value)) = stored_value(manager, by, other, version)
            && keys.matches_key(&value.facts().keys)
        {
            expiry.key = Some(other);
            return;
        }
    }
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
