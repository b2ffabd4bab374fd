//! `keyhole secret rollback` and `update`: changes that need no new value.

use crate::consent::ConsentOptions;
use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_proto::v1;
use keyhole_proto::v1::rollback_secrets_request::Item;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;

/// Arguments of `keyhole secret rollback`.
#[derive(Debug, Args)]
pub struct SecretRollbackArgs {
    /// Names or ids; several secrets are rolled back atomically
    #[arg(required = true, value_name = "SECRET[=VERSION]")]
    secrets: Vec<String>,
    #[command(flatten)]
    consent: ConsentOptions,
    /// Version to make current [default: the previous version; with a canary, only abort it]
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    to: Option<u64>,
    #[command(flatten)]
    wait: super::delivery::WaitOptions,
}

/// Arguments of `keyhole secret retry`.
#[derive(Debug, Args)]
pub struct SecretRetryArgs {
    /// Name or id
    secret: String,
    #[command(flatten)]
    wait: super::delivery::WaitOptions,
}

/// Arguments of `keyhole secret update`.
#[derive(Debug, Args)]
pub struct SecretUpdateArgs {
    /// Add or replace a label
    #[arg(long, value_name = "KEY[=VALUE]")]
    label_add: Vec<Label>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Stop syncing from the external store, and keep the current value
    #[arg(long)]
    origin_rm: bool,
    /// Let no service fall back to an earlier version, as after a leak
    #[arg(long)]
    no_fallback: bool,
    /// Name or id; the first 12 characters of the id are enough
    secret: String,
}

impl SecretRetryArgs {
    /// Selecting the current version again begins a new rollout.
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let found = manager.api.inspect_secret(object_request(&self.secret)).await;
        let v1::SecretInfo { id, current, .. } =
            found.map_err(failure_about(&self.secret))?.into_inner();
        let rollback = SecretRollbackArgs {
            secrets: vec![id],
            consent: ConsentOptions::default(),
            to: Some(current),
            wait: self.wait,
        };
        rollback.run(global, console).await
    }
}

impl SecretRollbackArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let items = self.items()?;
        let mut manager = ManagerClient::connect(global).await?;
        let changed = send_confirmed(console, self.consent.into(), async |consent| {
            let [Item { secret, to }] = &items[..] else {
                let request = v1::RollbackSecretsRequest { items: items.clone(), consent };
                return Ok(manager.api.rollback_secrets(request).await?.into_inner().secrets);
            };
            let request = v1::RollbackSecretRequest {
                secret: secret.clone(),
                to: *to,
                consent,
                ..Default::default()
            };
            let changed = manager.api.rollback_secret(request).await;
            Ok(vec![changed.map_err(failure_about(secret))?.into_inner()])
        })
        .await?;
        for secret in &changed {
            console.line(&format!("{}: version {}", secret.name, secret.version))?;
        }
        console.print(&keyhole_client::secrets::result_lines(&changed))?;
        changed.iter().flat_map(|secret| &secret.warnings).for_each(|text| console.warn(text));
        self.wait.run(&mut manager, console, &changed).await
    }

    fn items(&self) -> Result<Vec<Item>, Failure> {
        if self.to.is_some() && !matches!(&self.secrets[..], [only] if !only.contains('=')) {
            return Err(Failure::usage(
                "--to is for one secret; for several, write SECRET=VERSION for each",
            ));
        }
        self.secrets.iter().map(|arg| self.parse_item(arg)).collect()
    }

    fn parse_item(&self, arg: &str) -> Result<Item, Failure> {
        let Some((secret, version)) = arg.split_once('=') else {
            return Ok(Item { secret: arg.to_owned(), to: self.to.unwrap_or(0) });
        };
        // The argument may be a secret value, so the error does not echo it.
        let to = parse_version(version).map_err(|_| {
            Failure::usage("SECRET=VERSION needs a number from 'keyhole secret history'")
        })?;
        Ok(Item { secret: secret.to_owned(), to })
    }
}

/// Also accepts `v1`, as the audit log prints it.
fn parse_version(text: &str) -> Result<u64, &'static str> {
    match text.trim_prefix('v').parse() {
        Ok(version @ 1..) => Ok(version),
        _ => Err("it must be a number from 'keyhole secret history'"),
    }
}

impl SecretUpdateArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        if self.label_add.is_empty()
            && self.label_rm.is_empty()
            && !self.origin_rm
            && !self.no_fallback
        {
            return Err(Failure::usage(
                "nothing to update: give --label-add, --label-rm, --origin-rm or --no-fallback (to \
                 set a new value, use 'keyhole secret rotate')",
            ));
        }
        let label_add = labels::to_map(&self.label_add)?;
        let mut manager = ManagerClient::connect(global).await?;
        let name = self.secret;
        let request = v1::UpdateSecretRequest {
            secret: name.clone(),
            label_add,
            label_rm: self.label_rm,
            origin_rm: self.origin_rm,
            no_fallback: self.no_fallback,
            includes_current: false,
        };
        let changed = manager.api.update_secret(request).await;
        let changed = changed.map_err(failure_about(&name))?.into_inner();
        changed.warnings.iter().for_each(|text| console.warn(text));
        console.line(&changed.name)
    }
}
