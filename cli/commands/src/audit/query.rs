//! Audit queries: `audit changes`, `reads`, `exposed` and `unused`, and `secret access`.
//!
//! Invariant: if a result may have gaps, the command reports since when it is complete, and exits
//! with 1.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgGroup, Args};
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1::{self, AuditKind};
use keyhole_terminal::console::{Console, OutputFormat};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::time;

use super::time_arg::TimeArg;

/// A grant is unused after this time without a read.
const UNUSED_AFTER: Duration = Duration::from_secs(30 * 86_400);

pub(crate) const WHOLE_DAYS: &str = "Reads count in whole days (UTC). A row has the time of a day's \
    first read, and the program may have read again later.";

pub(super) static CHANGES: Columns = Columns {
    headings: &[
        ("Time", "TIME"),
        ("Actor", "BY"),
        ("Action", "ACTION"),
        ("Change", "CHANGE"),
        ("Outcome", "OUTCOME"),
        ("At", "AT"),
        ("Index", "INDEX"),
    ],
    table: &["Time", "Actor", "Action", "Change"],
    filters: &[],
};
const READ_HEADINGS: &[(&str, &str)] = &[
    ("First", "FIRST"),
    ("LastDay", "LAST DAY"),
    ("Secret", "SECRET"),
    ("Service", "SERVICE"),
    ("Node", "NODE"),
    ("Version", "VERSION"),
    ("Program", "PROGRAM"),
    ("Note", "NOTE"),
    ("Actor", "BY"),
    ("Outcome", "OUTCOME"),
    ("NodeID", "NODE ID"),
    ("FirstAt", "FIRST AT"),
    ("LastAt", "LAST AT"),
    ("SecretID", "SECRET ID"),
];
pub(super) static READS: Columns = Columns {
    headings: READ_HEADINGS,
    table: &["First", "LastDay", "Secret", "Service", "Node", "Version", "Program", "Note"],
    filters: &[],
};
static READS_OF_ONE_SECRET: Columns = Columns {
    table: &["First", "LastDay", "Service", "Node", "Version", "Program", "Note"],
    ..READS
};
pub(super) static EXPOSED: Columns = Columns {
    headings: &[
        ("Secret", "SECRET"),
        ("Versions", "VERSIONS"),
        ("Service", "SERVICE"),
        ("Because", "BECAUSE"),
        ("StillInUse", "STILL IN USE"),
        ("SecretID", "SECRET ID"),
    ],
    table: &["Secret", "Versions", "Service", "Because", "StillInUse"],
    filters: &[],
};
pub(super) static UNUSED: Columns = Columns {
    headings: &[("Service", "SERVICE"), ("Secret", "SECRET"), ("Tasks", "TASKS")],
    table: &["Service", "Secret", "Tasks"],
    filters: &[],
};
pub(crate) static ACCESS: Columns = Columns {
    headings: &[("Kind", "KIND"), ("Name", "NAME"), ("How", "HOW")],
    table: &["Kind", "Name", "How"],
    filters: &[],
};

/// A query scans each manager's whole audit log. The managers allow each other this long for it.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// The options of all questions.
#[derive(Debug, Args)]
struct QueryOptions {
    /// Beginning of the period, in UTC: 30d, today, yesterday, 2027-01-02 or 2027-01-02T15:04:05Z
    #[arg(long, value_name = "TIME", value_parser = TimeArg::parse)]
    since: Option<TimeArg>,
    /// Format with fields: 'json', 'table {{.Secret}}' or any text with {{.Secret}}
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    #[arg(from_global)]
    output: OutputFormat,
}

/// Arguments of `keyhole audit changes`, `reads` and `unused`.
#[derive(Debug, Args)]
pub struct AuditSearchArgs {
    /// Only this secret, including its use in templates
    #[arg(long, value_name = "NAME", value_parser = non_empty_name)]
    secret: Option<String>,
    /// Only this service
    #[arg(long, value_name = "NAME", value_parser = non_empty_name)]
    service: Option<String>,
    /// Only this current or removed node: host name or id (not for 'audit unused')
    #[arg(long, value_name = "NODE", value_parser = non_empty_name)]
    node: Option<String>,
    /// Only this actor: an operator, the subject of a login, or a uid; for reads, a service, node, program or uid
    #[arg(long, value_name = "NAME", value_parser = non_empty_name)]
    actor: Option<String>,
    /// End of the period, in the format of --since; a date includes that day (not for 'audit unused')
    #[arg(long, value_name = "TIME", value_parser = TimeArg::parse)]
    until: Option<TimeArg>,
    #[command(flatten)]
    options: QueryOptions,
}

/// Arguments of `keyhole audit exposed`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("party").required(true))]
pub struct AuditExposedArgs {
    /// Host name or id of a current or removed node
    #[arg(long, value_name = "NODE", group = "party", value_parser = non_empty_name)]
    node: Option<String>,
    /// Name of a service
    #[arg(long, value_name = "NAME", group = "party", value_parser = non_empty_name)]
    service: Option<String>,
    /// Name or id of an operator, the subject of a login, or the uid of a local user
    #[arg(long, visible_alias = "actor", value_name = "NAME", group = "party", value_parser = non_empty_name)]
    operator: Option<String>,
    #[command(flatten)]
    options: QueryOptions,
}

/// Arguments of `keyhole secret access`.
#[derive(Debug, Args)]
pub struct SecretAccessArgs {
    /// Name or id
    secret: String,
    /// Only this service, node or operator
    #[arg(long, value_name = "NAME", value_parser = non_empty_name)]
    actor: Option<String>,
    #[command(flatten)]
    options: QueryOptions,
}

/// Rejects an empty name, which would match everything.
fn non_empty_name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("the name is empty") } else { Ok(text.to_owned()) }
}

impl AuditSearchArgs {
    pub(super) async fn run(
        mut self,
        kind: AuditKind,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let columns = match (kind, &self.secret) {
            (AuditKind::Changes, _) => &CHANGES,
            (AuditKind::Reads, None) => &READS,
            (AuditKind::Reads, Some(_)) => &READS_OF_ONE_SECRET,
            _ => {
                if self.node.is_some() || self.until.is_some() {
                    return Err(Failure::usage(
                        "'audit unused' always covers all nodes up to the present; omit --node \
                         and --until",
                    ));
                }
                self.options.since.get_or_insert(TimeArg::Ago(UNUSED_AFTER));
                &UNUSED
            }
        };
        let query = v1::AuditQuestion {
            kind: kind.into(),
            secret: self.secret.unwrap_or_default(),
            service: self.service.unwrap_or_default(),
            node: self.node.unwrap_or_default(),
            actor: self.actor.unwrap_or_default(),
            until: self.until.map_or(0, |until| until.last_nanos(console.now())),
            ..Default::default()
        };
        self.options.run_query(query, columns, global, console).await
    }
}

impl AuditExposedArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let query = v1::AuditQuestion {
            kind: AuditKind::Exposed.into(),
            service: self.service.unwrap_or_default(),
            node: self.node.unwrap_or_default(),
            actor: self.operator.unwrap_or_default(),
            ..Default::default()
        };
        self.options.run_query(query, &EXPOSED, global, console).await
    }
}

impl SecretAccessArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let query = v1::AuditQuestion {
            kind: AuditKind::Access.into(),
            secret: self.secret,
            actor: self.actor.unwrap_or_default(),
            ..Default::default()
        };
        self.options.run_query(query, &ACCESS, global, console).await
    }
}

impl QueryOptions {
    async fn run_query(
        self,
        mut query: v1::AuditQuestion,
        columns: &'static Columns,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let options =
            ListOptions { format: self.format, output: self.output, ..Default::default() };
        let listing = Listing::new(columns, &options)?;
        let now = console.now();
        query.since = self.since.map_or(0, |since| since.nanos(now));
        let ends_before_start = query.until != 0 && query.until <= query.since;
        if query.since > now || ends_before_start {
            return Err(Failure::usage(
                "--since must be in the past, and before --until; times are in UTC",
            ));
        }

        let (kind, since) = (query.kind(), query.since);
        let mut manager = ManagerClient::connect_waiting(global, SCAN_TIMEOUT).await?;
        let answer = manager.api.ask_audit(query).await?.into_inner();

        let rows: Vec<_> = answer.rows.iter().map(|entry| row(kind, entry, now)).collect();
        // The exit code must report a gap even if `head` has closed the pipe.
        let printed = console.print(&listing.show(&rows)?);
        if kind == AuditKind::Exposed {
            let earlier = answer.rows.iter().filter(|row| row.is_of_earlier_secret);
            for name in earlier.map(|row| &row.secret).collect::<BTreeSet<_>>() {
                console.note(&format!(
                    "{name}: an earlier secret had this name, and its values cannot be compared \
                     with the current secret's"
                ));
                console.note(
                    "  To tell them apart, add: \
                     --format 'table {{.Secret}}\\t{{.Versions}}\\t{{.SecretID}}'",
                );
            }
        }
        if kind == AuditKind::Reads && answer.rows.iter().any(|row| row.first < since) {
            console.note(WHOLE_DAYS);
        }
        answer.notes.iter().for_each(|note| console.note(note));
        if kind == AuditKind::Exposed && answer.rows.iter().any(|row| row.is_in_use) {
            console.note("Rotate each secret that is still in use, or its template's inputs, with --no-fallback.");
        }
        require_complete(kind, &answer, now)?;
        printed
    }
}

/// Returns an error if the answer has gaps. The error says since when the answer is complete.
fn require_complete(kind: AuditKind, answer: &v1::AuditAnswer, now: u64) -> Result<(), Failure> {
    let Some(until) = answer.gaps.iter().map(|gap| gap.until).max() else { return Ok(()) };
    let reasons = Vec::from_iter(answer.gaps.iter().map(|gap| gap.why.as_str())).join("; ");
    Err(Failure::new(match until {
        u64::MAX => format!("the result may be incomplete: {reasons}"),
        // A shorter period would only hide rows, and their secrets would stay exposed.
        _ if kind == AuditKind::Exposed => {
            format!("the result may be incomplete up to {}: {reasons}", time::rfc3339(until))
        }
        _ => {
            let next = UNIX_EPOCH + Duration::from_nanos(until) + Duration::from_secs(1);
            let next = humantime::format_rfc3339_seconds(next);
            // A gap in the reads lasts to the end of its day.
            let ahead = if until > now { ", which is in the future" } else { "" };
            format!("the result is complete only with --since {next}{ahead}: {reasons}")
        }
    }))
}

fn row(kind: AuditKind, row: &v1::AuditRow, now: u64) -> Datum {
    let secret = ("Secret", cell(&row.secret));
    let service = ("Service", cell(&row.service));
    Datum::Record(match kind {
        AuditKind::Changes => vec![
            ("Time", time::day_and_minute(row.first, now).into()),
            ("Actor", cell(&row.actor)),
            ("Action", cell(&row.action)),
            ("Change", cell(&row.text)),
            ("Outcome", cell(&row.outcome)),
            ("At", Datum::time(row.first)),
            ("Index", row.index.into()),
        ],
        AuditKind::Reads => vec![
            ("First", time::day_and_minute(row.first, now).into()),
            ("LastDay", time::day(row.last, now).into()),
            secret,
            service,
            ("Node", cell(&row.node)),
            ("Version", version_ranges(&row.versions).into()),
            ("Program", cell(&row.program)),
            ("Note", cell(&read_note(row))),
            ("Actor", cell(&row.actor)),
            ("Outcome", cell(&row.outcome)),
            ("NodeID", cell(&row.node_id)),
            ("FirstAt", Datum::time(row.first)),
            ("LastAt", Datum::time(row.last)),
            ("SecretID", cell(&row.secret_id)),
        ],
        AuditKind::Exposed => vec![
            secret,
            ("Versions", version_ranges(&row.versions).into()),
            service,
            ("Because", cell(&row.text)),
            ("StillInUse", if row.is_in_use { "yes" } else { "no" }.into()),
            ("SecretID", cell(&row.secret_id)),
        ],
        AuditKind::Unused => vec![service, secret, ("Tasks", row.count.into())],
        _ => {
            vec![("Kind", cell(&row.action)), ("Name", cell(&row.actor)), ("How", cell(&row.text))]
        }
    })
}

pub(crate) fn read_note(read: &v1::AuditRow) -> String {
    let mut notes = Vec::new();
    if !read.actor.is_empty() {
        notes.push(format!("run by {}", read.actor));
    }
    if read.is_of_earlier_secret {
        notes.push("an earlier secret with this name".to_owned());
    }
    if read.outcome == "refused" {
        notes.push("refused".to_owned());
    }
    if !read.text.is_empty() {
        notes.push(format!("in {}", read.text));
    }
    if read.count > 0 {
        notes.push(format!("{} or more opens a day", read.count));
    }
    notes.join(", ")
}

/// Formats versions as in `1, 2, 5-9`. Version 0 means unknown.
pub(crate) fn version_ranges(versions: &[u64]) -> String {
    if versions.is_empty() {
        return "earlier ones".to_owned();
    }
    let ranges: Vec<_> = versions
        .chunk_by(|previous, next| *previous != 0 && previous.checked_add(1) == Some(*next))
        .map(|run| match run {
            [0] => "unknown".to_owned(),
            [first, _, .., last] => format!("{first}-{last}"),
            _ => Vec::from_iter(run.iter().map(u64::to_string)).join(", "),
        })
        .collect();
    ranges.join(", ")
}
