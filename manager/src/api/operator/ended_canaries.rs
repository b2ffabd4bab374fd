//! Warns the caller of a request that has ended a canary as a side effect.

use keyhole_domain::ValueKey;
use keyhole_proto::v1;
use tonic::Status;

use super::OperatorAction;
use crate::authz::Authorized;
use crate::manager::Manager;

/// A reply with a place for warnings.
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
        let inputs = state.trials().filter(|(secret, _)| state.template(secret.id).is_none());
        inputs
            .map(|(secret, trial)| ValueKey { secret: secret.id, version: trial.version })
            .collect()
    });
    let mut reply = change.await?;
    for ValueKey { secret: id, version } in before {
        let warning = manager.read_scoped(by, |scoped| {
            let secret = scoped.state.secrets().get(&id)?;
            let is_running = secret.trial.as_ref().is_some_and(|trial| trial.version == version);
            let has_failed = scoped.state.level() >= 3 && secret.versions.get(version)?.has_failed;
            if is_running || has_failed || secret.current == version {
                return None;
            }
            Some(match scoped.secret(id) {
                Some(secret) => format!("this ends the trial of {}; its canary version {version} has no verdict, and is not current", secret.name),
                None => "this ends the trial of a secret outside your scope".to_owned(),
            })
        });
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
