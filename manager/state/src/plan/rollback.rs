//! Chooses the versions that a rollback restores, and the command that restores them.
//!
//! Invariant: a request with explicit versions is idempotent.

use keyhole_domain::{SecretId, ValueKey, Version};

use crate::{
    Command, Mismatch, Rejection, RenderedResult, RotateItem, ScopedState, SealedValue, Secret,
    State,
};

#[derive(Debug)]
pub struct RollbackPlan {
    /// The version that each secret will have.
    pub targets: Vec<ValueKey>,
    /// The targets that are not current yet, with their values.
    pub items: Vec<RotateItem>,
    has_explicit_version: bool,
}

impl RollbackPlan {
    /// Resolves the version that each secret goes back to. A secret without a requested version
    /// goes back to its previous one.
    pub fn new(
        state: &State,
        requested: &[(SecretId, Option<Version>)],
    ) -> Result<Self, Rejection> {
        let mut targets = Vec::new();
        let mut items = Vec::new();
        for &(id, to) in requested {
            let secret = state.secrets().get(&id);
            // During a canary, going back means staying at the current version.
            let kept = secret.filter(|secret| secret.canary.is_some()).map(|secret| secret.current);
            let version = state.check_rollback(id, to.or(kept))?;
            targets.push(ValueKey { secret: id, version });
            if let Some(secret) = secret
                && secret.current != version
                && let Some(stored) = secret.versions.get(version)
            {
                items.push(RotateItem { id, version, value: SealedValue::clone(&stored.value) });
            }
        }
        let has_explicit_version = requested.iter().any(|(_, to)| to.is_some());
        Ok(Self { targets, items, has_explicit_version })
    }

    pub fn command(&self, results: Vec<RenderedResult>, mismatches: Vec<Mismatch>) -> Command {
        let depends_on_target = self.has_explicit_version
            || self.items.is_empty()
            || !results.is_empty()
            || !mismatches.is_empty();
        match self.targets[..] {
            // The state machine chooses the version, because a rotation may overtake this command.
            [ValueKey { secret: id, .. }] if !depends_on_target => {
                Command::RollbackSecret { id, to: None, results }
            }
            _ => Command::RollbackSecrets { targets: self.targets.clone(), results, mismatches },
        }
    }
}

/// Says so if a rollback without a version leads to one with which a service has failed.
pub fn failed_target_warning(state: &State, target: &RotateItem) -> Option<String> {
    let Secret { name, versions, .. } = state.secrets().get(&target.id)?;
    versions.get(target.version)?.has_failed_rollout.then(|| {
        format!(
            "version {} of {name} has failed in an earlier rollout; to choose another, see \
             'keyhole secret history {name}', and use --to",
            target.version
        )
    })
}

/// The canary version that a rollback to `to` passes or fails. `None` for an ordinary rollback.
pub fn decided_canary(secret: &Secret, to: Option<Version>) -> Option<Version> {
    let canary = secret.canary.as_ref()?.version;
    to.is_none_or(|to| to == canary || to == secret.current).then_some(canary)
}

/// Warns if secrets that were synced together, such as a user and its password, are not rolled back
/// together.
pub fn split_item_warnings(
    scoped: ScopedState<'_>,
    items: &[RotateItem],
) -> Vec<(SecretId, String)> {
    let mut warnings = Vec::new();
    for secret in items.iter().filter_map(|item| scoped.secret(item.id)) {
        let mut left = scoped
            .state
            .synced_with(secret)
            .filter(|other| items.iter().all(|item| item.id != other.id));
        if let Some(other) = left.find_map(|other| scoped.secret(other.id)) {
            let text = format!(
                "{} was changed together with {}, which keeps its value; you may have to roll \
                 back both",
                secret.name, other.name
            );
            warnings.push((secret.id, text));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, grant, version};

    #[test]
    fn the_command_names_the_version_if_anything_depends_on_it() {
        let (mut cluster, [id]) = TestCluster::with_secrets(["db"]);
        cluster.rotate(id);
        let command = |to: Option<u64>, results| {
            let plan = RollbackPlan::new(&cluster.state, &[(id, to.map(version))]).unwrap();
            plan.command(results, Vec::new())
        };
        assert!(matches!(command(None, vec![]), Command::RollbackSecret { to: None, .. }));
        assert!(matches!(command(Some(1), vec![]), Command::RollbackSecrets { .. }));
        let results = vec![RenderedResult::Changed(cluster.next_version(id))];
        assert!(matches!(command(None, results), Command::RollbackSecrets { .. }));
    }

    #[test]
    fn a_rollback_during_a_canary_keeps_the_current_version() {
        let (mut cluster, [id]) = TestCluster::with_secrets(["db"]);
        cluster.rotate(id);
        let web = cluster.create_service("web", &[grant("db")]);
        let task = cluster.start_task(web, 3);
        cluster.start_canary(id, task);
        let plan = RollbackPlan::new(&cluster.state, &[(id, None)]).unwrap();
        assert_eq!(plan.targets, [ValueKey { secret: id, version: version(2) }]);
        assert!(plan.items.is_empty());

        let secret = &cluster.state.secrets()[&id];
        for to in [None, Some(2), Some(3)] {
            assert_eq!(decided_canary(secret, to.map(version)), Some(version(3)));
        }
        assert_eq!(decided_canary(secret, Some(version(1))), None);
    }
}
