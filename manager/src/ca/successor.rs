//! Prepares the change to a new root CA. The current CA then becomes a previous CA, which peers
//! still trust for some time.
//!
//! Invariant: a root CA's private key is decrypted only while it signs or is being sealed.

use keyhole_domain::Timestamp;
use keyhole_state::{Cluster, FormerCa, Member, NewCa, State};
use keyhole_wire::tls::CERTIFICATE_GRACE_PERIOD;

use super::{CaError, RootCa, cross_sign, new_root, validity};
use crate::clock;
use crate::seal::{CaKey, KeyPurpose, Keyring, KeyringError, seal_key_for_members};

/// Creates the record that keeps the current root CA of `cluster` as a previous CA.
///
/// The record has a cross certificate for the new CA, signed with the current CA's key. With this
/// certificate, peers that trust only the current CA accept the new CA too. The record and the
/// cross certificate expire at [`renewable_until`].
pub(crate) fn former_ca(
    cluster: &Cluster,
    new: RootCa<'_>,
    old_key: &CaKey,
) -> Result<FormerCa, CaError> {
    let until = renewable_until();
    let certificate = cluster.ca_certificate.clone();
    let cross = cross_sign(&cluster.id, new, &certificate, old_key, until)?;
    Ok(FormerCa { certificate, cross, until: timestamp_from_secs(until) })
}

/// A node that is off now may renew its certificate until this time, in Unix seconds.
pub(crate) fn renewable_until() -> u64 {
    clock::unix_seconds() + CERTIFICATE_GRACE_PERIOD.as_secs()
}

pub(crate) fn timestamp_from_secs(unix: u64) -> Timestamp {
    Timestamp(unix.saturating_mul(1_000_000_000))
}

/// Creates a new root CA, and prepares it to replace the current root CA.
pub(crate) fn new_ca(
    state: &State,
    cluster: &Cluster,
    keyring: &Keyring,
) -> Result<NewCa, CaError> {
    let (from, _) = validity(&cluster.ca_certificate);
    let (certificate, key) = new_root(&cluster.id, Some(from))?;
    new_ca_from(state, cluster, keyring, RootCa { certificate: &certificate, key: &key })
}

/// Prepares the given root CA (certificate and key) to replace the current root CA.
pub(crate) fn new_ca_from(
    state: &State,
    cluster: &Cluster,
    keyring: &Keyring,
    new: RootCa<'_>,
) -> Result<NewCa, CaError> {
    let old_key = keyring.ca_key(cluster)?;
    let holders = state.members().values().filter(|member: &&Member| member.voter);
    let key = seal_key_for_members(&cluster.id, KeyPurpose::Ca, new.key, holders);
    let key = key.map_err(|error| KeyringError::Seal { key: "CA's key", error })?;
    let former = former_ca(cluster, new, &old_key)?;
    Ok(NewCa { number: cluster.ca_number + 1, certificate: new.certificate.to_vec(), key, former })
}
