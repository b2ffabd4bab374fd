//! Splits a change of a node's assignment into chunks of about 1 MiB. Each value is opened and sealed
//! for the node while its chunk is built.

use std::collections::VecDeque;
use std::sync::Arc;

use keyhole_domain::{AssignedGrant, Assignment, AssignmentDelta, NodeId, Revision, TaskId};
use keyhole_proto::v1;
use keyhole_state::{Cluster, State};
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::records::{grant_record, task_record};
use tonic::Status;

use crate::codec::revision_out;
use crate::seal::{EntitledValues, Keyring, NodeSealer};

/// A chunk is complete once it has at least this many bytes.
const CHUNK_BYTES: usize = 1 << 20;

pub(super) struct AssignmentChange {
    pub(super) assignment: Arc<Assignment>,
    pub(super) delta: AssignmentDelta,
    values: EntitledValues,
    pub(super) revoked: VecDeque<v1::assignment_part::Revoked>,
    pub(super) managers: Vec<String>,
    /// The id of the root CA's key, unless the node already has it.
    pub(super) ca: Option<Vec<u8>>,
    /// `None` if the node already has it.
    pub(super) cluster_size: Option<ClusterSize>,
}

impl AssignmentChange {
    /// Finds what has changed since `before`, the assignment that was sent last. Without `before`,
    /// the whole assignment counts as changed.
    pub(super) fn read(
        state: &State,
        cluster: &Cluster,
        node: NodeId,
        before: Option<&Assignment>,
    ) -> Self {
        let (values, assignment, delta) = EntitledValues::read(state, cluster, node, before);
        let members = state.members().values();
        Self {
            values,
            revoked: revoked_since(state, node, before.map(|before| before.revision)),
            managers: members.map(|member| member.address.clone()).collect(),
            ca: None,
            cluster_size: None,
            assignment: Arc::new(assignment),
            delta,
        }
    }
}

/// The unconfirmed revocations that this stream has not sent yet.
fn revoked_since(
    state: &State,
    node: NodeId,
    sent: Option<Revision>,
) -> VecDeque<v1::assignment_part::Revoked> {
    let revocations = state.nodes().get(&node).into_iter().flat_map(|node| &node.revocations);
    let revoked =
        revocations.filter(|revocation| revocation.unconfirmed > sent).map(|revocation| {
            let secrets = revocation.secrets.iter().map(|secret| secret.id);
            let lost =
                secrets.filter(|secret| !state.is_entitled(node, revocation.service, *secret));
            v1::assignment_part::Revoked {
                service: revocation.name.to_string(),
                secrets: lost.map(|secret| secret.to_string()).collect(),
            }
        });
    revoked.collect()
}

pub(super) struct AssignmentChunks {
    change: AssignmentChange,
    tasks: VecDeque<v1::AssignedTaskRecord>,
    grants: VecDeque<v1::ChangedGrantsRecord>,
    enc: Vec<u8>,
    done: bool,
}

impl AssignmentChunks {
    pub(super) fn new(change: AssignmentChange, enc: Vec<u8>) -> Self {
        Self {
            tasks: change.delta.tasks.iter().map(task_record).collect(),
            grants: change.delta.grants.iter().map(changed_grants_record).collect(),
            change,
            enc,
            done: false,
        }
    }

    pub(super) fn next(
        &mut self,
        keyring: &Keyring,
        sealer: &mut NodeSealer,
    ) -> Result<Option<v1::AssignmentPart>, Status> {
        if self.done {
            return Ok(None);
        }
        let AssignmentChange { delta, managers, ca, cluster_size, .. } = &mut self.change;
        let mut chunk = v1::AssignmentPart {
            applies_to: delta.applies_to.map(revision_out),
            results_in: Some(revision_out(delta.results_in)),
            enc: std::mem::take(&mut self.enc).into(),
            managers: std::mem::take(managers),
            ca: ca.take().unwrap_or_default().into(),
            cluster_size: cluster_size.take().map(|size| size.nodes),
            removed_tasks: std::mem::take(&mut delta.removed)
                .iter()
                .map(TaskId::to_string)
                .collect(),
            ..v1::AssignmentPart::default()
        };

        let mut bytes = 0;
        while bytes < CHUNK_BYTES
            && let Some(revoked) = self.change.revoked.pop_front()
        {
            bytes += prost::Message::encoded_len(&revoked);
            chunk.revoked.push(revoked);
        }
        while bytes < CHUNK_BYTES
            && let Some(task) = self.tasks.pop_front()
        {
            bytes += prost::Message::encoded_len(&task);
            chunk.tasks.push(task);
        }
        while bytes < CHUNK_BYTES
            && let Some(grants) = self.grants.pop_front()
        {
            bytes += prost::Message::encoded_len(&grants);
            chunk.changed_grants.push(grants);
        }
        while bytes < CHUNK_BYTES
            && let Some(record) = sealer.seal_next(keyring, &mut self.change.values)?
        {
            bytes += record.ciphertext.len();
            chunk.values.push(record);
        }

        chunk.more = !self.change.revoked.is_empty()
            || !self.tasks.is_empty()
            || !self.grants.is_empty()
            || !self.change.values.is_empty();
        self.done = !chunk.more;
        Ok(Some(chunk))
    }
}

fn changed_grants_record((task, grants): &(TaskId, Vec<AssignedGrant>)) -> v1::ChangedGrantsRecord {
    let grants = grants.iter().map(grant_record).collect();
    v1::ChangedGrantsRecord { task: task.to_string(), grants }
}
