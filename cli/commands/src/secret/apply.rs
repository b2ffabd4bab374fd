//! `keyhole secret apply`: creates or rotates secrets, idempotently.

use crate::consent::ConsentOptions;
use clap::Args;
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_client::secrets::{AppliedSecret, SecretChange, apply_sealed, result_lines, seal};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_terminal::value::{self, ValueOptions};
use keyhole_wire::seal::InputPurpose;
use tonic::Code;

use super::canary::CanaryOptions;
use super::delivery::WaitOptions;
use super::{remedy, values};

/// Arguments of `keyhole secret apply`.
#[derive(Debug, Args)]
pub struct SecretApplyArgs {
    /// A secret and its file (- for standard input), or NAME=FILE for several
    #[arg(required = true, value_name = "NAME FILE|- or NAME=FILE")]
    what: Vec<String>,
    /// Add or replace a label; other labels stay
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    label: Vec<Label>,
    /// Treat the files as templates, and render the values from them
    #[arg(long, conflicts_with_all = ["expires", "allow_empty", "trial", "generate"])]
    template: bool,
    #[command(flatten)]
    consent: ConsentOptions,
    /// Let no service fall back to an earlier version, as after a leak
    #[arg(long, conflicts_with_all = ["trial", "generate"])]
    no_fallback: bool,
    /// Validate the values or templates, and only show what would change
    #[arg(long, conflicts_with_all = ["trial", "generate", "wait"])]
    dry_run: bool,
    #[command(flatten)]
    value: ValueOptions,
    #[command(flatten)]
    expiry: values::ExpiryOption,
    #[command(flatten)]
    canary: CanaryOptions,
    #[command(flatten)]
    wait: WaitOptions,
}

impl SecretApplyArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        value::protect_process()?;
        let items = values::parse_sources(&self.what, self.value)?;
        for item in &items {
            remedy::parse_name(&item.name)?;
        }
        let labels = labels::to_map(&self.label)?;
        let expires_at = self.expiry.expires_at(console)?;

        if self.value.generate {
            let request = v1::CreateSecretRequest {
                name: self.what[0].clone(),
                labels,
                expires_at,
                ..Default::default()
            };
            let applied =
                generate_if_missing(&mut ManagerClient::connect(global).await?, request).await?;
            return console.line(&applied.to_string());
        }

        let options = if self.template { self.value.for_templates() } else { self.value };
        let verb = if self.template { "apply --template" } else { "apply" };
        let values = values::read(verb, items, options, console)?;

        let mut manager = ManagerClient::connect(global).await?;
        let request = v1::ApplySecretsRequest {
            labels,
            trial: self.canary.request(),
            items: seal(&manager.seal_recipient().await?, InputPurpose::Apply, values)?,
            expires_at,
            dry_run: self.dry_run,
            no_fallback: self.no_fallback,
            template: self.template,
            allow_empty: self.value.allow_empty,
            ..Default::default()
        };
        let applied = send_confirmed(console, self.consent.into(), async |consent| {
            apply_sealed(&mut manager, v1::ApplySecretsRequest { consent, ..request.clone() }).await
        })
        .await?;

        if self.dry_run {
            for planned in &applied {
                console.print(&planned.preview())?;
                planned.secret.warnings.iter().for_each(|text| console.warn(text));
            }
            return Ok(());
        }
        self.report_and_wait(applied, global, manager, console).await
    }

    /// Prints what was applied, then runs the canaries or waits for the delivery.
    async fn report_and_wait(
        &self,
        applied: Vec<AppliedSecret>,
        global: &GlobalOptions,
        mut manager: ManagerClient,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let (canaries, applied): (Vec<_>, Vec<_>) = applied.into_iter().partition(|outcome| {
            self.canary.is_enabled() && outcome.change == SecretChange::Rotated
        });
        for secret in &applied {
            console.line(&secret.to_string())?;
        }
        let is_unchanged = applied.iter().all(|outcome| outcome.change != SecretChange::Rotated);
        let changed: Vec<_> = applied.into_iter().map(|applied| applied.secret).collect();
        console.print(&result_lines(&changed))?;
        values::print_warnings(console, &changed);
        if !canaries.is_empty() {
            let canaries: Vec<_> = canaries.into_iter().map(|outcome| outcome.secret).collect();
            values::print_warnings(console, &canaries);
            return self.canary.run(global, manager, &canaries, &self.wait, console).await;
        }
        self.wait.for_unchanged(is_unchanged).run(&mut manager, console, &changed).await
    }
}

/// Creates the secret with a random value.
/// An existing secret only gets the labels. If two commands race, only one creates the secret.
async fn generate_if_missing(
    manager: &mut ManagerClient,
    mut request: v1::CreateSecretRequest,
) -> Result<AppliedSecret, Failure> {
    let name = request.name.clone();
    let mut label_add = request.labels.clone();
    request.value = Some(manager.seal_recipient().await?.seal(
        InputPurpose::Create,
        &name,
        &value::generate()?,
    )?);
    let (secret, change) = match manager.api.create_secret(request).await {
        Err(status) if status.code() == Code::AlreadyExists => {
            let found = manager.api.inspect_secret(object_request(&name)).await?.into_inner();
            label_add.retain(|key, value| found.labels.get(key) != Some(value));
            if label_add.is_empty() {
                (
                    v1::SecretChanged { name, version: found.current, ..Default::default() },
                    SecretChange::Unchanged,
                )
            } else {
                let request =
                    v1::UpdateSecretRequest { secret: found.id, label_add, ..Default::default() };
                (manager.api.update_secret(request).await?.into_inner(), SecretChange::Labelled)
            }
        }
        created => (created?.into_inner(), SecretChange::Created),
    };
    Ok(AppliedSecret { secret, change, inputs: Vec::new() })
}
