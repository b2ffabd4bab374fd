//! Rotates the root CA when it is due. The leader creates the new CA, and later retires the previous
//! CAs once nobody needs them. Each manager reports when it has a certificate from the new CA.
//!
//! Invariants: a new leader continues where the previous leader stopped. A clock that is wrong for
//! less than an hour ([`CLOCK_SETTLE_DELAY`]) neither rotates the root CA nor retires a previous one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_state::{Cluster, Command, State};
use keyhole_wire::tls::key_id;
use tonic::Status;

use crate::authz::{Authorized, AuthorizedCaller, OwnWork};
use crate::ca::expires_at;
use crate::ca::successor::{new_ca, renewable_until, timestamp_from_secs};
use crate::clock::{self, CLOCK_SETTLE_DELAY, DueDate};
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;

/// How often to check for work that is due. Some work becomes due only because time has passed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn maintain_root_ca(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut changes = manager.work_due(&by);
    let mut deadlines = Deadlines::default();
    loop {
        match step(&manager, &by, &mut deadlines).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot continue the root CA rotation; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        // Some work becomes due at a certain time, without a change of the state. So wait only for
        // a short time.
        if let Ok(Err(_closed)) = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

enum CaStep {
    Nothing,
    Propose(Box<Command>),
    /// A new root CA, unless it would lock out connected nodes.
    NewCa,
}

/// Followers track these too, so that a new leader does not have to wait again.
#[derive(Default)]
struct Deadlines {
    /// The current root CA's number and expiry, cached so that its certificate is parsed only once.
    expiry: Option<(u32, u64)>,
    /// The current root CA expires soon.
    new_ca: DueDate,
    /// All previous root CAs have reached their time limit.
    former_cas: DueDate,
}

impl Deadlines {
    /// When the current root CA expires, in Unix seconds.
    fn expiry(&mut self, cluster: &Cluster) -> u64 {
        if let Some((number, expiry)) = self.expiry
            && number == cluster.ca_number
        {
            return expiry;
        }
        let expiry = expires_at(&cluster.ca_certificate);
        self.expiry = Some((cluster.ca_number, expiry));
        expiry
    }
}

/// Does the next piece of work. Returns `false` if nothing was done.
async fn step(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    deadlines: &mut Deadlines,
) -> Result<bool, String> {
    let is_leader = manager.replica_status(by).is_leader;
    let next_step = manager.view(by, |state| match state.cluster() {
        Some(cluster) => next_step(manager, is_leader, state, cluster, deadlines),
        None => CaStep::Nothing,
    });
    let command = match next_step {
        CaStep::Nothing => return Ok(false),
        CaStep::Propose(command) => *command,
        CaStep::NewCa => {
            let blocker = ca_rotation_blocker(manager, by).await;
            if blocker.is_some() {
                // This check asks all managers for their nodes. Without a pause, every change would
                // cause another check.
                tokio::time::sleep(RETRY_DELAY).await;
                return Ok(false);
            }
            tracing::info!(
                "rotating the root CA, because it expires soon or a manager that held its key was \
                 removed or demoted"
            );
            let new = manager.view_cluster(by, |state, cluster| {
                Ok(new_ca(state, cluster, &manager.keyring).map_err(|error| error.to_string()))
            });
            Command::RotateCa(Box::new(new.map_err(|status| status.message().to_owned())??))
        }
    };
    manager.propose_if_due(by, command).await.map(|()| true)
}

/// The reason why there cannot be a new root CA now. `None` if a new root CA is possible.
pub(crate) async fn ca_rotation_blocker(
    manager: &Manager,
    by: &AuthorizedCaller,
) -> Option<String> {
    let behind = manager.view(by, |state| state.nodes_locked_out_by_ca_rotation(clock::now()));
    if behind.is_empty() {
        return None;
    }
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    let count = behind.into_iter().filter(|node| sessions.view(*node).connected).count();
    if count == 0 {
        return None;
    }
    Some(format!(
        "rotating the root CA again would lock out connected nodes that have no certificate from \
         the newest root CA yet ({count} remaining); try again in a minute"
    ))
}

fn next_step(
    manager: &Manager,
    is_leader: bool,
    state: &State,
    cluster: &Cluster,
    deadlines: &mut Deadlines,
) -> CaStep {
    let own = manager.own.member;
    let now = clock::now();
    if cluster.uncertified.contains(&own) && has_current_certificate(manager, cluster) {
        let ca_number = cluster.ca_number;
        return CaStep::Propose(Box::new(Command::NoteCertificate { member: own, ca_number }));
    }
    let expires_soon = state.new_ca_is_due(
        timestamp_from_secs(deadlines.expiry(cluster)),
        timestamp_from_secs(renewable_until()),
    );
    let new_ca = deadlines.new_ca.debounce(expires_soon, CLOCK_SETTLE_DELAY) || cluster.new_ca_due;
    // Until the expiry is certain, each manager only distrusts these CAs locally, which is reversible.
    let former_cas = &cluster.former_cas;
    let all_expired = !former_cas.is_empty() && former_cas.iter().all(|former| former.until <= now);
    let certain = deadlines.former_cas.debounce(all_expired, CLOCK_SETTLE_DELAY) || !all_expired;
    if is_leader && new_ca {
        CaStep::NewCa
    } else if is_leader && certain && state.can_drop_former_cas(now) {
        CaStep::Propose(Box::new(Command::ForgetFormerCas))
    } else {
        CaStep::Nothing
    }
}

/// Whether the current root CA has signed this manager's certificate.
fn has_current_certificate(manager: &Manager, cluster: &Cluster) -> bool {
    manager
        .tls
        .identity()
        .is_some_and(|own| own.subject().authority == key_id(&cluster.ca_certificate))
}

fn needs_new_certificate(manager: &Manager, by: &AuthorizedCaller) -> bool {
    manager.view(by, |state| {
        state.cluster().is_some_and(|cluster| !has_current_certificate(manager, cluster))
    })
}

/// Waits until this manager has a certificate of the current root CA. After a change of the CA,
/// this takes a moment. Fails if it takes too long.
pub(crate) async fn wait_for_current_certificate(
    manager: &Manager,
    by: &AuthorizedCaller,
) -> Result<(), Status> {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
    let settled = async {
        while needs_new_certificate(manager, by) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(SETTLE_TIMEOUT, settled).await.map_err(|_| {
        Status::unavailable("this manager has no certificate from the new root CA yet; try again")
    })
}

/// Waits until this manager needs a new certificate because the root CA has changed.
pub(super) async fn wait_for_ca_change(manager: &Manager, by: &Authorized<OwnWork>) {
    let mut changes = manager.work_due(by);
    let mut last_checked = None;
    loop {
        let current = manager.view(by, |state| state.cluster().map(|cluster| cluster.ca_number));
        if current.is_some() && current != last_checked {
            last_checked = current;
            if needs_new_certificate(manager, by) {
                return;
            }
        }
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
