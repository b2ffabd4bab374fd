//! `keyhole node ls`, `inspect`, `update`, `ps` and `rm`: commands about the cluster's nodes.

use clap::{Args, ValueEnum};
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_domain::time_argument;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::inspect::{InspectFormat, InspectOptions, pretty_lines, pretty_list};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::task_table::{PsOptions, TaskTable};
use keyhole_terminal::text::{natural, time};

const EXPIRED: &str = "Expired";

pub(super) static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        ("Availability", "AVAILABILITY"),
        ("ManagerStatus", "MANAGER STATUS"),
        ("EngineVersion", "ENGINE VERSION"),
        ("Revision", "REVISION"),
        ("Tasks", "TASKS"),
        ("Address", "ADDRESS"),
        ("JoinedAt", "JOINED"),
        ("Labels", "LABELS"),
        ("Label", "LABEL"),
        ("Offline", "OFFLINE"),
    ],
    table: &[
        "ID",
        "Hostname",
        "Status",
        "Availability",
        "ManagerStatus",
        "EngineVersion",
        "Revision",
        "Offline",
    ],
    filters: &["id", "name", "names", "label", "node.label", "status", "availability"],
};

/// Runs `keyhole node ls`.
pub(crate) async fn list(
    options: &ListOptions,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    let mut manager = ManagerClient::connect(global).await?;
    let with_expired = options.filters.iter().any(selects_expired);
    let list = manager.api.list_nodes(v1::ListNodesRequest { with_expired }).await?.into_inner();
    let mut nodes = list.nodes;
    nodes.retain(|node| {
        let subject = FilterSubject {
            id: &node.id,
            name: &node.hostname,
            labels: Some(&node.labels),
            properties: &[("status", status(node)), ("availability", availability(node))],
        };
        Filter::matches(&options.filters, &subject)
    });
    nodes.sort_by(|a, b| natural::compare(&a.hostname, &b.hostname).then_with(|| a.id.cmp(&b.id)));
    let now = console.now();
    let rows: Vec<_> = nodes.iter().map(|node| row(node, now)).collect();
    console.print(&listing.show(&rows)?)
}

fn status(node: &v1::NodeInfo) -> &'static str {
    match node.lapses_at {
        Some(_) => EXPIRED,
        None if node.connected => "Ready",
        None => "Down",
    }
}

fn selects_expired(filter: &Filter) -> bool {
    let subject =
        FilterSubject { id: "", name: "", labels: None, properties: &[("status", EXPIRED)] };
    filter.key() == "status" && Filter::matches(std::slice::from_ref(filter), &subject)
}

fn availability(node: &v1::NodeInfo) -> &'static str {
    match node.availability() {
        v1::Availability::Pause => "Pause",
        v1::Availability::Drain => "Drain",
        v1::Availability::Active => "Active",
        v1::Availability::Unspecified => "Unknown",
    }
}

fn revision(node: &v1::NodeInfo) -> String {
    match node.revision {
        Some(revision) if revision.index > 0 => {
            format!("{}.{}", revision.incarnation, revision.index)
        }
        _ => "-".to_owned(),
    }
}

fn offline_time(node: &v1::NodeInfo, now: u64) -> String {
    match (node.away_since, node.away_before) {
        _ if node.connected => "-".to_owned(),
        (0, 0) => "unknown".to_owned(),
        // A manager has restarted since.
        (0, before) => format!("{} or more", time::elapsed(before, now)),
        (since, _) => time::elapsed(since, now),
    }
}

fn row(node: &v1::NodeInfo, now: u64) -> Datum {
    Datum::Record(vec![
        ("ID", cell(&node.id)),
        ("Hostname", cell(&node.hostname)),
        ("Status", status(node).into()),
        ("Availability", availability(node).into()),
        // Always empty, as in Docker for a node that is not a manager. In Keyhole, no node is a
        // manager.
        ("ManagerStatus", "".into()),
        ("EngineVersion", (&node.version).into()),
        ("Revision", revision(node).into()),
        ("Tasks", node.tasks.to_string().into()),
        ("Address", cell(&node.address)),
        ("JoinedAt", time::ago(node.joined_at, now).into()),
        ("Labels", cell(&labels::joined(&node.labels))),
        ("Label", Datum::Lookup(node.labels.clone().into_iter().collect())),
        ("Offline", offline_time(node, now).into()),
    ])
}

/// Arguments of `keyhole node inspect`.
#[derive(Debug, Args)]
pub struct NodeInspectArgs {
    #[command(flatten)]
    options: InspectOptions,
    /// Host names, ids or id prefixes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

impl NodeInspectArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let inspection = InspectFormat::new(&self.options)?;
        let mut manager = ManagerClient::connect(global).await?;
        let fetch = async |_: &mut Console, name: &str| {
            Ok(manager.api.inspect_node(object_request(name)).await?.into_inner())
        };
        let (found, outcome) = for_each(console, &self.nodes, fetch).await;
        console.print(&inspection.show(&found, datum, pretty)?)?;
        outcome
    }
}

pub(super) fn datum(node: &v1::NodeInfo) -> Datum {
    let state = status(node).to_lowercase();
    Datum::Record(vec![
        ("ID", (&node.id).into()),
        ("Version", Datum::Record(vec![("Index", node.index.into())])),
        ("CreatedAt", Datum::time(node.joined_at)),
        (
            "Spec",
            Datum::Record(vec![
                ("Labels", Datum::labels(&node.labels)),
                ("Availability", availability(node).to_lowercase().into()),
            ]),
        ),
        (
            "Description",
            Datum::Record(vec![
                ("Hostname", (&node.hostname).into()),
                ("Engine", Datum::Record(vec![("EngineVersion", (&node.version).into())])),
            ]),
        ),
        ("Status", Datum::Record(vec![("State", state.into()), ("Addr", (&node.address).into())])),
        ("Revision", revision(node).into()),
        ("Tasks", node.tasks.into()),
        (
            "OfflineSince",
            if node.away_since == 0 { Datum::Null } else { Datum::time(node.away_since) },
        ),
        ("RemoveAfterSeconds", node.remove_after_seconds.unwrap_or(0).into()),
        ("Restricted", node.is_restricted.into()),
        ("NameWithheld", node.is_name_withheld.into()),
        ("CanReturnUntil", node.lapses_at.map_or(Datum::Null, Datum::time)),
    ])
}

fn pretty(node: &v1::NodeInfo) -> String {
    let mut lines = vec![
        ("ID", node.id.clone()),
        ("Hostname", node.hostname.clone()),
        ("Joined at", time::rfc3339(node.joined_at)),
        ("Status", status(node).to_owned()),
        ("Availability", availability(node).to_owned()),
        ("Address", node.address.clone()),
        ("Version", node.version.clone()),
        ("Revision", revision(node)),
        ("Tasks", node.tasks.to_string()),
    ];
    if node.away_since != 0 {
        lines.push(("Offline since", time::rfc3339(node.away_since)));
    }
    if let Some(time) = node.lapses_at {
        lines.push(("Can return until", time::rfc3339(time)));
    }
    if let Some(seconds) = node.remove_after_seconds {
        lines.push(("Remove after", time_argument(seconds)));
    }
    if node.is_restricted {
        lines.push((
            "Restricted",
            "to services that require one of its labels, or its id".to_owned(),
        ));
    }
    if node.is_name_withheld {
        lines.push(("Name withheld", "it meets no host name constraint".to_owned()));
    }
    pretty_lines(&lines) + &pretty_list("Labels", &labels::pairs(&node.labels))
}

/// Whether a node may take tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Availability {
    // Takes new tasks
    Active,
    // Keeps its tasks, but takes no new ones
    Pause,
    // Takes no new tasks, and its tasks lose their secrets
    Drain,
}

impl Availability {
    fn to_proto(self) -> v1::Availability {
        match self {
            Self::Active => v1::Availability::Active,
            Self::Pause => v1::Availability::Pause,
            Self::Drain => v1::Availability::Drain,
        }
    }
}

/// Arguments of `keyhole node update`.
#[derive(Debug, Args)]
pub struct NodeUpdateArgs {
    /// Add or replace a label; constraints can use it
    #[arg(long, value_name = "KEY[=VALUE]")]
    label_add: Vec<Label>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Accept new tasks (active), refuse new tasks (pause), or also revoke running tasks' secrets (drain)
    #[arg(long, value_enum)]
    availability: Option<Availability>,
    /// Do not ask for confirmation if running tasks would lose their secrets
    #[arg(short, long)]
    force: bool,
    /// Host name or id; the first 12 characters of the id are enough
    node: String,
}

impl NodeUpdateArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        if self.label_add.is_empty() && self.label_rm.is_empty() && self.availability.is_none() {
            return Err(Failure::usage(
                "nothing to update: give --label-add, --label-rm or --availability",
            ));
        }
        let availability = self.availability.map(Availability::to_proto).unwrap_or_default();
        let request = v1::UpdateNodeRequest {
            node: self.node.clone(),
            label_add: labels::to_map(&self.label_add)?,
            label_rm: self.label_rm,
            availability: availability.into(),
            ..Default::default()
        };
        let mut manager = ManagerClient::connect(global).await?;
        let send = async |consent| {
            let request = v1::UpdateNodeRequest { consent, ..request.clone() };
            manager.api.update_node(request).await.map_err(failure_about(&self.node))
        };
        let consent = v1::Consent { force: self.force, ..Default::default() };
        let changed = send_confirmed(console, consent, send).await?.into_inner();
        changed.warnings.iter().for_each(|warning| console.warn(warning));
        console.line(&changed.hostname)
    }
}

/// Arguments of `keyhole node rm`.
#[derive(Debug, Args)]
pub struct NodeRmArgs {
    /// Remove connected nodes too; their tasks lose their secrets immediately
    #[arg(short, long)]
    force: bool,
    /// Host names or ids; the first 12 characters of an id are enough
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

impl NodeRmArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let force = self.force;
        let remove = async |console: &mut Console, name: &str| {
            let send = async |consent| {
                let request = v1::RemoveNodeRequest {
                    successor: None,
                    node: name.to_owned(),
                    force,
                    consent,
                };
                Ok(manager.api.remove_node(request).await?)
            };
            // `--force` does not say which node is meant.
            let removed = send_confirmed(console, v1::Consent::default(), send).await?.into_inner();
            removed.warnings.iter().for_each(|warning| console.warn(warning));
            console.note(&format!(
                "If the node was compromised, list the secrets to rotate with --no-fallback: \
                 keyhole audit exposed --node {}",
                removed.id
            ));
            if force && !removed.is_in_kubernetes {
                console.warn(
                    "this machine can rejoin with the join token, unless you have replaced it: \
                     keyhole cluster join-token --rotate node",
                );
            }
            console.line(&removed.name)
        };
        let (_, outcome) = for_each(console, &self.nodes, remove).await;
        outcome
    }
}

/// Arguments of `keyhole node ps`.
#[derive(Debug, Args)]
pub struct NodePsArgs {
    #[command(flatten)]
    options: PsOptions,
    /// Host names, ids or id prefixes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

impl NodePsArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let table = TaskTable::new(&self.options)?;
        let mut manager = ManagerClient::connect(global).await?;
        let fetch = async |_: &mut Console, name: &str| {
            Ok(manager.api.node_tasks(object_request(name)).await?.into_inner().tasks)
        };
        let (found, outcome) = for_each(console, &self.nodes, fetch).await;
        if outcome.is_ok() || !found.is_empty() {
            console.print(&table.show(found.concat(), console.now())?)?;
        }
        outcome
    }
}
