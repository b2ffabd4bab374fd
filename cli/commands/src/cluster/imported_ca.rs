//! A root CA that the operator provides, for `cluster ca --rotate --ca-cert`.
//!
//! Invariant: the private key comes from standard input, or from a file that only its owner can
//! read. The key is read into locked memory. It leaves this process only sealed, which means
//! encrypted for one manager.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use keyhole_client::credentials::expect_file;
use keyhole_client::seal::SealRecipient;
use keyhole_domain::decode_text;
use keyhole_proto::v1;
use keyhole_secmem::{ReadError, SecretBytes};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value::protect_process;
use keyhole_wire::pem::PemError;
use keyhole_wire::seal::InputPurpose;

const MAX_FILE_BYTES: usize = 64 << 10;

/// The certificate (DER) and the private key (PEM) of a root CA.
pub(super) struct ImportedCa {
    certificate: Vec<u8>,
    key: SecretBytes,
}

impl ImportedCa {
    /// Reads both files. `key` can also be `-` for standard input.
    pub(super) fn read(certificate: &Path, key: &Path) -> Result<Self, Failure> {
        protect_process()?;
        Ok(Self { certificate: read_certificate(certificate)?, key: read_key(key)? })
    }

    /// Encrypts the private key, so that only the receiving manager can read it.
    pub(super) fn sealed_for(self, recipient: &SealRecipient) -> Result<v1::BroughtCa, Failure> {
        let key = recipient.seal(InputPurpose::RotateCa, "CA key", &self.key)?;
        Ok(v1::BroughtCa { certificate: self.certificate.into(), key: Some(key) })
    }
}

/// Reads a PEM file that has one certificate and nothing else. A file with more PEM blocks may also
/// have the private key, so the whole file is refused.
fn read_certificate(source: &Path) -> Result<Vec<u8>, Failure> {
    let file = open(source)?;
    let text = read(source, file.as_fd())?;
    let blocks = pem::parse_many(text.as_slice()).unwrap_or_default();
    match blocks.as_slice() {
        [block] if block.tag() == "CERTIFICATE" => Ok(block.contents().to_vec()),
        blocks => Err(Failure::new(format!(
            "{} has {} PEM blocks ('-----BEGIN'); it must contain only the CA certificate",
            source.display(),
            blocks.len()
        ))),
    }
}

fn read_key(source: &Path) -> Result<SecretBytes, Failure> {
    if source.as_os_str() == "-" {
        return read(Path::new("standard input"), io::stdin().as_fd());
    }
    expect_file("ca-key", source)?;
    let file = open(source)?;
    let mode = file.metadata().map_err(|error| read_failure(source, &error))?.mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(Failure::new(format!(
            "{} contains the CA's private key, but with mode {mode:04o} other users can read it; \
             run 'chmod 600' on the file",
            source.display()
        )));
    }
    read(source, file.as_fd())
}

fn open(source: &Path) -> Result<File, Failure> {
    File::open(source).map_err(|error| read_failure(source, &error))
}

fn read(source: &Path, from: BorrowedFd<'_>) -> Result<SecretBytes, Failure> {
    let text = SecretBytes::read_from(from, MAX_FILE_BYTES).map_err(|error| match error {
        ReadError::Io(error) => read_failure(source, &error),
        ReadError::Empty => read_failure(source, &"it is empty"),
        ReadError::TooLarge { limit, .. } | ReadError::FarTooLarge { limit } => {
            read_failure(source, &format!("it is larger than {limit} bytes"))
        }
        error => read_failure(source, &error),
    })?;
    decode_text(text.as_slice()).map_err(|_| read_failure(source, &PemError::NotText))?;
    Ok(text)
}

fn read_failure(source: &Path, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(format!("cannot read {}: {error}", source.display()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";

    #[test]
    fn a_ca_is_one_certificate_and_a_key_that_only_its_owner_can_read() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = dir.path().join("ca.pem");
        let key = dir.path().join("ca.key");
        let refused = || ImportedCa::read(&certificate, &key).err().unwrap().to_string();
        assert!(refused().contains("cannot read") && refused().contains("ca.pem"), "{}", refused());
        let private = CERTIFICATE.replace("CERTIFICATE", "PRIVATE KEY");
        for wrong in
            ["", "rubbish", &private, &CERTIFICATE.repeat(2), &(CERTIFICATE.to_owned() + &private)]
        {
            fs::write(&certificate, wrong).unwrap();
            let message = refused();
            assert!(message.contains("ca.pem") && !message.contains("AQID"), "{message}");
        }
        fs::write(&certificate, CERTIFICATE).unwrap();
        fs::write(&key, &private).unwrap();
        fs::set_permissions(&key, Permissions::from_mode(0o640)).unwrap();
        assert!(
            refused().contains("mode 0640") && refused().contains("chmod 600"),
            "{}",
            refused()
        );
        fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        let ca = ImportedCa::read(&certificate, &key).ok().unwrap();
        assert_eq!((ca.certificate, ca.key.as_slice()), (vec![1, 2, 3], private.as_bytes()));
        fs::write(&key, vec![b'x'; MAX_FILE_BYTES + 1]).unwrap();
        assert!(refused().contains("ca.key"), "{}", refused());
    }
}
