//! The ids of a rotator's runs, which act as fencing tokens at the source of a credential.
//!
//! Invariant: a newer run has the lexically greater id, because sources compare ids as text.

use keyhole_domain::Revision;

use super::PlanError;
use crate::State;

pub fn format_run(state: &State, run: Revision) -> String {
    let era = if run.incarnation == state.revision().incarnation { era(state) } else { 0 };
    format!("{era:012}-{:020}", run.index)
}

/// Parses the output of [`format_run`]. A run of another era gets incarnation 0, so it is older
/// than every current run.
pub fn parse_run(state: &State, text: &str) -> Result<Revision, PlanError> {
    let (run_era, index): (u64, u64) = text
        .split_once('-')
        .and_then(|(era, index)| Some((era.parse().ok()?, index.parse().ok()?)))
        .ok_or_else(|| PlanError::invalid(format!("invalid rotator run id {text:?}")))?;
    let incarnation = if run_era == era(state) { state.revision().incarnation } else { 0 };
    Ok(Revision { incarnation, index })
}

/// Returns the first part of a run's id: the Unix time, in seconds, of the cluster's creation or
/// last restore. The incarnation is not enough, because it is 1 in every new cluster, and the
/// source may remember runs of an earlier one.
fn era(state: &State) -> u64 {
    let created = state.cluster().map_or(0, |cluster| cluster.created_at.0 / 1_000_000_000);
    created.max(state.revision().incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::TestCluster;

    #[test]
    fn ids_round_trip_and_sort_by_age() {
        let (TestCluster { state }, []) = TestCluster::with_secrets([]);
        let runs =
            [(0, 99), (1, 9), (1, 10)].map(|(incarnation, index)| Revision { incarnation, index });
        let ids = runs.map(|run| format_run(&state, run));
        assert!(ids.is_sorted());
        assert_eq!(ids[1], "000000001000-00000000000000000009");
        assert_eq!(ids.map(|id| parse_run(&state, &id).unwrap()), runs);
        assert!(parse_run(&state, "1000").is_err());
    }
}
