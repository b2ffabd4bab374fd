//! What a manager reports for metrics and health checks.
//!
//! Invariant: all values come from memory, so a scrape reports the problems that the previous scrape
//! collected. The number of series is independent of the number of secrets. It grows with the number
//! of managers only on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use keyhole_state::problems::{ProblemKind, Severity};
use keyhole_state::{Cluster, Scope, State};
use keyhole_wire::metrics::{DaemonReport, Family, Histogram, MetricsPage, duration_histogram};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::operator::locked;
use super::operator::problems::{self, ProblemViewer};
use crate::authz::{Authorized, OwnWork};
use crate::ca;
use crate::manager::Manager;
use crate::raft::{FollowerProgress, RaftStatus};

/// How long the leader may take to confirm that it reaches a majority. Many health checks wait only
/// one second for the whole answer.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(800);

/// After this time, a list of problems is stale.
const PROBLEM_LIST_TIMEOUT: Duration = Duration::from_secs(300);
/// The pause between two lists, as a multiple of the time that the last one took. Each list polls
/// all nodes.
const PROBLEMS_PAUSE_FACTOR: u32 = 20;

/// How long gRPC requests have taken, by method and code.
pub(crate) type RequestDurations =
    Family<[(&'static str, &'static str); 2], Histogram, fn() -> Histogram>;

pub(crate) fn new_request_durations() -> RequestDurations {
    Family::new_with_constructor(duration_histogram)
}

/// The report of a manager that waits for its unlock key.
pub(crate) struct LockedReport;

impl DaemonReport for LockedReport {
    fn collect_metrics(&self, page: &mut MetricsPage) {
        report_locked(page, true);
        report_problems(page, &ProblemCounts::only(ProblemKind::Locked));
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        std::future::ready(Err(locked().message().to_owned())).boxed()
    }
}

fn report_locked(page: &mut MetricsPage, locked: bool) {
    let help = "Whether this manager is locked";
    page.gauge("manager_locked", help, locked.into());
}

/// The report of a manager that refuses all requests, with the reason.
pub(crate) struct RefusingReport(pub(crate) String);

impl DaemonReport for RefusingReport {
    fn collect_metrics(&self, page: &mut MetricsPage) {
        report_locked(page, false);
        report_has_leader(page, false);
        report_problems(page, &unknown_problems());
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        std::future::ready(Err(self.0.clone())).boxed()
    }
}

/// The report of a manager that serves requests.
pub(crate) struct ServingReport {
    manager: Arc<Manager>,
    by: Authorized<OwnWork>,
    requests: RequestDurations,
    problems: Arc<Mutex<ProblemCache>>,
}

/// The number of problems of each kind that has any.
#[derive(Clone, Default)]
struct ProblemCounts {
    all: BTreeMap<String, u32>,
    in_progress: BTreeMap<String, u32>,
}

impl ProblemCounts {
    fn only(kind: ProblemKind) -> Self {
        Self { all: [(kind.as_str().to_owned(), 1)].into(), ..Self::default() }
    }
}

#[derive(Default)]
struct ProblemCache {
    /// The last list, and when it was begun.
    last: Option<(Instant, ProblemCounts)>,
    sections: Vec<keyhole_proto::v1::SectionReport>,
    is_refreshing: bool,
    not_before: Option<Instant>,
}

fn unknown_problems() -> ProblemCounts {
    ProblemCounts::only(ProblemKind::Unknown)
}

fn report_problems(page: &mut MetricsPage, counts: &ProblemCounts) {
    let series = ProblemKind::ALL
        .iter()
        .filter(|kind| **kind != ProblemKind::NotShown)
        .map(|kind| (kind.as_str(), f64::from(*counts.all.get(kind.as_str()).unwrap_or(&0))));
    let help = "Problems in `keyhole status`, by kind. Followers do not report it";
    page.gauges("problems", help, "kind", series);
    let series = [ProblemKind::Rollout, ProblemKind::StillInUse]
        .map(ProblemKind::as_str)
        .map(|kind| (kind, f64::from(*counts.in_progress.get(kind).unwrap_or(&0))));
    let help = "Problems that are a normal part of a healthy rollout, by kind";
    page.gauges("problems_in_progress", help, "kind", series);

    // A label of `problems` would break the released rules, which compare it with the gauge above.
    let series = ProblemKind::ALL.iter().map(|kind| {
        let severity = match kind.severity() {
            Severity::Note => 0.0,
            Severity::Warning => 1.0,
            Severity::Critical => 2.0,
        };
        (kind.as_str(), severity)
    });
    let help = "The severity of each kind of problem: 0 for a note, 1 for a warning, 2 if critical";
    page.gauges("problem_severity", help, "kind", series);
}

/// Collects the list for the next scrape.
async fn refresh_problems(manager: Arc<Manager>, cache: Arc<Mutex<ProblemCache>>) {
    let started = Instant::now();
    let by = Authorized::for_own_work(manager.own.member);
    let is_current = manager.catch_up_briefly().await;
    let viewer = ProblemViewer { scope: &Scope::ALL, sees_cluster: true, skip_unused: false };
    let (counts, sections) = match problems::list(&manager, &by, viewer, is_current).await {
        Ok(list) => {
            let mut counts = ProblemCounts::default();
            for problem in list.problems {
                if problem.is_progress {
                    *counts.in_progress.entry(problem.kind.clone()).or_default() += 1;
                }
                *counts.all.entry(problem.kind).or_default() += 1;
            }
            (counts, list.sections)
        }
        Err(_) => (unknown_problems(), Vec::new()),
    };
    let not_before =
        Some(started + (started.elapsed() * PROBLEMS_PAUSE_FACTOR).min(PROBLEM_LIST_TIMEOUT / 10));
    *cache.lock() =
        ProblemCache { last: Some((started, counts)), sections, is_refreshing: false, not_before };
}

impl ServingReport {
    pub(crate) fn new(manager: Arc<Manager>, requests: RequestDurations) -> Self {
        let by = Authorized::for_own_work(manager.own.member);
        Self { manager, by, requests, problems: Arc::default() }
    }

    fn problems(&self) -> ProblemCounts {
        let mut cache = self.problems.lock();
        if !cache.is_refreshing && cache.not_before.is_none_or(|at| at <= Instant::now()) {
            cache.is_refreshing = true;
            tokio::spawn(refresh_problems(self.manager.clone(), self.problems.clone()));
        }
        let recent = cache.last.as_ref().filter(|(at, _)| at.elapsed() < PROBLEM_LIST_TIMEOUT);
        recent.map_or_else(unknown_problems, |(_, counts)| counts.clone())
    }

    async fn check(&self) -> Result<(), String> {
        if let Some(status) = self.manager.missing_keys_error() {
            return Err(status.message().to_owned());
        }
        let confirmed = timeout(CONFIRM_TIMEOUT, self.manager.catch_up(&self.by)).await;
        confirmed.unwrap_or_else(|_elapsed| {
            Err("no quorum: no leader can reach a majority of the managers".to_owned())
        })
    }
}

impl DaemonReport for ServingReport {
    fn collect_metrics(&self, page: &mut MetricsPage) {
        let manager = &self.manager;
        let by = &self.by;
        report_locked(page, false);
        let status = manager.replica_status(by);
        report_raft(page, &status, manager.is_partitioned());
        if status.is_leader || status.leader.is_none() || manager.is_partitioned() {
            report_problems(page, &self.problems());
            let sections = self.problems.lock().sections.clone();
            let last = sections.iter().map(|report| {
                (report.section.clone(), Duration::from_nanos(report.last_success).as_secs_f64())
            });
            let help =
                "Time of a section's last complete sync from its external store; 0 if unknown";
            page.gauges("sync_last_success_timestamp_seconds", help, "section", last);
        }

        let replica = manager.own_replica(by);
        let help = "Leader changes seen by this manager";
        page.counter("raft_leader_changes", help, replica.leader_changes());
        let help = "Latency of the database's writes to disk";
        page.add("store_commit_duration_seconds", help, replica.store().commit_durations());
        let help = "Latency of requests until the response begins";
        page.add("request_duration_seconds", help, self.requests.clone());
        let help = "Audit events buffered in memory because they cannot be written";
        page.gauge("audit_waiting_lines", help, manager.audit.pending_lines() as f64);
        let help = "Audit events lost because the buffer was full";
        page.counter("audit_lost_lines", help, manager.audit.lost_lines());
        let help = "Managers whose secrets or settings differ from those of the leader";
        page.gauge("state_digest_mismatch", help, manager.diverged_peers.load(Relaxed) as f64);

        let joined = manager.view(by, |state| {
            if let Some(cluster) = state.cluster() {
                report_cluster(page, state, cluster);
            }
            state.nodes().len()
        });
        let nodes = [("joined", joined), ("connected", manager.sessions.connected_count())];
        let help =
            "Nodes that have joined the cluster, and nodes that are connected to this manager";
        page.gauges("nodes", help, "state", nodes.map(|(state, count)| (state, count as f64)));

        let ca = manager.view(by, |state| Some(ca::expires_at(&state.cluster()?.ca_certificate)));
        let manager_expiry = manager.tls.identity().map(|identity| identity.subject().not_after);
        let certificates = [("ca", ca), ("manager", manager_expiry)].into_iter();
        let expiries = certificates.filter_map(|(kind, expiry)| Some((kind, expiry? as f64)));
        let help = "When certificates expire, in seconds since 1970";
        page.gauges("certificate_expiry_timestamp_seconds", help, "kind", expiries);
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        self.check().boxed()
    }
}

fn report_has_leader(page: &mut MetricsPage, has_leader: bool) {
    page.gauge("manager_has_leader", "Whether this manager knows a leader", has_leader.into());
}

fn report_raft(page: &mut MetricsPage, raft: &RaftStatus, is_partitioned: bool) {
    // A manager that is cut off still reports the last leader.
    let has_leader = raft.leader.is_some() && !is_partitioned;
    report_has_leader(page, has_leader);
    if !has_leader || raft.is_leader {
        let tolerance = if has_leader { failure_tolerance(raft) } else { -1.0 };
        let help = "How many more voting managers the cluster can lose; negative without a quorum";
        page.gauge("cluster_failure_tolerance", help, tolerance);
    }
    let per_follower = |value: fn(&RaftStatus, &FollowerProgress) -> f64| {
        raft.followers.iter().map(move |(peer, progress)| (peer.to_string(), value(raft, progress)))
    };
    let help = "How long ago a manager answered the leader. Only the leader reports it";
    page.gauges(
        "raft_peer_last_contact_seconds",
        help,
        "peer",
        per_follower(|_, peer| {
            peer.since_contact.map_or(f64::INFINITY, |silent| silent.as_secs_f64())
        }),
    );
    let help = "Log entries that a manager is missing. Only the leader reports it";
    page.gauges(
        "raft_peer_behind_entries",
        help,
        "peer",
        per_follower(|raft, peer| raft.last_log.saturating_sub(peer.matched) as f64),
    );
}

/// How many more voters may become unreachable until a majority is missing.
fn failure_tolerance(raft: &RaftStatus) -> f64 {
    let reached = |id: &&u64| {
        **id == raft.member || raft.followers.get(*id).is_some_and(FollowerProgress::is_reachable)
    };
    let needed = raft.voters.len() / 2 + 1;
    raft.voters.iter().filter(reached).count() as f64 - needed as f64
}

fn report_cluster(page: &mut MetricsPage, state: &State, cluster: &Cluster) {
    let used = state.value_bytes() as f64 / cluster.quota_bytes as f64;
    page.gauge("secret_quota_used_ratio", "Used part of the quota for secret values", used);
    let at = cluster.last_backup_at.unwrap_or_default().0 as f64 / 1e9;
    let help = "When the last complete backup began, in seconds since 1970; 0 if there was none";
    page.gauge("last_backup_timestamp_seconds", help, at);
}
