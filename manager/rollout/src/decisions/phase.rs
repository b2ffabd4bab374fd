//! Sums up how the latest change stands.

use keyhole_domain::NodeId;
use keyhole_state::{Finding, FindingKind, Mismatch, RolloutProgress};

use super::batch::Batch;
use super::obstacles::is_late;
use crate::facts::Facts;
use crate::status::{Status, finding};

/// The status of the latest change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Phase {
    /// No program is notified until this certificate matches its key.
    Held(Mismatch),
    /// The change does not work, or the rollout is paused.
    Failed(Finding),
    /// A replica has not yet been healthy for the monitor period.
    Waiting(Finding),
    /// It has been waiting for long, but nothing has failed.
    Late(Finding),
    /// This node has to answer first.
    Unanswered(NodeId),
    /// All updated replicas have been healthy for the monitor period.
    Healthy,
    /// There is no recent change.
    #[default]
    Idle,
}

/// The phase of a rollout in which nothing is broken.
pub(super) fn decide(facts: &Facts<'_>, batch: &Batch, progress: &RolloutProgress) -> Phase {
    let mut findings = Vec::from_iter(batch.obstacles.iter().filter_map(Status::finding));
    findings.sort_by_key(|finding| finding.kind);
    if let Some(&obstacle) = findings.iter().find(|obstacle| is_late(facts, obstacle, progress)) {
        Phase::Late(obstacle.clone())
    } else if let Some(node) = facts.unresponsive.first() {
        Phase::Unanswered(*node)
    } else if let Some(&obstacle) = findings.first() {
        Phase::Waiting(obstacle.clone())
    } else if let Some(new) = batch.steps.first() {
        Phase::Waiting(finding(&new.step.replica, FindingKind::Stopping, None))
    } else if let Some(refusal) = refused_notification(facts) {
        Phase::Failed(refusal)
    } else {
        Phase::Healthy
    }
}

/// A server that keeps an old version, because its node cannot notify it.
pub(crate) fn refused_notification(facts: &Facts<'_>) -> Option<Finding> {
    let mut servers = facts.replicas.servers();
    let replica = servers.find(|replica| replica.needs_update && replica.refusal.is_some())?;
    Some(finding(&replica.id, FindingKind::Refused, replica.refusal.as_deref()))
}
