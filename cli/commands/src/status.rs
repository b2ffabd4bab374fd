//! `keyhole status`: what needs attention, worst first, on one screen of 80 columns.
//!
//! The managers compute the list (`keyhole_state::problems`) and filter it by the operator's scope.
//! This module only renders it.

mod incident;

use std::collections::BTreeMap;

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_state::problems::{ProblemKind, short_duration};
use keyhole_terminal::console::{Console, OutputFormat};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::inspect::InspectFormat;
use keyhole_terminal::render::pluralize;
use keyhole_terminal::render::timestamp::TemplateTime;
use keyhole_terminal::text::printable;

pub(crate) use self::incident::{Incident, severity};
use crate::cluster::status::{EXIT_UNUSABLE, finish_check};
use crate::node;

/// The end of the help of `keyhole status`.
pub fn help() -> String {
    keyhole_terminal::help::object(
        "Examples:\n  keyhole status\n  keyhole status --format json\n  keyhole status --check",
        Report::datum,
    )
}

/// Arguments of `keyhole status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Format with fields: 'json' or any text with {{.Health}}
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Exit with 1 if attention is needed, 2 if unusable
    #[arg(long)]
    check: bool,
}

const DAY: u64 = 24 * 3_600_000_000_000;

/// Columns of the screen.
const WIDTH: usize = 80;
/// The column after the heading of each line, such as `STILL IN USE`.
const NAME_COLUMN: usize = 15;
/// The widest column of names. A longer name has a line of its own.
const MAX_NAME_WIDTH: usize = 24;
/// How many objects of a kind are shown, so that everything fits on one screen.
const MAX_PER_KIND: usize = 3;
/// A placeholder for a space at which no line is wrapped. No printable text contains it.
const NO_BREAK_SPACE: &str = "\0";
/// All lines fit on a screen of this height, if each kind gets at least one object.
const HEIGHT: usize = 24;

/// A machine whose manager or node is not connected.
#[derive(Debug, PartialEq, Eq)]
struct OfflineMachine {
    hostname: String,
    is_manager: bool,
    /// In nanoseconds since 1970.
    since: Option<u64>,
}

#[derive(Debug, Default)]
struct Report(v1::ProblemList);

impl StatusArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let exit = self.show(global, console).await;
        if self.check { finish_check(exit, console) } else { exit.map(drop) }
    }

    /// Prints the report, and returns the exit code for `--check`.
    async fn show(&self, global: &GlobalOptions, console: &mut Console) -> Result<u8, Failure> {
        let inspection = InspectFormat::for_single_object(self.format.as_deref(), console.output)?;
        let mut manager = match ManagerClient::connect(global).await {
            Ok(manager) => manager,
            Err(failure) => {
                if self.format.is_none() && console.output == OutputFormat::Text {
                    show_local_node(global, console).await?;
                }
                return Err(failure);
            }
        };
        let report = Report(fetch_problems(&mut manager).await?);
        let worst = report.0.problems.iter().map(|problem| problem.exit_code).max();
        let now = console.now();
        console.print(&inspection.show(&[report], Report::datum, |report| report.pretty(now))?)?;
        Ok(u8::try_from(worst.unwrap_or(0)).unwrap_or(EXIT_UNUSABLE))
    }
}

/// Prints the status of this machine's node, which is all that is known without a manager.
async fn show_local_node(global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
    if global.host.is_some() || global.context.is_some() {
        return Ok(());
    }
    match node::describe(global, console.now()).await {
        Ok(text) => console.print(&format!("This machine's node:\n{text}")),
        Err(_) => Ok(()),
    }
}

pub(crate) async fn fetch_problems(
    manager: &mut ManagerClient,
) -> Result<v1::ProblemList, Failure> {
    Ok(manager.api.list_problems(v1::ListProblemsRequest::default()).await?.into_inner())
}

impl Report {
    fn with_kinds(&self, kinds: &[ProblemKind]) -> impl Iterator<Item = &v1::Problem> {
        self.0.problems.iter().filter(|problem| has_kind(problem, kinds))
    }

    fn pretty(&self, now: u64) -> String {
        let mut listed = Incident::all_in(&self.0.problems);
        listed.retain(|incident| !has_kind(incident.cause, &[ProblemKind::NotShown]));
        let screen = |limit: usize| {
            let kinds = listed.chunk_by(|one, next| one.cause.heading == next.cause.heading);
            let rows: Vec<Row> = kinds.flat_map(|incidents| rows(incidents, limit)).collect();
            wrap("", &self.summary(now), 2) + &table(&rows)
        };
        let fitting =
            (2..=MAX_PER_KIND).rev().map(screen).find(|text| text.lines().count() < HEIGHT);
        let mut text = fitting.unwrap_or_else(|| screen(1));
        if self.0.problems.iter().all(|problem| problem.exit_code == 0) {
            text += "Nothing needs you\n";
        } else if self
            .0
            .problems
            .iter()
            .all(|problem| problem.exit_code == 0 || problem.is_progress)
        {
            text += "No action is needed while the rollout proceeds\n";
        }
        if self.with_kinds(&[ProblemKind::NoQuorum]).next().is_some() {
            text += "This list is incomplete: secrets, services and nodes cannot be checked\n";
        }
        if self.with_kinds(&[ProblemKind::NotShown]).next().is_some() {
            text += "There is more that your role or scope does not show\n";
        }
        text
    }

    /// The first line.
    fn summary(&self, now: u64) -> String {
        let mut text = match &self.0.cluster {
            Some(cluster) if cluster.locked => return "cluster: this manager is locked".to_owned(),
            Some(cluster) => {
                let health = if self.health() == "ok" { "ok" } else { "not ok" };
                format!("cluster {health}: {}, ", pluralize(cluster.managers.len(), "manager"))
            }
            None => String::new(),
        };
        text += &pluralize(self.0.nodes as usize, "node");
        let offline: Vec<_> = self.offline().iter().map(|machine| machine.text(now)).collect();
        if !offline.is_empty() {
            text += &format!(", offline: {}", join_truncated(&offline, ", "));
        }
        match &self.0.cluster {
            Some(cluster) if cluster.last_backup_at == 0 => text + "; no backup yet",
            Some(cluster) => text + "; last backup " + &ago(cluster.last_backup_at, now),
            None => text,
        }
    }

    fn health(&self) -> &str {
        match self.with_kinds(&[ProblemKind::NoQuorum]).next() {
            Some(problem) => &problem.text,
            None => self.0.cluster.as_ref().map_or("", |cluster| &cluster.health),
        }
    }

    /// Returns the machines that are not connected.
    ///
    /// Managers come first, then the most recently disconnected. A machine with a manager and a node
    /// is listed once.
    fn offline(&self) -> Vec<OfflineMachine> {
        let mut machines = BTreeMap::<&str, OfflineMachine>::new();
        for problem in self.with_kinds(&[
            ProblemKind::ManagerUnreachable,
            ProblemKind::NodeOffline,
            ProblemKind::NodeLeaving,
        ]) {
            let is_manager = has_kind(problem, &[ProblemKind::ManagerUnreachable]);
            let machine = machines.entry(&problem.name).or_insert_with(|| OfflineMachine {
                hostname: problem.name.clone(),
                is_manager,
                since: None,
            });
            if problem.at != 0 {
                machine.since = machine.since.max(Some(problem.at));
            }
        }
        let mut machines: Vec<_> = machines.into_values().collect();
        machines.sort_by_key(|machine| (!machine.is_manager, std::cmp::Reverse(machine.since)));
        machines
    }

    fn datum(&self) -> Datum {
        let cluster = self.0.cluster.as_ref();
        let still_in_use = self.with_kinds(&[ProblemKind::StillInUse]).map(still_in_use_datum);
        let mut expiring: Vec<_> =
            self.0.problems.iter().filter(|problem| !problem.subject.is_empty()).collect();
        expiring.sort_by_key(|problem| problem.at);
        let not_used = self
            .with_kinds(&[ProblemKind::Unused])
            .next()
            .map_or(&[][..], |problem| &problem.names);
        let problems =
            (0..self.0.problems.len()).map(|index| problem_datum(&self.0.problems, index));
        let gaps = [
            ProblemKind::NotShown,
            ProblemKind::Unknown,
            ProblemKind::NoQuorum,
            ProblemKind::Locked,
        ];
        Datum::Record(vec![
            ("Health", self.health().into()),
            ("Managers", cluster.map_or(0, |cluster| cluster.managers.len() as u64).into()),
            ("Nodes", u64::from(self.0.nodes).into()),
            ("Away", Datum::List(self.offline().iter().map(OfflineMachine::datum).collect())),
            ("LastBackupAt", optional_time(cluster.map_or(0, |cluster| cluster.last_backup_at))),
            ("StillInUse", Datum::List(still_in_use.collect())),
            ("Expiring", Datum::List(expiring.into_iter().map(expiring_datum).collect())),
            ("NotUsed", Datum::texts(not_used)),
            ("Complete", self.with_kinds(&gaps).next().is_none().into()),
            ("Problems", Datum::List(problems.collect())),
        ])
    }
}

fn optional_time(at: u64) -> Datum {
    if at == 0 { "".into() } else { Datum::time(at) }
}

fn still_in_use_datum(old: &v1::Problem) -> Datum {
    Datum::Record(vec![
        ("Secret", (&old.name).into()),
        ("Service", old.names.concat().into()),
        ("Node", (&old.hostname).into()),
        ("Version", old.version.into()),
        ("CurrentVersion", old.current.into()),
        ("Since", optional_time(old.at)),
    ])
}

fn expiring_datum(problem: &v1::Problem) -> Datum {
    Datum::Record(vec![
        ("Kind", (&problem.subject).into()),
        ("Name", (&problem.name).into()),
        ("ExpiresAt", Datum::time(problem.at)),
        ("Services", Datum::texts(&problem.names)),
    ])
}

fn problem_datum(problems: &[v1::Problem], index: usize) -> Datum {
    let problem = &problems[index];
    Datum::Record(vec![
        ("Kind", (&problem.kind).into()),
        ("Name", (&problem.name).into()),
        ("Text", (&problem.text).into()),
        ("Command", (&problem.command).into()),
        ("At", optional_time(problem.at)),
        ("Severity", severity(problem).as_str().into()),
        ("Incident", (incident::cause_index(problems, index) as u64).into()),
    ])
}

fn has_kind(problem: &v1::Problem, kinds: &[ProblemKind]) -> bool {
    kinds.iter().any(|kind| kind.as_str() == problem.kind)
}

impl OfflineMachine {
    fn datum(&self) -> Datum {
        Datum::Record(vec![
            ("Hostname", (&self.hostname).into()),
            ("Manager", self.is_manager.into()),
            ("Since", self.since.map_or("".into(), Datum::time)),
        ])
    }

    /// The host name, and when it went offline: the time within the last day, or else the date.
    fn text(&self, now: u64) -> String {
        let Some(since) = self.since else { return self.hostname.clone() };
        let layout = if now.saturating_sub(since) < DAY { "15:04Z" } else { "2006-01-02" };
        format!("{} since {}", self.hostname, TemplateTime(since).format(layout))
    }
}

fn ago(at: u64, now: u64) -> String {
    match now.saturating_sub(at) {
        ..60_000_000_000 => "less than a minute ago".to_owned(),
        nanos => format!("{} ago", short_duration(nanos)),
    }
}

/// The first texts, and how many more there are.
fn join_truncated(texts: &[String], separator: &str) -> String {
    let (listed, more) = texts.split_at(texts.len().min(MAX_PER_KIND));
    match more.len() {
        0 => listed.join(separator),
        more => format!("{} and {more} more", listed.join(separator)),
    }
}

/// A line below the first one. Without a name, the text begins in the column of names.
struct Row {
    heading: String,
    name: String,
    text: String,
    /// Never wrapped, so that it can be copied. A consequence has none.
    command: Option<String>,
}

/// Rows for the first incidents under one heading, and one that says how many more there are.
fn rows(incidents: &[Incident<'_>], limit: usize) -> Vec<Row> {
    let row = |problem: &v1::Problem| Row {
        heading: printable(&problem.heading),
        name: printable(&problem.name),
        text: printable(&problem.text),
        command: Some(printable(&problem.command)),
    };
    let mut rows = Vec::new();
    for incident in incidents.iter().take(limit) {
        rows.push(row(incident.cause));
        rows.extend(incident.effects().map(|(problem, effect)| Row {
            heading: format!("  {}", printable(&problem.heading)),
            name: printable(&problem.name),
            text: printable(&effect),
            command: None,
        }));
    }
    if let Some(next) = incidents.get(limit) {
        let text = format!("and {} more", incidents.len() - limit);
        let command = Some("keyhole status --format json".to_owned());
        rows.push(Row { name: String::new(), text, command, ..row(next.cause) });
    }
    rows
}

fn table(rows: &[Row]) -> String {
    let lengths = rows.iter().map(|row| row.name.chars().count());
    let width = lengths.filter(|length| *length <= MAX_NAME_WIDTH).max().unwrap_or(0) + 3;
    let mut table = String::new();
    for Row { heading, name, text, command } in rows {
        let text = match command {
            Some(command) => &format!("{text}: {}", command.replace(' ', NO_BREAK_SPACE)),
            None => text,
        };
        let heading = format!("{heading:NAME_COLUMN$}");
        table += &match name.chars().count() {
            0 => wrap(&heading, text, NAME_COLUMN),
            length if length <= MAX_NAME_WIDTH => {
                wrap(&format!("{heading}{name:width$}"), text, NAME_COLUMN + width)
            }
            _ => {
                let indent = NAME_COLUMN + width;
                format!("{heading}{name}\n{}", wrap(&" ".repeat(indent), text, indent))
            }
        };
    }
    table.replace(NO_BREAK_SPACE, " ")
}

/// Breaks a text into lines of [`WIDTH`] columns. `start` is the beginning of the first line, and the
/// others are indented.
fn wrap(start: &str, text: &str, indent: usize) -> String {
    let mut lines = String::new();
    let mut line = start.to_owned();
    let mut is_empty = true;
    for word in text.split_whitespace() {
        if !is_empty && line.chars().count() + 1 + word.chars().count() > WIDTH {
            lines += &line;
            lines.push('\n');
            line = " ".repeat(indent);
            is_empty = true;
        }
        if !is_empty {
            line.push(' ');
        }
        is_empty = false;
        line += word;
    }
    lines + &line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-24T16:02:00Z
    const NOW: u64 = 1_798_128_120_000_000_000;

    fn problem(kind: ProblemKind, name: &str, at: u64) -> v1::Problem {
        v1::Problem {
            kind: kind.as_str().to_owned(),
            heading: kind.heading().to_owned(),
            name: name.to_owned(),
            text: "jobs on web-2 uses version 7 of 8, 2 h after the rotation".to_owned(),
            command: "keyhole secret status db".to_owned(),
            at,
            exit_code: u32::from(kind != ProblemKind::Unused),
            ..Default::default()
        }
    }

    fn report(problems: Vec<v1::Problem>) -> Report {
        let cluster = v1::ClusterInfo {
            health: "ok".to_owned(),
            managers: vec![v1::ManagerInfo::default(); 3],
            last_backup_at: NOW - DAY / 4,
            ..Default::default()
        };
        Report(v1::ProblemList {
            problems,
            cluster: Some(cluster),
            nodes: 12,
            sections: Vec::new(),
        })
    }

    #[test]
    fn notes_need_no_attention_and_commands_are_not_wrapped() {
        let first = "cluster ok: 3 managers, 12 nodes; last backup 6 h ago\n";
        assert_eq!(report(Vec::new()).pretty(NOW), format!("{first}Nothing needs you\n"));
        let note = report(vec![problem(ProblemKind::Unused, "", 0)]).pretty(NOW);
        assert!(note.contains("NOT USED") && note.ends_with("Nothing needs you\n"), "{note}");
        assert_eq!(
            report(vec![problem(ProblemKind::StillInUse, "db", 0)]).pretty(NOW),
            format!(
                "{first}STILL IN USE   db   jobs on web-2 uses version 7 of 8, 2 h after the rotation:\n{:20}\
                 keyhole secret status db\n",
                ""
            )
        );
    }

    #[test]
    fn an_offline_machine_with_a_manager_and_a_node_is_listed_once() {
        let report = report(vec![
            problem(ProblemKind::ManagerUnreachable, "b", NOW - 3 * DAY),
            problem(ProblemKind::NodeOffline, "b", 5),
            problem(ProblemKind::NodeOffline, "c", NOW - DAY / 24),
            problem(ProblemKind::NodeOffline, "d", NOW),
        ]);
        let texts: Vec<_> = report.offline().iter().map(|machine| machine.text(NOW)).collect();
        assert_eq!(texts, ["b since 2026-12-21", "d since 16:02Z", "c since 15:02Z"]);
    }

    #[test]
    fn many_problems_fit_on_one_screen() {
        let kinds = [
            ProblemKind::Expired,
            ProblemKind::NodeOffline,
            ProblemKind::StillInUse,
            ProblemKind::ExpiresSoon,
        ];
        let problems =
            kinds.into_iter().flat_map(|kind| vec![problem(kind, &"x".repeat(64), NOW); 50]);
        let text = report(problems.collect()).pretty(NOW);
        assert!(text.lines().count() <= HEIGHT, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.contains("and 49 more"), "{text}");
    }
}
