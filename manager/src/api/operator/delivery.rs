//! Shows how many nodes have received a change.
//!
//! Invariant: the stream waits only briefly for a disconnected node, and then reports it as
//! unreachable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{NodeId, Revision};
use keyhole_evidence::{Change, awaited_nodes};
use keyhole_proto::v1;
use keyhole_state::{LookupIntent, ScopedState, State};
use keyhole_wire::cluster_size::ClusterSize;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::authz::{Authorized, act};
use crate::codec::revision_in;
use crate::manager::Manager;
use crate::peer_reports::RemoteDelivery;
use crate::sessions;
use crate::status::{invalid, rejected};

/// The shortest time between two reports to the operator, except for the last one.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has lost its manager normally finds another one in this time, once it has called.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How many reports may wait to be sent to the operator.
const IN_FLIGHT: usize = 4;

type Reply<T> = Result<T, Status>;
type Progress = ReceiverStream<Result<v1::DeliveryProgress, Status>>;

/// Streams the delivery progress of a change, until every connected node has it.
pub(super) fn watch(
    manager: Arc<Manager>,
    by: Authorized<act::WatchDelivery>,
    request: v1::WatchDeliveryRequest,
) -> Reply<Progress> {
    let change = manager.read_scoped(&by, |scoped| awaited_change(scoped, &request))?;
    let revision = revision_in(request.revision);
    let (sender, receiver) = mpsc::channel(IN_FLIGHT);
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            () = stream_progress(&manager, &by, revision, &change, &sender) => {}
        }
    });
    Ok(ReceiverStream::new(receiver))
}

fn awaited_change(scoped: ScopedState<'_>, request: &v1::WatchDeliveryRequest) -> Reply<Change> {
    if !request.secrets.is_empty() {
        let ids = request
            .secrets
            .iter()
            .map(|text| scoped.find_secret(text, LookupIntent::Show).map(|secret| secret.id))
            .collect::<Result<_, _>>()
            .map_err(|e| rejected(&e))?;
        return Ok(if request.is_resumed {
            Change::SecretsOrGrants(ids)
        } else {
            Change::Secrets(ids)
        });
    }
    if request.services.is_empty() {
        return Ok(Change::Unknown);
    }
    let names = request.services.iter().map(|text| {
        if !scoped.has_service_named(text) {
            return Err(Status::not_found(format!("service {text:.80} not found")));
        }
        text.parse().map_err(invalid)
    });
    Ok(Change::Services(names.collect::<Reply<_>>()?))
}

async fn stream_progress(
    manager: &Arc<Manager>,
    by: &Authorized<act::WatchDelivery>,
    revision: Revision,
    change: &Change,
    sender: &mpsc::Sender<Result<v1::DeliveryProgress, Status>>,
) {
    let revision = await_rendering(manager, by, change).await.unwrap_or(revision);
    let mut session_changes = manager.sessions.subscribe();
    let (mut checked_at, mut pending) = manager.view(by, |state| pending_nodes(state, change));
    let mut total = pending.len();
    let mut remote =
        RemoteDelivery::watch(manager, revision, pending.iter().map(|(node, _)| *node));
    let size = manager.view(by, |state| ClusterSize::new(state.nodes().len()));
    let reconnect_deadline = Instant::now() + RECONNECT_TIMEOUT + size.extra_failover_delay();
    let mut next_report = Instant::now();
    let mut last_report = None;
    loop {
        session_changes.borrow_and_update();
        if let Err(removed) = manager.check_still_operator(by) {
            // If the operator has disconnected, nobody needs this answer.
            let _ = sender.send(Err(rejected(&removed))).await;
            return;
        }

        let has_revision = |node| {
            manager.sessions.has_revision(node, revision).or_else(|| remote.is_delivered(node))
        };
        pending.retain(|(node, _)| has_revision(*node) != Some(true));
        if !pending.is_empty() && manager.view(by, State::revision) != checked_at {
            // Nodes that have lost their last task in the meantime need nothing.
            let (now, awaited) = manager.view(by, |state| pending_nodes(state, change));
            let delivered = total - pending.len();
            pending.retain(|node| awaited.contains(node));
            checked_at = now;
            total = delivered + pending.len();
        }
        let hostnames = |connected| {
            pending
                .iter()
                .filter(|(node, _)| has_revision(*node).is_some() == connected)
                .map(|(_, hostname)| hostname.clone())
                .collect()
        };
        let progress = v1::DeliveryProgress {
            nodes: saturating_u32(total),
            delivered: saturating_u32(total - pending.len()),
            waiting: hostnames(/* connected */ true),
            unreachable: hostnames(/* connected */ false),
            fallbacks: manager.read_scoped(by, |scoped| change.describe_fallbacks(scoped)),
        };

        // Other managers may still report nodes that are connected to them. And a node that has just
        // lost its manager soon connects to another one.
        let awaits_reconnect =
            !progress.unreachable.is_empty() && Instant::now() < reconnect_deadline;
        let is_complete =
            progress.waiting.is_empty() && !remote.awaits_first_reports() && !awaits_reconnect;
        let mut is_unsent = last_report.as_ref() != Some(&progress);
        if is_unsent && (is_complete || Instant::now() >= next_report) {
            if sender.send(Ok(progress.clone())).await.is_err() {
                return;
            }
            last_report = Some(progress);
            next_report = Instant::now() + REPORT_INTERVAL;
            is_unsent = false;
        }
        if is_complete {
            return;
        }

        sessions::throttle(pending.len()).await;
        tokio::select! {
            changed = session_changes.changed() => if changed.is_err() { return },
            () = remote.changed() => {}
            () = sleep_until(next_report), if is_unsent => {}
            () = sleep_until(reconnect_deadline), if awaits_reconnect => {}
        }
    }
}

/// For a service that has fallen back, the leader renders templates in a later command. Returns a revision
/// that includes it, or `None` if the change concerns no such service.
async fn await_rendering(
    manager: &Manager,
    by: &Authorized<act::WatchDelivery>,
    change: &Change,
) -> Option<Revision> {
    loop {
        let (revision, is_due) = manager.view(by, |state| {
            let services = change.services_with_fallback_results(state);
            let is_due =
                services.iter().any(|service| state.unrendered_results(service).next().is_some());
            (!services.is_empty()).then(|| (state.revision(), is_due))
        })?;
        if !is_due {
            return Some(revision);
        }
        manager.wait_applied(by, revision.index + 1, RECONNECT_TIMEOUT).await;
    }
}

fn saturating_u32(total: usize) -> u32 {
    u32::try_from(total).unwrap_or(u32::MAX)
}

/// The revision of `state`, and the nodes that need `change`, with their host names.
fn pending_nodes(state: &State, change: &Change) -> (Revision, BTreeSet<(NodeId, String)>) {
    let nodes = awaited_nodes(state, change)
        .into_iter()
        .filter_map(|id| Some((id, state.nodes().get(&id)?.hostname.clone())));
    (state.revision(), nodes.collect())
}
