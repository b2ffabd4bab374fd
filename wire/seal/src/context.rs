//! Encodes the context of a sealed (encrypted) value. The value can be decrypted only with the same
//! context. Invariant: two different lists of fields never give the same bytes, because each field
//! carries its kind and its length.

use keyhole_domain::ClusterId;

/// The purpose of a sealed value. A value that was sealed for one purpose cannot be opened for
/// another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protocol {
    /// A value that an operator's CLI sends to a manager.
    CliToManager,
    /// Values that a manager sends to a node on one stream.
    ManagerToNode,
    /// A key of the cluster that is stored for one manager.
    MemberKey,
    /// The unlock key that a manager sends to an operator's CLI.
    ManagerToCli,
}

impl Protocol {
    fn label(self) -> &'static str {
        match self {
            Self::CliToManager => "keyhole cli-to-manager v1",
            Self::ManagerToNode => "keyhole manager-to-node v1",
            Self::MemberKey => "keyhole member key v1",
            Self::ManagerToCli => "keyhole manager-to-cli v1",
        }
    }
}

/// The kind of request for which the CLI seals a value. The manager refuses the value in any other
/// kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputPurpose {
    /// The first version of a new secret.
    Create,
    /// The next version of a secret.
    Rotate,
    /// The value that a secret should have.
    Apply,
    /// A value that a secret may have.
    Compare,
    /// The passphrase of a backup.
    Backup,
    /// The unlock key of a locked manager.
    Unlock,
    /// The key of a root CA.
    RotateCa,
}

impl InputPurpose {
    /// For a secret, `name` is the name that the operator typed.
    #[must_use]
    pub fn aad(self, name: &str) -> Aad {
        Aad::new().text(self.label()).text(name)
    }

    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Rotate => "rotate",
            Self::Apply => "apply",
            Self::Compare => "compare",
            Self::Backup => "backup",
            Self::Unlock => "unlock",
            Self::RotateCa => "rotate-ca",
        }
    }
}

/// What a sealed value is for: its purpose, cluster, sender and receiver, and the TLS connection if
/// there is one. This is the `info` of HPKE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealInfo(Fields);

impl SealInfo {
    /// Binds sealed values to a purpose, a cluster, a sender and a receiver.
    #[must_use]
    pub fn new(protocol: Protocol, cluster: &ClusterId, sender: &str, receiver: &str) -> Self {
        let mut fields = Fields::default();
        fields.text(protocol.label());
        fields.text(cluster.as_str());
        fields.text(sender);
        fields.text(receiver);
        Self(fields)
    }

    /// Also binds the sealed values to one TLS connection, through its exported keying material.
    #[must_use]
    pub fn exporter(mut self, exporter: &[u8]) -> Self {
        self.0.bytes(exporter);
        self
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0.encoded
    }
}

/// The names, numbers and ids of the record that a sealed value belongs to. Their order is fixed.
/// They are the associated data of the encryption.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Aad(Fields);

impl Aad {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    #[must_use]
    pub fn text(mut self, text: &str) -> Self {
        self.0.text(text);
        self
    }

    #[must_use]
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.bytes(bytes);
        self
    }

    #[must_use]
    pub fn number(mut self, number: u64) -> Self {
        self.0.number(number);
        self
    }

    /// The encoded fields, for use with another cipher.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.encoded
    }
}

/// A list of encoded fields. Each field is its kind (1 byte), its length (8 bytes, big endian) and
/// its contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Fields {
    encoded: Vec<u8>,
}

impl Fields {
    fn text(&mut self, text: &str) {
        self.field(b'T', text.as_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.field(b'B', bytes);
    }

    fn number(&mut self, number: u64) {
        self.field(b'N', &number.to_be_bytes());
    }

    fn field(&mut self, kind: u8, contents: &[u8]) {
        self.encoded.push(kind);
        self.encoded.extend_from_slice(&(contents.len() as u64).to_be_bytes());
        self.encoded.extend_from_slice(contents);
    }
}
