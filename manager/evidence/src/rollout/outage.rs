//! Recognises a service that was down before a change, as when its password had changed at the source first.

use keyhole_state::{ChangedSecret, Platform, RolloutProgress};

use super::{Health, Judge, Replica};

impl Judge<'_> {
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
        // After a failed change, the next one inherits its previous version, which is not to blame.
        let is_inherited = rollout.earlier.last().is_some_and(|last| last.secrets.contains(secret));
        rollout.progress.down_before.contains(secret)
            || (rollout.change.secrets.contains(secret)
                && !is_inherited
                && self.outage_predates_change())
    }

    fn outage_predates_change(self) -> bool {
        let change = &self.rollout.change;
        // A replica that has been starting since a failed repair continues that outage.
        let was_repairing = !self.rollout.progress.down_before.is_empty();
        // Only Kubernetes knows when a check began to fail. Elsewhere, the check may have read the change.
        let was_unhealthy = |replica: &Replica| {
            (replica.health == Health::Unhealthy
                || (was_repairing && replica.health == Health::Starting))
                && replica.health_since <= change.at
                && (replica.id.platform == Platform::Pod || !replica.receipt.includes(change))
        };
        let mut earlier = self
            .observed
            .replicas
            .iter()
            .filter(|replica| {
                replica.id.platform != Platform::Job && replica.receipt.began_before(change)
            })
            .peekable();
        self.observed.unresponsive.is_empty()
            && earlier.peek().is_some()
            && earlier.all(was_unhealthy)
    }
}
