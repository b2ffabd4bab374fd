//! `keyhole task`: adds, lists and removes the tasks of this node. `task add` registers a cgroup
//! whose processes are already running.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use keyhole_client::connection;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell, truncate_id};
use keyhole_terminal::text::time::parse_duration;
use keyhole_terminal::text::{natural, time};

/// Default limit for waiting until a task has its files.
pub(crate) const DEFAULT_WAIT: &str = "10s";

/// The commands below `keyhole task`.
#[derive(Debug, Subcommand)]
pub(crate) enum TaskCommand {
    /// Register a cgroup as a task of a service
    #[command(after_help = "Examples:\n  \
        keyhole task add --service web --pid $(pidof -s nginx)\n  \
        keyhole task add --service web --cgroup /sys/fs/cgroup/system.slice/nginx.service")]
    Add(TaskAddArgs),
    /// List the tasks of this node
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole task ls\n  \
        keyhole task ls -q -f service=web", &COLUMNS)
    )]
    Ls(TaskLsArgs),
    /// Let tasks of this node open their files that have window=
    #[command(
        after_help = "Examples:\n  keyhole task open-window nginx && docker kill -s HUP nginx"
    )]
    OpenWindow {
        /// Name of a service, or id of a task
        #[arg(value_name = "SERVICE|TASK")]
        service: String,
    },
    /// Remove tasks; their processes keep running without their secrets
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  keyhole task rm $(keyhole task ls -q -f service=web)"
    )]
    Rm(TaskRmArgs),
}

/// Arguments of `keyhole task add`.
#[derive(Debug, Args)]
pub(crate) struct TaskAddArgs {
    /// Service of the task, by name or id
    #[arg(long, value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    which: ProcessSelection,
    /// Allow a cgroup that a user other than root can move processes into
    #[arg(long)]
    allow_delegated: bool,
    /// Time to wait for the task's files
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = DEFAULT_WAIT)]
    wait: Duration,
}

/// Selects the processes of the new task.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct ProcessSelection {
    /// Directory of the cgroup
    #[arg(long, value_name = "PATH")]
    cgroup: Option<PathBuf>,
    /// Process in the cgroup
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(u32).range(1..))]
    pid: Option<u32>,
}

/// Arguments of `keyhole task ls`.
#[derive(Debug, Args)]
pub(crate) struct TaskLsArgs {
    #[command(flatten)]
    list: ListOptions,
    /// Do not truncate ids
    #[arg(long)]
    no_trunc: bool,
}

/// Arguments of `keyhole task rm`.
#[derive(Debug, Args)]
pub(crate) struct TaskRmArgs {
    /// Ids of tasks; the first 12 characters are enough
    #[arg(required = true, value_name = "TASK")]
    tasks: Vec<String>,
}

/// The time in milliseconds, for a request to the node.
pub(crate) fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

impl TaskCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Add(add) => add.run(global, console).await,
            Self::Ls(ls) => ls.run(global, console).await,
            Self::OpenWindow { service } => open_window(service, global, console).await,
            Self::Rm(rm) => rm.run(global, console).await,
        }
    }
}

async fn open_window(
    which: String,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let mut node = connection::node(&global.node_socket).await?;
    let opened = node.open_task_windows(v1::OpenTaskWindowsRequest { which }).await?.into_inner();
    if opened.tasks.is_empty() {
        console.warn("none of these tasks has a file with window=");
    }
    opened.tasks.iter().try_for_each(|task| console.line(&task.id))
}

impl TaskAddArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let request = v1::AddTaskRequest {
            service: self.service,
            which: self.which.to_proto()?,
            allow_delegated: self.allow_delegated,
            wait_millis: millis(self.wait),
        };
        let mut node = connection::node_waiting(&global.node_socket, self.wait).await?;
        let response = node.add_task(request);
        let task = console.while_waiting("the task's files", response).await?.into_inner();
        if task.state != "Running" {
            console.warn(&format!("the task is {}: {}", task.state, task.reason));
        }
        console.line(&task.id)
    }
}

impl ProcessSelection {
    fn to_proto(&self) -> Result<Option<v1::add_task_request::Which>, Failure> {
        use v1::add_task_request::Which;
        Ok(match (&self.cgroup, self.pid) {
            (Some(path), _) => {
                let path = std::path::absolute(path).map_err(|error| {
                    Failure::new(format!("--cgroup {}: {error}", path.display()))
                })?;
                let text = path.into_string().map_err(|path| {
                    Failure::new(format!("--cgroup {}: not UTF-8", path.to_string_lossy()))
                })?;
                Some(Which::Cgroup(text))
            }
            (None, pid) => pid.map(Which::Pid),
        })
    }
}

static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Service", "SERVICE"),
        ("State", "STATE"),
        ("Since", "SINCE"),
        ("Files", "FILES"),
        ("Cgroup", "CGROUP"),
        ("Error", "ERROR"),
        ("Mount", "MOUNT"),
        ("View", "VIEW"),
        ("Pod", "POD"),
    ],
    table: &["ID", "Service", "Pod", "State", "Since", "Files", "Cgroup", "Error"],
    filters: &["id", "service", "state"],
};

impl TaskLsArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let listing = Listing::new(&COLUMNS, &self.list)?;
        let mut node = connection::node(&global.node_socket).await?;
        let mut tasks = node.list_tasks(v1::ListTasksRequest {}).await?.into_inner().tasks;
        tasks.retain(|task| {
            let subject = FilterSubject {
                id: &task.id,
                name: &task.service,
                labels: None,
                properties: &[("service", &task.service), ("state", &task.state)],
            };
            Filter::matches(&self.list.filters, &subject)
        });
        tasks.sort_by(|a, b| {
            natural::compare(&a.service, &b.service).then_with(|| a.since.cmp(&b.since))
        });
        let full_ids = self.no_trunc || self.list.quiet;
        let now = console.now();
        let rows: Vec<_> = tasks.iter().map(|task| row(task, full_ids, now)).collect();
        console.print(&listing.show(&rows)?)
    }
}

fn row(task: &v1::NodeTask, full_ids: bool, now: u64) -> Datum {
    Datum::Record(vec![
        ("ID", cell(truncate_id(&task.id, full_ids))),
        ("Service", cell(&task.service)),
        ("State", cell(&task.state)),
        ("Since", time::ago(task.since, now).into()),
        ("Files", cell(&task.files.join(","))),
        ("Cgroup", cell(&task.cgroup)),
        ("Error", cell(&task.reason)),
        ("Mount", cell(&task.mount)),
        ("View", cell(&task.view)),
        ("Pod", cell(&task.pod)),
    ])
}

impl TaskRmArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let mut node = connection::node(&global.node_socket).await?;
        let mut outcome = Ok(());
        for id in self.tasks {
            match node.remove_task(v1::RemoveTaskRequest { id: id.clone() }).await {
                Ok(removed) => console.line(&removed.get_ref().id)?,
                Err(status) => {
                    console.report(&Failure::from(status).about(&id), 1);
                    outcome = Err(Failure::reported());
                }
            }
        }
        outcome
    }
}
