//! Renews this manager's own certificate while the manager runs. A manager that has the root CA's
//! key issues its certificate itself, without asking other managers.

use std::sync::Arc;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_state::Cluster;
use keyhole_wire::tls::certificate::key_and_csr;
use keyhole_wire::tls::{Identity, Role, connect};

use super::root_ca::wait_for_ca_change;
use crate::authz::{Authorized, OwnWork};
use crate::ca::certificate_record::{self, OWN_CERTIFICATE};
use crate::ca::{CaError, CertificateHolder, issue, renewal_at};
use crate::clock;
use crate::manager::{Manager, OwnIdentity};
use crate::seal::Keyring;
use crate::status::rejected;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The shortest time between two renewals. If the root CA has expired, every new certificate has
/// expired, too. Without this pause, the manager would then renew its certificate again and again.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Generates a new key and certificate for this manager.
pub(crate) fn issue_own_identity(
    cluster: &Cluster,
    keyring: &Keyring,
    own: &OwnIdentity,
) -> Result<Identity, CaError> {
    let (key, csr) = key_and_csr()?;
    let holder = CertificateHolder { id: own.manager, role: Role::Manager };
    let leaf = issue(cluster, keyring, holder, &csr)?;
    let chain = std::iter::once(leaf).chain(cluster.cross_certificates(clock::now())).collect();
    Ok(Identity::new(chain, key)?)
}

/// Renews this manager's certificate for as long as the manager runs. After a change of the root
/// CA, the certificate is renewed at once. Open connections keep the certificate with which they
/// began.
pub(crate) async fn maintain_certificate(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    loop {
        let validity_secs = manager
            .tls
            .identity()
            .map(|identity| identity.subject().not_before..identity.subject().not_after);
        let validity_secs = validity_secs.unwrap_or_default();
        let now_millis = clock::now().0 / 1_000_000;
        let mut random = [0];
        // An error does no harm here. Without random bytes, all managers just renew their
        // certificates at the same moment.
        let _ = getrandom::fill(&mut random);
        let [random] = random;
        let renew_at_millis =
            renewal_at(now_millis, validity_secs.end.saturating_mul(1000), random);
        tokio::select! {
            () = sleep_until(renew_at_millis, validity_secs.start.saturating_mul(1000)) => {}
            () = wait_for_ca_change(&manager, &by) => {}
        }
        while let Err(error) = renew(&manager, &by).await {
            tracing::error!(%error, "cannot renew this manager's certificate; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

/// Sleeps until the system's clock shows `wake_at_millis`. This clock continues while the machine is
/// suspended. Returns early if somebody sets the clock back to a time before `not_before_millis`, because
/// then the certificate is not valid. Both arguments are Unix milliseconds.
async fn sleep_until(wake_at_millis: u64, not_before_millis: u64) {
    const MAX_SLEEP_MILLIS: u64 = 10_000;
    loop {
        let now_millis = clock::now().0 / 1_000_000;
        let remaining_millis = wake_at_millis.saturating_sub(now_millis);
        if remaining_millis == 0 || now_millis < not_before_millis {
            return;
        }
        tokio::time::sleep(Duration::from_millis(remaining_millis.min(MAX_SLEEP_MILLIS))).await;
    }
}

/// Gets a new certificate for this manager. If the manager has the root CA's key, it issues the
/// certificate itself. Otherwise it asks another manager.
async fn renew(manager: &Manager, by: &Authorized<OwnWork>) -> Result<(), String> {
    let identity = match manager.missing_keys_error() {
        None => issue_own(manager, by)?,
        Some(_) => request_from_peers(manager).await?,
    };
    let expires_at = identity.subject().not_after;
    // Store the certificate, because the next start may need it.
    let record = certificate_record::to_secret(&identity, &manager.tls.roots())?;
    manager
        .own_replica(by)
        .local_put(OWN_CERTIFICATE, Some(record))
        .await
        .map_err(|error| error.to_string())?;
    manager.tls.set_identity(identity).map_err(|e| e.to_string())?;
    tracing::info!(not_after = expires_at, "renewed this manager's certificate");
    Ok(())
}

async fn request_from_peers(manager: &Manager) -> Result<Identity, String> {
    let mut last_error = "no other manager is known".to_owned();
    for (_, peer) in manager.other_managers() {
        match request_from(manager, &peer.address).await {
            Ok(identity) => return Ok(identity),
            Err(reason) => last_error = format!("{}: {reason}", peer.address),
        }
    }
    Err(last_error)
}

async fn request_from(manager: &Manager, address: &str) -> Result<Identity, String> {
    let (channel, _) = connect(address, &manager.tls).await.map_err(|e| e.to_string())?;
    let (key, csr) = key_and_csr().map_err(|e| e.to_string())?;
    let request = v1::RenewRequest { csr: csr.into() };
    let reply = CaClient::new(channel)
        .renew(request)
        .await
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    let chain = reply.chain.iter().map(|der| der.to_vec()).collect();
    let identity = Identity::new(chain, key).map_err(|e| e.to_string())?;
    let ours = identity.subject().id == manager.own.manager.as_str()
        && identity.subject().role == Role::Manager;
    if ours { Ok(identity) } else { Err("it issued a certificate for another manager".to_owned()) }
}

fn issue_own(manager: &Manager, by: &Authorized<OwnWork>) -> Result<Identity, String> {
    manager.view(by, |state| {
        let cluster = state
            .cluster()
            .ok_or(keyhole_state::Rejection::NotInitialised)
            .map_err(|e| rejected(&e).message().to_owned())?;
        issue_own_identity(cluster, &manager.keyring, &manager.own).map_err(|e| e.to_string())
    })
}
