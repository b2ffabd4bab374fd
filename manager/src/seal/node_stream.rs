//! Seals values for a node, to the key that it has generated for one stream.
//!
//! Invariant: a value is sealed only for the caller whose assignment contains it. Only one value of a
//! stream is in plaintext at a time.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;

use keyhole_domain::{Assignment, AssignmentDelta, ClusterId, NodeId, Revision, ValueKey};
use keyhole_proto::v1;
use keyhole_state::{Cluster, SealedValue, State};
use keyhole_wire::records::value_ref;
use keyhole_wire::seal::{Aad, Protocol, ReceiverPublicKey, SealError, SealInfo, StreamSealer};
use tonic::Status;

use super::Keyring;
use crate::authz::{Authorized, act};
use crate::status::internal;

/// The HPKE info of all values in the stream from a manager to a node.
#[must_use]
pub fn stream_info(cluster: &ClusterId, manager: &str, node: &str, exporter: &[u8]) -> SealInfo {
    SealInfo::new(Protocol::ManagerToNode, cluster, manager, node).exporter(exporter)
}

/// The associated data of one value in a stream: the secret, its version, and the revision of the
/// assignment.
#[must_use]
pub fn stream_aad(key: &ValueKey, revision: Revision) -> Aad {
    Aad::new()
        .text(key.secret.as_str())
        .number(key.version.get())
        .number(revision.incarnation)
        .number(revision.index)
}

/// The values that the state assigns to a node, and that its stream has not sent yet.
pub(crate) struct EntitledValues {
    node: NodeId,
    revision: Revision,
    /// It has the keys of these values, even if the state drops them meanwhile.
    cluster: Cluster,
    values: VecDeque<(ValueKey, Arc<SealedValue>)>,
}

impl EntitledValues {
    /// Also returns the node's assignment, and what has changed since `before`, which was sent last.
    pub(crate) fn read(
        state: &State,
        cluster: &Cluster,
        node: NodeId,
        before: Option<&Assignment>,
    ) -> (Self, Assignment, AssignmentDelta) {
        let assignment = state.assignment(node);
        let delta = AssignmentDelta::between(before, &assignment);
        let stored = |key: &ValueKey| state.secrets().get(&key.secret)?.versions.get(key.version);
        let sent = before.map_or(0, |before| before.revision.index);
        let needed = delta
            .missing_values(before, |key| stored(key).is_some_and(|version| version.index > sent));
        let values =
            needed.into_iter().filter_map(|key| Some((key, stored(&key)?.value.clone()))).collect();
        let entitled =
            Self { node, revision: assignment.revision, cluster: cluster.clone(), values };
        (entitled, assignment, delta)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }
}

pub(crate) struct NodeSealer {
    node: NodeId,
    sealer: StreamSealer,
}

impl NodeSealer {
    /// Binds the seals to the caller's connection. Also returns HPKE's encapsulated key.
    pub(crate) fn new(
        by: &Authorized<act::Assignments>,
        cluster: &ClusterId,
        manager: NodeId,
        key: &ReceiverPublicKey,
    ) -> Result<(Self, Vec<u8>), SealError> {
        let node = by.subject().id();
        let info = stream_info(cluster, manager.as_str(), node.as_str(), by.subject().exporter());
        let (sealer, enc) = StreamSealer::new(key, &info)?;
        Ok((Self { node, sealer }, enc))
    }

    /// Takes the next of the `entitled` values.
    pub(crate) fn seal_next(
        &mut self,
        keyring: &Keyring,
        entitled: &mut EntitledValues,
    ) -> Result<Option<v1::ValueRecord>, Status> {
        let internal_error = |error: &dyn Display| internal("cannot deliver a value", error);
        if entitled.node != self.node {
            return Err(internal_error(&"it is assigned to another node"));
        }
        let Some((key, stored)) = entitled.values.pop_front() else { return Ok(None) };
        let opening =
            keyring.opening_key(&entitled.cluster, &stored).map_err(|e| internal_error(&e))?;
        let value = opening.open(key, &stored).map_err(|e| internal_error(&e))?;
        let aad = stream_aad(&key, entitled.revision);
        let ciphertext = self.sealer.seal(&aad, &value.0).map_err(|e| internal_error(&e))?;
        Ok(Some(v1::ValueRecord { key: Some(value_ref(key)), ciphertext: ciphertext.into() }))
    }
}
