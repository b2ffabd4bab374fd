//! Gives handlers the values that operators send and those in the Raft log, as [`OpaqueValue`]s.

use std::fmt::Display;

use keyhole_domain::{SecretId, Timestamp, ValueKey, ValueLenError, Version, check_value_len};
use keyhole_proto::v1;
use keyhole_state::SealedValue;
use keyhole_wire::seal::{InputPurpose, SealError};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use tonic::Status;

use crate::authz::{AuthorizedCaller, AuthorizedOperator};
use crate::manager::Manager;
use crate::seal::{
    InputOpener, OpaqueValue, OpeningKey, SealedWrittenValue, SealingKey, TemplateText,
    WrittenValue, input_info,
};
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
    let opened = open_input(name, input, |input| opener.open_value(operation, name, input))?;
    check_len(name, opened.len(), empty)?;
    Ok(opened)
}

/// Like [`open_sent`], for the text of a template.
pub(crate) fn open_sent_template(
    opener: &mut InputOpener<'_>,
    name: &str,
    input: Option<&v1::SealedInput>,
) -> Reply<TemplateText> {
    let text = open_input(name, input, |input| opener.open_template(name, input))?;
    check_len(name, text.len(), EmptyValue::Refused)?;
    Ok(text)
}

fn open_input<T>(
    name: &str,
    input: Option<&v1::SealedInput>,
    open: impl FnOnce(&v1::SealedInput) -> Result<T, SealError>,
) -> Reply<T> {
    let input = input.ok_or_else(|| invalid(format!("secret {name}: no value was sent")))?;
    open(input).map_err(|error| {
        Status::failed_precondition(format!(
            "cannot decrypt the value sent for secret {name} ({error}); if the manager has just \
             restarted, run the command again"
        ))
    })
}

fn check_len(name: &str, len: usize, empty: EmptyValue) -> Reply<()> {
    match (check_value_len(len as u64), empty) {
        (Ok(()), _) | (Err(ValueLenError::Empty), EmptyValue::Allowed) => Ok(()),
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
    opening_key(manager, by, sealed)?.open(value_key, sealed).map_err(undecryptable)
}

/// Opens the stored text of the template `secret`.
pub(crate) fn open_template(
    manager: &Manager,
    by: &AuthorizedCaller,
    secret: SecretId,
    sealed: &SealedValue,
) -> Reply<TemplateText> {
    opening_key(manager, by, sealed)?.open_template(secret, sealed).map_err(undecryptable)
}

/// A stored value. `None` if the version is gone, or is a template's result.
pub(crate) fn written_value(
    manager: &Manager,
    by: &AuthorizedCaller,
    key: ValueKey,
) -> Reply<Option<WrittenValue>> {
    let Some(stored) = manager.view(by, |state| SealedWrittenValue::find(state, key)) else {
        return Ok(None);
    };
    opening_key(manager, by, stored.sealed())?
        .open_written(&stored)
        .map(Some)
        .map_err(undecryptable)
}

fn opening_key(
    manager: &Manager,
    by: &AuthorizedCaller,
    sealed: &SealedValue,
) -> Reply<OpeningKey> {
    manager.view_cluster(by, |_, cluster| {
        manager.keyring.opening_key(cluster, sealed).map_err(undecryptable)
    })
}

fn undecryptable(error: impl Display) -> Status {
    internal("cannot decrypt a stored value", error)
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
