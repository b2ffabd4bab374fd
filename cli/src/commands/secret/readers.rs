//! Who still has an old version of a secret: a part of `secret status`, and `--wait=read`.

use keyhole_domain::{HoldKind, ReadPattern, Verdict};
use keyhole_proto::v1;
use keyhole_wire::records::hold_kind_in;

use crate::terminal::text::time;

/// The processes of a task that have another version than their files show.
pub(super) fn outdated(task: &v1::TaskDelivery) -> impl Iterator<Item = &v1::Holder> {
    let holders = task.reads.iter().flat_map(|reads| &reads.holders);
    holders.filter(|holder| holder.version != task.version)
}

/// Whether a process of the task may use another version than its files show.
pub(super) fn is_outdated(task: &v1::TaskDelivery) -> Verdict {
    match task.outdated() {
        // Managers before 0.3 give no verdict.
        _ if outdated(task).next().is_some() => Verdict::Yes,
        v1::Verdict::Yes => Verdict::Yes,
        v1::Verdict::No if task.connected => Verdict::No,
        v1::Verdict::No | v1::Verdict::NotKnown => Verdict::NotKnown,
    }
}

/// Whether the task may use another version than the current one, in its processes or its files.
fn uses_old(task: &v1::TaskDelivery, current: u64) -> Verdict {
    let in_files = match task.version {
        // A task that has no files, and is to get none.
        0 if task.entitled == 0 => Verdict::No,
        0 => Verdict::NotKnown,
        version if version == current => Verdict::No,
        _ => Verdict::Yes,
    };
    Verdict::any([in_files, is_outdated(task)])
}

fn doubt(task: &v1::TaskDelivery) -> &str {
    if task.doubt.is_empty() { "the manager is too old to tell" } else { &task.doubt }
}

/// The last read of a task, or that of a process with an old version.
pub(in crate::commands) fn last_read(task: &v1::TaskDelivery, now: u64) -> String {
    let reads = match (&task.reads, is_outdated(task)) {
        (Some(reads), Verdict::Yes | Verdict::No) => reads,
        _ if !task.connected => return "not known".to_owned(),
        _ => return format!("not known: {}", doubt(task)),
    };
    let mut old: Vec<_> = outdated(task).collect();
    old.sort_by_key(|holder| (holder.version, hold_kind_in(holder), holder.at));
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
            let is_told = reads.told_at > first.at && !has_read;
            let told = if is_told { told(&reads.told) } else { String::new() };
            let ago = time::ago(first.at, now);
            format!("version {}, {ago}: {}{}{more}{told}", first.version, name(first), way(first))
        }
    }
}

/// What the node did so that the program reads the new version. The program has not done so.
fn told(how: &str) -> String {
    match how.strip_prefix("signal:") {
        Some(signal) => format!("; {signal} sent, not read"),
        None => format!("; {how} asked for, not read"),
    }
}

/// How a process has a version, unless it has simply read it.
fn way(holder: &v1::Holder) -> &'static str {
    match hold_kind_in(holder) {
        HoldKind::Read => "",
        HoldKind::Open => " (open)",
        HoldKind::Mount => " (mounted)",
        HoldKind::Orphan | HoldKind::Fork => " (inherited)",
        HoldKind::InitContainer => " (init container)",
    }
}

fn name(holder: &v1::Holder) -> String {
    match (holder.program.as_str(), holder.pid) {
        (_, 0) => "a process that is not known".to_owned(),
        ("", pid) => format!("pid {pid}"),
        (program, pid) => format!("{program}, pid {pid}"),
    }
}

/// Why a secret may still be in use in an old version. Each text names a process, a task or a node. Empty
/// if nobody has an old version.
pub(super) fn users(secret: &v1::SecretDelivery) -> Vec<String> {
    let mut users = Vec::new();
    for task in &secret.tasks {
        let v1::TaskDelivery { service, hostname, version, pod, .. } = task;
        let place = match pod.as_str() {
            "" => format!("{service} on {hostname}"),
            pod => format!("{service} in pod {pod} on {hostname}"),
        };
        if !task.connected {
            users.push(format!("{place}, which is not connected"));
            continue;
        }
        users.extend(outdated(task).map(|holder| {
            let more = match holder.more {
                0 => String::new(),
                more => format!(", as have {more} more"),
            };
            format!("{place}: {} has version {}{}{more}", name(holder), holder.version, way(holder))
        }));
        match (*version, is_outdated(task)) {
            (0, _) if task.entitled != 0 => users.push(format!("{place}, which has no files yet")),
            (1.., _) if *version != secret.current => {
                users.push(format!("{place}, whose files show version {version}"));
            }
            (_, Verdict::NotKnown) => {
                users.push(format!("{place}, where it is not known: {}", doubt(task)))
            }
            _ => {}
        }
    }
    users.sort();
    users.dedup();
    users.extend(hidden(secret));
    users
}

/// Says how many tasks the operator cannot see.
pub(super) fn hidden(secret: &v1::SecretDelivery) -> Option<String> {
    match secret.hidden {
        0 => None,
        1 => Some("1 task outside your scope".to_owned()),
        hidden => Some(format!("{hidden} tasks outside your scope")),
    }
}

/// How far the current version has come, in one line.
pub(in crate::commands) fn summary(secret: &v1::SecretDelivery) -> String {
    let v1::SecretDelivery { name, current, tasks, .. } = secret;
    let count = tasks.len();
    let late = tasks.iter().filter(|task| task.version != task.entitled || !task.connected).count();
    let delivered = match late {
        0 => format!("version {current} is on every node"),
        late => format!("{late} of {count} tasks may not have version {current} yet"),
    };
    let tried = secret.trial.as_ref().map(|trial| trial.version);
    let wanted =
        |task: &v1::TaskDelivery| tried.filter(|it| *it == task.entitled).unwrap_or(*current);
    let count_of =
        |verdict| tasks.iter().filter(|task| uses_old(task, wanted(task)) == verdict).count();
    let old = count_of(Verdict::Yes);
    let unknown = count_of(Verdict::NotKnown);
    let verb = if old == 1 { "uses" } else { "use" };
    let used = match (old, unknown) {
        (0, 0) => "nobody uses an old one".to_owned(),
        (0, unknown) => {
            format!("for {unknown} of {count} tasks it is not known what they have read")
        }
        (old, _) => format!("{old} of {count} tasks still {verb} an old one"),
    };
    let line = match (count, hidden(secret)) {
        (0, None) => format!("{name}: version {current}; no task has it"),
        (0, Some(hidden)) => format!("{name}: version {current}; nothing is known of {hidden}"),
        (_, None) => format!("{name}: {delivered}; {used}"),
        (_, Some(hidden)) => {
            format!("{name}: in your scope, {delivered}; {used}; nothing is known of {hidden}")
        }
    };
    let has_failed =
        |end: &&v1::ProgramEnd| !end.restart && (end.ran_before || end.status.is_some());
    match secret.ends.iter().filter(has_failed).count() {
        0 => line,
        1 => line + "; 1 program has ended just after it got this version",
        ended => line + &format!("; {ended} programs have ended just after they got this version"),
    }
}

/// Names the setting of a grant with which the outdated processes of a service would not count.
pub(in crate::commands) fn advice(secret: &v1::SecretDelivery) -> Option<String> {
    secret.tasks.iter().find_map(|task| {
        let helps = |pattern: ReadPattern| {
            let mut holders = outdated(task).peekable();
            holders.peek().is_some() && holders.all(|holder| !pattern.counts(hold_kind_in(holder)))
        };
        let service = &task.service;
        if helps(ReadPattern::IgnoreForks) {
            return Some(format!(
                "see in the log of {service} whether it has refused the new version, because its children \
                 have kept the old one; only if they never use it, give its grant reads=ignore-forks"
            ));
        }
        helps(ReadPattern::EachUse).then(|| {
            format!("if {service} reads the file at each use, give its grant reads=each-use")
        })
    })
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
            service: "jobs".into(),
            hostname: "web-2".into(),
            version: 8,
            entitled: 8,
            connected: true,
            reads: Some(reads),
            outdated: v1::Verdict::No.into(),
            ..Default::default()
        }
    }

    fn secret(tasks: Vec<v1::TaskDelivery>) -> v1::SecretDelivery {
        v1::SecretDelivery { name: "db".into(), current: 8, tasks, ..Default::default() }
    }

    #[test]
    fn old_versions_are_named_with_their_processes() {
        let now = 70 * SECOND;
        let current = task(&[(8, "java", 5)]);
        assert_eq!(last_read(&current, now), "version 8, 10 seconds ago");
        let old = task(&[(8, "curl", 5), (7, "java", 4121)]);
        assert_eq!(last_read(&old, now), "version 7, About a minute ago: java, pid 4121");
        let mut told = old.clone();
        told.reads = told.reads.map(|it| v1::SecretReads {
            told: "signal:HUP".into(),
            told_at: 61 * SECOND,
            ..it
        });
        assert_eq!(last_read(&told, now), last_read(&old, now) + "; HUP sent, not read");
        let several = task(&[(7, "java", 4121), (6, "", 0)]);
        assert_eq!(
            last_read(&several, now),
            "version 6, About a minute ago: a process that is not known, and 1 more"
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
    fn what_is_not_known_never_counts_as_nobody() {
        let away = v1::TaskDelivery { connected: false, ..task(&[]) };
        let outdated = v1::Verdict::NotKnown.into();
        let doubt = "it does not tell".to_owned();
        let silent = v1::TaskDelivery { reads: None, outdated, doubt, ..task(&[]) };
        let pinned = v1::TaskDelivery { version: 7, entitled: 7, ..task(&[]) };
        for (task, why) in
            [(away, "not connected"), (silent, "does not tell"), (pinned, "show version 7")]
        {
            let secret = secret(vec![task]);
            assert!(!summary(&secret).contains("nobody"), "{}", summary(&secret));
            let users = users(&secret);
            assert!(users.len() == 1 && users[0].contains(why), "{users:?}");
        }
        let elsewhere = v1::SecretDelivery { hidden: 2, ..secret(vec![]) };
        assert_eq!(users(&elsewhere), ["2 tasks outside your scope"]);
        let never_read = v1::SecretReads::default();
        assert_eq!(last_read(&v1::TaskDelivery { reads: Some(never_read), ..task(&[]) }, 0), "-");
    }
}
