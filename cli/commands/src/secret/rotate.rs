//! `keyhole secret rotate`: replaces the value of one secret, or of several secrets in one step.

use crate::consent::ConsentOptions;
use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets;
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_secrets_request::Item as SealedItem;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_terminal::value::{self, ValueOptions};
use keyhole_wire::seal::InputPurpose;

use super::canary::CanaryOptions;
use super::delivery::WaitOptions;
use super::{generate, renew, values};

/// Arguments of `keyhole secret rotate`.
#[derive(Debug, Args)]
pub struct SecretRotateArgs {
    /// A secret and its file (- for standard input), or NAME=FILE for several; only names with
    /// --generate, or for a secret whose rotator creates the new value
    #[arg(required = true, value_name = "NAME FILE|- or NAME=FILE or NAME")]
    what: Vec<String>,
    /// Revoke the old credential immediately, even if it is in use; only for secrets with a rotator
    #[arg(long, conflicts_with = "generate")]
    now: bool,
    #[command(flatten)]
    consent: ConsentOptions,
    /// Let no service fall back to an earlier version, as after a leak
    #[arg(long, conflicts_with = "trial")]
    no_fallback: bool,
    #[command(flatten)]
    value: ValueOptions,
    #[command(flatten)]
    generate: generate::GenerateOption,
    #[command(flatten)]
    expiry: values::ExpiryOption,
    #[command(flatten)]
    canary: CanaryOptions,
    #[command(flatten)]
    wait: WaitOptions,
}

impl SecretRotateArgs {
    /// Whether this is `NAME FILE`, and nothing follows the request.
    pub(super) fn is_one_shot(&self) -> bool {
        matches!(self.what.as_slice(), [name, _] if !name.contains('='))
            && !self.now
            && !self.canary.is_enabled()
            && !self.wait.is_enabled()
    }

    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        value::protect_process()?;
        let has_no_file = matches!(self.what.as_slice(), [name] if !name.contains('='));
        let rotates_at_source = self.now || (has_no_file && self.generate.form.is_none());
        if rotates_at_source {
            if self.canary.is_enabled() {
                return Err(Failure::usage(
                    "--canary needs a file with the new value; a rotator tests its credentials itself",
                ));
            }
            let mut manager = ManagerClient::connect(global).await?;
            if self.no_fallback {
                forbid_fallback(&mut manager, &self.what).await?;
            }
            return renew::run(self.what, self.now, &self.wait, &mut manager, console).await;
        }

        let expires_at = self.expiry.expires_at(console)?;
        let (mut manager, items) = self.connect_and_seal(global, console).await?;
        let trial = self.canary.request();
        let explain_refusal = secrets::refusal_for(&items);
        let request = v1::RotateSecretsRequest {
            items,
            trial,
            expires_at,
            allow_empty: self.value.allow_empty,
            consent: None,
            no_fallback: self.no_fallback,
            is_generated: self.generate.form.is_some(),
        };
        let changed = send_confirmed(console, self.consent.into(), async |consent| {
            let request = v1::RotateSecretsRequest { consent, ..request.clone() };
            Ok(manager.api.rotate_secrets(request).await.map_err(&explain_refusal)?.into_inner())
        })
        .await?;
        if let Some(Some(form)) = self.generate.form {
            generate::remember_form(&mut manager, &changed.secrets, form).await?;
        }

        if self.canary.is_enabled() {
            values::print_warnings(console, &changed.secrets);
            return self.canary.run(global, manager, &changed.secrets, &self.wait, console).await;
        }
        for secret in &changed.secrets {
            console.line(&format!("{}: version {}", secret.name, secret.version))?;
        }
        console.print(&secrets::result_lines(&changed.secrets))?;
        values::print_warnings(console, &changed.secrets);
        self.wait.run(&mut manager, console, &changed.secrets).await
    }

    /// Returns the new values. Mistakes in the arguments are reported without a manager.
    async fn connect_and_seal(
        &self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(ManagerClient, Vec<SealedItem>), Failure> {
        if let Some(form) = self.generate.form {
            let names = generate::parse_names(&self.what)?;
            let mut manager = ManagerClient::connect(global).await?;
            let items = generate::seal_next_values(&mut manager, &names, form).await?;
            return Ok((manager, items));
        }
        let sources = values::parse_sources(&self.what)?;
        let values = values::read("rotate", sources, self.value.for_existing(), console)?;
        let mut manager = ManagerClient::connect(global).await?;
        let items = secrets::seal(&manager.seal_recipient().await?, InputPurpose::Rotate, values)?;
        Ok((manager, items))
    }
}

/// Marks the versions that a rotator is about to replace. Even `--now` revokes only the rotator's own.
async fn forbid_fallback(manager: &mut ManagerClient, secrets: &[String]) -> Result<(), Failure> {
    for secret in secrets {
        let request = v1::UpdateSecretRequest {
            secret: secret.clone(),
            no_fallback: true,
            includes_current: true,
            ..Default::default()
        };
        manager.api.update_secret(request).await?;
    }
    Ok(())
}
