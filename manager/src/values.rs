//! Gives handlers the values that operators send and those in the Raft log, as [`OpaqueValue`]s.

use std::fmt::Display;

use keyhole_domain::{SecretId, Timestamp, ValueKey, ValueLenError, Version, check_value_len};
use keyhole_proto::v1;
use keyhole_state::SealedValue;
use keyhole_wire::seal::InputPurpose;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use tonic::Status;

use crate::authz::{AuthorizedCaller, AuthorizedOperator};
use crate::manager::Manager;
use crate::seal::{InputOpener, OpaqueValue, SealingKey, input_info};
use crate::status::{internal, invalid};

type Reply<T> = Result<T, Status>;

/// The key with which new values are sealed for the Raft log.
pub(crate) fn sealing_key(manager: &Manager, by: &AuthorizedCaller) -> Reply<SealingKey> {
    manager.view_cluster(by, |_, cluster| {
        manager.keyring.sealing_key(cluster).map_err(|e| internal("cannot use the keyring", e))
    })
}

pub(crate) fn seal_for_log(
    key: &SealingKey,
    id: ValueKey,
    value: OpaqueValue,
    expires_at: Option<Timestamp>,
) -> Reply<SealedValue> {
    key.seal(id, value, expires_at).map_err(|error| internal("cannot encrypt the value", error))
}

/// Opens a value that an operator has sent, and checks its length. `name` is the name of the
/// secret in the request.
pub(crate) fn open_sent(
    opener: &mut InputOpener<'_>,
    operation: InputPurpose,
    name: &str,
    input: Option<&v1::SealedInput>,
    empty: EmptyValue,
) -> Reply<OpaqueValue> {
    let input = input.ok_or_else(|| invalid(format!("secret {name}: no value was sent")))?;
    let opened = opener.open_value(operation, name, input).map_err(|error| {
        Status::failed_precondition(format!(
            "cannot decrypt the value sent for secret {name} ({error}); if the manager has just \
             restarted, run the command again"
        ))
    })?;
    match (check_value_len(opened.len() as u64), empty) {
        (Ok(()), _) | (Err(ValueLenError::Empty), EmptyValue::Allowed) => Ok(opened),
        (Err(error), _) => Err(invalid(format!("secret {name}: {error}"))),
    }
}

/// Whether a request may contain an empty value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum EmptyValue {
    #[default]
    Refused,
    Allowed,
}

impl EmptyValue {
    pub(crate) fn policy(allow_empty: bool) -> Self {
        if allow_empty { Self::Allowed } else { Self::Refused }
    }
}

/// Opens only what was sealed to this manager, on the caller's connection.
pub(crate) fn input_opener<'a>(manager: &'a Manager, by: &AuthorizedOperator) -> InputOpener<'a> {
    let own = &manager.own;
    manager.input_key.opener(input_info(
        &own.cluster,
        own.manager.as_str(),
        by.subject().exporter(),
    ))
}

/// Runs work that may take seconds, while other threads answer heartbeats and requests.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => block_in_place(work),
        _ => work(),
    }
}

/// A stored value. `None` if the version is gone.
pub(crate) fn stored_value(
    manager: &Manager,
    by: &AuthorizedCaller,
    secret: SecretId,
    version: Version,
) -> Reply<Option<OpaqueValue>> {
    let sealed = manager
        .view(by, |state| Some(state.secrets().get(&secret)?.versions.get(version)?.value.clone()));
    sealed.map(|sealed| open_stored(manager, by, ValueKey { secret, version }, &sealed)).transpose()
}

/// Opens a value that is sealed for the Raft log.
pub(crate) fn open_stored(
    manager: &Manager,
    by: &AuthorizedCaller,
    value_key: ValueKey,
    sealed: &SealedValue,
) -> Reply<OpaqueValue> {
    let internal_error = |error: &dyn Display| internal("cannot decrypt a stored value", error);
    let key = manager.view_cluster(by, |_, cluster| {
        manager.keyring.opening_key(cluster, sealed).map_err(|error| internal_error(&error))
    })?;
    key.open(value_key, sealed).map_err(|error| internal_error(&error))
}

/// Whether a stored version equals `value`. A pruned version equals nothing.
pub(crate) fn is_stored_as(
    manager: &Manager,
    by: &AuthorizedOperator,
    key: ValueKey,
    value: &OpaqueValue,
) -> Reply<bool> {
    Ok(stored_value(manager, by, key.secret, key.version)?.is_some_and(|stored| stored == *value))
}
