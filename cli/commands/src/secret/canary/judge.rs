//! Decides from the nodes' reports whether a canary has passed. It does no I/O and reads no clock:
//! all times are relative to the start of the canary.
//!
//! In each canary task, a process must read the new version and then stay up for the soak time.
//!
//! Invariant: the judge watches processes, not tasks, because a task outlives its dead container by
//! several seconds.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use keyhole_domain::{HoldKind, Verdict};
use keyhole_proto::v1;
use keyhole_proto::v1::rollout_info::Phase;
use keyhole_terminal::render::listing::truncate_id;
use keyhole_wire::records::hold_kind_from_proto;

use crate::secret::{read_wait, readers};

/// A program must read the new version within the soak time, or within this time if it is longer.
const MIN_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra time for a task to restart before the read, and to become healthy after the soak.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may be unresponsive, or old workers may linger, after the soak.
const INCONCLUSIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of one poll.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assessment {
    /// With the evidence.
    Passed(Vec<String>),
    /// With what is awaited.
    Pending(String),
    /// With the reason.
    Failed(String),
}

/// The first processes seen with the canary version, and those that inherit it from them.
#[derive(Debug)]
struct Lineage {
    first_seen: Duration,
    processes: Vec<v1::Holder>,
    /// Since when the soak has been complete without proof that the task is `current`.
    inconclusive_since: Option<Duration>,
}

/// What one poll reports about one secret in one canary task.
struct TaskReport<'a> {
    name: &'a str,
    version: u64,
    canary: &'a v1::CanaryInfo,
    /// The task's files that should show the canary version.
    files: Vec<&'a v1::TaskDelivery>,
}

#[derive(Debug)]
pub(super) struct Judge {
    soak_time: Duration,
    /// By secret and task.
    lineages: BTreeMap<(String, String), Lineage>,
    has_restart: bool,
    /// Whether `--check` will probe the application itself.
    has_check: bool,
    awaiting_health_since: Option<Duration>,
}

/// Describes a canary task, as in `task 6nypk45s3v3u of web on node-2`.
pub(crate) fn describe_task(canary: &v1::CanaryInfo) -> String {
    let v1::CanaryInfo { task, service, hostname, pod, .. } = canary;
    let service = if service.is_empty() { "a service outside your scope" } else { service };
    let pod = if pod.is_empty() { String::new() } else { format!(" in pod {pod}") };
    format!("task {} of {service}{pod} on {hostname}", truncate_id(task, false))
}

pub(super) fn canary_tasks(
    statuses: &[v1::SecretDelivery],
) -> impl Iterator<Item = &v1::CanaryInfo> {
    statuses.iter().flat_map(|status| &status.trial).flat_map(|info| &info.canaries)
}

fn format_seconds(time: Duration) -> String {
    humantime::format_duration(Duration::from_secs(time.as_secs())).to_string()
}

impl Judge {
    pub(super) fn new(soak_time: Duration, has_check: bool) -> Self {
        Self {
            soak_time,
            lineages: BTreeMap::new(),
            has_restart: false,
            has_check,
            awaiting_health_since: None,
        }
    }

    /// Assesses the canaries' processes, and the health of their services.
    pub(super) fn assess(
        &mut self,
        statuses: &[v1::SecretDelivery],
        rollouts: &[v1::RolloutInfo],
        now: Duration,
    ) -> Assessment {
        let assessment = self.assess_processes(statuses, now);
        let rollouts: Vec<_> = rollouts
            .iter()
            .filter(|rollout| {
                canary_tasks(statuses).any(|canary| canary.service == rollout.service)
            })
            .collect();
        for rollout in &rollouts {
            if matches!(rollout.phase(), Phase::Failed | Phase::Held | Phase::Unknown) {
                return Assessment::Failed(read_wait::describe_rollout(rollout));
            }
        }

        let unhealthy = canary_tasks(statuses).find_map(|canary| {
            rollouts.iter().find_map(|rollout| rollout.canary_doubts.get(&canary.task))
        });
        let (Assessment::Passed(_), Some(unhealthy)) = (&assessment, unhealthy) else {
            return assessment;
        };
        let waited = now.saturating_sub(*self.awaiting_health_since.get_or_insert(now));
        if unhealthy.is_monitored || waited < RESTART_TIMEOUT {
            Assessment::Pending(unhealthy.text.clone())
        } else {
            Assessment::Failed(unhealthy.text.clone())
        }
    }

    fn assess_processes(&mut self, statuses: &[v1::SecretDelivery], now: Duration) -> Assessment {
        let mut evidence = Vec::new();
        let mut pending = None;
        for status in statuses {
            let Some(info) = &status.trial else {
                return Assessment::Failed("the canary is no longer active".to_owned());
            };
            for canary in &info.canaries {
                match self.assess_task(status, info.version, canary, now) {
                    Assessment::Passed(lines) => evidence.extend(lines),
                    Assessment::Pending(awaited) => pending = pending.or(Some(awaited)),
                    failed @ Assessment::Failed(_) => return failed,
                }
            }
        }
        match pending {
            Some(awaited) => Assessment::Pending(awaited),
            None if evidence.is_empty() => {
                Assessment::Failed("no canary task has the secret any more".to_owned())
            }
            None => Assessment::Passed(evidence),
        }
    }

    fn assess_task(
        &mut self,
        status: &v1::SecretDelivery,
        version: u64,
        canary: &v1::CanaryInfo,
        now: Duration,
    ) -> Assessment {
        let report = TaskReport::new(status, version, canary);
        self.has_restart |= canary.may_move;
        let lineage = match self.lineages.entry((status.id.clone(), canary.task.clone())) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let processes: Vec<_> = report.live_readers().cloned().collect();
                if canary.end.is_some() || processes.is_empty() {
                    return report.assess_before_soak(self.read_timeout(), now);
                }
                entry.insert(Lineage { first_seen: now, processes, inconclusive_since: None })
            }
        };
        lineage.assess(&report, self.soak_time, self.has_check, now)
    }

    fn read_timeout(&self) -> Duration {
        let timeout = self.soak_time.max(MIN_READ_TIMEOUT);
        if self.has_restart { timeout.saturating_add(RESTART_TIMEOUT) } else { timeout }
    }
}

impl Lineage {
    /// Whether the process belongs to this lineage.
    /// A child that has inherited the value reports the time of its parent's read.
    fn includes(&self, process: &v1::Holder) -> bool {
        self.processes.iter().any(|known| known.pid == process.pid || known.at == process.at)
    }

    fn assess(
        &mut self,
        report: &TaskReport<'_>,
        soak_time: Duration,
        has_check: bool,
        now: Duration,
    ) -> Assessment {
        let TaskReport { name, version, canary, .. } = *report;
        let survivors: Vec<_> =
            report.live_readers().filter(|process| self.includes(process)).cloned().collect();
        let v1::Holder { program, pid, .. } =
            survivors.first().or(self.processes.first()).cloned().unwrap_or_default();
        let uptime = now.saturating_sub(self.first_seen);
        let is_complete = report.is_complete();
        let have_readers_exited = is_complete && survivors.is_empty();
        if canary.end.is_some() || !canary.is_running || have_readers_exited {
            let (program, pid) = match &canary.end {
                Some(exit) => (&exit.program, exit.pid),
                None => (&program, pid),
            };
            return Assessment::Failed(format!(
                "{program}, pid {pid}, exited {} after it had read version {version} of {name}",
                format_seconds(uptime)
            ));
        }
        if is_complete {
            self.processes = survivors;
        }

        if uptime < soak_time {
            return Assessment::Pending(format!(
                "{name}: {program}, pid {pid}, has read it; {} left",
                format_seconds(soak_time - uptime)
            ));
        }

        let Some(reason) = report.inconclusive_reason(has_check) else {
            self.inconclusive_since = None;
            return Assessment::Passed(vec![format!(
                "{name}: {program}, pid {pid}, has read it, and still runs after {}",
                format_seconds(soak_time)
            )]);
        };
        if now.saturating_sub(*self.inconclusive_since.get_or_insert(now)) < INCONCLUSIVE_TIMEOUT {
            Assessment::Pending(reason)
        } else {
            Assessment::Failed(reason)
        }
    }
}

impl<'a> TaskReport<'a> {
    fn new(status: &'a v1::SecretDelivery, version: u64, canary: &'a v1::CanaryInfo) -> Self {
        let files = status
            .tasks
            .iter()
            .filter(|file| file.task == canary.task && file.entitled == version)
            .collect();
        Self { name: &status.name, version, canary, files }
    }

    fn reads(&self) -> impl Iterator<Item = &v1::SecretReads> {
        self.files.iter().filter_map(|file| file.reads.as_ref())
    }

    /// The running processes that have the canary version.
    fn live_readers(&self) -> impl Iterator<Item = &v1::Holder> {
        self.reads()
            .flat_map(|reads| &reads.readers)
            .filter(|process| process.version == self.version)
    }

    /// Whether the node has answered for every file, so that an unlisted process has exited.
    fn is_complete(&self) -> bool {
        !self.files.is_empty()
            && self.files.iter().all(|file| {
                file.connected && file.reads.as_ref().is_some_and(|reads| reads.checked)
            })
    }

    /// Assesses a task in which no process has started its soak.
    fn assess_before_soak(&self, read_timeout: Duration, now: Duration) -> Assessment {
        let Self { name, version, canary, .. } = *self;
        let location = describe_task(canary);
        if let Some(v1::ProgramEnd { program, pid, .. }) = &canary.end {
            return Assessment::Failed(format!(
                "{program}, pid {pid}, exited just after it got version {version} of {name}"
            ));
        }
        if !canary.is_running && !canary.may_move {
            return Assessment::Failed(format!(
                "{location} exited before a program ran with version {version} of {name}"
            ));
        }
        if now < read_timeout {
            return Assessment::Pending(format!("{name}: waiting for a read in {location}"));
        }
        Assessment::Failed(match self.reads().find(|read| read.version == version) {
            Some(read) => format!(
                "{} has read version {version} of {name} in {location}, but then exited",
                read.program
            ),
            None if !self.is_complete() && canary.is_running => self.unresponsive_message(),
            None => format!(
                "in {}, no program of {location} has read version {version} of {name} (--canary-task chooses others)",
                format_seconds(read_timeout)
            ),
        })
    }

    /// Why the task cannot pass although it has survived the soak.
    fn inconclusive_reason(&self, has_check: bool) -> Option<String> {
        let Self { name, version, canary, .. } = *self;
        let location = describe_task(canary);
        for old in self.files.iter().flat_map(|file| readers::outdated(file)) {
            if hold_kind_from_proto(old) == HoldKind::Variable {
                return Some(format!(
                    "in {location}, {} has version {} of {name} in a variable, which only --on-rotate restart replaces",
                    old.program, old.version
                ));
            }
            // Old workers may be draining long connections. Only `--check` can distinguish that
            // from a rejected reload.
            if !has_check {
                return Some(format!(
                    "in {location}, {}, pid {}, still has version {} of {name}, so the program may have rejected the new version; verify it with --check",
                    old.program, old.pid, old.version
                ));
            }
        }
        let is_current = self.files.iter().all(|file| {
            file.version == version && (has_check || readers::is_outdated(file) == Verdict::No)
        });
        if self.is_complete() && is_current { None } else { Some(self.unresponsive_message()) }
    }

    fn unresponsive_message(&self) -> String {
        let location = describe_task(self.canary);
        format!("cannot assess {location}, because its node does not respond")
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
        let (readers, holders) =
            processes.iter().map(holder).partition(|process| process.version == 9);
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

    /// The assessment of the last poll. Each poll comes with its time in seconds.
    fn last(polls: &[(u64, v1::SecretDelivery)]) -> String {
        let mut judge = Judge::new(Duration::from_secs(30), false);
        let mut assessments: Vec<_> = polls
            .iter()
            .map(|(at, status)| {
                judge.assess_processes(std::slice::from_ref(status), Duration::from_secs(*at))
            })
            .collect();
        let last = assessments.pop().unwrap();
        assert!(
            assessments.iter().all(|earlier| matches!(earlier, Assessment::Pending(_))),
            "{assessments:?}"
        );
        format!("{last:?}")
    }

    #[test]
    fn the_soak_starts_at_the_read_and_a_child_process_may_complete_it() {
        let polls = [
            (0, status(&[(1, 8, 0)])),
            (20, status(&[(1, 9, 5)])),
            (49, status(&[(2, 9, 5)])),
            (50, status(&[(2, 9, 6)])),
        ];
        assert_eq!(
            last(&polls),
            r#"Passed(["db: app, pid 2, has read it, and still runs after 30s"])"#
        );
    }

    #[test]
    fn an_unrelated_reader_does_not_count_as_a_survivor() {
        let found = last(&[(0, status(&[(1, 9, 5)])), (3, status(&[(2, 9, 6)]))]);
        assert_eq!(found, r#"Failed("app, pid 1, exited 3s after it had read version 9 of db")"#);
    }

    #[test]
    fn a_canary_fails_without_evidence() {
        let unread = status(&[(1, 8, 0)]);
        assert!(
            last(&[(29, unread.clone()), (30, unread)]).starts_with("Failed(\"in 30s, no program")
        );
        let refused = status(&[(1, 9, 5), (2, 8, 0)]);
        assert!(
            last(&[(0, refused.clone()), (30, refused.clone()), (40, refused)])
                .contains("Failed(\"in task")
        );
        let mut offline = status(&[(1, 9, 5)]);
        offline.tasks[0].connected = false;
        assert!(
            last(&[(0, status(&[(1, 9, 5)])), (30, offline.clone()), (40, offline)])
                .starts_with("Failed(\"cannot assess")
        );
    }
}
