//! `keyhole cluster update`: changes the settings of the cluster.

use std::time::Duration;

use clap::{Args, ValueEnum};
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::confirm;
use keyhole_terminal::text::size;
use keyhole_terminal::text::time::parse_duration;

use crate::cluster::lock;

/// A setting that each service now has by itself. Playbooks for 0.7 still pass `deny`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Unconstrained {
    Allow,
    Deny,
}

/// Arguments of `keyhole cluster update`.
#[derive(Debug, Args)]
pub struct ClusterUpdateArgs {
    #[arg(long, value_enum, hide = true)]
    unconstrained: Option<Unconstrained>,
    /// Limit on the total size of all values: 512MiB, 1GiB
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    quota: Option<u64>,
    /// Lifetime of certificates: 24h, 30m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Stop trusting previous root CAs; nodes with an old certificate must rejoin
    #[arg(long)]
    forget_former_ca: bool,
    /// Require an unlock key when a manager starts
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Raise the cluster level now, not an hour after the last manager's upgrade; cannot be undone
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    level: Option<u32>,
    /// Do not ask for confirmation if nodes would be locked out
    #[arg(short, long)]
    force: bool,
}

impl ClusterUpdateArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let has_changes = self.unconstrained.is_some()
            || self.quota.is_some()
            || self.cert_expiry.is_some()
            || self.forget_former_ca
            || self.autolock.is_some()
            || self.level.is_some();
        if !has_changes {
            return Err(Failure::usage(
                "nothing to update: give --quota, --cert-expiry, --autolock, --forget-former-ca or --level",
            ));
        }
        let mut manager = ManagerClient::connect(global).await?;
        if self.forget_former_ca && !self.force && console.is_interactive() {
            confirm_lockout(&mut manager, console).await?;
        }

        let unconstrained = match self.unconstrained {
            Some(Unconstrained::Allow) => v1::Unconstrained::Allow,
            Some(Unconstrained::Deny) => {
                console
                    .note("--unconstrained is no longer needed: each service says where it runs.");
                v1::Unconstrained::Unspecified
            }
            None => v1::Unconstrained::Unspecified,
        };
        let request = v1::UpdateClusterRequest {
            unconstrained: unconstrained.into(),
            quota_bytes: self.quota,
            certificate_seconds: self.cert_expiry.map(|time| time.as_secs()),
            forget_former_cas: self.forget_former_ca,
            autolock: self.autolock,
            level: self.level.unwrap_or(0),
        };
        let cluster = manager.api.update_cluster(request).await?.into_inner();
        cluster.warnings.iter().for_each(|warning| console.warn(warning));

        console.line(&cluster.id)?;
        match self.autolock {
            Some(true) => lock::show_unlock_key(&mut manager, console).await,
            Some(false) | None => Ok(()),
        }
    }
}

async fn confirm_lockout(
    manager: &mut ManagerClient,
    console: &mut Console,
) -> Result<(), Failure> {
    let cluster = manager.api.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner();
    // 0 means that no previous CA is trusted any more, so nobody loses anything.
    if cluster.former_cas_until != 0 && cluster.former_certificates > 0 {
        confirm(console, &lockout_warning(cluster.former_certificates))?;
    }
    Ok(())
}

/// Says how many members have only a certificate of a previous root CA.
fn lockout_warning(members: u32) -> String {
    let have = if members == 1 { "member has" } else { "members have" };
    format!(
        "{members} {have} no certificate from the current root CA and will be locked out. Such \
         managers and nodes must rejoin, and such operators must be recreated."
    )
}
