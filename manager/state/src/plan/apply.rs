//! Decides what `secret apply` does with secrets that already exist.
//!
//! An *origin* identifies one copy of the file of a compose project or a stack.
//!
//! Invariant: an unedited file never replaces a value, because that would undo an operator's
//! rotation. If it is unknown whether the file was edited, the stored value stays.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    ImportedVersions, Labels, Revision, SecretId, SecretName, Timestamp, Version,
};

use super::PlanError;
use super::labels::edit_labels;
use crate::{Command, LookupIntent, Rejection, ScopedState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyAction {
    Rotate,
    /// The current version already has the value.
    UpToDate,
    /// The file still has the value of this version, and the secret has been changed since.
    KeepUnedited(Version),
    /// The version that was imported from the file has been pruned, so they cannot be compared. From
    /// cluster level 2 on, that version is kept.
    KeepUnknown,
}

/// A snapshot of a secret, so that values can be compared without locking the state.
#[derive(Debug)]
pub struct ExistingSecret {
    pub id: SecretId,
    pub name: SecretName,
    /// The revision of the last change. Nodes that have it serve the current value.
    pub revision: Revision,
    /// `None` if the secret already has the requested labels.
    pub new_labels: Option<Labels>,
    pub current: Version,
    /// When the current version expires.
    pub expires_at: Option<Timestamp>,
    pub next: Version,
    /// `None` if the request has no origin.
    history: Option<OriginHistory>,
}

#[derive(Debug)]
struct OriginHistory {
    /// The version that was last imported from the origin.
    imported: Option<Version>,
    /// Newest first.
    stored: Vec<Version>,
}

/// Looks up the secrets of a request. `None` stands for a secret that does not exist.
pub fn find_existing<'a>(
    scoped: ScopedState<'_>,
    names: impl IntoIterator<Item = &'a str>,
    labels: &BTreeMap<String, String>,
    origin: Option<&str>,
) -> Result<Vec<Option<ExistingSecret>>, PlanError> {
    let incarnation = scoped.state.revision().incarnation;
    let mut ids = BTreeSet::new();
    let mut found = Vec::new();
    for name in names {
        // `Grant` matches no id prefix, which could be the name of a new secret.
        let Ok(secret) = scoped.find_secret(name, LookupIntent::Grant) else {
            found.push(None);
            continue;
        };
        if !ids.insert(secret.id) {
            return Err(Rejection::DuplicateSecret { name: secret.name.to_string() }.into());
        }
        let labels = edit_labels(&secret.labels, &[], labels)?;
        found.push(Some(ExistingSecret {
            id: secret.id,
            name: secret.name.clone(),
            revision: Revision { incarnation, index: secret.index },
            new_labels: (labels != secret.labels).then_some(labels),
            current: secret.current,
            expires_at: secret.expiry(secret.current),
            next: secret.last.next(),
            history: origin.map(|origin| OriginHistory {
                imported: ImportedVersions::from_labels(&secret.labels)
                    .and_then(|all| all.for_origin(origin)),
                stored: secret.versions.numbers().rev().collect(),
            }),
        }));
    }
    Ok(found)
}

impl ExistingSecret {
    /// Decides what to do with this secret. `equals` says whether the value of the request equals a
    /// stored version.
    pub fn action<E>(&self, equals: impl Fn(Version) -> Result<bool, E>) -> Result<ApplyAction, E> {
        if equals(self.current)? {
            return Ok(ApplyAction::UpToDate);
        }
        let Some(history) = &self.history else { return Ok(ApplyAction::Rotate) };
        let candidates = match &history.imported {
            Some(imported) if !history.stored.contains(imported) => {
                return Ok(ApplyAction::KeepUnknown);
            }
            Some(imported) => std::slice::from_ref(imported),
            // A new origin, such as a second machine, is a change only if no version has its value.
            None => &history.stored,
        };
        for &version in candidates {
            if equals(version)? {
                return Ok(ApplyAction::KeepUnedited(version));
            }
        }
        Ok(ApplyAction::Rotate)
    }

    /// As [`Self::action`], for a file that may not replace the value.
    pub fn recorded_action<E>(
        &self,
        equals: impl Fn(Version) -> Result<bool, E>,
    ) -> Result<ApplyAction, E> {
        if equals(self.current)? {
            return Ok(ApplyAction::UpToDate);
        }
        for &version in self.history.iter().flat_map(|history| &history.stored) {
            if equals(version)? {
                return Ok(ApplyAction::KeepUnedited(version));
            }
        }
        Ok(ApplyAction::KeepUnknown)
    }

    /// The stored version that equals the origin's file, unless the secret already records it.
    pub fn unrecorded_import(&self, action: ApplyAction) -> Option<Version> {
        let version = match action {
            ApplyAction::UpToDate => self.current,
            ApplyAction::KeepUnedited(version) => version,
            ApplyAction::Rotate | ApplyAction::KeepUnknown => return None,
        };
        (self.history.as_ref()?.imported != Some(version)).then_some(version)
    }

    /// Whether to record `at` for the current version. A date from a certificate never overrides an
    /// earlier `--expires`.
    pub fn needs_expiry(&self, at: Timestamp, is_explicit: bool) -> bool {
        if is_explicit {
            self.expires_at.unwrap_or_default() != at
        } else {
            self.expires_at.is_none()
        }
    }

    /// The commands that add the missing labels, and that give the current version a new date.
    pub fn update_commands(&self, expires_at: Option<Timestamp>) -> Vec<Command> {
        let Self { id, current: version, .. } = *self;
        let expected = self.revision.index;
        let set_labels =
            self.new_labels.clone().map(|labels| Command::SetSecretLabels { id, expected, labels });
        let set_expiry = expires_at.map(|at| Command::SetExpiry { id, version, at });
        set_labels.into_iter().chain(set_expiry).collect()
    }

    /// The warning for [`ApplyAction::KeepUnknown`].
    pub fn unknown_file_warning(&self) -> String {
        format!(
            "secret {0} keeps its value: it was rotated so often that Keyhole cannot tell whether \
             its file has changed; to import the file, run 'keyhole secret apply {0} FILE'",
            self.name
        )
    }
}

/// The labels of a secret after `version` was imported from `origin`.
pub fn labels_with_import(
    labels: &Labels,
    origin: &str,
    version: Version,
) -> Result<Labels, PlanError> {
    let imports = ImportedVersions::from_labels(labels).unwrap_or_default().with(origin, version);
    edit_labels(labels, &[], &[(ImportedVersions::LABEL.to_owned(), imports.to_string())].into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, version};

    /// A secret with versions 1 to 3, whose version `imported` came from the origin `host`.
    fn existing(imported: u64, origin: Option<&str>) -> ExistingSecret {
        let (mut cluster, [id]) = TestCluster::with_secrets(["db"]);
        cluster.rotate(id);
        cluster.rotate(id);
        let labels = labels_with_import(&Labels::default(), "host", version(imported)).unwrap();
        cluster.apply(Command::SetSecretLabels { id, expected: cluster.state.index(), labels });
        let found = find_existing(cluster.unscoped(), ["db"], &BTreeMap::new(), origin);
        found.unwrap().remove(0).unwrap()
    }

    #[test]
    fn only_an_edited_file_rotates_its_secret() {
        for (imported, origin, equal, expected, to_record) in [
            (1, None, 3, ApplyAction::UpToDate, None),
            (1, None, 1, ApplyAction::Rotate, None),
            (1, Some("host"), 1, ApplyAction::KeepUnedited(version(1)), None),
            (1, Some("host"), 2, ApplyAction::Rotate, None),
            (1, Some("host"), 3, ApplyAction::UpToDate, Some(3)),
            (1, Some("new"), 2, ApplyAction::KeepUnedited(version(2)), Some(2)),
            (1, Some("new"), 4, ApplyAction::Rotate, None),
            (9, Some("host"), 4, ApplyAction::KeepUnknown, None),
        ] {
            let secret = existing(imported, origin);
            let action = secret.action(|stored| Ok::<_, ()>(stored == version(equal)));
            assert_eq!(action, Ok(expected), "{imported} {origin:?} {equal}");
            assert_eq!(secret.unrecorded_import(expected), to_record.map(version));
        }
    }

    #[test]
    fn a_file_that_only_records_rotates_nothing() {
        let secret = existing(1, Some("host"));
        for (equal, expected) in [
            (3, ApplyAction::UpToDate),
            (2, ApplyAction::KeepUnedited(version(2))),
            (4, ApplyAction::KeepUnknown),
        ] {
            let action = secret.recorded_action(|stored| Ok::<_, ()>(stored == version(equal)));
            assert_eq!(action, Ok(expected));
        }
    }

    #[test]
    fn only_an_explicit_date_replaces_a_recorded_expiry() {
        let mut secret = existing(1, None);
        assert!(secret.needs_expiry(Timestamp(5), false));
        secret.expires_at = Some(Timestamp(5));
        assert!(!secret.needs_expiry(Timestamp(5), true));
        assert!(!secret.needs_expiry(Timestamp(6), false));
        assert!(secret.needs_expiry(Timestamp(6), true));
    }

    #[test]
    fn a_whole_id_is_a_duplicate_of_the_name_but_a_prefix_is_a_new_secret() {
        let (cluster, [id]) = TestCluster::with_secrets(["db"]);
        let find = |other| find_existing(cluster.unscoped(), ["db", other], &BTreeMap::new(), None);
        assert!(matches!(
            find(id.as_str()),
            Err(PlanError::Rejected(Rejection::DuplicateSecret { .. }))
        ));
        assert!(matches!(find(&id.as_str()[..12]).unwrap()[..], [Some(_), None]));
    }
}
