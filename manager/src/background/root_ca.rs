//! Replaces the root CA when this is due. The leader makes the new CA. Later, when nobody needs the
//! previous CAs any more, the leader ends the trust in them. Each manager reports to the cluster
//! when it has a certificate of the new CA.
//!
//! Invariants: a new leader continues where the previous leader stopped. A clock that is wrong for
//! less than an hour ([`CLOCK_DOUBT_DELAY`]) neither replaces the root CA nor ends the trust in a previous one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_state::{Cluster, Command, State};
use keyhole_wire::tls::key_id;
use tonic::Status;

use crate::authz::{Action, Authorized, OwnWork};
use crate::ca::expires_at;
use crate::ca::successor::{new_ca, renewable_until, seconds};
use crate::clock::{self, CLOCK_DOUBT_DELAY, DueDate};
use crate::manager::Manager;
use crate::other_managers::ClusterSessions;

/// How often to check for work that is due. Some work becomes due only because time has passed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Makes new root CAs, and ends the trust in previous root CAs. This goes on for as long as the
/// manager runs.
pub(crate) async fn keep_ca(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut changes = manager.work_due(&by);
    let mut dates = Dates::default();
    loop {
        match step(&manager, &by, &mut dates).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "a change of the root CA has to wait");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        // Some work becomes due at a certain time, without a change of the state. So wait only for
        // a short time.
        if let Ok(Err(_stops)) = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

/// What has to be done next.
enum CaStep {
    Nothing,
    Told(Box<Command>),
    /// A new root CA, unless it would lock out connected nodes.
    NewCa,
}

/// What is due at a date. Followers keep this too, so a new leader does not have to wait again.
#[derive(Default)]
struct Dates {
    /// The number of the current root CA, and when it expires. Because of this field, the CA's
    /// certificate is parsed only once.
    end: Option<(u32, u64)>,
    /// The current root CA expires soon.
    new_ca: DueDate,
    /// All previous root CAs have reached their time limit.
    former_cas: DueDate,
}

impl Dates {
    /// When the current root CA expires, in Unix seconds.
    fn end(&mut self, cluster: &Cluster) -> u64 {
        let known = self.end.filter(|(number, _)| *number == cluster.ca_number);
        let new = || (cluster.ca_number, expires_at(&cluster.ca_certificate));
        self.end.insert(known.unwrap_or_else(new)).1
    }
}

/// Does the next piece of work. Returns `false` if nothing was done.
async fn step(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    dates: &mut Dates,
) -> Result<bool, String> {
    let leads = manager.replica_status(by).is_leader;
    let due = manager.view(by, |state| match state.cluster() {
        Some(cluster) => due(manager, leads, state, cluster, dates),
        None => CaStep::Nothing,
    });
    let command = match due {
        CaStep::Nothing => return Ok(false),
        CaStep::Told(command) => *command,
        CaStep::NewCa if would_leave_behind(manager, by).await.is_some() => {
            // This check asks all managers for their nodes. Without a pause, every change would
            // cause another check.
            tokio::time::sleep(RETRY_DELAY).await;
            return Ok(false);
        }
        CaStep::NewCa => {
            tracing::info!(
                "the root CA expires soon, or a manager that knew its key is gone: making a new CA"
            );
            let new = manager.view_cluster(by, |state, cluster| {
                Ok(new_ca(state, cluster, manager.keyring.own()).map_err(|error| error.to_string()))
            });
            Command::RotateCa(Box::new(new.map_err(|status| status.message().to_owned())??))
        }
    };
    manager.propose_if_due(by, command).await.map(|()| true)
}

/// The reason why there cannot be a new root CA now. `None` if a new root CA is possible.
pub(crate) async fn would_leave_behind<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
) -> Option<String> {
    let behind = manager.view(by, |state| state.left_behind_by_another_ca(clock::now()));
    if behind.is_empty() {
        return None;
    }
    let seen = ClusterSessions::gather(manager, BTreeSet::new()).await;
    let count = behind.into_iter().filter(|node| seen.view(*node).connected).count();
    (count > 0).then(|| {
        format!(
            "another new root CA would lock out {count} connected nodes, because they have no certificate of the \
             newest root CA yet; try again in a minute"
        )
    })
}

fn due(
    manager: &Manager,
    leads: bool,
    state: &State,
    cluster: &Cluster,
    dates: &mut Dates,
) -> CaStep {
    let own = manager.own.member;
    let now = clock::now();
    if cluster.uncertified.contains(&own) && is_of(manager, cluster) {
        let ca_number = cluster.ca_number;
        return CaStep::Told(Box::new(Command::NoteCertificate { member: own, ca_number }));
    }
    let ends_soon = state.new_ca_is_due(seconds(dates.end(cluster)), seconds(renewable_until()));
    let new_ca = dates.new_ca.is_certain(ends_soon, CLOCK_DOUBT_DELAY) || cluster.new_ca_due;
    // Until this is certain, `keep_roots` ends the trust on each manager. That can be undone.
    let former_cas = &cluster.former_cas;
    let over = !former_cas.is_empty() && former_cas.iter().all(|former| former.until <= now);
    let certain = dates.former_cas.is_certain(over, CLOCK_DOUBT_DELAY) || !over;
    match leads {
        true if new_ca => CaStep::NewCa,
        true if certain && state.former_cas_are_done(now) => {
            CaStep::Told(Box::new(Command::ForgetFormerCas))
        }
        _ => CaStep::Nothing,
    }
}

/// Whether the current root CA has signed this manager's certificate.
fn is_of(manager: &Manager, cluster: &Cluster) -> bool {
    let own = manager.tls.identity();
    own.is_some_and(|own| own.subject().authority == key_id(&cluster.ca_certificate))
}

/// Waits until this manager has a certificate of the current root CA. After a change of the CA,
/// this takes a moment. Fails if it takes too long.
pub(crate) async fn succeeded<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
) -> Result<(), Status> {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
    let settled = async {
        while manager.view(by, |state| state.cluster().is_some_and(|it| !is_of(manager, it))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let late = |_| {
        Status::unavailable("this manager has no certificate of the new root CA yet; try again")
    };
    tokio::time::timeout(SETTLE_TIMEOUT, settled).await.map_err(late)
}

/// Waits until this manager needs a new certificate because the root CA has changed.
pub(super) async fn until_succeeded(manager: &Manager, by: &Authorized<OwnWork>) {
    let mut changes = manager.work_due(by);
    let mut known = None;
    loop {
        let now = manager.view(by, |state| state.cluster().map(|cluster| cluster.ca_number));
        if now.is_some() && now != known {
            known = now;
            if manager.view(by, |state| state.cluster().is_some_and(|it| !is_of(manager, it))) {
                return;
            }
        }
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
