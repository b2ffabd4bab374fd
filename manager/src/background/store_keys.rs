//! Rewrites this manager's store under new keys when the replicated state requests this. After
//! that, the manager sends a report to the cluster. Each request is for all managers. The leader
//! makes these requests when they are due.
//!
//! Invariant: a manager sends this report only when the new store is in place and the previous key
//! is destroyed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keyhole_secmem::Key32;
use keyhole_state::{
    Cluster, Command, Member, NewStoreKeys, RenewalReason, ShredStanding, State, StoreDue,
    StoreUnder,
};

use super::wrapped_key::SharedWrappedKeys;
use crate::authz::{Authorized, OwnWork};
use crate::key_file::KeyFile;
use crate::keys::Kek;
use crate::manager::Manager;
use crate::seal::{KeyPurpose, seal_key_for_members};
use crate::store::{SealedFor, SealedStore};
use crate::unlock::destroy_others;

/// The name of the unlock key in error messages.
pub(crate) const UNLOCK_KEY: &str = "the unlock key";
/// `cluster status` shows this text while a store waits for an operator to get the new unlock key.
const UNSEEN: &str = "its store waits for an operator to see the new unlock key, with 'keyhole cluster unlock-key'; \
     until then, the previous key opens it";
/// The pause after the first failure, and the longest pause after several failures. The pauses grow
/// because an attempt can be expensive. On a full disk, each attempt first writes as much as fits.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(16)];

/// Where this machine keeps what opens the store.
pub(crate) struct KeyPlaces {
    /// A link is followed anew each time, as the next start will.
    pub(crate) file: PathBuf,
    /// The data folder, which may have wrapped keys from a start with `--unlock-with`.
    pub(crate) folder: PathBuf,
    pub(crate) wrapped: Option<SharedWrappedKeys>,
}

/// Makes a request for new store keys. With autolock, the request has a new unlock key, sealed for
/// all voting managers.
pub(crate) fn new_store_keys(
    state: &State,
    cluster: &Cluster,
    why: RenewalReason,
) -> Result<NewStoreKeys, String> {
    let failed = |e: &dyn std::fmt::Display| format!("cannot make an unlock key: {e}");
    let number = cluster.store_keys.number + 1;
    let locked = match why {
        RenewalReason::Autolock => true,
        RenewalReason::NoAutolock => false,
        RenewalReason::UnlockKey | RenewalReason::Stores | RenewalReason::Shred => {
            cluster.store_keys.unlock.is_some()
        }
    };
    let sealed = || {
        let copy = Key32::generate().and_then(|key| key.to_secret()).map_err(|e| failed(&e))?;
        let holders = state.members().values().filter(|member: &&Member| member.voter);
        seal_key_for_members(&cluster.id, KeyPurpose::Unlock(number), &copy, holders)
            .map_err(|e| failed(&e))
    };
    let unlock = locked.then(sealed).transpose()?;
    Ok(NewStoreKeys { number, unlock, why })
}

/// Rewrites this manager's store each time the replicated state requests new keys. This goes on for
/// as long as the manager runs.
pub(crate) async fn keep_store_keys(
    manager: Arc<Manager>,
    by: Authorized<OwnWork>,
    place: KeyPlaces,
) {
    let mut changes = manager.work_due(&by);
    let [first, longest] = RETRY_DELAYS;
    let mut again = first;
    loop {
        let done = step(&manager, &by, &place).await;
        if done.is_ok() {
            again = first;
        }
        match done {
            Ok(Next::More) => continue,
            Ok(Next::Rest(work)) => drop(manager.set_store_work(work.to_owned())),
            Err(why) => {
                if manager.set_store_work(why.clone()) {
                    tracing::warn!(why, "the store's keys have to wait");
                }
                tokio::time::sleep(again).await;
                again = (again * 2).min(longest);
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
    More,
    /// There is nothing to do until another command is applied. The text says what the store waits
    /// for, or is empty. `cluster status` shows this text.
    Rest(&'static str),
}

async fn step(
    manager: &Arc<Manager>,
    by: &Authorized<OwnWork>,
    place: &KeyPlaces,
) -> Result<Next, String> {
    if let Some(new) = next_request(manager, by)? {
        manager.propose_if_due(by, Command::RenewStoreKeys(Box::new(new))).await?;
        return Ok(Next::More);
    }
    let replica = manager.own_replica(by);
    let SealedFor { number, locked } = replica.store().as_sealed().sealed_for();
    let member = manager.own.member;
    let has = StoreUnder { number, locked };
    let due = || manager.view(by, |state| state.pending_rewrite(member, has));
    if let Some(wanted) = due() {
        // The store may already have keys for a newer request. Then this manager's copy of the
        // state does not have that request yet. So catch up and check again.
        replica.catch_up().await.map_err(|error| error.to_string())?;
        if due() == Some(wanted) {
            write_anew(manager, by, place, wanted).await?;
        }
        return Ok(Next::More);
    }
    let (told, waits) = manager.view(by, |state| {
        let known = state.members().contains_key(&member);
        let keys = state.cluster().map_or(0, |cluster| cluster.store_keys.number);
        let told = !known || has.number > keys || state.store_written(member).under == has;
        (told, state.store_waits_for_unlock_key(member, has))
    });
    if told {
        return Ok(Next::Rest(if waits { UNSEEN } else { "" }));
    }
    settle_key_file(&replica.store().as_sealed(), place)?;
    manager.propose_if_due(by, Command::NoteStore { member, under: has }).await?;
    Ok(Next::More)
}

/// Moves the key that opens the store to the key file, and destroys the previous key. For a locked
/// store, this destroys all key files, and the wrapped keys of earlier stores.
fn settle_key_file(sealed: &SealedStore, place: &KeyPlaces) -> Result<(), String> {
    let settled = KeyFile::new(place.file.clone()).settle(sealed);
    settled.and_then(|()| destroy_others(&place.folder, sealed.sealed_for())).map_err(|error| {
        format!("the store is under new keys, but the previous key still exists: {error}")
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
    let demand = manager.view(by, |state| match (state.shredding(), state.cluster()) {
        (Some(ShredStanding::Ready), Some(cluster)) => {
            new_store_keys(state, cluster, RenewalReason::Shred).map(Some)
        }
        (_, Some(cluster)) if cluster.store_keys.renewal_due => {
            new_store_keys(state, cluster, RenewalReason::Stores).map(Some)
        }
        _ => Ok(None),
    });
    // New keys have to lock out managers that have lost their vote. If this leader is such a
    // manager, it makes no request. Instead, it transfers leadership, and the next leader makes the
    // request.
    Ok(demand?.filter(|_| manager.without_keys().is_none()))
}

async fn write_anew(
    manager: &Arc<Manager>,
    by: &Authorized<OwnWork>,
    place: &KeyPlaces,
    due: StoreDue,
) -> Result<(), String> {
    let replica = manager.own_replica(by);
    let StoreUnder { number, locked } = due.under;
    let present = replica.store().as_sealed();
    if !present.is_locked() {
        // The store may have been rewritten for another request just now. Then its key is still in
        // the file for the next key. Move this key to the key file first. Otherwise, the new store
        // would get the same key.
        settle_key_file(&present, place)?;
    }
    let kek = if locked {
        unlock_key(manager, by, number)?
    } else {
        KeyFile::new(place.file.clone()).next().map_err(|error| {
            format!("{error}; if only you can write there, put a key beside it (docs/KEYS.md)")
        })?
    };
    let mut wrapped = match &place.wrapped {
        Some(wrapped) => Some(wrapped.lock().await),
        None => None,
    };
    if let Some(wrapped) = wrapped.as_mut().filter(|_| locked) {
        wrapped.keep(number, kek.key()).await.map_err(|why| {
            format!("its store keeps its old keys, because it would stay locked under the new ones: {why}")
        })?;
    }
    tracing::info!(number, locked, "rewriting the store under new keys");
    let progress = |rows, all| {
        manager.set_store_work(format!("rewriting the store, {rows} of {all} rows"));
    };
    let keys = Some((kek, SealedFor { number, locked }));
    let rewritten = replica.renew_store(keys, due.purge.is_some(), progress).await;
    rewritten.map_err(|error| format!("the store is not under new keys yet: {error}"))
}

fn unlock_key(manager: &Manager, by: &Authorized<OwnWork>, number: u64) -> Result<Kek, String> {
    let key = manager.view(by, |state| {
        let cluster = state.cluster().filter(|cluster| cluster.store_keys.number == number);
        let cluster = cluster.ok_or("a newer request for store keys replaced this request")?;
        open_unlock_key(manager, cluster)
    })?;
    Ok(Kek::from_key(key, UNLOCK_KEY))
}

/// Opens the current unlock key. Fails if there is no unlock key.
pub(crate) fn open_unlock_key(manager: &Manager, cluster: &Cluster) -> Result<Key32, String> {
    let keys = &cluster.store_keys;
    let sealed = keys.unlock.as_ref().ok_or("there is no unlock key")?;
    let opened = manager.keyring.own().open(&cluster.id, KeyPurpose::Unlock(keys.number), sealed);
    let opened = opened.map_err(|error| error.to_string())?;
    let key = Key32::from_secret(&opened).map_err(|error| error.to_string())?;
    Ok(key.ok_or("the unlock key is not 32 bytes long")?)
}
