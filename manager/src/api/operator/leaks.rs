//! Compares a value with those that `--no-fallback` has marked.
//!
//! Invariant: a match confirms a guess, so it is in the audit log before the caller learns of it.

use keyhole_audit::SecretVersionRef;
use keyhole_domain::{SecretId, SecretName, ValueKey};
use tonic::Status;

use crate::authz::{AuthorizedCaller, AuthorizedOperator};
use crate::manager::Manager;
use crate::seal::OpaqueValue;
use crate::values::{open_stored, stored_value};

/// The marked version that `value` would bring back to the secret `name`. Its current value does not count.
pub(super) fn find_mark(
    manager: &Manager,
    by: &AuthorizedOperator,
    name: &SecretName,
    value: &OpaqueValue,
) -> Result<Option<ValueKey>, Status> {
    let Some(mark) = matching_mark(manager, by, name, value)? else { return Ok(None) };
    let matched = SecretVersionRef::plain(mark.secret, name, mark.version);
    manager.audit.record_same_values(by.actor(), by.action(), &[matched]);

    let current = manager.view(by, |state| {
        state.secrets().get(&state.secret_id(name)?).map(|secret| (secret.id, secret.current))
    });
    let Some((id, version)) = current else { return Ok(Some(mark)) };
    let is_current = stored_value(manager, by, id, version)?.is_some_and(|stored| stored == *value);
    Ok((!is_current).then_some(mark))
}

/// The name of a secret whose current version repeats a marked one.
pub(super) fn returned(
    manager: &Manager,
    by: &AuthorizedCaller,
    id: SecretId,
) -> Option<SecretName> {
    let (name, version) = manager.view(by, |state| {
        let secret =
            state.secrets().get(&id).filter(|secret| !state.marks(&secret.name).is_empty())?;
        Some((secret.name.clone(), secret.current))
    })?;
    let value = stored_value(manager, by, id, version).ok()??;
    let mark = matching_mark(manager, by, &name, &value).ok()??;
    (mark != ValueKey { secret: id, version }).then_some(name)
}

fn matching_mark(
    manager: &Manager,
    by: &AuthorizedCaller,
    name: &SecretName,
    value: &OpaqueValue,
) -> Result<Option<ValueKey>, Status> {
    for (key, sealed) in manager.view(by, |state| state.marks(name)) {
        if open_stored(manager, by, key, &sealed)?.resembles(value) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}
