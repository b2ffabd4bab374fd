//! Saves the worker's state for the next worker, in memory that the supervisor holds.
//!
//! The saved state is split into chunks, each with a few tasks. A chunk is rewritten only when one
//! of its tasks changes. New data is written beside the current data, and then one small write of
//! the header commits it. Invariant: a worker that is killed at any moment leaves a complete state,
//! old or new. Everything except the header is sealed, under a key that the supervisor generates
//! when the node starts.
//!
//! There are up to 256 chunks. Each sealed value is stored once, in another memfd, however many
//! tasks use it.

mod record;
mod seal;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use keyhole_domain::TaskId;
use keyhole_proto::v1;
use keyhole_secmem::MappedKey;
use keyhole_view::ShownValue;
use keyhole_wire::seal::Aad;
use prost::Message;

use crate::memory::value_memory::{Extent, HeldBytes, ValueMemory};

pub use record::{SavedState, SavedValues, TaskState};
pub use seal::StateSealError;
use seal::{RecordSeal, StateSeal};

const MAGIC: [u8; 8] = *b"keyhole\0";
/// The format of the saved state. This number goes up when new builds cannot read the old format
/// any more.
const FORMAT: u64 = 3;
const HEADER_LEN: usize = 88;
/// The header never moves.
const HEADER: Extent = Extent { offset: 0, length: HEADER_LEN as u64 };
const MAX_CHECK_ATTEMPTS: usize = 1_000;

/// Why the state could not be saved or loaded.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("cannot {doing} the state for the next worker: {source}")]
    Memory { doing: &'static str, source: io::Error },
    /// This worker cannot read the format of the saved state, because a worker of another version
    /// saved it.
    #[error(
        "the previous worker saved its state in format {found}; this worker reads format {FORMAT}"
    )]
    Format { found: u64 },
    /// The state is damaged, or belongs to another run of the node.
    #[error(transparent)]
    Sealed(#[from] StateSealError),
    #[error("the previous worker's state is invalid: {reason}")]
    Invalid { reason: String },
}

fn io_error(doing: &'static str) -> impl Fn(io::Error) -> StateError {
    move |source| StateError::Memory { doing, source }
}

/// The state that the last worker left, or the reason why this state cannot be read. `None` if no
/// worker has saved a state yet.
pub type LoadedState = Result<Option<SavedState>, StateError>;

/// The header says where the current record is, and how the record is sealed. The record is the
/// state without the chunks of the tasks. It also says where these chunks are.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Header {
    /// The number of the state. Each new state has the next number.
    number: u64,
    record: Extent,
    seal: RecordSeal,
}

impl Header {
    fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        let Extent { offset, length } = self.record;
        let [format, number, offset, length] =
            [FORMAT, self.number, offset, length].map(u64::to_le_bytes);
        let RecordSeal { salt, tag } = &self.seal;
        let fields: [&[u8]; 7] = [&MAGIC, &format, &number, &offset, &length, salt, tag];
        let mut rest = bytes.as_mut_slice();
        for field in fields {
            let (slot, after) = rest.split_at_mut(field.len());
            slot.copy_from_slice(field);
            rest = after;
        }
        bytes
    }

    /// `None` if nothing was ever written to the memory.
    fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Option<Self>, StateError> {
        if bytes == &[0; HEADER_LEN] {
            return Ok(None);
        }
        let (numbers, seal) = bytes.split_at(40);
        let mut numbers = numbers.as_chunks::<8>().0.iter();
        let magic = numbers.next();
        let mut number = || numbers.next().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let format = number();
        let sequence = number();
        let offset = number();
        let length = number();
        let (salt, tag) = seal.split_at(32);
        match RecordSeal::from_parts(salt, tag) {
            Some(seal) if magic == Some(&MAGIC) && format == FORMAT => {
                Ok(Some(Self { number: sequence, record: Extent { offset, length }, seal }))
            }
            _ => Err(StateError::Format { found: format }),
        }
    }
}

/// The number of the state is authenticated together with the record. So a record can be decrypted
/// only with the number in its header.
fn record_aad(number: u64) -> Aad {
    Aad::new().text("keyhole node state").number(FORMAT).number(number)
}

/// Returns the associated data for a task's chunk. The chunk needs no number, because the record
/// has its authentication tag and so accepts no other chunk in its place.
fn chunk_aad() -> Aad {
    Aad::new().text("keyhole node state part")
}

/// A sealed chunk of the saved state, as it was written.
#[derive(Debug)]
struct Chunk {
    /// Keeps the extent allocated.
    _held: HeldBytes,
    /// The number of the first state that has this chunk.
    since: u64,
    /// The extent and the seal, encoded for the record.
    entry: Vec<u8>,
}

/// Some of the tasks. They share one chunk of the saved state.
#[derive(Debug, Default)]
struct Group {
    tasks: BTreeMap<TaskId, TaskState>,
    /// `None` if it has to be written.
    chunk: Option<Chunk>,
}

/// The group of a task: one of 256. So the record is short, and a change of one task writes little,
/// even if the node has thousands of tasks.
fn group_of(task: TaskId) -> u8 {
    // The characters of an id are random, but each has only 36 different values.
    task.as_str().bytes().take(4).fold(0, |group, byte| group.wrapping_mul(37).wrapping_add(byte))
}

/// A state that is written, but not current yet.
#[derive(Debug)]
struct WrittenState {
    header: Header,
    record: HeldBytes,
}

/// The memory for the saved state, and what is known about its content.
#[derive(Debug)]
pub struct StateMemory {
    file: File,
    memory: Arc<ValueMemory>,
    seal: StateSeal,
    /// The number of the current state, or 0 if there is no state.
    number: u64,
    /// The extents in the memory that the current state uses, apart from its chunks. The first
    /// extent is that of the header.
    current: Vec<HeldBytes>,
    /// Chunks that the current state still uses, but the next one does not.
    replaced: Vec<Chunk>,
    /// The tasks that this worker has saved.
    groups: BTreeMap<u8, Group>,
}

impl StateMemory {
    /// Opens the memory and loads the state that the last worker left. If that state cannot be
    /// read, the second result says why. The next saved state then replaces the old state.
    pub fn open(file: File, key: MappedKey) -> Result<(Self, LoadedState), StateError> {
        let seal = StateSeal::new(key);
        let (number, extents, found) = match load(&file, &seal) {
            Ok(Some((number, extents, state))) => (number, extents, Ok(Some(state))),
            Ok(None) => (0, Vec::new(), Ok(None)),
            Err(error) => (0, Vec::new(), Err(error)),
        };
        let in_use = [HEADER].into_iter().chain(extents).enumerate();
        let duplicate = file.try_clone().map_err(io_error("open"))?;
        let (memory, held) = ValueMemory::open(duplicate, in_use).map_err(io_error("open"))?;
        let current = held.into_values().collect();
        Ok((
            Self {
                file,
                memory,
                seal,
                number,
                current,
                replaced: Vec::new(),
                groups: BTreeMap::new(),
            },
            found,
        ))
    }

    /// The tasks in the state.
    pub fn tasks(&self) -> impl Iterator<Item = TaskId> {
        self.groups.values().flat_map(|group| group.tasks.keys().copied())
    }

    /// Saves the state for the next worker. `changed` has the new state of each task that may have
    /// changed, or `None` if the task is gone. `rest` has everything that belongs to no task.
    /// `extent` says where a value is stored.
    ///
    /// After an error, all tasks in `changed` have to be given again.
    pub fn save(
        &mut self,
        rest: &SavedState,
        changed: BTreeMap<TaskId, Option<TaskState>>,
        extent: impl Fn(&ShownValue) -> Option<Extent>,
    ) -> Result<(), StateError> {
        let ids: Vec<TaskId> = changed.keys().copied().collect();
        let written = self.write(rest, changed, extent);
        let saved = written.and_then(|written| self.commit(written));
        if saved.is_err() {
            // A chunk also says where the tasks' values are, and they may be in other extents
            // later. So these chunks have to be written again.
            for id in ids {
                self.invalidate_chunk(group_of(id));
            }
        }
        // Clear what is not needed any more: the previous state, or the unfinished new state after
        // an error.
        let cleared = self.memory.reclaim(self.memory.take_dropped()).map_err(io_error("clear"));
        saved.and(cleared)
    }

    /// Writes everything that is new beside the current state.
    fn write(
        &mut self,
        rest: &SavedState,
        changed: BTreeMap<TaskId, Option<TaskState>>,
        extent: impl Fn(&ShownValue) -> Option<Extent>,
    ) -> Result<WrittenState, StateError> {
        for (id, task) in changed {
            let group = self.groups.entry(group_of(id)).or_default();
            if group.tasks.get(&id) == task.as_ref() {
                continue;
            }
            match task {
                Some(task) => group.tasks.insert(id, task),
                None => group.tasks.remove(&id),
            };
            self.invalidate_chunk(group_of(id));
        }
        self.groups.retain(|_, group| !group.tasks.is_empty());
        let mut written = Vec::new();
        for (name, group) in self.groups.iter().filter(|(_, group)| group.chunk.is_none()) {
            let tasks: Vec<_> =
                group.tasks.values().map(|task| task.state(&extent).encode()).collect();
            written.push((*name, self.write_chunk(tasks.concat())?));
        }
        for (name, chunk) in written {
            self.groups.entry(name).or_default().chunk = Some(chunk);
        }
        let mut record = rest.encode();
        for chunk in self.groups.values().filter_map(|group| group.chunk.as_ref()) {
            record.extend(&chunk.entry);
        }
        let number = self.number + 1;
        let seal = self.seal.seal(&record_aad(number), &mut record)?;
        let record = self.memory.store(&[&record]).map_err(io_error("write"))?;
        Ok(WrittenState { header: Header { number, record: record.extent(), seal }, record })
    }

    /// Seals and writes a chunk.
    fn write_chunk(&self, mut bytes: Vec<u8>) -> Result<Chunk, StateError> {
        let seal = self.seal.seal(&chunk_aad(), &mut bytes)?;
        let held = self.memory.store(&[&bytes]).map_err(io_error("write"))?;
        let parts = vec![record::sealed_chunk(held.extent(), &seal)];
        let entry = v1::NodeState { parts, ..v1::NodeState::default() }.encode_to_vec();
        Ok(Chunk { _held: held, since: self.number + 1, entry })
    }

    /// Marks this group's chunk for rewriting. If the current state uses the old chunk, its extent
    /// stays allocated until the next commit.
    fn invalidate_chunk(&mut self, group: u8) {
        let chunk = self.groups.get_mut(&group).and_then(|group| group.chunk.take());
        if let Some(chunk) = chunk
            && chunk.since <= self.number
        {
            self.replaced.push(chunk);
        }
    }

    /// Commits a written state. This is a single write of the header within one page, so it cannot
    /// be torn.
    fn commit(&mut self, written: WrittenState) -> Result<(), StateError> {
        let WrittenState { header, record } = written;
        self.file.write_all_at(&header.encode(), HEADER.offset).map_err(io_error("write"))?;
        self.number = header.number;
        let head = self.current.first().cloned();
        self.current = head.into_iter().chain([record]).collect();
        self.replaced.clear();
        Ok(())
    }
}

/// Whether this version can read a saved state. Changes nothing.
///
/// The running worker may commit a new state meanwhile, and clear the one that is being read. So a
/// failure counts only if the header is still the same.
pub fn check(file: &File, key: MappedKey) -> Result<(), StateError> {
    let seal = StateSeal::new(key);
    let header = || {
        let mut bytes = [0; HEADER_LEN];
        file.read_exact_at(&mut bytes, HEADER.offset).ok().map(|()| bytes)
    };
    for _ in 1..MAX_CHECK_ATTEMPTS {
        let before = header();
        let loaded = load(file, &seal);
        if loaded.is_ok() || header() == before {
            return loaded.map(drop);
        }
    }
    load(file, &seal).map(drop)
}

/// Loads the state, with its number and all extents that it uses.
fn load(
    file: &File,
    seal: &StateSeal,
) -> Result<Option<(u64, Vec<Extent>, SavedState)>, StateError> {
    let length = file.metadata().map_err(io_error("read the size of"))?.len();
    if length < HEADER.length {
        return Ok(None);
    }
    let mut bytes = [0; HEADER_LEN];
    file.read_exact_at(&mut bytes, HEADER.offset).map_err(io_error("read"))?;
    let Some(header) = Header::decode(&bytes)? else { return Ok(None) };
    let open = |extent: Extent, aad: &Aad, sealed: &RecordSeal| {
        if extent.offset.checked_add(extent.length).is_none_or(|end| end > length) {
            return Err(StateError::Invalid { reason: "a chunk is out of bounds".to_owned() });
        }
        let too_long = |_| StateError::Invalid { reason: "a chunk is too long".to_owned() };
        let mut bytes = vec![0; usize::try_from(extent.length).map_err(too_long)?];
        file.read_exact_at(&mut bytes, extent.offset).map_err(io_error("read"))?;
        seal.open(sealed, aad, &mut bytes)?;
        Ok(bytes)
    };
    let invalid =
        |reason: &dyn std::fmt::Display| StateError::Invalid { reason: reason.to_string() };
    let record = open(header.record, &record_aad(header.number), &header.seal)?;
    let mut state = v1::NodeState::decode(record.as_slice()).map_err(|e| invalid(&e))?;
    let mut extents = vec![header.record];
    while let Some(chunk) = state.parts.pop() {
        let (extent, sealed) = record::extent_and_seal(&chunk).map_err(|e| invalid(&e))?;
        // Each chunk is an encoded `NodeState` message too, and may name further chunks. Protobuf
        // can merge such a message into `state`.
        state.merge(open(extent, &chunk_aad(), &sealed)?.as_slice()).map_err(|e| invalid(&e))?;
        extents.push(extent);
    }
    let mut state = SavedState::try_from(state).map_err(|e| invalid(&e))?;
    // The chunks come in any order.
    state.assignment.tasks.sort_by_key(|task| task.id);
    state.registered.sort_by_key(|task| task.id);
    state.record.files.sort_by_key(|(file, _)| file.task);
    state.record.sets.sort_by_key(|set| set.task);
    Ok(Some((header.number, extents, state)))
}

#[cfg(test)]
mod tests;
