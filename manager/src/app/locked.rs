//! Waits for the unlock key if the store of a manager is locked.
//!
//! Invariant: until an operator has given the key, the store stays closed. The manager listens only
//! on its operator socket, and for metrics.

use std::sync::Arc;

use keyhole_wire::metrics::{MetricsServer, StartingReport};

use super::folder::keep_audit;
use super::{ManagerConfig, StartError};
use crate::api::listen::{OperatorSocket, serve_locked};
use crate::api::metrics::LockedReport;
use crate::api::operator::LockedApi;
use crate::audit::{AuditLog, ChainHead};
use crate::keys::Kek;
use crate::store::Store;

/// Waits for the unlock key. Returns the key and the open audit. The audit has a line about who
/// gave the key. Returns `None` at once if there is no store, or if the store is not locked.
pub(super) async fn unlocked(
    config: &ManagerConfig,
    pages: &MetricsServer,
) -> Result<Option<(Kek, Arc<AuditLog>)>, StartError> {
    if !Store::exists(&config.data_dir) {
        return Ok(None);
    }
    let sealed = Store::sealed(&config.data_dir)?;
    if !sealed.is_locked() {
        return Ok(None);
    }
    let audit = keep_audit(config)?;
    // The audit has to be compared with the last line that was reported to the cluster. But this
    // line is in the store, which is still locked. So compare them later.
    audit.begin(sealed.identity().clone(), ChainHead::default());
    let socket = OperatorSocket::bind(&config.socket)?;
    let api = LockedApi::new(sealed, audit.clone());
    let api = api.map_err(|e| StartError::system("wait for a key", e))?;
    pages.report(LockedReport);
    tracing::warn!(socket = %config.socket.display(),
        "locked: this manager waits for 'keyhole cluster unlock' on its machine");
    let served = serve_locked(api.clone(), socket).await;
    served.map_err(|e| StartError::serve("the operator socket", e))?;
    pages.report(StartingReport);
    tracing::info!("unlocked");
    Ok(api.into_key().await.map(|kek| (kek, audit)))
}
