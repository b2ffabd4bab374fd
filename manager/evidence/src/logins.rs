//! How many logins show that each service has logged in (docs/decisions.md#compose-databases).
//!
//! A database knows a client's address, but not its service. A task has at most one address there.

use std::collections::BTreeSet;

use keyhole_domain::ServiceId;
use keyhole_state::{LookupIntent, Secret, State};

use crate::Reports;
use crate::holders::current_readers;

/// Logins with the current version from this many addresses include one of each running service.
pub fn proving_addresses(state: &State, reports: &Reports, secret: &Secret) -> usize {
    let readers: BTreeSet<ServiceId> = current_readers(state, reports, secret)
        .filter_map(|name| Some(state.find_service(name, LookupIntent::Grant).ok()?.id))
        .collect();
    let services: BTreeSet<ServiceId> = state
        .secret_and_results(secret.id)
        .flat_map(|carrier| state.users_of(carrier.id))
        .map(|service| service.id)
        .collect();
    let mut replicas = Vec::new();
    let mut jobs = 0;
    for service in services {
        match state.tasks_of_service(service).running().count() {
            0 => jobs += usize::from(readers.contains(&service)),
            count => replicas.push(count),
        }
    }
    more_than_the_others(&replicas, jobs)
}

/// One more than all services but the smallest running one could account for. `jobs` have ended,
/// but may have logged in.
fn more_than_the_others(replicas: &[usize], jobs: usize) -> usize {
    let Some(smallest) = replicas.iter().min() else { return 1 };
    replicas.iter().sum::<usize>() - smallest + jobs + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_and_jobs_cannot_stand_in_for_another_service() {
        assert_eq!(more_than_the_others(&[3], 0), 1);
        assert_eq!(more_than_the_others(&[], 2), 1);
        assert_eq!(more_than_the_others(&[1, 1], 0), 2);
        assert_eq!(more_than_the_others(&[3, 1], 0), 4);
        assert_eq!(more_than_the_others(&[1], 1), 2);
    }
}
