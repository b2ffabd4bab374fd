//! Rewrites this manager's database under new keys when the replicated state requests it, and
//! reports completion to the cluster. The leader issues these requests, each for all managers.
//!
//! Invariant: completion is reported only when the new database is in place and the previous key is
//! destroyed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keyhole_secmem::Key32;
use keyhole_state::{
    Cluster, Command, Member, NewStoreKeys, PendingRewrite, RenewalReason, ShredProgress, State,
    StoreKeyId,
};

use super::wrapped_key::SharedWrappedKeys;
use crate::authz::{Authorized, OwnWork};
use crate::key_file::KeyFile;
use crate::keys::Kek;
use crate::manager::Manager;
use crate::seal::{KeyPurpose, seal_key_for_members};
use crate::store::{SealedFor, SealedStore};
use crate::unlock::destroy_stale_wrapped_keys;

/// The name of the unlock key in error messages.
pub(crate) const UNLOCK_KEY: &str = "the unlock key";
/// `cluster status` shows this text while a store waits for an operator to get the new unlock key.
const AWAITING_OPERATOR: &str = "its database keeps the previous key until an operator views the \
     new unlock key with 'keyhole cluster unlock-key'";
/// The backoff after a failure. An attempt can be expensive: on a full disk, it first writes as
/// much as fits.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(16);

/// Where this machine stores the keys to its database.
pub(crate) struct KeyLocations {
    /// A symlink is resolved each time, as it will be at the next start.
    pub(crate) file: PathBuf,
    /// The data directory, which may have wrapped keys from a start with `--unlock-with`.
    pub(crate) dir: PathBuf,
    pub(crate) wrapped: Option<SharedWrappedKeys>,
}

/// Creates a request for new store keys. With autolock, the request has a new unlock key, sealed
/// for all voting managers.
pub(crate) fn new_store_keys(
    state: &State,
    cluster: &Cluster,
    reason: RenewalReason,
) -> Result<NewStoreKeys, String> {
    let describe_error = |e: &dyn std::fmt::Display| format!("cannot generate an unlock key: {e}");
    let number = cluster.store_keys.number + 1;
    let locked = match reason {
        RenewalReason::Autolock => true,
        RenewalReason::NoAutolock => false,
        RenewalReason::UnlockKey | RenewalReason::Stores | RenewalReason::Shred => {
            cluster.store_keys.unlock.is_some()
        }
    };
    let unlock = if locked {
        let copy =
            Key32::generate().and_then(|key| key.to_secret()).map_err(|e| describe_error(&e))?;
        let holders = state.members().values().filter(|member: &&Member| member.voter);
        let sealed = seal_key_for_members(&cluster.id, KeyPurpose::Unlock(number), &copy, holders)
            .map_err(|e| describe_error(&e))?;
        Some(sealed)
    } else {
        None
    };
    Ok(NewStoreKeys { number, unlock, why: reason })
}

pub(crate) async fn maintain_store_keys(
    manager: Arc<Manager>,
    by: Authorized<OwnWork>,
    locations: KeyLocations,
) {
    let mut changes = manager.work_due(&by);
    let mut delay = MIN_RETRY_DELAY;
    loop {
        let result = step(&manager, &by, &locations).await;
        if result.is_ok() {
            delay = MIN_RETRY_DELAY;
        }
        match result {
            Ok(Next::Continue) => continue,
            Ok(Next::Idle(work)) => {
                manager.set_store_work(work.unwrap_or_default().to_owned());
            }
            Err(reason) => {
                let is_new = manager.set_store_work(reason.clone());
                if is_new {
                    tracing::warn!(why = reason, "cannot finish rotating the database key yet");
                }
                tokio::time::sleep(delay).await;
                delay = (delay * 2).min(MAX_RETRY_DELAY);
                continue;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// What to do after a step.
enum Next {
    /// There may be more to do.
    Continue,
    /// There is nothing to do until another command is applied. The text, which `cluster status`
    /// shows, says what the database waits for.
    Idle(Option<&'static str>),
}

async fn step(
    manager: &Arc<Manager>,
    by: &Authorized<OwnWork>,
    locations: &KeyLocations,
) -> Result<Next, String> {
    if let Some(new) = next_request(manager, by)? {
        manager.propose_if_due(by, Command::RenewStoreKeys(Box::new(new))).await?;
        return Ok(Next::Continue);
    }

    let replica = manager.own_replica(by);
    let SealedFor { number, locked } = replica.store().as_sealed().sealed_for();
    let member = manager.own.member;
    let current = StoreKeyId { number, locked };
    let due = || manager.view(by, |state| state.pending_rewrite(member, current));
    if let Some(wanted) = due() {
        // The store may already have keys for a newer request. Then this manager's copy of the
        // state does not have that request yet. So catch up and check again.
        replica.catch_up().await.map_err(|error| error.to_string())?;
        if due() == Some(wanted) {
            rewrite_store(manager, by, locations, wanted).await?;
        }
        return Ok(Next::Continue);
    }

    let (is_reported, waits) = manager.view(by, |state| {
        let is_member = state.members().contains_key(&member);
        let last_request = state.cluster().map_or(0, |cluster| cluster.store_keys.number);
        let is_reported = !is_member
            || current.number > last_request
            || state.store_report(member).under == current;
        (is_reported, state.store_waits_for_unlock_key(member, current))
    });
    if is_reported {
        return Ok(Next::Idle(waits.then_some(AWAITING_OPERATOR)));
    }
    settle_key_file(&replica.store().as_sealed(), locations)?;
    manager.propose_if_due(by, Command::NoteStore { member, under: current }).await?;
    Ok(Next::Continue)
}

/// Moves the key that opens the store to the key file, and destroys the previous key. For a locked
/// store, this destroys all key files, and the wrapped keys of earlier stores.
fn settle_key_file(sealed: &SealedStore, locations: &KeyLocations) -> Result<(), String> {
    KeyFile::new(locations.file.clone())
        .promote_next(sealed)
        .and_then(|()| destroy_stale_wrapped_keys(&locations.dir, sealed.sealed_for()))
        .map_err(|error| {
            format!("the database was re-encrypted, but the previous key still exists: {error}")
        })
}

/// If this manager leads, returns the next request for new store keys that is due. A request is due
/// in two cases:
///
/// - A removed or demoted manager knows the present keys.
/// - A shredding has begun, and all values are under a new value key. Now the stores have to be
///   rewritten without the deleted values.
fn next_request(
    manager: &Manager,
    by: &Authorized<OwnWork>,
) -> Result<Option<NewStoreKeys>, String> {
    if !manager.own_replica(by).status().is_leader {
        return Ok(None);
    }
    let request = manager.view(by, |state| match (state.shred_progress(), state.cluster()) {
        (Some(ShredProgress::Ready), Some(cluster)) => {
            new_store_keys(state, cluster, RenewalReason::Shred).map(Some)
        }
        (_, Some(cluster)) if cluster.store_keys.renewal_due => {
            new_store_keys(state, cluster, RenewalReason::Stores).map(Some)
        }
        _ => Ok(None),
    })?;
    // New keys have to lock out managers that have lost their vote. If this leader is such a
    // manager, it makes no request. Instead, it transfers leadership, and the next leader makes the
    // request.
    if request.is_some() && manager.missing_keys_error().is_some() {
        return Ok(None);
    }
    Ok(request)
}

async fn rewrite_store(
    manager: &Arc<Manager>,
    by: &Authorized<OwnWork>,
    locations: &KeyLocations,
    due: PendingRewrite,
) -> Result<(), String> {
    let replica = manager.own_replica(by);
    let StoreKeyId { number, locked } = due.under;
    let sealed = replica.store().as_sealed();
    if !sealed.is_locked() {
        // The store may have been rewritten for another request just now. Then its key is still in
        // the file for the next key. Move this key to the key file first. Otherwise, the new store
        // would get the same key.
        settle_key_file(&sealed, locations)?;
    }
    let kek = if locked {
        unlock_key(manager, by, number)?
    } else {
        KeyFile::new(locations.file.clone()).next_key().map_err(|error| {
            format!(
                "{error}; if the manager cannot write to that directory, create the .next key \
                 file yourself (docs/operate/keys.md)"
            )
        })?
    };
    let mut wrapped = match &locations.wrapped {
        Some(wrapped) => Some(wrapped.lock().await),
        None => None,
    };
    if locked && let Some(wrapped) = &mut wrapped {
        wrapped.store_and_verify(number, kek.key()).await.map_err(|reason| {
            format!(
                "its database keeps the old key, because auto-unlock would fail with the new \
                 key: {reason}"
            )
        })?;
    }

    tracing::info!(number, locked, "re-encrypting the database with a new key");
    let progress = |rows, total| {
        manager.set_store_work(format!("re-encrypting the database, {rows} of {total} rows"));
    };
    let keys = Some((kek, SealedFor { number, locked }));
    replica
        .renew_store(keys, due.purge.is_some(), progress)
        .await
        .map_err(|error| format!("the database has not been re-encrypted yet: {error}"))
}

fn unlock_key(manager: &Manager, by: &Authorized<OwnWork>, number: u64) -> Result<Kek, String> {
    let key = manager.view(by, |state| {
        let cluster = state
            .cluster()
            .filter(|cluster| cluster.store_keys.number == number)
            .ok_or("a newer rotation of the database key has superseded this rotation")?;
        open_unlock_key(manager, cluster)
    })?;
    Ok(Kek::from_key(key, UNLOCK_KEY))
}

/// Opens the current unlock key. Fails if there is no unlock key.
pub(crate) fn open_unlock_key(manager: &Manager, cluster: &Cluster) -> Result<Key32, String> {
    let key = manager.keyring.unlock_key(cluster).map_err(|error| error.to_string())?;
    Ok(key.ok_or("there is no unlock key")?)
}
