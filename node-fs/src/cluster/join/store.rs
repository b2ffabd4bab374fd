//! Stores the node's identity in the file `identity` of the data directory. Invariant: the certificate
//! and the key always belong together, because both are in this one file.

use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use keyhole_proto::v1;
use keyhole_secmem::{LockError, SecretBytes, memzero};
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::tls::{Identity, IdentityError};
use prost::Message;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::memory::registry::replace_file;

const FORMAT: u32 = 1;
const MAX_BYTES: u64 = 1 << 20;

/// Why the identity could not be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {doing} {}: {source}", .path.display())]
    File { doing: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "{} is accessible to other users (mode {mode:04o}, owner {uid}), so the node's private \
         key may have leaked: remove the file and join again with a token", .path.display()
    )]
    Exposed { path: PathBuf, mode: u32, uid: u32 },
    #[error(
        "{} has format {found}, but this version of Keyhole supports only format {FORMAT}: start \
         the version that wrote it, or remove the file and join again with a token", .path.display()
    )]
    NewerFormat { path: PathBuf, found: u32 },
    #[error("{} is damaged ({reason}): restore it, or remove it and join again with a token", .path.display())]
    Damaged { path: PathBuf, reason: String },
    /// There is no locked memory for the key.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// The content of the identity file.
#[derive(Debug)]
pub struct StoredIdentity {
    /// The node's certificate and its key.
    pub identity: Identity,
    /// The certificates of the trusted root CAs, in DER.
    pub roots: Vec<Vec<u8>>,
    /// The managers' addresses.
    pub managers: Vec<String>,
    /// The addresses that the operator gave.
    pub join: Vec<String>,
    pub cluster_size: ClusterSize,
}

/// The identity file.
#[derive(Debug, Clone)]
pub struct IdentityStore {
    path: PathBuf,
}

impl IdentityStore {
    /// Opens the identity store in the data directory. Creates the directory if it is missing, and sets
    /// the directory's mode to 0700.
    pub fn open(data_dir: &Path) -> Result<Self, StoreError> {
        let io_error = |doing| file_error(doing, data_dir);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(data_dir)
            .map_err(io_error("create the data directory"))?;
        let permissions = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(data_dir, permissions)
            .map_err(io_error("set the permissions of the data directory"))?;
        Ok(Self::at(data_dir))
    }

    /// The identity store in an existing data directory. The directory's mode stays as it is.
    pub fn at(data_dir: &Path) -> Self {
        Self { path: data_dir.join("identity") }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the identity. `None` if this node has no identity yet.
    pub fn load(&self) -> Result<Option<StoredIdentity>, StoreError> {
        let io_error = |doing| file_error(doing, &self.path);
        let file = match std::fs::File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(io_error("open"))?,
        };
        let metadata = file.metadata().map_err(io_error("read the metadata of"))?;
        let mode = metadata.mode() & 0o7777;
        let uid = metadata.uid();
        if mode & 0o077 != 0 || uid != rustix::process::geteuid().as_raw() {
            return Err(StoreError::Exposed { path: self.path.clone(), mode, uid });
        }
        let mut bytes = Zeroizing::new(Vec::with_capacity(16 << 10));
        file.take(MAX_BYTES).read_to_end(&mut bytes).map_err(io_error("read"))?;
        self.decode(&bytes).map(Some)
    }

    fn decode(&self, bytes: &[u8]) -> Result<StoredIdentity, StoreError> {
        let stored =
            v1::NodeIdentity::decode(bytes).map_err(|error| self.damaged(error.to_string()))?;
        match stored.format {
            FORMAT => {}
            0 => return Err(self.damaged("it has no format version".to_owned())),
            found => return Err(StoreError::NewerFormat { path: self.path.clone(), found }),
        }
        // The files of earlier builds have no digest.
        if !stored.sha256.is_empty() && stored.sha256 != digest(stored.clone()) {
            return Err(self.damaged("its digest does not match".to_owned()));
        }
        let mut key = Zeroizing::new(stored.key.to_vec());
        let key = SecretBytes::copy_and_wipe(&mut key)?;
        let chain = stored.chain.iter().map(|der| der.to_vec()).collect();
        let identity = Identity::new(chain, key)
            .map_err(|error: IdentityError| self.damaged(error.to_string()))?;
        let roots = stored.roots.iter().map(|der| der.to_vec()).collect();
        let cluster_size = ClusterSize { nodes: stored.cluster_size };
        Ok(StoredIdentity {
            identity,
            roots,
            managers: stored.managers,
            join: stored.join,
            cluster_size,
        })
    }

    /// Stores an identity in place of the previous identity.
    pub fn save(
        &self,
        identity: &Identity,
        roots: &[Vec<u8>],
        managers: &[String],
        join: &[String],
        cluster_size: ClusterSize,
    ) -> Result<(), StoreError> {
        let mut stored = v1::NodeIdentity {
            format: FORMAT,
            chain: identity.chain().map(|der| der.to_vec().into()).collect(),
            key: identity.key().as_slice().to_vec().into(),
            roots: roots.iter().map(|der| der.clone().into()).collect(),
            managers: managers.to_vec(),
            sha256: bytes::Bytes::new(),
            join: join.to_vec(),
            cluster_size: cluster_size.nodes,
        };
        stored.sha256 = digest(stored.clone());
        let bytes = Zeroizing::new(stored.encode_to_vec());
        if let Ok(mut key) = stored.key.try_into_mut() {
            memzero(&mut key);
        }
        replace_file(&self.path, &bytes).map_err(file_error("write", &self.path))
    }

    fn damaged(&self, reason: String) -> StoreError {
        StoreError::Damaged { path: self.path.clone(), reason }
    }
}

/// The digest of the fields before it. Without the digest, a flipped bit in an address or in a CA's
/// certificate would not be noticed.
fn digest(mut stored: v1::NodeIdentity) -> bytes::Bytes {
    stored.sha256.clear();
    stored.join.clear();
    stored.cluster_size = 0;
    let fields = Zeroizing::new(stored.encode_to_vec());
    Sha256::digest(&*fields).to_vec().into()
}

fn file_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::File { doing, path, source }
}
