//! Keeps `--wait=read` from succeeding only because nothing is left to complain about.
//!
//! Invariant: a service whose rollout was open leaves the wait with a verdict, and never by disappearing.

use std::collections::BTreeSet;

use keyhole_proto::v1::{self, rollout_info::Phase};

/// The services that still owe the wait a replica which works with the new version.
#[derive(Default)]
pub(super) struct MissingWitnesses {
    services: BTreeSet<String>,
}

impl MissingWitnesses {
    /// Takes in a poll, and returns the services that have disappeared without a witness.
    pub(super) fn update(&mut self, rollouts: &[v1::RolloutInfo]) -> Vec<String> {
        for rollout in rollouts {
            let is_open = rollout.awaited_witness.is_some()
                || matches!(rollout.phase(), Phase::Waiting | Phase::Unknown | Phase::Failed);
            if rollout.needs_witness && is_open {
                self.services.insert(rollout.service.clone());
            } else {
                self.services.remove(&rollout.service);
            }
        }
        let is_gone = |name: &&String| rollouts.iter().all(|rollout| rollout.service != **name);
        self.services.iter().filter(is_gone).cloned().collect()
    }
}
