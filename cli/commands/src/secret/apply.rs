//! `keyhole secret apply`: creates or rotates secrets, idempotently.

use crate::consent::ConsentOptions;
use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_client::secrets::{AppliedSecret, SecretChange, apply_sealed, result_lines, seal};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_terminal::value::{self, ValueOptions};
use keyhole_wire::seal::InputPurpose;

use super::canary::CanaryOptions;
use super::delivery::WaitOptions;
use super::{generate, remedy, values};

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
    generate: generate::GenerateOption,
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
        let labels = labels::to_map(&self.label)?;
        let expires_at = self.expiry.expires_at(console)?;

        if let Some(form) = self.generate.form {
            let name = generate::parse_name(&self.what)?.to_string();
            let request =
                v1::CreateSecretRequest { name, labels, expires_at, ..Default::default() };
            let mut manager = ManagerClient::connect(global).await?;
            let applied = generate::create_if_missing(&mut manager, request, form).await?;
            console.line(&applied.to_string())?;
            values::print_warnings(console, &[applied.secret]);
            return Ok(());
        }

        let items = values::parse_sources(&self.what)?;
        for item in &items {
            remedy::parse_name(&item.name)?;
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
            crate::reactions::announce_for_secrets(
                console,
                applied.iter().map(|planned| &planned.secret),
                self.dry_run,
            );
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
