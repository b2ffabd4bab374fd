//! Finds the harm that a change of services or nodes would do, and applies the caller's consent.

use keyhole_domain::ValueKey;
use keyhole_proto::v1;
use keyhole_state::Command;
use keyhole_state::plan::doubts::{Consent, Doubt, Objection};
use keyhole_state::plan::file_loss::FileLoss;
use keyhole_state::plan::leaks;
use keyhole_state::plan::pinned_pairs::changed_pins;
use keyhole_wire::status::{question, truncate_message};
use tonic::Status;

use super::leaks::find_mark;
use crate::authz::AuthorizedOperator;
use crate::manager::Manager;
use crate::values::{run_blocking, stored_value};

/// Converts a request's field `consent`.
pub(super) fn consent(given: Option<v1::Consent>) -> Consent {
    let v1::Consent { force, allow_leaked, is_interactive, is_piecewise } =
        given.unwrap_or_default();
    Consent { force, allow_leaked, is_interactive, is_piecewise, is_outdated: given.is_none() }
}

/// Fails unless the caller accepts all doubts. Returns them as warnings.
pub(super) fn judge<'a>(
    consent: Consent,
    doubts: impl IntoIterator<Item = &'a Doubt> + Clone,
) -> Result<Vec<String>, Status> {
    match consent.judge(doubts.clone()) {
        Ok(()) => Ok(doubts.into_iter().map(|doubt| doubt.text().to_owned()).collect()),
        Err(Objection::Question(text)) => Err(question(text)),
        Err(Objection::Refusal(text)) => Err(Status::failed_precondition(truncate_message(text))),
    }
}

pub(super) fn file_loss<'a>(
    manager: &Manager,
    by: &AuthorizedOperator,
    commands: impl IntoIterator<Item = &'a Command>,
) -> Option<String> {
    manager.view(by, |state| FileLoss::preview(state, commands)).map(|loss| loss.to_string())
}

pub(super) fn leaked_pins(
    manager: &Manager,
    by: &AuthorizedOperator,
    command: &Command,
) -> Result<Vec<Doubt>, Status> {
    let mut doubts = Vec::new();
    for (service, pin) in manager.read_scoped(by, |scoped| leaks::new_pins(scoped, command)) {
        let name = manager.view(by, |state| Some(state.secrets().get(&pin.secret)?.name.clone()));
        let value = stored_value(manager, by, pin.secret, pin.version)?;
        let Some((name, value)) = name.zip(value) else { continue };
        if find_mark(manager, by, &name, &value)?.is_some()
            || manager.view(by, |state| state.has_leaked_input(pin))
        {
            let text = manager.read_scoped(by, |scoped| leaks::pin_warning(scoped, &service, pin));
            doubts.extend(text.map(Doubt::Leak));
        }
    }
    Ok(doubts)
}

pub(super) fn split_pairs(
    manager: &Manager,
    by: &AuthorizedOperator,
    command: &Command,
) -> Result<Vec<String>, Status> {
    let keys = |key: ValueKey| {
        let value = stored_value(manager, by, key.secret, key.version)?;
        Ok::<_, Status>(value.map(|value| value.facts().keys).unwrap_or_default())
    };
    let mut warnings = Vec::new();
    for service in manager.read_scoped(by, |scoped| changed_pins(scoped, command)) {
        warnings.extend(run_blocking(|| service.check(keys))?);
    }
    Ok(warnings)
}
