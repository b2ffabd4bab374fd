//! `keyhole secret apply`: gives secrets the values that they should have.

use std::borrow::Borrow;
use std::fmt;

use clap::Args;
use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;

use super::delivery::Wait;
use super::values;
use crate::console::Console;
use crate::failure::Failure;
use crate::global::Global;
use crate::operator::ManagerClient;
use crate::operator::labels::{self, Label};
use crate::value::{self, Operation, ValueOptions};

/// Arguments of `keyhole secret apply`.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// A secret and its file (- for standard input), or NAME=FILE for several
    #[arg(required = true, value_name = "NAME FILE|- or NAME=FILE")]
    what: Vec<String>,
    /// Add or replace a label; other labels stay
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    label: Vec<Label>,
    /// Accept a certificate and a key that do not fit
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    value: ValueOptions,
    #[command(flatten)]
    expiry: values::Expiry,
    #[command(flatten)]
    wait: Wait,
}

/// What [`apply`] did to a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// The secret is new.
    Created,
    /// The secret has a new value. Its labels may have changed, too.
    Rotated,
    /// Only the labels of the secret changed.
    Labelled,
    /// The secret keeps another value, because the one from the request's origin has not changed.
    Kept,
    /// The secret had this value and these labels already.
    Nothing,
}

/// A secret that has the wanted value and labels now.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Applied {
    /// The name, the id, the version with the value, and the revision to wait for.
    pub(crate) secret: v1::SecretChanged,
    pub(crate) change: Change,
}

impl From<v1::secrets_applied::Item> for Applied {
    fn from(item: v1::secrets_applied::Item) -> Self {
        let change = match (item.created, item.rotated, item.labelled) {
            (true, ..) => Change::Created,
            (_, true, _) => Change::Rotated,
            _ if item.kept => Change::Kept,
            (.., true) => Change::Labelled,
            _ => Change::Nothing,
        };
        Self { secret: item.secret.unwrap_or_default(), change }
    }
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let v1::SecretChanged { name, version, .. } = &self.secret;
        let change = match self.change {
            Change::Created => "created",
            Change::Rotated => "rotated",
            Change::Labelled => "new labels",
            Change::Kept => "not taken from its unchanged file",
            Change::Nothing => "unchanged",
        };
        write!(f, "{name}: {change}, version {version}")
    }
}

/// Creates each secret that does not exist, and rotates each one that has another value. `items` are
/// names and values, and `request` has everything else. The result has the order of `items`. Each value
/// is sealed before the next one is taken.
pub(crate) async fn apply<V: Borrow<SecretBytes>>(
    manager: &mut ManagerClient,
    items: impl IntoIterator<Item = Result<(String, V), Failure>>,
    request: v1::ApplySecretsRequest,
) -> Result<Vec<Applied>, Failure> {
    let items = values::seal(&manager.receiver().await?, Operation::Apply, items)?;
    let refused = values::refused(&items);
    let applied = manager.api.apply_secrets(v1::ApplySecretsRequest { items, ..request }).await;
    Ok(applied.map_err(refused)?.into_inner().items.into_iter().map(Applied::from).collect())
}

impl Apply {
    pub(super) async fn run(self, global: &Global, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        let items = values::items(&self.what)?;
        for item in &items {
            let name = item.name.parse::<SecretName>();
            name.map_err(|error| Failure::new(error).about(&item.name))?;
        }
        let labels = labels::checked(&self.label)?;
        let expires_at = self.expiry.checked(console)?;
        let values = values::read(items, self.value, console)?;
        let mut manager = ManagerClient::connect(global).await?;
        let request = v1::ApplySecretsRequest {
            labels,
            expires_at,
            force: self.force,
            allow_empty: self.value.allow_empty,
            ..Default::default()
        };
        let applied = apply(&mut manager, values, request).await?;
        for secret in &applied {
            console.line(&secret.to_string())?;
        }
        let changed: Vec<_> = applied.into_iter().map(|applied| applied.secret).collect();
        self.expiry.confirm(console, &changed);
        self.wait.run(&mut manager, console, &changed).await
    }
}
