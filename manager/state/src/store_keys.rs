//! The keys that encrypt each manager's database (its *store*). Without autolock, a key file on the
//! manager's machine opens the database. With autolock, an operator must enter the *unlock key*
//! after each start.
//!
//! This module decides when a manager must rewrite its database. It also tracks the progress of a
//! *shred*, which erases deleted data from all disks.
//!
//! A *renewal* makes every manager rewrite its database with new keys. Invariants: each renewal has
//! a new number and, with autolock, a new unlock key, so the current key cannot open older copies
//! of the database. A database is encrypted with an unlock key only after an operator has received
//! that key.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::Timestamp;

use crate::{KeySeal, Outcome, Rejection, RowKey, SealedKey, State, apply::CommandEffects};

/// The last store key renewal, and the managers' reports about the keys of their databases.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreKeys {
    /// The number of the last store key renewal. 0 if there was no renewal yet.
    pub number: u64,
    /// The unlock key, encrypted for each voting manager. `None` if autolock is off. In this case,
    /// a key file on the manager's machine opens the manager's database.
    pub unlock: Option<SealedKey>,
    /// The newest renewal whose unlock key an operator has received. Managers do not use an unlock
    /// key that no operator has. Otherwise, nobody could open their databases after a restart.
    pub seen: u64,
    /// Each manager's last report about the keys of its database, by Raft id.
    pub written: BTreeMap<u64, StoreReport>,
    /// The last shred that an operator asked for.
    pub shred: Option<Shred>,
    /// Whether the leader must start a renewal. This is needed after a demotion, because the
    /// demoted manager's database still contains the cluster's keys. With autolock, it is also
    /// needed after a removal, because the removed manager knows the unlock key.
    pub renewal_due: bool,
    /// The log index of the last renewal.
    pub index: u64,
}

/// Which keys a database is encrypted with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreKeyId {
    /// The number of the renewal that the database was rewritten for. 0 if the database still has
    /// its first keys.
    pub number: u64,
    /// Whether the unlock key opens the database. If not, a key file opens the database.
    pub locked: bool,
}

/// A manager's report about its database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreReport {
    /// The keys that the database is encrypted with.
    pub under: StoreKeyId,
    /// The time of the report, by the manager's own clock.
    pub at: Timestamp,
}

/// A shred. It removes everything that was deleted before `at` from the disks of all managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shred {
    /// When the operator asked for the shred.
    pub at: Timestamp,
    /// The epoch of the value key for the first step. In this step, all values of secrets are
    /// re-encrypted with this value key or a later one.
    pub epoch: u32,
    /// The number and the log index of the renewal for the second step. `None` before this step. In
    /// the second step, all managers rewrite their databases. They also delete their log entries up
    /// to this index.
    pub stores: Option<(u64, u64)>,
}

/// The reason for a store key renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalReason {
    /// Autolock was turned on: from now on the unlock key opens the databases.
    Autolock,
    /// Autolock was turned off: from now on key files open the databases.
    NoAutolock,
    /// An operator asked for a new unlock key.
    UnlockKey,
    /// An operator asked for new store keys. The leader also asks for them after a manager was
    /// demoted or removed.
    Stores,
    /// The second step of a shred. All values are already encrypted with a new value key, and now
    /// the databases have to be rewritten.
    Shred,
}

/// A renewal, which makes all managers rewrite their databases with new keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewStoreKeys {
    /// The number of this renewal. It must be the number of the last renewal plus one.
    pub number: u64,
    /// A new unlock key, encrypted for each voting manager. `None` if autolock is off.
    pub unlock: Option<SealedKey>,
    /// The reason for the renewal.
    pub why: RenewalReason,
}

/// The unlock key, encrypted for one manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlockSeal {
    /// The number of the renewal that the unlock key belongs to.
    pub number: u64,
    /// The encrypted unlock key.
    pub seal: KeySeal,
}

/// A pending rewrite of a manager's database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingRewrite {
    /// The keys that the rewritten database has to be encrypted with.
    pub under: StoreKeyId,
    /// Before the rewrite, the manager has to delete its log entries up to this index. `None` if
    /// the log can stay.
    pub purge: Option<u64>,
}

/// The progress of the last shred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShredProgress {
    /// Some values are still encrypted with an old value key.
    Values,
    /// All values are encrypted with a new value key. Next, the leader must start a renewal.
    Ready,
    /// These managers have not rewritten their databases yet.
    Stores(BTreeSet<u64>),
    /// The shred is complete. Everything that was deleted before the shred is gone from all
    /// disks.
    Done,
}

impl State {
    pub(crate) fn renew_store_keys(
        &mut self,
        new: &NewStoreKeys,
    ) -> Result<CommandEffects, Rejection> {
        let index = self.index;
        let voters = self.voters();
        let is_shred_ready = self.shred_progress() == Some(ShredProgress::Ready);
        let keys = &mut self.cluster_mut()?.store_keys;
        let has_autolock = keys.unlock.is_some();
        let needs_unlock_key = match new.why {
            RenewalReason::Autolock if has_autolock => {
                return Err(Rejection::Autolock { on: true });
            }
            RenewalReason::NoAutolock | RenewalReason::UnlockKey if !has_autolock => {
                return Err(Rejection::Autolock { on: false });
            }
            RenewalReason::Autolock => true,
            RenewalReason::NoAutolock => false,
            RenewalReason::UnlockKey | RenewalReason::Stores | RenewalReason::Shred => has_autolock,
        };
        let is_sealed_for_voters =
            new.unlock.as_ref().is_none_or(|key| key.seals.keys().eq(voters.iter()));
        let is_due = new.why != RenewalReason::Shred || is_shred_ready;
        if new.number != keys.number + 1
            || needs_unlock_key != new.unlock.is_some()
            || !is_sealed_for_voters
            || !is_due
        {
            return Err(Rejection::StoreKeysRaced { given: new.number, current: keys.number });
        }

        keys.number = new.number;
        keys.unlock.clone_from(&new.unlock);
        keys.renewal_due = false;
        keys.index = index;
        if new.why == RenewalReason::Shred
            && let Some(shred) = &mut keys.shred
        {
            shred.stores = Some((new.number, index));
        }
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }

    /// Starts a shred. The leader first generates a new value key; the databases are rewritten
    /// later.
    pub(crate) fn shred(&mut self, at: Timestamp) -> Result<CommandEffects, Rejection> {
        let cluster = self.cluster_mut()?;
        cluster.rekey = true;
        let epoch = cluster.epoch + 1;
        cluster.store_keys.shred = Some(Shred { at, epoch, stores: None });
        let mut effects = CommandEffects::rows([RowKey::Cluster], Outcome::Done);
        self.archive.clear(&mut effects);
        Ok(effects)
    }

    /// Checks that there is an unlock key to show. The command changes nothing, but is audited.
    pub(crate) fn show_unlock_key(&mut self) -> Result<CommandEffects, Rejection> {
        match self.cluster_mut()?.store_keys.unlock {
            Some(_) => Ok(CommandEffects::rows([], Outcome::Done)),
            None => Err(Rejection::Autolock { on: false }),
        }
    }

    /// Records that an operator has received the unlock key. From then on, managers may encrypt
    /// their databases with this key.
    pub(crate) fn note_unlock_key(&mut self, number: u64) -> Result<CommandEffects, Rejection> {
        let keys = &mut self.cluster_mut()?.store_keys;
        if keys.unlock.is_none() {
            return Err(Rejection::Autolock { on: false });
        }
        if number != keys.number {
            return Err(Rejection::StoreKeysRaced { given: number, current: keys.number });
        }
        keys.seen = number;
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }

    pub(crate) fn note_store(
        &mut self,
        at: Timestamp,
        member: u64,
        under: StoreKeyId,
    ) -> Result<CommandEffects, Rejection> {
        if !self.members.contains_key(&member) {
            return Err(Rejection::NoMember { id: member });
        }
        let keys = &mut self.cluster_mut()?.store_keys;
        if under.number > keys.number {
            return Err(Rejection::StoreKeysRaced { given: under.number, current: keys.number });
        }
        keys.written.insert(member, StoreReport { under, at });
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }

    /// The keys that a manager's database should be encrypted with. A manager without a vote has no
    /// unlock key, so a key file opens its database.
    fn desired_store_keys(&self, member: u64) -> StoreKeyId {
        let keys = self.cluster.as_ref().map(|cluster| &cluster.store_keys);
        let unlock = keys.and_then(|keys| keys.unlock.as_ref());
        StoreKeyId {
            number: keys.map_or(0, |keys| keys.number),
            locked: unlock.is_some_and(|key| key.seals.contains_key(&member)),
        }
    }

    /// Whether there is an unlock key that no operator has received yet.
    pub fn unlock_key_is_unseen(&self) -> bool {
        let keys = self.cluster.as_ref().map(|cluster| &cluster.store_keys);
        keys.is_some_and(|keys| keys.unlock.is_some() && keys.seen < keys.number)
    }

    /// Whether a manager must delay its rewrite until an operator has received the new unlock key.
    /// `current` identifies the keys that encrypt its database now.
    pub fn store_waits_for_unlock_key(&self, member: u64, current: StoreKeyId) -> bool {
        let unseen = self.desired_store_keys(member).locked && self.unlock_key_is_unseen();
        unseen && self.store_needs_rewrite(member, current)
    }

    fn store_needs_rewrite(&self, member: u64, current: StoreKeyId) -> bool {
        let wanted = self.desired_store_keys(member);
        // A higher number means that the database was rewritten for a renewal that this state has
        // not applied yet.
        self.members.contains_key(&member) && current != wanted && current.number <= wanted.number
    }

    /// The rewrite that a manager must perform now, if any. `current` identifies the keys that
    /// encrypt its database.
    pub fn pending_rewrite(&self, member: u64, current: StoreKeyId) -> Option<PendingRewrite> {
        let wanted = self.desired_store_keys(member);
        let waits_for_key = self.store_waits_for_unlock_key(member, current);
        if waits_for_key || !self.store_needs_rewrite(member, current) {
            return None;
        }

        let keys = self.cluster.as_ref().map(|cluster| &cluster.store_keys);
        let stores = keys.and_then(|keys| keys.shred).and_then(|shred| shred.stores);
        let shred = stores.filter(|(number, _)| current.number < *number).map(|(_, index)| index);
        // While a manager votes, it gets copies of the cluster's keys through the Raft log. After a
        // demotion, these log entries are still on its disk, so the demoted manager has to delete
        // them.
        let is_voter = self.members.get(&member).is_some_and(|member| member.voter);
        let demotion_index =
            keys.filter(|keys| !is_voter && current.number < keys.number).map(|keys| keys.index);
        Some(PendingRewrite { under: wanted, purge: shred.max(demotion_index) })
    }

    /// The keys that a manager's database is encrypted with, as the manager last reported.
    pub fn store_report(&self, member: u64) -> StoreReport {
        let written =
            self.cluster.as_ref().and_then(|cluster| cluster.store_keys.written.get(&member));
        written.copied().unwrap_or_default()
    }

    /// Whether a manager's database still has to be rewritten with other keys.
    pub fn store_is_behind(&self, member: u64) -> bool {
        self.store_report(member).under != self.desired_store_keys(member)
    }

    /// The progress of the last shred, if there was one.
    pub fn shred_progress(&self) -> Option<ShredProgress> {
        let cluster = self.cluster.as_ref()?;
        let shred = cluster.store_keys.shred?;
        let Some((number, _)) = shred.stores else {
            // A value key stays in the keyring as long as a value is encrypted with it, so if all
            // old keys are gone, no value is encrypted with an old key.
            let clean = cluster.keyring.keys().all(|epoch| *epoch >= shred.epoch);
            return Some(if clean { ShredProgress::Ready } else { ShredProgress::Values });
        };
        let pending: BTreeSet<u64> = self
            .members
            .keys()
            .copied()
            .filter(|id| self.store_report(*id).under.number < number)
            .collect();
        Some(if pending.is_empty() { ShredProgress::Done } else { ShredProgress::Stores(pending) })
    }
}

impl StoreKeys {
    /// Forgets a removed manager's database, so that no shred waits for it.
    pub(crate) fn forget(&mut self, member: u64) {
        self.remove_seals(member);
        self.written.remove(&member);
    }

    /// Drops a manager's copy of the unlock key.
    pub(crate) fn remove_seals(&mut self, member: u64) {
        if let Some(key) = &mut self.unlock {
            key.seals.remove(&member);
        }
    }

    /// Adds a manager's copy of the unlock key to the state. This fails if the copy is not of the
    /// current unlock key. With autolock, the copy must not be missing.
    pub(crate) fn add_seals(
        &mut self,
        id: u64,
        unlock: Option<&UnlockSeal>,
    ) -> Result<(), Rejection> {
        match (&mut self.unlock, unlock) {
            (None, None) => Ok(()),
            (Some(key), Some(sealed)) if sealed.number == self.number => {
                key.seals.insert(id, sealed.seal.clone());
                Ok(())
            }
            _ => Err(Rejection::KeysRaced { id }),
        }
    }
}
