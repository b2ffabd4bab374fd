//! Writes a backup.
//!
//! Invariant: rows are read and written about 1 MiB at a time, so memory never holds all of them.

use std::io::{self, Write};
use std::iter;

use age::secrecy::SecretString;
use age::{Encryptor, pq, scrypt};
use keyhole_domain::Timestamp;
use keyhole_domain::passphrase::whole_text;
use keyhole_proto::v1;
use keyhole_proto::v1::backup_record::Record;
use keyhole_state::{ActionKind, Cluster, Row, State};
use prost::Message;
use tonic::Status;
use zeroize::Zeroizing;

use super::{FORMAT, HashingStream, MAGIC, MAX_RECORD, WORK_FACTOR};
use crate::audit::AuditLog;
use crate::authz::{Authorized, act};
use crate::codec::decode_row;
use crate::raft::SnapshotData;
use crate::seal::{InputOpener, KeyPurpose, Keyring};
use crate::status::{invalid, rejected};
use crate::store::LogPosition;

/// Approximate size of a record with rows, in bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The largest number of recipients. Nobody is expected to have more.
pub(crate) const MAX_RECIPIENTS: usize = 64;

/// What a backup is encrypted with, as chosen by a caller who may have one.
pub(crate) struct BackupEncryption(Target);

/// A [`BackupEncryption`] whose costly part is done.
pub(crate) struct BackupEncryptor(Encryptor);

impl BackupEncryption {
    /// Checks that the caller may have a backup for the recipients of its request, and audits a refusal.
    pub(crate) fn requested(
        by: &Authorized<act::Backup>,
        state: &State,
        audit: &AuditLog,
        request: &v1::BackupRequest,
        opener: InputOpener<'_>,
    ) -> Result<Self, Status> {
        let allowed = match by.subject().id() {
            Some(id) => state
                .admit_operator(id, ActionKind::Backup)
                .and_then(|operator| operator.check_recipients(&request.recipients)),
            None => Ok(()),
        };
        if let Err(rejection) = allowed {
            audit.record_refusal(by.actor(), by.action(), &rejection.to_string());
            return Err(rejected(&rejection));
        }
        Target::requested(request, opener).map(Self)
    }

    /// For a passphrase, this needs 128 MiB of memory until it returns. It blocks its thread, so do not
    /// call it in an async task.
    pub(crate) fn encryptor(self) -> io::Result<BackupEncryptor> {
        self.0.encryptor().map(BackupEncryptor)
    }
}

/// Fails unless one backup can be encrypted to all of these.
pub(crate) fn check_recipients(texts: &[String]) -> Result<(), String> {
    Target::recipients(texts).map(drop)
}

enum Target {
    Passphrase(SecretString),
    /// The public keys of one or more recipients. Each recipient can open the backup with their own
    /// private key.
    Recipients(Vec<Box<dyn age::Recipient + Send>>),
}

impl Target {
    fn requested(request: &v1::BackupRequest, opener: InputOpener<'_>) -> Result<Self, Status> {
        match (&request.passphrase, request.recipients.as_slice()) {
            (None, []) => Err(invalid("give a passphrase or recipients to encrypt the backup")),
            (Some(_), [_, ..]) => {
                Err(invalid("a backup is encrypted to a passphrase or to recipients, not to both"))
            }
            (None, recipients) if recipients.len() > MAX_RECIPIENTS => Err(invalid(format!(
                "{} recipients given; the limit is {MAX_RECIPIENTS}",
                recipients.len()
            ))),
            (None, recipients) => Self::recipients(recipients).map_err(invalid),
            (Some(sealed), []) => {
                let opened = opener.open_passphrase(sealed).map_err(|error| {
                    Status::failed_precondition(format!(
                        "cannot decrypt the passphrase in the request ({error}); if the manager has \
                         just restarted, run the command again"
                    ))
                })?;
                let text = whole_text(opened.as_slice()).map_err(invalid)?;
                Ok(Self::Passphrase(SecretString::from(text)))
            }
        }
    }

    /// Parses the recipients of a request.
    ///
    /// # Errors
    /// One of the texts is not an age recipient, or some recipients are post-quantum and others are
    /// not. One file cannot be encrypted to both kinds.
    fn recipients(texts: &[String]) -> Result<Self, String> {
        let post_quantum = texts.iter().filter(|text| is_post_quantum(text)).count();
        if ![0, texts.len()].contains(&post_quantum) {
            return Err(
                "age cannot mix post-quantum (age1pq1) and other recipients in one file; create a \
                 separate backup for each kind"
                    .to_owned(),
            );
        }
        texts.iter().map(|text| recipient(text)).collect::<Result<_, _>>().map(Self::Recipients)
    }

    fn encryptor(self) -> io::Result<Encryptor> {
        let encryptor = match self {
            Self::Passphrase(passphrase) => {
                let mut recipient = scrypt::Recipient::new(passphrase);
                recipient.set_work_factor(WORK_FACTOR);
                Encryptor::with_recipients(iter::once(&recipient as &dyn age::Recipient))
            }
            Self::Recipients(recipients) => {
                let recipients =
                    recipients.iter().map(|recipient| recipient.as_ref() as &dyn age::Recipient);
                Encryptor::with_recipients(recipients)
            }
        };
        encryptor.map_err(io::Error::other)
    }
}

/// The last `1` matters. After it, the key begins. A classic key may itself begin with `pq`.
fn is_post_quantum(recipient: &str) -> bool {
    recipient.get(..7).is_some_and(|start| start.eq_ignore_ascii_case("age1pq1"))
}

#[expect(
    deprecated,
    reason = "operators have recipients of the classic kind, which are still good"
)]
fn recipient(text: &str) -> Result<Box<dyn age::Recipient + Send>, String> {
    // Recipients may be written in upper case, for example in QR codes. But the library `age` reads
    // only lower case.
    let lowercase = text.to_ascii_lowercase();
    let parsed = if is_post_quantum(text) {
        lowercase.parse::<pq::Recipient>().map(|recipient| Box::new(recipient) as _)
    } else {
        lowercase.parse::<age::x25519::Recipient>().map(|recipient| Box::new(recipient) as _)
    };
    parsed.map_err(|_| {
        // Show only the beginning, which is the same for all keys of a kind. Show nothing of another
        // text, because it may be a passphrase.
        let is_key = ["age1", "age-secret-key-"].iter().any(|start| lowercase.starts_with(start));
        let visible_chars = if is_key { 12 } else { 0 };
        let beginning: String = text.chars().take(visible_chars).collect();
        let dots = if beginning == text { "" } else { "..." };
        format!(
            "recipient \"{beginning}{dots}\" is truncated or not an age recipient; an age \
             recipient begins with age1"
        )
    })
}

/// A backup that is not written yet.
pub(crate) struct PendingBackup {
    header: v1::BackupHeader,
    keys: v1::BackupKeys,
    rows: SnapshotData,
}

impl PendingBackup {
    /// Prepares a backup of `rows`, the rows of the replicated state at `position`. Also opens the
    /// keys that are sealed in these rows. This function blocks its thread, so do not call it in an
    /// async task.
    pub(crate) fn new(
        (position, rows): (LogPosition, SnapshotData),
        own: &Keyring,
        at: Timestamp,
    ) -> io::Result<Self> {
        let mut count = 0;
        let mut cluster = None;
        rows.for_each_row(&mut |row| {
            count += 1;
            if matches!(row.row, Some(v1::row::Row::Cluster(_))) {
                cluster = Some(row);
            }
            true
        })?;
        let cluster = cluster.ok_or_else(|| io::Error::other("the state has no cluster"))?;
        let Row::Cluster(cluster) = decode_row(cluster).map_err(io::Error::other)? else {
            return Err(io::Error::other("the cluster's row has the wrong type"));
        };
        let header = v1::BackupHeader {
            format: FORMAT,
            cluster: cluster.id.to_string(),
            incarnation: cluster.incarnation,
            index: position.index,
            term: position.term,
            at: at.0,
            rows: count,
            epochs: cluster.keyring.keys().copied().collect(),
        };
        Ok(Self { header, keys: keys(&cluster, own)?, rows })
    }

    pub(crate) fn header(&self) -> &v1::BackupHeader {
        &self.header
    }

    /// Writes the whole backup, encrypted. This function blocks its thread, so do not call it in an
    /// async task.
    pub(crate) fn write(self, to: BackupEncryptor, out: impl Write) -> io::Result<()> {
        let mut out = HashingStream::new(to.0.wrap_output(out)?);
        out.write_all(MAGIC)?;
        write_record(&mut out, Record::Header(self.header))?;
        write_record(&mut out, Record::Keys(self.keys))?;
        write_rows(&mut out, &self.rows)?;
        let sha256 = out.digest().to_vec().into();
        write_record(&mut out, Record::Trailer(v1::BackupTrailer { sha256 }))?;
        out.inner.finish()?.flush()
    }
}

fn keys(cluster: &Cluster, own: &Keyring) -> io::Result<v1::BackupKeys> {
    // The buffers with the opened keys are wiped when they are freed, like all memory of a manager.
    let open = |purpose, sealed| {
        let key = own.open(cluster, purpose, sealed).map_err(io::Error::other)?;
        Ok::<_, io::Error>(key.as_slice().to_vec().into())
    };
    let mut keyring = std::collections::BTreeMap::new();
    for (epoch, sealed) in &cluster.keyring {
        keyring.insert(*epoch, open(KeyPurpose::Keyring(*epoch), sealed)?);
    }
    Ok(v1::BackupKeys { keyring, ca_key: open(KeyPurpose::Ca, &cluster.ca_key)? })
}

/// Writes a record, but refuses a record that is too large to be read again.
fn write_record(out: &mut impl Write, record: Record) -> io::Result<()> {
    let record = v1::BackupRecord { record: Some(record) };
    let bytes = record.encoded_len();
    let length =
        u32::try_from(bytes).ok().filter(|length| *length <= MAX_RECORD).ok_or_else(|| {
            io::Error::other(format!(
                "a backup record with {} has {bytes} bytes; a restore reads at most {MAX_RECORD}",
                record.record.as_ref().map_or_else(String::new, describe_last_item)
            ))
        })?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&Zeroizing::new(record.encode_to_vec()))
}

/// Describes the last thing in a record, for an error message.
fn describe_last_item(record: &Record) -> String {
    match record {
        Record::Header(_) => "its header".to_owned(),
        Record::Keys(_) => "its keys".to_owned(),
        Record::Trailer(_) => "its digest".to_owned(),
        Record::Rows(batch) => match batch.rows.last().cloned().map(decode_row) {
            Some(Ok(row)) => format!("the row {:?}", row.key()),
            _ => "a row".to_owned(),
        },
    }
}

fn write_rows(out: &mut impl Write, rows: &SnapshotData) -> io::Result<()> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut written = Ok(());
    let mut flush = |rows| write_record(out, Record::Rows(v1::RowBatch { rows }));
    rows.for_each_row(&mut |row| {
        bytes += row.encoded_len();
        batch.push(row);
        if bytes >= BATCH_BYTES {
            bytes = 0;
            written = flush(std::mem::take(&mut batch));
        }
        written.is_ok()
    })?;
    written?;
    if batch.is_empty() { Ok(()) } else { flush(batch) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use keyhole_domain::{SecretId, Version};
    use keyhole_secmem::SecretBytes;
    use keyhole_state::{SealedValue, SecretVersion};

    use super::*;
    use crate::seal::backup::{BackupError, BackupKey, BackupReader};
    use age::secrecy::ExposeSecret;

    #[test]
    fn a_classic_recipient_may_begin_with_pq() {
        let pq = "age1pqqgl652avsy25lwjuxqtqmz8pwl7ekwan4hef8sjwgjrq2xaccshz2vx0";
        let other = "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa";
        let recipients = [pq, other].map(str::to_owned);
        assert!(
            Target::recipients(&recipients).is_ok_and(|recipients| recipients.encryptor().is_ok())
        );
    }

    #[test]
    fn an_oversized_row_is_reported_and_not_written() {
        let id = SecretId::from_entropy([1; 16]);
        let row = |bytes| {
            let value = SealedValue {
                epoch: 1,
                salt: [0; 32],
                ciphertext: vec![0; bytes],
                expires_at: None,
            };
            let version = SecretVersion {
                created_at: Timestamp(0),
                index: 1,
                after: None,
                value: Arc::new(value),
                inputs: Vec::new(),
                author: Default::default(),
                has_failed: false,
                has_failed_rollout: false,
                is_leaked: false,
                is_written: false,
            };
            Row::Version(id, Version::FIRST, version)
        };
        let largest = MAX_RECORD as usize;
        let mut out = Vec::new();
        write_rows(&mut out, &SnapshotData::Rows(vec![row(largest - 1000)])).unwrap();
        assert!(out.len() > largest - 1000);
        out.clear();
        let refused = write_rows(&mut out, &SnapshotData::Rows(vec![row(10), row(largest)]))
            .unwrap_err()
            .to_string();
        assert!(refused.contains(&format!("Version({id}, ")), "{refused}");
        assert_eq!(out, b"", "nothing of it");
    }

    #[test]
    fn a_backup_of_a_newer_format_is_refused_with_both_numbers() {
        let identity = pq::Identity::generate();
        let unlock = || {
            let text = identity.to_string();
            let mut text = text.expose_secret().as_bytes().to_vec();
            BackupKey::Identities(SecretBytes::copy_and_wipe(&mut text).unwrap())
        };
        let opened = |format| {
            let to = Target::Recipients(vec![Box::new(identity.to_public())]);
            let mut file = Vec::new();
            let mut out = to.encryptor().unwrap().wrap_output(&mut file).unwrap();
            out.write_all(MAGIC).unwrap();
            write_record(
                &mut out,
                Record::Header(v1::BackupHeader { format, ..Default::default() }),
            )
            .unwrap();
            write_record(&mut out, Record::Keys(v1::BackupKeys::default())).unwrap();
            out.finish().unwrap();
            BackupReader::open(file.as_slice(), &unlock()).map(drop)
        };
        // This backup has no CA key, which is another error. But the format is checked first.
        assert!(!matches!(opened(FORMAT), Err(BackupError::NewerFormat { .. })));
        let newer = opened(FORMAT + 1).unwrap_err();
        assert!(matches!(newer, BackupError::NewerFormat { found: 2 }), "{newer}");
        let message = newer.to_string();
        assert!(message.contains("format 2") && message.contains("only format 1"), "{message}");
        let none = opened(0).unwrap_err();
        assert!(matches!(none, BackupError::Damaged(_)), "{none}");
    }
}
