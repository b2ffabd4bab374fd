//! The private key of a root CA. Whoever has it can pose as any node, so it only signs.

use keyhole_secmem::SecretBytes;
use rcgen::{KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::pki_types::PrivatePkcs8KeyDer;

pub(crate) struct CaKey(KeyPair);

impl CaKey {
    pub(crate) fn from_pkcs8(der: &SecretBytes) -> Result<Self, rcgen::Error> {
        KeyPair::try_from(&PrivatePkcs8KeyDer::from(der.as_slice())).map(Self)
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.0.sign(message)
    }
}
