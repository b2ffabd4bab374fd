//! Functions for tests and fuzz targets. They read an imported root CA or a stored certificate from
//! any bytes.
//!
//! Invariant: each function runs the manager's own code and drops the result.

use keyhole_domain::ClusterId;
use keyhole_secmem::SecretBytes;
use keyhole_wire::tls::check_root;

use super::{CaError, ImportError, ImportedCa, RootCa, certificate_record, cross_sign};
use crate::seal::CaKey;

/// Checks the certificate (DER) and the key (PEM) of an imported root CA at `now` (Unix seconds).
///
/// The imported CA and the CA `former` (DER and PKCS #8) also sign a cross certificate for each
/// other. Bad input gives an [`ImportError`]. Any other error means that the CA passed the checks,
/// but could not be used.
pub fn imported_ca(
    certificate: Vec<u8>,
    key_pem: &SecretBytes,
    former: RootCa<'_>,
    now: u64,
) -> Result<(), CaError> {
    let cluster = ClusterId::from_entropy([0; 16]);
    let imported = ImportedCa::new(certificate, key_pem)?;
    let own = imported.as_root();
    check_root(own.certificate, now..=now).map_err(ImportError::Root)?;
    let cross =
        cross_sign(&cluster, own, former.certificate, &CaKey::from_pkcs8(former.key)?, u64::MAX)?;
    imported.dry_run(&cluster, former.certificate, &cross, now)?;
    cross_sign(&cluster, former, own.certificate, &CaKey::from_pkcs8(own.key)?, u64::MAX).map(drop)
}

/// Decodes the record in which a manager keeps its own certificate.
pub fn stored_certificate(bytes: &SecretBytes) -> Result<(), String> {
    certificate_record::from_secret(bytes).map(drop)
}
