//! `keyhole secret apply`: gives secrets the values that they should have.

use clap::Args;
use keyhole_domain::SecretName;
use keyhole_proto::v1;

use super::canary::CanaryOptions;
use super::delivery::WaitOptions;
use super::values;
use crate::client::manager::ManagerClient;
use crate::client::secrets::{SecretChange, apply, result_lines};
use crate::options::global::GlobalOptions;
use crate::options::labels::{self, Label};
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::value::{self, ValueOptions};

/// Arguments of `keyhole secret apply`.
#[derive(Debug, Args)]
pub(crate) struct SecretApplyArgs {
    /// A secret and its file (- for standard input), or NAME=FILE for several
    #[arg(required = true, value_name = "NAME FILE|- or NAME=FILE")]
    what: Vec<String>,
    /// Add or replace a label; other labels stay
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    label: Vec<Label>,
    /// The files are templates, from which Keyhole makes the values
    #[arg(long, conflicts_with_all = ["expires", "allow_empty", "trial"])]
    template: bool,
    /// Accept a certificate and a key that do not fit
    #[arg(long)]
    force: bool,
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
        let items = values::items(&self.what)?;
        for item in &items {
            let name = item.name.parse::<SecretName>();
            name.map_err(|error| Failure::new(error).about(&item.name))?;
        }
        let labels = labels::checked(&self.label)?;
        let expires_at = self.expiry.checked(console)?;
        let options = if self.template { self.value.for_templates() } else { self.value };
        self.canary.warn_of_only_replicas(global, &self.what, console).await?;
        let values = values::read(items, options, console)?;
        let mut manager = ManagerClient::connect(global).await?;
        let request = v1::ApplySecretsRequest {
            labels,
            trial: self.canary.request(&mut manager).await?,
            expires_at,
            force: self.force,
            template: self.template,
            allow_empty: self.value.allow_empty,
            ..Default::default()
        };
        let applied = apply(&mut manager, values, request).await?;
        let (tried, applied): (Vec<_>, Vec<_>) = applied
            .into_iter()
            .partition(|it| self.canary.is_on() && it.change == SecretChange::Rotated);
        for secret in &applied {
            console.line(&secret.to_string())?;
        }
        let changed: Vec<_> = applied.into_iter().map(|applied| applied.secret).collect();
        console.print(&result_lines(&changed))?;
        self.expiry.confirm(console, &changed);
        if !tried.is_empty() {
            let tried: Vec<_> = tried.into_iter().map(|it| it.secret).collect();
            self.expiry.confirm(console, &tried);
            return self.canary.run(global, manager, &tried, &self.wait, console).await;
        }
        self.wait.run(&mut manager, console, &changed).await
    }
}
