//! `keyhole secret rm`: removes secrets that no service uses any more.

use clap::Args;
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets::{lost_rollback_warning, remove};
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use tonic::Code;

use super::remedy::suggest_secrets;

/// The most services for which an error lists a command.
const MAX_COMMANDS: usize = 10;

/// Arguments of `keyhole secret rm`.
#[derive(Debug, Args)]
pub(crate) struct SecretRmArgs {
    /// Names or ids; the first 12 characters of an id are enough
    #[arg(required = true, value_name = "SECRET")]
    secrets: Vec<String>,
}

impl SecretRmArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let remove = async |console: &mut Console, name: &str| {
            let removed = match remove(&mut manager, name).await {
                Ok(removed) => removed,
                Err(failure) => return Err(add_remedy(failure, &mut manager, name).await),
            };
            if let Some(warning) = lost_rollback_warning(&removed) {
                console.warn(&warning);
            }
            removed.warnings.iter().for_each(|warning| console.warn(warning));
            console.line(&removed.name)
        };
        let (_, outcome) = for_each(console, &self.secrets, remove).await;
        outcome
    }
}

/// Adds the commands that revoke a secret that is still in use.
async fn add_remedy(failure: Failure, manager: &mut ManagerClient, secret: &str) -> Failure {
    if failure.grpc_code() != Some(Code::FailedPrecondition) {
        return suggest_secrets(failure);
    }
    let Ok(found) = manager.api.inspect_secret(object_request(secret)).await else {
        return failure;
    };
    let found = found.into_inner();
    let mut lines = Vec::new();
    for service in found.services.iter().take(MAX_COMMANDS) {
        lines.push(format!("keyhole service update --secret-rm {} {service}", found.name));
    }
    if found.services.len() > MAX_COMMANDS {
        lines.push(format!("to list the other services: keyhole secret access {}", found.name));
    }
    if !lines.is_empty() {
        lines.push("Running tasks lose the file immediately.".to_owned());
    }
    failure.with_details(lines)
}
