//! Prepares a store for a new cluster of one manager, while Raft is not running.
//!
//! Invariant: the new cluster's log begins with a higher term and a higher index than the old log
//! ever had. So no old entry is used again, even if this process is killed halfway.
use super::error::StartError;
use super::generation::{encoded_row, replace};
use super::log::wait_durable;
use super::machine::StateMachine;
use super::scan::RowScan;
use super::shared_state::LogObserver;
use super::types::{
    Entry, LogCommand, Membership, Peer, SnapshotMeta, StoredMembership, Vote, log_id, position,
};
use super::wire::{decode_vote, encode_meta, encode_vote, invalid};
use crate::keys::Kek;
use crate::store::{DraftGeneration, LogPosition, PreparedGeneration, RowLoader, Store};
use keyhole_secmem::SecretBytes;
use keyhole_state::{Envelope, Member, Rejection, State};
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The snapshot metadata of a state at log position `at`, with `member` as the only member of Raft.
fn single_member_meta(at: LogPosition, member: &Member) -> io::Result<SnapshotMeta> {
    let voters = vec![BTreeSet::from([member.id])];
    let membership = Membership::new(voters, BTreeMap::from([(member.id, Peer::from(member))]));
    let membership = membership.map_err(|e| invalid(format!("membership: {e}")))?;
    let last = Some(log_id(at));
    Ok(SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) })
}

/// Fills the first generation of a store with `state` at log position `at`. `member` becomes the
/// only member of Raft, and has the secrets `local_secrets`.
pub(crate) fn write_first_generation(
    mut draft: DraftGeneration,
    state: &State,
    at: LogPosition,
    member: &Member,
    local_secrets: Vec<(&str, SecretBytes)>,
) -> io::Result<PreparedGeneration> {
    for key in state.row_keys_after(None) {
        draft.put(encoded_row(key, state.row(key).as_ref()))?;
    }
    let vote = encode_vote(&Vote::new(at.term, member.id));
    Ok(draft.complete_restored(
        encode_meta(&single_member_meta(at, member)?),
        at,
        vote,
        local_secrets,
    )?)
}

/// An existing store and its state, without Raft.
pub(crate) struct OfflineStore {
    store: Arc<Store>,
    machine: StateMachine,
    /// How many acknowledged commits the store is missing, as a copy of a running manager's directory
    /// does.
    pub(crate) missing_commits: u64,
}

impl OfflineStore {
    /// Opens the store in `dir`, and applies the entries that are known to be committed. Raft
    /// does the same when it starts.
    pub(crate) fn open(dir: &Path, kek: &Kek, observer: LogObserver) -> Result<Self, StartError> {
        let mut missing = 0;
        let open = |load: RowLoader<'_>| {
            let store;
            (store, missing) = Store::open_copy(dir, kek, load)?;
            Ok(Arc::new(store))
        };
        let mut machine = StateMachine::load(open, observer)?;
        let store = machine.store.clone();
        if let Some(committed) = store.committed() {
            machine.replay(committed.index)?;
        }
        Ok(Self { store, machine, missing_commits: missing })
    }

    /// The Raft id of the manager that the store belongs to.
    pub(crate) fn member(&self) -> u64 {
        self.store.identity().member
    }

    /// Reads the replicated state.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&State) -> R) -> R {
        f(&self.machine.shared.state())
    }

    /// Begins a new cluster with `member` as its only member, and closes the store.
    ///
    /// All entries of the log count as committed, and are applied first. Then the command in
    /// `envelope` is applied. If this command is refused, the store does not change.
    pub(crate) async fn force_new_cluster(
        mut self,
        envelope: Envelope,
        member: &Member,
    ) -> Result<Result<(), Rejection>, StartError> {
        let vote = self.store.vote().as_deref().map(decode_vote).transpose()?;
        let bounds = self.store.log_bounds();
        let applied = self.machine.shared.tip().meta.last_log_id.as_ref().map(position);
        let last = bounds.last.max(applied).unwrap_or_default();
        let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.term) + 1;
        let at = LogPosition { term, index: last.index + 1 };
        let command = LogCommand { envelope: Arc::new(envelope), proposal: 0 };
        let entry = Entry { log_id: log_id(at), payload: EntryPayload::Normal(command) };
        // Check first whether the command would be refused. In that case, uncommitted entries must
        // not be applied, because other managers may still discard them.
        if let Some(Err(rejection)) = self.machine.dry_run(&entry)? {
            return Ok(Err(rejection));
        }
        self.machine.replay(u64::MAX)?;
        // The entry is in no log, because the new cluster's log begins after it.
        self.machine.apply_all(&[(entry, false)]);
        // The next election needs a later term than `at`. By itself, this vote does no harm.
        let vote = encode_vote(&Vote::new(at.term, member.id));
        wait_durable(|done| self.store.save_vote(vote, done)).await?;
        let (_, rows) = RowScan::begin(&self.machine.shared).await.into_rows();
        replace(&self.store, rows, &single_member_meta(at, member)?).await?;
        Ok(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::wire::encode_entry;
    use crate::store::{Dir, LogRow, StoreIdentity};
    use keyhole_domain::{ClusterId, Labels, SecretId, Timestamp};
    use keyhole_state::fixture::{init_cluster, member};
    use keyhole_state::{Actor, KeySeal, MemberKeys, SealedValue};

    fn envelope(command: keyhole_state::Command) -> Envelope {
        Envelope { at: Timestamp(7), actor: Actor::Manager(1), via: 1, command }
    }

    fn two_managers() -> State {
        let seal = || KeySeal { enc: vec![1], ciphertext: vec![2] };
        let init = keyhole_state::Command::Init(Box::new(init_cluster()));
        let keys =
            MemberKeys { ca: seal(), keyring: [(1, seal())].into(), ca_number: 0, unlock: None };
        let join = keyhole_state::Command::AddMember { member: member(2), keys };
        let mut state = State::default();
        state.apply(1, &envelope(init)).unwrap();
        state.apply(2, &envelope(join)).unwrap();
        state
    }

    /// Creates a store of member 1. Its log ends with the commands `tail`, which may not be
    /// committed.
    async fn with_tail(dir: &Path, kek: &Kek, tail: Vec<keyhole_state::Command>) {
        let identity = StoreIdentity {
            cluster: ClusterId::from_entropy([0; 16]).to_string(),
            manager: member(1).node.to_string(),
            member: 1,
        };
        let draft = Store::first_draft(Dir::lock(dir).unwrap(), &identity, kek, Default::default())
            .unwrap();
        let at = |index| LogPosition { term: 1, index };
        write_first_generation(draft, &two_managers(), at(2), &member(1), Vec::new())
            .unwrap()
            .install_first()
            .unwrap();
        let store = Store::open(dir, kek, Box::new(|_| ()), &|_, _| Ok(())).unwrap();
        let row = |(index, command)| {
            let command = LogCommand { envelope: Arc::new(envelope(command)), proposal: 0 };
            let entry = Entry { log_id: log_id(at(index)), payload: EntryPayload::Normal(command) };
            LogRow { position: at(index), data: encode_entry(&entry).into() }
        };
        let rows = (3..).zip(tail).map(row).collect();
        wait_durable(|done| store.append(rows, done)).await.unwrap();
    }

    fn open(dir: &Path, kek: &Kek) -> OfflineStore {
        OfflineStore::open(dir, kek, Arc::new(|_| ())).unwrap()
    }

    fn secret() -> keyhole_state::Command {
        keyhole_state::Command::CreateSecret {
            id: SecretId::from_entropy([1; 16]),
            name: "a".parse().unwrap(),
            labels: Labels::default(),
            value: SealedValue {
                epoch: 1,
                salt: [0; 32],
                ciphertext: vec![0; 17],
                expires_at: None,
            },
        }
    }

    fn force_command() -> Envelope {
        envelope(keyhole_state::Command::ForceNewCluster { member: 1 })
    }

    /// The last entry of the log demotes this manager. A demoted manager has no keys, so it cannot
    /// begin a cluster, and the command is refused. The uncommitted entries must not be applied,
    /// because other managers may still discard them.
    #[tokio::test]
    async fn a_refused_force_leaves_uncommitted_entries_unapplied() {
        let dir = tempfile::tempdir().unwrap();
        let kek = Kek::create(&dir.path().join("kek")).unwrap();
        let demotion = keyhole_state::Command::DemoteMember { id: 1, voters: [].into() };
        with_tail(dir.path(), &kek, vec![secret(), demotion]).await;
        let offline = open(dir.path(), &kek);
        let refused = offline.force_new_cluster(force_command(), &member(1)).await.unwrap();
        assert_eq!(refused, Err(Rejection::NoKeys { id: 1 }));
        let offline = open(dir.path(), &kek);
        offline.read(|state| {
            assert_eq!((state.index(), state.members().len()), (2, 2));
            assert!(state.members()[&1].voter && state.secrets().is_empty());
        });
        let last = offline.store.log_bounds().last.unwrap();
        assert_eq!((last.term, last.index), (1, 4), "the log is whole");
    }

    #[tokio::test]
    async fn forcing_a_new_cluster_commits_the_whole_log() {
        let dir = tempfile::tempdir().unwrap();
        let kek = Kek::create(&dir.path().join("kek")).unwrap();
        with_tail(dir.path(), &kek, vec![secret()]).await;
        let offline = open(dir.path(), &kek);
        offline.force_new_cluster(force_command(), &member(1)).await.unwrap().unwrap();
        let offline = open(dir.path(), &kek);
        offline.read(|state| {
            assert!(state.members().keys().eq(&[1]) && state.secrets().len() == 1);
            assert_eq!(state.index(), 4);
        });
    }
}
