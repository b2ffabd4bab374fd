//! Keeps the list of root CAs that this manager trusts. The list has the current root CA, and also
//! previous root CAs for as long as the replicated state says.

use std::sync::Arc;
use std::time::Duration;

use keyhole_state::Cluster;
use keyhole_wire::tls::key_id;

use crate::authz::{Authorized, OwnWork};
use crate::clock;
use crate::manager::Manager;

/// A previous root CA can expire without any change to the state.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Updates the list of trusted root CAs for as long as this manager runs. After a change,
/// connections with certificates of other root CAs are closed.
pub(crate) async fn maintain_trusted_roots(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut changes = manager.work_due(&by);
    loop {
        let forgotten = manager
            .view(&by, |state| state.cluster().map(Cluster::forgotten_roots))
            .unwrap_or_default();
        if forgotten != manager.tls.retired_roots()
            && let Err(error) = manager.tls.set_retired_roots(forgotten)
        {
            tracing::error!(%error, "cannot update the list of forgotten root CAs");
        }
        let wanted =
            manager.view(&by, |state| state.cluster().map(|cluster| cluster.roots(clock::now())));
        let wanted = wanted.map(|roots| with_own_root(&manager, roots));
        if let Some(roots) = wanted.filter(|wanted| *wanted != manager.tls.roots()) {
            let count = roots.len();
            match manager.tls.set_roots(roots) {
                Ok(()) => {
                    let closed = manager.close_untrusted_connections(&by).await;
                    tracing::info!(
                        count,
                        ended = closed,
                        "the list of trusted root CAs has changed"
                    );
                }
                Err(error) => tracing::error!(%error, "cannot trust the cluster's root CAs"),
            }
        }
        if let Ok(Err(_closed)) = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

/// Adds the root CA of this manager's own certificate. While this manager catches up, its copy of
/// the state may not have this CA yet. But only managers with certificates of this CA can send the
/// missing log entries. So this CA must be trusted, too.
fn with_own_root(manager: &Manager, mut roots: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let authority = manager.tls.identity().map(|own| own.subject().authority.clone());
    let own: Vec<_> = manager
        .tls
        .roots()
        .into_iter()
        .filter(|root| !roots.contains(root) && authority.as_ref() == Some(&key_id(root)))
        .collect();
    roots.extend(own);
    roots
}
