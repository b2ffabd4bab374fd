//! Encodes a manager's own TLS certificate for the manager's store. The record also has the
//! certificate's private key, and the root CAs that the manager trusts.
//!
//! A manager that has just joined or was demoted needs this record when it starts. Such a manager
//! does not have the CA's key, so it cannot issue a certificate for itself.

use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_wire::tls::Identity;
use prost::Message;
use zeroize::Zeroizing;

/// The record's name among the store's local secrets, which only this manager has.
pub(crate) const OWN_CERTIFICATE: &str = "own certificate";

const FORMAT: u32 = 1;

/// This manager's certificate with its private key, and the root CAs (DER) that the manager trusts.
pub(crate) struct ManagerCredentials {
    pub(crate) identity: Identity,
    pub(crate) roots: Vec<Vec<u8>>,
}

/// Encodes a certificate and the trusted root CAs (DER) as a local secret.
pub(crate) fn to_secret(identity: &Identity, roots: &[Vec<u8>]) -> Result<SecretBytes, String> {
    let record = v1::NodeIdentity {
        format: FORMAT,
        chain: identity.chain().map(|der| der.to_vec().into()).collect(),
        key: identity.key().as_slice().to_vec().into(),
        roots: roots.iter().map(|der| der.clone().into()).collect(),
        managers: Vec::new(),
        join: Vec::new(),
        cluster_size: 0,
        // The record needs no checksum, because the store authenticates its rows.
        sha256: bytes::Bytes::new(),
    };
    let mut bytes = Zeroizing::new(record.encode_to_vec());
    SecretBytes::copy_and_wipe(&mut bytes).map_err(|e| e.to_string())
}

/// Decodes what [`to_secret`] encoded.
pub(crate) fn from_secret(encoded: &SecretBytes) -> Result<ManagerCredentials, String> {
    let record = v1::NodeIdentity::decode(encoded.as_slice()).map_err(|e| e.to_string())?;
    if record.format != FORMAT {
        return Err(format!(
            "it has format {}, but this keyhole supports only format {FORMAT}",
            record.format
        ));
    }
    let key = SecretBytes::copy_and_wipe(&mut Zeroizing::new(record.key.to_vec()));
    let chain = record.chain.iter().map(|der| der.to_vec()).collect();
    let identity = Identity::new(chain, key.map_err(|e| e.to_string())?);
    let roots = record.roots.iter().map(|der| der.to_vec()).collect();
    Ok(ManagerCredentials { identity: identity.map_err(|e| e.to_string())?, roots })
}
