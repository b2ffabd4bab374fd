//! Spares the search for replicas while the leader only watches them, which it does for ten minutes
//! after each change.
//!
//! Invariant: replicas are reused only if each change that the leader would act on is an event on this
//! node. Exits are never reused, and an operator's question always causes a search.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keyhole_domain::{AssignedTask, OnRotate};
use keyhole_proto::v1;

use super::HealthSources;
use super::replicas::{Replica, SEARCH_LIFETIME};

/// Just after a change, replicas reload and close old files, which causes no event.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// Counts the events of this node that can change the report on a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Activity {
    views: u64,
    reads: u64,
    runs: u64,
}

impl Activity {
    pub(super) fn now(sources: &HealthSources) -> Self {
        Self {
            views: sources.updater.publications(),
            reads: sources.readers.recorded_reads(),
            runs: sources.exits.changes(),
        }
    }
}

/// The last search of each service whose replicas were all quiet.
#[derive(Debug, Default)]
pub(super) struct QuietServices(BTreeMap<String, Search>);

#[derive(Debug)]
struct Search {
    request: v1::HealthQuestion,
    /// Since when the leader has asked the same, and each search has found the replicas quiet.
    quiet_since: Instant,
    began: Instant,
    activity: Activity,
    replicas: Vec<Replica>,
}

impl QuietServices {
    pub(super) fn forget_old(&mut self, now: Instant) {
        // A search that has only just expired still knows since when its service is quiet.
        self.0.retain(|_, search| now - search.began < SEARCH_LIFETIME + SETTLE_TIME);
    }

    /// Call this before the requests about one service are merged.
    pub(super) fn note_requests(&mut self, requests: &[v1::HealthQuestion]) {
        for from_operator in requests.iter().filter(|request| !request.may_repeat) {
            self.0.remove(&from_operator.service);
        }
    }

    /// The replicas of the last search, if a new one would find the same.
    pub(super) fn reuse(
        &self,
        request: &v1::HealthQuestion,
        activity: Activity,
        now: Instant,
    ) -> Option<Vec<Replica>> {
        let search = self.0.get(&request.service)?;
        let is_current = (&search.request, search.activity) == (request, activity)
            && search.began - search.quiet_since >= SETTLE_TIME
            && now - search.began < SEARCH_LIFETIME;
        is_current.then(|| search.replicas.clone())
    }

    /// `activity` must be from before the search, so that an event during it causes another.
    pub(super) fn record(
        &mut self,
        request: &v1::HealthQuestion,
        activity: Activity,
        began: Instant,
        replicas: &[Replica],
    ) {
        let previous = self.0.remove(&request.service).filter(|search| search.request == *request);
        let are_quiet = replicas.iter().all(|replica| is_quiet(&replica.report, &replica.assigned));
        if request.orders.is_empty() && are_quiet {
            let search = Search {
                request: request.clone(),
                quiet_since: previous.map_or(began, |search| search.quiet_since),
                began,
                activity,
                replicas: replicas.to_vec(),
            };
            self.0.insert(request.service.clone(), search);
        }
    }
}

/// Whether the leader waits for nothing but the replica's exit. A health check and a unit's reload fail
/// without an event, and so does the exit of a worker that has an old version.
fn is_quiet(report: &v1::ReplicaReport, assigned: &AssignedTask) -> bool {
    let is_paced = assigned.on_rotate.is_some();
    report.health() == v1::ReplicaHealth::Healthy
        && !report.is_checked
        && !report.awaits_notification
        && !assigned.is_canary
        && assigned.on_rotate != Some(OnRotate::Reload)
        && !(is_paced && report.is_outdated)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn from_leader() -> v1::HealthQuestion {
        v1::HealthQuestion { service: "web".into(), may_repeat: true, ..Default::default() }
    }

    /// Returns the time of the last search, too.
    fn settled(request: &v1::HealthQuestion) -> (QuietServices, Instant) {
        let (mut quiet, start) = (QuietServices::default(), Instant::now());
        for at in [start, start + SETTLE_TIME - SECOND, start + SETTLE_TIME] {
            assert!(quiet.reuse(request, Activity::default(), at).is_none());
            quiet.record(request, Activity::default(), at, &[]);
        }
        (quiet, start + SETTLE_TIME)
    }

    #[test]
    fn a_search_is_reused_until_an_event_another_question_or_its_age() {
        let (request, calm) = (from_leader(), Activity::default());
        let (quiet, searched) = settled(&request);
        assert!(quiet.reuse(&request, calm, searched + SEARCH_LIFETIME - SECOND).is_some());
        assert!(quiet.reuse(&request, calm, searched + SEARCH_LIFETIME).is_none());
        assert!(quiet.reuse(&request, Activity { runs: 1, ..calm }, searched).is_none());
        assert!(
            quiet.reuse(&v1::HealthQuestion { change: 1, ..request }, calm, searched).is_none()
        );
    }

    #[test]
    fn a_replica_that_can_fail_without_an_event_is_never_quiet() {
        let healthy =
            v1::ReplicaReport { health: v1::ReplicaHealth::Healthy.into(), ..Default::default() };
        let assigned = |on_rotate| AssignedTask {
            id: "0".repeat(25).parse().unwrap(),
            service: "web".parse().unwrap(),
            grants: [].into(),
            rejected: None,
            on_rotate,
            is_canary: false,
        };
        assert!(is_quiet(&healthy, &assigned(None)));
        assert!(is_quiet(&healthy, &assigned(Some(OnRotate::Restart))));
        assert!(!is_quiet(&healthy, &assigned(Some(OnRotate::Reload))));
        assert!(!is_quiet(&v1::ReplicaReport { is_checked: true, ..healthy }, &assigned(None)));
    }

    #[test]
    fn an_operator_always_causes_a_search() {
        let (mut quiet, searched) = settled(&from_leader());
        quiet.note_requests(&[v1::HealthQuestion { may_repeat: false, ..from_leader() }]);
        assert!(quiet.reuse(&from_leader(), Activity::default(), searched).is_none());
    }

    #[test]
    fn an_order_always_causes_a_search() {
        let request = v1::HealthQuestion { orders: vec![Default::default()], ..from_leader() };
        let (quiet, searched) = settled(&request);
        assert!(quiet.reuse(&request, Activity::default(), searched).is_none());
    }
}
