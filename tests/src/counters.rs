//! Counters that a test shares with its reader processes through a file. The test publishes the
//! lowest allowed version of each secret, a stop flag, and the current task of a reader that it
//! moves between tasks.
//!
//! Invariant: a torn write is never observed. Each number is stored with its bitwise complement,
//! and is read again until the two match.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The slot of the stop flag. Readers stop when it is not 0.
pub const STOP: usize = 0;
/// The same as [`STOP`], for the reader that is moved between two tasks.
pub const STOP_MOVED: usize = 1;
/// The slot with the current task of the moved reader, as encoded by [`encode_task`].
pub const CURRENT_TASK: usize = 2;
/// After each read, the moved reader copies the number at [`CURRENT_TASK`] to this slot. If it was
/// moved during the read, it copies nothing. So the test learns when the reader has read as its new
/// task.
pub const LAST_READ_TASK: usize = 3;
/// The first of the per-secret slots. Each holds the lowest sequence number that a new open may
/// return.
pub const MIN_SEQUENCES: usize = 4;

const TASK_STATES: u64 = 8;

/// Encodes a value for [`CURRENT_TASK`]. `task` is the index of the reader's task, or `None` while
/// the reader is being moved. `moves` counts the moves, so that no number is used twice.
pub fn encode_task(moves: u64, task: Option<u64>) -> u64 {
    moves * TASK_STATES + task.map_or(0, |task| task + 1)
}

/// The index of the task in a number from [`encode_task`], or `None` while the reader is being
/// moved.
pub fn decode_task(encoded: u64) -> Option<usize> {
    (encoded % TASK_STATES).checked_sub(1).map(|task| task as usize)
}

const SLOT_SIZE: usize = 16;

/// A file with shared numbers, which are all 0 at first.
#[derive(Debug)]
pub struct SharedCounters {
    file: File,
    path: PathBuf,
}

impl SharedCounters {
    /// Creates the file with this many numbers.
    pub fn create(path: &Path, slots: usize) -> Self {
        let file = OpenOptions::new().create_new(true).read(true).write(true).open(path);
        let counters = Self { file: file.expect("the test's own folder"), path: path.to_owned() };
        for slot in 0..slots {
            counters.set(slot, 0);
        }
        counters
    }

    /// Opens a file that another process has created.
    pub fn open(path: &Path) -> Self {
        let file = OpenOptions::new().read(true).write(true).open(path);
        Self { file: file.expect("the test made it"), path: path.to_owned() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn set(&self, slot: usize, number: u64) {
        let mut bytes = [0; SLOT_SIZE];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        bytes[8..].copy_from_slice(&(!number).to_le_bytes());
        self.file.write_all_at(&bytes, (slot * SLOT_SIZE) as u64).expect("the file is open");
    }

    pub fn get(&self, slot: usize) -> u64 {
        loop {
            let mut halves = [[0; 8]; 2];
            self.file
                .read_exact_at(halves.as_flattened_mut(), (slot * SLOT_SIZE) as u64)
                .expect("the slot exists");
            let [number, complement] = halves.map(u64::from_le_bytes);
            if number == !complement {
                return number;
            }
        }
    }
}
