//! Locks the data directory, and loads the node's cluster membership. The first worker may have to
//! join a cluster.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use super::shutdown::SOCKET_DRAIN_TIMEOUT;
use super::{StartKind, WorkerError, system_error};
use crate::cluster::join::{
    IdentityStore, JoinCredential, JoinError, Joined, Membership, StoreError, read_token,
};
use crate::config::NodeConfig;
use crate::memory::registry;
use crate::process::report::Reporter;
use crate::process::worker_lock::wait_until_unlocked;
use crate::tasks::servers::Servers;
use crate::tasks::volumes::socket;

/// The stored identity, or a new one. While this waits for a manager, container engines are told
/// why.
pub(super) async fn load_or_join(
    config: &NodeConfig,
    store: &IdentityStore,
    plugins: &[UnixListener],
    reporter: &Reporter,
) -> Result<Membership, WorkerError> {
    if let Some(membership) = stored_membership(config, store)? {
        return Ok(membership);
    }
    let copies = plugins
        .iter()
        .map(UnixListener::try_clone)
        .collect::<Result<_, _>>()
        .map_err(system_error("copy the sockets for container engines"))?;
    let mut engines = Servers::default();
    socket::refuse(&mut engines, copies, "the node has not joined a cluster yet");
    let membership = join(config, store, reporter).await;
    let _timed_out = tokio::time::timeout(SOCKET_DRAIN_TIMEOUT, engines.shut_down()).await;
    membership
}

pub(super) fn open_store(
    data_dir: &Path,
    start_kind: StartKind,
) -> Result<IdentityStore, StoreError> {
    match IdentityStore::open(data_dir) {
        Err(error) if start_kind == StartKind::WorkerRestart => {
            tracing::warn!(%error, "cannot prepare the data directory; continuing anyway");
            Ok(IdentityStore::at(data_dir))
        }
        store => store,
    }
}

/// Locks the data directory. The kernel releases the lock when this process exits, for whatever
/// reason.
pub(super) fn lock(data_dir: &Path) -> Result<std::fs::File, WorkerError> {
    use std::os::unix::fs::OpenOptionsExt;
    let path = data_dir.join("lock");
    wait_until_unlocked(&path);
    let file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        // The disk may be read-only. A file that is open for reading can be locked too.
        .or_else(|error| std::fs::File::open(&path).map_err(|_| error))
        .map_err(system_error("open the lock file of the data directory"))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(_) => Err(WorkerError::InUse { path: data_dir.to_owned() }),
    }
}

/// Loads the stored identity. `None` if the node has not joined a cluster yet.
///
/// With a stored identity, a worker starts without asking a manager, because engines and readers
/// wait for it. [`CertificateRenewal`] renews an expired certificate. Even if it is too old for
/// that, the node runs: it can say what to do, and container engines would wait for one that has exited.
fn stored_membership(
    config: &NodeConfig,
    store: &IdentityStore,
) -> Result<Option<Membership>, WorkerError> {
    let Some(mut membership) = Membership::load(store)? else { return Ok(None) };
    if !config.join.is_empty() {
        membership.join.clone_from(&config.join);
    }
    if config.kubernetes.is_some() && membership.check_renewable().is_err() {
        return Ok(None);
    }
    Ok(Some(membership))
}

/// Joins a cluster. Waits until a manager answers.
async fn join(
    config: &NodeConfig,
    store: &IdentityStore,
    reporter: &Reporter,
) -> Result<Membership, WorkerError> {
    let (Some(token), false) = (&config.token_file, config.join.is_empty()) else {
        return Err(JoinError::NotJoined { identity: store.path().to_owned() }.into());
    };
    registry::regenerate_task_ids(&config.data_dir)?;
    let credential = match &config.kubernetes {
        Some(paths) => {
            JoinCredential::Pod { token_file: token.clone(), root_file: paths.root_ca() }
        }
        None => JoinCredential::Token(read_token(token)?),
    };
    let hostname = config.hostname();
    let joining =
        Membership::join(&config.join, &credential, &hostname, store, Duration::MAX, |error| {
            tracing::warn!(%error, "cannot join the cluster yet; waiting for a manager");
        });
    let Joined { membership, warning } = reporter.with_heartbeat(joining).await?;
    tracing::info!(node = %membership.node, cluster = %membership.cluster, "joined");
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
    Ok(membership)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::WouldBlock;

    use super::*;

    /// An identity whose certificate expired on 23 November 2026.
    const EXPIRED: &str =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/golden/node.identity");

    #[test]
    fn a_worker_calls_no_manager_before_it_serves_however_old_its_certificate_is() {
        let dir = tempfile::tempdir().unwrap();
        let store = IdentityStore::open(dir.path()).unwrap();
        std::fs::copy(EXPIRED, store.path()).unwrap();
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(store.path(), private).unwrap();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        silent.set_nonblocking(true).unwrap();
        let managers = [silent.local_addr().unwrap().to_string()];
        let stored = store.load().unwrap().unwrap();
        store.save(&stored.identity, &stored.roots, &managers, &[], stored.cluster_size).unwrap();

        let config = NodeConfig { join: managers.to_vec(), ..NodeConfig::default() };
        let membership = stored_membership(&config, &store).unwrap().unwrap();
        assert_eq!(membership.managers, managers);
        assert_eq!(silent.accept().unwrap_err().kind(), WouldBlock, "nobody called");
    }
}
