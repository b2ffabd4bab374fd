//! Opens a manager's data directory. With `--init` or `--join`, an empty directory first gets a new
//! store.
//!
//! Invariant: a directory with other files in it is never initialised. No cluster is created twice.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use keyhole_domain::{ClusterId, NEWEST_LEVEL, NodeId};
use keyhole_state::{Actor, Cluster, ClusterChange, Command, Envelope, InitCluster, Member, State};
use keyhole_wire::tls::{Identity, LiveTls, Timeouts, connect_manager};
use tokio::sync::watch;
use tokio::time::timeout;

use super::data_dir::{
    audit_observer, dir_error, ensure_empty, open_audit_log, own_hostname, random,
};
use super::join::{self, JoinOutcome};
use super::restore::ensure_previous_cluster_stopped;
use super::{JoinManager, ManagerConfig, StartError, force};
use crate::audit::{self, AuditLog};
use crate::background::certificate::issue_own_identity;
use crate::ca::certificate_record::{self, ManagerCredentials, OWN_CERTIFICATE};
use crate::key_file::KeyFile;
use crate::keys::Kek;
use crate::kubernetes::KubernetesApi;
use crate::manager::OwnIdentity;
use crate::raft::{Peer, Peers, ProposeError, RaftHandle, StartOptions};
use crate::seal::{
    KeyPurpose, Keyring, MemberKey, MemberKeyError, first_value_key, seal_key_for_members,
};
use crate::store::{Store, StoreError, StoreIdentity};
use crate::{ca, clock};

/// The first member's Raft id.
const FIRST_MEMBER: u64 = 1;
/// How long to wait for a leader. If only one manager votes, it leads at once. Otherwise, an
/// election takes two seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// An open store, and what else the manager needs to serve requests. A manager that has just joined
/// gets the cluster's state later, from the leader.
pub(super) struct OpenedStore {
    pub(super) replica: RaftHandle,
    pub(super) keyring: Keyring,
    pub(super) own: OwnIdentity,
    pub(super) audit: Arc<AuditLog>,
    pub(super) tls: LiveTls,
    pub(super) kubernetes: Option<KubernetesApi>,
    /// Why this manager has to stop; `None` as long as it can run.
    pub(super) stop_reason: watch::Receiver<Option<String>>,
}

/// Opens the data directory. If the directory has no store yet, a cluster is created or joined first.
pub(super) async fn open(
    config: &ManagerConfig,
    bound: SocketAddr,
    unlocked: Option<(Kek, Arc<AuditLog>)>,
) -> Result<OpenedStore, StartError> {
    let address = config.advertise.clone().unwrap_or_else(|| default_advertise_address(bound));
    let kubernetes = config
        .kubernetes
        .as_ref()
        .map(KubernetesApi::new)
        .transpose()
        .map_err(|error| StartError::system("use Kubernetes", error))?;
    if kubernetes.is_some() && config.force_new_cluster && !Store::exists(&config.data_dir) {
        let reason =
            "this manager has no data, so set manager.recoverFrom to another manager".to_owned();
        return Err(StartError::NotForced { dir: config.data_dir.display().to_string(), reason });
    }

    let (kek, audit) = unlocked.unzip();
    let kek = load_or_create_kek(config, kek)?;
    let audit = match audit {
        Some(audit) => audit,
        None => open_audit_log(config)?,
    };
    let joined = if Store::exists(&config.data_dir) {
        None
    } else {
        create_store(config, kubernetes.as_ref(), &address, &kek).await?
    };
    if config.force_new_cluster {
        force::force_new_cluster(&config.data_dir, &kek, audit.clone()).await?;
    }

    let (stopping, stop_reason) = watch::channel(None);
    let peers = Peers::default();
    let replica = RaftHandle::start(
        |on_fatal, load| Store::open(&config.data_dir, &kek, on_fatal, load).map(Arc::new),
        peers.clone(),
        StartOptions::default(),
        audit_observer(audit.clone()),
        // Keep the first reason, because later failures follow from the first one.
        Arc::new(move |reason| {
            stopping.send_if_modified(|first| {
                let is_first = first.is_none();
                first.get_or_insert_with(|| reason.clone());
                is_first
            });
        }),
    )
    .await?;
    let checkpoint = replica.read(|state| audit::last_checkpoint(state, replica.identity().member));
    audit.begin(replica.identity().clone(), checkpoint);

    let mut failure = stop_reason.clone();
    let established = tokio::select! {
        reason = super::wait_for_reason(&mut failure) => Err(StartError::Failed(reason)),
        established = establish_identity(config, address, joined, &replica, kubernetes.as_ref()) => established,
    };
    // If the store has failed, `error` may only say that there is no leader. So report the failure
    // of the store instead, because it is the cause.
    let established =
        established.map_err(|error| stop_reason.borrow().clone().map_or(error, StartError::Failed));
    match established {
        Ok((own, keyring, tls)) => {
            let replica = replica.with_peers(peers, own.cluster, tls.clone());
            Ok(OpenedStore { replica, keyring, own, audit, tls, kubernetes, stop_reason })
        }
        Err(error) => {
            // If this fails too, `error` is still the failure to report.
            let _ = replica.shutdown().await;
            if let Err(lost) = audit.close() {
                tracing::error!("stopped: {lost}");
            }
            Err(error)
        }
    }
}

/// Returns the key that opens the store. For a new store, this first creates the data directory and the
/// key file.
fn load_or_create_kek(config: &ManagerConfig, unlocked: Option<Kek>) -> Result<Kek, StartError> {
    let dir = &config.data_dir;
    let file = config.kek();
    // If the path exists but is not a directory, the check below returns a clearer error.
    if (config.init || config.join.is_some())
        && let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(dir)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(dir_error("create", dir, error));
    }
    match fs::read_dir(dir) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let dir = dir.display().to_string();
            return Err(StoreError::NotInitialised { dir }.into());
        }
        Err(error) => return Err(dir_error("read", dir, error)),
    }

    let key_file = KeyFile::new(file.clone());
    let current = if Store::exists(dir) { Some(Store::read_header(dir)?) } else { None };
    // An interrupted key rotation may have left an unused generation. Destroy its key now, because
    // opening the current generation removes the unused one.
    if let Some(current) = &current
        && let Some(abandoned) = Store::read_abandoned_header(dir, current)
        && let Err(error) = key_file.discard_abandoned(&abandoned, current)
    {
        tracing::warn!(
            %error,
            "cannot erase the next key file, which an abandoned rewrite of the database used; \
             replace it with a new key"
        );
    }

    if let Some(kek) = unlocked {
        return Ok(kek);
    }
    if file.parent() == Some(dir.as_path()) {
        tracing::warn!(
            file = %file.display(),
            "the key file is next to the database, so anyone who copies the data directory can \
             read all secrets; keep the key elsewhere with --kek-file"
        );
    }
    if let Some(current) = &current {
        return Ok(key_file.key_for(current)?);
    }
    if !config.init && config.join.is_none() {
        let dir = dir.display().to_string();
        return Err(StoreError::NotInitialised { dir }.into());
    }
    ensure_empty(dir, &file)?;
    Ok(Kek::open_or_create(&file)?)
}

/// Creates the store of a new manager. With `--join`, the manager joins a cluster first. Otherwise,
/// it will be the first manager of a new cluster.
///
/// If something fails after the join, the operator has to remove this manager and join it again. So
/// all other steps that may fail on this machine come before the join.
async fn create_store(
    config: &ManagerConfig,
    kubernetes: Option<&KubernetesApi>,
    address: &str,
    kek: &Kek,
) -> Result<Option<JoinOutcome>, StartError> {
    let dir = &config.data_dir;
    let joined = match (&config.join, kubernetes) {
        (Some(join_config), Some(api)) => {
            super::kubernetes::join_or_create(api, join_config, address).await
        }
        (Some(join_config), None) => Some(join::join(join_config, address, &own_hostname()).await?),
        (None, _) => None,
    };
    if let Some(joined) = joined {
        Store::create(dir, &joined.identity, kek)?;
        return Ok(Some(joined));
    }
    let identity = StoreIdentity {
        cluster: ClusterId::from_entropy(random()?).to_string(),
        manager: NodeId::from_entropy(random()?).to_string(),
        member: FIRST_MEMBER,
    };
    Store::create(dir, &identity, kek)?;
    Ok(None)
}

/// This manager's identity, keys and certificate. If the cluster does not exist yet and `--init`
/// was given, this creates the cluster.
async fn establish_identity(
    config: &ManagerConfig,
    address: String,
    joined: Option<JoinOutcome>,
    replica: &RaftHandle,
    kubernetes: Option<&KubernetesApi>,
) -> Result<(OwnIdentity, Keyring, LiveTls), StartError> {
    if let Some(api) = kubernetes {
        super::kubernetes::refuse_superseded(api, replica).await?;
    }
    let identity = replica.identity();
    let invalid_id = |e: keyhole_domain::IdError| {
        StartError::system("read this manager's identity from the database", e)
    };
    let own = OwnIdentity {
        cluster: identity.cluster.parse().map_err(invalid_id)?,
        manager: identity.manager.parse().map_err(invalid_id)?,
        member: identity.member,
        address,
    };
    ensure_previous_cluster_stopped(replica, &own.cluster, config.force_new_cluster).await?;
    if let (None, Some(join_config)) = (&joined, &config.join) {
        replica
            .read(|state| warn_if_token_is_foreign(state.cluster(), join_config, &config.data_dir));
    }

    if let Some(JoinOutcome { pair, credentials, .. }) = joined {
        pair.store(replica).await.map_err(member_key_error)?;
        store_certificate(replica, &credentials.identity, &credentials.roots).await?;
    }
    let record = replica.store().local_get(OWN_CERTIFICATE)?;
    let credentials = record
        .map(|record| certificate_record::from_secret(&record))
        .transpose()
        .map_err(|reason| StartError::system("use the stored certificate", reason))?;
    let is_initialized = replica
        .raft()
        .is_initialized()
        .await
        .map_err(|e| StartError::system("become the leader", e))?;
    let is_member = replica.read(|state| state.members().contains_key(&own.member));
    if own.member != FIRST_MEMBER && credentials.is_none() && !is_member {
        let dir = config.data_dir.display().to_string();
        return Err(StartError::HalfJoined { dir, manager: own.manager.to_string() });
    }
    if !is_initialized && credentials.is_none() && !config.may_create() {
        return Err(half_initialised(config));
    }

    let pair = MemberKey::load_or_create(replica).await.map_err(member_key_error)?;
    let seal_key = pair.public();
    let keyring = Keyring::new(own.member, pair);
    if own.member == FIRST_MEMBER {
        bootstrap(config, replica, &own, seal_key).await?;
    }
    replica.read(check_clock)?;
    let tls = load_tls(replica, &own, &keyring, credentials).await?;
    Ok((own, keyring, tls))
}

/// `--join` does nothing if the data directory already belongs to a manager. This function warns if
/// that manager does not know the root CA of the join token. Then the operator may have meant
/// another cluster, or the same cluster after a restore.
fn warn_if_token_is_foreign(cluster: Option<&Cluster>, join_config: &JoinManager, dir: &Path) {
    let (Some(cluster), Ok(token)) = (cluster, join::read_token(&join_config.token_file)) else {
        return;
    };
    let roots = cluster.roots(clock::now()).into_iter().chain(cluster.forgotten_roots());
    if !roots.into_iter().any(|root| token.pins(&root)) {
        tracing::warn!(
            folder = %dir.display(),
            "--join is ignored: this data directory already belongs to a manager that does not \
             know the token's root CA. To join a different or restored cluster, stop this manager \
             and empty the directory first"
        );
    }
}

async fn store_certificate(
    replica: &RaftHandle,
    identity: &Identity,
    roots: &[Vec<u8>],
) -> Result<(), StartError> {
    let record = certificate_record::to_secret(identity, roots)
        .map_err(|reason| StartError::system("store the certificate", reason))?;
    Ok(replica.local_put(OWN_CERTIFICATE, Some(record)).await?)
}

/// Only for the first manager of a cluster. If another manager votes, there is nothing to do.
/// Otherwise, this waits until the first manager leads. Then it creates the cluster, unless the
/// cluster exists already.
async fn bootstrap(
    config: &ManagerConfig,
    replica: &RaftHandle,
    own: &OwnIdentity,
    seal_key: [u8; 32],
) -> Result<(), StartError> {
    let peer = Peer { address: own.address.clone(), name: own.manager.to_string() };
    replica.bootstrap(peer).await.map_err(unavailable)?;
    let has_other_voter =
        replica.status().members.iter().any(|(id, (_, is_voter))| *is_voter && *id != own.member);
    if has_other_voter {
        return Ok(());
    }
    if !replica.wait_leader(LEADER_TIMEOUT).await {
        return Err(StartError::system("become the leader", "no leader was elected in time"));
    }
    let cluster_exists =
        replica.read_latest(|state| state.cluster().is_some()).await.map_err(unavailable)?;
    if cluster_exists {
        return Ok(());
    }
    if !config.may_create() {
        return Err(half_initialised(config));
    }
    create_cluster(config, replica, own, seal_key).await
}

/// This manager's certificate. If the manager has the root CA's key, it issues a new certificate to
/// itself. Otherwise, it uses the stored certificate.
async fn load_tls(
    replica: &RaftHandle,
    own: &OwnIdentity,
    keyring: &Keyring,
    credentials: Option<ManagerCredentials>,
) -> Result<LiveTls, StartError> {
    let issued = replica.read(|state| {
        let holds_keys = state.members().get(&own.member).is_some_and(|member| member.voter);
        if !holds_keys {
            return None;
        }
        let cluster = state.cluster()?;
        let issued = issue_own_identity(cluster, keyring, own);
        Some(issued.map(|identity| (identity, cluster.roots(clock::now()))))
    });
    let (identity, roots) = match (issued, credentials) {
        (Some(issued), _) => issued.map_err(|e| StartError::certificate(e.to_string()))?,
        (None, Some(credentials)) => (credentials.identity, credentials.roots),
        (None, None) => {
            return Err(StartError::certificate("the cluster is not initialised".to_owned()));
        }
    };
    store_certificate(replica, &identity, &roots).await?;
    LiveTls::new(Some(identity), roots).map_err(|e| StartError::certificate(e.to_string()))
}

fn half_initialised(config: &ManagerConfig) -> StartError {
    StartError::HalfInitialised { dir: config.data_dir.display().to_string() }
}

fn unavailable(error: ProposeError) -> StartError {
    StartError::system("lead the cluster", error)
}

fn default_advertise_address(bound: SocketAddr) -> String {
    if bound.ip().is_unspecified() {
        format!("{}:{}", own_hostname(), bound.port())
    } else {
        bound.to_string()
    }
}

fn member_key_error(error: MemberKeyError) -> StartError {
    match error {
        MemberKeyError::Store(error) => error.into(),
        error => StartError::system("use this member's key", error),
    }
}

/// Creates the cluster, by proposing its first command.
async fn create_cluster(
    config: &ManagerConfig,
    replica: &RaftHandle,
    own: &OwnIdentity,
    seal_key: [u8; 32],
) -> Result<(), StartError> {
    let command = init_command(config, own, seal_key)?;
    propose(replica, own, Command::Init(Box::new(command))).await?;
    // No older manager can be in a new cluster.
    let raise = Command::RaiseLevel { level: NEWEST_LEVEL, members: [own.member].into() };
    propose(replica, own, raise).await?;
    tracing::info!(cluster = %own.cluster, "initialised a new cluster");
    Ok(())
}

fn init_command(
    config: &ManagerConfig,
    own: &OwnIdentity,
    seal_key: [u8; 32],
) -> Result<InitCluster, StartError> {
    let (root, ca_key) = ca::new_root(&own.cluster, None).map_err(StartError::key_generation)?;
    let member = Member {
        id: own.member,
        node: own.manager,
        hostname: own_hostname(),
        address: own.address.clone(),
        seal_key,
        voter: true,
    };
    let ca_key = seal_key_for_members(&own.cluster, KeyPurpose::Ca, &ca_key, [&member]);
    let value_key =
        first_value_key(own.cluster, &root, &member).map_err(StartError::key_generation)?;
    Ok(InitCluster {
        id: own.cluster,
        ca_key: ca_key.map_err(StartError::key_generation)?,
        value_key: value_key.key,
        worker_token: value_key.worker_token,
        manager_token: value_key.manager_token,
        certificate_seconds: config.cert_expiry.as_secs(),
        ca_certificate: root,
        member,
    })
}

/// Fails if this manager has a new address, but still answers at its previous one. Then this process
/// runs on a copy of its data directory. If it told the cluster the new address, nobody would reach the
/// real manager any more.
pub(super) async fn ensure_not_duplicate(opened: &OpenedStore) -> Result<(), StartError> {
    let own = &opened.own;
    let previous =
        recorded_address(&opened.replica, own.member).filter(|address| *address != own.address);
    let Some(address) = previous else { return Ok(()) };
    // This process does not answer yet, even if the previous address still leads to it.
    let timeouts = Timeouts { connect: force::CONNECT_TIMEOUT, ..Timeouts::default() };
    match connect_manager(&address, &opened.tls, timeouts).await {
        Ok(found) if found.manager.id == own.manager.as_str() => {
            Err(StartError::Duplicate { address })
        }
        _ => Ok(()),
    }
}

/// A member's address according to this manager's copy of the state.
fn recorded_address(replica: &RaftHandle, member: u64) -> Option<String> {
    replica.read(|state| Some(state.members().get(&member)?.address.clone()))
}

/// Reports this manager's address to the cluster, unless the cluster knows it already.
pub(super) async fn announce_address(replica: RaftHandle, own: OwnIdentity) {
    const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
    const RETRY_DELAY: Duration = Duration::from_secs(2);
    // If the cluster knows the address, and nobody calls this manager anyway, the reason may be a copy
    // of this manager. The copy hears nothing either, and also repeats its address.
    const REPEAT_DELAY: Duration = Duration::from_secs(60);
    loop {
        // This manager's copy of the state may still have an old address, so catch up first.
        let caught_up = matches!(timeout(CATCH_UP_TIMEOUT, replica.catch_up()).await, Ok(Ok(())));
        // A manager that has just joined may not have the cluster's state yet.
        let Some(recorded) = recorded_address(&replica, own.member) else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let moved = recorded != own.address;
        if caught_up && !moved {
            return;
        }

        let address = Some((own.member, own.address.clone()));
        let command = Command::ChangeCluster(ClusterChange { address, ..Default::default() });
        let proposed = if caught_up {
            propose(&replica, &own, command).await.map_err(|error| error.to_string())
        } else {
            // This manager hears from no leader. The leader may still be calling this manager's
            // old address. So propose the command to the leader that other managers name.
            replica
                .propose_to_reported_leader(own_envelope(&own, command))
                .await
                .map_err(|error| error.to_string())
        };
        match proposed {
            Ok(()) if caught_up => continue,
            Ok(()) => tokio::time::sleep(REPEAT_DELAY).await,
            Err(error) => {
                if moved {
                    tracing::warn!(%error, "cannot register this manager's address with the cluster yet");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn check_clock(state: &State) -> Result<(), StartError> {
    let Some(cluster) = state.cluster() else {
        return Ok(());
    };
    let (from, until) = ca::validity(&cluster.ca_certificate);
    let now = clock::unix_seconds();
    if (from..=until).contains(&now) {
        return Ok(());
    }
    let text = |seconds| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
    };
    Err(StartError::Clock { now: text(now), from: text(from), until: text(until) })
}

/// A command that this manager proposes in its own name.
fn own_envelope(own: &OwnIdentity, command: Command) -> Envelope {
    let actor = Actor::Manager(own.member);
    let via = own.member;
    Envelope { at: clock::now(), actor, via, command }
}

async fn propose(
    replica: &RaftHandle,
    own: &OwnIdentity,
    command: Command,
) -> Result<(), StartError> {
    let committed = replica.propose(own_envelope(own, command)).await.map_err(unavailable)?;
    committed
        .result
        .map(drop)
        .map_err(|rejection| StartError::system("bring the cluster up to date", rejection))
}
