//! Lets a grant wait for a secret that a rotator is about to create, because a script has just started it.

use std::time::Duration;

use keyhole_domain::SecretName;
use keyhole_state::LookupIntent;
use tokio::time::Instant;
use tonic::Status;

use crate::authz::AuthorizedOperator;
use crate::manager::Manager;

/// Half of the time for which the CLI waits for a response.
const MAX_WAIT: Duration = Duration::from_secs(15);

/// Returns at once, unless the request names such a secret.
pub(super) async fn wait(manager: &Manager, by: &AuthorizedOperator) -> Result<(), Status> {
    let deadline = Instant::now() + MAX_WAIT;
    while let Some((name, index)) = awaited_secret(manager, by) {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() || !manager.wait_applied(by, index + 1, left).await {
            return Err(Status::not_found(format!(
                "secret {name} not found, because its rotator has not created it yet; on the \
                 rotator's machine, run 'keyhole rotator check'"
            )));
        }
    }
    Ok(())
}

/// With the index of the state that lacks it.
fn awaited_secret(manager: &Manager, by: &AuthorizedOperator) -> Option<(SecretName, u64)> {
    manager.read_scoped(by, |scoped| {
        let (name, _) = scoped.state.rotator_logins().find(|(name, _)| {
            scoped.find_secret(name.as_str(), LookupIntent::Grant).is_err()
                && scoped.has_secret_name(name)
                && by.named_secrets().contains(name.as_str())
        })?;
        Some((name, scoped.state.index()))
    })
}
