//! Counts what the kernel still refers to: open handles, and lookups.
//!
//! The open handles outlive a worker. So the counts have to outlive it too, and are in a memfd. The
//! memfd is mapped, because a system call for each open would take as long as the rest of the
//! answer. Invariant: an inode that the kernel refers to never counts as free. After a worker's
//! death, the opposite can happen: a free inode may still count as used. The kernel may repeat a
//! LOOKUP or an OPEN that was already counted. A FORGET or RELEASE may also be lost. In both cases,
//! the file of an old version is kept until its task ends.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

use keyhole_view::Ino;
use parking_lot::Mutex;

use crate::kernel::sys::SharedAtomics;

/// The table doubles when it is full.
const INITIAL_ENTRIES: usize = 256;

/// The counts of one FUSE connection.
#[derive(Debug)]
pub struct HandleCounts {
    table: Mutex<Table>,
}

/// Each entry has two shared numbers: an inode number and its count. The count is 0 if the entry is
/// free. After the last entry that was ever used, the inode number is 0.
#[derive(Debug)]
struct Table {
    memfd: OwnedFd,
    shared: SharedAtomics,
    entries: HashMap<Ino, Entry>,
    free: Vec<usize>,
    /// The number of entries that were ever used.
    used: usize,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    index: usize,
    count: u64,
}

impl HandleCounts {
    /// Creates a memfd with an empty table.
    pub fn create() -> io::Result<OwnedFd> {
        SharedAtomics::create("keyhole-handles", 2 * INITIAL_ENTRIES)
    }

    /// Loads the table that an earlier worker left in the memfd.
    pub fn load(memfd: OwnedFd) -> io::Result<Self> {
        let shared = SharedAtomics::map(&memfd, 0)?;
        let mut table = Table { memfd, shared, entries: HashMap::new(), free: Vec::new(), used: 0 };
        while let (ino @ 1.., count) = (table.get(2 * table.used), table.get(2 * table.used + 1)) {
            let index = table.used;
            match count {
                0 => table.free.push(index),
                _ => {
                    table.entries.insert(Ino(ino), Entry { index, count });
                }
            }
            table.used += 1;
        }
        Ok(Self { table: Mutex::new(table) })
    }

    /// Counts one more reference to the inode. Call this before you ask the view whether the access
    /// is allowed. If the view refuses, call [`HandleCounts::remove`]. It is an error if there is
    /// no memory for a larger table.
    pub fn add(&self, ino: Ino) -> io::Result<()> {
        let mut table = self.table.lock();
        let entry = match table.entries.get(&ino) {
            Some(entry) => Entry { count: entry.count.saturating_add(1), ..*entry },
            None => Entry { index: table.allocate(ino)?, count: 1 },
        };
        table.set(2 * entry.index + 1, entry.count);
        table.entries.insert(ino, entry);
        Ok(())
    }

    /// Removes `count` references to the inode. Returns whether no reference is left.
    pub fn remove(&self, ino: Ino, count: u64) -> bool {
        let mut table = self.table.lock();
        let Some(entry) = table.entries.get(&ino).copied() else { return true };
        let entry = Entry { count: entry.count.saturating_sub(count), ..entry };
        table.set(2 * entry.index + 1, entry.count);
        if entry.count > 0 {
            table.entries.insert(ino, entry);
            return false;
        }
        table.entries.remove(&ino);
        table.free.push(entry.index);
        true
    }

    /// Whether the kernel still refers to the inode.
    pub fn is_held(&self, ino: Ino) -> bool {
        self.table.lock().entries.contains_key(&ino)
    }

    /// Whether the kernel refers to no inode.
    pub fn is_empty(&self) -> bool {
        self.table.lock().entries.is_empty()
    }
}

impl Table {
    /// Finds a free entry and writes the inode number there. The count is still 0, so the entry
    /// stays free if this process dies now.
    fn allocate(&mut self, ino: Ino) -> io::Result<usize> {
        let index = match self.free.pop() {
            Some(index) => index,
            None => {
                if 2 * self.used >= self.shared.len() {
                    self.shared =
                        SharedAtomics::map(&self.memfd, 4 * self.used.max(INITIAL_ENTRIES))?;
                }
                self.used += 1;
                self.used - 1
            }
        };
        self.set(2 * index, ino.0);
        Ok(index)
    }

    fn get(&self, at: usize) -> u64 {
        self.shared.get(at).map_or(0, |number| number.load(Ordering::Relaxed))
    }

    fn set(&self, at: usize, value: u64) {
        if let Some(number) = self.shared.get(at) {
            number.store(value, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_is_held_until_its_last_reference_goes() {
        let handles = HandleCounts::load(HandleCounts::create().unwrap()).unwrap();
        let ino = Ino(7);
        assert!(!handles.is_held(ino));
        handles.add(ino).unwrap();
        handles.add(ino).unwrap();
        assert!(!handles.remove(ino, 1) && handles.is_held(ino));
        assert!(handles.remove(ino, 1) && !handles.is_held(ino));
        assert!(handles.remove(ino, 5), "more than there are is no harm");
    }

    #[test]
    fn the_next_worker_finds_the_counts_and_reuses_free_entries() {
        let memfd = HandleCounts::create().unwrap();
        let load = || HandleCounts::load(memfd.try_clone().unwrap()).unwrap();
        let first = load();
        for ino in 1..=1000 {
            first.add(Ino(ino)).unwrap();
            first.add(Ino(ino)).unwrap();
        }
        for ino in 1..=50 {
            first.remove(Ino(ino), 2);
        }
        let second = load();
        assert!((1..=50).all(|ino| !second.is_held(Ino(ino))));
        assert!((51..=1000).all(|ino| !second.remove(Ino(ino), 1) && second.is_held(Ino(ino))));
        for ino in 2001..=2050 {
            second.add(Ino(ino)).unwrap();
        }
        let third = load();
        assert!((2001..=2050).all(|ino| third.is_held(Ino(ino))));
        assert_eq!(third.table.lock().used, 1000);
    }
}
