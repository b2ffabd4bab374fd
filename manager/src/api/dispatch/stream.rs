//! The stream of assignments to one node. It begins with the node's complete assignment, which may
//! take several messages. After that, only changes are sent. Each change names the revision to
//! which it applies.
//!
//! Invariant: each change is made from the replicated state at one revision, and names this
//! revision. A node that was removed from the cluster gets no further change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{Assignment, NodeId};
use keyhole_proto::v1;
use keyhole_state::Command;
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::tls::key_id;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::chunk::{AssignmentChange, AssignmentChunks};
use crate::authz::{Authorized, AuthorizedCaller, act};
use crate::background::node_expiry::retry_if_expired;
use crate::clock;
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;
use crate::seal::NodeSealer;
use crate::sessions::SessionGuard;

/// The first change is sent at once. Changes that follow within this time are sent together.
const COALESCE_INTERVAL: Duration = Duration::from_millis(5);

type Sender = mpsc::Sender<Result<v1::AssignmentPart, Status>>;

pub(super) struct NodeStream {
    manager: Arc<Manager>,
    by: Authorized<act::Assignments>,
    /// The newest cluster level that the node knows.
    level: u32,
    session: SessionGuard,
    sealer: NodeSealer,
    /// HPKE's encapsulated key. It is sent with the first message.
    enc: Vec<u8>,
    sent: Option<Arc<Assignment>>,
    /// The addresses of all managers, as they were last sent to the node.
    managers: Vec<String>,
    /// The number of the root CA whose key id was last sent to the node.
    ca: Option<u32>,
    /// The size that was last sent to the node.
    cluster_size: Option<ClusterSize>,
}

enum StreamEnd {
    Disconnected,
    /// The manager closes the stream and sends the node this status.
    Closed(Status),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        Self::Closed(status)
    }
}

impl NodeStream {
    pub(super) fn new(
        manager: Arc<Manager>,
        by: Authorized<act::Assignments>,
        level: u32,
        session: SessionGuard,
        sealer: NodeSealer,
        enc: Vec<u8>,
    ) -> Self {
        Self {
            manager,
            by,
            level,
            session,
            sealer,
            enc,
            sent: None,
            managers: Vec::new(),
            ca: None,
            cluster_size: None,
        }
    }

    /// Sends changes to the node until the stream has to end. It ends when the node disconnects,
    /// was removed, or has opened another stream. It also ends when the node's certificate expires,
    /// or when this manager can no longer serve nodes.
    pub(super) async fn run(mut self, sender: Sender) {
        let ended = tokio::select! {
            () = sender.closed() => StreamEnd::Disconnected,
            end = self.send_until_closed(&sender) => end,
        };
        let node = self.by.subject().id();
        match ended {
            StreamEnd::Disconnected => {
                tracing::debug!(%node, "a node disconnected");
                self.record_shutdown().await;
            }
            StreamEnd::Closed(status) => {
                tracing::info!(%node, reason = status.message(), "closed a node's stream");
                // If the node has disconnected by now, nobody needs this status.
                let _ = sender.send(Err(status)).await;
            }
        }
    }

    /// A node stops after its machine's network. So it announces a shutdown early, while its tasks may
    /// still run, and the end of its stream completes the report.
    async fn record_shutdown(self) {
        let Self { manager, by, session, .. } = self;
        let Some(announced) = session.announced_shutdown() else { return };
        drop(session);
        let node = by.subject().id();
        let sessions = ClusterSessions::gather(&manager, BTreeSet::new()).await;
        if !sessions.view(node).connected
            && let Err(refusal) =
                manager.propose(&by, Command::NoteNodeShutdown { node, announced }).await
        {
            tracing::warn!(%node, why = Status::from(refusal).message(), "cannot record a node's shutdown");
        }
    }

    async fn send_until_closed(&mut self, sender: &Sender) -> StreamEnd {
        let seconds_left = self.by.subject().not_after().saturating_sub(clock::unix_seconds()) + 1;
        let expiry = sleep(Duration::from_secs(seconds_left));
        tokio::pin!(expiry);
        loop {
            if let Err(end) = self.send_changes(sender).await {
                return end;
            }
            let next = Instant::now() + COALESCE_INTERVAL;
            tokio::select! {
                () = self.session.notified() => sleep_until(next).await,
                () = &mut expiry => return StreamEnd::Closed(Status::unauthenticated(
                    "the certificate of this connection has expired; connect again with the renewed one",
                )),
            }
        }
    }

    /// Sends the node what has changed since the last call. Returns an error if the stream has to
    /// end.
    async fn send_changes(&mut self, sender: &Sender) -> Result<(), StreamEnd> {
        let node = self.by.subject().id();
        if !self.manager.is_still_member(node) {
            let reason = format!("node {node} was removed from this cluster; join it again");
            let refusal = Status::permission_denied(reason);
            return Err(retry_if_expired(&self.manager, &self.by, node, refusal).into());
        }
        if let Some(status) = self.manager.cannot_serve_nodes() {
            return Err(StreamEnd::Closed(status));
        }
        let Some(wanted) = self.session.begin() else {
            let reason = "another stream of this node has replaced this stream";
            return Err(StreamEnd::Closed(Status::aborted(reason)));
        };

        record_level(&self.manager, &self.by, node, self.level).await?;
        let before = self.sent.as_deref();
        let mut change = self.manager.view_cluster(&self.by, |state, cluster| {
            let mut change = AssignmentChange::read(state, cluster, node, before);
            if self.ca != Some(cluster.ca_number) {
                self.ca = Some(cluster.ca_number);
                change.ca = Some(key_id(&cluster.ca_certificate)).filter(|id| !id.is_empty());
            }
            Ok(change)
        })?;
        let revision = change.assignment.revision;
        if change.managers == self.managers {
            change.managers.clear();
        } else {
            self.managers.clone_from(&change.managers);
        }
        let cluster_size = Some(self.manager.sessions.cluster_size());
        if self.cluster_size != cluster_size {
            self.cluster_size = cluster_size;
            change.cluster_size = cluster_size;
        }

        if change.delta.is_empty()
            && change.revoked.is_empty()
            && change.managers.is_empty()
            && change.ca.is_none()
            && change.cluster_size.is_none()
        {
            self.session.finish(wanted, revision, None);
            return Ok(());
        }

        let assignment = change.assignment.clone();
        self.send(sender, change).await?;
        self.sent = Some(assignment.clone());
        self.session.finish(wanted, revision, Some(assignment));
        Ok(())
    }

    async fn send(&mut self, sender: &Sender, change: AssignmentChange) -> Result<(), StreamEnd> {
        let mut chunks = AssignmentChunks::new(change, std::mem::take(&mut self.enc));
        while let Some(mut chunk) = chunks.next(&self.manager.keyring, &mut self.sealer)? {
            if !chunk.enc.is_empty() {
                let node = self.by.subject().id();
                chunk.hostname = self
                    .manager
                    .view(&self.by, |state| Some(state.nodes().get(&node)?.hostname.clone()))
                    .unwrap_or_default();
            }
            sender.send(Ok(chunk)).await.map_err(|_| StreamEnd::Disconnected)?;
        }
        Ok(())
    }
}

/// Records the cluster level that a node supports, if it has changed. Call this before
/// the state decides which files the node gets.
pub(super) async fn record_level(
    manager: &Manager,
    by: &AuthorizedCaller,
    node: NodeId,
    level: u32,
) -> Result<(), Status> {
    if manager.view(by, |state| state.needs_level_update(node, level)) {
        manager.propose(by, Command::NoteLevel { node, level }).await?;
    }
    Ok(())
}
