//! Manages the keys of the managers' databases. With autolock, a manager needs the unlock key at each
//! start. Shredding makes deleted values unreadable on the disks of all managers.

use keyhole_proto::v1;
use keyhole_state::{Command, Rejection, RenewalReason};
use keyhole_wire::seal::{Aad, Protocol, ReceiverPublicKey, SealInfo, seal_one};
use keyhole_wire::unlock_key::unlock_key_text;
use tonic::Status;

use super::cluster_info::describe;
use crate::authz::{Authorized, AuthorizedCaller, act};
use crate::background::store_keys::{new_store_keys, open_unlock_key};
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager};
use crate::status::{internal, invalid};

type Reply<T> = Result<T, Status>;

/// Turns autolock on or off. Does nothing if autolock already has the wanted setting.
pub(super) async fn set_autolock(
    manager: &Manager,
    by: &Authorized<act::UpdateCluster>,
    enable: bool,
) -> Reply<()> {
    let is_enabled =
        manager.view_cluster(by, |_, cluster| Ok(cluster.store_keys.unlock.is_some()))?;
    match (is_enabled, enable) {
        (false, true) => renew(manager, by, RenewalReason::Autolock).await,
        (true, false) => renew(manager, by, RenewalReason::NoAutolock).await,
        (true, true) | (false, false) => Ok(()),
    }
}

pub(super) async fn rotate_store_keys(
    manager: &Manager,
    by: &Authorized<act::RotateStoreKeys>,
    _: v1::RotateStoreKeysRequest,
) -> Reply<v1::ClusterInfo> {
    renew(manager, by, RenewalReason::Stores).await?;
    describe(manager, by).await
}

/// Starts a shredding, which makes deleted values unreadable. In the background, the leader first
/// replaces the value key. Then each manager rewrites its store under new keys.
pub(super) async fn shred(
    manager: &Manager,
    by: &Authorized<act::Shred>,
    _: v1::ShredRequest,
) -> Reply<v1::ClusterInfo> {
    manager.propose(by, Command::Shred).await?;
    describe(manager, by).await
}

/// Serves both calls of the CLI: the first fetches the unlock key, and the second (with `seen`)
/// confirms that it has arrived.
///
/// No store is written under a new unlock key before this confirmation: if the first reply were
/// lost, nobody could open that store.
pub(super) async fn unlock_key(
    manager: &Manager,
    by: &Authorized<act::UnlockKey>,
    request: v1::UnlockKeyRequest,
) -> Reply<v1::UnlockKeyReply> {
    if request.seen == 0 {
        reveal_unlock_key(manager, by, request).await
    } else {
        confirm_unlock_key(manager, by, request.seen).await
    }
}

/// Records that the CLI has received the unlock key with this number.
async fn confirm_unlock_key(
    manager: &Manager,
    by: &Authorized<act::UnlockKey>,
    number: u64,
) -> Reply<v1::UnlockKeyReply> {
    manager.propose(by, Command::NoteUnlockKey { number }).await?;
    Ok(v1::UnlockKeyReply { key: None, number })
}

/// Returns the unlock key, sealed for the calling process. With `rotate`, generates a new one first.
async fn reveal_unlock_key(
    manager: &Manager,
    by: &Authorized<act::UnlockKey>,
    request: v1::UnlockKeyRequest,
) -> Reply<v1::UnlockKeyReply> {
    let v1::UnlockKeyRequest { rotate, reply_key, .. } = request;
    let recipient = ReceiverPublicKey::try_from(reply_key.as_ref()).map_err(invalid)?;
    if rotate {
        renew(manager, by, RenewalReason::UnlockKey).await?;
    }
    manager.propose(by, Command::ShowUnlockKey).await?;

    let internal_error =
        |error: &dyn std::fmt::Display| internal("cannot decrypt the unlock key", error);
    let (key, number) = manager.view_cluster(by, |_, cluster| {
        let key = open_unlock_key(manager, cluster).map_err(|error| internal_error(&error))?;
        Ok((key, cluster.store_keys.number))
    })?;
    let text = unlock_key_text(&key).map_err(|error| internal_error(&error))?;
    let identity = &manager.own;
    let info = SealInfo::new(
        Protocol::ManagerToCli,
        &identity.cluster,
        identity.manager.as_str(),
        "operator",
    );
    let sealed = seal_one(&recipient, &info, &Aad::new().text("unlock key"), &text)
        .map_err(|error| internal_error(&error))?;
    let key = v1::SealedInput { enc: sealed.enc.into(), ciphertext: sealed.ciphertext.into() };
    Ok(v1::UnlockKeyReply { key: Some(key), number })
}

async fn renew(manager: &Manager, by: &AuthorizedCaller, reason: RenewalReason) -> Reply<()> {
    for attempt in 1.. {
        let new = manager.view_cluster(by, |state, cluster| {
            new_store_keys(state, cluster, reason)
                .map_err(|error| internal("cannot request new database keys", error))
        })?;
        match manager.propose(by, Command::RenewStoreKeys(Box::new(new))).await {
            Ok(_) => break,
            Err(CommandRefusal::Rejected(Rejection::StoreKeysRaced { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                continue;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    Ok(())
}
