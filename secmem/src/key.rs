//! `Key32`: a 32 byte key between two guard pages.
//!
//! Each key takes three pages of address space, in three mappings, so use this type only for the
//! few keys that a process holds. Secret values are kept encrypted instead, because there can be
//! thousands of them.

use std::fmt;

use crate::bytes::SecretBytes;
use crate::mapping::{Guards, LockError, LockedMapping};
use crate::wipe::{ct_eq, memzero};

/// A 32 byte key in locked memory. The memory is left out of core dumps, and wiped when the key is
/// dropped.
pub struct Key32 {
    mapping: LockedMapping,
}

impl Key32 {
    pub fn generate() -> Result<Self, LockError> {
        let mut key = Self::zeroed()?;
        getrandom::fill(key.expose_mut()).map_err(LockError::Random)?;
        Ok(key)
    }

    /// Moves a key into locked memory. `source` is wiped, even if this function fails.
    pub fn from_bytes(source: &mut [u8; 32]) -> Result<Self, LockError> {
        let result = Self::init_with(|key| *key = *source);
        memzero(source);
        result
    }

    /// Lets `fill` write the key directly into locked memory, so that it is never anywhere else.
    pub fn init_with(fill: impl FnOnce(&mut [u8; 32])) -> Result<Self, LockError> {
        let mut key = Self::zeroed()?;
        fill(key.expose_mut());
        Ok(key)
    }

    /// Copies the key into its own locked memory.
    pub fn try_clone(&self) -> Result<Self, LockError> {
        Self::init_with(|copy| copy.copy_from_slice(self.expose()))
    }

    /// Copies a key out of a value. `None` if the value is not 32 bytes long.
    pub fn from_secret(value: &SecretBytes) -> Result<Option<Self>, LockError> {
        if value.len() != 32 {
            return Ok(None);
        }
        Self::init_with(|key| key.copy_from_slice(value.as_slice())).map(Some)
    }

    /// Copies the key into a value, so that it can be stored or sealed.
    pub fn to_secret(&self) -> Result<SecretBytes, LockError> {
        SecretBytes::concat(&[self.expose()])
    }

    /// The key itself. A caller that copies the key has to wipe the copy.
    #[must_use]
    pub fn expose(&self) -> &[u8; 32] {
        match self.mapping.as_slice().first_chunk() {
            Some(key) => key,
            None => unreachable!("a mapping is at least one page long"),
        }
    }

    fn expose_mut(&mut self) -> &mut [u8; 32] {
        match self.mapping.as_mut_slice().first_chunk_mut() {
            Some(key) => key,
            None => unreachable!("a mapping is at least one page long"),
        }
    }

    fn zeroed() -> Result<Self, LockError> {
        Ok(Self { mapping: LockedMapping::new(32, Guards::Both)? })
    }
}

impl PartialEq for Key32 {
    fn eq(&self, other: &Self) -> bool {
        ct_eq(self.expose(), other.expose())
    }
}

impl Eq for Key32 {}

impl fmt::Debug for Key32 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key32(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{in_own_process, smaps_flags, vm_locked_kib};

    #[test]
    fn from_bytes_wipes_the_source() {
        let mut source = [9; 32];
        let key = Key32::from_bytes(&mut source).unwrap();
        assert_eq!(key.expose(), &[9; 32]);
        assert_eq!(source, [0; 32]);
        assert!(key == key.try_clone().unwrap());
    }

    #[test]
    fn generated_keys_differ() {
        assert!(Key32::generate().unwrap() != Key32::generate().unwrap());
    }

    #[test]
    fn debug_hides_the_key() {
        assert_eq!(format!("{:?}", Key32::from_bytes(&mut [7; 32]).unwrap()), "Key32(..)");
    }

    #[test]
    fn every_key_of_a_hundred_is_locked() {
        in_own_process("key::tests::every_key_of_a_hundred_is_locked", || {
            let before = vm_locked_kib();
            let keys: Vec<_> = (0..100).map(|_| Key32::generate().unwrap()).collect();
            let page_kib = crate::mapping::page_size() as u64 / 1024;
            assert_eq!(vm_locked_kib() - before, 100 * page_kib);
            for key in &keys {
                let flags = smaps_flags(key.expose().as_ptr() as usize);
                assert!(flags.iter().any(|f| f == "lo") && flags.iter().any(|f| f == "dd"));
            }
        });
    }
}
