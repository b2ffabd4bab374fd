//! Assembles complete changes from the chunks (`AssignmentPart`) of one stream, and decrypts their
//! values.
//!
//! Each value is sealed again at once, under the key that the supervisor generated when the node
//! started. Invariant: a change leaves this module only with all its chunks and all its new values.
//! Its revision is never older than the newest one that the node has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{
    Assignment, AssignmentDelta, DeltaError, Revision, SecretId, ServiceName, TaskId, ValueKey,
};
use keyhole_proto::v1;
use keyhole_wire::records::{self, RecordError};
use keyhole_wire::seal::{Aad, ReceiverKeyPair, SealError, SealInfo, StreamOpener};

use crate::memory::values::{SealedInMemory, SealedValues, ValuesError};
use crate::serve::view_updater::AssignmentChange;

/// Why the node cannot use the rest of a stream. The node then opens another stream.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The delta does not apply to the assignment that the node has.
    #[error(transparent)]
    Delta(#[from] DeltaError),
    #[error(
        "the manager offers revision {offered}, but this node has already seen {seen}: it accepts no older revision"
    )]
    OlderRevision { offered: Revision, seen: Revision },
    #[error("the manager sent a chunk of revision {found} in the middle of revision {expected}")]
    Mixed { found: Revision, expected: Revision },
    #[error("the key of the assignment stream {0}")]
    Key(&'static str),
    #[error("cannot decrypt secret {} version {}: {source}", key.secret, key.version)]
    Seal { key: ValueKey, source: SealError },
    /// The stream's key is not valid.
    #[error(transparent)]
    Context(#[from] SealError),
    /// A value cannot be stored.
    #[error(transparent)]
    Values(#[from] ValuesError),
    /// A chunk contains a record that is not valid.
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("task {task} is granted secret {} version {}, but the manager did not send it", key.secret, key.version)]
    Missing { task: TaskId, key: ValueKey },
    #[error("secret {} version {} has {found} bytes, but its grant says {expected}", key.secret, key.version)]
    Length { key: ValueKey, found: usize, expected: u32 },
}

/// Decodes `chunks` as one stream. Only tests call this, to try arbitrary bytes.
///
/// # Errors
///
/// The error of the first chunk that is not valid.
pub fn decode_stream(
    chunks: impl IntoIterator<Item = v1::AssignmentPart>,
    keys: ReceiverKeyPair,
    info: SealInfo,
    values: &SealedValues,
) -> Result<(), StreamError> {
    let mut assembly = ChangeAssembly::new(keys, info, Revision::default(), Arc::default());
    chunks.into_iter().try_for_each(|chunk| assembly.push(chunk, values).map(drop))
}

/// Builds complete changes from the chunks of one stream.
#[derive(Debug)]
pub(super) struct ChangeAssembly {
    keys: ReceiverKeyPair,
    info: SealInfo,
    opener: Option<StreamOpener>,
    /// The assignment after the last complete change of this stream.
    base: Option<Arc<Assignment>>,
    /// The assignment that the node had when the stream began. Usually, the stream sends most tasks
    /// again without a change. For these tasks, the new assignment uses the memory of the old
    /// assignment.
    previous: Arc<Assignment>,
    seen: Revision,
    partial: Option<Partial>,
}

/// A change that is not complete yet.
#[derive(Debug)]
struct Partial {
    delta: AssignmentDelta,
    values: BTreeMap<ValueKey, (SealedInMemory, usize)>,
    revoked: Vec<(ServiceName, BTreeSet<SecretId>)>,
}

impl ChangeAssembly {
    /// `seen` is the newest revision that this node has ever seen. `previous` is the assignment
    /// that the node shows now.
    pub(super) fn new(
        keys: ReceiverKeyPair,
        info: SealInfo,
        seen: Revision,
        previous: Arc<Assignment>,
    ) -> Self {
        Self { keys, info, opener: None, base: None, previous, seen, partial: None }
    }

    /// Adds the next chunk. Returns the change if this chunk completes it.
    pub(super) fn push(
        &mut self,
        chunk: v1::AssignmentPart,
        values: &SealedValues,
    ) -> Result<Option<AssignmentChange>, StreamError> {
        self.accept_key(&chunk.enc)?;
        let mut partial = self.partial_for(&chunk)?;
        for record in &chunk.tasks {
            partial.delta.tasks.push(records::task(record)?);
        }
        for record in &chunk.changed_grants {
            partial.delta.grants.push(records::changed_grants(record)?);
        }
        for id in &chunk.removed_tasks {
            partial.delta.removed.push(records::parse("task id", id)?);
        }
        for record in &chunk.revoked {
            let secrets = record.secrets.iter().map(|id| records::parse("secret id", id));
            let secrets = secrets.collect::<Result<_, _>>()?;
            partial.revoked.push((records::parse("service name", &record.service)?, secrets));
        }
        for record in &chunk.values {
            let key = records::value_key(record.key.as_ref())?;
            let opened = self.open(key, partial.delta.results_in, &record.ciphertext)?;
            let length = opened.len();
            partial.values.insert(key, (values.seal(key, opened)?, length));
        }
        if chunk.more {
            self.partial = Some(partial);
            return Ok(None);
        }
        self.finish(partial).map(Some)
    }

    fn accept_key(&mut self, enc: &[u8]) -> Result<(), StreamError> {
        match (&self.opener, enc.is_empty()) {
            (None, false) => {
                self.opener = Some(self.keys.stream_opener(enc, &self.info)?);
                Ok(())
            }
            (Some(_), true) => Ok(()),
            (None, true) => Err(StreamError::Key("is missing from the first chunk")),
            (Some(_), false) => Err(StreamError::Key("was sent twice")),
        }
    }

    fn open(
        &mut self,
        key: ValueKey,
        revision: Revision,
        ciphertext: &[u8],
    ) -> Result<keyhole_secmem::SecretBytes, StreamError> {
        let aad = Aad::new()
            .text(key.secret.as_str())
            .number(key.version.get())
            .number(revision.incarnation)
            .number(revision.index);
        let opener =
            self.opener.as_mut().ok_or(StreamError::Key("is missing from the first chunk"))?;
        opener.open(&aad, ciphertext).map_err(|source| StreamError::Seal { key, source })
    }

    /// The change to which `chunk` belongs. This is the incomplete change if there is one, and
    /// otherwise a new change.
    fn partial_for(&mut self, chunk: &v1::AssignmentPart) -> Result<Partial, StreamError> {
        let applies_to = chunk.applies_to.map(|revision| records::revision(Some(revision)));
        let results_in = records::revision(chunk.results_in);
        if let Some(partial) = self.partial.take() {
            let AssignmentDelta { results_in: expected, applies_to: from, .. } = partial.delta;
            return if expected == results_in && from == applies_to {
                Ok(partial)
            } else {
                Err(StreamError::Mixed { found: results_in, expected })
            };
        }
        if !results_in.may_follow(self.seen) {
            return Err(StreamError::OlderRevision { offered: results_in, seen: self.seen });
        }
        let delta = AssignmentDelta { applies_to, results_in, ..AssignmentDelta::default() };
        Ok(Partial { delta, values: BTreeMap::new(), revoked: Vec::new() })
    }

    fn finish(&mut self, partial: Partial) -> Result<AssignmentChange, StreamError> {
        let Partial { delta, values, revoked } = partial;
        let base = if delta.applies_to.is_some() { self.base.as_deref() } else { None };
        let mut absent = BTreeMap::new();
        for (task, grant) in delta.grants() {
            match values.get(&grant.value) {
                Some((_, length)) => check_length(grant.value, *length, grant.size)?,
                None => {
                    absent.insert(grant.value, task);
                }
            }
        }
        let mut missing = absent.keys().copied().collect();
        if let Some(base) = base {
            missing = base.unreferenced_values(missing);
        }
        if let Some((key, task)) = absent.into_iter().find(|(key, _)| missing.contains(key)) {
            return Err(StreamError::Missing { task, key });
        }
        let previous = std::mem::take(&mut self.previous);
        let assignment = Arc::new(delta.apply(base)?.share_grants_with(&previous));
        self.seen = assignment.revision;
        self.base = Some(Arc::clone(&assignment));
        let values = values.into_iter().map(|(key, (sealed, _))| (key, sealed)).collect();
        Ok(AssignmentChange { assignment, values, revoked })
    }
}

fn check_length(key: ValueKey, found: usize, expected: u32) -> Result<(), StreamError> {
    if u32::try_from(found) == Ok(expected) {
        Ok(())
    } else {
        Err(StreamError::Length { key, found, expected })
    }
}

#[cfg(test)]
mod tests;
