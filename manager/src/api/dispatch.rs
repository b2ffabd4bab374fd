//! The gRPC service `Dispatch`, which nodes call. It sends each node its assignment, which is the
//! node's tasks and their secrets. It also receives the node's reports.
//!
//! Invariant: the TLS certificate says which node is calling. A node gets only its own assignment.
//! Each value is sealed to the key that the node generated for its stream.

mod chunk;
mod reads;
mod stream;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{PREVIOUS_LEVEL, Pod, Revision, ServiceId, TaskId};
use keyhole_proto::v1;
use keyhole_state::{Command, LookupIntent, Outcome, Rejection, State};
use keyhole_wire::format;
use keyhole_wire::seal::ReceiverPublicKey;
use keyhole_wire::tls::certificate::BACKDATE_INTERVAL;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::audit::ChainHead;
use crate::authz::{Action, Authorized, OLD_IDENTITY, act};
use crate::background::node_expiry::{retry_if_expired, return_if_expired};
use crate::ca;
use crate::codec::{revision_in, revision_out};
use crate::kubernetes::TokenHolder;
use crate::manager::Manager;
use crate::peer_reports;
use crate::seal::NodeSealer;
use crate::sessions::Peer;
use crate::status::{internal, invalid, rejected};
use stream::{NodeStream, record_level};

type Reply<T> = Result<Response<T>, Status>;

/// How long a node that has seen a newer revision waits for this manager to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// A certificate that was issued within this time after a node's join is its first one.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How many messages may wait to be sent to one node.
const IN_FLIGHT: usize = 2;
/// The longest text that a node may send about a task, in bytes.
const MAX_TEXT_BYTES: usize = 4096;
/// How much of an unknown name an error repeats.
const MAX_ECHOED_CHARS: usize = 80;

/// The gRPC service `Dispatch`. Its clones share one manager.
#[derive(Clone)]
pub struct DispatchApi(pub(crate) Arc<Manager>);

#[tonic::async_trait]
impl v1::dispatch_server::Dispatch for DispatchApi {
    type AssignmentsStream = ReceiverStream<Result<v1::AssignmentPart, Status>>;

    async fn assignments(
        &self,
        request: Request<v1::AssignmentsRequest>,
    ) -> Reply<Self::AssignmentsStream> {
        let by = self.0.authorize_or_catch_up::<act::Assignments, _>(&request).await?;
        let version = format::version(request.metadata()).to_owned();
        let level = format::level(request.metadata());
        let node = by.subject().id();
        let stream = open_stream(&self.0, by, version, level, request.into_inner()).await?;
        let (sender, receiver) = mpsc::channel(IN_FLIGHT);
        // An older node gets its files, but its answers would be no evidence.
        if level >= PREVIOUS_LEVEL {
            self.0.poller.register(node, &sender);
        }
        tokio::spawn(stream.run(sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn claim_task(
        &self,
        request: Request<v1::ClaimTaskRequest>,
    ) -> Reply<v1::ClaimTaskReply> {
        // Another manager may have created the service just now, so catch up first.
        let by = self.0.authorize_latest::<act::ClaimTask, _>(&request).await?;
        record_level(&self.0, &by, by.subject().id(), format::level(request.metadata())).await?;
        let reply = claim(&self.0, &by, request.into_inner()).await;
        reply
            .map(Response::new)
            .map_err(|refusal| retry_if_expired(&self.0, &by, by.subject().id(), refusal))
    }

    async fn end_task(&self, request: Request<v1::EndTaskRequest>) -> Reply<v1::EndTaskReply> {
        let by = self.0.authorize_or_catch_up::<act::EndTask, _>(&request).await?;
        let request = request.into_inner();
        let command = Command::EndTask {
            id: request.id.parse().map_err(invalid)?,
            node: by.subject().id(),
            reason: check_text("reason", request.reason)?,
        };
        self.0.propose(&by, command).await?;
        Ok(Response::new(v1::EndTaskReply {}))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Reply<v1::ReportReply> {
        let by = self.0.authorize::<act::Report, _>(&request)?;
        let request = request.into_inner();
        let revision = revision_in(request.revision);
        let applied = self.0.view(&by, State::revision);
        if revision > applied {
            return Err(invalid(format!(
                "revision {revision} is ahead of this cluster's {applied}"
            )));
        }

        let node = by.subject().id();
        if let Some(last) = request.audit_head {
            let hash = last
                .hash
                .as_ref()
                .try_into()
                .map_err(|_| invalid("the audit log's hash must be 32 bytes long"))?;
            self.0.audit.record_node_head(node, &ChainHead { seq: last.seq, hash });
        }
        self.0.sessions.reported(node, revision);
        let confirms = self.0.view(&by, |state| {
            state.nodes().get(&node).is_some_and(|node| node.confirms_revocation(revision))
        });
        if confirms {
            self.0.propose(&by, Command::ConfirmRevocations { node, revision }).await?;
        }

        if let Some(cached) = request.cached {
            let names = BTreeSet::from_iter(cached.names);
            let services = self.0.view(&by, |state| {
                state.dropped_from_cache(node, revision, |name| names.contains(name))
            });
            if !services.is_empty() {
                self.0.propose(&by, Command::ForgetCache { node, revision, services }).await?;
            }
        }

        if request.is_shutting_down {
            self.0.sessions.announce_shutdown(node, applied);
        }
        if request.is_stopping {
            self.0.propose(&by, Command::NoteNodeStop { node }).await?;
        }

        reads::wake_rollouts(&self.0, &by, &request.reads).await?;
        let has_reads = reads::write(&self.0, &by, request.reads, request.lost_reads).await?;
        Ok(Response::new(v1::ReportReply { has_reads }))
    }

    async fn tell_reads(
        &self,
        request: Request<Streaming<v1::ReadsAnswer>>,
    ) -> Reply<v1::ReportReply> {
        let by = self.0.authorize::<act::Report, _>(&request)?;
        let mut answers = request.into_inner();
        while let Some(answer) = answers.message().await? {
            self.0.poller.handle_answer(by.subject().id(), answer);
        }
        Ok(Response::new(v1::ReportReply::default()))
    }
}

/// Opens the stream of assignments to a node. Before the stream begins, the replicated state gets
/// the node's list of running tasks.
async fn open_stream(
    manager: &Arc<Manager>,
    by: Authorized<act::Assignments>,
    version: String,
    level: u32,
    request: v1::AssignmentsRequest,
) -> Result<NodeStream, Status> {
    if let Some(status) = manager.cannot_serve_nodes() {
        return Err(status);
    }
    let node = by.subject().id();
    let key = ReceiverPublicKey::try_from(request.stream_key.as_ref()).map_err(invalid)?;
    let live: Vec<TaskId> =
        request.live.iter().map(|id| id.parse()).collect::<Result<_, _>>().map_err(invalid)?;
    let last = revision_in(request.last);

    catch_up(manager, &by, last).await?;
    let run =
        v1::NodeRun { node: node.to_string(), run: request.run, suspected: request.suspected };
    refuse_clone(manager, &by, run, &live, last).await?;
    refuse_old_key(manager, &by)?;
    return_if_expired(manager, &by, node).await?;

    let ca_number = manager.view_cluster(&by, |_, cluster| {
        Ok(ca::ca_number_for_authority(cluster, by.subject().authority()))
    })?;
    if is_in_sync(manager, &by, &live, last).await? {
        manager.audit.record_reconnect(node, by.subject().address());
    } else {
        manager
            .propose(&by, Command::SyncTasks { node, live, seen: Some(last), ca_number })
            .await?;
    }
    // Only now does this manager certainly know of all earlier streams.
    refuse_old_key(manager, &by)?;
    record_certificate(manager, &by).await?;

    let own = &manager.own;
    let (sealer, enc) = NodeSealer::new(&by, &own.cluster, own.manager, &key).map_err(invalid)?;
    let peer =
        Peer { address: by.subject().address().to_owned(), version, level, run: request.run };
    let session = manager.sessions.open(node, peer, last);
    Ok(NodeStream::new(manager.clone(), by, level, session, sealer, enc))
}

/// Whether a node reconnects with unchanged tasks, as all do after a manager restarts. That needs no
/// log entry. If true, this manager has applied all earlier commits, including any revocation or the
/// node's removal.
async fn is_in_sync(
    manager: &Manager,
    by: &Authorized<act::Assignments>,
    live: &[TaskId],
    last: Revision,
) -> Result<bool, Status> {
    let is_same = |state: &State| {
        last != Revision::default()
            && last.incarnation == state.revision().incarnation
            && !state.needs_sync(by.subject().id(), live)
    };
    if !manager.view(by, is_same) {
        return Ok(false);
    }
    manager.catch_up_in_batch(by).await?;
    Ok(manager.view(by, is_same))
}

fn refuse_old_key(manager: &Manager, by: &Authorized<act::Assignments>) -> Result<(), Status> {
    let caller = by.subject();
    let is_old = manager.view(by, |state| {
        state
            .member_or_expired_node(caller.id())
            .is_some_and(|node| node.has_newer_certificate(caller.not_before()))
    });
    if is_old {
        manager.audit.record_refusal(by.actor(), act::Assignments::NAME, OLD_IDENTITY);
        return Err(Status::unauthenticated(OLD_IDENTITY));
    }
    Ok(())
}

/// Records that a node has renewed its certificate. The certificate from its join replaces nothing.
async fn record_certificate(
    manager: &Manager,
    by: &Authorized<act::Assignments>,
) -> Result<(), Status> {
    let node = by.subject().id();
    let not_before = by.subject().not_before();
    let issued = Duration::from_secs(not_before) + BACKDATE_INTERVAL;
    let is_renewed = manager.view(by, |state| {
        let Some(stored) = state.nodes().get(&node) else { return false };
        let is_first = issued <= Duration::from_nanos(stored.joined_at.0) + JOIN_TIMEOUT;
        stored.certified_since < not_before && !is_first
    });
    if is_renewed {
        manager.propose(by, Command::NoteNodeCertificate { node, not_before }).await?;
    }
    Ok(())
}

/// Refuses a process that has a copy of a node's identity, while the node itself is connected. Such a
/// process does not run the node's tasks, and would report that they have ended.
async fn refuse_clone(
    manager: &Manager,
    by: &Authorized<act::Assignments>,
    run: v1::NodeRun,
    live: &[TaskId],
    last: Revision,
) -> Result<(), Status> {
    let node = by.subject().id();
    let mut other = manager.sessions.duplicate_address(node, run.run, run.suspected);
    // Other managers may take a second to answer. So ask them only if this process may be a copy: if
    // it was just started, or does not run all tasks of the node.
    let may_be_clone = other.is_none()
        && (last == Revision::default()
            || run.suspected
            || manager.view(by, |state| state.has_unlisted_tasks(node, live)));
    if may_be_clone {
        other = peer_reports::find_duplicate_node(manager, run.clone()).await;
    }
    if other.is_none() && run.suspected && !manager.sessions.knows_recent_disconnects() {
        return Err(Status::unavailable(
            "this manager has just started, and another process with the identity of this node may \
             still connect; retry in 30 seconds",
        ));
    }
    let Some(other) = other else { return Ok(()) };
    let address = by.subject().address();
    manager.sessions.note_clone(node, run.run, address);
    tracing::warn!(%node, address, other, "refused a second process with the identity of this node");
    Err(Status::already_exists(format!(
        "another process with the identity of this node is connected from {other}, and this \
         request comes from {address}. If this machine is a clone, stop its node, remove the file \
         `identity` in the node's data directory, and join again with a token"
    )))
}

/// Waits until this manager has every change that the node has already seen. Otherwise the node
/// would go back to an older state of the cluster. Fails if this takes too long, or if the node has
/// seen a later incarnation of the cluster.
async fn catch_up(
    manager: &Manager,
    by: &Authorized<act::Assignments>,
    last: Revision,
) -> Result<(), Status> {
    let applied = manager.view(by, State::revision);
    if last.incarnation > applied.incarnation {
        return Err(Status::failed_precondition(format!(
            "this manager's history (incarnation {}) is older than the one that this node has seen (incarnation {}); \
             connect to another manager",
            applied.incarnation, last.incarnation
        )));
    }
    let is_behind = last.incarnation == applied.incarnation && last.index > applied.index;
    if !is_behind {
        return Ok(());
    }
    let has_caught_up = manager.wait_applied(by, last.index, CATCH_UP_TIMEOUT).await;
    if !has_caught_up {
        return Err(Status::unavailable(format!(
            "this manager is at revision {applied} and has not caught up with the node's {last}; try again, or connect to \
             another manager"
        )));
    }
    Ok(())
}

async fn claim(
    manager: &Manager,
    by: &Authorized<act::ClaimTask>,
    request: v1::ClaimTaskRequest,
) -> Result<v1::ClaimTaskReply, Status> {
    let service = find_service(manager, by, &request.service)?;
    let pod = verify_pod(manager, by, &request.pod_token).await?;
    let command = Command::ClaimTask {
        id: request.id.parse().map_err(invalid)?,
        service,
        node: by.subject().id(),
        cgroup: check_text("cgroup", request.cgroup)?,
        pod,
        is_running: request.is_running,
        succeeds: request
            .succeeds
            .parse()
            .ok()
            .filter(|task| manager.view(by, |state| has_preview(state, *task))),
    };
    let applied = manager.propose(by, command).await?;
    match applied.outcome {
        Outcome::Claimed { rejected } => Ok(v1::ClaimTaskReply {
            rejected: rejected.map_or_default(|reason| with_advice(manager, by, service, reason)),
            revision: Some(revision_out(applied.revision)),
            service_id: service.to_string(),
        }),
        other => Err(internal("a claim had an unexpected outcome", format!("{other:?}"))),
    }
}

/// The advice is not stored with the task, because it may change with the service.
fn with_advice(
    manager: &Manager,
    by: &Authorized<act::ClaimTask>,
    service: ServiceId,
    reason: String,
) -> String {
    let advice = manager.view(by, |state| {
        state.admission_advice(
            state.services().get(&service)?,
            state.nodes().get(&by.subject().id())?,
        )
    });
    match advice {
        Some(advice) => format!("{reason}; {advice}"),
        None => reason,
    }
}

/// Whether a task gets versions before the others, which its successor inherits.
fn has_preview(state: &State, task: TaskId) -> bool {
    let mut canaries = state.canary_versions().flat_map(|(_, version)| &version.canaries);
    canaries.any(|canary| canary.task == task)
        || state.running_task(&task).is_some_and(|task| state.is_attempting(task))
}

/// The pod of a claim, if the claim has a token. A node has the tokens of its own pods, but it must not
/// use one that it has got elsewhere.
async fn verify_pod(
    manager: &Manager,
    by: &Authorized<act::ClaimTask>,
    token: &str,
) -> Result<Option<Pod>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    let outside = "the managers do not run in Kubernetes, so they cannot check a pod";
    let api = manager.kubernetes.as_ref().ok_or_else(|| Status::failed_precondition(outside))?;
    let TokenHolder { pod, machine_name, machine_uid } = api.review_token(token).await?;
    let is_own_pod = manager.view(by, |state| {
        state.nodes().get(&by.subject().id()).is_some_and(|node| node.machine == machine_uid)
    });
    if is_own_pod {
        return Ok(Some(pod));
    }
    let reason =
        format!("pod {pod} runs on {machine_name}, and this node has not joined as that machine");
    manager.audit.record_refusal(by.actor(), act::ClaimTask::NAME, &reason);
    Err(Status::failed_precondition(reason))
}

/// Finds a service by its name or its whole id. Every failure has the same answer. With different
/// answers, a node could guess ids character by character.
fn find_service(
    manager: &Manager,
    by: &Authorized<act::ClaimTask>,
    text: &str,
) -> Result<ServiceId, Status> {
    let found = manager.view(by, |state| {
        state.find_service(text, LookupIntent::Grant).ok().map(|service| service.id)
    });
    found.ok_or_else(|| {
        rejected(&Rejection::NotFound {
            kind: "service",
            name: text.chars().take(MAX_ECHOED_CHARS).collect(),
        })
    })
}

fn check_text(field: &str, text: String) -> Result<String, Status> {
    if text.len() <= MAX_TEXT_BYTES && !text.contains(char::is_control) {
        Ok(text)
    } else {
        Err(invalid(format!(
            "the {field} is longer than {MAX_TEXT_BYTES} bytes, or has control characters"
        )))
    }
}
