//! The keys of the managers' databases (guarantee G24): autolock, renewal and shredding.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

use keyhole_domain::{Labels, SecretId, Timestamp, Version};
use keyhole_state::*;

struct Cluster {
    state: State,
    index: u64,
}

fn seal() -> KeySeal {
    KeySeal { enc: vec![1], ciphertext: vec![2] }
}

fn sealed(voters: &[u64]) -> SealedKey {
    SealedKey { seals: voters.iter().map(|id| (*id, seal())).collect() }
}

fn token(epoch: u32) -> TokenRecord {
    TokenRecord { hash: [0; 32], salt: [0; 32], epoch }
}

fn member(id: u64) -> Member {
    fixture::member(u8::try_from(id).unwrap())
}

fn keys(unlock: Option<u64>) -> MemberKeys {
    let unlock = unlock.map(|number| UnlockSeal { number, seal: seal() });
    MemberKeys { ca: seal(), keyring: [(1, seal())].into(), ca_number: 0, unlock }
}

fn renewal(number: u64, voters: &[u64], why: RenewalReason) -> Command {
    let unlock = (!voters.is_empty()).then(|| sealed(voters));
    Command::RenewStoreKeys(Box::new(NewStoreKeys { number, unlock, why }))
}

fn under(number: u64, locked: bool) -> StoreKeyId {
    StoreKeyId { number, locked }
}

impl Cluster {
    /// A cluster with three managers and one secret.
    fn new() -> Self {
        let mut cluster = Self { state: State::default(), index: 0 };
        cluster.run_ok(Command::Init(Box::new(fixture::init_cluster())));
        for id in [2, 3] {
            cluster.run_ok(Command::AddMember { member: member(id), keys: keys(None) });
        }
        cluster.run_ok(Command::CreateSecret {
            id: SecretId::from_entropy([1; 16]),
            name: "a".parse().unwrap(),
            labels: Labels::default(),
            value: SealedValue {
                epoch: 1,
                salt: [0; 32],
                ciphertext: vec![0; 17],
                expires_at: None,
            },
        });
        cluster
    }

    fn run(&mut self, command: Command) -> Result<CommandEffects, Rejection> {
        self.index += 1;
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        let envelope = Envelope { at: Timestamp(self.index), actor, via: 1, command };
        let before = self.state.clone();
        let result = self.state.apply(self.index, &envelope);
        self.state.check_invariants().unwrap();
        if result.is_err() {
            let same = State::from_rows(
                self.index,
                before.row_keys().into_iter().filter_map(|k| before.row(k)),
            );
            assert_eq!(self.state, same, "what is refused changes nothing");
        }
        result
    }

    #[track_caller]
    fn run_ok(&mut self, command: Command) {
        self.run(command).unwrap();
    }

    /// An operator receives the unlock key.
    fn receive_unlock_key(&mut self, number: u64) {
        self.run_ok(Command::NoteUnlockKey { number });
    }

    /// These managers rewrite their databases with the keys that the state asks for.
    fn rewrite_stores(&mut self, members: &[u64]) {
        for member in members {
            let current = self.state.store_report(*member).under;
            let due = self.state.pending_rewrite(*member, current).unwrap();
            self.run_ok(Command::NoteStore { member: *member, under: due.under });
        }
    }

    fn behind(&self) -> Vec<u64> {
        let members = self.state.members().keys().copied();
        members.filter(|id| self.state.store_is_behind(*id)).collect()
    }

    fn reseal(&mut self, epoch: u32) {
        self.run_ok(Command::Reseal {
            items: vec![ResealItem {
                id: SecretId::from_entropy([1; 16]),
                version: Version::FIRST,
                from: 1,
                value: SealedValue {
                    epoch,
                    salt: [1; 32],
                    ciphertext: vec![0; 17],
                    expires_at: None,
                },
            }],
        });
    }

    fn new_key(&mut self, epoch: u32) {
        self.run_ok(Command::RotateKeyring(Box::new(NewKey {
            epoch,
            key: sealed(&[1, 2, 3]),
            worker_token: token(epoch),
            manager_token: token(epoch),
        })));
    }
}

#[test]
fn toggling_autolock_makes_every_voter_rewrite_its_database() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.behind(), [0; 0]);
    assert_eq!(cluster.state.pending_rewrite(1, under(0, false)), None);
    for why in [RenewalReason::NoAutolock, RenewalReason::UnlockKey] {
        let refused = cluster.run(renewal(1, &[1, 2, 3], why)).unwrap_err();
        assert_eq!(refused, Rejection::Autolock { on: false });
    }
    assert_eq!(cluster.run(Command::ShowUnlockKey).unwrap_err(), Rejection::Autolock { on: false });
    cluster.run_ok(renewal(1, &[1, 2, 3], RenewalReason::Autolock));
    assert_eq!(cluster.behind(), [1, 2, 3]);
    cluster.receive_unlock_key(1);
    let due = PendingRewrite { under: under(1, true), purge: None };
    assert_eq!(cluster.state.pending_rewrite(2, under(0, false)), Some(due));
    assert_eq!(
        cluster.state.pending_rewrite(2, under(2, true)),
        None,
        "it knows more than this state"
    );
    cluster.rewrite_stores(&[1, 3]);
    assert_eq!(cluster.behind(), [2]);
    assert_eq!(
        cluster.state.store_report(3),
        StoreReport { under: under(1, true), at: Timestamp(cluster.index) }
    );
    cluster.run_ok(Command::ShowUnlockKey);
    let refused = cluster.run(renewal(2, &[1, 2, 3], RenewalReason::Autolock)).unwrap_err();
    assert_eq!(refused, Rejection::Autolock { on: true });
    cluster.run_ok(renewal(2, &[], RenewalReason::NoAutolock));
    assert_eq!(cluster.behind(), [1, 2, 3]);
    cluster.rewrite_stores(&[1, 2, 3]);
    assert!(cluster.behind().is_empty() && !cluster.state.store_report(1).under.locked);
}

/// The manager that made the unlock key may crash before an operator gets the key. If the databases
/// were already encrypted with this key, nobody could open them after a restart.
#[test]
fn rewrites_wait_until_an_operator_has_the_unlock_key() {
    let mut cluster = Cluster::new();
    let refused = cluster.run(Command::NoteUnlockKey { number: 0 }).unwrap_err();
    assert_eq!(refused, Rejection::Autolock { on: false });
    assert!(!cluster.state.unlock_key_is_unseen());
    cluster.run_ok(renewal(1, &[1, 2, 3], RenewalReason::Autolock));
    cluster.run_ok(Command::ShowUnlockKey);
    let waits = |cluster: &Cluster, current| {
        let waits = cluster.state.store_waits_for_unlock_key(1, current);
        assert!(!(waits && cluster.state.pending_rewrite(1, current).is_some()));
        waits
    };
    assert!(cluster.state.unlock_key_is_unseen() && waits(&cluster, under(0, false)));
    for number in [0, 2] {
        let raced = cluster.run(Command::NoteUnlockKey { number }).unwrap_err();
        assert_eq!(raced, Rejection::StoreKeysRaced { given: number, current: 1 });
    }
    cluster.receive_unlock_key(1);
    assert!(!cluster.state.unlock_key_is_unseen() && !waits(&cluster, under(0, false)));
    assert_eq!(cluster.state.pending_rewrite(1, under(0, false)).unwrap().under, under(1, true));
    cluster.rewrite_stores(&[1, 2, 3]);
    // There is a new unlock key, but no operator has received it yet. So the databases stay
    // encrypted with the previous unlock key. A manager without a vote does not wait, because a key
    // file opens its database.
    cluster.run_ok(renewal(2, &[1, 2, 3], RenewalReason::Stores));
    assert!(waits(&cluster, under(1, true)) && waits(&cluster, under(0, false)));
    assert!(!waits(&cluster, under(3, true)), "it knows more than this state");
    cluster.run_ok(Command::DemoteMember { id: 3, voters: [].into() });
    assert_eq!(cluster.state.pending_rewrite(3, under(1, true)).unwrap().under, under(2, false));
    cluster.receive_unlock_key(2);
    cluster.rewrite_stores(&[1, 2, 3]);
    cluster.run_ok(renewal(3, &[], RenewalReason::NoAutolock));
    assert!(!cluster.state.unlock_key_is_unseen());
    cluster.rewrite_stores(&[1, 2, 3]);
}

/// A renewal is refused if it was built from a stale state. Otherwise, a manager promoted since
/// then would have no copy of the unlock key.
#[test]
fn a_renewal_needs_the_next_number_and_seals_for_exactly_the_voters() {
    let mut cluster = Cluster::new();
    for command in [
        renewal(2, &[1, 2, 3], RenewalReason::Autolock),
        renewal(1, &[1, 2], RenewalReason::Autolock),
        renewal(1, &[1, 2, 3, 4], RenewalReason::Autolock),
        renewal(1, &[], RenewalReason::Autolock),
        renewal(1, &[1, 2, 3], RenewalReason::Stores),
        renewal(1, &[], RenewalReason::Shred),
    ] {
        let refused = cluster.run(command).unwrap_err();
        assert!(matches!(refused, Rejection::StoreKeysRaced { current: 0, .. }), "{refused}");
    }
    cluster.run_ok(renewal(1, &[1, 2, 3], RenewalReason::Autolock));
    let refused = cluster.run(renewal(2, &[], RenewalReason::Stores)).unwrap_err();
    assert!(matches!(refused, Rejection::StoreKeysRaced { .. }), "autolock would be off by it");
    cluster.run_ok(renewal(2, &[1, 2, 3], RenewalReason::Stores));
    let note = Command::NoteStore { member: 1, under: under(3, true) };
    assert!(matches!(cluster.run(note), Err(Rejection::StoreKeysRaced { given: 3, current: 2 })));
    let note = Command::NoteStore { member: 4, under: under(1, true) };
    assert_eq!(cluster.run(note).unwrap_err(), Rejection::NoMember { id: 4 });
}

#[test]
fn only_voters_hold_the_unlock_key() {
    let mut cluster = Cluster::new();
    cluster.run_ok(renewal(1, &[1, 2, 3], RenewalReason::Autolock));
    cluster.receive_unlock_key(1);
    cluster.rewrite_stores(&[1, 2, 3]);
    for unlock in [None, Some(0), Some(2)] {
        let add = Command::AddMember { member: member(4), keys: keys(unlock) };
        assert_eq!(cluster.run(add).unwrap_err(), Rejection::KeysRaced { id: 4 }, "{unlock:?}");
    }
    cluster.run_ok(Command::AddMember { member: member(4), keys: keys(Some(1)) });
    assert_eq!(cluster.behind(), [4]);
    cluster.rewrite_stores(&[4]);
    cluster.run_ok(Command::DemoteMember { id: 4, voters: [].into() });
    let due = PendingRewrite { under: under(1, false), purge: None };
    assert_eq!(cluster.state.pending_rewrite(4, under(1, true)), Some(due));
    cluster.rewrite_stores(&[4]);
    cluster.run_ok(Command::PromoteMember { id: 4, keys: keys(Some(1)) });
    assert_eq!(cluster.behind(), [4]);
    cluster.run_ok(Command::RemoveMember { id: 4, voters: [].into() });
    assert!(cluster.behind().is_empty());
    assert_eq!(cluster.state.pending_rewrite(4, under(0, false)), None, "it is no member");
}

#[test]
fn shredding_waits_for_values_then_for_the_stores_of_all_members() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.state.shred_progress(), None);
    cluster.run_ok(Command::Shred);
    assert!(cluster.state.cluster().unwrap().rekey, "a new value key is due");
    assert_eq!(cluster.state.shred_progress(), Some(ShredProgress::Values));
    cluster.new_key(2);
    assert_eq!(
        cluster.state.shred_progress(),
        Some(ShredProgress::Values),
        "a value is under the old"
    );
    assert!(cluster.run(renewal(1, &[], RenewalReason::Shred)).is_err());
    cluster.reseal(2);
    assert_eq!(cluster.state.shred_progress(), Some(ShredProgress::Ready));
    assert_eq!(cluster.state.pending_rewrite(1, under(0, false)), None, "nobody asked for it yet");
    cluster.run_ok(renewal(1, &[], RenewalReason::Shred));
    let due = cluster.state.pending_rewrite(1, under(0, false)).unwrap();
    let asked = cluster.index;
    assert_eq!(due, PendingRewrite { under: under(1, false), purge: Some(asked) });
    assert_eq!(cluster.state.shred_progress(), Some(ShredProgress::Stores([1, 2, 3].into())));
    cluster.rewrite_stores(&[1]);
    // Another renewal starts before the shred is complete. A manager that has not rewritten its
    // database yet must still delete its old log entries.
    cluster.run_ok(renewal(2, &[], RenewalReason::Stores));
    let purge = |id, number| cluster.state.pending_rewrite(id, under(number, false)).unwrap().purge;
    assert_eq!((purge(1, 1), purge(2, 0)), (None, Some(asked)));
    cluster.rewrite_stores(&[2]);
    assert_eq!(cluster.state.shred_progress(), Some(ShredProgress::Stores([3].into())));
    cluster.run_ok(Command::RemoveMember { id: 3, voters: [].into() });
    assert_eq!(cluster.state.shred_progress(), Some(ShredProgress::Done));
    cluster.run_ok(Command::Shred);
    assert_eq!(
        cluster.state.shred_progress(),
        Some(ShredProgress::Values),
        "for what was deleted since"
    );
}

/// A demoted manager's log still contains copies of the cluster's keys, from the time when the
/// manager voted. The key that decrypts these copies is stored beside the log. So these log entries
/// have to be deleted.
#[test]
fn a_demoted_manager_rewrites_its_store_without_its_keys() {
    let mut cluster = Cluster::new();
    cluster.run_ok(renewal(1, &[1, 2, 3], RenewalReason::Autolock));
    cluster.receive_unlock_key(1);
    cluster.rewrite_stores(&[1, 2, 3]);
    let due = |cluster: &Cluster| cluster.state.cluster().unwrap().store_keys.renewal_due;
    assert!(!due(&cluster));
    cluster.run_ok(Command::DemoteMember { id: 3, voters: [].into() });
    assert!(due(&cluster), "and it has known the unlock key");
    let demoted = cluster.index;
    cluster.run_ok(renewal(2, &[1, 2], RenewalReason::Stores));
    cluster.receive_unlock_key(2);
    assert!(!due(&cluster));
    let theirs = PendingRewrite { under: under(2, true), purge: None };
    assert_eq!(cluster.state.pending_rewrite(1, under(1, true)), Some(theirs));
    let third = cluster.state.pending_rewrite(3, under(1, true)).unwrap();
    assert_eq!(third.under, under(2, false));
    assert!(third.purge.is_some_and(|upto| upto >= demoted), "{third:?}");
    assert_eq!(cluster.state.pending_rewrite(3, under(2, false)), None);
    cluster.run_ok(Command::RemoveMember { id: 2, voters: [].into() });
    assert!(due(&cluster), "so has this member");
}

/// After a demotion, all managers get new store keys, not only the demoted manager (docs/operate/keys.md).
#[test]
fn a_demotion_gives_every_member_a_new_key_file_without_autolock() {
    let mut cluster = Cluster::new();
    cluster.run_ok(Command::DemoteMember { id: 3, voters: [].into() });
    assert!(cluster.state.cluster().unwrap().store_keys.renewal_due);
    cluster.run_ok(renewal(1, &[], RenewalReason::Stores));
    assert_eq!(cluster.behind(), [1, 2, 3]);
}

/// If the last value under an old value key is removed, the leader has no value to encrypt again.
/// The leader must still notice that the old key is unused. Otherwise, a shredding would wait
/// forever.
#[test]
fn a_key_is_unused_once_its_last_value_is_removed() {
    let mut cluster = Cluster::new();
    cluster.new_key(2);
    assert!(!cluster.state.has_unused_keys(), "the secret is under it");
    let secret = *cluster.state.secrets().keys().next().unwrap();
    cluster.run_ok(Command::RemoveSecret { id: secret });
    assert!(cluster.state.values_under_old_keys() == 0 && cluster.state.has_unused_keys());
    cluster.run_ok(Command::Reseal { items: vec![] });
    assert!(!cluster.state.has_unused_keys());
    assert!(cluster.state.cluster().unwrap().keyring.keys().eq(&[2]));
}

/// When one manager continues alone, the state forgets the other managers' reports about their
/// databases. The remaining manager still has the unlock key, so its database stays locked.
#[test]
fn force_new_cluster_keeps_autolock_and_forgets_other_managers() {
    let mut cluster = Cluster::new();
    cluster.run_ok(renewal(1, &[1, 2, 3], RenewalReason::Autolock));
    cluster.receive_unlock_key(1);
    cluster.rewrite_stores(&[1, 2, 3]);
    cluster.run_ok(Command::ForceNewCluster { member: 2 });
    let keys = &cluster.state.cluster().unwrap().store_keys;
    assert!(keys.written.keys().eq(&[2]) && cluster.behind().is_empty());
    assert!(keys.unlock.as_ref().unwrap().seals.keys().eq(&[2]));
    cluster.run_ok(renewal(2, &[2], RenewalReason::UnlockKey));
    assert_eq!(cluster.behind(), [2]);
}
