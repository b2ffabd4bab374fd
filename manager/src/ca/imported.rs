//! A root CA that an operator imports, and the checks of its certificate and key.
//!
//! Invariant: the cluster uses the new CA only after a dry run, in which the CA signs a certificate
//! that two peers must accept. One trusts only the new CA, and the other only the previous CA.

use keyhole_domain::{ClusterId, NodeId};
use keyhole_secmem::{LockError, SecretBytes};
use keyhole_state::{Cluster, NewCa, State};
use keyhole_wire::pem;
use keyhole_wire::tls::certificate::{backdated, leaf_params};
use keyhole_wire::tls::{
    CERTIFICATE_GRACE_PERIOD, Role, RootError, check_chain, check_root, key_id,
};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CaError, RootCa, issuer, new_ca_from};
use crate::clock;
use crate::seal::{CaKey, Keyring};

/// Largest size that the key file may have, in bytes. The file of an RSA key with 8192 bits has
/// only 6,400 bytes.
const MAX_KEY_BYTES: usize = 16 << 10;

/// Why an imported root CA is refused.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(
        "the CA's key is not an unencrypted PKCS #8 key in PEM ('BEGIN PRIVATE KEY') of ECDSA (P-256, P-384, P-521), \
         Ed25519 or RSA; convert it with 'openssl pkcs8 -topk8 -nodes'"
    )]
    Key,
    #[error(
        "the CA's key does not match the CA's certificate; use the certificate and the key of the \
         same CA"
    )]
    KeyMismatch,
    #[error("the cluster cannot use the CA's certificate: {0}")]
    Root(#[from] RootError),
    #[error(
        "the cluster already trusts a root CA with this key; use a CA with a new key, or wait: \
         'keyhole cluster status' shows how long a previous CA stays trusted"
    )]
    AlreadyTrusted,
    #[error(
        "peers would reject certificates from this CA ({0}); create a CA without nameConstraints"
    )]
    ChainRejected(rustls::Error),
    /// There is no locked memory for the key.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// A root CA's certificate (DER) with its key (PKCS #8, DER).
pub(crate) struct ImportedCa {
    certificate: Vec<u8>,
    key: SecretBytes,
}

impl ImportedCa {
    /// Checks that the key (PEM) matches the certificate (DER).
    pub(crate) fn new(certificate: Vec<u8>, key_pem: &SecretBytes) -> Result<Self, ImportError> {
        if key_pem.len() > MAX_KEY_BYTES {
            return Err(ImportError::Key);
        }
        let key = pem::private_key(key_pem.as_slice()).map_err(|_| ImportError::Key)?;
        let pair = CaKey::from_pkcs8(&key).map_err(|_| ImportError::Key)?;
        let (_, parsed) =
            X509Certificate::from_der(&certificate).map_err(|_| RootError::NotACertificate)?;
        if parsed.public_key().raw != pair.subject_public_key_info() {
            return Err(ImportError::KeyMismatch);
        }
        Ok(Self { certificate, key })
    }

    /// The certificate (DER) and the private key (PKCS #8, DER).
    pub(super) fn as_root(&self) -> RootCa<'_> {
        RootCa { certificate: &self.certificate, key: &self.key }
    }

    /// Checks this CA. Returns the data that the replicated state needs to make this CA the next
    /// root CA.
    pub(crate) fn prepare_rotation(
        &self,
        state: &State,
        cluster: &Cluster,
        keyring: &Keyring,
    ) -> Result<NewCa, CaError> {
        let now = clock::unix_seconds();
        // The previous CA stays trusted for `CERTIFICATE_GRACE_PERIOD`. The new CA must be valid
        // for that long, plus one certificate lifetime.
        let until = now + CERTIFICATE_GRACE_PERIOD.as_secs() + cluster.certificate_seconds;
        check_root(&self.certificate, now..=until).map_err(ImportError::Root)?;
        let id = key_id(&self.certificate);
        if cluster.roots(clock::now()).iter().any(|root| key_id(root) == id) {
            return Err(ImportError::AlreadyTrusted.into());
        }
        let new = new_ca_from(state, cluster, keyring, self.as_root())?;
        self.dry_run(&cluster.id, &new.former.certificate, &new.former.cross, now)?;
        Ok(new)
    }

    /// Signs a certificate with this CA, and checks that two peers accept the certificate. One peer
    /// trusts only this CA, and the other peer trusts only the CA `former`, which has signed `cross`.
    pub(super) fn dry_run(
        &self,
        cluster: &ClusterId,
        former: &[u8],
        cross: &[u8],
        now: u64,
    ) -> Result<(), CaError> {
        let id = NodeId::from_entropy([0; 16]).to_string();
        let params = leaf_params(cluster, Role::Manager, &id, backdated(now), now + 60)?;
        let key = CaKey::from_pkcs8(&self.key)?;
        let issuer = issuer(&self.certificate, &key)?;
        let leaf = params.signed_by(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?, &issuer)?;
        for root in [self.certificate.as_slice(), former] {
            check_chain(leaf.der(), cross, root, now).map_err(ImportError::ChainRejected)?;
        }
        Ok(())
    }
}
