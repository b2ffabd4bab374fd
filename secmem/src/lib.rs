//! Memory for secrets. It is locked, left out of core dumps and forked children, and wiped when it
//! is freed.
//!
//! This is the only crate of the workspace with `unsafe` code that handles memory. It depends on no
//! other crate of the workspace.
//!
//! Invariant: plaintext in locked memory never reaches swap, a core dump, a forked child or a
//! formatted string.
//!
//! | type | for | where it is |
//! |---|---|---|
//! | [`SecretBytes`] | one value of any length | its own locked anonymous mapping |
//! | [`Key32`] | a 32 byte key | the same, between two guard pages |
//! | [`SecretFd`] | a key that must outlive its process | `memfd_secret`, mapped as [`MappedKey`] |
//! | [`BouncePool`] | a value while a request is answered | locked mappings that are reused |
//! | [`ZeroingAllocator`] | everything else | the heap; each block is wiped when freed |

mod alloc;
mod bytes;
#[cfg(target_os = "linux")]
mod fd;
pub mod harden;
mod key;
mod mapping;
#[cfg(target_os = "linux")]
mod peer;
mod pool;
mod wipe;

pub use alloc::{ZeroingAllocator, trim_heap};
pub use bytes::{ReadError, SecretBytes};
#[cfg(target_os = "linux")]
pub use fd::{MappedKey, SecretFd, SecretFdError};
pub use key::Key32;
pub use mapping::LockError;
#[cfg(target_os = "linux")]
pub use peer::peer_groups;
pub use pool::{BouncePool, Slot};
pub use wipe::{ct_eq, memzero};

#[cfg(test)]
mod testing;
