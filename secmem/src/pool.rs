//! `BouncePool`: reusable buffers in locked memory, called slots. While a request is answered, the
//! value is decrypted into one of these slots.
//!
//! Invariant: a slot belongs to one holder at a time, and is wiped before the next holder gets it.

use std::fmt;
use std::ops::{Deref, DerefMut};

use parking_lot::Mutex;

use crate::mapping::{Guards, LockError, LockedMapping};
use crate::wipe::memzero;

/// Buffers that are locked and left out of core dumps. They are kept, because setting up a mapping
/// for each request would be slow.
///
/// Locked memory is scarce. So the pool has only as many buffers as were in use at once, and each is
/// only as large as the largest value that it has held.
#[derive(Default)]
pub struct BouncePool {
    free: Mutex<Vec<LockedMapping>>,
}

impl BouncePool {
    /// Takes a slot of `len` zero bytes.
    pub fn take(&self, len: usize) -> Result<Slot<'_>, LockError> {
        let free = self.free.lock().pop();
        let mapping = match free.filter(|mapping| mapping.capacity() >= len) {
            Some(mapping) => mapping,
            None => LockedMapping::new(len, Guards::None)?,
        };
        Ok(Slot { pool: self, mapping: Some(mapping), len })
    }
}

impl fmt::Debug for BouncePool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BouncePool").finish_non_exhaustive()
    }
}

/// One buffer of a [`BouncePool`]. When dropped, it is wiped and given back.
pub struct Slot<'a> {
    pool: &'a BouncePool,
    /// `None` only while the slot is dropped.
    mapping: Option<LockedMapping>,
    len: usize,
}

impl Deref for Slot<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.mapping.as_ref().map_or_default(|mapping| &mapping.as_slice()[..self.len])
    }
}

impl DerefMut for Slot<'_> {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.mapping.as_mut().map_or_default(|mapping| &mut mapping.as_mut_slice()[..self.len])
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        memzero(self);
        self.pool.free.lock().extend(self.mapping.take());
    }
}

impl fmt::Debug for Slot<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Slot({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{in_own_process, smaps_flags, vm_locked_kib};

    #[test]
    fn a_slot_is_reused_and_comes_back_empty() {
        let pool = BouncePool::default();
        let mut slot = pool.take(10_000).unwrap();
        let address = slot.as_ptr();
        slot.fill(0xee);
        drop(slot);
        pool.take(10).unwrap().fill(0xee);
        let slot = pool.take(10_000).unwrap();
        assert_eq!(slot.as_ptr(), address);
        assert_eq!(*slot, [0; 10_000]);
    }

    #[test]
    fn slots_do_not_overlap() {
        let pool = BouncePool::default();
        drop(pool.take(100));
        let mut slots = [0, 1, 2].map(|_| pool.take(100).unwrap());
        for (i, slot) in slots.iter_mut().enumerate() {
            slot.fill(i as u8 + 1);
        }
        for (i, slot) in slots.iter().enumerate() {
            assert_eq!(**slot, [i as u8 + 1; 100]);
        }
    }

    #[test]
    fn the_pool_locks_what_was_in_use_at_once() {
        in_own_process("pool::tests::the_pool_locks_what_was_in_use_at_once", || {
            let before = vm_locked_kib();
            let pool = BouncePool::default();
            assert_eq!(vm_locked_kib(), before);
            for (kib, locked_kib) in [(128, 128), (128, 128), (256, 256), (1, 256)] {
                let slot = pool.take(kib << 10).unwrap();
                assert_eq!(vm_locked_kib() - before, locked_kib);
                let flags = smaps_flags(slot.as_ptr() as usize);
                assert!(flags.iter().any(|f| f == "lo") && flags.iter().any(|f| f == "dd"));
            }
        });
    }
}
