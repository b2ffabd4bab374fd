//! Asks or warns before a command takes files from running tasks, splits a key pair, or pins a leaked version.

use keyhole_domain::ValueKey;
use keyhole_state::Command;
use keyhole_state::plan::file_loss::FileLoss;
use keyhole_state::plan::leaks;
use keyhole_state::plan::pinned_pairs::changed_pins;
use keyhole_wire::status::question;
use tonic::Status;

use crate::authz::AuthorizedOperator;
use crate::manager::Manager;
use crate::values::{run_blocking, stored_value};

/// Returns the warning. With the request's field `ask`, it fails with the question instead.
pub(super) fn file_loss<'a>(
    manager: &Manager,
    by: &AuthorizedOperator,
    commands: impl IntoIterator<Item = &'a Command>,
    ask: bool,
) -> Result<Vec<String>, Status> {
    match manager.view(by, |state| FileLoss::preview(state, commands)) {
        None => Ok(Vec::new()),
        Some(loss) if ask => Err(question(loss.to_string())),
        Some(loss) => Ok(vec![loss.to_string()]),
    }
}

/// Returns the doubts as warnings. With `ask`, it fails with one question about all of them.
pub(super) fn ask_or_warn(doubts: Vec<String>, ask: bool) -> Result<Vec<String>, Status> {
    if ask && !doubts.is_empty() { Err(question(doubts.join("; "))) } else { Ok(doubts) }
}

pub(super) fn leaked_pins(
    manager: &Manager,
    by: &AuthorizedOperator,
    command: &Command,
) -> Vec<String> {
    manager.read_scoped(by, |scoped| leaks::pin_warnings(scoped, command))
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
