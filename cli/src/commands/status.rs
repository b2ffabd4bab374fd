//! `keyhole status`: what needs a person, the worst first, on one screen of 80 columns.
//!
//! The managers make the list (`keyhole_state::problems`), as far as the operator may see it. This module
//! only shows it.

use std::collections::BTreeMap;

use clap::Args;
use keyhole_manager::problems::{ProblemKind, short};
use keyhole_proto::v1;
use tonic::Code;

use crate::client::manager::ManagerClient;
use crate::commands::cluster::status::{NOTHING_CHANGES, checked, exit_code};
use crate::commands::node;
use crate::options::global::GlobalOptions;
use crate::terminal::console::{Console, OutputFormat};
use crate::terminal::failure::Failure;
use crate::terminal::render::datum::Datum;
use crate::terminal::render::inspect::InspectFormat;
use crate::terminal::render::moment::TemplateTime;
use crate::terminal::text::printable;

/// The end of the help of `keyhole status`.
pub(crate) fn help() -> String {
    crate::terminal::help::object(
        "Examples:\n  keyhole status\n  keyhole status --format json\n  keyhole status --check",
        Report::datum,
    )
}

/// Arguments of `keyhole status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Format with fields: 'json' or any text with {{.Health}}
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Exit with 1 if something needs a person, 2 if unusable
    #[arg(long)]
    check: bool,
}

const DAY: u64 = 24 * 3_600_000_000_000;

/// Columns of the screen.
const WIDTH: usize = 80;
/// The column after the heading of each line, such as `STILL IN USE`.
const NAME_COLUMN: usize = 15;
/// The widest column of names. A longer name has a line of its own.
const WIDEST_NAME: usize = 24;
/// How many objects of a kind are shown, so that everything fits on one screen.
const SHOWN: usize = 3;
/// Stands for a space at which no line is broken. No printable text has it.
const UNBROKEN: &str = "\0";
/// All lines fit on a screen of this height, if each kind gets at least one object.
const HEIGHT: usize = 24;

/// A machine whose manager or node is not connected.
#[derive(Debug, PartialEq, Eq)]
struct Away {
    hostname: String,
    is_manager: bool,
    /// In nanoseconds since 1970. 0 if nobody knows.
    since: u64,
}

/// Everything that needs a person.
#[derive(Debug, Default)]
struct Report(v1::ProblemList);

impl StatusArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let exit = self.show(global, console).await;
        if self.check { checked(exit, console) } else { exit.map(drop) }
    }

    /// Returns the exit code for `--check`.
    async fn show(&self, global: &GlobalOptions, console: &mut Console) -> Result<u8, Failure> {
        let inspection = InspectFormat::of_one(self.format.as_deref(), console.output)?;
        let mut manager = match ManagerClient::connect(global).await {
            Ok(manager) => manager,
            Err(failure) => {
                if self.format.is_none() && console.output == OutputFormat::Text {
                    show_own_node(global, console).await?;
                }
                return Err(failure);
            }
        };
        let report = Report(ask(&mut manager).await?);
        let worst = report.0.problems.iter().map(|problem| problem.exit_code).max();
        let now = console.now();
        console.print(&inspection.show(&[report], Report::datum, |report| report.pretty(now))?)?;
        Ok(u8::try_from(worst.unwrap_or(0)).unwrap_or(NOTHING_CHANGES))
    }
}

/// Without a manager, this machine's node is all that can be shown.
async fn show_own_node(global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
    if global.host.is_some() || global.context.is_some() {
        return Ok(());
    }
    match node::describe(global, console.now()).await {
        Ok(text) => console.print(&format!("This machine's node:\n{text}")),
        Err(_) => Ok(()),
    }
}

pub(super) async fn ask(manager: &mut ManagerClient) -> Result<v1::ProblemList, Failure> {
    match manager.api.list_problems(v1::ListRequest {}).await {
        Err(status) if status.code() == Code::Unimplemented => {}
        answer => return Ok(answer?.into_inner()),
    }
    let cluster = manager.api.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner();
    let too_old = v1::Problem {
        kind: ProblemKind::NotKnown.word().to_owned(),
        heading: ProblemKind::NotKnown.heading().to_owned(),
        text: "this manager is older than 0.3 and lists no problems; until its upgrade".to_owned(),
        command: "keyhole cluster status".to_owned(),
        exit_code: exit_code(&cluster).max(1).into(),
        ..v1::Problem::default()
    };
    Ok(v1::ProblemList {
        problems: vec![too_old],
        nodes: cluster.nodes,
        cluster: Some(cluster),
        sections: Vec::new(),
    })
}

impl Report {
    fn of_kinds(&self, kinds: &[ProblemKind]) -> impl Iterator<Item = &v1::Problem> {
        self.0.problems.iter().filter(|problem| is_of(problem, kinds))
    }

    fn pretty(&self, now: u64) -> String {
        let listed = self.0.problems.iter().filter(|it| !is_of(it, &[ProblemKind::NotShown]));
        let listed: Vec<&v1::Problem> = listed.collect();
        let screen = |shown: usize| {
            let kinds = listed.chunk_by(|one, next| one.heading == next.heading);
            let rows: Vec<Row> = kinds.flat_map(|problems| rows(problems, shown)).collect();
            wrapped("", &self.summary(now), 2) + &table(&rows)
        };
        let fitting = (2..=SHOWN).rev().map(screen).find(|text| text.lines().count() < HEIGHT);
        let mut text = fitting.unwrap_or_else(|| screen(1));
        if self.0.problems.iter().all(|problem| problem.exit_code == 0) {
            text += "Nothing needs you\n";
        }
        if listed.len() < self.0.problems.len() {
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
                format!("cluster {health}: {}, ", counted(cluster.managers.len(), "manager"))
            }
            None => String::new(),
        };
        text += &counted(self.0.nodes as usize, "node");
        let away: Vec<_> = self.away().iter().map(|away| away.text(now)).collect();
        if !away.is_empty() {
            text += &format!(", away: {}", listed(&away, ", "));
        }
        match &self.0.cluster {
            Some(cluster) if cluster.last_backup_at == 0 => text + "; no backup yet",
            Some(cluster) => text + "; last backup " + &ago(cluster.last_backup_at, now),
            None => text,
        }
    }

    fn health(&self) -> &str {
        let problem = self.of_kinds(&[ProblemKind::NoQuorum]).next().map(|it| it.text.as_str());
        problem.or(self.0.cluster.as_ref().map(|it| it.health.as_str())).unwrap_or_default()
    }

    /// The machines that are away, managers first, and then those that left last. A machine with a manager
    /// and a node is listed once.
    fn away(&self) -> Vec<Away> {
        let mut all = BTreeMap::<&str, Away>::new();
        for problem in self.of_kinds(&[ProblemKind::ManagerAway, ProblemKind::NodeAway]) {
            let is_manager = is_of(problem, &[ProblemKind::ManagerAway]);
            let new = || Away { hostname: problem.name.clone(), is_manager, since: problem.at };
            let away = all.entry(&problem.name).or_insert_with(new);
            away.since = away.since.max(problem.at);
        }
        let mut all: Vec<_> = all.into_values().collect();
        all.sort_by_key(|away| (!away.is_manager, std::cmp::Reverse(away.since)));
        all
    }

    fn datum(&self) -> Datum {
        let moment = |at: u64| if at == 0 { "".into() } else { Datum::time(at) };
        let cluster = self.0.cluster.as_ref();
        let away = self.away().into_iter().map(|away| {
            Datum::Record(vec![
                ("Hostname", away.hostname.into()),
                ("Manager", away.is_manager.into()),
                ("Since", moment(away.since)),
            ])
        });
        let still_in_use = self.of_kinds(&[ProblemKind::StillInUse]).map(|old| {
            Datum::Record(vec![
                ("Secret", (&old.name).into()),
                ("Service", old.names.concat().into()),
                ("Node", (&old.hostname).into()),
                ("Version", old.version.into()),
                ("CurrentVersion", old.current.into()),
                ("Since", moment(old.at)),
            ])
        });
        let mut ending: Vec<_> =
            self.0.problems.iter().filter(|it| !it.subject.is_empty()).collect();
        ending.sort_by_key(|problem| problem.at);
        let expiring = ending.into_iter().map(|ending| {
            Datum::Record(vec![
                ("Kind", (&ending.subject).into()),
                ("Name", (&ending.name).into()),
                ("ExpiresAt", Datum::time(ending.at)),
                ("Services", Datum::texts(&ending.names)),
            ])
        });
        let problems = self.0.problems.iter().map(|problem| {
            Datum::Record(vec![
                ("Kind", (&problem.kind).into()),
                ("Name", (&problem.name).into()),
                ("Text", (&problem.text).into()),
                ("Command", (&problem.command).into()),
                ("At", moment(problem.at)),
            ])
        });
        let not_used =
            self.of_kinds(&[ProblemKind::NotUsed]).next().map_or(&[][..], |it| &it.names);
        let gaps = [
            ProblemKind::NotShown,
            ProblemKind::NotKnown,
            ProblemKind::NoQuorum,
            ProblemKind::Locked,
        ];
        Datum::Record(vec![
            ("Health", self.health().into()),
            ("Managers", cluster.map_or(0, |cluster| cluster.managers.len() as u64).into()),
            ("Nodes", u64::from(self.0.nodes).into()),
            ("Away", Datum::List(away.collect())),
            ("LastBackupAt", moment(cluster.map_or(0, |cluster| cluster.last_backup_at))),
            ("StillInUse", Datum::List(still_in_use.collect())),
            ("Expiring", Datum::List(expiring.collect())),
            ("NotUsed", Datum::texts(not_used)),
            ("Complete", self.of_kinds(&gaps).next().is_none().into()),
            ("Problems", Datum::List(problems.collect())),
        ])
    }
}

fn is_of(problem: &v1::Problem, kinds: &[ProblemKind]) -> bool {
    kinds.iter().any(|kind| kind.word() == problem.kind)
}

impl Away {
    /// The host name, and since when it is away. For the last day, this is the time of day.
    fn text(&self, now: u64) -> String {
        let layout = if now.saturating_sub(self.since) < DAY { "15:04Z" } else { "2006-01-02" };
        match self.since {
            0 => self.hostname.clone(),
            since => format!("{} since {}", self.hostname, TemplateTime(since).format(layout)),
        }
    }
}

fn ago(at: u64, now: u64) -> String {
    format!("{} ago", short(now.saturating_sub(at)))
}

fn counted(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// The first texts, and how many more there are.
fn listed(texts: &[String], between: &str) -> String {
    let (shown, more) = texts.split_at(texts.len().min(SHOWN));
    match more.len() {
        0 => shown.join(between),
        more => format!("{} and {more} more", shown.join(between)),
    }
}

/// A line below the first one. Without a name, the text begins in the column of names.
struct Row {
    heading: String,
    name: String,
    text: String,
    /// It is never broken, so that it can be copied.
    command: String,
}

/// Rows for the first problems under one heading, and one that says how many more there are.
fn rows(problems: &[&v1::Problem], shown: usize) -> Vec<Row> {
    let row = |problem: &&v1::Problem| Row {
        heading: printable(&problem.heading),
        name: printable(&problem.name),
        text: printable(&problem.text),
        command: printable(&problem.command),
    };
    let mut rows: Vec<Row> = problems.iter().take(shown).map(row).collect();
    if let Some(next) = problems.get(shown) {
        let text = format!("and {} more", problems.len() - shown);
        let command = "keyhole status --format json".to_owned();
        rows.push(Row { name: String::new(), text, command, ..row(next) });
    }
    rows
}

fn table(rows: &[Row]) -> String {
    let lengths = rows.iter().map(|row| row.name.chars().count());
    let width = lengths.filter(|length| *length <= WIDEST_NAME).max().unwrap_or(0) + 3;
    let line = |row: &Row| {
        let Row { heading, name, text, command } = row;
        let text = &format!("{text}: {}", command.replace(' ', UNBROKEN));
        let heading = format!("{heading:NAME_COLUMN$}");
        match name.chars().count() {
            0 => wrapped(&heading, text, NAME_COLUMN),
            length if length <= WIDEST_NAME => {
                wrapped(&format!("{heading}{name:width$}"), text, NAME_COLUMN + width)
            }
            _ => {
                let indent = NAME_COLUMN + width;
                format!("{heading}{name}\n{}", wrapped(&" ".repeat(indent), text, indent))
            }
        }
    };
    rows.iter().map(line).collect::<String>().replace(UNBROKEN, " ")
}

/// Breaks a text into lines of [`WIDTH`] columns. `start` is the beginning of the first line, and the
/// others are indented.
fn wrapped(start: &str, text: &str, indent: usize) -> String {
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
        if !std::mem::take(&mut is_empty) {
            line.push(' ');
        }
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
            kind: kind.word().to_owned(),
            heading: kind.heading().to_owned(),
            name: name.to_owned(),
            text: "jobs on web-2 uses version 7 of 8, 2 h after the rotation".to_owned(),
            command: "keyhole secret status db".to_owned(),
            at,
            exit_code: u32::from(kind != ProblemKind::NotUsed),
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
    fn only_notes_need_nobody_and_no_command_is_broken() {
        let first = "cluster ok: 3 managers, 12 nodes; last backup 6 h ago\n";
        assert_eq!(report(Vec::new()).pretty(NOW), format!("{first}Nothing needs you\n"));
        let note = report(vec![problem(ProblemKind::NotUsed, "", 0)]).pretty(NOW);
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
    fn a_machine_with_a_manager_and_a_node_is_away_once() {
        let report = report(vec![
            problem(ProblemKind::ManagerAway, "b", NOW - 3 * DAY),
            problem(ProblemKind::NodeAway, "b", 5),
            problem(ProblemKind::NodeAway, "c", NOW - DAY / 24),
            problem(ProblemKind::NodeAway, "d", NOW),
        ]);
        let texts: Vec<_> = report.away().iter().map(|away| away.text(NOW)).collect();
        assert_eq!(texts, ["b since 2026-12-21", "d since 16:02Z", "c since 15:02Z"]);
    }

    #[test]
    fn many_problems_fit_on_one_screen() {
        let kinds = [
            ProblemKind::Ended,
            ProblemKind::NodeAway,
            ProblemKind::StillInUse,
            ProblemKind::EndsSoon,
        ];
        let problems =
            kinds.into_iter().flat_map(|kind| vec![problem(kind, &"x".repeat(64), NOW); 50]);
        let text = report(problems.collect()).pretty(NOW);
        assert!(text.lines().count() <= HEIGHT, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.contains("and 49 more"), "{text}");
    }
}
