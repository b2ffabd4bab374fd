//! `keyhole manager ls`, `promote`, `demote`, `rm` and `transfer-leader`: commands about the
//! cluster's managers.

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::{manager_role, manager_status, natural};

use crate::wait::WaitTimeout;

pub(super) static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        ("Role", "ROLE"),
        ("Address", "ADDRESS"),
        ("Behind", "BEHIND"),
        ("Version", "VERSION"),
        ("Member", "MEMBER"),
        ("Trouble", "TROUBLE"),
    ],
    table: &["ID", "Hostname", "Status", "Role", "Address", "Behind", "Version", "Trouble"],
    filters: &["id", "name", "names", "status", "role"],
};

/// Arguments of `keyhole manager ls`.
#[derive(Debug, Args)]
pub struct ManagerLsArgs {
    #[command(flatten)]
    options: ListOptions,
    /// Wait until N voting managers are reachable
    #[arg(long, value_name = "N")]
    wait: Option<usize>,
    #[command(flatten)]
    timeout: WaitTimeout,
}

/// Lists the managers. Fails if a leader can reach fewer than `needed` voters.
async fn fetch_managers(
    global: &GlobalOptions,
    needed: usize,
) -> Result<Vec<v1::ManagerInfo>, Failure> {
    let mut manager = ManagerClient::connect(global).await?;
    let managers = manager.api.list_managers(v1::ListRequest {}).await?.into_inner().managers;
    let has_leader = managers.iter().any(|manager| manager.leader);
    // A manager counts as reachable for a moment after it has stopped, but reports no version.
    let is_up = |manager: &v1::ManagerInfo| manager.reached && !manager.version.is_empty();
    let ready =
        managers.iter().filter(|manager| has_leader && manager.voter && is_up(manager)).count();
    if ready < needed {
        return Err(Failure::new(format!("{ready} of {needed} voting managers are reachable")));
    }
    Ok(managers)
}

/// Runs `keyhole manager ls`.
pub(crate) async fn list(
    ManagerLsArgs { options, wait, timeout }: &ManagerLsArgs,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    let mut managers = match *wait {
        Some(needed) => {
            timeout
                .retry(console, "the managers", async || fetch_managers(global, needed).await)
                .await?
        }
        None => fetch_managers(global, 0).await?,
    };
    managers.retain(|manager| {
        let subject = FilterSubject {
            id: &manager.id,
            name: &manager.hostname,
            labels: None,
            properties: &[("status", manager_status(manager)), ("role", manager_role(manager))],
        };
        Filter::matches(&options.filters, &subject)
    });
    managers.sort_by(|a, b| {
        natural::compare(&a.hostname, &b.hostname).then_with(|| a.member.cmp(&b.member))
    });
    let rows: Vec<_> = managers.iter().map(row).collect();
    console.print(&listing.show(&rows)?)
}

fn row(manager: &v1::ManagerInfo) -> Datum {
    Datum::Record(vec![
        ("ID", cell(&manager.id)),
        ("Hostname", cell(&manager.hostname)),
        ("Status", manager_status(manager).into()),
        ("Role", manager_role(manager).into()),
        ("Address", cell(&manager.address)),
        ("Behind", manager.behind.to_string().into()),
        ("Version", cell(&manager.version)),
        ("Member", manager.member.to_string().into()),
        ("Trouble", (&manager.trouble).into()),
    ])
}

/// The managers that a command is about.
#[derive(Debug, Args)]
pub struct ManagerSelection {
    /// Host names, addresses or ids; the first 12 characters of an id are enough
    #[arg(required = true, value_name = "MANAGER")]
    managers: Vec<String>,
}

impl ManagerSelection {
    pub(crate) async fn promote(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let promote = async |console: &mut Console, name: &str| {
            let member = manager.api.promote_manager(object_request(name)).await?.into_inner();
            print_role_change(console, &member)
        };
        let (_, outcome) = for_each(console, &self.managers, promote).await;
        outcome
    }

    pub(crate) async fn demote(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let demote = async |console: &mut Console, name: &str| {
            let member = manager.api.demote_manager(object_request(name)).await?.into_inner();
            print_role_change(console, &member)
        };
        let (demoted, outcome) = for_each(console, &self.managers, demote).await;
        if !demoted.is_empty() {
            // A needless warning does no harm.
            let cluster = manager.api.cluster_status(v1::ClusterStatusRequest {}).await;
            let cluster = cluster.map(tonic::Response::into_inner).unwrap_or_default();
            warn_of_new_key_files(console, &cluster);
            warn_of_stale_tokens(console, &cluster);
        }
        outcome
    }

    pub(crate) async fn remove(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        // A manager that removes itself answers no further request.
        let cluster = manager.api.cluster_status(v1::ClusterStatusRequest {}).await;
        let remove = async |console: &mut Console, name: &str| {
            let removed = manager.api.remove_manager(object_request(name)).await?.into_inner();
            console.line(&removed.name)
        };
        let (removed, outcome) = for_each(console, &self.managers, remove).await;
        if let Ok(cluster) = cluster
            && !removed.is_empty()
        {
            warn_of_stale_tokens(console, cluster.get_ref());
        }
        outcome
    }
}

/// Warns that the managers replace their key files. With autolock, they have none.
pub(crate) fn warn_of_new_key_files(console: &mut Console, cluster: &v1::ClusterInfo) {
    if !cluster.autolock {
        console.warn("each manager replaces its key file, so update any copies that you keep");
    }
}

pub(crate) const STALE_TOKENS: &str = "the join tokens have changed, so update your machine templates; \
     'keyhole status' shows how to print each new token";

/// Call this after a command that replaces the join tokens.
pub(crate) fn warn_of_stale_tokens(console: &mut Console, cluster: &v1::ClusterInfo) {
    if cluster.has_group_tokens {
        console.warn(STALE_TOKENS);
    }
}

/// Prints a manager's id. It also warns if the manager does not have its new role yet.
fn print_role_change(console: &mut Console, manager: &v1::ManagerInfo) -> Result<(), Failure> {
    if manager.voter != manager.voter_wanted {
        console.warn(&format!("manager {}: {}", manager.hostname, manager.trouble));
    }
    console.line(&manager.id)
}

/// Arguments of `keyhole manager transfer-leader`.
#[derive(Debug, Args)]
pub struct ManagerTransferLeaderArgs {
    /// Manager to lead next; default: the most up-to-date one
    #[arg(value_name = "MANAGER")]
    manager: Option<String>,
}

impl ManagerTransferLeaderArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let to = self.manager.unwrap_or_default();
        let request = v1::TransferRequest { to: to.clone() };
        let response = manager.api.transfer_leader(request).await;
        let leader = match to.as_str() {
            "" => response?,
            name => response.map_err(failure_about(name))?,
        };
        console.line(&leader.into_inner().id)
    }
}
