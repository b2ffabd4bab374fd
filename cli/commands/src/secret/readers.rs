//! Describes who still has an old version of a secret, for `secret status` and `--wait=read`.
//!
//! Invariant: every verdict is the manager's. If one is missing, it is unknown.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{HoldKind, Verdict};
use keyhole_proto::v1::{self, idle_holder};
use keyhole_terminal::text::time;
use keyhole_wire::records::hold_kind_from_proto;
use keyhole_wire::task_status::verdict_from_proto;

/// The processes of a task that have another version than their files show.
pub(super) fn outdated(task: &v1::TaskDelivery) -> impl Iterator<Item = &v1::Holder> {
    task.reads.iter().flat_map(|reads| &reads.holders)
}

/// Whether a process of the task may use another version than its files show.
pub(super) fn is_outdated(task: &v1::TaskDelivery) -> Verdict {
    verdict_from_proto(task.outdated())
}

/// Whether the task may use another version than the current one, in its processes or its files.
pub(super) fn uses_old(task: &v1::TaskDelivery) -> Verdict {
    task.judgement.as_ref().map_or(Verdict::Unknown, |judged| verdict_from_proto(judged.uses_old()))
}

/// As [`uses_old`], but a canary task is expected to use the canary version.
fn uses_unexpected(task: &v1::TaskDelivery) -> Verdict {
    let judged = task.judgement.as_ref();
    judged.map_or(Verdict::Unknown, |judged| verdict_from_proto(judged.uses_unexpected()))
}

fn unknown_reason(task: &v1::TaskDelivery) -> &str {
    if task.doubt.is_empty() { "its node has reported no reads" } else { &task.doubt }
}

/// The last read of a task, or that of a process with an old version.
pub(crate) fn last_read(task: &v1::TaskDelivery, now: u64) -> String {
    let reads = match (&task.reads, is_outdated(task)) {
        (Some(reads), Verdict::Yes | Verdict::No) => reads,
        _ if !task.connected && !task.task.is_empty() => return "unknown".to_owned(),
        _ => return format!("unknown: {}", unknown_reason(task)),
    };
    let mut old: Vec<_> = outdated(task).collect();
    old.sort_by_key(|holder| (holder.version, hold_kind_from_proto(holder), holder.at));
    match old.as_slice() {
        [] if reads.version == 0 => "-".to_owned(),
        [] => format!("version {}, {}", reads.version, time::ago(reads.at, now)),
        [first, others @ ..] => {
            let others = others.iter().filter(|other| other.pid != first.pid);
            let more = match first.more + others.map(|other| 1 + other.more).sum::<u32>() {
                0 => String::new(),
                more => format!(", and {more} more"),
            };
            let has_read = reads.at > reads.told_at && reads.version == task.version;
            let notification = if reads.told_at > first.at && !has_read {
                notification_suffix(&reads.told)
            } else {
                String::new()
            };
            let ago = time::ago(first.at, now);
            format!(
                "version {}, {ago}: {}{}{more}{notification}",
                first.version,
                process_name(first),
                hold_suffix(first)
            )
        }
    }
}

/// Describes a notification that the program has ignored.
fn notification_suffix(action: &str) -> String {
    match action.strip_prefix("signal:") {
        Some(signal) => format!("; {signal} sent, not read"),
        None => format!("; {action} requested, not read"),
    }
}

/// How a process holds a version. Empty for a plain read.
fn hold_suffix(holder: &v1::Holder) -> &'static str {
    match hold_kind_from_proto(holder) {
        HoldKind::Read => "",
        HoldKind::Open => " (open)",
        HoldKind::Mount => " (mounted)",
        HoldKind::Variable => " (variable)",
        HoldKind::Orphan | HoldKind::Fork => " (inherited)",
        HoldKind::InitContainer => {
            " (read by a container that has exited, such as an init container)"
        }
    }
}

fn process_name(holder: &v1::Holder) -> String {
    if hold_kind_from_proto(holder) == HoldKind::InitContainer {
        return "the pod".to_owned();
    }
    match (holder.program.as_str(), holder.pid) {
        (_, 0) => "an unknown process".to_owned(),
        ("", pid) => format!("pid {pid}"),
        (program, pid) => format!("{program}, pid {pid}"),
    }
}

/// The versions that the processes of a task use. `None` if that is unknown.
pub(crate) fn versions_in_use(task: &v1::TaskDelivery) -> Option<BTreeSet<u64>> {
    if is_outdated(task) == Verdict::Unknown {
        return None;
    }
    let reads = task.reads.as_ref()?;
    let mut versions: BTreeSet<u64> = outdated(task).map(|holder| holder.version).collect();
    if reads.version != 0 && (task.is_revoked || reads.version == task.version) {
        versions.insert(reads.version);
    }
    Some(versions)
}

/// The cell of the column `USES`.
pub(super) fn used_versions(task: &v1::TaskDelivery) -> String {
    match versions_in_use(task) {
        None => "?".to_owned(),
        Some(versions) if versions.is_empty() => "-".to_owned(),
        Some(versions) => Vec::from_iter(versions.iter().map(u64::to_string)).join(","),
    }
}

/// The unit or container of a task.
pub(crate) fn workload(task: &v1::TaskDelivery) -> Option<&str> {
    let Some(reads) = &task.reads else { return task.workload.as_deref() };
    [&reads.unit, &reads.container].into_iter().find(|name| !name.is_empty()).map(String::as_str)
}

/// Groups the entries by task, in order of first appearance. An entry for a node counts as a task.
pub(super) fn by_task(secret: &v1::SecretDelivery) -> Vec<Vec<&v1::TaskDelivery>> {
    let mut indices = BTreeMap::new();
    let mut tasks: Vec<Vec<_>> = Vec::new();
    for file in &secret.tasks {
        let index = *indices.entry((&file.node, &file.service, &file.task)).or_insert(tasks.len());
        match tasks.get_mut(index) {
            Some(files) => files.push(file),
            None => tasks.push(vec![file]),
        }
    }
    tasks
}

/// Where a task runs, such as `web on db1 (nginx.service)`.
pub(super) fn task_location(task: &v1::TaskDelivery) -> String {
    let v1::TaskDelivery { service, hostname, pod, .. } = task;
    if !pod.is_empty() {
        return format!("{service} in pod {pod} on {hostname}");
    }
    match workload(task) {
        Some(workload) => format!("{service} on {hostname} ({workload})"),
        None => format!("{service} on {hostname}"),
    }
}

/// Why a secret may still be in use in an old version, with one text for each task or node. Empty if
/// nothing has an old version.
pub(super) fn users(secret: &v1::SecretDelivery) -> Vec<String> {
    let mut users: Vec<String> = by_task(secret)
        .into_iter()
        .filter_map(|files| {
            let blocking = files.iter().find(|file| uses_old(file) != Verdict::No)?;
            describe_old_processes(&files)
                .or_else(|| Some(blocking_reason(blocking, secret.current)))
        })
        .collect();
    users.sort();
    users.dedup();
    users.extend(hidden(secret));
    users
}

/// Whether a grant of the service pins this version. A fallback does not count.
pub(crate) fn is_pinned(secret: &v1::SecretDelivery, service: &str, version: u64) -> bool {
    let mut pins = secret.idle.iter().filter(|pin| pin.reason() == idle_holder::Reason::Pin);
    pins.any(|pin| pin.service == service && pin.version == version)
}

/// Those of the [`users`] whose only old version is that of a pin. No wait can change that.
pub(super) fn pinned_users(secret: &v1::SecretDelivery) -> Vec<String> {
    let stays_pinned = |file: &v1::TaskDelivery| {
        file.connected
            && file.version == file.entitled
            && is_pinned(secret, &file.service, file.version)
    };
    let pinned = by_task(secret).into_iter().filter_map(|files| {
        let mut blocking = files.iter().filter(|file| uses_old(file) != Verdict::No).peekable();
        let first = *blocking.peek()?;
        (blocking.all(|file| stays_pinned(file)) && describe_old_processes(&files).is_none())
            .then(|| blocking_reason(first, secret.current))
    });
    pinned.collect()
}

/// Names the first process of a task that has an old version, and counts the others.
fn describe_old_processes(files: &[&v1::TaskDelivery]) -> Option<String> {
    let file = files.first().filter(|file| file.connected)?;
    let old_holders = || files.iter().flat_map(|file| outdated(file));
    let first = old_holders()
        .min_by_key(|holder| (holder.version, hold_kind_from_proto(holder), holder.pid))?;
    let processes: BTreeMap<u32, u32> =
        old_holders().map(|holder| (holder.pid, 1 + holder.more)).collect();
    let more = match processes.values().sum::<u32>() - 1 {
        0 => String::new(),
        1 => ", and 1 more process is outdated".to_owned(),
        more => format!(", and {more} more processes are outdated"),
    };
    let location = task_location(files.iter().find(|file| file.reads.is_some()).unwrap_or(file));
    Some(format!(
        "{location}: {} has version {}{}{more}",
        process_name(first),
        first.version,
        hold_suffix(first)
    ))
}

/// Why a file without outdated processes still blocks the wait.
fn blocking_reason(file: &v1::TaskDelivery, current: u64) -> String {
    if !file.connected {
        let reason = if file.task.is_empty() {
            format!("whose node is offline: {}", unknown_reason(file))
        } else {
            "whose node is offline".to_owned()
        };
        return format!("{}, {reason}", task_location(file));
    }
    let reason = match file.version {
        0 if file.entitled != 0 => "which has no files yet".to_owned(),
        version @ 1.. if version != current && version == file.entitled => {
            format!("whose files stay at version {version}, for example because it is pinned")
        }
        version @ 1.. if version != current => format!("whose files show version {version}"),
        _ => format!("whose version in use is unknown: {}", unknown_reason(file)),
    };
    format!("{}, {reason}", task_location(file))
}

/// The services that may use an old version later, although no running task of theirs has it.
pub(crate) fn idle_holders(secret: &v1::SecretDelivery) -> Vec<String> {
    let canary_version = secret.trial.as_ref().map(|trial| trial.version);
    let old_files = secret.tasks.iter().filter(|file| uses_old(file) != Verdict::No);
    let listed: BTreeSet<&str> = old_files.map(|file| file.service.as_str()).collect();
    let mut texts = BTreeMap::new();
    for holder in &secret.idle {
        if holder.version == secret.current || Some(holder.version) == canary_version {
            continue;
        }
        let service = if holder.service.is_empty() {
            "a service outside your scope"
        } else {
            &holder.service
        };
        let version = match holder.version {
            0 if holder.service.is_empty() => "another version".to_owned(),
            0 => "an unknown version".to_owned(),
            version => format!("version {version}"),
        };
        let text = match holder.reason() {
            idle_holder::Reason::Pin => {
                format!("{service} pins {version}, so its tasks still get that version")
            }
            _ if listed.contains(service) => continue,
            idle_holder::Reason::Copy => {
                format!("{service} last read {version}, and may have kept a copy")
            }
            idle_holder::Reason::LostReads => {
                format!(
                    "a node has lost its record of what {service} last read, so a copy may exist"
                )
            }
        };
        // The manager lists pins first, and a pin explains the last read.
        texts.entry((service, holder.version)).or_insert(text);
    }
    texts.into_values().collect()
}

/// Who has read the current version. "No task" is the only sign that the wrong secret was rotated.
pub(super) fn evidence(secret: &v1::SecretDelivery) -> String {
    let current = secret.current;
    let readers = by_task(secret)
        .iter()
        .filter(|files| {
            files.iter().flat_map(|file| &file.reads).any(|reads| reads.version == current)
        })
        .count();
    let exited_reader = secret
        .idle
        .iter()
        .find(|holder| holder.reason() == idle_holder::Reason::Copy && holder.version == current);
    match (readers, exited_reader) {
        (0, Some(job)) => {
            format!("a task of {} has read version {current}, and has exited", job.service)
        }
        (0, None) => format!("no task has read version {current}"),
        (1, _) => format!("1 task has read version {current}"),
        (readers, _) => format!("{readers} tasks have read version {current}"),
    }
}

/// Says how many tasks the operator cannot see.
pub(super) fn hidden(secret: &v1::SecretDelivery) -> Option<String> {
    match secret.hidden {
        0 => None,
        1 => Some("1 task outside your scope".to_owned()),
        hidden => Some(format!("{hidden} tasks outside your scope")),
    }
}

/// The progress of the current version, in one line.
pub(crate) fn summary(secret: &v1::SecretDelivery) -> String {
    let v1::SecretDelivery { name, current, .. } = secret;
    let (nodes, tasks): (Vec<_>, Vec<_>) = by_task(secret)
        .into_iter()
        .partition(|files| files.iter().all(|file| file.task.is_empty()));
    let out_of_total = |some: usize| {
        format!("{some} of {} task{}", tasks.len(), if tasks.len() == 1 { "" } else { "s" })
    };

    let undelivered = tasks
        .iter()
        .filter(|files| files.iter().any(|file| file.version != file.entitled || !file.connected))
        .count();
    let not_held_back = [0, *current, secret.trial.as_ref().map_or(0, |canary| canary.version)];
    let held_back = tasks
        .iter()
        .filter(|files| files.iter().all(|file| !not_held_back.contains(&file.entitled)))
        .count();
    let delivered = match undelivered {
        0 if held_back > 0 => {
            format!("version {current} is held back from {}", out_of_total(held_back))
        }
        0 if nodes.is_empty() => format!("version {current} is on every node"),
        0 => format!("version {current} is on every node with a known task"),
        late => format!("{} may not have version {current} yet", out_of_total(late)),
    };

    let verdicts =
        tasks.iter().map(|files| Verdict::any(files.iter().copied().map(uses_unexpected)));
    let count_of = |wanted| verdicts.clone().filter(|verdict| *verdict == wanted).count();
    let is_complete = nodes.is_empty() && idle_holders(secret).is_empty();
    let used = match (count_of(Verdict::Yes), count_of(Verdict::Unknown)) {
        (0, 0) if is_complete => "no task uses an old one".to_owned(),
        (0, 0) => "no known process uses an old one".to_owned(),
        (0, unknown) => {
            format!("the version in use is unknown for {}", out_of_total(unknown))
        }
        (1, _) => format!("{} still uses an old one", out_of_total(1)),
        (old, _) => format!("{} still use an old one", out_of_total(old)),
    };

    let mut line = match (tasks.len(), hidden(secret)) {
        (0, None) if is_complete => format!("{name}: version {current}; no task has it"),
        (0, None) => format!("{name}: version {current}; no task is known to run"),
        (0, Some(hidden)) => format!("{name}: version {current}; no information about {hidden}"),
        (_, None) => format!("{name}: {delivered}; {used}"),
        (_, Some(hidden)) => {
            format!("{name}: in your scope, {delivered}; {used}; no information about {hidden}")
        }
    };
    match BTreeSet::from_iter(nodes.iter().flatten().map(|entry| &entry.node)).len() {
        0 => {}
        1 => line += "; 1 node may still have an old one",
        nodes => line += &format!("; {nodes} nodes may still have an old one"),
    }

    let crashes = secret
        .ends
        .iter()
        .filter(|exit| !exit.restart && (exit.ran_before || exit.status.is_some()));
    match crashes.count() {
        0 => line,
        1 => line + "; 1 program exited just after it got this version",
        ended => line + &format!("; {ended} programs exited just after they got this version"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn task(holders: &[(u64, &str, u32)]) -> v1::TaskDelivery {
        let holder = |(version, program, pid): &(u64, &str, u32)| v1::Holder {
            version: *version,
            at: 10 * SECOND,
            program: (*program).to_owned(),
            pid: *pid,
            ..Default::default()
        };
        let reads = v1::SecretReads {
            version: 8,
            at: 60 * SECOND,
            holders: holders.iter().map(holder).collect(),
            ..Default::default()
        };
        v1::TaskDelivery {
            task: format!("task with {} holders", holders.len()),
            service: "jobs".into(),
            hostname: "web-2".into(),
            version: 8,
            entitled: 8,
            connected: true,
            reads: Some(reads),
            outdated: if holders.is_empty() { v1::Verdict::No } else { v1::Verdict::Yes }.into(),
            ..Default::default()
        }
    }

    /// Adds the manager's judgement to the facts of each task.
    fn secret(mut tasks: Vec<v1::TaskDelivery>) -> v1::SecretDelivery {
        use keyhole_domain::{TaskStatus, Version};
        use keyhole_wire::task_status::{judgement, verdict_from_proto};

        for task in &mut tasks {
            let status = TaskStatus {
                is_connected: task.connected,
                file: Version::new(task.version),
                entitled: Version::new(task.entitled),
                is_revoked: task.is_revoked,
                last_read: task.reads.as_ref().and_then(|reads| Version::new(reads.version)),
                outdated: verdict_from_proto(task.outdated()),
            };
            task.judgement = Some(judgement(status, Version::new(8).unwrap(), None));
        }
        v1::SecretDelivery { name: "db".into(), current: 8, tasks, ..Default::default() }
    }

    #[test]
    fn old_versions_are_reported_with_their_processes() {
        let now = 70 * SECOND;
        let current = task(&[]);
        assert_eq!(last_read(&current, now), "version 8, 10 seconds ago");
        let old = task(&[(7, "java", 4121)]);
        assert_eq!(last_read(&old, now), "version 7, About a minute ago: java, pid 4121");
        let mut told = old.clone();
        told.reads = told.reads.map(|reads| v1::SecretReads {
            told: "signal:HUP".into(),
            told_at: 61 * SECOND,
            ..reads
        });
        assert_eq!(last_read(&told, now), last_read(&old, now) + "; HUP sent, not read");
        let several = task(&[(7, "java", 4121), (6, "", 0)]);
        assert_eq!(
            last_read(&several, now),
            "version 6, About a minute ago: an unknown process, and 1 more"
        );
        assert_eq!(
            users(&secret(vec![current.clone(), old.clone()])),
            ["jobs on web-2: java, pid 4121 has version 7"]
        );
        assert_eq!(users(&secret(vec![current.clone()])), [""; 0]);
        assert_eq!(
            summary(&secret(vec![current, old])),
            "db: version 8 is on every node; 1 of 2 tasks still uses an old one"
        );
    }

    #[test]
    fn the_files_and_processes_of_a_task_are_one_user() {
        let direct = task(&[(7, "postgres", 908), (7, "postgres", 909)]);
        let through = v1::TaskDelivery { template: "env".into(), ..direct.clone() };
        let secret = secret(vec![direct, through]);
        assert!(summary(&secret).ends_with("1 of 1 task still uses an old one"));
        let expected =
            "jobs on web-2: postgres, pid 908 has version 7, and 1 more process is outdated";
        assert_eq!(users(&secret), [expected]);
    }

    #[test]
    fn an_idle_holder_is_mentioned_and_blocks_nothing() {
        let reason = idle_holder::Reason::Pin.into();
        let pin = v1::IdleHolder { service: "nightly".into(), reason, version: 7 };
        for tasks in [vec![], vec![task(&[])]] {
            let secret = v1::SecretDelivery { idle: vec![pin.clone()], ..secret(tasks) };
            let summary = summary(&secret);
            assert!(
                !summary.contains("no task uses") && !summary.contains("no task has"),
                "{summary}"
            );
            assert_eq!(
                idle_holders(&secret),
                ["nightly pins version 7, so its tasks still get that version"]
            );
            assert_eq!(users(&secret), [""; 0]);
        }
    }

    #[test]
    fn unknown_never_counts_as_unused() {
        let offline = v1::TaskDelivery { connected: false, ..task(&[]) };
        let outdated = v1::Verdict::NotKnown.into();
        let doubt = "it does not tell".to_owned();
        let silent = v1::TaskDelivery { reads: None, outdated, doubt, ..task(&[]) };
        let pinned = v1::TaskDelivery { version: 7, entitled: 7, ..task(&[]) };
        for (task, reason) in
            [(offline, "is offline"), (silent, "does not tell"), (pinned, "stay at version 7")]
        {
            let secret = secret(vec![task]);
            assert!(!summary(&secret).contains("no task uses"), "{}", summary(&secret));
            let users = users(&secret);
            assert!(users.len() == 1 && users[0].contains(reason), "{users:?}");
        }
        let unjudged = v1::SecretDelivery { tasks: vec![task(&[])], ..secret(vec![]) };
        assert_eq!(users(&unjudged).len(), 1);
        let elsewhere = v1::SecretDelivery { hidden: 2, ..secret(vec![]) };
        assert_eq!(users(&elsewhere), ["2 tasks outside your scope"]);
        let never_read = v1::SecretReads::default();
        assert_eq!(last_read(&v1::TaskDelivery { reads: Some(never_read), ..task(&[]) }, 0), "-");
    }
}
