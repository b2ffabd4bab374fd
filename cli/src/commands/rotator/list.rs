//! `keyhole rotator ls`.

use keyhole_proto::v1;
use keyhole_rotator::config;
use keyhole_rotator::work::Managers;

use super::RotatorFiles;
use super::cluster::RotatorClient;
use crate::options::global::GlobalOptions;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::render::datum::Datum;
use crate::terminal::render::filter::{Filter, FilterSubject};
use crate::terminal::render::listing::{Columns, ListOptions, Listing, cell};
use crate::terminal::text::time;

pub(super) static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Version", "VERSION"),
        ("Credential", "CREDENTIAL"),
        ("Next", "NEXT"),
        ("Old", "OLD"),
        ("Problem", "PROBLEM"),
        ("Store", "STORE"),
        ("LastSuccess", "LAST SUCCESS"),
    ],
    table: &["Name", "Version", "Credential", "Next", "Old", "Problem"],
    filters: &["id", "name", "names"],
};

/// For a file that follows stores.
static WITH_STORES: Columns = Columns {
    table: &["Name", "Version", "Credential", "Next", "Old", "LastSuccess", "Problem"],
    ..COLUMNS
};

/// For a file that only follows stores.
static ONLY_STORES: Columns =
    Columns { table: &["Name", "Store", "Next", "LastSuccess", "Problem"], ..COLUMNS };

pub(super) async fn run(
    files: &RotatorFiles,
    options: &ListOptions,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let config::RotatorConfig { secrets: sections, stores } =
        config::read(&files.file).map_err(Failure::new)?;
    let columns = match (sections.len(), stores.len()) {
        (_, 0) => &COLUMNS,
        (0, _) => &ONLY_STORES,
        _ => &WITH_STORES,
    };
    let listing = Listing::new(columns, options)?;
    let cluster = RotatorClient::new(global, files.operator.clone())?;
    let mut known = cluster.list().await.map_err(Failure::new)?;
    // The managers keep a problem only from a secret's first run on.
    for (name, section) in &sections {
        if known.iter().any(|one| one.name == name.as_str()) {
            continue;
        }
        let foreign = cluster.has_secret(name).await;
        let foreign = foreign
            .then(|| format!("somebody else has made it; see 'keyhole rotator check {name}'"));
        if let Some(problem) = section.conflict.clone().or(foreign) {
            known.push(v1::RotationInfo { name: name.to_string(), problem, ..Default::default() });
        }
    }
    let now = console.now();
    let row = |(name, section): (&_, &config::Section)| {
        let name: &keyhole_domain::SecretName = name;
        let known = known.iter().find(|one| one.name == name.as_str()).cloned().unwrap_or_default();
        let subject =
            FilterSubject { id: &known.secret, name: name.as_str(), labels: None, others: &[] };
        let next = match section.schedule {
            _ if section.is_paused() => "paused".to_owned(),
            _ if known.asked_at != 0 || known.current == 0 => "now".to_owned(),
            None => "on request".to_owned(),
            Some(schedule) => time::until(schedule.next(name.as_str(), known.made_at, now), now),
        };
        let living = |one: &&v1::CredentialInfo| one.ended_at == 0;
        let (current, old): (Vec<_>, Vec<_>) =
            known.credentials.iter().filter(living).partition(|one| one.version == known.current);
        let ids = |all: &[&v1::CredentialInfo]| {
            all.iter().map(|one| one.id.clone()).collect::<Vec<_>>().join(",")
        };
        Filter::admit(&options.filters, &subject).then(|| {
            Datum::Record(vec![
                ("ID", cell(&known.secret)),
                ("Name", cell(name.as_str())),
                ("Version", cell(&known.current.to_string())),
                ("Credential", cell(&ids(&current))),
                ("Next", next.into()),
                ("Old", cell(&ids(&old))),
                ("Problem", cell(&known.problem)),
                ("Store", cell("")),
                ("LastSuccess", cell("")),
            ])
        })
    };
    let mut rows: Vec<_> = sections.iter().filter_map(row).collect();
    if !stores.is_empty() {
        let list =
            cluster.ask(async |manager| manager.api.list_problems(v1::ListRequest {}).await).await;
        let reports = list.map_err(Failure::new)?.into_inner().sections;
        for section in &stores {
            let name = section.name.to_string();
            let report = reports.iter().find(|it| it.section == name).cloned().unwrap_or_default();
            let subject = FilterSubject { id: "", name: &name, labels: None, others: &[] };
            rows.extend(
                Filter::admit(&options.filters, &subject).then(|| store_row(section, &report, now)),
            );
        }
    }
    console.print(&listing.show(&rows)?)
}

fn store_row(section: &config::StoreSection, report: &v1::SectionReport, now: u64) -> Datum {
    let (next, problem) = match report.next_at {
        _ if !report.is_followed => {
            (String::new(), "no rotator follows it; see 'systemctl status keyhole-rotator'")
        }
        at if at <= now => ("now".to_owned(), report.problem.as_str()),
        at => (time::until(at, now).to_lowercase(), report.problem.as_str()),
    };
    let last = match report.last_success {
        0 => "not known".to_owned(),
        at => time::ago(at, now),
    };
    Datum::Record(vec![
        ("ID", cell("")),
        ("Name", cell(&section.name.to_string())),
        ("Version", cell("")),
        ("Credential", cell("")),
        ("Next", next.into()),
        ("Old", cell("")),
        ("Problem", cell(problem)),
        ("Store", cell(&section.store())),
        ("LastSuccess", last.into()),
    ])
}
