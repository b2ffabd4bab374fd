//! Whether programs have survived their first moments with a new version. Exits count here only below cluster
//! level 3 and on nodes before 0.4; otherwise a rollout judges them.
//!
//! Invariant: a program that has ended has no old version any more, but that is no success.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use keyhole_proto::v1;

/// How long a restarted program may take to read the new version, without `--wait-timeout`.
pub(super) const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);
/// A successor may have read this many nanoseconds before its node noted the end of its predecessor.
const OVERLAP: u64 = 2_000_000_000;

/// The programs that have ended of the current version. A restart counts only if its successor has ended,
/// too.
pub(super) fn deaths(secret: &v1::SecretDelivery) -> Vec<String> {
    let follows_restart =
        |end: &v1::ProgramEnd| restarts(secret).any(|it| it.service == end.service);
    let died = ends(secret).filter(|end| !end.restart && (end.ran_before || follows_restart(end)));
    died.map(describe).collect()
}

/// What has to happen before anybody can say that all programs have survived.
pub(super) fn unproven(secret: &v1::SecretDelivery) -> Vec<String> {
    let trials = secret.tasks.iter().filter(|task| trial(task) == v1::Trial::OfOldProcess);
    let trials = trials.map(|it| {
        format!("{} on {}, which has yet to survive the new version", it.service, it.hostname)
    });
    let silent =
        secret.silent.iter().map(|node| format!("{node}, which does not say why a task has ended"));
    trials.chain(silent).collect()
}

/// The restarted programs whose successors have not yet read the version and survived it.
pub(super) fn without_successor(secret: &v1::SecretDelivery) -> Vec<String> {
    let mut places: BTreeMap<(&str, &str), Vec<&v1::ProgramEnd>> = BTreeMap::new();
    for end in restarts(secret) {
        places.entry((&end.service, &end.hostname)).or_default().push(end);
    }
    let lacking = places.into_iter().flat_map(|(place, ends)| {
        let first = ends.iter().map(|end| end.at).min().unwrap_or_default();
        let is_successor = |task: &&v1::TaskDelivery| {
            let has_read = |reads: &v1::SecretReads| {
                let is_same_task = ends.iter().any(|end| end.task == task.task);
                let since = if is_same_task { first } else { first.saturating_sub(OVERLAP) };
                reads.version == secret.current && reads.at >= since
            };
            (task.service.as_str(), task.hostname.as_str()) == place
                && trial(task) == v1::Trial::None
                && task.reads.as_ref().is_some_and(has_read)
        };
        let successors = secret.tasks.iter().filter(is_successor).map(|it| &it.task);
        let successors = successors.collect::<BTreeSet<_>>().len();
        ends.into_iter().skip(successors)
    });
    lacking.map(|end| format!("{}, and no successor has read it", describe(end))).collect()
}

fn ends(secret: &v1::SecretDelivery) -> impl Iterator<Item = &v1::ProgramEnd> {
    secret.ends.iter().filter(|end| !end.is_in_rollout)
}

fn restarts(secret: &v1::SecretDelivery) -> impl Iterator<Item = &v1::ProgramEnd> {
    ends(secret).filter(|end| end.restart && end.ran_before)
}

fn trial(task: &v1::TaskDelivery) -> v1::Trial {
    task.reads.as_ref().map_or(v1::Trial::None, v1::SecretReads::trial)
}

fn describe(end: &v1::ProgramEnd) -> String {
    let v1::ProgramEnd { service, hostname, program, pid, version, .. } = end;
    let status = end.status.map(ExitStatus::from_raw);
    let how = match (status.and_then(|it| it.code()), status.and_then(|it| it.signal())) {
        (Some(code), _) => format!(" with exit code {code}"),
        (None, Some(signal)) => format!(" by signal {signal}"),
        (None, None) => String::new(),
    };
    format!(
        "{service} on {hostname}: {program}, pid {pid}, ended{how} just after it got version {version}"
    )
}
