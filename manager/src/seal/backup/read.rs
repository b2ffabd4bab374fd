//! Reads a backup.
//!
//! Invariant: the caller may use the rows only after the last record was read and the checksum was
//! right.

use std::collections::BTreeMap;
use std::io::{self, Read};

use age::secrecy::SecretString;
use age::stream::StreamReader;
use age::{DecryptError, Decryptor, Identity, IdentityFile, scrypt};
use age_core::format::{FileKey, Stanza};
use keyhole_domain::passphrase::only_line;
use keyhole_domain::strip_bom;
use keyhole_proto::v1;
use keyhole_proto::v1::backup_record::Record;
use keyhole_secmem::{Key32, LockError, SecretBytes, ct_eq};
use keyhole_state::Row;
use prost::Message;
use zeroize::Zeroizing;

use super::passphrase::candidates;
use super::{FORMAT, HashingStream, MAGIC, MAX_RECORD, MAX_WORK_FACTOR};
use crate::codec::decode_row;

/// The secret that opens a backup.
#[derive(Debug)]
pub enum BackupKey {
    /// The passphrase of the backup, as the operator typed it, or the content of a passphrase file.
    Passphrase(SecretBytes),
    /// The content of an age identity file. One of its identities must belong to a recipient of the
    /// backup.
    Identities(SecretBytes),
}

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("it is not a backup: it has no age header")]
    NotAge,
    #[error("it is an age file, but not a Keyhole backup")]
    NotABackup,
    #[error("{0}")]
    Locked(&'static str),
    #[error(
        "it has format {found}, but this keyhole supports only format {FORMAT}; use the version \
         that wrote it"
    )]
    NewerFormat { found: u32 },
    /// The backup has a known format, but also a kind of record or row that this version does not
    /// know. A newer version of keyhole wrote it.
    #[error(
        "it has {0} that keyhole {version} does not support; restore it with the newer version \
         that wrote it", version = env!("CARGO_PKG_VERSION")
    )]
    Newer(&'static str),
    #[error("it is damaged: {0}; use another backup")]
    Damaged(String),
    #[error("cannot read it: {0}")]
    Io(io::Error),
    /// There was no locked memory for the keys in the backup.
    #[error(transparent)]
    Lock(#[from] LockError),
}

impl BackupError {
    fn io(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                Self::Damaged("it was truncated or modified".to_owned())
            }
            _ => Self::Io(error),
        }
    }

    pub(crate) fn damaged(reason: impl std::fmt::Display) -> Self {
        Self::Damaged(reason.to_string())
    }
}

/// A backup that is being read.
pub struct BackupReader<R: Read> {
    input: HashingStream<StreamReader<R>>,
    header: v1::BackupHeader,
    keyring: BTreeMap<u32, Key32>,
    ca_key: SecretBytes,
}

impl<R: Read> BackupReader<R> {
    /// Decrypts the backup, and reads its header and the keys.
    pub fn open(input: R, unlock: &BackupKey) -> Result<Self, BackupError> {
        let mut input = HashingStream::new(decrypt(input, unlock)?);
        let mut magic = [0; MAGIC.len()];
        input.read_exact(&mut magic).map_err(BackupError::io)?;
        if magic != MAGIC {
            return Err(BackupError::NotABackup);
        }
        let Record::Header(header) = read_record(&mut input)? else {
            return Err(BackupError::damaged("it has no header"));
        };
        match header.format {
            FORMAT => {}
            0 => return Err(BackupError::damaged("its header has no format")),
            found => return Err(BackupError::NewerFormat { found }),
        }
        let Record::Keys(keys) = read_record(&mut input)? else {
            return Err(BackupError::damaged("it has no keys"));
        };
        let mut keyring = BTreeMap::new();
        for (epoch, key) in keys.keyring {
            let key: &[u8; 32] = key
                .as_ref()
                .try_into()
                .map_err(|_| BackupError::damaged("a key is not 32 bytes long"))?;
            keyring.insert(epoch, Key32::init_with(|out| *out = *key)?);
        }
        let ca_key = SecretBytes::copy_and_wipe(&mut Zeroizing::new(keys.ca_key.to_vec()))?;
        Ok(Self { input, header, keyring, ca_key })
    }

    #[must_use]
    pub fn header(&self) -> &v1::BackupHeader {
        &self.header
    }

    pub(super) fn value_key(&self, epoch: u32) -> Option<&Key32> {
        self.keyring.get(&epoch)
    }

    /// The key of the root CA (PKCS #8 DER).
    pub(super) fn ca_key(&self) -> &SecretBytes {
        &self.ca_key
    }

    /// The next rows. `None` after the last row, if the whole backup is correct. `rows_read` is the
    /// number of rows that were read before.
    pub fn next_rows(&mut self, rows_read: u64) -> Result<Option<Vec<Row>>, BackupError> {
        let digest = self.input.digest();
        match read_record(&mut self.input)? {
            // The decryption has already found that no byte was changed. So a row with unknown
            // content is not damaged, but from a newer version of keyhole.
            Record::Rows(batch) if batch.rows.iter().any(|row| row.row.is_none()) => {
                Err(BackupError::Newer("a row"))
            }
            Record::Rows(batch) => batch
                .rows
                .into_iter()
                .map(decode_row)
                .collect::<Result<_, _>>()
                .map(Some)
                .map_err(BackupError::damaged),
            Record::Trailer(trailer) => {
                let mut more = [0];
                let at_eof = self.input.read(&mut more).map_err(BackupError::io)? == 0;
                match (ct_eq(&trailer.sha256, &digest), rows_read == self.header.rows, at_eof) {
                    (true, true, true) => Ok(None),
                    (false, ..) => Err(BackupError::damaged("its digest does not match")),
                    (_, false, _) => Err(BackupError::damaged(format!(
                        "it has {rows_read} of its {} rows",
                        self.header.rows
                    ))),
                    (.., false) => Err(BackupError::damaged("it has trailing data")),
                }
            }
            Record::Header(_) | Record::Keys(_) => {
                Err(BackupError::damaged("its records are out of order"))
            }
        }
    }
}

fn decrypt<R: Read>(input: R, unlock: &BackupKey) -> Result<StreamReader<R>, BackupError> {
    let file = Decryptor::new(input).map_err(|error| match error {
        DecryptError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            BackupError::io(error)
        }
        _ => BackupError::NotAge,
    })?;
    match unlock {
        BackupKey::Passphrase(_) if !file.is_scrypt() => Err(BackupError::Locked(
            "it is encrypted to recipients, not to a passphrase; give --identity-file",
        )),
        BackupKey::Passphrase(text) => {
            let passphrases = candidates(text.as_slice()).map_err(BackupError::Locked)?;
            let any = AnyPassphrase(passphrases.into_iter().map(scrypt_identity).collect());
            let wrong_key = only_line(text.as_slice()).err().unwrap_or("the passphrase is wrong");
            let any = std::iter::once(&any as &dyn Identity);
            file.decrypt(any).map_err(|error| decrypt_error(error, wrong_key))
        }
        BackupKey::Identities(_) if file.is_scrypt() => Err(BackupError::Locked(
            "it is encrypted to a passphrase, not to recipients; give --passphrase-file",
        )),
        BackupKey::Identities(bytes) => {
            let malformed = "the identity file has a line that is not an identity: an identity begins with \
                       AGE-SECRET-KEY-1 or AGE-SECRET-KEY-PQ-1";
            // Identities may be written in lower case, but the library `age` reads only upper case.
            let text = Zeroizing::new(strip_bom(bytes.as_slice()).to_ascii_uppercase());
            let identities = IdentityFile::from_buffer(text.as_slice())
                .map_err(|_| BackupError::Locked(malformed))?;
            let identities =
                identities.into_identities().map_err(|_| BackupError::Locked(malformed))?;
            let wrong_key =
                "none of the identities can decrypt it: it is encrypted to other recipients";
            let identities = identities.iter().map(|identity| identity.as_ref() as &dyn Identity);
            file.decrypt(identities).map_err(|error| decrypt_error(error, wrong_key))
        }
    }
}

fn scrypt_identity(passphrase: SecretString) -> scrypt::Identity {
    let mut identity = scrypt::Identity::new(passphrase);
    identity.set_max_work_factor(MAX_WORK_FACTOR);
    identity
}

/// Tries one passphrase after another. If the library `age` got a separate identity for each
/// passphrase, it would stop at the first wrong one.
struct AnyPassphrase(Vec<scrypt::Identity>);

impl Identity for AnyPassphrase {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        let mut last = None;
        for identity in &self.0 {
            last = identity.unwrap_stanza(stanza);
            if matches!(last, Some(Ok(_))) {
                break;
            }
        }
        last
    }
}

fn decrypt_error(error: DecryptError, wrong_key: &'static str) -> BackupError {
    match error {
        DecryptError::Io(error) => BackupError::io(error),
        DecryptError::InvalidMac | DecryptError::InvalidHeader => {
            BackupError::damaged("its header was modified")
        }
        DecryptError::ExcessiveWork { .. } => BackupError::Locked(
            "it has a scrypt work factor above 22, which Keyhole never uses; use another backup",
        ),
        _ => BackupError::Locked(wrong_key),
    }
}

fn read_record(input: &mut impl Read) -> Result<Record, BackupError> {
    let mut length = [0; 4];
    input.read_exact(&mut length).map_err(BackupError::io)?;
    let length = u32::from_le_bytes(length);
    if length > MAX_RECORD {
        return Err(BackupError::damaged("a record is too long"));
    }
    let mut bytes = Zeroizing::new(vec![0; length as usize]);
    input.read_exact(&mut bytes).map_err(BackupError::io)?;
    let record = v1::BackupRecord::decode(bytes.as_slice()).map_err(BackupError::damaged)?;
    record.record.ok_or(BackupError::Newer("a record"))
}
