//! `keyhole cluster`: the status, the settings, the keys, and the join tokens.

mod backup;
mod backup_series;
mod imported_ca;
pub mod lock;
pub mod passphrase;
pub(crate) mod status;
mod update;
pub(crate) mod which_command;

use std::path::PathBuf;
use std::time::Instant;

use clap::{Args, Subcommand, ValueEnum};
use keyhole_client::contexts::ContextStore;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;

use crate::expiry::{self, Expiry};
use crate::manager::admin::{STALE_TOKENS, warn_of_stale_tokens};
use crate::operator;
use backup::ClusterBackupArgs;
use imported_ca::ImportedCa;
use lock::{ClusterRotateStoreKeysArgs, ClusterShredArgs, ClusterUnlockArgs, ClusterUnlockKeyArgs};
use status::ClusterStatusArgs;
use update::ClusterUpdateArgs;

#[derive(Debug, Subcommand)]
pub enum ClusterAdminCommand {
    /// Show the state and the settings of the cluster
    #[command(after_help = keyhole_terminal::help::object(&which_command::with_status_guide("Examples:\n  \
        keyhole cluster status\n  \
        keyhole cluster status --wait     # after 'manager run ... &'\n  \
        keyhole cluster status --check || echo 'the cluster needs attention'     # in a cron job\n  \
        keyhole cluster status --format '{{.Secrets}} {{.ValueBytes}}'"), status::datum))]
    Status(ClusterStatusArgs),
    /// Print or replace the token for joining the cluster
    #[command(after_help = "Examples:\n  \
        keyhole cluster join-token node                   # prints the command for the new machine\n  \
        (umask 077; keyhole cluster join-token -q node > token)     # only the token\n  \
        keyhole cluster join-token --expiry 1h manager    # a token that expires\n  \
        keyhole cluster join-token --rotate node          # a new token; the old one stops working")]
    JoinToken(ClusterJoinTokenArgs),
    /// Replace the value key and re-encrypt all secret values
    #[command(after_help = which_command::with_key_guide("Examples:\n  \
        keyhole cluster rotate-keys\n  \
        keyhole cluster rotate-keys --wait     # until the old key is gone\n\n\
        The join tokens change too. The cluster does this automatically when a manager is removed \
        or demoted."))]
    RotateKeys(ClusterRotateKeysArgs),
    /// Print or replace the root CA
    #[command(after_help = which_command::with_key_guide("Examples:\n  \
        keyhole cluster ca                     # the certificate\n  \
        keyhole cluster ca --rotate --wait     # until all certificates are renewed\n  \
        keyhole cluster ca --rotate --ca-cert ca.pem --ca-key ca.key     # a root CA of your own\n\n\
        Running tasks are not affected. The join tokens change, because they identify the CA. The \
        cluster does this automatically when a manager is removed or demoted."))]
    Ca(ClusterCaArgs),
    /// Replace the database keys and re-encrypt each manager's database
    #[command(after_help = which_command::with_key_guide("Examples:\n  \
        keyhole cluster rotate-store-keys --wait\n\n\
        With autolock, the unlock key changes too. An unreachable manager re-encrypts its \
        database when it reconnects."))]
    RotateStoreKeys(ClusterRotateStoreKeysArgs),
    /// Make deleted secrets unreadable in old copies of managers' disks
    #[command(after_help = which_command::with_key_guide("Examples:\n  \
        keyhole secret rm db_password && keyhole cluster shred --wait\n\n\
        This replaces the value key and the database keys, and deletes older Raft logs. Backups \
        stay readable, and so do copies of a disk that include its key file."))]
    Shred(ClusterShredArgs),
    /// Unlock a manager that was started with autolock
    #[command(after_help = "Examples:\n  \
        keyhole cluster unlock                 # asks for the key and does not show it\n  \
        pass show keyhole | keyhole cluster unlock")]
    Unlock(ClusterUnlockArgs),
    /// Print or replace the key that unlocks managers
    #[command(after_help = which_command::with_key_guide("Examples:\n  \
        keyhole cluster unlock-key\n  \
        keyhole cluster unlock-key -q | pass insert -e keyhole\n  \
        keyhole cluster unlock-key --rotate    # a new key; each manager re-encrypts its database"))]
    UnlockKey(ClusterUnlockKeyArgs),
    /// Change settings of the cluster
    #[command(after_help = "Examples:\n  \
        keyhole cluster update --quota 2GiB --cert-expiry 12h\n  \
        keyhole cluster update --autolock=true      # managers start locked\n  \
        keyhole cluster update --level 7            # end the hour for a downgrade")]
    Update(ClusterUpdateArgs),
    /// Back up the running cluster to one encrypted file
    #[command(after_help = "Examples:\n  \
        keyhole cluster backup --passphrase-file ./phrase /backup/keyhole.age\n  \
        keyhole cluster backup --recipient \"$(cat backup.pub)\" - | ssh store 'cat > keyhole.age'\n\n\
        Without either option, the command asks for a passphrase. The backup is an age file, so \
        'age -d' opens it too.\n\
        Anyone who can decrypt it can read every secret.")]
    Backup(ClusterBackupArgs),
}

/// The kind of machine that joins with a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    // Docker and earlier releases call this role `worker`.
    #[value(alias = "worker")]
    Node,
    Manager,
}

/// Arguments of `keyhole cluster join-token`.
#[derive(Debug, Args)]
pub struct ClusterJoinTokenArgs {
    /// Print the token only
    #[arg(short, long)]
    quiet: bool,
    /// Replace the token; the old one stops working
    #[arg(long)]
    rotate: bool,
    /// Let the token expire after this time, or never [default: 1h for a manager, 1d for a node, never with --remove-after]
    #[arg(long, value_name = "TIME")]
    expiry: Option<Expiry>,
    /// Give nodes this label; they get only services that require one of their labels, or their id
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<Label>,
    /// Remove such a node once it has been offline for this time; it returns if it is still alive
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    remove_after: Option<std::time::Duration>,
    /// Role of the new machine; 'worker' is an alias for 'node'
    role: Role,
}

/// Arguments of `keyhole cluster rotate-keys`.
#[derive(Debug, Args)]
pub struct ClusterRotateKeysArgs {
    /// Wait until every value is encrypted with the new key
    #[arg(long)]
    wait: bool,
}

/// Arguments of `keyhole cluster ca`.
#[derive(Debug, Args)]
pub struct ClusterCaArgs {
    /// Replace the root CA; the old one stays trusted for up to 30 days
    #[arg(long)]
    rotate: bool,
    /// Wait until the previous CA is no longer trusted
    #[arg(long, requires = "rotate")]
    wait: bool,
    /// Stop waiting after this time, with exit code 1
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "wait")]
    wait_timeout: Option<std::time::Duration>,
    /// Use this root CA certificate (PEM) instead of generating one
    #[arg(long, value_name = "FILE", requires = "rotate", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// Private key of --ca-cert (PEM, PKCS #8, mode 0600), or - for standard input
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
}

impl ClusterAdminCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Status(status) => status.run(global, console).await,
            Self::JoinToken(token) => token.run(global, console).await,
            Self::RotateKeys(rotate) => rotate.run(global, console).await,
            Self::Ca(ca) => ca.run(global, console).await,
            Self::RotateStoreKeys(rotate) => rotate.run(global, console).await,
            Self::Shred(shred) => shred.run(global, console).await,
            Self::Unlock(unlock) => unlock.run(global, console).await,
            Self::UnlockKey(key) => key.run(global, console).await,
            Self::Update(update) => update.run(global, console).await,
            Self::Backup(backup) => backup.run(global, console).await,
        }
    }
}

impl ClusterJoinTokenArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let role = match self.role {
            Role::Node => v1::TokenRole::Worker,
            Role::Manager => v1::TokenRole::Manager,
        };
        let remove_after_seconds =
            self.remove_after.map(|time| u32::try_from(time.as_secs())).transpose().map_err(
                |_| Failure::usage("--remove-after is too long; leave it out to keep nodes"),
            )?;
        let request = v1::JoinTokenRequest {
            role: role.into(),
            rotate: self.rotate,
            seconds: self.expiry.and_then(Expiry::seconds).unwrap_or(0),
            is_unlimited: self.expiry == Some(Expiry::Never),
            labels: labels::to_map(&self.label)?,
            remove_after_seconds,
        };
        let mut manager = ManagerClient::connect(global).await?;
        let reply = manager.api.join_token(request).await?.into_inner();
        if self.rotate && self.role == Role::Node {
            warn_of_earlier_tokens(&reply, console);
        }
        if self.quiet {
            return console.line(&reply.token);
        }
        self.print_instructions(reply, console)
    }

    /// Prints the commands with which a machine joins.
    fn print_instructions(
        &self,
        reply: v1::JoinTokenReply,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let v1::JoinTokenReply { token, address, expires_at, .. } = reply;
        let (kind, command) = match self.role {
            Role::Node => {
                ("node", "keyhole node run --data-dir /var/lib/keyhole/node --mount /run/secrets")
            }
            Role::Manager => (
                "manager",
                "keyhole manager run --data-dir /var/lib/keyhole/manager --listen 0.0.0.0:7070",
            ),
        };
        if self.rotate {
            console.line(&format!("The {kind} token was replaced; the old token is invalid.\n"))?;
        }
        let option = if self.role == Role::Manager { "--manager " } else { "" };
        // The first printed command writes the token to a root-only file. `echo` is a shell builtin,
        // so the token never appears in the process list.
        console.print(&format!(
            "To add a {kind} to this cluster, run this as root on the new machine:\n\n    \
             (umask 077; echo {token} > /run/keyhole-token) && \\\n    \
             {command} \\\n        \
             --join {address} --token-file /run/keyhole-token\n\n\
             The token is needed once; remove the file when the {kind} has joined.\n\n\
             If Keyhole was installed from its package, this command is enough. It asks for the token:\n\n    \
             keyhole cluster join {option}{address}\n"
        ))?;
        if expires_at != 0 {
            console.line(&format!(
                "\nThe token expires on {}.",
                expiry::describe(expires_at, console.now())
            ))?;
        }
        Ok(())
    }
}

impl ClusterRotateKeysArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let mut cluster = manager.api.rotate_keys(v1::RotateKeysRequest {}).await?.into_inner();
        let epoch = cluster.epoch;
        warn_of_stale_tokens(console, &cluster);
        while self.wait && cluster.under_old_keys > 0 {
            console.progress(&format!("{} values to encrypt again", cluster.under_old_keys));
            cluster =
                lock::poll_status(&mut manager, &format!("key epoch {epoch} was created")).await?;
        }
        console.line(&format!("key epoch {epoch}"))
    }
}

impl ClusterCaArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let imported = match (&self.ca_cert, &self.ca_key) {
            (Some(certificate), Some(key)) => Some(ImportedCa::read(certificate, key)?),
            _ => None,
        };
        let mut manager = ManagerClient::connect(global).await?;
        if !self.rotate {
            let cluster =
                manager.api.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner();
            let certificate = pem::Pem::new("CERTIFICATE", cluster.ca_certificate.to_vec());
            let line_ending = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
            return console.line(pem::encode_config(&certificate, line_ending).trim_end());
        }

        let imported = match imported {
            Some(ca) => Some(ca.sealed_for(&manager.seal_recipient().await?)?),
            None => None,
        };
        let request = v1::RotateCaRequest { brought: imported };
        let mut cluster = manager.api.rotate_ca(request).await?.into_inner();
        let number = cluster.ca_number;
        warn_of_stale_tokens(console, &cluster);

        // Renew this operator's certificate too. Otherwise the cluster would have to trust the
        // previous CA until the old certificate expires.
        if let Some(context) = ContextStore::selected_context(global)? {
            if context.bundle.subject.is_some() {
                console.line(&format!("root CA {number}"))?;
                let text = "a new root CA ends all logins; log in again, and see 'keyhole cluster \
                     status'";
                if self.wait {
                    return Err(Failure::new(format!("cannot wait, because {text}")));
                }
                console.note(text);
                return Ok(());
            }
            let name = context.name.clone();
            operator::renew_context(global, context).await.map_err(|failure| {
                Failure::new(format!(
                    "root CA {number} was created, but the certificate of context {name} was not \
                     renewed ({failure}): run 'keyhole operator renew'"
                ))
            })?;
            manager = ManagerClient::connect(global).await?;
        }

        let started = Instant::now();
        while self.wait && cluster.ca_number == number && cluster.former_cas_until > 0 {
            let left = cluster.former_certificates;
            // By itself, the cluster would wait for copies of key files that it has not seen.
            if left == 0 {
                let request =
                    v1::UpdateClusterRequest { forget_former_cas: true, ..Default::default() };
                manager.api.update_cluster(request).await?;
            }
            let awaited = describe_renewals(&cluster);
            if left > 0 && self.wait_timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
                console.progress("");
                return Err(Failure::new(format!(
                    "root CA {number} was created, but the previous one is still trusted: {awaited}"
                ))
                .with_details([
                    "a node renews while it is online, and an operator with 'keyhole operator renew'".to_owned(),
                    "remove a node that is gone for good, and an operator whose key nobody uses".to_owned(),
                    "to lock out all who have not renewed: keyhole cluster update --forget-former-ca".to_owned(),
                ]));
            }
            console.waiting(&awaited, started.elapsed());
            cluster =
                lock::poll_status(&mut manager, &format!("root CA {number} was created")).await?;
        }
        console.progress("");
        console.line(&format!("root CA {number}"))
    }
}

fn describe_renewals(cluster: &v1::ClusterInfo) -> String {
    let (count, named) = (cluster.former_certificates as usize, &cluster.awaited_renewals);
    let mut text =
        format!("{} to be renewed", keyhole_terminal::render::pluralize(count, "certificate"));
    if !named.is_empty() {
        text += &format!(", of {}", named.join(", "));
    }
    if (1..count).contains(&named.len()) {
        text += " and others";
    }
    text
}

/// Says what the earlier join tokens of nodes have left behind.
fn warn_of_earlier_tokens(reply: &v1::JoinTokenReply, console: &mut Console) {
    if reply.has_stale_group_tokens {
        console.warn(STALE_TOKENS);
    }
    if reply.expired_nodes > 0 {
        console.warn(&format!(
            "{} can still return, which needs no token; if the old token has leaked, list them with \
             'keyhole node ls -f status=expired', and remove each with 'keyhole node rm ID'",
            keyhole_terminal::render::pluralize(reply.expired_nodes as usize, "expired node")
        ));
    }
}
