//! Recognises a service that was down before a change, as when its password had changed at the source first.
//! Keyhole then advises no rollback.

use keyhole_state::{ChangedSecret, Platform, RolloutProgress};

use super::{Health, Judge, Replica};

impl<'a> Judge<'a> {
    /// One of the replicas, if there are some and none of them serves.
    pub(super) fn outage(self) -> Option<&'a Replica> {
        let is_out = |replica| {
            matches!(self.effective_health(replica), Health::Unhealthy | Health::Starting)
        };
        if self.servers().all(is_out) { self.servers().next() } else { None }
    }

    pub(super) fn servers(self) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(|replica| replica.id.platform != Platform::Job)
    }

    /// Remembers the outage, because its evidence goes with the restarted replicas.
    pub(super) fn track_outage(self, progress: &mut RolloutProgress) {
        if !self.observed.unresponsive.is_empty() {
            return;
        }
        let failed = progress.failure.iter().flat_map(|failure| &failure.change.secrets);
        let latest = &self.rollout.change.secrets;
        let secrets = latest.iter().chain(failed.filter(|secret| !latest.contains(secret)));
        progress.down_before =
            secrets.filter(|secret| self.was_down_before(secret)).copied().collect();
    }

    /// Whether no replica was healthy with the previous version of a secret.
    pub(super) fn was_down_before(self, secret: &ChangedSecret) -> bool {
        let rollout = self.rollout;
        if rollout.progress.down_before.contains(secret) {
            return true;
        }
        // If version 2 fails and version 3 follows, both changes name version 1 as the previous one. The
        // outage before version 3 is then the work of version 2, and says nothing about version 1.
        let is_inherited = rollout.earlier.last().is_some_and(|last| last.secrets.contains(secret));
        rollout.change.secrets.contains(secret) && !is_inherited && self.outage_predates_change()
    }

    fn outage_predates_change(self) -> bool {
        let change = &self.rollout.change;
        let older: Vec<_> =
            self.servers().filter(|replica| replica.receipt.began_before(change)).collect();
        self.observed.unresponsive.is_empty()
            && !older.is_empty()
            && older.iter().all(|replica| self.was_unhealthy_before(replica))
    }

    fn was_unhealthy_before(self, replica: &Replica) -> bool {
        let change = &self.rollout.change;
        // Only Kubernetes knows when a check began to fail. Elsewhere, the check may have read the change.
        let is_onset_known =
            replica.id.platform == Platform::Pod || !replica.receipt.includes(change);
        if !is_onset_known || replica.health_since > change.at {
            return false;
        }
        match replica.health {
            Health::Unhealthy => true,
            // A replica that has been starting since a failed repair continues that outage.
            Health::Starting => !self.rollout.progress.down_before.is_empty(),
            Health::Healthy | Health::Unknown => false,
        }
    }
}
