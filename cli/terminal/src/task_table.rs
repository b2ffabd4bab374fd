//! The table of tasks for `service ps` and `node ps`, with Docker's columns.

use keyhole_proto::v1;

use crate::failure::Failure;
use crate::render::datum::Datum;
use crate::render::filter::{Filter, FilterSubject};
use crate::render::listing::{Columns, ListOptions, Listing, cell, truncate_id};
use crate::text::{natural, time};

/// Options of `service ps` and `node ps`.
#[derive(Debug, clap::Args)]
pub struct PsOptions {
    #[command(flatten)]
    list: ListOptions,
    /// Print full IDs
    #[arg(long)]
    no_trunc: bool,
}

pub static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Service", "SERVICE"),
        ("Node", "NODE"),
        ("DesiredState", "DESIRED STATE"),
        ("CurrentState", "CURRENT STATE"),
        ("Error", "ERROR"),
        ("Cgroup", "CGROUP"),
        ("Pod", "POD"),
    ],
    table: &["ID", "Name", "Pod", "Node", "DesiredState", "CurrentState", "Error"],
    filters: &["id", "name", "names", "node", "service", "desired-state", "state"],
};

/// A table of tasks. Its options are already checked.
pub struct TaskTable<'a> {
    options: &'a PsOptions,
    listing: Listing,
}

impl<'a> TaskTable<'a> {
    /// Checks the options.
    pub fn new(options: &'a PsOptions) -> Result<Self, Failure> {
        let listing = Listing::new(&COLUMNS, &options.list)?;
        Ok(Self { options, listing })
    }

    /// Formats the tasks, sorted by service. Running tasks come before ended tasks, and newer tasks
    /// before older tasks.
    pub fn show(&self, mut tasks: Vec<v1::TaskInfo>, now_nanos: u64) -> Result<String, Failure> {
        tasks.sort_by(|a, b| {
            natural::compare(&a.service_name, &b.service_name)
                .then_with(|| (a.ended_at != 0).cmp(&(b.ended_at != 0)))
                .then_with(|| b.claimed_at.cmp(&a.claimed_at))
                .then_with(|| a.id.cmp(&b.id))
        });
        tasks.dedup_by(|a, b| a.id == b.id);
        let no_trunc = self.options.no_trunc || self.options.list.quiet;
        let rows: Vec<_> = tasks
            .iter()
            .filter(|task| self.matches_filters(task))
            .map(|task| row(task, no_trunc, now_nanos))
            .collect();
        self.listing.show(&rows)
    }

    fn matches_filters(&self, task: &v1::TaskInfo) -> bool {
        let others = [
            ("node", task.node_hostname.as_str()),
            ("node", task.node_id.as_str()),
            ("service", task.service_name.as_str()),
            ("service", task.service_id.as_str()),
            ("desired-state", desired_state(task)),
            ("state", task.state.as_str()),
        ];
        let subject = FilterSubject {
            id: &task.id,
            name: &format!("{}.{}", task.service_name, task.id),
            labels: None,
            properties: &others,
        };
        Filter::matches(&self.options.list.filters, &subject)
    }
}

/// The desired state that Docker would show. Keyhole never stops a task, so this is always the
/// actual state.
fn desired_state(task: &v1::TaskInfo) -> &'static str {
    if task.ended_at == 0 { "Running" } else { "Shutdown" }
}

fn row(task: &v1::TaskInfo, no_trunc: bool, now_nanos: u64) -> Datum {
    let since = match task.ended_at {
        0 => task.claimed_at,
        ended => ended,
    };
    let node = match task.node_hostname.as_str() {
        "" => truncate_id(&task.node_id, no_trunc),
        name => name,
    };
    let id = truncate_id(&task.id, no_trunc);
    Datum::Record(vec![
        ("ID", cell(id)),
        ("Name", cell(&format!("{}.{id}", task.service_name))),
        ("Service", cell(&task.service_name)),
        ("Node", cell(node)),
        ("DesiredState", desired_state(task).into()),
        (
            "CurrentState",
            cell(&format!("{} {}", task.state, lowercase_first(&time::ago(since, now_nanos)))),
        ),
        ("Error", cell(&task.reason)),
        ("Cgroup", cell(&task.cgroup)),
        ("Pod", cell(&task.pod)),
    ])
}

/// For sentences such as "Running less than a second ago".
fn lowercase_first(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars.next();
    first.into_iter().flat_map(char::to_lowercase).chain(chars).collect()
}
