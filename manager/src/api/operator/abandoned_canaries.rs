//! Warns the caller if a change of services, or a removal, abandons a canary as a side effect.

use keyhole_domain::ValueKey;
use keyhole_proto::v1;
use keyhole_state::plan::canary::abandoned_warning;
use tonic::Status;

use crate::authz::AuthorizedOperator;
use crate::manager::Manager;

pub(super) trait HasWarnings {
    fn warnings(&mut self) -> Option<&mut Vec<String>>;
}

/// Runs `change`, and warns of the canaries that have ended meanwhile without a verdict.
pub(super) async fn with_warnings<R: HasWarnings>(
    manager: &Manager,
    by: &AuthorizedOperator,
    change: impl Future<Output = Result<R, Status>>,
) -> Result<R, Status> {
    let before: Vec<ValueKey> = manager.view(by, |state| {
        let inputs =
            state.canary_versions().filter(|(secret, _)| state.template(secret.id).is_none());
        inputs
            .map(|(secret, canary)| ValueKey { secret: secret.id, version: canary.version })
            .collect()
    });
    let mut reply = change.await?;
    for canary in before {
        let warning = manager.read_scoped(by, |scoped| abandoned_warning(scoped, canary));
        // The write of a new field has already warned.
        if let Some((warnings, warning)) = reply.warnings().zip(warning)
            && !warnings.contains(&warning)
        {
            warnings.push(warning);
        }
    }
    Ok(reply)
}

impl HasWarnings for v1::ServiceChanged {
    fn warnings(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.warnings)
    }
}

impl HasWarnings for v1::ServicesApplied {
    fn warnings(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.items.first_mut()?.warnings)
    }
}

impl HasWarnings for v1::Removed {
    fn warnings(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.warnings)
    }
}
