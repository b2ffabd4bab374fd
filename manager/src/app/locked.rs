//! Waits for the unlock key if the store of a manager is locked.
//!
//! Invariant: until an operator or the unlock program has given the key, the store stays closed.
//! The manager listens only on its operator socket, and for metrics.

use std::sync::Arc;
use std::time::Duration;

use keyhole_wire::metrics::{MetricsServer, StartingReport};

use super::data_dir::open_audit_log;
use super::{ManagerConfig, StartError};
use crate::api::listen::{OperatorSocket, serve_locked};
use crate::api::metrics::LockedReport;
use crate::api::operator::LockedApi;
use crate::audit::{AuditLog, ChainHead};
use crate::keys::Kek;
use crate::store::Store;
use crate::unlock::WrappedKeys;

/// How long the unlock program may run before the manager reports itself locked. Otherwise, scripts
/// that act on the first answer would see a locked manager that unlocks itself a moment later.
const HEAD_START_DELAY: Duration = Duration::from_secs(5);
/// The backoff after the unlock program fails.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct UnlockedStore {
    pub(super) kek: Kek,
    pub(super) audit: Arc<AuditLog>,
    /// The number of the unlock key, if the program has supplied it.
    pub(super) auto_unlock_number: Option<u64>,
}

/// Waits for the unlock key, and records in the audit log who supplied it.
/// Returns `None` at once if there is no store, or if the store is not locked.
pub(super) async fn wait_for_unlock(
    config: &ManagerConfig,
    metrics_server: &MetricsServer,
) -> Result<Option<UnlockedStore>, StartError> {
    if !Store::exists(&config.data_dir) {
        return Ok(None);
    }
    let sealed = Store::read_header(&config.data_dir)?;
    if !sealed.is_locked() {
        return Ok(None);
    }
    let audit = open_audit_log(config)?;
    // The audit log has to be compared with the last line that was reported to the cluster. But
    // this line is in the store, which is still locked. So compare them later.
    audit.begin(sealed.identity().clone(), ChainHead::default());
    let number = sealed.sealed_for().number;
    let api = LockedApi::new(sealed, audit.clone())
        .map_err(|e| StartError::system("wait for a key", e))?;
    let auto_unlock_number = match config.wrapped_keys() {
        None => unlock_by_operator(config, metrics_server, &api).await.map(|()| None)?,
        Some(wrapped) => {
            let unlock_by_operator = async {
                tokio::time::sleep(HEAD_START_DELAY).await;
                unlock_by_operator(config, metrics_server, &api).await
            };
            tokio::select! {
                biased;
                () = auto_unlock(&wrapped, number, &api) => Some(number),
                served = unlock_by_operator => served.map(|()| None)?,
            }
        }
    };
    metrics_server.set_report(StartingReport);
    tracing::info!("unlocked");
    let kek = api.into_key().await;
    Ok(kek.map(|kek| UnlockedStore { kek, audit, auto_unlock_number }))
}

/// Serves the operator socket until the key arrives.
async fn unlock_by_operator(
    config: &ManagerConfig,
    metrics_server: &MetricsServer,
    api: &LockedApi,
) -> Result<(), StartError> {
    let socket = OperatorSocket::bind(&config.socket)?;
    metrics_server.set_report(LockedReport);
    tracing::warn!(socket = %config.socket.display(),
        "locked: this manager is waiting for 'keyhole cluster unlock' on its machine");
    serve_locked(api.clone(), socket).await.map_err(|e| StartError::serve("the operator socket", e))
}

/// Calls the program until it returns the key with this number.
async fn auto_unlock(wrapped: &WrappedKeys, number: u64, api: &LockedApi) {
    let program = wrapped.program.to_string();
    let mut delay = MIN_RETRY_DELAY;
    api.set_program_error(format!("'{program} unwrap' has not responded yet"));
    loop {
        let reason = match wrapped.open(number).await {
            Ok(key) => {
                if api.unlock_with_program_key(&program, key).await {
                    return;
                }
                format!(
                    "'{program} unwrap' printed a key that does not unlock this manager's database"
                )
            }
            Err(error) => error.to_string(),
        };
        let is_new = api.set_program_error(reason.clone());
        if is_new {
            tracing::warn!(why = reason, "the auto-unlock program failed; retrying");
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_RETRY_DELAY);
    }
}
