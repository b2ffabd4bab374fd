//! `keyhole secret restore`, and the list of the secrets that it can bring back.

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::Filter;
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::time;

use super::show;

/// Arguments of `keyhole secret restore`.
#[derive(Debug, Args)]
pub struct SecretRestoreArgs {
    /// Restore the secret under this name
    #[arg(long)]
    name: Option<keyhole_domain::SecretName>,
    /// Names or ids; a name means the secret that was removed last
    #[arg(required = true, value_name = "SECRET")]
    secrets: Vec<String>,
}

impl SecretRestoreArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        if self.name.is_some() && self.secrets.len() > 1 {
            return Err(Failure::usage("--name takes only one secret"));
        }
        let name = self.name.map(|name| name.to_string()).unwrap_or_default();
        let mut manager = ManagerClient::connect(global).await?;
        let restore = async |console: &mut Console, secret: &str| {
            let request =
                v1::RestoreSecretRequest { secret: secret.to_owned(), name: name.clone() };
            console.line(&manager.api.restore_secret(request).await?.into_inner().name)
        };
        let (_, outcome) = for_each(console, &self.secrets, restore).await;
        if outcome.is_ok() {
            console.hint("Grants are not restored. To add one: keyhole service update --secret-add NAME SERVICE");
        }
        outcome
    }
}

static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Version", "VERSION"),
        ("RemovedAt", "REMOVED"),
        ("RemovedBy", "BY"),
        ("RestorableUntil", "RESTORABLE UNTIL"),
    ],
    table: &["ID", "Name", "Version", "RemovedAt", "RemovedBy", "RestorableUntil"],
    filters: show::FILTERS,
};

/// Whether these filters of `secret ls` select the removed secrets.
pub(super) fn is_selected(filters: &[Filter]) -> Result<bool, Failure> {
    Filter::check_values(filters, "removed", &["true", "false"]).map_err(Failure::usage)?;
    let given = Vec::from_iter(filters.iter().filter(|filter| filter.key() == "removed").cloned());
    Ok(!show::matches(&given, &v1::SecretInfo::default(), false))
}

/// Runs `keyhole secret ls -f removed=true`.
pub(super) async fn list(
    options: &ListOptions,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    let mut manager = ManagerClient::connect(global).await?;
    let mut items =
        manager.api.list_removed_secrets(v1::ListRequest {}).await?.into_inner().secrets;
    items.sort_by_key(|item| std::cmp::Reverse(item.restorable_until));
    let now = console.now();
    let rows = items.iter().filter_map(|item| {
        let secret =
            item.secret.as_ref().filter(|secret| show::matches(&options.filters, secret, true))?;
        let until = time::utc(item.restorable_until).format("%Y-%m-%d %H:%M UTC");
        Some(Datum::Record(vec![
            ("ID", cell(&secret.id)),
            ("Name", cell(&secret.name)),
            ("Version", secret.current.to_string().into()),
            ("RemovedAt", time::ago(secret.updated_at, now).into()),
            ("RemovedBy", cell(&item.removed_by)),
            ("RestorableUntil", until.to_string().into()),
        ]))
    });
    console.print(&listing.show(&Vec::from_iter(rows))?)
}
