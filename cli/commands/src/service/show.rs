//! `keyhole service ls` and `inspect`: show services.

use clap::Args;
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels;
use keyhole_client::options::update::format_monitor;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::inspect::{InspectFormat, InspectOptions, pretty_lines, pretty_list};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell, truncate_id};
use keyhole_terminal::render::pluralize;
use keyhole_terminal::text::{natural, time};
use keyhole_wire::records::grant_window;

use crate::secret::remedy::suggest_services;

pub(super) static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Tasks", "TASKS"),
        ("Secrets", "SECRETS"),
        ("Constraints", "CONSTRAINTS"),
        ("Pods", "PODS"),
        ("CreatedAt", "CREATED"),
        ("UpdatedAt", "UPDATED"),
        ("Labels", "LABELS"),
        ("Label", "LABEL"),
    ],
    table: &["ID", "Name", "Tasks", "Secrets", "Constraints", "Pods"],
    filters: &["id", "name", "names", "label"],
};

/// Runs `keyhole service ls`.
pub(super) async fn list(
    options: &ListOptions,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    let mut manager = ManagerClient::connect(global).await?;
    let mut services = manager.api.list_services(options.request()).await?.into_inner().services;
    services.retain(|service| {
        let subject = FilterSubject {
            id: &service.id,
            name: &service.name,
            labels: service.spec.as_ref().map(|spec| &spec.labels),
            properties: &[],
        };
        Filter::matches(&options.filters, &subject)
    });
    services.sort_by(|a, b| natural::compare(&a.name, &b.name));
    // Shorten ids in the table, as Docker does. Output for programs has full ids.
    let full_ids = options.format().is_some();
    let now = console.now();
    let rows: Vec<_> = services.iter().map(|service| row(service, full_ids, now)).collect();
    console.print(&listing.show(&rows)?)
}

fn row(service: &v1::ServiceInfo, full_ids: bool, now: u64) -> Datum {
    let spec = service.spec.clone().unwrap_or_default();
    Datum::Record(vec![
        ("ID", cell(truncate_id(&service.id, full_ids))),
        ("Name", cell(&service.name)),
        ("Tasks", service.running.to_string().into()),
        ("Secrets", (spec.grants.len() + spec.omitted_grants as usize).to_string().into()),
        ("Constraints", cell(&constraint_lines(&spec).join(","))),
        ("Pods", cell(&spec.pods.join(","))),
        ("CreatedAt", time::ago(service.created_at, now).into()),
        ("UpdatedAt", time::ago(service.updated_at, now).into()),
        ("Labels", cell(&labels::joined(&spec.labels))),
        ("Label", Datum::Lookup(spec.labels.into_iter().collect())),
    ])
}

/// Arguments of `keyhole service inspect`.
#[derive(Debug, Args)]
pub struct ServiceInspectArgs {
    #[command(flatten)]
    options: InspectOptions,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

impl ServiceInspectArgs {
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
                .inspect_service(object_request(name))
                .await
                .map_err(suggest_services)?
                .into_inner())
        };
        let (found, outcome) = for_each(console, &self.services, fetch).await;
        console.print(&inspection.show(&found, datum, pretty)?)?;
        outcome
    }
}

pub(super) fn datum(service: &v1::ServiceInfo) -> Datum {
    let spec = |spec: &Option<v1::SpecInfo>| match spec {
        Some(spec) => spec_datum(&service.name, spec),
        None => Datum::Null,
    };
    Datum::Record(vec![
        ("ID", (&service.id).into()),
        ("Version", Datum::Record(vec![("Index", service.index.into())])),
        ("CreatedAt", Datum::time(service.created_at)),
        ("UpdatedAt", Datum::time(service.updated_at)),
        ("Spec", spec(&service.spec)),
        ("PreviousSpec", spec(&service.previous)),
        ("RunningTasks", service.running.into()),
        ("Retained", Datum::List(service.retained.iter().map(retained_datum).collect())),
    ])
}

fn retained_datum(retained: &v1::RetainedInfo) -> Datum {
    let secrets = Datum::List(retained.grants.iter().map(grant_datum).collect());
    Datum::Record(vec![("Tasks", Datum::texts(&retained.tasks)), ("Secrets", secrets)])
}

fn constraint_lines(spec: &v1::SpecInfo) -> Vec<String> {
    let mut lines = spec.constraints.clone();
    if spec.any_node {
        lines.insert(0, "any node".to_owned());
    }
    lines
}

fn spec_datum(name: &str, spec: &v1::SpecInfo) -> Datum {
    Datum::Record(vec![
        ("Name", name.into()),
        ("Labels", Datum::labels(&spec.labels)),
        ("Secrets", Datum::List(spec.grants.iter().map(grant_datum).collect())),
        ("Constraints", Datum::texts(&spec.constraints)),
        ("Pods", Datum::texts(&spec.pods)),
        ("AnyNode", spec.any_node.into()),
        ("UpdateConfig", spec.update.map_or(Datum::Null, update_datum)),
    ])
}

/// As in Docker, the monitor period is in nanoseconds.
fn update_datum(update: v1::UpdateConfig) -> Datum {
    let monitor = update.monitor_millis.map(|millis| millis.saturating_mul(1_000_000));
    Datum::Record(vec![
        ("Parallelism", update.parallelism.map_or(Datum::Null, Into::into)),
        ("Monitor", monitor.map_or(Datum::Null, Into::into)),
        ("FailureAction", failure_action(update).map_or(Datum::Null, Into::into)),
    ])
}

fn failure_action(update: v1::UpdateConfig) -> Option<&'static str> {
    Some(keyhole_wire::records::update_config(Some(update)).failure_action?.as_str())
}

fn update_lines(update: v1::UpdateConfig) -> Vec<String> {
    let parallelism = update.parallelism.map(|count| format!("parallelism {count}"));
    let monitor = update.monitor_millis.map(|millis| format!("monitor {}", format_monitor(millis)));
    let action = failure_action(update).map(|action| format!("failure action {action}"));
    parallelism.into_iter().chain(monitor).chain(action).collect()
}

fn grant_datum(grant: &v1::GrantInfo) -> Datum {
    let file = Datum::Record(vec![
        ("Name", (&grant.target).into()),
        // As in Docker, uid and gid are strings and the mode is a number.
        ("UID", grant.uid.to_string().into()),
        ("GID", grant.gid.to_string().into()),
        ("Mode", grant.mode.into()),
    ]);
    let pinned = match grant.pinned {
        0 => Datum::Null,
        version => version.into(),
    };
    Datum::Record(vec![
        ("File", file),
        ("SecretID", (&grant.secret_id).into()),
        ("SecretName", (&grant.secret_name).into()),
        ("PinnedVersion", pinned),
        ("GrantID", grant.id.into()),
        ("Reads", if grant.reads.is_empty() { "once" } else { &grant.reads }.into()),
        ("WindowSeconds", u64::from(grant.window).into()),
    ])
}

fn pretty(service: &v1::ServiceInfo) -> String {
    let spec = service.spec.clone().unwrap_or_default();
    let grants: Vec<_> = spec.grants.iter().map(grant_line).collect();
    let retained = service.retained.iter().map(|retained| {
        let grants: Vec<_> = retained.grants.iter().map(grant_line).collect();
        pretty_list(
            &format!("Secrets retained by {}", pluralize(retained.tasks.len(), "task")),
            &grants,
        )
    });
    let lines = [
        ("ID", service.id.clone()),
        ("Name", service.name.clone()),
        ("Tasks", service.running.to_string()),
        ("Created at", time::rfc3339(service.created_at)),
        ("Updated at", time::rfc3339(service.updated_at)),
    ];
    pretty_lines(&lines)
        + &pretty_list("Labels", &labels::pairs(&spec.labels))
        + &pretty_list("Constraints", &constraint_lines(&spec))
        + &pretty_list("Pods", &spec.pods)
        + &pretty_list("Updates", &update_lines(spec.update.unwrap_or_default()))
        + &pretty_list("Secrets", &grants)
        + &retained.collect::<String>()
}

fn grant_line(grant: &v1::GrantInfo) -> String {
    let v1::GrantInfo { secret_name, target, uid, gid, mode, pinned, .. } = grant;
    let pinned = match pinned {
        0 => String::new(),
        version => format!(", version {version}"),
    };
    let reads =
        if grant.reads.is_empty() { String::new() } else { format!(", reads {}", grant.reads) };
    let window = grant_window(grant).map(|window| format!(", window {window}")).unwrap_or_default();
    format!(
        "{secret_name} as {target} (uid {uid}, gid {gid}, mode {mode:04o}{pinned}{reads}{window})"
    )
}
