//! `keyhole secret rm`: removes secrets that no service uses any more.

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets::{lost_rollback_warning, remove};
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;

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
            let removed = remove(&mut manager, name).await?;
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
