//! Warns the caller if a request abandons a canary as a side effect.

use keyhole_domain::ValueKey;
use keyhole_proto::v1;
use keyhole_state::plan::canary::abandoned_warning;
use tonic::Status;

use super::OperatorAction;
use crate::authz::Authorized;
use crate::manager::Manager;

pub(super) trait HasWarnings {
    fn warnings(&mut self) -> Option<&mut Vec<String>>;
}

/// Runs `change`, and warns of the canaries that have ended meanwhile without a verdict.
pub(super) async fn with_warnings<A: OperatorAction, R: HasWarnings>(
    manager: &Manager,
    by: &Authorized<A>,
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
        if let Some(warnings) = reply.warnings() {
            warnings.extend(warning);
        }
    }
    Ok(reply)
}

impl HasWarnings for v1::SecretChanged {
    fn warnings(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.warnings)
    }
}

impl HasWarnings for v1::SecretsChanged {
    fn warnings(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.secrets.first_mut()?.warnings)
    }
}

impl HasWarnings for v1::SecretsApplied {
    fn warnings(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.items.first_mut()?.secret.as_mut()?.warnings)
    }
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
