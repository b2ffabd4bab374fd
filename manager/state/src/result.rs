//! How a template's result is updated when its inputs change.
//!
//! A *result* is a secret that a template renders from other secrets, its *inputs*.
//!
//! Invariant: a result with unchanged bytes keeps its current version, so nodes notify nobody. It
//! still consumes a version number, so that commands rendered from older inputs are refused.

use keyhole_domain::{SecretId, ValueKey, Version};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{Command, Rejection, RotateItem, RowKey, SecretVersion, SourceStep, State};

/// A result that was rendered from the new values of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RenderedResult {
    /// The result's next version.
    Changed(RotateItem),
    /// The rendered bytes equal the current version. This needs cluster level 3.
    Unchanged(ValueKey),
}

impl RenderedResult {
    pub fn id(&self) -> SecretId {
        match self {
            Self::Changed(item) => item.id,
            Self::Unchanged(key) => key.secret,
        }
    }

    /// The version number that the command uses up.
    pub fn version(&self) -> Version {
        match self {
            Self::Changed(item) => item.version,
            Self::Unchanged(key) => key.version,
        }
    }

    /// The new version, if there is one.
    pub fn changed(&self) -> Option<&RotateItem> {
        match self {
            Self::Changed(item) => Some(item),
            Self::Unchanged(_) => None,
        }
    }
}

/// The new versions among these results.
pub fn changed_results(results: &[RenderedResult]) -> impl Iterator<Item = &RotateItem> {
    results.iter().filter_map(RenderedResult::changed)
}

impl Command {
    pub(crate) fn results(&self) -> &[RenderedResult] {
        match self {
            Self::RotateSecrets { results, .. }
            | Self::RollbackSecret { results, .. }
            | Self::RollbackSecrets { results, .. }
            | Self::BeginTrial { results, .. }
            | Self::RotateAtSource { step: SourceStep::Deliver { results, .. }, .. }
            | Self::SyncItems { results, .. } => results,
            _ => &[],
        }
    }
}

impl State {
    /// Stores validated results. Their inputs must already have their new versions.
    pub(crate) fn add_results(
        &mut self,
        context: ApplyContext,
        results: &[RenderedResult],
        effects: &mut CommandEffects,
    ) -> Result<(), Rejection> {
        results.iter().try_for_each(|result| match result {
            RenderedResult::Changed(item) => self.add_version(context, item, effects),
            RenderedResult::Unchanged(key) => self.keep_result(key.secret, effects),
        })
    }

    /// Records that the current inputs render to the result's current version.
    pub(crate) fn keep_result(
        &mut self,
        id: SecretId,
        effects: &mut CommandEffects,
    ) -> Result<(), Rejection> {
        self.cancel_canary(id, effects);
        // `--wait` needs these nodes to confirm the revision.
        effects.nodes.extend(self.invalidate_secret(id));
        let inputs = self.current_inputs(id);
        let secret = self.secret_mut(id)?;
        let Some(current) = secret.versions.get(secret.current).cloned() else { return Ok(()) };
        // A pin of the result no longer keeps the old versions of these inputs.
        let changed_inputs = inputs
            .iter()
            .zip(&current.inputs)
            .filter(|(new, old)| new != old)
            .map(|(input, _)| input.secret)
            .collect();
        secret.versions.insert(secret.current, SecretVersion { inputs, ..current });
        secret.last = secret.last.next();
        effects.rows.extend([RowKey::Secret(id), RowKey::Version(id, secret.current)]);
        self.prune_versions(changed_inputs, effects);
        Ok(())
    }
}
