//! An allocator for a memfd that holds either the sealed values or the worker's saved state. The
//! supervisor keeps the memfd open, so the next worker finds all data at the same offsets.
//!
//! Invariant: an extent that the last saved state refers to is not overwritten until a newer state
//! is saved.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::FallocateFlags;

/// Aligning extents makes new data more likely to fit into a freed one.
const ALIGNMENT: u64 = 64;

/// A range of the memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    pub offset: u64,
    pub length: u64,
}

impl Extent {
    /// The end of the range, rounded up to a multiple of [`ALIGNMENT`].
    fn end(self) -> u64 {
        self.offset.saturating_add(self.length).next_multiple_of(ALIGNMENT)
    }
}

/// The memfd, with what is known about its free space. Everything that holds an extent in the memfd
/// shares this value.
#[derive(Debug)]
pub struct ValueMemory {
    file: File,
    space: Mutex<Space>,
}

#[derive(Debug, Default)]
struct Space {
    /// The end of the used memory.
    end: u64,
    /// The length of each free range, by the offset of the range. `by_length` has the same ranges,
    /// sorted by length.
    free: BTreeMap<u64, u64>,
    by_length: BTreeSet<(u64, u64)>,
    /// Extents that nobody holds, but that the last saved state may still refer to.
    dropped: Vec<Extent>,
}

/// Bytes in the memory. When the last clone of this value is dropped, the bytes are not needed any
/// more. Their extent is free for new data after the next state is saved.
#[derive(Debug, Clone)]
pub struct HeldBytes(Arc<Allocation>);

#[derive(Debug)]
struct Allocation {
    memory: Arc<ValueMemory>,
    extent: Extent,
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.memory.space.lock().dropped.push(self.extent);
    }
}

/// Two values are equal if they are the same bytes at the same extent. Other bytes with the same
/// content are not equal to them.
impl PartialEq for HeldBytes {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for HeldBytes {}

impl HeldBytes {
    pub fn extent(&self) -> Extent {
        self.0.extent
    }

    /// Reads the bytes into `buffers`, in order.
    pub fn read(&self, buffers: &mut [&mut [u8]]) -> io::Result<()> {
        let Allocation { memory, extent } = &*self.0;
        let mut at = extent.offset;
        for buffer in buffers {
            memory.file.read_exact_at(buffer, at)?;
            at += buffer.len() as u64;
        }
        Ok(())
    }
}

impl ValueMemory {
    /// Opens the memory. Keeps the data at the extents in `in_use`, which come from an earlier
    /// worker's state. Frees everything else.
    pub fn open<K: Ord>(
        file: File,
        in_use: impl IntoIterator<Item = (K, Extent)>,
    ) -> io::Result<(Arc<Self>, BTreeMap<K, HeldBytes>)> {
        let in_use: BTreeMap<K, Extent> = in_use.into_iter().collect();
        let extents: BTreeSet<Extent> = in_use.values().copied().collect();
        let mut space = Space::default();
        for extent in extents {
            space.add_free(space.end, extent.offset);
            space.end = space.end.max(extent.end());
        }
        file.set_len(space.end)?;
        for (offset, length) in &space.free {
            clear(&file, *offset, *length)?;
        }
        let memory = Arc::new(Self { file, space: Mutex::new(space) });
        let hold = |extent| HeldBytes(Arc::new(Allocation { memory: memory.clone(), extent }));
        let held = in_use.into_iter().map(|(key, extent)| (key, hold(extent))).collect();
        Ok((memory, held))
    }

    /// Stores the concatenation of `buffers`.
    pub fn store(self: &Arc<Self>, buffers: &[&[u8]]) -> io::Result<HeldBytes> {
        let length = buffers.iter().map(|buffer| buffer.len() as u64).sum::<u64>();
        let offset = self.space.lock().allocate(length.next_multiple_of(ALIGNMENT));
        // If writing fails, `held` is dropped. This gives the extent back.
        let held = HeldBytes(Arc::new(Allocation {
            memory: self.clone(),
            extent: Extent { offset, length },
        }));
        let mut at = offset;
        for buffer in buffers {
            self.file.write_all_at(buffer, at)?;
            at += buffer.len() as u64;
        }
        Ok(held)
    }

    /// Drains the list of dropped extents. Call this before building the next state, so that the
    /// state cannot refer to them.
    pub fn take_dropped(&self) -> Vec<Extent> {
        std::mem::take(&mut self.space.lock().dropped)
    }

    /// Whether any extents were dropped.
    pub fn has_dropped(&self) -> bool {
        !self.space.lock().dropped.is_empty()
    }

    /// Frees the extents in `dropped`. A state that does not refer to them must have been saved
    /// first.
    pub fn reclaim(&self, dropped: Vec<Extent>) -> io::Result<()> {
        let mut space = self.space.lock();
        for extent in &dropped {
            space.deallocate(extent.offset, extent.end() - extent.offset);
        }
        // Keep the lock until the end. Nobody may take an extent while it is being cleared.
        if let Some((offset, length)) = space.free_at(space.end)
            && offset + length == space.end
        {
            space.remove_free(offset, length);
            space.end = offset;
            self.file.set_len(offset)?;
        }
        // Clear whole free ranges, not single extents. Only whole pages can be given back to the
        // kernel.
        let ranges: BTreeMap<u64, u64> =
            dropped.iter().filter_map(|extent| space.free_at(extent.offset)).collect();
        ranges.into_iter().try_for_each(|(offset, length)| clear(&self.file, offset, length))
    }

    /// Puts the extents back on the list of dropped extents. Call this if the state could not be
    /// saved.
    pub fn put_back(&self, dropped: Vec<Extent>) {
        self.space.lock().dropped.extend(dropped);
    }
}

impl Space {
    /// Allocates the smallest free range that is large enough, or else grows the memory.
    fn allocate(&mut self, length: u64) -> u64 {
        let best_fit = self.by_length.range((length, 0)..).next().copied();
        let Some((found, offset)) = best_fit else {
            let offset = self.end;
            self.end += length;
            return offset;
        };
        self.remove_free(offset, found);
        self.add_free(offset + length, offset + found);
        offset
    }

    /// Frees a range, and coalesces it with its free neighbours.
    fn deallocate(&mut self, offset: u64, length: u64) {
        let mut start = offset;
        let mut end = offset + length;
        if let Some((before, length)) = self.free.range(..offset).next_back().map(|(o, l)| (*o, *l))
            && before + length == start
        {
            self.remove_free(before, length);
            start = before;
        }
        if let Some(after) = self.free.get(&end).copied() {
            self.remove_free(end, after);
            end += after;
        }
        self.add_free(start, end);
    }

    /// The last free range that begins at or before `offset`.
    fn free_at(&self, offset: u64) -> Option<(u64, u64)> {
        self.free.range(..=offset).next_back().map(|(start, length)| (*start, *length))
    }

    fn add_free(&mut self, start: u64, end: u64) {
        if start < end {
            self.free.insert(start, end - start);
            self.by_length.insert((end - start, start));
        }
    }

    fn remove_free(&mut self, offset: u64, length: u64) {
        self.free.remove(&offset);
        self.by_length.remove(&(length, offset));
    }
}

/// Gives whole pages back to the kernel, and fills the rest with zeros.
fn clear(file: &File, offset: u64, length: u64) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, flags, offset, length)?)
}

/// An empty memory file for tests.
#[cfg(test)]
pub(crate) fn memfd() -> File {
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    File::from(rustix::fs::memfd_create("values-test", flags).unwrap())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn fresh() -> (File, Arc<ValueMemory>) {
        let file = memfd();
        let (memory, held) = ValueMemory::open::<u8>(file.try_clone().unwrap(), []).unwrap();
        assert!(held.is_empty());
        (file, memory)
    }

    fn read(held: &HeldBytes) -> Vec<u8> {
        let length = usize::try_from(held.extent().length).unwrap();
        let mut head = vec![0; 2];
        let mut body = vec![0; length - 2];
        held.read(&mut [&mut head, &mut body]).unwrap();
        [head, body].concat()
    }

    /// Extents in use never overlap, whatever is dropped and saved in between. The fixed seed makes
    /// the test repeatable.
    #[test]
    fn held_and_saved_extents_are_never_overwritten() {
        let (file, memory) = fresh();
        let mut held: BTreeMap<u32, HeldBytes> = BTreeMap::new();
        let bytes = |n: u32| n.to_le_bytes().repeat(1 + (n as usize * 7) % 300);
        let mut in_use: BTreeMap<u32, Extent> = BTreeMap::new();
        let mut seed = 1_u32;
        for n in 0..2000_u32 {
            seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12345);
            let body = bytes(n);
            held.insert(n, memory.store(&[&body[..1], &body[1..]]).unwrap());
            let oldest = held.keys().next().copied();
            if seed & 0x3_0000 != 0 && held.len() > 20 {
                held.remove(&((seed >> 8) % n)).or_else(|| held.remove(&oldest?));
            }
            if n % 37 == 0 {
                let dropped = memory.take_dropped();
                in_use = held.iter().map(|(n, held)| (*n, held.extent())).collect();
                memory.reclaim(dropped).unwrap();
            }
            if n % 101 == 0 {
                // If the worker dies now, the next worker finds what the last state named.
                let copy = memfd();
                let mut all = vec![0; usize::try_from(file.metadata().unwrap().len()).unwrap()];
                file.read_exact_at(&mut all, 0).unwrap();
                copy.write_all_at(&all, 0).unwrap();
                let (_, found) = ValueMemory::open(copy, in_use.clone()).unwrap();
                assert!(found.iter().all(|(n, held)| read(held) == bytes(*n)), "{n}");
            }
        }
        assert!(held.iter().all(|(n, held)| read(held) == bytes(*n)));
    }

    #[test]
    fn reclaimed_extents_are_reused_and_their_pages_released() {
        let (file, memory) = fresh();
        let keep = || memory.store(&[&[7; 100_000]]).unwrap();
        let first: Vec<HeldBytes> = (0..10).map(|_| keep()).collect();
        drop(first);
        assert!(memory.has_dropped());
        assert!(keep().extent().offset >= 1_000_000, "a state may name the others");
        let dropped = memory.take_dropped();
        memory.put_back(dropped);
        let dropped = memory.take_dropped();
        memory.reclaim(dropped).unwrap();
        assert!(file.metadata().unwrap().blocks() * 512 < 8192, "pages are given back");
        let all = memory.store(&[&[7; 1_000_000]]).unwrap();
        assert_eq!(all.extent().offset, 0, "neighbours are joined");
    }

    #[test]
    fn the_next_worker_keeps_saved_extents_and_clears_the_rest() {
        let (file, memory) = fresh();
        let [a, b, c] = [1_u8, 2, 3].map(|n| memory.store(&[&[n; 5001]]).unwrap());
        let in_use = [('a', a.extent()), ('c', c.extent())];
        let (next, found) = ValueMemory::open(file.try_clone().unwrap(), in_use).unwrap();
        assert_eq!(read(&found[&'a']), [1; 5001]);
        assert_eq!(read(&found[&'c']), [3; 5001]);
        let mut gone = [9; 5001];
        file.read_exact_at(&mut gone, b.extent().offset).unwrap();
        assert_eq!(gone, [0; 5001]);
        assert_eq!(next.store(&[&[4; 5001]]).unwrap().extent(), b.extent());
    }
}
