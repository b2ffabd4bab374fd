//! Shows how many nodes have received a change.
//!
//! Invariant: nobody waits for more than a moment for a node that is not connected. Instead, the answer
//! names this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{NodeId, Revision};
use keyhole_evidence::{Change, awaited_nodes};
use keyhole_proto::v1;
use keyhole_state::{LookupIntent, ScopedState, State};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::authz::{Authorized, act};
use crate::codec::revision_in;
use crate::manager::Manager;
use crate::other_managers::RemoteDelivery;
use crate::sessions;
use crate::status::{invalid, rejected};

/// The shortest time between two reports to the operator, except for the last one.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has lost its manager normally finds another one in this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

type Reply<T> = Result<T, Status>;
type Progress = ReceiverStream<Result<v1::DeliveryProgress, Status>>;

/// Tells the operator how far a change has been delivered, and again after each step. The stream
/// ends when every connected node has the change.
pub(super) fn watch(
    manager: Arc<Manager>,
    by: Authorized<act::WatchDelivery>,
    request: v1::WatchDeliveryRequest,
) -> Reply<Progress> {
    let change = manager.read_scoped(&by, |scoped| change_of(scoped, &request))?;
    let revision = revision_in(request.revision);
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            () = follow(&manager, &by, revision, &change, &sender) => {}
        }
    });
    Ok(ReceiverStream::new(receiver))
}

fn change_of(scoped: ScopedState<'_>, request: &v1::WatchDeliveryRequest) -> Reply<Change> {
    if !request.secrets.is_empty() {
        let find = |text: &String| match scoped.find_secret(text, LookupIntent::Show) {
            Ok(secret) => Ok(secret.id),
            Err(why) => Err(rejected(&why)),
        };
        let change = if request.is_resumed { Change::SecretsOrGrants } else { Change::Secrets };
        return request.secrets.iter().map(find).collect::<Reply<_>>().map(change);
    }
    if request.services.is_empty() {
        return Ok(Change::Unknown);
    }
    let visible = |text: &String| {
        if !scoped.has_service_named(text) {
            return Err(Status::not_found(format!("service {text:.80} not found")));
        }
        text.parse().map_err(invalid)
    };
    request.services.iter().map(visible).collect::<Reply<_>>().map(Change::Services)
}

async fn follow(
    manager: &Arc<Manager>,
    by: &Authorized<act::WatchDelivery>,
    revision: Revision,
    change: &Change,
    sender: &mpsc::Sender<Result<v1::DeliveryProgress, Status>>,
) {
    let mut moves = manager.sessions.subscribe();
    let look =
        |state: &State| (state.revision(), with_hostnames(state, awaited_nodes(state, change)));
    let (mut looked, mut without) = manager.view(by, look);
    let mut count = without.len();
    let mut remote =
        RemoteDelivery::watch(manager, revision, without.iter().map(|(node, _)| *node));
    let patient_until = Instant::now() + RECONNECT_TIMEOUT;
    let mut next = Instant::now();
    let mut last = None;
    loop {
        moves.borrow_and_update();
        if let Err(removed) = manager.still_operator(by) {
            // If the operator has disconnected, nobody needs this answer.
            let _ = sender.send(Err(rejected(&removed))).await;
            return;
        }
        let has = |node| manager.sessions.has(node, revision).or_else(|| remote.has(node));
        without.retain(|(node, _)| has(*node) != Some(true));
        if !without.is_empty() && manager.view(by, State::revision) != looked {
            // Nodes that have lost their last task in the meantime need nothing.
            let (now, awaited) = manager.view(by, look);
            let delivered = count - without.len();
            without.retain(|node| awaited.contains(node));
            looked = now;
            count = delivered + without.len();
        }
        let names = |connected| {
            let such = without.iter().filter(|(node, _)| has(*node).is_some() == connected);
            such.map(|(_, hostname)| hostname.clone()).collect::<Vec<_>>()
        };
        let progress = v1::DeliveryProgress {
            nodes: length(count),
            delivered: length(count - without.len()),
            waiting: names(true),
            unreachable: names(false),
        };
        // Other managers may still report nodes that are connected to them. And a node that has just
        // lost its manager soon connects to another one.
        let patient = !progress.unreachable.is_empty() && Instant::now() < patient_until;
        let ends = progress.waiting.is_empty() && !remote.is_awaited() && !patient;
        let mut is_news = last.as_ref() != Some(&progress);
        if is_news && (ends || Instant::now() >= next) {
            if sender.send(Ok(progress.clone())).await.is_err() {
                return;
            }
            last = Some(progress);
            next = Instant::now() + REPORT_INTERVAL;
            is_news = false;
        }
        if ends {
            return;
        }
        sessions::pause(without.len()).await;
        tokio::select! {
            moved = moves.changed() => if moved.is_err() { return },
            () = remote.moved() => {}
            () = sleep_until(next), if is_news => {}
            () = sleep_until(patient_until), if patient => {}
        }
    }
}

fn length(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn with_hostnames(state: &State, nodes: BTreeSet<NodeId>) -> BTreeSet<(NodeId, String)> {
    let named =
        nodes.into_iter().filter_map(|id| Some((id, state.nodes().get(&id)?.hostname.clone())));
    named.collect()
}
