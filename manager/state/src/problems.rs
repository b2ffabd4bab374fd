//! Lists everything that needs attention. `keyhole status`, the metrics and the alerts all use this
//! list.
//!
//! Invariant: anything that could not be checked is a problem too, so an empty list means that all
//! is well.

use keyhole_domain::{NodeId, Timestamp};

use crate::date::format_date;
use crate::{ScopedState, Secret};

mod cluster;
mod facts;
mod fallbacks;
mod incidents;
mod kind;
mod late_opens;
mod nodes;
mod projects;
mod rotations;
mod secrets;
mod services;
mod stores;

pub use facts::{
    ClusterFacts, Expiry, LateOpens, ManagerFacts, NodePollResult, OldVersionUse, Outage,
    ProblemFacts, RefusedStart, RotatorFacts, SectionFacts, TaskWithoutFiles, UnknownVersionUse,
};
pub use fallbacks::FallbackOutlook;
pub use kind::{Problem, ProblemKind, Severity, Symptom};

const SECOND_NANOS: u64 = 1_000_000_000;
const MINUTE_NANOS: u64 = 60 * SECOND_NANOS;
const HOUR_NANOS: u64 = 60 * MINUTE_NANOS;
const DAY_NANOS: u64 = 24 * HOUR_NANOS;
/// A value or certificate is listed when it expires within this time. Automatic renewal happens
/// earlier.
pub const EXPIRY_WARNING_NANOS: u64 = 14 * DAY_NANOS;
/// A rotation may be this late.
const ROTATION_GRACE_NANOS: u64 = 5 * MINUTE_NANOS;

/// How long before its expiry a certificate is listed. ACME clients renew when a third is left.
pub fn expiry_warning_nanos(lifetime_nanos: u64) -> u64 {
    EXPIRY_WARNING_NANOS.min(lifetime_nanos / 4)
}

/// The problems that are visible in a scope, most severe first.
pub fn problems(visible: ScopedState<'_>, facts: &ProblemFacts) -> Vec<Problem> {
    let mut collector = Collector { visible, facts, problems: Vec::new() };
    match &facts.cluster {
        Some(cluster) => collector.check_cluster(cluster),
        None => collector.add(Problem::new(
            ProblemKind::NotShown,
            "",
            "your role or scope does not show the whole cluster",
            "keyhole context inspect",
        )),
    }
    // Without a quorum, this manager's state may be stale, and its nodes have disconnected. Below the
    // floor, it has no nodes.
    let has_quorum = facts.cluster.as_ref().is_none_or(|cluster| cluster.has_quorum);
    if has_quorum && !collector.visible.state.is_below_floor() {
        collector.check_nodes();
        collector.check_namesakes();
        collector.check_clones();
        collector.check_tasks();
        collector.problems.extend(facts.rollouts.iter().cloned());
        collector.check_fallbacks();
        collector.check_mismatches();
        collector.check_refused_starts();
        collector.check_projects();
        collector.check_constraints();
        collector.check_inherited_placements();
        collector.check_old_versions();
        collector.check_unknown_versions();
        collector.check_expiries();
        collector.check_split_pairs();
        collector.check_rotations();
        collector.check_unstarted_rotators();
        collector.check_canary_versions();
        collector.check_syncs();
        collector.check_unused();
    }
    let mut problems = collector.problems;
    problems.sort_by_key(|problem| (problem.severity(), problem.kind));
    incidents::link(&mut problems);
    problems
}

struct Collector<'a> {
    visible: ScopedState<'a>,
    facts: &'a ProblemFacts,
    problems: Vec<Problem>,
}

impl Collector<'_> {
    fn add(&mut self, problem: Problem) {
        self.problems.push(problem);
    }

    fn age_nanos(&self, at: Timestamp) -> u64 {
        self.facts.now.0.saturating_sub(at.0)
    }

    /// Whether `expiry` has passed, or will within the period. Zero stands for no expiry.
    fn expires_within(&self, period_nanos: u64, expiry: Timestamp) -> bool {
        let has_expiry = expiry.0 != 0;
        has_expiry && expiry.0 <= self.facts.now.0.saturating_add(period_nanos)
    }

    fn has_expired(&self, expiry: Timestamp) -> bool {
        self.expires_within(0, expiry)
    }

    fn hostname(&self, node: NodeId) -> String {
        let record = self.visible.state.nodes().get(&node);
        record.map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }

    fn expiry_problem(
        &self,
        subject: &'static str,
        name: &str,
        at: Timestamp,
        detail: &str,
        command: &str,
    ) -> Problem {
        let (kind, when) = match at.0.checked_sub(self.facts.now.0) {
            Some(remaining_nanos @ 1..) => {
                (ProblemKind::ExpiresSoon, format!("in {}", short_duration(remaining_nanos)))
            }
            _ => (ProblemKind::Expired, format!("{} ago", short_duration(self.age_nanos(at)))),
        };
        let text = format!("{when}, {}; {detail}", format_date(at));
        Problem { subject, at, ..Problem::new(kind, name, text, command) }
    }
}

fn status_command(secret: &Secret) -> String {
    format!("keyhole secret status {}", secret.name)
}

/// Formats a duration compactly, such as `6 h`.
pub fn short_duration(nanos: u64) -> String {
    if nanos < HOUR_NANOS {
        format!("{} min", nanos / MINUTE_NANOS)
    } else if nanos < 2 * DAY_NANOS {
        format!("{} h", nanos / HOUR_NANOS)
    } else {
        format!("{} days", nanos / DAY_NANOS)
    }
}
