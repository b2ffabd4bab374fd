//! openraft's state machine. It keeps the replicated state in memory. At a start, it builds the state
//! from the store's snapshot and log.
//!
//! Invariant: the state gets each entry exactly once, in the order of the log. If a task waits for
//! an index, it continues only after the state has the entry at this index.
use super::digest::{DigestHistory, RowDigests, StateDigest};
use super::error::StartError;
use super::generation::replace;
use super::log::{LogStore, READ_BYTES};
use super::outcomes::ProposalOutcomes;
use super::shared_state::{LogEvent, LogObserver, SharedState, StateChange};
use super::snapshot::{SnapshotBuilder, SnapshotData, snapshot_meta};
use super::types::{
    Entry, EntryResult, LogCommand, LogId, SnapshotMeta, StoredMembership, TypeConfig, position,
};
use crate::codec::row_from_bytes;
use crate::store::{RowLoader, Store, StoreError, ignore_outcome};
use futures::{Stream, TryStreamExt};
use keyhole_audit::EventDraft;
use keyhole_secmem::trim_heap;
use keyhole_state::{CommandEffects, RowKey, State};
use openraft::alias::SnapshotOf;
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// After this many entries at the latest, the store records on disk that they were applied. After a
/// crash, the audit log can compare only a limited number of entries with its lines.
const FLUSH_APPLIED_EVERY: u64 = 4096;
/// At most this many entries are applied together. The first one's caller waits for all of them.
const MAX_APPLY_BATCH: usize = 32;

/// The replicated state on this manager.
pub struct StateMachine {
    pub(super) store: Arc<Store>,
    pub(super) shared: SharedState,
    digests: RowDigests,
}

impl StateMachine {
    /// Opens a store and its state machine without starting Raft.
    pub fn open(
        dir: &std::path::Path,
        kek: &crate::keys::Kek,
        observer: LogObserver,
    ) -> Result<(Arc<Store>, Self), StartError> {
        let open =
            |load: RowLoader<'_>| Store::open(dir, kek, Box::new(|_| ()), load).map(Arc::new);
        Self::load(open, observer).map(|machine| (machine.store.clone(), machine))
    }

    /// Builds the state that this manager had last. `observer` has seen these entries before the
    /// restart, and does not get them again.
    pub(super) fn load(
        open: impl FnOnce(RowLoader<'_>) -> Result<Arc<Store>, StoreError>,
        observer: LogObserver,
    ) -> Result<Self, StartError> {
        let rows = Mutex::new(Vec::new());
        let store = open(&|_, value| {
            let row = row_from_bytes(value).map_err(|error| error.to_io_error("state row"))?;
            rows.lock().push(row);
            Ok(())
        })?;
        let mut meta = snapshot_meta(&store.snapshot())?;
        let rows = rows.into_inner();
        let mut state = State::from_rows(last_index(&meta), rows);
        if let Some(last) = store.applied() {
            for_each_entry(&store, next_index(&meta)..=last, |entry| {
                apply_entry(&mut state, &mut meta, &entry);
            })?;
        }
        let mut machine = Self {
            store,
            shared: SharedState::new(state, observer),
            digests: RowDigests::default(),
        };
        machine.reset_to(meta);
        trim_heap();
        Ok(machine)
    }

    /// Applies entries, each with whether a caller on this manager waits for its response. The
    /// audit log gets all records at once, before a subscriber or a snapshot learns of these
    /// entries.
    pub(super) fn apply_all(&mut self, entries: &[(Entry, bool)]) -> Vec<EntryResult> {
        let mut tip = self.shared.tip();
        let mut records = Vec::new();
        let mut responses = Vec::new();
        let mut change = StateChange { only_secrets: true, ..StateChange::default() };
        for (entry, _) in entries {
            let index = entry.index();
            let envelope = command_in(entry).map(|command| &command.envelope);
            let draft = envelope
                .and_then(|envelope| EventDraft::begin(&self.shared.state(), index, envelope));
            let response = self.shared.mutate(|state| apply_entry(state, &mut tip.meta, entry));
            if let (Some(envelope), Some(draft), Some(result)) = (envelope, draft, &response) {
                records.push(draft.finish(&self.shared.state(), &envelope.command, result));
            }

            if let Some(Ok(CommandEffects { rows, nodes, .. })) = &response {
                self.digests.update(&self.shared.state(), rows.iter().copied());
                if let Some(changed) = &mut tip.changed {
                    changed.extend(rows);
                }
                Arc::make_mut(&mut change.nodes).extend(nodes);
                change.callers_changed |=
                    rows.iter().any(|key| matches!(key, RowKey::Operator(_) | RowKey::Member(_)));
                change.only_secrets &= !rows.is_empty()
                    && rows.iter().all(|key| {
                        matches!(key, RowKey::Secret(_) | RowKey::Version(..) | RowKey::Rollout(_))
                    });
            } else {
                change.only_secrets = false;
            }
            self.shared.digests().push(StateDigest { index, digest: self.digests.combined() });
            responses.push(response);
        }

        self.shared.observe(LogEvent::Applied(&records));
        tip.rows = self.digests.row_count();
        change.index = last_index(&tip.meta);
        drop(tip);

        self.record_outcomes(entries, &responses);
        self.shared.publish(change);
        responses
    }

    /// Records the applied positions, with the results that Raft does not hand to a caller itself.
    fn record_outcomes(&self, entries: &[(Entry, bool)], responses: &[EntryResult]) {
        for ((entry, awaited), response) in entries.iter().zip(responses) {
            let outcome = match (command_in(entry), response) {
                (Some(command), Some(result)) if !awaited && command.proposal != 0 => {
                    Some((command.proposal, result.clone()))
                }
                _ => None,
            };
            self.shared.outcomes().applied(position(&entry.log_id), outcome);
        }
    }

    /// Applies the entries of the log up to index `last`, except those that the state already has.
    /// The caller may include uncommitted entries only if no other manager can still discard them.
    pub(super) fn replay(&mut self, last: u64) -> io::Result<()> {
        let first = next_index(&self.shared.tip().meta);
        for_each_entry(&self.store.clone(), first..=last, |entry| {
            self.apply_all(&[(entry, false)]);
        })
    }

    /// What `entry` would do after all entries of the log. It is tried on a copy of the state.
    pub(super) fn dry_run(&self, entry: &Entry) -> io::Result<EntryResult> {
        let mut meta = self.shared.tip().meta.clone();
        let mut state = self.shared.state().clone();
        for_each_entry(&self.store, next_index(&meta)..=u64::MAX, |old| {
            apply_entry(&mut state, &mut meta, &old);
        })?;
        Ok(apply_entry(&mut state, &mut meta, entry))
    }

    /// Resets the tip and the digests after the whole state was replaced.
    fn reset_to(&mut self, meta: SnapshotMeta) {
        let mut tip = self.shared.tip();
        let state = self.shared.state();
        self.digests = RowDigests::default();
        self.digests.update(&state, state.row_keys_after(None));
        tip.meta = meta;
        tip.rows = self.digests.row_count();
        let digest = StateDigest { index: last_index(&tip.meta), digest: self.digests.combined() };
        *self.shared.digests() = DigestHistory::beginning_with(digest);
    }
}

fn command_in(entry: &Entry) -> Option<&LogCommand> {
    if let EntryPayload::Normal(command) = &entry.payload { Some(command) } else { None }
}

fn apply_entry(state: &mut State, meta: &mut SnapshotMeta, entry: &Entry) -> EntryResult {
    let id = entry.log_id;
    meta.last_log_id = Some(id);
    match &entry.payload {
        EntryPayload::Normal(command) => return Some(state.apply(id.index, &command.envelope)),
        EntryPayload::Blank => {}
        EntryPayload::Membership(new) => {
            meta.last_membership = StoredMembership::new(Some(id), new.clone())
        }
    }
    state.skip(id.index);
    None
}

pub(super) fn last_index(meta: &SnapshotMeta) -> u64 {
    meta.last_log_id.map_or(0, |id| id.index)
}

fn next_index(meta: &SnapshotMeta) -> u64 {
    meta.last_log_id.map_or(0, |last| last.index + 1)
}

/// Calls `visit` for each entry in a range, and reads the log in batches.
fn for_each_entry(
    store: &Arc<Store>,
    range: RangeInclusive<u64>,
    mut visit: impl FnMut(Entry),
) -> io::Result<()> {
    let log = LogStore::new(store.clone());
    let mut next = *range.start();
    loop {
        let end = range.end().saturating_add(1).max(next);
        let entries = log.entries(next..end, READ_BYTES)?;
        let Some(last) = entries.last() else { return Ok(()) };
        next = last.log_id.index + 1;
        entries.into_iter().for_each(&mut visit);
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.shared.tip().meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.try_ready_chunks(MAX_APPLY_BATCH);
        while let Some(batch) = batches.try_next().await.map_err(|failed| failed.1)? {
            let (entries, responders): (Vec<_>, Vec<_>) = batch
                .into_iter()
                .map(|(entry, responder)| ((entry, responder.is_some()), responder))
                .unzip();
            let responses = self.apply_all(&entries);
            self.store.save_applied(*self.shared.applied().borrow());
            let is_flush_due = entries
                .iter()
                .any(|(entry, _)| (entry.index() + 1).is_multiple_of(FLUSH_APPLIED_EVERY));
            if is_flush_due {
                self.store.flush(ignore_outcome());
            }
            for (responder, response) in responders.into_iter().zip(responses) {
                if let Some(responder) = responder {
                    responder.send(response);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { file: self.store.snapshot(), forced: None }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let forced = force.then(|| (self.store.clone(), self.shared.clone()));
        Some(SnapshotBuilder { forced, ..self.get_snapshot_builder().await })
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let _scan_lock = self.shared.lock_for_scan().await;
        let rows = snapshot.into_rows()?;
        let from = last_index(&self.shared.tip().meta) + 1;
        let index = last_index(meta);
        // The audit log learns of each change before the store does. If the manager crashes between
        // the two, the audit log may get a line twice, but no line is missing.
        if from <= index {
            self.shared.observe(LogEvent::Skipped { from, to: index });
        }
        let rows = replace(&self.store, rows, meta).await?;
        let nodes = self.shared.mutate(|state| {
            let mut nodes: BTreeSet<_> = state.nodes().keys().copied().collect();
            *state = State::from_rows(index, rows);
            nodes.extend(state.nodes().keys().copied());
            nodes
        });
        *self.shared.outcomes() = ProposalOutcomes::since(index);
        self.reset_to(meta.clone());
        self.shared.publish(StateChange {
            index,
            nodes: nodes.into(),
            callers_changed: true,
            only_secrets: false,
        });
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotData>>> {
        let snapshot = self.get_snapshot_builder().await.build_snapshot().await?;
        Ok(Some(snapshot).filter(|snapshot| snapshot.meta.last_log_id.is_some()))
    }
}
