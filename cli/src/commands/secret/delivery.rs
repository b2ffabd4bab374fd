//! Shows which version of a secret the nodes have: `--wait` after a change, and
//! `keyhole secret status`.

use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use keyhole_domain::Verdict;
use keyhole_proto::v1;
use tokio::time::{Instant, sleep, timeout_at};

use super::{readers, survival};
use crate::client::manager::{ManagerClient, about, object};
use crate::options::global::GlobalOptions;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::render::datum::Datum;
use crate::terminal::render::filter::{Filter, FilterSubject};
use crate::terminal::render::listing::{Columns, ListOptions, Listing, cell, short};
use crate::terminal::text::natural;

/// Options for waiting until a change has reached the nodes.
#[derive(Debug, Args)]
pub(crate) struct WaitOptions {
    /// Wait until all nodes show the change; with =read, until nobody has an old version
    #[arg(long, value_name = "read", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait: Option<WaitFor>,
    /// Stop waiting after this time, with exit code 1
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, requires = "wait")]
    wait_timeout: Option<Duration>,
}

/// What `--wait` waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitFor {
    /// `--wait=false`, as a variable may say it.
    Nothing,
    /// All nodes show the change.
    Shown,
    /// No process has an old version any more.
    Read,
}

impl FromStr for WaitFor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "read" => Ok(Self::Read),
            // Variables and the options file have these words for other options without a value.
            "true" | "yes" | "on" | "1" | "y" | "t" => Ok(Self::Shown),
            "false" | "no" | "off" | "0" | "n" | "f" => Ok(Self::Nothing),
            _ => Err("write --wait or --wait=read".to_owned()),
        }
    }
}

/// The time between two looks at who has read a secret.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a restarted program may take to read the new version, without `--wait-timeout`.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);
/// How much longer than `--wait-timeout` the command waits to see that programs survive.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How many programs an error names.
const NAMED: usize = 20;
/// The longest wait is 100 years. The sum of a larger limit and the current time could overflow.
const MAX_WAIT_TIMEOUT: Duration = Duration::from_secs(3_600 * 24 * 36_500);

impl WaitOptions {
    /// Whether `--wait=false` was given.
    pub(super) fn is_off(&self) -> bool {
        self.wait == Some(WaitFor::Nothing)
    }

    /// Whether there is something to wait for.
    pub(super) fn is_on(&self) -> bool {
        self.wait.is_some() && !self.is_off()
    }

    /// These options with `--wait`, unless they say more or switch it off.
    pub(super) fn at_least_shown(&self) -> Self {
        Self { wait: self.wait.or(Some(WaitFor::Shown)), ..*self }
    }

    /// How long to wait at most.
    pub(super) fn limit(&self) -> Option<Duration> {
        self.wait_timeout
    }

    /// Refuses `--wait=read` for commands that are not about a secret.
    pub(in crate::commands) fn without_read(&self) -> Result<(), Failure> {
        match self.wait {
            Some(WaitFor::Read) => Err(Failure::usage(
                "--wait=read is for secrets: 'keyhole secret rotate --wait=read'; here, use --wait",
            )),
            _ => Ok(()),
        }
    }

    /// With `--wait`, waits until the nodes show the changed secrets.
    pub(super) async fn run(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        changed: &[v1::SecretChanged],
    ) -> Result<(), Failure> {
        let revisions = changed.iter().filter_map(|c| c.revision);
        let revision = revisions.max_by_key(|r| (r.incarnation, r.index));
        let secrets = changed.iter().map(|c| c.id.clone()).collect();
        let began = Instant::now();
        self.until(manager, console, v1::WatchDeliveryRequest { revision, secrets, ..Default::default() }).await?;
        match self.wait {
            Some(WaitFor::Read) => self.until_read(manager, console, changed, began).await,
            _ => Ok(()),
        }
    }

    /// Waits until no process has an old version of the secrets, and the programs have survived the new one.
    async fn until_read(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        changed: &[v1::SecretChanged],
        began: Instant,
    ) -> Result<(), Failure> {
        loop {
            let mut look = Look::default();
            for secret in changed {
                let status = manager.api.secret_status(object(&secret.id)).await;
                let status = status.map_err(|status| {
                    Failure::while_waiting("the change is made", "secret status", &status)
                })?;
                look.add(secret, status.get_ref())?;
            }
            let open: Vec<&String> =
                look.users.iter().chain(&look.unproven).chain(&look.lacking).collect();
            let is_only_lacking = open.len() == look.lacking.len();
            let limit = self.wait_timeout.or(is_only_lacking.then_some(SUCCESSOR_TIMEOUT));
            // A short limit must not fail only because the last program has to be watched for a moment.
            let grace = if look.users.is_empty() { TRIAL_TIMEOUT } else { Duration::ZERO };
            let is_late = limit.is_some_and(|limit| began.elapsed() >= limit.saturating_add(grace));
            if let (Some(first), true) = (open.first(), look.deaths.is_empty() && !is_late) {
                console.progress(&format!("{} left, such as {first}", open.len()));
                sleep(LOOK_INTERVAL).await;
                continue;
            }
            console.progress("");
            return look.outcome();
        }
    }

    /// With `--wait`, waits until the nodes have the revision in `request`. A revision is one state
    /// of the cluster. If `request` names secrets, only nodes with one of these secrets count.
    /// Otherwise all nodes with tasks count.
    pub(in crate::commands) async fn until(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        request: v1::WatchDeliveryRequest,
    ) -> Result<(), Failure> {
        if matches!(self.wait, None | Some(WaitFor::Nothing)) {
            return Ok(());
        }
        let failed = |status: tonic::Status| {
            Failure::while_waiting("the change is made", "secret status", &status)
        };
        let mut stream = manager.api.watch_delivery(request).await.map_err(failed)?.into_inner();
        let patience = self.wait_timeout.unwrap_or(MAX_WAIT_TIMEOUT).min(MAX_WAIT_TIMEOUT);
        let deadline = Instant::now() + patience;
        let mut last = v1::DeliveryProgress::default();
        let ended = loop {
            match timeout_at(deadline, stream.message()).await {
                // Only nodes without a connection are left.
                Err(_) if last.waiting.is_empty() && !last.unreachable.is_empty() => break Ok(()),
                Err(_) => break Err(Failure::new(late(&last, patience))),
                Ok(Err(status)) => break Err(failed(status)),
                Ok(Ok(None)) => break Ok(()),
                Ok(Ok(Some(progress))) => {
                    console.progress(&progress_line(&progress));
                    last = progress;
                }
            }
        };
        console.progress("");
        ended?;
        if !last.unreachable.is_empty() {
            return Err(Failure::new(format!(
                "the change is made, but not delivered to {}: no connection; they get it when they connect again",
                last.unreachable.join(", ")
            )));
        }
        if !last.waiting.is_empty() {
            return Err(Failure::new(format!(
                "the manager stopped reporting before {} had the change; check with 'keyhole secret status'",
                last.waiting.join(", ")
            )));
        }
        Ok(())
    }
}

/// What one look at the changed secrets has shown. Each text begins with the name of its secret.
#[derive(Default)]
struct Look {
    users: Vec<String>,
    unproven: Vec<String>,
    /// Restarted programs without a successor.
    lacking: Vec<String>,
    deaths: Vec<String>,
    /// The commands that take the change back.
    rollbacks: Vec<String>,
    advice: Option<String>,
}

impl Look {
    fn add(
        &mut self,
        changed: &v1::SecretChanged,
        status: &v1::SecretDelivery,
    ) -> Result<(), Failure> {
        let name = &changed.name;
        if status.current != changed.version {
            return Err(Failure::new(format!(
                "{name} was changed again meanwhile, and is at version {} now; see 'keyhole secret status {name}'",
                status.current
            )));
        }
        let named = |texts: Vec<String>| texts.into_iter().map(|text| format!("{name}: {text}"));
        self.users.extend(named(readers::users(status)));
        self.unproven.extend(named(survival::unproven(status)));
        self.lacking.extend(named(survival::without_successor(status)));
        self.deaths.extend(named(survival::deaths(status)));
        self.rollbacks
            .extend((status.previous != 0).then(|| format!("'keyhole secret rollback {name}'")));
        self.advice = self.advice.take().or_else(|| readers::advice(status));
        Ok(())
    }

    fn outcome(self) -> Result<(), Failure> {
        let back = match self.rollbacks.as_slice() {
            [] => "rotate to a value that works".to_owned(),
            rollbacks => format!("go back with {}", some_of(rollbacks, " and ")),
        };
        let why = if !self.deaths.is_empty() {
            format!("programs have ended: {}; {back}", some_of(&self.deaths, "; "))
        } else if !self.users.is_empty() {
            let advice = self.advice.map(|advice| format!(", or {advice}")).unwrap_or_default();
            let users = some_of(&self.users, "; ");
            format!(
                "old versions are still in use: {users}; restart or reload these programs{advice}"
            )
        } else if !self.lacking.is_empty() {
            format!("programs have ended: {}; start them, or {back}", some_of(&self.lacking, "; "))
        } else if !self.unproven.is_empty() {
            format!("its outcome is not known for {}", some_of(&self.unproven, "; "))
        } else {
            return Ok(());
        };
        Err(Failure::new(format!("the change is made, but {why}")))
    }
}

/// The first texts, and how many more there are.
fn some_of(texts: &[String], between: &str) -> String {
    let (named, more) = texts.split_at(texts.len().min(NAMED));
    match more.len() {
        0 => named.join(between),
        more => format!("{}{between}{more} more", named.join(between)),
    }
}

fn progress_line(progress: &v1::DeliveryProgress) -> String {
    let v1::DeliveryProgress { nodes, delivered, waiting, .. } = progress;
    match waiting.as_slice() {
        [] => format!("delivered to {delivered} of {nodes} nodes"),
        waiting => {
            let shown = waiting.iter().take(5).map(String::as_str).collect::<Vec<_>>().join(", ");
            let more = if waiting.len() > 5 { ", ..." } else { "" };
            format!("delivered to {delivered} of {nodes} nodes; waiting for {shown}{more}")
        }
    }
}

fn late(last: &v1::DeliveryProgress, patience: Duration) -> String {
    let waiting = match last.waiting.as_slice() {
        [] => "the manager's answer".to_owned(),
        nodes => nodes.join(", "),
    };
    format!(
        "gave up after {} waiting for {waiting}; the change is made: check its delivery with 'keyhole secret status'",
        humantime::format_duration(patience)
    )
}

/// Arguments of `keyhole secret status`.
#[derive(Debug, Args)]
pub(crate) struct SecretStatusArgs {
    /// Name, id or beginning of the id
    secret: String,
    /// Print whole ids
    #[arg(long)]
    no_trunc: bool,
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
    ],
    table: &[
        "ID", "Service", "Pod", "Template", "Node", "Version", "Entitled", "State", "LastRead",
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
        Filter::check_values(&self.list.filters, "state", &STATES).map_err(Failure::usage)?;
        let mut manager = ManagerClient::connect(global).await?;
        let delivery = manager.api.secret_status(object(&self.secret)).await;
        let mut delivery = delivery.map_err(about(&self.secret))?.into_inner();
        delivery.tasks.sort_by(|a, b| {
            let by = |x: &v1::TaskDelivery, y: &v1::TaskDelivery| {
                natural::compare(&x.service, &y.service)
            };
            by(a, b)
                .then_with(|| natural::compare(&a.hostname, &b.hostname))
                .then_with(|| a.task.cmp(&b.task))
        });
        let whole = self.no_trunc || self.list.quiet;
        let rows = delivery.tasks.iter().filter(|task| {
            let others = [
                ("service", task.service.as_str()),
                ("node", &task.hostname),
                ("state", state(task)),
            ];
            let subject = FilterSubject {
                id: &task.task,
                name: &task.service,
                labels: None,
                others: &others,
            };
            Filter::admit(&self.list.filters, &subject)
        });
        let now = console.now();
        let rows: Vec<_> = rows.map(|task| row(task, whole, now)).collect();
        let is_table = self.list.format.is_none() && !self.list.quiet;
        if is_table {
            console.note(&readers::summary(&delivery));
            for v1::TrialInfo { version, canaries, .. } in delivery.trial.iter() {
                for canary in canaries {
                    let ended = if canary.is_running { "" } else { ", which has ended" };
                    console.note(&format!(
                        "{}: version {version} is on trial in {}{ended}",
                        delivery.name,
                        super::canary::place(canary)
                    ));
                }
            }
        } else if let Some(hidden) = readers::hidden(&delivery) {
            console.warn(&format!("the list lacks {hidden}"));
        }
        console.print(&listing.show(&rows)?)?;
        if let (Some(advice), true) = (readers::advice(&delivery), is_table) {
            console.note(&format!("Reload or restart the program, or {advice}."));
        }
        Ok(())
    }
}

const STATES: [&str; 6] = ["current", "outdated", "unknown", "behind", "pending", "unreachable"];

fn state(task: &v1::TaskDelivery) -> &'static str {
    match task {
        v1::TaskDelivery { connected: false, .. } => "unreachable",
        v1::TaskDelivery { version: 0, .. } => "pending",
        v1::TaskDelivery { version, entitled, .. } if version == entitled => {
            match readers::is_outdated(task) {
                Verdict::Yes => "outdated",
                Verdict::NotKnown => "unknown",
                Verdict::No => "current",
            }
        }
        _ => "behind",
    }
}

/// How far a task has come with the version that it should have, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::commands) enum TaskProgress {
    /// It is `current`, and has read the version.
    Read,
    /// It is `current`, because no process has any version.
    Delivered,
    /// It is `behind` or `pending`.
    Waiting,
    /// It is `unknown` or `unreachable`.
    Unknown,
    Outdated,
}

pub(in crate::commands) fn progress(task: &v1::TaskDelivery) -> TaskProgress {
    let has_read = task.reads.as_ref().is_some_and(|reads| reads.version == task.version);
    match readers::is_outdated(task) {
        _ if !task.connected => TaskProgress::Unknown,
        _ if task.version == 0 || task.version != task.entitled => TaskProgress::Waiting,
        Verdict::Yes => TaskProgress::Outdated,
        Verdict::NotKnown => TaskProgress::Unknown,
        Verdict::No if has_read => TaskProgress::Read,
        Verdict::No => TaskProgress::Delivered,
    }
}

fn row(task: &v1::TaskDelivery, whole: bool, now: u64) -> Datum {
    let version = match task.version {
        0 => "-".to_owned(),
        version => version.to_string(),
    };
    Datum::Record(vec![
        ("ID", cell(short(&task.task, whole))),
        ("Service", cell(&task.service)),
        ("Node", cell(&task.hostname)),
        ("NodeID", cell(&task.node)),
        ("Version", version.into()),
        ("Entitled", task.entitled.to_string().into()),
        ("State", state(task).into()),
        ("LastRead", cell(&readers::last_read(task, now))),
        ("Pod", cell(&task.pod)),
        ("Template", cell(&task.template)),
    ])
}
