//! The header with which each file of the store begins. It can be read without a key.
//!
//! Invariant: in every future format, a header is [`MAGIC`], the kind of the file, two bytes of
//! length, a message whose field 1 is the format, and a digest of all that. So an older program can
//! tell a newer store from a damaged one.
use super::StoreError;
use super::disk::DiskFile;
use super::names::FileKind;
use crate::keys::{Kek, KeyError};
use keyhole_secmem::Key32;
use keyhole_wire::seal::TAG_LEN;
use prost::Message;
use sha2::{Digest, Sha256};

/// The newest format that this program knows.
pub const FORMAT: u32 = 2;
const MAGIC: &[u8; 7] = b"KEYHOLE";

/// The manager that a store belongs to.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct StoreIdentity {
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// The manager's id (its certificate's common name).
    #[prost(string, tag = "2")]
    pub manager: String,
    /// The manager's number as a member of Raft. A cluster never uses such a number again.
    #[prost(uint64, tag = "3")]
    pub member: u64,
}

/// Identifies the key that opens a store. The cluster numbers its requests for new store keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SealedFor {
    /// The last request that the store has fulfilled, or 0.
    pub number: u64,
    /// Whether the operators' unlock key opens the store, instead of a key file.
    pub locked: bool,
}

/// What can be read of a store without its key. Format 1 had the first four fields.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SealedStore {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    #[prost(message, required, tag = "2")]
    pub(super) identity: StoreIdentity,
    /// The generation's key, wrapped by the key-encryption key.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) wrapped_dek: Vec<u8>,
    #[prost(bool, tag = "4")]
    pub(super) locked: bool,
    #[prost(uint64, tag = "5")]
    pub(super) generation: u64,
    #[prost(uint64, tag = "6")]
    pub(super) demand: u64,
}

impl SealedStore {
    /// The cluster and the manager that the store belongs to.
    #[must_use]
    pub fn identity(&self) -> &StoreIdentity {
        &self.identity
    }

    /// Whether the operators' unlock key opens the store, instead of a key file.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.locked
    }

    /// Which key opens the store.
    #[must_use]
    pub fn sealed_for(&self) -> SealedFor {
        SealedFor { number: self.demand, locked: self.locked }
    }

    /// Whether this key opens the store. An authenticated cipher checks the key, in constant time.
    #[must_use]
    pub fn opens_with(&self, kek: &Kek) -> bool {
        self.unwrap_key(kek, "").is_ok()
    }

    pub(super) fn unwrap_key(&self, kek: &Kek, file: &str) -> Result<Key32, StoreError> {
        kek.unwrap(&self.wrapped_dek, &self.identity.aad()).map_err(|error| match error {
            KeyError::Lock { reason } => {
                StoreError::keys("lock the database key in memory", reason)
            }
            _ => StoreError::WrongKey { file: file.to_owned(), kek: kek.name().to_owned() },
        })
    }

    /// The first bytes of a file of this kind.
    pub(super) fn header_bytes(&self, kind: FileKind) -> Vec<u8> {
        encode_header(kind, &self.encode_to_vec())
    }

    pub(super) fn read(
        file: &dyn DiskFile,
        kind: FileKind,
        name: &str,
    ) -> Result<Self, StoreError> {
        let read_error = |e| StoreError::io("read", name, &e);
        let mut start = [0; MAGIC.len() + 3];
        file.read(0, &mut start).map_err(read_error)?;
        let [.., low, high] = start;
        let len = usize::from(u16::from_le_bytes([low, high]));
        let mut bytes = vec![0; start.len() + len + TAG_LEN];
        file.read(0, &mut bytes).map_err(read_error)?;
        let message = &bytes[start.len()..][..len];
        if bytes != encode_header(kind, message) {
            return Err(StoreError::damaged(name, "its header is not readable"));
        }
        Self::parse(message, name)
    }

    /// A newer format is refused before the other fields are decoded.
    pub(super) fn parse(message: &[u8], file: &str) -> Result<Self, StoreError> {
        let damaged = |_| StoreError::damaged(file, "its header is not readable");
        // As a message, a number is field 1.
        let found = u32::decode(message).map_err(damaged)?;
        if found > FORMAT {
            return Err(StoreError::NewerFormat { file: file.to_owned(), found, known: FORMAT });
        }
        Self::decode(message).map_err(damaged)
    }
}

fn encode_header(kind: FileKind, message: &[u8]) -> Vec<u8> {
    let bytes =
        [&MAGIC[..], &[kind as u8], &(message.len() as u16).to_le_bytes(), message].concat();
    [&bytes, &Sha256::digest(&bytes)[..TAG_LEN]].concat()
}

impl StoreIdentity {
    /// A wrapped key opens only with these bytes. Each text has its length in front, so that two
    /// identities never give the same bytes.
    pub(super) fn aad(&self) -> Vec<u8> {
        let texts = ["keyhole store v1", &self.cluster, &self.manager];
        let fields =
            texts.map(|text| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat());
        [&fields.concat()[..], &self.member.to_le_bytes()].concat()
    }
}
