//! `keyhole cluster restore`: creates a store from a backup, for a cluster with only one manager. No
//! manager may run on the data directory at the same time. With `--check`, the backup is only read.
//!
//! Invariant: the store is put into the data directory last. Before that, the whole backup was
//! checked, and the audit log has a line about the restore. If anything fails, the directory is left
//! as it was.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use keyhole_audit::{Event, EventDraft};
use keyhole_domain::{ClusterId, NodeId, SecretId, Timestamp, Version};
use keyhole_secmem::{Key32, SecretBytes};
use keyhole_state::{Command, Envelope, Member, NewStoreKeys, RenewalReason, Restoration, State};
use keyhole_wire::tls::claimed_cluster;

use super::StartError;
use super::data_dir::{dir_error, ensure_empty, own_hostname, process_actor, random};
use super::force::CONNECT_TIMEOUT;
use crate::audit::{AuditCloseError, AuditConfig, AuditLog, ChainHead, files};
use crate::background::store_keys::UNLOCK_KEY;
use crate::keys::Kek;
use crate::raft::RaftHandle;
use crate::seal::backup::{BackupError, BackupKey, BackupReader, RestoredKeys};
use crate::seal::{KeyPurpose, MemberKey, seal_key_for_members};
use crate::store::{self, Dir, LogPosition, SealedFor, Store, StoreIdentity};
use crate::unlock::FirstUnlockKey;
use crate::{ca, clock};

/// The name of a list in a restored store. It has the addresses of the managers in the backup, one on
/// each line, and is removed at the first start.
const PREVIOUS_MANAGERS: &str = "previous managers";

/// What the restore of a cluster with autolock needs.
pub const AUTOLOCK_OPTIONS: &str = "the cluster had autolock, so its restore needs --autolock=true for a new \
    unlock key, --unlock-with NAME for auto-unlock, or --autolock=false for a key file";

/// The options of `keyhole cluster restore`.
pub struct RestoreOptions<'a> {
    /// The directory for the new store. It has to be empty or missing.
    pub data_dir: PathBuf,
    pub from: PathBuf,
    /// The passphrase or the age identities (private keys) that open the backup.
    pub unlock: BackupKey,
    /// The key file, whose key encrypts the store's key. By default, this is `kek` in the data
    /// directory.
    pub kek_file: Option<PathBuf>,
    /// Turns autolock on with this key. Then no key file is ever written.
    pub autolock: Option<&'a FirstUnlockKey>,
    /// Whether a key file may take the place of the backed-up cluster's autolock.
    pub may_drop_autolock: bool,
}

/// What was restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The cluster's id, which is the same as before the restore.
    pub cluster: ClusterId,
    /// The cluster's new incarnation, which begins with this restore. Its number is higher than the
    /// number in the backup.
    pub incarnation: u64,
    /// When the backup was made.
    pub taken_at: Timestamp,
    /// The cluster's secrets, each with its newest version.
    pub secrets: BTreeMap<SecretId, Version>,
    /// How many services the cluster has.
    pub services: usize,
    /// How many nodes the cluster has.
    pub nodes: usize,
    /// Whether the backed-up cluster had autolock.
    pub had_autolock: bool,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("backup {file}: {source}")]
    Backup { file: String, source: BackupError },
    #[error(
        "the data directory {dir} is not empty (it contains {found}); use an empty or new \
         directory"
    )]
    NotEmpty { dir: String, found: String },
    #[error("nothing was restored: {AUTOLOCK_OPTIONS}")]
    WouldDropAutolock,
    /// The directory, the keys or the store could not be created.
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("nothing was restored: {0}")]
    Audit(#[from] AuditCloseError),
}

/// Creates a store in the data directory from a backup. No manager may run on that directory.
pub fn restore(options: RestoreOptions<'_>) -> Result<RestoreSummary, RestoreError> {
    let dir = &options.data_dir;
    let is_new = !dir.exists();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| dir_error("create", dir, e))?;
    let kek = options.kek_file.clone().unwrap_or_else(|| dir.join("kek"));
    let had_kek = kek.exists();
    let restored = restore_in(&options, &kek);
    if restored.is_err() {
        // Errors do not matter here. If something is left, the next attempt removes it, or fails
        // and reports it.
        if !had_kek && !Store::exists(dir) {
            let _ = fs::remove_file(&kek);
        }
        if is_new {
            let _ = fs::remove_dir(dir);
        }
    }
    restored
}

fn restore_in(
    options: &RestoreOptions<'_>,
    kek_file: &Path,
) -> Result<RestoreSummary, RestoreError> {
    let dir = &options.data_dir;
    check_empty(dir, kek_file)?;
    let prepared = PreparedRestore::load(&options.from, &options.unlock, options.autolock)?;
    if prepared.restored.had_autolock && options.autolock.is_none() && !options.may_drop_autolock {
        return Err(RestoreError::WouldDropAutolock);
    }
    let identity = StoreIdentity {
        cluster: prepared.restored.cluster.to_string(),
        manager: prepared.member.node.to_string(),
        member: prepared.member.id,
    };
    let store = write_store(options, kek_file, &identity, &prepared)?;
    let audit_dir = dir.join("audit");
    let had_audit_dir = audit_dir.exists();
    let installed = start_audit_log(&audit_dir, identity, &prepared.records).and_then(|()| {
        if let Some(key) = options.autolock {
            key.write(dir).map_err(|error| StartError::system("lock the database", error))?;
        }
        Ok(store.install_first().map_err(StartError::Store)?)
    });
    if installed.is_err() && !Store::exists(dir) {
        let _ = fs::remove_file(FirstUnlockKey::path(dir));
        // The directory had no audit events before this restore.
        for (_, file) in files(&audit_dir).unwrap_or_default() {
            let _ = fs::remove_file(file);
        }
        if !had_audit_dir {
            let _ = fs::remove_dir(&audit_dir);
        }
    }
    installed?;
    Ok(prepared.restored)
}

/// Reads and checks a backup completely, as [`restore`] does, but writes nothing.
pub fn check_backup(from: &Path, unlock: &BackupKey) -> Result<RestoreSummary, RestoreError> {
    PreparedRestore::load(from, unlock, None).map(|prepared| prepared.restored)
}

/// A checked backup, with everything that is new after its restore.
struct PreparedRestore {
    state: State,
    at: LogPosition,
    member: Member,
    pair: MemberKey,
    /// The audit log's records of the restore.
    records: Vec<Event>,
    /// The addresses of the managers in the backup, one on each line.
    previous_addresses: String,
    restored: RestoreSummary,
}

impl PreparedRestore {
    fn load(
        file: &Path,
        unlock: &BackupKey,
        autolock: Option<&FirstUnlockKey>,
    ) -> Result<Self, RestoreError> {
        let backup_error =
            |source| RestoreError::Backup { file: file.display().to_string(), source };
        let opened = File::open(file).map_err(|e| backup_error(BackupError::Io(e)))?;
        let reader =
            BackupReader::open(io::BufReader::new(opened), unlock).map_err(backup_error)?;
        let (mut state, keys) = reader.restore().map_err(backup_error)?;
        let managers = state.members().values();
        let previous_addresses =
            managers.flat_map(|manager| [manager.address.as_str(), "\n"]).collect();
        let had_autolock =
            state.cluster().is_some_and(|cluster| cluster.store_keys.unlock.is_some());
        let pair = MemberKey::generate().map_err(StartError::key_generation)?;
        let (member, restoration) = restoration(&state, &keys, &pair).map_err(backup_error)?;
        let mut commands = vec![Command::Restore(Box::new(restoration))];
        if let Some((key, cluster)) = autolock.zip(state.cluster()) {
            commands.extend(autolock_commands(&cluster.id, key, &member)?);
        }

        let mut at = LogPosition { term: keys.header.term + 1, index: keys.header.index };
        let mut records = Vec::new();
        for command in commands {
            at.index += 1;
            let envelope =
                Envelope { at: clock::now(), actor: process_actor(), via: member.id, command };
            let draft = EventDraft::begin(&state, at.index, &envelope);
            let result = state.apply(at.index, &envelope);
            result
                .as_ref()
                .map_err(ToString::to_string)
                .and_then(|_| state.check_invariants())
                .map_err(|reason| backup_error(BackupError::Damaged(reason)))?;
            records.extend(draft.map(|draft| draft.finish(&state, &envelope.command, &result)));
        }

        let Some(cluster) = state.cluster() else {
            return Err(backup_error(BackupError::Damaged("it has no cluster".to_owned())));
        };
        let restored = RestoreSummary {
            cluster: cluster.id,
            incarnation: cluster.incarnation,
            taken_at: Timestamp(keys.header.at),
            secrets: state.secrets().values().map(|secret| (secret.id, secret.last)).collect(),
            services: state.services().len(),
            nodes: state.nodes().len(),
            had_autolock,
        };
        Ok(Self { state, at, member, pair, records, previous_addresses, restored })
    }
}

/// What `cluster update --autolock=true` and showing the key would propose.
fn autolock_commands(
    cluster: &ClusterId,
    key: &FirstUnlockKey,
    member: &Member,
) -> Result<[Command; 2], StartError> {
    let number = FirstUnlockKey::NUMBER;
    let key = key.key.to_secret().map_err(StartError::key_generation)?;
    let sealed = seal_key_for_members(cluster, KeyPurpose::Unlock(number), &key, [member]);
    let unlock = Some(sealed.map_err(StartError::key_generation)?);
    let keys = NewStoreKeys { number, unlock, why: RenewalReason::Autolock };
    Ok([Command::RenewStoreKeys(Box::new(keys)), Command::NoteUnlockKey { number }])
}

fn check_empty(dir: &Path, kek: &Path) -> Result<(), RestoreError> {
    ensure_empty(dir, kek).map_err(|error| match error {
        StartError::NotEmpty { dir, found } => RestoreError::NotEmpty { dir, found },
        other => other.into(),
    })
}

/// Everything that is new after a restore: the manager, the CA, the value key and the join tokens.
fn restoration(
    state: &State,
    keys: &RestoredKeys,
    pair: &MemberKey,
) -> Result<(Member, Restoration), BackupError> {
    let cluster = state.cluster().ok_or_else(|| BackupError::damaged("it has no cluster"))?;
    let member = Member {
        id: cluster.next_member,
        node: NodeId::from_entropy(random().map_err(BackupError::damaged)?),
        hostname: own_hostname(),
        // The manager finds and reports its address when it starts.
        address: String::new(),
        seal_key: pair.public(),
        voter: true,
    };
    let (root, ca_key) = ca::new_root(&cluster.id, None).map_err(BackupError::damaged)?;
    let former =
        ca::former_ca(cluster, ca::RootCa { certificate: &root, key: &ca_key }, &keys.ca_key)
            .map_err(BackupError::damaged)?;
    let value_key = keys.seal_value_key(&root, &member)?;
    let restoration = Restoration {
        ca_key: seal_key_for_members(&cluster.id, KeyPurpose::Ca, &ca_key, [&member])
            .map_err(BackupError::damaged)?,
        former,
        epoch: value_key.epoch,
        value_key: value_key.key,
        worker_token: value_key.worker_token,
        manager_token: value_key.manager_token,
        member: member.clone(),
        ca_certificate: root,
    };
    Ok((member, restoration))
}

/// Writes the files of the new store. The directory does not count as having a store yet.
fn write_store(
    options: &RestoreOptions<'_>,
    kek_file: &Path,
    identity: &StoreIdentity,
    PreparedRestore { state, at, member, pair, previous_addresses, .. }: &PreparedRestore,
) -> Result<store::PreparedGeneration, StartError> {
    let (kek, sealed_for) = match options.autolock {
        None => (Kek::open_or_create(kek_file)?, SealedFor::default()),
        Some(first) => {
            let copy = first.key.to_secret().and_then(|key| Key32::from_secret(&key));
            let copy = copy
                .map_err(StartError::key_generation)?
                .ok_or_else(|| StartError::key_generation("a key has the wrong length"))?;
            (
                Kek::from_key(copy, UNLOCK_KEY),
                SealedFor { number: FirstUnlockKey::NUMBER, locked: true },
            )
        }
    };
    let draft = Store::first_draft(Dir::lock(&options.data_dir)?, identity, &kek, sealed_for)?;
    let previous_addresses =
        SecretBytes::copy_and_wipe(&mut previous_addresses.clone().into_bytes());
    let local_secrets =
        vec![(PREVIOUS_MANAGERS, previous_addresses.map_err(StartError::key_generation)?)];
    pair.write_restored_store(draft, state, *at, member, local_secrets)
        .map_err(|e| StartError::system("write the database", e))
}

/// Starts a new audit log with a line about the restore, and syncs the line to the disk.
fn start_audit_log(
    dir: &Path,
    identity: StoreIdentity,
    records: &[Event],
) -> Result<(), RestoreError> {
    let audit = AuditLog::open(dir, &AuditConfig::default())
        .map_err(|e| dir_error("open the audit log in", dir, e))?;
    audit.begin(identity, ChainHead::default());
    audit.record_applied(records);
    Ok(audit.close()?)
}

/// At the first start after a restore, fails if one of the managers in the backup still runs, or
/// another manager of the same cluster at its address. With `--force-new-cluster`, this manager
/// starts anyway.
pub(super) async fn ensure_previous_cluster_stopped(
    replica: &RaftHandle,
    cluster: &ClusterId,
    forced: bool,
) -> Result<(), StartError> {
    let Some(previous_addresses) = replica.store().local_get(PREVIOUS_MANAGERS)? else {
        return Ok(());
    };
    let previous_addresses = String::from_utf8_lossy(previous_addresses.as_slice());
    // This manager may have one of these addresses itself. It does not answer yet.
    let probe = |address| async move { (address, claimed_cluster(address, CONNECT_TIMEOUT).await) };
    let answers =
        if forced { Vec::new() } else { join_all(previous_addresses.lines().map(probe)).await };
    let same = answers.into_iter().find(|(_, found)| found.as_ref().is_ok_and(|id| id == cluster));
    if let Some((address, _)) = same {
        return Err(StartError::PreviousClusterRunning { address: address.to_owned() });
    }
    Ok(replica.local_put(PREVIOUS_MANAGERS, None).await?)
}
