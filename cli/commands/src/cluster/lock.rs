//! `keyhole cluster unlock`, `unlock-key`, `rotate-store-keys` and `shred`: commands about the keys
//! that encrypt the managers' databases.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value::{prompt_secret, protect_process};
use keyhole_wire::seal::{Aad, InputPurpose, Protocol, ReceiverKeyPair, SealInfo};
use keyhole_wire::unlock_key::UNLOCK_KEY_LEN;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::manager::admin::{warn_of_new_key_files, warn_of_stale_tokens};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a manager may take to accept requests after it was unlocked.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the unlock program may take for both verbs, and the manager for its first rewrite.
const LOCK_TIMEOUT: Duration = Duration::from_secs(70);
/// Longest input for an unlock key, with white space around the key.
const MAX_KEY_INPUT_BYTES: usize = 2 * UNLOCK_KEY_LEN;

/// Arguments of `keyhole cluster unlock`.
#[derive(Debug, Args)]
pub struct ClusterUnlockArgs {}

/// Arguments of `keyhole cluster unlock-key`.
#[derive(Debug, Args)]
pub struct ClusterUnlockKeyArgs {
    /// Print the key only
    #[arg(short, long)]
    quiet: bool,
    /// Replace the key; each manager re-encrypts its database
    #[arg(long)]
    rotate: bool,
}

/// Arguments of `keyhole cluster rotate-store-keys`.
#[derive(Debug, Args)]
pub struct ClusterRotateStoreKeysArgs {
    /// Wait until every manager has re-encrypted its database
    #[arg(long)]
    wait: bool,
}

/// Arguments of `keyhole cluster shred`.
#[derive(Debug, Args)]
pub struct ClusterShredArgs {
    /// Wait until shredding has finished on every manager
    #[arg(long)]
    wait: bool,
}

impl ClusterUnlockArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        protect_process()?;
        let mut manager = ManagerClient::connect(global).await?;
        let status = manager.api.cluster_status(v1::ClusterStatusRequest {}).await;
        if status.is_ok_and(|status| !status.get_ref().locked) {
            return Err(Failure::new("this manager is not locked"));
        }
        let key = prompt_secret(console, "unlock key", MAX_KEY_INPUT_BYTES)?;
        let recipient = manager.seal_recipient().await?;
        let key = recipient.seal(InputPurpose::Unlock, "unlock key", &key)?;
        manager.api.unlock(v1::UnlockRequest { key: Some(key) }).await?;
        console.while_waiting("the manager to become ready", wait_until_serving(global)).await
    }
}

async fn wait_until_serving(global: &GlobalOptions) -> Result<(), Failure> {
    let deadline = Instant::now() + SERVE_TIMEOUT;
    loop {
        let is_serving = fetch_status(global).await.is_ok_and(|status| !status.locked);
        if is_serving {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(Failure::new(
                "the manager accepted the key, but is not ready yet; check its log",
            ));
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

pub(super) async fn fetch_status(global: &GlobalOptions) -> Result<v1::ClusterInfo, Failure> {
    let mut manager = ManagerClient::connect(global).await?;
    Ok(manager.api.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner())
}

/// Returns the unlock key and its number. With `rotate`, the managers generate a new key first.
async fn fetch_unlock_key(
    manager: &mut ManagerClient,
    rotate: bool,
) -> Result<(Zeroizing<String>, u64), Failure> {
    protect_process()?;
    let pair = ReceiverKeyPair::generate().map_err(Failure::new)?;
    let sender = manager.api.get_seal_key(v1::GetSealKeyRequest {}).await?.into_inner();
    let reply_key = pair.public().as_bytes().to_vec().into();
    let request = v1::UnlockKeyRequest { rotate, reply_key, seen: 0 };
    let reply = manager.api.unlock_key(request).await?.into_inner();
    let sealed = reply.key.unwrap_or_default();
    let cluster: ClusterId = sender.cluster.parse().map_err(Failure::new)?;
    let info = SealInfo::new(Protocol::ManagerToCli, &cluster, &sender.manager, "operator");
    let aad = Aad::new().text("unlock key");
    let opened = pair.open_one(&sealed.enc, &info, &aad, &sealed.ciphertext).map_err(|error| {
        Failure::new(format!("cannot decrypt the unlock key that the manager sent: {error}"))
    })?;
    let text = std::str::from_utf8(opened.as_slice()).map_err(Failure::new)?;
    Ok((Zeroizing::new(text.to_owned()), reply.number))
}

/// Tells the managers that an operator has seen the unlock key. The managers rewrite their stores
/// under new keys only after this message.
async fn acknowledge_key(manager: &mut ManagerClient, number: u64) -> Result<(), Failure> {
    let request = v1::UnlockKeyRequest { seen: number, ..Default::default() };
    manager
        .api
        .unlock_key(request)
        .await
        .map_err(|status| Failure::unacknowledged_unlock_key(&status))?;
    Ok(())
}

/// Prints the unlock key and how to use it.
pub(super) async fn show_unlock_key(
    manager: &mut ManagerClient,
    console: &mut Console,
) -> Result<(), Failure> {
    let (key, number) = fetch_unlock_key(manager, false).await?;
    print_key_instructions(console, &key)?;
    acknowledge_key(manager, number).await
}

pub fn show_first_key(
    console: &mut Console,
    program: &dyn Display,
    key: &str,
) -> Result<(), Failure> {
    console.print(&Zeroizing::new(format!(
        "Keep this unlock key away from the managers. You need it if auto-unlock with {program} \
         fails:\n\n    \
         {key}\n\n"
    )))
}

/// Turns autolock on in a cluster that was just created, and waits until its only store is locked.
pub async fn lock_new_cluster(
    manager: &mut ManagerClient,
    console: &mut Console,
    program: &dyn Display,
) -> Result<(), Failure> {
    let request = v1::UpdateClusterRequest { autolock: Some(true), ..Default::default() };
    manager.api.update_cluster(request).await?;
    let (key, number) = fetch_unlock_key(manager, false).await?;
    show_first_key(console, program, &key)?;
    acknowledge_key(manager, number).await?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let cluster = poll_status(manager, "autolock is on").await?;
        let Some(pending) = cluster.managers.iter().find(|member| !member.store_locked) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(Failure::new(describe_rewrite(pending)));
        }
    }
}

/// Warning after a command that also changes the unlock key, but does not show the new key.
const UNSEEN_KEY_WARNING: &str = "the unlock key changes too; the databases keep their old keys \
    until you view the new unlock key with 'keyhole cluster unlock-key'";

/// Shows a new unlock key, but only if standard output is a terminal. Other output may be stored in
/// a log. In that case, the operator has to ask for the key with `unlock-key`.
async fn show_key_if_terminal(
    manager: &mut ManagerClient,
    console: &mut Console,
    cluster: &v1::ClusterInfo,
) -> Result<(), Failure> {
    if cluster.unlock_key_unseen && io::stdout().is_terminal() {
        console.progress("");
        show_unlock_key(manager, console).await?;
    }
    Ok(())
}

/// Prints an unlock key that an operator enters at each start.
pub fn print_key_instructions(console: &mut Console, key: &str) -> Result<(), Failure> {
    let text = Zeroizing::new(format!(
        "Managers are locked after each start. To unlock a manager, run 'keyhole cluster unlock' \
         on its\n\
         machine and enter this key:\n\n    \
         {key}\n\n\
         Keep the key in a safe place, not on a manager. Without it, you cannot unlock a \
         manager.\n"
    ));
    console.print(&text)
}

impl ClusterUnlockKeyArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let (key, number) = fetch_unlock_key(&mut manager, self.rotate).await?;
        if self.quiet {
            console.print(&Zeroizing::new(format!("{}\n", key.as_str())))?;
            return acknowledge_key(&mut manager, number).await;
        }
        if self.rotate {
            console.line(
                "The unlock key was replaced. Managers that are unreachable or locked still need \
                 the previous key.\n\
                 Keep it until 'keyhole cluster status' shows that all databases use the new \
                 keys.\n",
            )?;
        }
        print_key_instructions(console, &key)?;
        acknowledge_key(&mut manager, number).await
    }
}

impl ClusterRotateStoreKeysArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let request = v1::RotateStoreKeysRequest {};
        let mut cluster = manager.api.rotate_store_keys(request).await?.into_inner();
        let number = cluster.store_number;
        warn_of_new_key_files(console, &cluster);
        if cluster.autolock && !io::stdout().is_terminal() {
            console.warn(UNSEEN_KEY_WARNING);
        }
        show_key_if_terminal(&mut manager, console, &cluster).await?;

        loop {
            let behind: Vec<String> = cluster
                .managers
                .iter()
                .filter(|manager| manager.store_number < number)
                .map(describe_rewrite)
                .collect();
            if !self.wait || behind.is_empty() {
                break;
            }
            console.progress(&format!("databases to re-encrypt: {}", behind.join(", ")));
            cluster =
                poll_status(&mut manager, "the rotation of the database keys has started").await?;
        }
        console.line(&format!("store keys {number}"))
    }
}

impl ClusterShredArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let mut cluster = manager.api.shred(v1::ShredRequest {}).await?.into_inner();
        warn_of_stale_tokens(console, &cluster);
        warn_of_new_key_files(console, &cluster);
        if cluster.autolock {
            console.warn(UNSEEN_KEY_WARNING);
        }
        loop {
            let Some(left) = shred_progress(&cluster) else { return console.line("shredded") };
            if !self.wait {
                return console.line("shredding; check the progress with 'keyhole cluster status'");
            }
            console.progress(&left);
            show_key_if_terminal(&mut manager, console, &cluster).await?;
            cluster = poll_status(&mut manager, "shredding has begun").await?;
        }
    }
}

/// Fetches the cluster's status after a short pause. `done` describes the change that has already
/// been committed, for the error message.
pub(super) async fn poll_status(
    manager: &mut ManagerClient,
    done: &str,
) -> Result<v1::ClusterInfo, Failure> {
    tokio::time::sleep(PROGRESS_INTERVAL).await;
    match manager.api.cluster_status(v1::ClusterStatusRequest {}).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(Failure::while_waiting(done, "cluster status", &status)),
    }
}

/// Describes a manager whose database still has old keys, and the progress of its rewrite.
pub(super) fn describe_rewrite(manager: &v1::ManagerInfo) -> String {
    let work = match manager.store_work.as_str() {
        "" => String::new(),
        work => format!(" ({work})"),
    };
    format!("{} at {}{work}", manager.hostname, manager.address)
}

/// What the last `cluster shred` still waits for. `None` if it is done, or if there was no
/// `cluster shred` yet.
pub(super) fn shred_progress(cluster: &v1::ClusterInfo) -> Option<String> {
    let shred = cluster.shred.as_ref().filter(|shred| !shred.done)?;
    if shred.values {
        return Some(format!("{} values to encrypt again", cluster.under_old_keys));
    }
    let left: Vec<String> = cluster
        .managers
        .iter()
        .filter(|manager| shred.members.contains(&manager.member))
        .map(describe_rewrite)
        .collect();
    Some(format!("waits for {}", left.join(", ")))
}
