//! Whether programs have survived their first moments with a new version. Exits count here only below cluster
//! level 3 and on nodes before 0.4; otherwise a rollout judges them.
//!
//! Invariant: a program that has exited no longer has an old version, but that is not a success.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use keyhole_proto::v1;

/// How long a restarted program may take to read the new version, without `--wait-timeout`.
pub(super) const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);
/// A successor may read this long before its node records the exit of its predecessor.
const OVERLAP_NANOS: u64 = 2_000_000_000;

/// The programs that crashed with the current version. A restart counts only if the successor has
/// exited too.
pub(super) fn crashes(secret: &v1::SecretDelivery) -> Vec<String> {
    exits(secret)
        .filter(|exit| !exit.restart)
        .filter(|exit| {
            exit.ran_before || restarts(secret).any(|restart| restart.service == exit.service)
        })
        .map(describe)
        .collect()
}

/// The tasks and nodes for which survival has not been established yet.
pub(super) fn unproven(secret: &v1::SecretDelivery) -> Vec<String> {
    let watched =
        secret.tasks.iter().filter(|task| crash_watch(task) == v1::Trial::OfOldProcess).map(
            |task| {
                format!(
                    "{} on {}, which is still being watched for a crash",
                    task.service, task.hostname
                )
            },
        );
    let silent = secret
        .silent
        .iter()
        .map(|node| format!("{node}, which has not reported why a task exited"));
    watched.chain(silent).collect()
}

/// The restarted programs whose successors have not yet read the version and survived it.
pub(super) fn without_successor(secret: &v1::SecretDelivery) -> Vec<String> {
    let mut groups: BTreeMap<(&str, &str), Vec<&v1::ProgramEnd>> = BTreeMap::new();
    for exit in restarts(secret) {
        groups.entry((&exit.service, &exit.hostname)).or_default().push(exit);
    }
    let mut lines = Vec::new();
    for ((service, hostname), exits) in groups {
        let successors: BTreeSet<_> = secret
            .tasks
            .iter()
            .filter(|task| task.service == service && task.hostname == hostname)
            .filter(|task| is_successor(task, &exits, secret.current))
            .map(|task| &task.task)
            .collect();
        for exit in exits.iter().skip(successors.len()) {
            lines.push(format!("{}, and no new process has read that version", describe(exit)));
        }
    }
    lines
}

/// Whether `task` has read `version` since the first of `exits`, and has passed its crash watch.
fn is_successor(task: &v1::TaskDelivery, exits: &[&v1::ProgramEnd], version: u64) -> bool {
    let Some(reads) = &task.reads else { return false };
    let first = exits.iter().map(|exit| exit.at).min().unwrap_or_default();
    let is_same_task = exits.iter().any(|exit| exit.task == task.task);
    let since = if is_same_task { first } else { first.saturating_sub(OVERLAP_NANOS) };
    crash_watch(task) == v1::Trial::None && reads.version == version && reads.at >= since
}

fn exits(secret: &v1::SecretDelivery) -> impl Iterator<Item = &v1::ProgramEnd> {
    secret.ends.iter().filter(|exit| !exit.is_in_rollout)
}

fn restarts(secret: &v1::SecretDelivery) -> impl Iterator<Item = &v1::ProgramEnd> {
    exits(secret).filter(|exit| exit.restart && exit.ran_before)
}

fn crash_watch(task: &v1::TaskDelivery) -> v1::Trial {
    task.reads.as_ref().map_or(v1::Trial::None, v1::SecretReads::trial)
}

fn describe(exit: &v1::ProgramEnd) -> String {
    let v1::ProgramEnd { service, hostname, program, pid, version, .. } = exit;
    let status = exit.status.map(ExitStatus::from_raw);
    let how = match (
        status.and_then(|status| status.code()),
        status.and_then(|status| status.signal()),
    ) {
        (Some(code), _) => format!(" with exit code {code}"),
        (None, Some(signal)) => format!(" on signal {signal}"),
        (None, None) => String::new(),
    };
    format!(
        "{service} on {hostname}: {program}, pid {pid}, exited{how} just after it got version \
         {version}"
    )
}
