//! Records which version was last imported from the file of a compose project or a stack.

use keyhole_domain::{SecretId, Version};
use keyhole_state::Command;
use keyhole_state::plan::apply::labels_with_import;
use tonic::Status;

use super::to_status;
use crate::authz::{Authorized, act};
use crate::manager::Manager;

type By = Authorized<act::ApplySecrets>;

pub(super) async fn record_import(
    manager: &Manager,
    by: &By,
    origin: &str,
    id: SecretId,
    version: Version,
) -> Result<(), Status> {
    manager
        .propose_from_state(by, || {
            manager.view(by, |state| {
                let Some(secret) = state.secrets().get(&id) else {
                    return Err(Status::not_found(format!("secret {id} not found")));
                };
                let labels =
                    labels_with_import(&secret.labels, origin, version).map_err(to_status)?;
                Ok(((), Command::SetSecretLabels { id, expected: secret.index, labels }))
            })
        })
        .await?;
    Ok(())
}
