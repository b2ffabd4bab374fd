//! `keyhole cluster status`: what the cluster has, and whether it is healthy.

use std::time::Duration;

use clap::Args;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::inspect::{InspectFormat, pretty_lines, pretty_list};
use keyhole_terminal::text::{manager_role, manager_status, size, time};
use keyhole_wire::quorum::is_writable;

use crate::cluster::lock::{self, fetch_status};
use crate::wait::WaitTimeout;

/// Arguments of `keyhole cluster status`.
#[derive(Debug, Args)]
pub struct ClusterStatusArgs {
    /// Format with fields: 'json' or any text with {{.ID}}
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Wait until the manager is ready or locked
    #[arg(long)]
    wait: bool,
    /// Print only the health; exit with 1 (degraded) or 2 (unusable)
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    timeout: WaitTimeout,
}

impl ClusterStatusArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let check = self.check;
        let exit = self.show(global, console).await.map(|cluster| exit_code(&cluster));
        if check { finish_check(exit, console) } else { exit.map(drop) }
    }

    async fn show(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<v1::ClusterInfo, Failure> {
        let is_health_only = self.check && self.format.is_none();
        let inspection = InspectFormat::for_single_object(self.format.as_deref(), console.output)?;
        let cluster = if self.wait {
            let ready = async || require_ready(fetch_status(global).await?);
            self.timeout.retry(console, "the manager", ready).await?
        } else {
            fetch_status(global).await?
        };
        if is_health_only {
            console.line(&cluster.health)?;
            return Ok(cluster);
        }
        let now = console.now();
        let clusters = std::slice::from_ref(&cluster);
        console.print(&inspection.show(clusters, datum, |cluster| pretty(cluster, now))?)?;
        Ok(cluster)
    }
}

/// The exit code of `--check` if the cluster accepts no changes, or if its state is unknown.
pub(crate) const EXIT_UNUSABLE: u8 = 2;

/// Converts the outcome of `--check` into the command's result, and reports a failure.
pub(crate) fn finish_check(
    exit: Result<u8, Failure>,
    console: &mut Console,
) -> Result<(), Failure> {
    let exit = exit.unwrap_or_else(|failure| {
        console.report(&failure, EXIT_UNUSABLE);
        EXIT_UNUSABLE
    });
    if exit == 0 { Ok(()) } else { Err(Failure::exited(exit)) }
}

/// The exit code of `--check`.
pub(crate) fn exit_code(cluster: &v1::ClusterInfo) -> u8 {
    if cluster.locked || !is_writable(cluster) {
        return EXIT_UNUSABLE;
    }
    match cluster.health.as_str() {
        "ok" => 0,
        _ => 1,
    }
}

/// Succeeds if the cluster accepts changes, or if this manager is locked. `--wait` returns for a
/// locked manager, because the operator has to unlock it next.
fn require_ready(cluster: v1::ClusterInfo) -> Result<v1::ClusterInfo, Failure> {
    if cluster.locked || is_writable(&cluster) {
        Ok(cluster)
    } else {
        Err(Failure::new(cluster.health))
    }
}

/// The stored setting, which decides whether the raise to level 7 gives open services their nodes.
fn unconstrained(cluster: &v1::ClusterInfo) -> &'static str {
    match cluster.unconstrained() {
        v1::Unconstrained::Deny => "deny",
        v1::Unconstrained::Allow => "allow",
        v1::Unconstrained::Unspecified => "unknown",
    }
}

/// The line number and time of the newest checkpoint of the manager's audit log.
fn audit_checkpoint(cluster: &v1::ClusterInfo, manager: &v1::ManagerInfo) -> Option<(u64, u64)> {
    let audit = cluster.audits.iter().find(|audit| audit.member == manager.member)?;
    audit.heads.last().map(|head| (head.seq, head.at))
}

fn manager_datum(cluster: &v1::ClusterInfo, manager: &v1::ManagerInfo) -> Datum {
    let (line, at) = audit_checkpoint(cluster, manager)
        .map_or((0, "".into()), |(line, at)| (line, Datum::time(at)));
    Datum::Record(vec![
        ("ID", manager.member.into()),
        ("NodeID", (&manager.id).into()),
        ("Hostname", (&manager.hostname).into()),
        ("Addr", (&manager.address).into()),
        ("Leader", manager.leader.into()),
        ("Voter", manager.voter.into()),
        ("Reachable", manager.reached.into()),
        ("Behind", manager.behind.into()),
        ("Trouble", (&manager.trouble).into()),
        ("AuditLine", line.into()),
        ("AuditNotedAt", at),
        ("StoreKeys", manager.store_number.into()),
        ("StoreLocked", manager.store_locked.into()),
        ("StoreWrittenAt", optional_time(manager.store_written_at)),
        ("StoreBehind", manager.store_behind.into()),
        ("StoreWork", (&manager.store_work).into()),
        ("Version", (&manager.version).into()),
    ])
}

pub(super) fn datum(cluster: &v1::ClusterInfo) -> Datum {
    let members = cluster.managers.iter().map(|manager| manager_datum(cluster, manager));
    let raft = vec![
        ("Term", cluster.term.into()),
        ("LastLog", cluster.last_log.into()),
        ("Applied", cluster.applied.into()),
        ("Snapshot", cluster.snapshot.into()),
    ];
    Datum::Record(vec![
        ("ID", (&cluster.id).into()),
        ("Health", (&cluster.health).into()),
        ("Incarnation", cluster.incarnation.into()),
        ("CreatedAt", Datum::time(cluster.created_at)),
        ("Managers", Datum::List(members.collect())),
        ("Raft", Datum::Record(raft)),
        ("Unconstrained", unconstrained(cluster).into()),
        ("QuotaBytes", cluster.quota_bytes.into()),
        ("ValueBytes", cluster.value_bytes.into()),
        ("CertificateSeconds", cluster.certificate_seconds.into()),
        ("CASince", optional_time(cluster.ca_since)),
        ("CAExpiresAt", Datum::time(cluster.ca_expires_at)),
        ("CertificateExpiresAt", Datum::time(cluster.certificate_expires_at)),
        ("KeyEpoch", cluster.epoch.into()),
        ("KeysSince", optional_time(cluster.keys_since)),
        ("UnderOldKeys", cluster.under_old_keys.into()),
        ("LastBackupAt", optional_time(cluster.last_backup_at)),
        ("BackupOfFormerCA", cluster.backup_of_former_ca.into()),
        ("CANumber", cluster.ca_number.into()),
        ("FormerCAUntil", optional_time(cluster.former_cas_until)),
        ("FormerCertificates", cluster.former_certificates.into()),
        ("Autolock", cluster.autolock.into()),
        ("UnlockKeyUnseen", cluster.unlock_key_unseen.into()),
        ("Locked", cluster.locked.into()),
        ("StoreKeys", cluster.store_number.into()),
        ("Shredding", shredding(cluster).into()),
        ("Secrets", cluster.secrets.into()),
        ("Services", cluster.services.into()),
        ("Nodes", cluster.nodes.into()),
        ("NodesConnected", cluster.connected.into()),
        ("Refused", cluster.refused.into()),
        ("Level", cluster.level.into()),
    ])
}

/// A time for templates. 0 means "never" and gives an empty text.
fn optional_time(at: u64) -> Datum {
    if at == 0 { "".into() } else { Datum::time(at) }
}

/// The progress of the last `cluster shred` in words. Empty if there was no `cluster shred` yet.
fn shredding(cluster: &v1::ClusterInfo) -> String {
    match (&cluster.shred, lock::shred_progress(cluster)) {
        (None, _) => String::new(),
        (Some(_), Some(left)) => left,
        (Some(shred), None) => {
            format!("done with what was deleted before {}", time::rfc3339(shred.at))
        }
    }
}

/// The status of a locked manager. Such a manager cannot read its store, so it knows little about
/// the cluster.
fn pretty_locked(cluster: &v1::ClusterInfo) -> String {
    pretty_lines(&[("ID", cluster.id.clone()), ("Health", cluster.health.clone())])
}

fn pretty(cluster: &v1::ClusterInfo, now: u64) -> String {
    if cluster.locked {
        return pretty_locked(cluster);
    }
    let used = size::human(cluster.value_bytes);
    let lifetime = Duration::from_secs(cluster.certificate_seconds);
    let mut lines = vec![
        ("ID", cluster.id.clone()),
        ("Health", cluster.health.clone()),
        ("Created at", time::rfc3339(cluster.created_at)),
        ("Level", cluster.level.to_string()),
        ("Revision", format!("{}.{}", cluster.incarnation, cluster.applied)),
        (
            "Raft",
            format!(
                "term {}, last log {}, snapshot at {}",
                cluster.term, cluster.last_log, cluster.snapshot
            ),
        ),
        (
            "Secrets",
            format!("{} ({used} of {})", cluster.secrets, size::human(cluster.quota_bytes)),
        ),
        ("Services", cluster.services.to_string()),
        ("Nodes", format!("{} ({} connected)", cluster.nodes, cluster.connected)),
        ("Key epoch", epoch(cluster, now)),
        ("Autolock", autolock(cluster).to_owned()),
        ("Certificates", format!("valid for {}", humantime::format_duration(lifetime))),
        ("This manager's", time::expiry(cluster.certificate_expires_at, now)),
        ("CA", describe_ca(cluster, now)),
        ("Last backup", describe_last_backup(cluster)),
        ("Refused", format!("{} requests since this manager started", cluster.refused)),
    ];
    if cluster.shred.is_some() {
        lines.push(("Shredding", shredding(cluster)));
    }
    let members: Vec<_> =
        cluster.managers.iter().map(|manager| pretty_manager(cluster, manager, now)).collect();
    pretty_lines(&lines) + &pretty_list("Managers", &members)
}

fn describe_last_backup(cluster: &v1::ClusterInfo) -> String {
    match cluster.last_backup_at {
        0 => "never".to_owned(),
        at if cluster.backup_of_former_ca => {
            format!(
                "{}, before the root CA changed: nodes would not trust a cluster restored from \
                 it; create a new backup",
                time::rfc3339(at)
            )
        }
        at => time::rfc3339(at),
    }
}

fn describe_ca(cluster: &v1::ClusterInfo, now: u64) -> String {
    let former = match cluster.former_cas_until {
        0 => String::new(),
        until => format!(
            "; the previous CA is trusted until {}, for {} managers, nodes and operators without a new certificate",
            time::rfc3339(until),
            cluster.former_certificates
        ),
    };
    let age = key_age(cluster.ca_since, now).map_or(String::new(), |age| format!("{age}, "));
    format!("{age}{}{former}", time::expiry(cluster.ca_expires_at, now))
}

fn pretty_manager(cluster: &v1::ClusterInfo, manager: &v1::ManagerInfo, now: u64) -> String {
    let status = manager_status(manager).to_lowercase();
    let role = manager_role(manager).to_lowercase();
    let trouble = match manager.trouble.as_str() {
        "" => String::new(),
        trouble => format!("; {trouble}"),
    };
    let audit = audit_checkpoint(cluster, manager).map_or(String::new(), |(line, at)| {
        format!(", audit log checkpoint at line {line} {}", time::ago(at, now).to_lowercase())
    });
    let written = match manager.store_written_at {
        0 => String::new(),
        at => format!(", database key created {}", time::ago(at, now).to_lowercase()),
    };
    let store = match (manager.store_behind, manager.store_work.as_str()) {
        (false, "") => String::new(),
        (true, "") => "; its database does not use the new keys yet".to_owned(),
        (_, work) => format!("; {work}"),
    };
    format!(
        "{} {} at {} (member {}, {role}, {status}, {} behind{audit}{written}){trouble}{store}",
        manager.id, manager.hostname, manager.address, manager.member, manager.behind
    )
}

fn autolock(cluster: &v1::ClusterInfo) -> &'static str {
    match (cluster.autolock, cluster.unlock_key_unseen) {
        (false, _) => "off",
        (true, false) => "on",
        (true, true) => {
            "on; the databases keep their old keys until you view the new unlock key with \
             'keyhole cluster unlock-key'"
        }
    }
}

fn epoch(cluster: &v1::ClusterInfo, now: u64) -> String {
    let mut text = cluster.epoch.to_string();
    if let Some(age) = key_age(cluster.keys_since, now) {
        text += &format!(", {age}");
    }
    if cluster.under_old_keys > 0 {
        text += &format!(" ({} values to encrypt again)", cluster.under_old_keys);
    }
    text
}

/// `None` if the time of the key's creation was not stored.
fn key_age(at: u64, now: u64) -> Option<String> {
    (at != 0).then(|| format!("created {}", time::ago(at, now).to_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_without_a_leader_or_a_quorum_is_waited_for() {
        let follower = v1::ManagerInfo { voter: true, reached: true, ..Default::default() };
        let leader = v1::ManagerInfo { leader: true, ..follower.clone() };
        let lost = v1::ManagerInfo { reached: false, ..follower.clone() };
        let cluster = |managers: &[&v1::ManagerInfo], locked| v1::ClusterInfo {
            managers: managers.iter().map(|manager| (*manager).clone()).collect(),
            health: "no manager leads".to_owned(),
            locked,
            ..Default::default()
        };
        let failure = require_ready(cluster(&[&follower], false)).unwrap_err();
        assert_eq!(failure.to_string(), "no manager leads");
        assert!(require_ready(cluster(&[&follower, &leader], false)).is_ok());
        assert!(require_ready(cluster(&[&lost, &leader], false)).is_err());
        assert!(require_ready(cluster(&[&lost, &leader, &follower], false)).is_ok());
        assert!(require_ready(cluster(&[], true)).is_ok());
        let exit = |managers: &[&v1::ManagerInfo], locked, health: &str| {
            exit_code(&v1::ClusterInfo { health: health.to_owned(), ..cluster(managers, locked) })
        };
        assert_eq!(exit(&[&leader, &follower], false, "ok"), 0);
        assert_eq!(exit(&[&leader, &follower, &lost], false, "out of reach: 1"), 1);
        assert_eq!(exit(&[&leader, &lost], false, "no quorum"), 2);
        assert_eq!(exit(&[&follower, &follower], false, "no manager leads"), 2);
        assert_eq!(exit(&[], true, "locked"), 2);
    }
}
