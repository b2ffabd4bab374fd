//! `keyhole secret status`: one row for each task that has a secret.

use std::collections::BTreeSet;

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets::{self, rollouts};
use keyhole_domain::{TaskProgress, TaskStatus};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell, truncate_id};
use keyhole_terminal::text::natural;
use keyhole_wire::task_status::progress_from_proto;

use super::delivery::WaitOptions;
use super::{advice, readers};

/// Arguments of `keyhole secret status`.
#[derive(Debug, Args)]
pub struct SecretStatusArgs {
    /// Name, id or id prefix
    secret: String,
    /// Do not truncate ids
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    wait: WaitOptions,
    #[command(flatten)]
    list: ListOptions,
}

pub(super) static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "TASK"),
        ("Service", "SERVICE"),
        ("Node", "NODE"),
        ("NodeID", "NODE ID"),
        ("Version", "VERSION"),
        ("Entitled", "ENTITLED"),
        ("State", "STATE"),
        ("LastRead", "LAST READ"),
        ("Pod", "POD"),
        ("Template", "TEMPLATE"),
        ("Uses", "USES"),
        ("Workload", "NAME"),
    ],
    table: &[
        "ID", "Service", "Pod", "Template", "Node", "Version", "Entitled", "State", "LastRead",
        "Uses", "Workload",
    ],
    filters: &["id", "service", "node", "state"],
};

impl SecretStatusArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let listing = Listing::new(&COLUMNS, &self.list)?;
        // An empty list would look like good news.
        Filter::check_values(&self.list.filters, "state", &TaskStatus::STATES)
            .map_err(Failure::usage)?;
        let mut manager = ManagerClient::connect(global).await?;
        let mut delivery = self.fetch(&mut manager).await?;
        let mut outcome = Ok(());
        if self.wait.is_enabled() {
            let changed = [last_change(&delivery)];
            outcome = self.wait.resume(&mut manager, console, &changed).await;
            delivery = self.fetch(&mut manager).await?;
        }

        delivery.tasks.sort_by(|a, b| {
            natural::compare(&a.service, &b.service)
                .then_with(|| natural::compare(&a.hostname, &b.hostname))
                .then_with(|| a.task.cmp(&b.task))
        });
        let full_ids = self.no_trunc || self.list.quiet;
        let now = console.now();
        let rows: Vec<_> = one_per_task(&delivery)
            .iter()
            .filter(|task| self.includes(task))
            .map(|task| row(task, full_ids, now))
            .collect();

        let is_table = self.list.format.is_none() && !self.list.quiet;
        if is_table {
            print_summary(&delivery, console);
        } else if let Some(hidden) = readers::hidden(&delivery) {
            console.warn(&format!("the list omits {hidden}"));
        }
        console.print(&listing.show(&rows)?)?;
        // The error of a wait has the same advice.
        if is_table && outcome.is_ok() {
            let secret = v1::SecretChanged { id: delivery.id.clone(), ..Default::default() };
            let rollouts = rollouts(&mut manager, &[secret]).await?.into_inner().rollouts;
            advice::next_steps(&delivery, &rollouts).iter().for_each(|line| console.note(line));
        }
        outcome
    }

    fn includes(&self, task: &v1::TaskDelivery) -> bool {
        // A row for a node has no id to print.
        if self.list.quiet && task.task.is_empty() {
            return false;
        }
        let properties =
            [("service", task.service.as_str()), ("node", &task.hostname), ("state", state(task))];
        let subject = FilterSubject {
            id: &task.task,
            name: &task.service,
            labels: None,
            properties: &properties,
        };
        Filter::matches(&self.list.filters, &subject)
    }

    async fn fetch(&self, manager: &mut ManagerClient) -> Result<v1::SecretDelivery, Failure> {
        secrets::status(manager, &self.secret).await.map_err(failure_about(&self.secret))
    }
}

fn print_summary(delivery: &v1::SecretDelivery, console: &mut Console) {
    console.note(&readers::summary(delivery));
    delivery.late_opens.values().for_each(|text| console.warn(text));
    for text in readers::idle_holders(delivery) {
        console.note(&format!("{}: {text}", delivery.name));
    }
    if let Some(v1::TrialInfo { version, canaries, .. }) = &delivery.trial {
        for canary in canaries {
            let ended = if canary.is_running { "" } else { ", which has exited" };
            console.note(&format!(
                "{}: canary version {version} is in {}{ended}",
                delivery.name,
                super::canary::describe_task(canary)
            ));
        }
    }
}

fn last_change(delivery: &v1::SecretDelivery) -> v1::SecretChanged {
    v1::SecretChanged {
        id: delivery.id.clone(),
        name: delivery.name.clone(),
        version: delivery.current,
        revision: delivery.revision,
        ..Default::default()
    }
}

/// Returns one entry for each task.
///
/// A task may have a secret in several files. The file that is furthest behind represents the task,
/// and lists the templates of all of them.
pub(crate) fn one_per_task(delivery: &v1::SecretDelivery) -> Vec<v1::TaskDelivery> {
    readers::by_task(delivery)
        .iter()
        .filter_map(|files| merge_files(files, delivery.current))
        .collect()
}

fn merge_files(files: &[&v1::TaskDelivery], current: u64) -> Option<v1::TaskDelivery> {
    let worst = files.iter().max_by_key(|file| {
        let progress = progress(file);
        let problem = (progress > TaskProgress::Delivered).then_some(progress);
        let is_pinned = file.version != current;
        // Among healthy files, one that was read is more informative than one that was not.
        (problem, !file.is_revoked, is_pinned, progress == TaskProgress::Read)
    })?;
    let templates = files.iter().map(|file| file.template.as_str()).filter(|name| !name.is_empty());
    let template = Vec::from_iter(BTreeSet::from_iter(templates)).join(",");
    Some(v1::TaskDelivery { template, ..(*worst).clone() })
}

fn state(task: &v1::TaskDelivery) -> &str {
    task.judgement.as_ref().map_or("unknown", |judged| &judged.state)
}

pub(crate) fn progress(task: &v1::TaskDelivery) -> TaskProgress {
    let judged = task.judgement.as_ref();
    judged.map_or(TaskProgress::Unknown, |judged| progress_from_proto(judged.progress()))
}

fn row(task: &v1::TaskDelivery, full_ids: bool, now: u64) -> Datum {
    let version = match task.version {
        0 => "-".to_owned(),
        version => version.to_string(),
    };
    Datum::Record(vec![
        ("ID", cell(truncate_id(&task.task, full_ids))),
        ("Service", cell(&task.service)),
        ("Node", cell(&task.hostname)),
        ("NodeID", cell(&task.node)),
        ("Version", version.into()),
        ("Entitled", task.entitled.to_string().into()),
        ("State", cell(state(task))),
        ("LastRead", cell(&readers::last_read(task, now))),
        ("Pod", cell(&task.pod)),
        ("Template", cell(&task.template)),
        ("Uses", readers::used_versions(task).into()),
        ("Workload", cell(readers::workload(task).unwrap_or_default())),
    ])
}
