//! The credentials file of an operator. It has the operator's certificate and key, the trusted root
//! CAs, and the managers' addresses.
//!
//! `operator create` writes this file, and `context create` imports it. Each context stores one
//! such file.
//!
//! Invariant: only the file's owner can read it. The file is written completely or not at all.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use ::pem::{EncodeConfig, LineEnding, Pem, encode_config};
use keyhole_domain::decode_text;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_wire::pem;
use keyhole_wire::tls::{Identity, LiveTls};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use crate::atomic_file;

const FORMAT: u32 = 1;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A role as the command line shows and accepts it.
pub fn role_name(role: v1::OperatorRole) -> &'static str {
    match role {
        v1::OperatorRole::Admin => "admin",
        v1::OperatorRole::Writer => "writer",
        v1::OperatorRole::Auditor => "auditor",
        v1::OperatorRole::Rotator => "rotator",
        v1::OperatorRole::Backup => "backup",
        v1::OperatorRole::Unspecified => "unknown",
    }
}

/// The content of the credentials file.
#[derive(Serialize, Deserialize)]
pub struct CredentialBundle {
    format: u32,
    #[serde(default)]
    pub description: String,
    pub operator: String,
    pub id: String,
    /// The operator's role when the file was written. It is only for display, because the cluster
    /// decides what the operator may do.
    pub role: String,
    /// Names and patterns of the secrets that the operator may use. They are only for display.
    pub secrets: Vec<String>,
    /// Names and patterns of the services that the operator may use. They are only for display.
    pub services: Vec<String>,
    /// The cluster's id.
    pub cluster: String,
    /// `HOST:PORT` of each manager.
    pub managers: Vec<String>,
    /// Whether the operator gave the addresses with `--managers`. A renewal keeps given addresses.
    #[serde(default)]
    pub managers_given: bool,
    /// Who has logged in. `None` in a key file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The `--port` of a login, which the next one uses again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_port: Option<u16>,
    certificate: String,
    ca: String,
    key: String,
}

impl Drop for CredentialBundle {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

impl CredentialBundle {
    /// Combines a manager's response with the operator's private key, which never left this machine.
    pub fn new(response: &v1::OperatorCertificate, key: &SecretBytes) -> Self {
        let operator = response.operator.clone().unwrap_or_default();
        Self {
            format: FORMAT,
            description: String::new(),
            role: role_name(operator.role()).to_owned(),
            operator: operator.name,
            id: operator.id,
            secrets: operator.secrets,
            services: operator.services,
            cluster: response.cluster.clone(),
            managers: response.managers.clone(),
            managers_given: false,
            subject: response.subject.clone(),
            login_port: None,
            certificate: response.chain.iter().map(|der| encode("CERTIFICATE", der)).collect(),
            ca: response.roots.iter().map(|der| encode("CERTIFICATE", der)).collect(),
            key: encode("PRIVATE KEY", key.as_slice()),
        }
    }

    /// Takes a new certificate for the same key.
    pub fn set_certificate(&mut self, renewed: &v1::Certificate) {
        self.certificate = renewed.chain.iter().map(|der| encode("CERTIFICATE", der)).collect();
        self.ca = renewed.roots.iter().map(|der| encode("CERTIFICATE", der)).collect();
    }

    /// Whether both files trust the same root CAs.
    pub fn has_same_ca(&self, other: &Self) -> bool {
        self.ca == other.ca
    }

    /// Copies what the operator set in the previous file: the description, and the managers'
    /// addresses if the operator gave them.
    pub fn inherit_settings(&mut self, before: &Self) {
        self.description.clone_from(&before.description);
        if before.managers_given {
            self.managers.clone_from(&before.managers);
            self.managers_given = true;
        }
    }

    /// Whether the addresses that a manager has sent should replace those in this file.
    pub fn should_learn(&self, managers: &[String]) -> bool {
        !self.managers_given
            && !managers.is_empty()
            && BTreeSet::from_iter(managers) != BTreeSet::from_iter(&self.managers)
    }

    /// Where the file's client connects, for the result of a command.
    pub fn describe_managers(&self) -> String {
        let addresses = self.managers.join(",");
        if self.managers_given {
            format!("{addresses} (fixed, because the managers advertise other addresses)")
        } else {
            addresses
        }
    }

    /// The content of a credentials file.
    pub fn to_text(&self) -> Result<Zeroizing<String>, Failure> {
        Ok(toml::to_string_pretty(self).map_err(Failure::new)?.into())
    }

    /// Reads a credentials file. Returns an error if users other than the file's owner can read it.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let file_name = path.display();
        let to_failure =
            |error: io::Error| Failure::new(format!("cannot read {file_name}: {error}"));
        let mode = fs::metadata(path).map_err(to_failure)?.mode();
        if mode & 0o077 != 0 {
            return Err(Failure::new(format!(
                "{file_name} contains an operator's private key, but other users can read it; run \
                 'chmod 600' on the file"
            )));
        }
        Self::read_from(File::open(path).map_err(to_failure)?, file_name)
    }

    /// `file_name` is for messages.
    pub fn read_from(file: impl Read, file_name: impl Display) -> Result<Self, Failure> {
        let mut bytes = Zeroizing::new(Vec::new());
        file.take(MAX_FILE_BYTES)
            .read_to_end(&mut bytes)
            .map_err(|error| Failure::new(format!("cannot read {file_name}: {error}")))?;
        let text =
            decode_text(&bytes).map_err(|error| Failure::new(format!("{file_name}, {error}")))?;
        let bundle = toml::from_str::<Self>(text).map_err(|error| {
            // Do not show the message of the TOML library. It may quote a line of the file, and
            // this line could be the private key.
            let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
            Failure::new(format!(
                "{file_name}, line {line}: this is not a credentials file from 'keyhole operator create'"
            ))
        })?;
        match bundle.format {
            FORMAT => Ok(bundle),
            other => Err(Failure::new(format!(
                "{file_name} has format {other}, but this version of keyhole supports only format \
                 {FORMAT}; use a newer keyhole"
            ))),
        }
    }

    /// Replaces the file at `path` atomically. A symbolic link at `path` is preserved.
    pub fn replace(&self, path: &Path) -> Result<(), Failure> {
        // Only one link is followed, because another user may own the directory to which it leads.
        let target = fs::read_link(path).map(|target| path.with_file_name(target));
        let path = target.as_deref().unwrap_or(path);
        atomic_file::replace(path, self.to_text()?.as_bytes(), 0o600)
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
    }

    /// The certificate and its private key.
    pub fn identity(&self) -> Result<Identity, String> {
        let chain = certificates("certificate", &self.certificate)?;
        Identity::new(chain, self.key()?).map_err(|error| error.to_string())
    }

    /// The private key: PKCS #8 in DER.
    pub fn key(&self) -> Result<SecretBytes, String> {
        pem::private_key(self.key.as_bytes()).map_err(|error| format!("key: {error}"))
    }

    /// The trusted root CAs, in DER.
    pub fn roots(&self) -> Result<Vec<Vec<u8>>, String> {
        certificates("ca", &self.ca)
    }

    /// TLS settings with this operator's certificate.
    pub fn tls(&self) -> Result<LiveTls, String> {
        LiveTls::new(Some(self.identity()?), self.roots()?).map_err(|error| error.to_string())
    }
}

fn encode(tag: &str, der: &[u8]) -> String {
    let format = EncodeConfig::new().set_line_ending(LineEnding::LF);
    encode_config(&Pem::new(tag, der), format)
}

fn certificates(field: &str, text: &str) -> Result<Vec<Vec<u8>>, String> {
    pem::certificates(text.as_bytes()).map_err(|error| format!("{field}: {error}"))
}

/// A new credentials file. The file is created before the cluster is asked for anything, so that a
/// wrong path fails early. When this value is dropped, the file is deleted, unless `keep` was
/// called.
pub struct NewCredentialsFile {
    path: PathBuf,
    file: File,
    kept: bool,
}

impl NewCredentialsFile {
    /// Creates the file with mode 0600. Returns an error if there is already a file at `path`.
    pub fn create(path: &Path) -> Result<Self, Failure> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(
            |error| {
                let advice = match error.kind() {
                    io::ErrorKind::AlreadyExists => {
                        "; remove the existing file, or choose another name"
                    }
                    _ => "",
                };
                Failure::new(format!("cannot create {}: {error}{advice}", path.display()))
            },
        )?;
        Ok(Self { path: path.to_owned(), file, kept: false })
    }

    /// Writes the credentials and syncs them to the disk.
    pub fn write(&mut self, bundle: &CredentialBundle) -> Result<(), Failure> {
        let text = bundle.to_text()?;
        self.file
            .write_all(text.as_bytes())
            .and_then(|()| self.file.sync_all())
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", self.path.display())))
    }

    /// Prevents the deletion of the file. Call this when the file is complete.
    pub fn keep(mut self) {
        self.kept = true;
    }
}

impl Drop for NewCredentialsFile {
    fn drop(&mut self) {
        if !self.kept {
            // Ignore an error, because `drop` cannot return it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::testing::bundle;

    #[test]
    fn a_bundle_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ann.toml");
        let original = bundle("ann", 4_000_000_000);
        let mut file = NewCredentialsFile::create(&path).unwrap();
        file.write(&original).unwrap();
        file.keep();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        let read = CredentialBundle::read(&path).unwrap();
        assert_eq!((&*read.operator, &*read.role), ("ann", "writer"));
        assert_eq!((&read.managers, &read.secrets), (&original.managers, &original.secrets));
        assert_eq!(read.identity().unwrap().subject().not_after, 4_000_000_000);
        read.tls().unwrap();
        let taken = NewCredentialsFile::create(&path).err().unwrap().to_string();
        assert!(taken.contains("remove the existing file"), "{taken}");
        drop(NewCredentialsFile::create(&dir.path().join("dropped")).unwrap());
        assert!(!dir.path().join("dropped").exists());
    }

    #[test]
    fn renewal_keeps_only_explicit_manager_addresses() {
        let mut before = bundle("ann", 4_000_000_000);
        before.managers = vec!["jump.example.org:7070".to_owned()];
        for given in [true, false] {
            before.managers_given = given;
            let mut renewed = bundle("ann", 4_000_000_000);
            let learned = renewed.managers.clone();
            renewed.inherit_settings(&before);
            assert_eq!(renewed.managers, if given { before.managers.clone() } else { learned });
            assert_eq!(renewed.managers_given, given, "the next renewal knows it too");
        }
    }

    #[test]
    fn exposed_or_invalid_files_are_refused_without_leaking_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        fs::write(&path, "format = 1\nkey = \"canary").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let open = CredentialBundle::read(&path).err().unwrap().to_string();
        assert!(open.contains("chmod 600"), "{open}");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let broken = CredentialBundle::read(&path).err().unwrap().to_string();
        assert!(broken.contains("line 2") && !broken.contains("canary"), "{broken}");
        let mut newer = bundle("ann", 4_000_000_000);
        newer.format = 2;
        newer.replace(&path).unwrap();
        let newer = CredentialBundle::read(&path).err().unwrap().to_string();
        assert!(newer.contains("format 2"), "{newer}");
    }

    /// Truncates the file and flips bits, as a fuzzer would.
    #[test]
    fn a_corrupt_bundle_never_leaks_its_key() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = dir.path().join("ann.toml");
        let original = bundle("ann", 4_000_000_000);
        original.replace(&path).unwrap();
        let text = fs::read(&path).unwrap();
        let secret = original.key.lines().nth(1).unwrap();
        let read = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            let read = CredentialBundle::read(&path).map_err(|failure| failure.to_string());
            let used = read.and_then(|read| read.tls().and(read.key()).map(drop));
            let error = used.err().unwrap_or_default();
            assert!(!error.contains(secret) && !error.contains(char::is_control), "{error:?}");
            error.is_empty()
        };
        assert!(read(&text));
        let step = if std::env::var_os("KEYHOLE_SOAK").is_some() { 1 } else { 11 };
        for at in (0..text.len()).step_by(step) {
            read(&text[..at]);
            for bit in [0, 3, 7] {
                let mut changed = text.clone();
                changed[at] ^= 1 << bit;
                read(&changed);
            }
        }
    }
}
