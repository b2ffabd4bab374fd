//! Renews the node's certificate after 50 to 80 % of its life, without a restart. If the cluster
//! has a new root CA, the certificate is renewed earlier.

use std::path::PathBuf;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_secmem::SecretBytes;
use keyhole_wire::local_renewal::renew_locally;
use keyhole_wire::tls::certificate::{BACKDATE_INTERVAL, key_and_csr};
use keyhole_wire::tls::{PeerIdentity, connect};
use tokio::sync::watch;

use super::{
    IdentityStore, IssuedCertificate, JoinError, Membership, StoreError, now, status_error,
};

/// The longest sleep between two readings of the clock, which somebody may set meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// When the root CA changes, each node renews its certificate at a random moment within this time.
/// For a certificate with a short life, the time is a tenth of this life.
const SPREAD_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a failed renewal is a tenth of the time until expiry, within these limits.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A connected node with an old certificate can block the next rotation of the root CA, whose error
/// tells the operator to wait for this long.
const MAX_RETRY_DELAY: Duration = SPREAD_INTERVAL;

/// Renews a node's certificate as long as the node's worker runs.
#[derive(Debug)]
pub struct CertificateRenewal {
    membership: Membership,
    store: IdentityStore,
    /// The managers' addresses, as the agent knows them.
    managers: watch::Receiver<Vec<String>>,
    /// The id of the root CA's key. It is empty until the agent knows the id.
    ca: watch::Receiver<Vec<u8>>,
    /// Where this machine's manager listens, if it has one.
    manager_socket: PathBuf,
}

impl CertificateRenewal {
    pub fn new(
        membership: Membership,
        store: IdentityStore,
        managers: watch::Receiver<Vec<String>>,
        ca: watch::Receiver<Vec<u8>>,
        manager_socket: PathBuf,
    ) -> Self {
        Self { membership, store, managers, ca, manager_socket }
    }

    /// Renews the certificate whenever a renewal is due. Does not return as long as the node has an
    /// identity.
    pub async fn run(mut self) {
        let mut due = None;
        let mut was_stale = false;
        loop {
            let Some(subject) = self.membership.tls.identity().map(|id| id.subject().clone())
            else {
                return;
            };

            let is_stale = is_from_another_ca(&subject, &self.ca.borrow_and_update());
            if is_stale && !was_stale {
                // Wait for a random time, so that not all nodes renew their certificates at the
                // same moment.
                let spread = SPREAD_INTERVAL.min(lifetime(&subject) / 10);
                due = Some(now() + spread.mul_f64(random_fraction()).as_secs());
            }
            was_stale = is_stale;

            let due_unix_secs = *due.get_or_insert_with(|| renew_at(&subject, random_fraction()));
            let remaining = if now() < subject.not_before {
                // By this machine's clock, the certificate is not valid yet. Probably the clock was
                // ahead when the certificate was issued. So replace the certificate now.
                Duration::ZERO
            } else {
                Duration::from_secs(due_unix_secs.saturating_sub(now()))
            };
            if !remaining.is_zero() {
                tokio::select! {
                    () = tokio::time::sleep(remaining.min(CHECK_INTERVAL)) => {}
                    Ok(()) = self.ca.changed() => {}
                    Ok(()) = self.managers.changed() => self.save_managers(),
                }
                continue;
            }

            match self.renew().await {
                Ok(()) => {
                    due = None;
                    was_stale = false;
                    tokio::time::sleep(MIN_RETRY_DELAY).await;
                }
                Err(error) => {
                    let pause = match self.membership.check_renewable() {
                        Ok(()) => retry_after(&subject, now()),
                        // The clock may be wrong, or this machine's manager may still be starting.
                        Err(_too_old) => CHECK_INTERVAL,
                    };
                    tracing::warn!(%error, "cannot renew the node's certificate; retrying");
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Saves the managers' new addresses. Without them, the node could find no manager after a
    /// reboot.
    fn save_managers(&mut self) {
        let addrs = self.managers.borrow_and_update().clone();
        let join = &self.membership.join;
        let managers: Vec<String> = addrs.into_iter().filter(|addr| !join.contains(addr)).collect();
        let Some(identity) = self.membership.tls.identity() else { return };
        let roots = self.membership.tls.roots();
        match self.store.save(&identity, &roots, &managers, join, self.membership.cluster_size) {
            Ok(()) => self.membership.managers = managers,
            Err(error) => tracing::warn!(%error, "cannot save the managers' addresses"),
        }
    }

    async fn renew(&self) -> Result<(), JoinError> {
        let managers = self.managers.borrow().clone();
        let mut result = Err(JoinError::NotJoined { identity: self.store.path().to_owned() });
        for addr in &managers {
            result = renew_once(addr, &self.membership, &self.store).await;
            if result.is_ok() {
                return result;
            }
        }
        if self.membership.check_renewable().is_err() && self.manager_socket.exists() {
            return self.renew_locally().await;
        }
        result
    }

    /// A cluster's only manager renews the node of its own machine after any time.
    async fn renew_locally(&self) -> Result<(), JoinError> {
        let Some(identity) = self.membership.tls.identity() else { return Ok(()) };
        let addr = self.manager_socket.display().to_string();
        let renewed = renew_locally(&self.manager_socket, &identity).await;
        let reply = renewed.map_err(|status| status_error(&addr, &status))?;
        let key = SecretBytes::copy_and_wipe(&mut identity.key().as_slice().to_vec());
        adopt(&addr, reply, key.map_err(StoreError::from)?, &self.membership, &self.store)
    }
}

/// Gets a new certificate from the manager at `addr`.
async fn renew_once(
    addr: &str,
    membership: &Membership,
    store: &IdentityStore,
) -> Result<(), JoinError> {
    let (channel, _) = connect(addr, &membership.tls).await?;
    let (key, csr) = key_and_csr()?;
    let reply = CaClient::new(channel)
        .renew(v1::RenewRequest { csr: csr.into() })
        .await
        .map_err(|status| status_error(addr, &status))?
        .into_inner();
    adopt(addr, reply, key, membership, store)
}

/// Stores a new certificate, and uses it from now on.
fn adopt(
    addr: &str,
    reply: v1::Certificate,
    key: SecretBytes,
    membership: &Membership,
    store: &IdentityStore,
) -> Result<(), JoinError> {
    let issued = IssuedCertificate::new(addr, reply, key, membership.tls.roots())?;
    let found = issued.identity.subject().id.clone();
    if found != membership.node.as_str() {
        return Err(JoinError::NotOurs { addr: addr.to_owned(), found: format!("node {found}") });
    }
    let managers = if issued.managers.is_empty() { &membership.managers } else { &issued.managers };
    store.save(&issued.identity, &issued.roots, managers, &membership.join, issued.cluster_size)?;
    let not_after = issued.identity.subject().not_after;
    membership.tls.set_roots(issued.roots)?;
    membership.tls.set_identity(issued.identity)?;
    tracing::info!(not_after, "certificate renewed");
    Ok(())
}

/// Whether a certificate comes from another root CA than the managers' current root CA. `ca` is the
/// id of the current root CA's key. If this id is unknown, `ca` is empty, and the answer is no.
fn is_from_another_ca(subject: &PeerIdentity, ca: &[u8]) -> bool {
    !ca.is_empty() && subject.authority != ca
}

/// The time from the moment when a certificate was issued until it expires.
fn lifetime(subject: &PeerIdentity) -> Duration {
    let whole = subject.not_after.saturating_sub(subject.not_before);
    // The validity of a certificate begins before the certificate was issued, because some
    // machines' clocks are behind. Without this correction, a certificate with a short life would
    // be due for renewal at once.
    Duration::from_secs(whole.saturating_sub(BACKDATE_INTERVAL.as_secs()))
}

/// The time when the certificate has to be renewed, in Unix seconds. This is after 50 to 80 % of
/// the certificate's life. `fraction` is a number from 0 to 1, and chooses the exact time.
fn renew_at(subject: &PeerIdentity, fraction: f64) -> u64 {
    let lifetime = lifetime(subject);
    let issued = subject.not_after.saturating_sub(lifetime.as_secs());
    issued + lifetime.mul_f64(0.5 + 0.3 * fraction.clamp(0.0, 1.0)).as_secs()
}

fn retry_after(subject: &PeerIdentity, now_unix_secs: u64) -> Duration {
    let remaining = Duration::from_secs(subject.not_after.saturating_sub(now_unix_secs));
    (remaining / 10).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
}

fn random_fraction() -> f64 {
    let mut bytes = [0; 2];
    // If the kernel gives no random bytes, take the middle.
    let number = getrandom::fill(&mut bytes).map_or(u16::MAX / 2, |()| u16::from_ne_bytes(bytes));
    f64::from(number) / f64::from(u16::MAX)
}

#[cfg(test)]
mod tests {
    use keyhole_domain::ClusterId;
    use keyhole_wire::tls::Role;

    use super::*;

    fn subject(not_before: u64, not_after: u64) -> PeerIdentity {
        PeerIdentity {
            public_key: [0; 32],
            cluster: ClusterId::from_entropy([1; 16]),
            role: Role::Node,
            id: String::new(),
            login: None,
            serial: String::new(),
            not_before,
            not_after,
            authority: Vec::new(),
            expired: false,
        }
    }

    #[test]
    fn renewal_comes_between_half_and_four_fifths_of_the_life_after_issue() {
        let day = 86_400;
        let issued = 1_000_000;
        let leaf = subject(issued - 3600, issued + day);
        assert_eq!(renew_at(&leaf, 0.0), issued + day / 2);
        assert_eq!(renew_at(&leaf, 1.0), issued + day * 8 / 10);
        for fraction in [0.1, 0.5, 0.9, random_fraction()] {
            let at = renew_at(&leaf, fraction);
            assert!((issued + day / 2..=issued + day * 8 / 10).contains(&at));
        }
        let short = subject(issued - 3600, issued + 10);
        assert_eq!(renew_at(&short, 0.0), issued + 5, "a life of 10 s, as tests use");
    }

    #[test]
    fn a_failed_renewal_is_retried_more_often_near_expiry() {
        let leaf = subject(0, 100_000);
        assert_eq!(retry_after(&leaf, 0), Duration::from_secs(60));
        assert_eq!(retry_after(&leaf, 99_900), Duration::from_secs(10));
        assert_eq!(retry_after(&leaf, 100_000), MIN_RETRY_DELAY);
        assert_eq!(retry_after(&leaf, 200_000), MIN_RETRY_DELAY, "expired: still trying");
    }
}
