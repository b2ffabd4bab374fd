//! What a command that writes values would do, for dry runs and for warnings.

use std::collections::BTreeSet;

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};

use super::canary::cancellation_text;
use crate::{Command, ItemSync, Rejection, RenderedResult, RotateItem, ScopedState, SourceStep};

/// A version that a command adds, apart from the results that follow from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedVersion<'a> {
    pub key: ValueKey,
    /// Set if the command itself names the secret, which may not exist yet.
    pub name: Option<&'a SecretName>,
}

pub fn planned_versions(command: &Command) -> Vec<PlannedVersion<'_>> {
    let planned =
        |secret, version, name| PlannedVersion { key: ValueKey { secret, version }, name };
    let next = |item: &RotateItem| planned(item.id, item.version, None);
    match command {
        Command::CreateSecret { id, name, .. } => vec![planned(*id, Version::FIRST, Some(name))],
        Command::RotateSecrets { items, .. } | Command::BeginTrial { items, .. } => {
            items.iter().map(next).collect()
        }
        Command::WriteTemplate(new) => {
            vec![planned(new.result.id, new.result.version, Some(&new.name))]
        }
        Command::RotateAtSource { id, step: SourceStep::Deliver { version, .. } } => {
            vec![planned(*id, *version, None)]
        }
        Command::SyncItems { items, .. } => {
            let mut versions = Vec::new();
            for ItemSync { new, changed, .. } in items {
                let first = new.iter().map(|new| planned(new.id, Version::FIRST, Some(&new.name)));
                versions.extend(first.chain(changed.iter().map(next)));
            }
            versions
        }
        _ => Vec::new(),
    }
}

/// A warning for each canary that this command would cancel.
pub fn canary_warnings(scoped: ScopedState<'_>, command: &Command) -> Vec<String> {
    let state = scoped.state;
    if state.canary_versions().next().is_none() {
        return Vec::new();
    }
    let mut touched: BTreeSet<SecretId> =
        planned_versions(command).iter().map(|planned| planned.key.secret).collect();
    touched.extend(command.results().iter().map(RenderedResult::id));
    match command {
        Command::RollbackSecret { id, .. } => touched.extend([id]),
        Command::RollbackSecrets { targets, .. } => {
            touched.extend(targets.iter().map(|target| target.secret));
        }
        Command::SyncItems { items, .. } => {
            touched.extend(items.iter().flat_map(ItemSync::existing))
        }
        Command::WriteTemplate(new) => touched.extend(new.inputs.iter().map(|input| input.secret)),
        _ => {}
    }

    let inputs =
        touched.iter().filter_map(|id| state.template(*id)).flat_map(|template| &template.inputs);
    let cancelled: BTreeSet<SecretId> =
        inputs.chain(&touched).flat_map(|id| state.canary_group(*id)).collect();
    state
        .canary_versions()
        .filter(|(secret, _)| cancelled.contains(&secret.id) && state.template(secret.id).is_none())
        .map(|(secret, canary)| ValueKey { secret: secret.id, version: canary.version })
        .map(|canary| cancellation_text(scoped, canary))
        .collect()
}

/// Whether a command has lost a race with another one, and has to be planned again from the new state.
pub fn lost_race(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::VersionRaced { .. }
            | Rejection::Epoch { .. }
            | Rejection::ResultsRaced
            | Rejection::OutOfSequence { .. }
            | Rejection::NotFound { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, grant, version};

    #[test]
    fn the_warnings_predict_which_canaries_a_command_cancels() {
        type Write = fn(&TestCluster, [SecretId; 3], SecretId) -> Command;
        fn rotate(cluster: &TestCluster, id: SecretId, results: &[SecretId]) -> Command {
            let results =
                results.iter().map(|id| RenderedResult::Changed(cluster.next_version(*id)));
            let items = vec![cluster.next_version(id)];
            Command::RotateSecrets { items, results: results.collect(), mismatches: Vec::new() }
        }
        let writes: [(Write, usize); 4] = [
            (|cluster, [tried, ..], both| rotate(cluster, tried, &[both]), 1),
            (|cluster, [_, sibling, _], both| rotate(cluster, sibling, &[both]), 1),
            (|cluster, [.., other], _| rotate(cluster, other, &[]), 0),
            (
                |_, [secret, ..], _| Command::RollbackSecrets {
                    targets: vec![ValueKey { secret, version: version(1) }],
                    results: Vec::new(),
                    mismatches: Vec::new(),
                },
                1,
            ),
        ];
        for (write, expected) in writes {
            let (mut cluster, ids @ [tried, sibling, _]) =
                TestCluster::with_secrets(["tried", "sibling", "other"]);
            let both = cluster.create_template("both", &[tried, sibling], None);
            let web = cluster.create_service("web", &[grant("both")]);
            let tasks = [cluster.start_task(web, 3)].into();
            let items = vec![cluster.next_version(tried)];
            let results = vec![RenderedResult::Changed(cluster.next_version(both))];
            cluster.apply(Command::BeginTrial { items, results, tasks, mismatches: Vec::new() });

            let command = write(&cluster, ids, both);
            let warnings = canary_warnings(cluster.unscoped(), &command);
            assert_eq!(warnings.len(), expected, "{command:?}");
            cluster.apply(command);
            assert_eq!(cluster.state.secrets()[&tried].canary.is_some(), warnings.is_empty());
        }
    }
}
