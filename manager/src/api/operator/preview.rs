//! Asks or warns before a command takes files from running tasks.

use keyhole_state::Command;
use keyhole_state::plan::file_loss::FileLoss;
use keyhole_wire::status::question;
use tonic::Status;

use crate::authz::AuthorizedOperator;
use crate::manager::Manager;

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
