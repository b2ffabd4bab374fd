//! Seals values, that is, encrypts them for storage or for one receiver. Also seals the cluster's
//! keys for the managers that vote.
//!
//! Invariant: a value is in plaintext only in locked memory ([`SecretBytes`]), and only until it is
//! sealed again.

mod keyring;
mod value;

pub use keyring::{
    KeyPurpose, Keyring, KeyringError, MemberKey, seal_key_for_members, seal_keys_for,
};
pub use value::{ValueError, open_value, seal_value};

use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_wire::seal::{Aad, Protocol, ReceiverKeyPair, SealError, SealInfo, StreamOpener};

/// What a value from an operator is for. The CLI binds the value to this purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputPurpose {
    /// The first version of a new secret.
    Create,
    /// The next version of a secret.
    Rotate,
    /// The value that a secret should have.
    Apply,
    /// The passphrase of a backup.
    Backup,
    /// The unlock key of a locked manager.
    Unlock,
    /// The key of a root CA.
    RotateCa,
}

impl InputPurpose {
    fn label(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Rotate => "rotate",
            Self::Apply => "apply",
            Self::Backup => "backup",
            Self::Unlock => "unlock",
            Self::RotateCa => "rotate-ca",
        }
    }
}

/// The CLI's name in the HPKE info of the values that it sends.
const OPERATOR: &str = "operator";

/// The HPKE info of a value that the CLI sends to a manager. If the value comes over TLS,
/// `exporter` binds it to that connection, too.
#[must_use]
pub fn input_info(cluster: &ClusterId, manager: &str, exporter: Option<&[u8; 32]>) -> SealInfo {
    let info = SealInfo::new(Protocol::CliToManager, cluster, OPERATOR, manager);
    match exporter {
        Some(exporter) => info.exporter(exporter),
        None => info,
    }
}

/// The associated data of a value from the CLI: the operation, and a name. For a secret, this is
/// the name that the operator typed.
#[must_use]
pub fn input_aad(operation: InputPurpose, name: &str) -> Aad {
    Aad::new().text(operation.label()).text(name)
}

/// Opens a value that an operator's CLI sealed to this process's key.
pub fn open_input(
    key: &ReceiverKeyPair,
    info: &SealInfo,
    aad: &Aad,
    sealed: &v1::SealedInput,
) -> Result<SecretBytes, SealError> {
    InputOpener::new(key, info).open(aad, sealed)
}

/// Opens the values of one request, in their order. With one HPKE context for all of them, only the
/// first value needs a key agreement, which takes most of the time.
pub struct InputOpener<'a> {
    key: &'a ReceiverKeyPair,
    info: &'a SealInfo,
    context: Option<StreamOpener>,
}

impl<'a> InputOpener<'a> {
    /// `info` is the same for all values of the request.
    #[must_use]
    pub fn new(key: &'a ReceiverKeyPair, info: &'a SealInfo) -> Self {
        Self { key, info, context: None }
    }

    /// Opens the next value.
    pub fn open(&mut self, aad: &Aad, sealed: &v1::SealedInput) -> Result<SecretBytes, SealError> {
        if !sealed.enc.is_empty() {
            self.context = Some(self.key.stream_opener(&sealed.enc, self.info)?);
        }
        self.context.as_mut().ok_or(SealError::BadKey)?.open(aad, &sealed.ciphertext)
    }
}

/// The HPKE info of all values in the stream from a manager to a node.
#[must_use]
pub fn stream_info(cluster: &ClusterId, manager: &str, node: &str, exporter: &[u8]) -> SealInfo {
    SealInfo::new(Protocol::ManagerToNode, cluster, manager, node).exporter(exporter)
}

/// The associated data of one value in a stream: the secret, its version, and the revision of the
/// assignment.
#[must_use]
pub fn stream_aad(key: &keyhole_domain::ValueKey, revision: keyhole_domain::Revision) -> Aad {
    Aad::new()
        .text(key.secret.as_str())
        .number(key.version.get())
        .number(revision.incarnation)
        .number(revision.index)
}
