//! Journals the table of readers for the next worker, in a memfd of the supervisor. A node that
//! stops saves the table in the file `readers` of its data directory.
//!
//! The memfd holds a snapshot of the table, followed by each change. A change is written before the
//! reader gets its reply, so a killed worker loses nothing. Invariant: a table is reused only if no
//! worker can have served without writing to it. Otherwise it is reported as lost.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use keyhole_view::readers::{Readers, ReadersChange, ReadersFormat1};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::memory::registry::LEGACY_FILE;
use crate::memory::state_file::{StateContent, StateFile, Stored, decode_exact};

/// The encoding has no field names, so raise this with each change of the types in [`Readers`].
const FORMAT: u32 = 2;
/// The journal is rewritten when it has grown to twice its size, and by at least this many bytes.
const MIN_GROWTH: u64 = 1 << 20;

/// Identifies one worker of one run of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerId {
    /// When the run began.
    pub run: u64,
    /// How many workers the run has had, with this one.
    pub starts: u64,
}

/// The content of the file `readers`.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedReaders {
    /// Binds the table to one start of one node.
    stamp: [u8; 32],
    table: Readers,
    /// The bytes of a table in format 1, which its stamp covers.
    format_1: Option<Vec<u8>>,
}

impl StateContent for SavedReaders {
    const NAME: &str = "readers";
    const FORMAT: u32 = FORMAT;

    fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
        let (stamp, encoded) = bytes.split_first_chunk()?;
        let table = decode_exact::<ReadersFormat1>(encoded)?.into();
        Some(Self { stamp: *stamp, table, format_1: Some(encoded.to_vec()) })
    }

    fn from_older_format(format: u32, body: &[u8]) -> Option<Self> {
        if format == 1 { Self::from_release_0_3(body) } else { None }
    }
}

/// The table of readers, with its journal.
#[derive(Debug)]
pub struct JournaledReaders {
    table: Readers,
    memory: File,
    worker: WorkerId,
    /// Where the next change goes. `None` after a failed write, which leaves the memory empty.
    end: Option<u64>,
    rewrite_at: u64,
}

impl JournaledReaders {
    /// The table that the previous worker has left in `memory`. `None` if there is none to trust.
    pub fn replay(memory: &File, worker: WorkerId) -> Option<Readers> {
        let mut bytes = vec![0; usize::try_from(memory.metadata().ok()?.len()).ok()?];
        memory.read_exact_at(&mut bytes, 0).ok()?;
        let ((format, writer), rest): ((u32, WorkerId), _) =
            postcard::take_from_bytes(&bytes).ok()?;
        // A worker that dies while it starts may not be counted.
        if format != FORMAT || writer.run != worker.run || writer.starts + 1 < worker.starts {
            return None;
        }
        let (mut table, mut rest): (Readers, _) = postcard::take_from_bytes(rest).ok()?;
        // Only the last change can be cut off. The kernel repeats that open, or fails it.
        while let Ok((change, next)) = postcard::take_from_bytes(rest) {
            table.apply(&change);
            rest = next;
        }
        Some(table)
    }

    /// The table that this node has left when it stopped. `None` if there is none to trust. Call
    /// this before the tasks are restored.
    pub fn take_persisted(data_dir: &Path, node: &str) -> Option<Readers> {
        let file = StateFile::<SavedReaders>::new(data_dir);
        let saved = file.load();
        file.remove().ok()?;
        let Stored::Loaded(Some(saved)) = saved else { return None };
        let expected = match &saved.format_1 {
            Some(encoded) => stamp(data_dir, node, 1, encoded),
            None => stamp(data_dir, node, FORMAT, &postcard::to_vec(&saved.table).ok()?),
        };
        (saved.stamp == expected).then_some(saved.table)
    }

    pub fn new(table: Readers, memory: File, worker: WorkerId) -> Self {
        let mut readers = Self { table, memory, worker, end: None, rewrite_at: 0 };
        readers.rewrite();
        readers
    }

    pub fn table(&self) -> &Readers {
        &self.table
    }

    /// The table, for changes that the next worker can do without.
    pub fn unjournaled(&mut self) -> &mut Readers {
        &mut self.table
    }

    /// Changes the table, and journals the change.
    pub fn apply(&mut self, change: &ReadersChange) {
        if self.table.apply(change) {
            self.write(change);
        }
    }

    /// Drops the changes from the journal if they have piled up, and repairs a journal that has
    /// failed.
    pub fn compact(&mut self) {
        if self.end.is_none_or(|end| end > self.rewrite_at) {
            self.rewrite();
        }
    }

    /// Saves the table for the node's next start.
    pub fn persist(&self, data_dir: &Path, node: &str) -> io::Result<()> {
        let encoded = postcard::to_vec(&self.table).map_err(io::Error::other)?;
        let stamp = stamp(data_dir, node, FORMAT, &encoded);
        StateFile::new(data_dir).save(&SavedReaders {
            stamp,
            table: self.table.clone(),
            format_1: None,
        })
    }

    fn rewrite(&mut self) {
        self.end = self.memory.set_len(0).ok().map(|()| 0);
        self.append(postcard::to_vec(&((FORMAT, self.worker), &self.table)));
        self.rewrite_at = self.end.map_or(0, |end| end + end.max(MIN_GROWTH));
    }

    fn write(&mut self, change: &ReadersChange) {
        self.append(postcard::to_vec(change));
    }

    fn append(&mut self, bytes: Result<Vec<u8>, impl Error + Send + Sync + 'static>) {
        let Some(end) = self.end else { return };
        let written = bytes.map_err(io::Error::other).and_then(|bytes| {
            self.memory.write_all_at(&bytes, end)?;
            Ok(end + bytes.len() as u64)
        });
        self.end = written.as_ref().ok().copied();
        if let Err(error) = written {
            tracing::error!(
                %error,
                "cannot save which processes have read which secrets; a worker restart would lose \
                 this record"
            );
            // Shrinking a memfd needs no memory, so it does not fail.
            let _emptied = self.memory.set_len(0);
        }
    }
}

/// Binds a table to this node. Releases up to 0.7 also bind it to the mtime of the task list that they
/// write just before.
fn stamp(data_dir: &Path, node: &str, format: u32, table: &[u8]) -> [u8; 32] {
    let context = match std::fs::metadata(data_dir.join(LEGACY_FILE)) {
        Ok(list) => format!("{format} {node} {}.{}\n", list.mtime(), list.mtime_nsec()),
        Err(_) => format!("{format} {node}\n"),
    };
    Sha256::new_with_prefix(context).chain_update(table).finalize().into()
}

#[cfg(test)]
mod tests {
    use keyhole_domain::TaskId;
    use keyhole_view::readers::KernelMoment;

    use super::*;

    const FIRST: WorkerId = WorkerId { run: 7, starts: 1 };

    fn journal() -> JournaledReaders {
        let mut readers =
            JournaledReaders::new(Readers::default(), tempfile::tempfile().unwrap(), FIRST);
        readers.apply(&ReadersChange::Lost(TaskId::MIN, KernelMoment { tick: 1, last_pid: None }));
        readers
    }

    #[test]
    fn only_the_very_next_worker_trusts_the_journal() {
        let readers = journal();
        let found = |worker| JournaledReaders::replay(&readers.memory, worker);
        assert_eq!(found(WorkerId { starts: 2, ..FIRST }).as_ref(), Some(readers.table()));
        assert_eq!(found(WorkerId { starts: 3, ..FIRST }), None);
        assert_eq!(found(WorkerId { run: 8, starts: 2 }), None);
    }

    #[test]
    fn a_table_of_format_1_is_taken_over_from_the_file() {
        let released = include_bytes!("../../../tests/fixtures/golden/node-files-0.5/readers");
        let saved: SavedReaders = crate::memory::state_file::decode(released).unwrap();
        let encoded = &saved.format_1.unwrap()[..];
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::fs::write(dir.join(LEGACY_FILE), "").unwrap();
        let file = [&stamp(dir, "one", 1, encoded), encoded].concat();
        std::fs::write(dir.join(SavedReaders::NAME), file).unwrap();
        let table = JournaledReaders::take_persisted(dir, "one").unwrap();
        assert!(table.tasks().iter().any(|task| table.last_reads(*task).next().is_some()));
    }

    #[test]
    fn a_persisted_table_is_valid_for_one_start_of_the_same_node() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let readers = journal();
        let found = |node| JournaledReaders::take_persisted(dir, node);
        readers.persist(dir, "one").unwrap();
        assert_eq!(found("one").as_ref(), Some(readers.table()));
        assert_eq!(found("one"), None);
        readers.persist(dir, "one").unwrap();
        assert_eq!(found("two"), None, "it has joined again");
        readers.persist(dir, "one").unwrap();
        std::fs::write(dir.join(LEGACY_FILE), "").unwrap();
        assert_eq!(found("one"), None, "an older program has run");
    }
}
