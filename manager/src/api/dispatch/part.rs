//! Turns a change of a node's assignment into messages of about 1 MiB. While a message is made,
//! each value in it is opened, and sealed again for the node.
//!
//! Invariant: at any moment, at most one value of a stream is in plaintext, and only in locked
//! memory.

use std::collections::VecDeque;
use std::sync::Arc;

use keyhole_domain::{
    AssignedGrant, Assignment, AssignmentDelta, NodeId, Revision, TaskId, ValueKey,
};
use keyhole_proto::v1;
use keyhole_state::{Cluster, SealedValue, State};
use keyhole_wire::records::{grant_record, task_record, value_ref};
use keyhole_wire::seal::StreamSealer;
use tonic::Status;

use crate::codec::revision_out;
use crate::seal::{Keyring, open_value, stream_aad};
use crate::status::internal;

/// When a message has at least this many bytes, the next message begins.
const PART_BYTES: usize = 1 << 20;

/// The data for the messages of one change.
pub(super) struct PartSources {
    pub(super) assignment: Arc<Assignment>,
    pub(super) delta: AssignmentDelta,
    cluster: Cluster,
    values: VecDeque<(ValueKey, Arc<SealedValue>)>,
    pub(super) revoked: VecDeque<v1::assignment_part::Revoked>,
    pub(super) managers: Vec<String>,
    /// The id of the root CA's key. Empty if the node knows this id already.
    pub(super) ca: Vec<u8>,
}

impl PartSources {
    /// Finds what has changed since `before`, the assignment that was sent last. Without `before`,
    /// the whole assignment counts as changed.
    pub(super) fn read(
        state: &State,
        cluster: &Cluster,
        node: NodeId,
        before: Option<&Assignment>,
    ) -> Self {
        let assignment = state.assignment(node);
        let delta = AssignmentDelta::between(before, &assignment);
        let kept = |key: &ValueKey| state.secrets().get(&key.secret)?.versions.get(key.version);
        let value = |key: ValueKey| Some((key, kept(&key)?.value.clone()));
        let sent = before.map_or(0, |before| before.revision.index);
        let is_newer = |key: &ValueKey| kept(key).is_some_and(|kept| kept.index > sent);
        let members = state.members().values();
        Self {
            values: delta.values(before, is_newer).into_iter().filter_map(value).collect(),
            revoked: revoked_since(state, node, before.map(|before| before.revision)),
            managers: members.map(|member| member.address.clone()).collect(),
            ca: Vec::new(),
            cluster: cluster.clone(),
            assignment: Arc::new(assignment),
            delta,
        }
    }
}

/// The unconfirmed revocations that this stream has not had yet.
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

/// Makes the messages of one change, one after the other.
pub(super) struct AssignmentParts {
    sources: PartSources,
    tasks: VecDeque<v1::AssignedTaskRecord>,
    grants: VecDeque<v1::ChangedGrantsRecord>,
    enc: Vec<u8>,
    done: bool,
}

impl AssignmentParts {
    pub(super) fn new(sources: PartSources, enc: Vec<u8>) -> Self {
        Self {
            tasks: sources.delta.tasks.iter().map(task_record).collect(),
            grants: sources.delta.grants.iter().map(changed_out).collect(),
            sources,
            enc,
            done: false,
        }
    }

    /// The next message; `None` after the last one.
    pub(super) fn next(
        &mut self,
        keyring: &Keyring,
        sealer: &mut StreamSealer,
    ) -> Result<Option<v1::AssignmentPart>, Status> {
        if self.done {
            return Ok(None);
        }
        let PartSources { delta, managers, ca, .. } = &mut self.sources;
        let mut part = v1::AssignmentPart {
            applies_to: delta.applies_to.map(revision_out),
            results_in: Some(revision_out(delta.results_in)),
            enc: std::mem::take(&mut self.enc).into(),
            managers: std::mem::take(managers),
            ca: std::mem::take(ca).into(),
            removed_tasks: std::mem::take(&mut delta.removed)
                .iter()
                .map(TaskId::to_string)
                .collect(),
            ..v1::AssignmentPart::default()
        };
        let mut bytes = 0;
        while bytes < PART_BYTES
            && let Some(revoked) = self.sources.revoked.pop_front()
        {
            bytes += prost::Message::encoded_len(&revoked);
            part.revoked.push(revoked);
        }
        while bytes < PART_BYTES
            && let Some(task) = self.tasks.pop_front()
        {
            bytes += prost::Message::encoded_len(&task);
            part.tasks.push(task);
        }
        while bytes < PART_BYTES
            && let Some(grants) = self.grants.pop_front()
        {
            bytes += prost::Message::encoded_len(&grants);
            part.changed_grants.push(grants);
        }
        while bytes < PART_BYTES
            && let Some((key, value)) = self.sources.values.pop_front()
        {
            let record = self.seal_again(keyring, sealer, key, &value)?;
            bytes += record.ciphertext.len();
            part.values.push(record);
        }
        part.more = !self.sources.revoked.is_empty()
            || !self.tasks.is_empty()
            || !self.grants.is_empty()
            || !self.sources.values.is_empty();
        self.done = !part.more;
        Ok(Some(part))
    }

    /// Opens a stored value, and seals it to the key of the node's stream.
    fn seal_again(
        &self,
        keyring: &Keyring,
        sealer: &mut StreamSealer,
        key: ValueKey,
        value: &SealedValue,
    ) -> Result<v1::ValueRecord, Status> {
        let PartSources { cluster, assignment, .. } = &self.sources;
        let failed = |error: &dyn std::fmt::Display| internal("cannot hand out a value", error);
        let value_key = keyring.key(cluster, value.epoch).map_err(|e| failed(&e))?;
        let opened = open_value(&value_key, &cluster.id, key, value).map_err(|e| failed(&e))?;
        let aad = stream_aad(&key, assignment.revision);
        let ciphertext = sealer.seal(&aad, &opened).map_err(|e| failed(&e))?;
        Ok(v1::ValueRecord { key: Some(value_ref(key)), ciphertext: ciphertext.into() })
    }
}

fn changed_out((task, grants): &(TaskId, Vec<AssignedGrant>)) -> v1::ChangedGrantsRecord {
    let grants = grants.iter().map(grant_record).collect();
    v1::ChangedGrantsRecord { task: task.to_string(), grants }
}
