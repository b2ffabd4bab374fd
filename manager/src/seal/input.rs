//! Opens what operators send. The CLI seals it to a key that this process has generated at its start.
//!
//! Invariant: each seal is bound to its purpose, so a function that returns a key cannot open a value.

use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_secmem::{LockError, SecretBytes};
use keyhole_wire::seal::{
    Aad, InputPurpose, Protocol, ReceiverKeyPair, SealError, SealInfo, StreamOpener,
};

use super::{OpaqueValue, TemplateText};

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

/// The key pair to which operators seal values. It is never stored.
pub(crate) struct InputKey(ReceiverKeyPair);

impl InputKey {
    pub(crate) fn generate() -> Result<Self, LockError> {
        ReceiverKeyPair::generate().map(Self)
    }

    pub(crate) fn public(&self) -> [u8; 32] {
        *self.0.public().as_bytes()
    }

    /// `info` is the same for all values of a request.
    pub(crate) fn opener(&self, info: SealInfo) -> InputOpener<'_> {
        InputOpener { key: &self.0, info, context: None }
    }
}

/// Opens the values of one request, in their order. With one HPKE context for all of them, only the
/// first value needs a key agreement, which takes most of the time.
pub(crate) struct InputOpener<'a> {
    key: &'a ReceiverKeyPair,
    info: SealInfo,
    context: Option<StreamOpener>,
}

impl InputOpener<'_> {
    /// Opens the next value. `name` is that of its secret in the request.
    pub(crate) fn open_value(
        &mut self,
        purpose: InputPurpose,
        name: &str,
        sealed: &v1::SealedInput,
    ) -> Result<OpaqueValue, SealError> {
        self.open(&purpose.aad(name), sealed).map(OpaqueValue)
    }

    /// Opens the next value of a request that applies templates.
    pub(crate) fn open_template(
        &mut self,
        name: &str,
        sealed: &v1::SealedInput,
    ) -> Result<TemplateText, SealError> {
        self.open(&InputPurpose::Apply.aad(name), sealed).map(TemplateText)
    }

    pub(crate) fn open_unlock_key(
        mut self,
        sealed: &v1::SealedInput,
    ) -> Result<SecretBytes, SealError> {
        self.open(&InputPurpose::Unlock.aad("unlock key"), sealed)
    }

    /// Opens the key of a root CA that an operator imports.
    pub(crate) fn open_ca_key(
        mut self,
        sealed: &v1::SealedInput,
    ) -> Result<SecretBytes, SealError> {
        self.open(&InputPurpose::RotateCa.aad("CA key"), sealed)
    }

    pub(super) fn open_passphrase(
        mut self,
        sealed: &v1::SealedInput,
    ) -> Result<SecretBytes, SealError> {
        self.open(&InputPurpose::Backup.aad("passphrase"), sealed)
    }

    fn open(&mut self, aad: &Aad, sealed: &v1::SealedInput) -> Result<SecretBytes, SealError> {
        if !sealed.enc.is_empty() {
            self.context = Some(self.key.stream_opener(&sealed.enc, &self.info)?);
        }
        self.context.as_mut().ok_or(SealError::BadKey)?.open(aad, &sealed.ciphertext)
    }
}
