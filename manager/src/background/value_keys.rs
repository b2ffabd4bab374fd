//! Rotates the value key, which encrypts all secret values. When the replicated state requests it,
//! the leader generates a new key and reseals every value under it.
//!
//! Invariant: if the leader changes, the new leader continues where the previous leader stopped.

use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{SecretId, ValueKey};
use keyhole_state::{Cluster, Command, NewKey, ResealItem, State, VersionedValue};

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::seal::{Keyring, next_value_key};

/// How many values one command seals again. The number is small, so that other commands need not
/// wait long.
const BATCH_VALUES: usize = 64;
/// About how many bytes the values in one command may have together.
const BATCH_BYTES: u64 = 256 << 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the leader has to do next.
enum ValueKeyStep {
    Nothing,
    Rotate(Box<NewKey>),
    Reseal(Vec<ResealItem>),
}

/// Rotates the value key and reseals values when due. Does nothing on a follower.
pub(crate) async fn maintain_value_keys(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut changes = manager.work_due(&by);
    let mut cursor = None;
    loop {
        match step(&manager, &by, &mut cursor).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot continue the value key rotation; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Does the next piece of work. Returns `false` if nothing was done.
async fn step(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    cursor: &mut Option<SecretId>,
) -> Result<bool, String> {
    if !manager.replica_status(by).is_leader {
        return Ok(false);
    }
    let next_step =
        manager.view_cluster(by, |state, cluster| Ok(next_step(manager, state, cluster, cursor)));
    let command = match next_step.map_err(|status| status.message().to_owned())?? {
        ValueKeyStep::Nothing => return Ok(false),
        // A new key has to lock out managers that have lost their vote. If this leader is such a
        // manager, it makes no key. Instead, it transfers leadership, and the next leader makes the
        // key.
        ValueKeyStep::Rotate(_) if manager.missing_keys_error().is_some() => return Ok(false),
        ValueKeyStep::Rotate(new) => {
            tracing::info!(
                epoch = new.epoch,
                "rotating the value key, because a manager that held it was removed or demoted"
            );
            Command::RotateKeyring(new)
        }
        ValueKeyStep::Reseal(items) => Command::Reseal { items },
    };
    manager.propose_if_due(by, command).await.map(|()| true)
}

fn next_step(
    manager: &Manager,
    state: &State,
    cluster: &Cluster,
    cursor: &mut Option<SecretId>,
) -> Result<ValueKeyStep, String> {
    if cluster.rekey {
        let new = next_value_key(state, cluster)
            .map_err(|e| format!("cannot generate a value key: {e}"))?;
        return Ok(ValueKeyStep::Rotate(Box::new(new)));
    }
    if state.values_under_old_keys() == 0 {
        // An operator may have removed the last value under an old key. Then no value has to be
        // sealed again, but the old key still has to be removed. A command without values does
        // that.
        return Ok(if state.has_unused_keys() {
            ValueKeyStep::Reseal(Vec::new())
        } else {
            ValueKeyStep::Nothing
        });
    }
    let mut values = state.next_to_reseal(*cursor, BATCH_VALUES, BATCH_BYTES);
    if values.is_empty() {
        // The remaining values come before the cursor, so wrap around.
        values = state.next_to_reseal(None, BATCH_VALUES, BATCH_BYTES);
    }
    *cursor = values.last().map(|(id, ..)| *id);
    let items = values.into_iter().map(|value| reseal(&manager.keyring, cluster, value));
    Ok(ValueKeyStep::Reseal(items.collect::<Result<_, _>>().map_err(|error| error.to_string())?))
}

fn reseal(
    keyring: &Keyring,
    cluster: &Cluster,
    (id, version, old): VersionedValue,
) -> Result<ResealItem, Box<dyn std::error::Error>> {
    let key = ValueKey { secret: id, version };
    let opened = keyring.opening_key(cluster, &old)?.open(key, &old)?;
    let value = keyring.sealing_key(cluster)?.seal(key, opened, old.expires_at)?;
    Ok(ResealItem { id, version, from: old.epoch, value })
}
