//! `keyhole rotator ls`.

use std::collections::BTreeMap;

use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_rotator::config;
use keyhole_rotator::work::Managers;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::time;

use super::RotatorFiles;
use super::cluster::RotatorClient;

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

/// For a file that also syncs from external stores.
static WITH_STORES: Columns = Columns {
    table: &["Name", "Version", "Credential", "Next", "Old", "LastSuccess", "Problem"],
    ..COLUMNS
};

/// For a file that only syncs from external stores.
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
    let cluster = RotatorClient::new(global, files)?;
    let rotations = fetch_rotations(&cluster, &sections).await?;

    let now = console.now();
    let mut rows = Vec::new();
    for (name, section) in &sections {
        let name = name.as_str();
        let rotation =
            rotations.iter().find(|rotation| rotation.name == name).cloned().unwrap_or_default();
        let subject = FilterSubject { id: &rotation.secret, name, labels: None, properties: &[] };
        if Filter::matches(&options.filters, &subject) {
            rows.push(secret_row(name, section, &rotation, now));
        }
    }
    if !stores.is_empty() {
        let list = cluster
            .call(async |manager| {
                manager.api.list_problems(v1::ListProblemsRequest { skip_unused: true }).await
            })
            .await;
        let reports = list.map_err(Failure::new)?.into_inner().sections;
        for section in &stores {
            let name = section.name.to_string();
            let report =
                reports.iter().find(|report| report.section == name).cloned().unwrap_or_default();
            let subject = FilterSubject { id: "", name: &name, labels: None, properties: &[] };
            if Filter::matches(&options.filters, &subject) {
                rows.push(store_row(section, &report, now));
            }
        }
    }
    console.print(&listing.show(&rows)?)
}

/// Returns the managers' rotations, and a placeholder with the problem for each section whose
/// first run is blocked. The managers store a secret's problem only from its first run on.
async fn fetch_rotations(
    cluster: &RotatorClient,
    sections: &BTreeMap<SecretName, config::Section>,
) -> Result<Vec<v1::RotationInfo>, Failure> {
    let mut rotations = cluster.list().await.map_err(Failure::new)?;
    rotations.retain(|rotation| {
        !rotation.is_stopped || sections.keys().any(|name| name.as_str() == rotation.name)
    });
    for (name, section) in sections {
        if rotations.iter().any(|rotation| rotation.name == name.as_str()) {
            continue;
        }
        let exists = cluster.has_secret(name).await;
        let problem = match &section.conflict {
            Some(conflict) => conflict.clone(),
            None if exists => {
                format!(
                    "the secret was not created by the rotator; see 'keyhole rotator check {name}'"
                )
            }
            None => continue,
        };
        rotations.push(v1::RotationInfo { name: name.to_string(), problem, ..Default::default() });
    }
    Ok(rotations)
}

fn secret_row(
    name: &str,
    section: &config::Section,
    rotation: &v1::RotationInfo,
    now: u64,
) -> Datum {
    let is_requested = rotation.asked_at != 0;
    let has_version = rotation.current != 0;
    let next = if section.is_paused() {
        "paused".to_owned()
    } else if is_requested || !has_version {
        "now".to_owned()
    } else if let Some(schedule) = section.schedule {
        time::until(schedule.next(name, rotation.made_at, now), now)
    } else {
        "on request".to_owned()
    };

    let mut current = Vec::new();
    let mut old = Vec::new();
    for credential in &rotation.credentials {
        let is_revoked = credential.ended_at != 0;
        if is_revoked {
            continue;
        }
        if credential.version == rotation.current {
            current.push(credential.id.as_str());
        } else {
            old.push(credential.id.as_str());
        }
    }
    Datum::Record(vec![
        ("ID", cell(&rotation.secret)),
        ("Name", cell(name)),
        ("Version", cell(&rotation.current.to_string())),
        ("Credential", cell(&current.join(","))),
        ("Next", next.into()),
        ("Old", cell(&old.join(","))),
        ("Problem", cell(&rotation.problem)),
        ("Store", cell("")),
        ("LastSuccess", cell("")),
    ])
}

fn store_row(section: &config::StoreSection, report: &v1::SectionReport, now: u64) -> Datum {
    let (next, problem) = if !report.is_followed {
        (String::new(), "no rotator is syncing it; see 'systemctl status keyhole-rotator'")
    } else if report.next_at <= now {
        ("now".to_owned(), report.problem.as_str())
    } else {
        (time::until(report.next_at, now).to_lowercase(), report.problem.as_str())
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
        ("Store", cell(&section.store_id())),
        ("LastSuccess", last.into()),
    ])
}
