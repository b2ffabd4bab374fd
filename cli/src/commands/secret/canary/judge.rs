//! Decides from what the nodes report whether a trial has passed. It does no I/O and reads no clock.
//!
//! Invariant: it watches processes, not tasks. The task of a dead container runs on for seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::{HoldKind, Verdict};
use keyhole_proto::v1;
use keyhole_proto::v1::rollout_info::Phase;
use keyhole_wire::records::hold_kind_in;

use crate::commands::secret::{read_wait, readers};
use crate::terminal::render::listing::short;

/// A program gets as long to read as it has to survive, but at least this long.
const MIN_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// What a restart may take beyond that, and a canary to become healthy after its time.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may be silent, or old workers may linger, after the time is over.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(10);

/// What one look has shown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// With the evidence.
    Passed(Vec<String>),
    /// With what is awaited.
    Open(String),
    /// With the reason.
    Failed(String),
}

/// A read of the version, and the processes that have it from there.
#[derive(Debug)]
struct Lineage {
    /// When it was first seen, since the trial began.
    since: Duration,
    processes: Vec<v1::Holder>,
    /// Since when the task is not known to be `current`, although the time is over.
    doubted: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Judge {
    survival: Duration,
    /// By secret and task.
    lineages: BTreeMap<(String, String), Lineage>,
    has_restart: bool,
    /// Whether `--check` will ask the application itself.
    has_check: bool,
    /// Since when only the canaries' health is awaited.
    awaits_health: Option<Duration>,
}

/// Such as `task 6nypk45s3v3u of web on node-2`.
pub(in crate::commands) fn place(canary: &v1::CanaryInfo) -> String {
    let v1::CanaryInfo { task, service, hostname, pod, .. } = canary;
    let service = if service.is_empty() { "a service that you do not see" } else { service };
    let pod = if pod.is_empty() { String::new() } else { format!(" in pod {pod}") };
    format!("task {} of {service}{pod} on {hostname}", short(task, false))
}

fn seconds(time: Duration) -> String {
    humantime::format_duration(Duration::from_secs(time.as_secs())).to_string()
}

impl Judge {
    pub(super) fn new(survival: Duration, has_check: bool) -> Self {
        Self {
            survival,
            lineages: BTreeMap::new(),
            has_restart: false,
            has_check,
            awaits_health: None,
        }
    }

    /// `now` is the time since the trial began.
    pub(super) fn look_with_health(
        &mut self,
        statuses: &[v1::SecretDelivery],
        rollouts: &[v1::RolloutInfo],
        now: Duration,
    ) -> Finding {
        let canaries =
            || statuses.iter().flat_map(|status| &status.trial).flat_map(|trial| &trial.canaries);
        let tried: Vec<_> = rollouts
            .iter()
            .filter(|rollout| canaries().any(|canary| canary.service == rollout.service))
            .collect();
        let failed =
            tried.iter().find(|rollout| [Phase::Failed, Phase::Held].contains(&rollout.phase()));
        let doubt = canaries().find_map(|canary| {
            tried.iter().find_map(|rollout| rollout.canary_doubts.get(&canary.task))
        });
        match (self.assess(statuses, now), failed, doubt) {
            (_, Some(rollout), _) => Finding::Failed(read_wait::describe(rollout)),
            (Finding::Passed(_), None, Some(doubt)) => {
                let waited = now.saturating_sub(*self.awaits_health.get_or_insert(now));
                if doubt.is_monitored || waited < RESTART_TIMEOUT {
                    Finding::Open(doubt.text.clone())
                } else {
                    Finding::Failed(doubt.text.clone())
                }
            }
            (finding, ..) => finding,
        }
    }

    fn assess(&mut self, statuses: &[v1::SecretDelivery], now: Duration) -> Finding {
        let mut evidence = Vec::new();
        let mut open = None;
        for status in statuses {
            let Some(trial) = &status.trial else {
                return Finding::Failed("the trial has ended".to_owned());
            };
            for canary in &trial.canaries {
                match self.look_at(status, trial.version, canary, now) {
                    Finding::Passed(lines) => evidence.extend(lines),
                    Finding::Open(what) => open = open.or(Some(what)),
                    failed @ Finding::Failed(_) => return failed,
                }
            }
        }
        match open {
            Some(what) => Finding::Open(what),
            None if evidence.is_empty() => {
                Finding::Failed("no task of the trial has the secret any more".to_owned())
            }
            None => Finding::Passed(evidence),
        }
    }

    fn look_at(
        &mut self,
        status: &v1::SecretDelivery,
        version: u64,
        canary: &v1::CanaryInfo,
        now: Duration,
    ) -> Finding {
        let name = &status.name;
        let place = place(canary);
        let files: Vec<_> = status
            .tasks
            .iter()
            .filter(|it| it.task == canary.task && it.entitled == version)
            .collect();
        let reads = || files.iter().filter_map(|file| file.reads.as_ref());
        let living: Vec<_> = reads()
            .flat_map(|it| &it.readers)
            .filter(|it| it.version == version)
            .cloned()
            .collect();
        let is_known = !files.is_empty()
            && files
                .iter()
                .all(|it| it.connected && it.reads.as_ref().is_some_and(|it| it.checked));
        self.has_restart |= canary.may_move;
        let key = (status.id.clone(), canary.task.clone());
        let Some(lineage) = self.lineages.get_mut(&key) else {
            if let Some(v1::ProgramEnd { program, pid, .. }) = &canary.end {
                return Finding::Failed(format!(
                    "{program}, pid {pid}, ended just after it got version {version} of {name}"
                ));
            }
            if !living.is_empty() {
                self.lineages.insert(key, Lineage { since: now, processes: living, doubted: None });
                return self.look_at(status, version, canary, now);
            }
            let limit = self.survival.max(MIN_READ_TIMEOUT).saturating_add(if self.has_restart {
                RESTART_TIMEOUT
            } else {
                Duration::ZERO
            });
            return Finding::Failed(match reads().find(|it| it.version == version) {
                _ if !canary.is_running && !canary.may_move => format!(
                    "{place} ended before a program had lived with version {version} of {name}"
                ),
                _ if now < limit => {
                    return Finding::Open(format!("{name}: waiting for a read in {place}"));
                }
                Some(read) => format!(
                    "{} has read version {version} of {name} in {place}, but has ended",
                    read.program
                ),
                None if !is_known && canary.is_running => {
                    format!("nothing is known of {place}, because its node does not answer")
                }
                None => format!(
                    "in {}, no program of {place} has read version {version} of {name} (--canary-task chooses others)",
                    seconds(limit)
                ),
            });
        };
        // An heir has the value from the same read.
        let descends = |it: &v1::Holder| {
            lineage.processes.iter().any(|known| known.pid == it.pid || known.at == it.at)
        };
        let heirs: Vec<_> = living.into_iter().filter(descends).collect();
        let v1::Holder { program, pid, .. } =
            heirs.first().or(lineage.processes.first()).cloned().unwrap_or_default();
        let lived = now.saturating_sub(lineage.since);
        if canary.end.is_some() || !canary.is_running || (is_known && heirs.is_empty()) {
            let (program, pid) =
                canary.end.as_ref().map_or((&program, pid), |end| (&end.program, end.pid));
            return Finding::Failed(format!(
                "{program}, pid {pid}, ended {} after it had read version {version} of {name}",
                seconds(lived)
            ));
        }
        if is_known {
            lineage.processes = heirs;
        }
        if let Some(left) = self.survival.checked_sub(lived).filter(|left| !left.is_zero()) {
            return Finding::Open(format!(
                "{name}: {program}, pid {pid}, has read it; {} left",
                seconds(left)
            ));
        }
        // Old workers may be finishing long connections. Only a check can tell that from a refused reload.
        let mut outdated = files.iter().flat_map(|file| readers::outdated(file));
        let old = outdated.find(|old| !self.has_check || hold_kind_in(old) == HoldKind::Variable);
        let is_current = |file: &&v1::TaskDelivery| {
            file.version == version && (self.has_check || readers::is_outdated(file) == Verdict::No)
        };
        let doubt = match old {
            Some(old) if hold_kind_in(old) == HoldKind::Variable => format!(
                "in {place}, {} has version {} of {name} in a variable, which only --on-rotate restart replaces",
                old.program, old.version
            ),
            Some(old) => format!(
                "in {place}, {}, pid {}, still has version {} of {name}, so the new one may have been refused (--check can tell)",
                old.program, old.pid, old.version
            ),
            None if !is_known || !files.iter().all(is_current) => {
                format!("nothing is known of {place}, because its node does not answer")
            }
            None => {
                lineage.doubted = None;
                return Finding::Passed(vec![format!(
                    "{name}: {program}, pid {pid}, has read it, and still runs after {}",
                    seconds(self.survival)
                )]);
            }
        };
        if now.saturating_sub(*lineage.doubted.get_or_insert(now)) < DOUBT_TIMEOUT {
            Finding::Open(doubt)
        } else {
            Finding::Failed(doubt)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The canary's processes, each with its pid, version, and the time of its read.
    fn status(processes: &[(u32, u64, u64)]) -> v1::SecretDelivery {
        let holder = |&(pid, version, at): &(u32, u64, u64)| v1::Holder {
            pid,
            version,
            at,
            program: "app".into(),
            ..Default::default()
        };
        let (readers, holders) = processes.iter().map(holder).partition(|it| it.version == 9);
        let reads = Some(v1::SecretReads { readers, holders, checked: true, ..Default::default() });
        let task = v1::TaskDelivery {
            version: 9,
            entitled: 9,
            connected: true,
            outdated: v1::Verdict::No.into(),
            reads,
            ..Default::default()
        };
        let trial = Some(v1::TrialInfo {
            version: 9,
            canaries: vec![v1::CanaryInfo { is_running: true, ..Default::default() }],
            untried_services: Vec::new(),
        });
        v1::SecretDelivery { name: "db".into(), tasks: vec![task], trial, ..Default::default() }
    }

    /// The finding of the last look. Each look has its second.
    fn last(looks: &[(u64, v1::SecretDelivery)]) -> String {
        let mut judge = Judge::new(Duration::from_secs(30), false);
        let mut findings: Vec<_> = looks
            .iter()
            .map(|(at, it)| judge.assess(std::slice::from_ref(it), Duration::from_secs(*at)))
            .collect();
        let last = findings.pop().unwrap();
        assert!(findings.iter().all(|it| matches!(it, Finding::Open(_))), "{findings:?}");
        format!("{last:?}")
    }

    #[test]
    fn the_time_counts_from_the_read_and_an_heir_may_finish_it() {
        let looks = [
            (0, status(&[(1, 8, 0)])),
            (20, status(&[(1, 9, 5)])),
            (49, status(&[(2, 9, 5)])),
            (50, status(&[(2, 9, 6)])),
        ];
        assert_eq!(
            last(&looks),
            r#"Passed(["db: app, pid 2, has read it, and still runs after 30s"])"#
        );
    }

    #[test]
    fn another_process_that_reads_again_is_no_survivor() {
        let found = last(&[(0, status(&[(1, 9, 5)])), (3, status(&[(2, 9, 6)]))]);
        assert_eq!(found, r#"Failed("app, pid 1, ended 3s after it had read version 9 of db")"#);
    }

    #[test]
    fn without_evidence_it_fails() {
        let unread = status(&[(1, 8, 0)]);
        assert!(
            last(&[(29, unread.clone()), (30, unread)]).starts_with("Failed(\"in 30s, no program")
        );
        let refused = status(&[(1, 9, 5), (2, 8, 0)]);
        assert!(
            last(&[(0, refused.clone()), (30, refused.clone()), (40, refused)])
                .contains("Failed(\"in task")
        );
        let mut away = status(&[(1, 9, 5)]);
        away.tasks[0].connected = false;
        assert!(
            last(&[(0, status(&[(1, 9, 5)])), (30, away.clone()), (40, away)])
                .starts_with("Failed(\"nothing is known")
        );
    }
}
