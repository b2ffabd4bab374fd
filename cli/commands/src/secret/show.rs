//! `keyhole secret ls`, `inspect` and `history`: show everything about secrets except their values.

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::inspect::{InspectFormat, InspectOptions, pretty_lines, pretty_list};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::{natural, size, time};

use super::remedy::suggest_secrets;

pub(super) static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Version", "VERSION"),
        ("Driver", "DRIVER"),
        ("CreatedAt", "CREATED"),
        ("UpdatedAt", "UPDATED"),
        ("Services", "SERVICES"),
        ("Labels", "LABELS"),
        ("Label", "LABEL"),
    ],
    table: &["ID", "Name", "Version", "CreatedAt", "UpdatedAt"],
    filters: FILTERS,
};

pub(super) const FILTERS: &[&str] = &["id", "name", "names", "label", "removed", "unused"];

/// Runs `keyhole secret ls`.
pub(super) async fn list(
    options: &ListOptions,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    Filter::check_values(&options.filters, "unused", &["true", "false"]).map_err(Failure::usage)?;
    let mut manager = ManagerClient::connect(global).await?;
    let mut secrets = manager.api.list_secrets(options.request()).await?.into_inner().secrets;
    secrets.retain(|secret| matches(&options.filters, secret, false));
    secrets.sort_by(|a, b| natural::compare(&a.name, &b.name));
    if options.prints_only_ids() {
        return console
            .print(&String::from_iter(secrets.iter().flat_map(|secret| [&secret.id, "\n"])));
    }
    let now = console.now();
    let rows: Vec<_> = secrets.iter().map(|secret| row(secret, now)).collect();
    console.print(&listing.show(&rows)?)
}

pub(super) fn matches(filters: &[Filter], secret: &v1::SecretInfo, is_removed: bool) -> bool {
    let word = |flag| if flag { "true" } else { "false" };
    let subject = FilterSubject {
        id: &secret.id,
        name: &secret.name,
        labels: Some(&secret.labels),
        properties: &[("removed", word(is_removed)), ("unused", word(secret.is_unused))],
    };
    Filter::matches(filters, &subject)
}

fn row(secret: &v1::SecretInfo, now: u64) -> Datum {
    Datum::Record(vec![
        ("ID", cell(&secret.id)),
        ("Name", cell(&secret.name)),
        ("Version", secret.current.to_string().into()),
        // As with Docker, it is empty for a secret that the cluster stores itself.
        ("Driver", "".into()),
        ("CreatedAt", time::ago(secret.created_at, now).into()),
        ("UpdatedAt", time::ago(secret.updated_at, now).into()),
        ("Services", cell(&secret.services.join(","))),
        ("Labels", cell(&labels::joined(&secret.labels))),
        ("Label", Datum::Lookup(secret.labels.clone().into_iter().collect())),
    ])
}

/// Arguments of `keyhole secret inspect`.
#[derive(Debug, Args)]
pub struct SecretInspectArgs {
    #[command(flatten)]
    options: InspectOptions,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SECRET")]
    secrets: Vec<String>,
}

impl SecretInspectArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let inspection = InspectFormat::new(&self.options)?;
        let mut manager = ManagerClient::connect(global).await?;
        let fetch = async |_: &mut Console, name: &str| {
            Ok(manager
                .api
                .inspect_secret(object_request(name))
                .await
                .map_err(suggest_secrets)?
                .into_inner())
        };
        let (found, outcome) = for_each(console, &self.secrets, fetch).await;
        console.print(&inspection.show(&found, datum, pretty)?)?;
        outcome
    }
}

pub(super) fn datum(secret: &v1::SecretInfo) -> Datum {
    let versions = secret.versions.iter().map(|version| {
        Datum::Record(vec![
            ("Version", version.version.into()),
            ("CreatedAt", Datum::time(version.created_at)),
            ("Size", version.size.into()),
            ("Current", version.current.into()),
            ("Pinned", version.pinned.into()),
            ("Leaked", version.is_leaked.into()),
            (
                "ExpiresAt",
                match version.expires_at {
                    0 => Datum::Unused,
                    at => Datum::time(at),
                },
            ),
            ("Inputs", texts_or_unused(&input_versions(version))),
        ])
    });
    Datum::Record(vec![
        ("ID", (&secret.id).into()),
        ("Version", Datum::Record(vec![("Index", secret.index.into())])),
        ("CreatedAt", Datum::time(secret.created_at)),
        ("UpdatedAt", Datum::time(secret.updated_at)),
        (
            "Spec",
            Datum::Record(vec![
                ("Name", (&secret.name).into()),
                ("Labels", Datum::labels(&secret.labels)),
                // Scripts for Docker ask whether a secret has a driver.
                ("Driver", Datum::Unused),
                (
                    "Templating",
                    // A result is a secret whose value is rendered from a template.
                    if secret.is_result {
                        Datum::Record(vec![("Name", "golang".into())])
                    } else {
                        Datum::Unused
                    },
                ),
            ]),
        ),
        ("CurrentVersion", secret.current.into()),
        ("Versions", Datum::List(versions.collect())),
        ("Services", Datum::texts(&secret.services)),
        ("Templates", texts_or_unused(&secret.templates)),
        ("Origin", if secret.origin.is_empty() { Datum::Unused } else { (&secret.origin).into() }),
    ])
}

fn texts_or_unused(texts: &[String]) -> Datum {
    if texts.is_empty() { Datum::Unused } else { Datum::texts(texts) }
}

fn input_versions(version: &v1::VersionInfo) -> Vec<String> {
    version.inputs.iter().map(|input| format!("{} v{}", input.name, input.version)).collect()
}

fn pretty(secret: &v1::SecretInfo) -> String {
    let mut lines = vec![
        ("ID", secret.id.clone()),
        ("Name", secret.name.clone()),
        ("Version", secret.current.to_string()),
        ("Created at", time::rfc3339(secret.created_at)),
        ("Updated at", time::rfc3339(secret.updated_at)),
    ];
    let current = secret.versions.iter().find(|version| version.current);
    if let Some(at @ 1..) = current.map(|version| version.expires_at) {
        lines.push(("Expires at", time::rfc3339(at)));
    }
    if !secret.origin.is_empty() {
        lines.push(("Origin", secret.origin.clone()));
    }
    pretty_lines(&lines)
        + &pretty_list("Labels", &labels::pairs(&secret.labels))
        + &pretty_list("Services", &secret.services)
        + &pretty_list("Made from", &current.map(input_versions).unwrap_or_default())
        + &pretty_list("Templates", &secret.templates)
}

/// Arguments of `keyhole secret history`.
#[derive(Debug, Args)]
pub struct SecretHistoryArgs {
    #[command(flatten)]
    list: ListOptions,
    /// Name, id or id prefix
    secret: String,
}

pub(super) static HISTORY: Columns = Columns {
    headings: &[
        ("ID", "VERSION"),
        ("Version", "VERSION"),
        ("CreatedAt", "CREATED"),
        ("Size", "SIZE"),
        ("Current", "CURRENT"),
        ("Pinned", "PINNED"),
        ("Author", "BY"),
        ("Leaked", "LEAKED"),
    ],
    table: &["Version", "CreatedAt", "Size", "Current", "Pinned", "Author"],
    filters: &["id", "current", "pinned"],
};

impl SecretHistoryArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let listing = Listing::new(&HISTORY, &self.list)?;
        let mut manager = ManagerClient::connect(global).await?;
        let secret = manager.api.inspect_secret(object_request(&self.secret)).await;
        let secret = secret.map_err(failure_about(&self.secret))?.into_inner();
        let mut versions = secret.versions;
        versions.sort_by_key(|version| std::cmp::Reverse(version.version));
        let now = console.now();
        let mut rows = Vec::new();
        for version in &versions {
            let number = version.version.to_string();
            let properties =
                [("current", yes_no(version.current)), ("pinned", yes_no(version.pinned))];
            let subject = FilterSubject {
                id: &number,
                name: &secret.name,
                labels: None,
                properties: &properties,
            };
            if Filter::matches(&self.list.filters, &subject) {
                rows.push(version_row(version, now));
            }
        }
        console.print(&listing.show(&rows)?)?;
        // A new column would break the scripts that read the table.
        let leaked = versions.iter().rev().filter(|version| version.is_leaked);
        let leaked = Vec::from_iter(leaked.map(|version| version.version.to_string()));
        if !leaked.is_empty() {
            console.note(&format!("Versions that are marked as leaked: {}", leaked.join(", ")));
        }
        Ok(())
    }
}

fn yes_no(flag: bool) -> &'static str {
    if flag { "yes" } else { "no" }
}

fn version_row(version: &v1::VersionInfo, now: u64) -> Datum {
    Datum::Record(vec![
        ("ID", version.version.to_string().into()),
        ("Version", version.version.to_string().into()),
        ("CreatedAt", time::ago(version.created_at, now).into()),
        ("Size", size::human(version.size).into()),
        (
            "Current",
            if version.has_failed_rollout {
                "failed".into()
            } else if version.current || version.trial.is_empty() {
                yes_no(version.current).into()
            } else {
                cell(&version.trial)
            },
        ),
        ("Pinned", yes_no(version.pinned).into()),
        ("Author", cell(&version.author)),
        ("Leaked", yes_no(version.is_leaked).into()),
    ])
}
