//! `keyhole status`: what needs a person, the worst first, on one screen of 80 columns.
//!
//! The managers decide what an operator may see. What they refuse is left out, and the last line says
//! so.

use std::collections::BTreeMap;

use clap::Args;
use keyhole_proto::v1;
use tonic::{Code, Response};

use super::ManagerClient;
use super::cluster::status::can_change;
use crate::console::Console;
use crate::failure::Failure;
use crate::global::Global;
use crate::render::datum::Datum;
use crate::render::inspect::Inspection;
use crate::render::moment::Moment;
use crate::render::{natural, printable};

/// The end of the help of `keyhole status`.
pub(crate) fn help() -> String {
    crate::help::object(
        "Examples:\n  keyhole status\n  keyhole status --format json",
        Report::datum,
    )
}

/// Arguments of `keyhole status`.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Format with fields: 'json' or any text with {{.Health}}
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

const HOUR: u64 = 3_600_000_000_000;
const DAY: u64 = 24 * HOUR;
/// A value or certificate is shown when it expires within this time. Programs that renew certificates
/// do it earlier.
const SOON: u64 = 14 * DAY;
/// As [`SOON`], for the root CA. All machines need new certificates after its replacement.
const SOON_FOR_CA: u64 = 30 * DAY;
/// A daily backup may take two hours longer than the one before. The alert has the same limit.
const BACKUP_IS_OLD: u64 = 26 * HOUR;

/// Columns of the screen.
const WIDTH: usize = 80;
/// The column after the heading of each line, such as `STILL IN USE`.
const NAME_COLUMN: usize = 15;
/// The widest column of names. A longer name has a line of its own.
const WIDEST_NAME: usize = 24;
/// How many objects of a kind are shown, so that everything fits on one screen.
const SHOWN: usize = 3;

/// A machine whose manager or node is not connected.
#[derive(Debug, PartialEq, Eq)]
struct Away {
    hostname: String,
    is_manager: bool,
    /// In nanoseconds since 1970. 0 if nobody knows.
    since: u64,
}

/// What expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    RootCa,
    Manager,
    Secret,
    Operator,
}

/// A value or a certificate that has expired or will expire soon.
#[derive(Debug)]
struct Expiring {
    kind: Kind,
    name: String,
    /// In nanoseconds since 1970.
    at: u64,
    /// The services that use a secret.
    services: Vec<String>,
}

/// Everything that needs a person.
#[derive(Debug, Default)]
struct Report {
    /// `None` if the caller may not see it.
    cluster: Option<v1::ClusterInfo>,
    nodes: usize,
    away: Vec<Away>,
    still_in_use: Vec<v1::OldVersion>,
    /// What expires first comes first.
    expiring: Vec<Expiring>,
    /// The secrets that no service uses. What was not changed for the longest time comes first.
    not_used: Vec<String>,
}

/// What the managers answered.
#[derive(Default)]
struct Answers {
    cluster: Option<v1::ClusterInfo>,
    /// Empty if all nodes are connected.
    nodes: Vec<v1::NodeInfo>,
    secrets: Vec<v1::SecretInfo>,
    old_versions: Vec<v1::OldVersion>,
    operators: Vec<v1::OperatorInfo>,
}

impl Status {
    pub(crate) async fn run(self, global: &Global, console: &mut Console) -> Result<(), Failure> {
        let inspection = Inspection::of_one(self.format.as_deref(), console.output)?;
        let mut manager = ManagerClient::connect(global).await?;
        let now = console.now();
        let report = Report::new(ask(&mut manager).await?, now);
        console.print(&inspection.show(&[report], Report::datum, |report| report.pretty(now))?)
    }
}

/// Asks for everything with at most five requests.
async fn ask(manager: &mut ManagerClient) -> Result<Answers, Failure> {
    let cluster = allowed(manager.api.cluster_status(v1::ClusterStatusRequest {}).await)?;
    // Without a quorum, managers answer nothing else.
    if cluster.as_ref().is_some_and(|cluster| cluster.locked || !can_change(cluster)) {
        return Ok(Answers { cluster, ..Answers::default() });
    }
    let all_connected = cluster.as_ref().is_some_and(|cluster| cluster.connected == cluster.nodes);
    let (mut one, mut two, mut three, mut four) =
        (manager.api.clone(), manager.api.clone(), manager.api.clone(), manager.api.clone());
    let nodes = async {
        match all_connected {
            true => Ok(Vec::new()),
            false => one.list_nodes(v1::ListRequest {}).await.map(|all| all.into_inner().nodes),
        }
    };
    let (nodes, secrets, operators, old) = tokio::join!(
        nodes,
        two.list_secrets(v1::ListRequest {}),
        three.list_operators(v1::ListRequest {}),
        four.list_old_versions(v1::ListRequest {})
    );
    Ok(Answers {
        nodes: nodes?,
        secrets: secrets?.into_inner().secrets,
        old_versions: old_versions(old)?,
        operators: allowed(operators)?.unwrap_or_default().operators,
        cluster,
    })
}

/// The old versions in use. Managers of older versions do not know them.
fn old_versions(
    answer: Result<Response<v1::OldVersionList>, tonic::Status>,
) -> Result<Vec<v1::OldVersion>, Failure> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
        answer => Ok(allowed(answer)?.unwrap_or_default().versions),
    }
}

/// An answer, or `None` if the caller may not have it.
fn allowed<T>(answer: Result<Response<T>, tonic::Status>) -> Result<Option<T>, Failure> {
    match answer {
        Ok(answer) => Ok(Some(answer.into_inner())),
        Err(status) if status.code() == Code::PermissionDenied => Ok(None),
        Err(status) => Err(status.into()),
    }
}

impl Report {
    fn new(answers: Answers, now: u64) -> Self {
        let Answers { cluster, nodes, secrets, old_versions, operators } = answers;
        let managers = cluster.as_ref().map_or(&[][..], |cluster| &cluster.managers);
        let mut not_used: Vec<_> =
            secrets.iter().filter(|secret| secret.services.is_empty()).collect();
        not_used.sort_by_key(|secret| secret.updated_at);
        let not_used = not_used.into_iter().map(|secret| secret.name.clone()).collect();
        Self {
            nodes: cluster.as_ref().map_or(nodes.len(), |cluster| cluster.nodes as usize),
            away: away(managers, &nodes),
            still_in_use: old_versions,
            expiring: expiring(cluster.as_ref(), &secrets, &operators, now),
            not_used,
            cluster,
        }
    }

    /// What is wrong with the last backup. `None` if nothing is.
    fn backup(&self, now: u64) -> Option<String> {
        let cluster = self.cluster.as_ref().filter(|cluster| !cluster.locked)?;
        let why = match cluster.last_backup_at {
            0 if cluster.secrets == 0 => return None,
            0 => "there is none".to_owned(),
            _ if cluster.backup_of_former_ca => "the last one is older than the root CA".to_owned(),
            at if now.saturating_sub(at) > BACKUP_IS_OLD => {
                format!("the last one was made {}", ago(at, now))
            }
            _ => return None,
        };
        Some(format!("{why}; make one with 'keyhole cluster backup'"))
    }

    fn pretty(&self, now: u64) -> String {
        let mut rows = Vec::new();
        let health = self.cluster.as_ref().map_or("ok", |cluster| &cluster.health);
        if health != "ok" {
            rows.push(Row::text("CLUSTER", health));
        }
        let (ended, soon): (Vec<_>, Vec<_>) =
            self.expiring.iter().partition(|expiring| expiring.at <= now);
        rows.extend(first("ENDED", &ended, |expiring| expiring.row(now)));
        rows.extend(self.backup(now).map(|why| Row::text("BACKUP", &why)));
        rows.extend(first("STILL IN USE", &self.still_in_use, |old| old_version(old, now)));
        rows.extend(first("ENDS SOON", &soon, |expiring| expiring.row(now)));
        if let [name, others @ ..] = &self.not_used[..] {
            let none = match self.cluster {
                Some(_) => "no service has",
                None => "you see no service that has",
            };
            let text = match others.len() {
                0 => format!("{name}: {none} it"),
                more => format!("{name} and {more} more: {none} them"),
            };
            rows.push(Row::text("NOT USED", &text));
        }
        let mut text = wrapped("", &self.summary(now), 2) + &table(&rows);
        if rows.is_empty() && self.away.is_empty() {
            text += "Nothing needs you\n";
        }
        if self.cluster.is_none() {
            text += "There is more that your role or scope does not show\n";
        }
        text
    }

    /// The first line.
    fn summary(&self, now: u64) -> String {
        let mut text = match &self.cluster {
            Some(cluster) if cluster.locked => return "cluster: this manager is locked".to_owned(),
            Some(cluster) => {
                let health = if cluster.health == "ok" { "ok" } else { "not ok" };
                format!("cluster {health}: {}, ", counted(cluster.managers.len(), "manager"))
            }
            None => String::new(),
        };
        text += &counted(self.nodes, "node");
        let away: Vec<_> = self.away.iter().map(|away| away.text(now)).collect();
        if !away.is_empty() {
            text += &format!(", away: {}", listed(&away, ", "));
        }
        match &self.cluster {
            Some(cluster) if cluster.last_backup_at == 0 => text + "; no backup yet",
            Some(cluster) => text + "; last backup " + &ago(cluster.last_backup_at, now),
            None => text,
        }
    }

    fn datum(&self) -> Datum {
        let moment = |at: u64| if at == 0 { "".into() } else { Datum::time(at) };
        let cluster = self.cluster.as_ref();
        let away = self.away.iter().map(|away| {
            Datum::Record(vec![
                ("Hostname", (&away.hostname).into()),
                ("Manager", away.is_manager.into()),
                ("Since", moment(away.since)),
            ])
        });
        let still_in_use = self.still_in_use.iter().map(|old| {
            Datum::Record(vec![
                ("Secret", (&old.secret).into()),
                ("Service", (&old.service).into()),
                ("Node", (&old.hostname).into()),
                ("Version", old.version.into()),
                ("CurrentVersion", old.current.into()),
                ("Since", moment(old.since)),
            ])
        });
        let expiring = self.expiring.iter().map(|expiring| {
            Datum::Record(vec![
                ("Kind", expiring.kind.word().into()),
                ("Name", (&expiring.name).into()),
                ("ExpiresAt", Datum::time(expiring.at)),
                ("Services", Datum::texts(&expiring.services)),
            ])
        });
        Datum::Record(vec![
            ("Health", cluster.map_or("", |cluster| &cluster.health).into()),
            ("Managers", cluster.map_or(0, |cluster| cluster.managers.len() as u64).into()),
            ("Nodes", (self.nodes as u64).into()),
            ("Away", Datum::List(away.collect())),
            ("LastBackupAt", moment(cluster.map_or(0, |cluster| cluster.last_backup_at))),
            ("StillInUse", Datum::List(still_in_use.collect())),
            ("Expiring", Datum::List(expiring.collect())),
            ("NotUsed", Datum::texts(&self.not_used)),
            ("Complete", cluster.is_some().into()),
        ])
    }
}

/// The machines that are away, managers first, and then those that left last. A machine with a manager
/// and a node is listed once.
fn away(managers: &[v1::ManagerInfo], nodes: &[v1::NodeInfo]) -> Vec<Away> {
    let managers = managers.iter().filter(|manager| !manager.reached);
    let managers = managers.map(|manager| (&manager.hostname, true, manager.away_since));
    let nodes = nodes.iter().filter(|node| !node.connected);
    let nodes = nodes.map(|node| (&node.hostname, false, node.away_since));
    let mut all = BTreeMap::<&str, Away>::new();
    for (hostname, is_manager, since) in managers.chain(nodes) {
        let new = || Away { hostname: hostname.clone(), is_manager, since };
        let away = all.entry(hostname).or_insert_with(new);
        away.since = away.since.max(since);
    }
    let mut all: Vec<_> = all.into_values().collect();
    all.sort_by_key(|away| (!away.is_manager, std::cmp::Reverse(away.since)));
    all
}

/// What has expired or expires soon, in the order of the times. A secret without a service is left out,
/// unless the caller may not see all services.
fn expiring(
    cluster: Option<&v1::ClusterInfo>,
    secrets: &[v1::SecretInfo],
    operators: &[v1::OperatorInfo],
    now: u64,
) -> Vec<Expiring> {
    let is_soon = |at: u64, soon: u64| at != 0 && at <= now.saturating_add(soon);
    let mut all = Vec::new();
    let mut add = |kind, name: &str, at, services: &[String]| {
        all.push(Expiring { kind, name: name.to_owned(), at, services: services.to_vec() });
    };
    if let Some(cluster) = cluster {
        if is_soon(cluster.ca_expires_at, SOON_FOR_CA) {
            add(Kind::RootCa, "root CA", cluster.ca_expires_at, &[]);
        }
        // Managers renew their certificates by themselves, long before the end.
        if is_soon(cluster.certificate_expires_at, 0) {
            add(Kind::Manager, "this manager", cluster.certificate_expires_at, &[]);
        }
    }
    for secret in secrets.iter().filter(|secret| !secret.services.is_empty() || cluster.is_none()) {
        let current = secret.versions.iter().find(|version| version.current);
        let at = current.map_or(0, |version| version.expires_at);
        if is_soon(at, SOON) {
            add(Kind::Secret, &secret.name, at, &secret.services);
        }
    }
    for operator in operators {
        // A short certificate would always end soon.
        let quarter = operator.seconds.saturating_mul(1_000_000_000) / 4;
        if is_soon(operator.expires_at, SOON.min(quarter)) {
            add(Kind::Operator, &operator.name, operator.expires_at, &[]);
        }
    }
    all.sort_by(|a, b| {
        (a.at, a.kind).cmp(&(b.at, b.kind)).then(natural::compare(&a.name, &b.name))
    });
    all
}

impl Kind {
    fn word(self) -> &'static str {
        match self {
            Self::RootCa => "root CA",
            Self::Manager => "manager",
            Self::Secret => "secret",
            Self::Operator => "operator",
        }
    }
}

impl Away {
    /// The host name, and since when it is away. For the last day, this is the time of day.
    fn text(&self, now: u64) -> String {
        let layout = match now.saturating_sub(self.since) < DAY {
            true => "15:04Z",
            false => "2006-01-02",
        };
        match self.since {
            0 => self.hostname.clone(),
            since => format!("{} since {}", self.hostname, Moment(since).format(layout)),
        }
    }
}

fn old_version(old: &v1::OldVersion, now: u64) -> (String, String) {
    let v1::OldVersion { secret, service, hostname, version, current, since } = old;
    let text = format!(
        "{service} on {hostname} uses version {version} of {current}, {} after the rotation",
        short(now.saturating_sub(*since))
    );
    (secret.clone(), text)
}

impl Expiring {
    fn row(&self, now: u64) -> (String, String) {
        let what = match (self.kind, &self.services[..]) {
            (Kind::RootCa, _) => "replace it with 'keyhole cluster ca --rotate'".to_owned(),
            (Kind::Manager, _) => "compare its clock with those of the others".to_owned(),
            (Kind::Operator, _) => "the certificate of this operator".to_owned(),
            (Kind::Secret, []) => "you see no service that uses it".to_owned(),
            (Kind::Secret, [service]) => format!("{service} uses it"),
            (Kind::Secret, [one, two]) => format!("{one} and {two} use it"),
            (Kind::Secret, services) => format!("{} use it", listed(services, ", ")),
        };
        let when = match self.at.checked_sub(now) {
            Some(left) if left > 0 => format!("in {}", short(left)),
            _ => ago(self.at, now),
        };
        (self.name.clone(), format!("{when}, {}; {what}", Moment(self.at).format("2006-01-02")))
    }
}

fn ago(at: u64, now: u64) -> String {
    format!("{} ago", short(now.saturating_sub(at)))
}

/// A number of nanoseconds in few characters, such as `6 h`.
fn short(nanos: u64) -> String {
    match nanos / (HOUR / 60) {
        minutes @ ..60 => format!("{minutes} min"),
        minutes @ ..2_880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    }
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
    heading: &'static str,
    name: String,
    text: String,
}

impl Row {
    fn text(heading: &'static str, text: &str) -> Self {
        Self { heading, name: String::new(), text: printable(text) }
    }
}

/// Rows for the first objects, and one that says how many more there are.
fn first<T>(heading: &'static str, all: &[T], row: impl Fn(&T) -> (String, String)) -> Vec<Row> {
    let rows = all.iter().take(SHOWN).map(row);
    let rows = rows.map(|(name, text)| (printable(&name), printable(&text)));
    let mut rows: Vec<_> = rows.map(|(name, text)| Row { heading, name, text }).collect();
    if let more @ 1.. = all.len().saturating_sub(SHOWN) {
        let text = format!("and {more} more: 'keyhole status --format json' has all");
        rows.push(Row::text(heading, &text));
    }
    rows
}

fn table(rows: &[Row]) -> String {
    let lengths = rows.iter().map(|row| row.name.chars().count());
    let width = lengths.filter(|length| *length <= WIDEST_NAME).max().unwrap_or(0) + 3;
    let line = |row: &Row| {
        let Row { heading, name, text } = row;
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
    rows.iter().map(line).collect()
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
            (line, is_empty) = (" ".repeat(indent), true);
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

    fn manager(hostname: &str, since: u64) -> v1::ManagerInfo {
        let (hostname, reached) = (hostname.to_owned(), since == 0);
        v1::ManagerInfo { hostname, reached, away_since: since, ..Default::default() }
    }

    fn node(hostname: &str, since: u64) -> v1::NodeInfo {
        let (hostname, connected) = (hostname.to_owned(), since == 0);
        v1::NodeInfo { hostname, connected, away_since: since, ..Default::default() }
    }

    fn secret(name: &str, expires_at: u64, services: &[&str]) -> v1::SecretInfo {
        let version = v1::VersionInfo { current: true, expires_at, ..Default::default() };
        v1::SecretInfo {
            name: name.to_owned(),
            versions: vec![version],
            services: services.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        }
    }

    fn cluster() -> v1::ClusterInfo {
        v1::ClusterInfo {
            health: "ok".to_owned(),
            managers: vec![manager("a", 0), manager("b", 0), manager("c", 0)],
            nodes: 12,
            secrets: 9,
            last_backup_at: NOW - 6 * HOUR,
            ca_expires_at: NOW + 1_000 * DAY,
            certificate_expires_at: NOW + HOUR,
            ..Default::default()
        }
    }

    #[test]
    fn the_worst_comes_first_as_in_the_manual() {
        let answers = Answers {
            cluster: Some(cluster()),
            nodes: vec![node("db-3", NOW - 2 * HOUR), node("db-4", 0)],
            secrets: [
                vec![secret("shop-tls.crt", NOW + 9 * DAY, &["proxy", "shop"])],
                vec![secret("later", NOW + 15 * DAY, &["shop"]), secret("old_token", 0, &[])],
                vec![secret("old", NOW, &[]); 5],
            ]
            .concat(),
            operators: Vec::new(),
            old_versions: Vec::new(),
        };
        let mut report = Report::new(answers, NOW);
        report.still_in_use.push(v1::OldVersion {
            secret: "db_password".to_owned(),
            service: "jobs".to_owned(),
            hostname: "web-2".to_owned(),
            version: 7,
            current: 8,
            since: NOW - 2 * HOUR,
        });
        assert_eq!(
            report.pretty(NOW),
            "cluster ok: 3 managers, 12 nodes, away: db-3 since 14:02Z; last backup 6 h ago\n\
             STILL IN USE   db_password    jobs on web-2 uses version 7 of 8, 2 h after the\n                              \
             rotation\n\
             ENDS SOON      shop-tls.crt   in 9 days, 2027-01-02; proxy and shop use it\n\
             NOT USED       old_token and 5 more: no service has them\n"
        );
        assert!(report.datum().json().contains(r#""Version":7,"CurrentVersion":8"#));
    }

    #[test]
    fn a_healthy_cluster_needs_nobody() {
        let pretty = |cluster| {
            let answers = Answers { cluster: Some(cluster), ..Answers::default() };
            Report::new(answers, NOW).pretty(NOW)
        };
        assert_eq!(
            pretty(cluster()),
            "cluster ok: 3 managers, 12 nodes; last backup 6 h ago\nNothing needs you\n"
        );
        let old = v1::ClusterInfo { last_backup_at: NOW - 27 * HOUR, ..cluster() };
        assert!(pretty(old).contains("BACKUP         the last one was made 27 h ago"));
        let none = v1::ClusterInfo { last_backup_at: 0, ..cluster() };
        assert!(pretty(none).contains("no backup yet\nBACKUP         there is none"));
        let (locked, health) = (true, "locked: unlock it".to_owned());
        let locked = v1::ClusterInfo { locked, health, ..Default::default() };
        assert_eq!(
            pretty(locked),
            "cluster: this manager is locked\nCLUSTER        locked: unlock it\n"
        );
    }

    #[test]
    fn a_machine_with_a_manager_and_a_node_is_away_once() {
        let managers = [manager("a", 0), manager("b", NOW - 3 * DAY)];
        let nodes = [node("b", 0), node("b", 5), node("c", NOW - HOUR), node("d", NOW)];
        let away = away(&managers, &nodes);
        let texts: Vec<_> = away.iter().map(|away| away.text(NOW)).collect();
        assert_eq!(texts, ["b since 2026-12-21", "d since 16:02Z", "c since 15:02Z"]);
    }

    #[test]
    fn certificates_are_shown_when_they_are_about_to_end() {
        let operator = |name: &str, days: u64, seconds| v1::OperatorInfo {
            name: name.to_owned(),
            expires_at: NOW + days * DAY,
            seconds,
            ..Default::default()
        };
        let operators = [
            operator("long", 13, 90 * 86_400),
            operator("short", 3, 8 * 86_400),
            operator("fresh", 15, 90 * 86_400),
            operator("ended", 0, 86_400),
        ];
        let cluster = v1::ClusterInfo {
            ca_expires_at: NOW + 29 * DAY,
            certificate_expires_at: NOW - DAY,
            ..cluster()
        };
        let secrets = [secret("unused", NOW, &[]), secret("used", NOW + DAY, &["a"])];
        let names = |cluster| -> Vec<String> {
            let all = expiring(cluster, &secrets, &operators, NOW);
            all.into_iter().map(|expiring| expiring.name).collect()
        };
        assert_eq!(names(Some(&cluster)), ["this manager", "ended", "used", "long", "root CA"]);
        assert_eq!(names(None), ["unused", "ended", "used", "long"]);
    }

    #[test]
    fn everything_fits_on_one_screen() {
        let long = "x".repeat(64);
        let names: Vec<_> = (0..50).map(|n| format!("{n}{}", &long[2..])).collect();
        let services: Vec<&str> = names.iter().map(String::as_str).collect();
        let secrets = names.iter().flat_map(|name| {
            [secret(name, NOW - DAY, &["a"]), secret(name, NOW + DAY, &["a"]), secret("b", 0, &[])]
        });
        let answers = Answers {
            cluster: Some(v1::ClusterInfo { last_backup_at: 0, ..cluster() }),
            nodes: services.iter().map(|_| node("a-host-name-of-usual-length", NOW)).collect(),
            secrets: secrets.collect(),
            operators: Vec::new(),
            old_versions: Vec::new(),
        };
        let text = Report::new(answers, NOW).pretty(NOW);
        assert!(text.lines().count() <= 24, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.contains("and 47 more"), "{text}");
    }
}
