//! Decides what `secret apply` does with secrets that already exist.
//!
//! An *origin* identifies one copy of the file of a compose project or a stack.
//!
//! Invariant: an unedited file never replaces a value, because that would undo an operator's
//! rotation. If it is unknown whether the file was edited, the stored value stays.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{Labels, Revision, SecretId, SecretName, TakenVersions, Timestamp, Version};

use super::PlanError;
use super::labels::edit_labels;
use crate::{LookupIntent, Rejection, ScopedState, Secret};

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
    current_expiry: impl Fn(&Secret) -> Option<Timestamp>,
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
            return Err(Rejection::Twice { name: secret.name.to_string() }.into());
        }
        let labels = edit_labels(&secret.labels, &[], labels)?;
        found.push(Some(ExistingSecret {
            id: secret.id,
            name: secret.name.clone(),
            revision: Revision { incarnation, index: secret.index },
            new_labels: (labels != secret.labels).then_some(labels),
            current: secret.current,
            expires_at: current_expiry(secret),
            next: secret.last.next(),
            history: origin.map(|origin| OriginHistory {
                imported: TakenVersions::of(&secret.labels).and_then(|all| all.from_origin(origin)),
                stored: secret.versions.numbers().rev().collect(),
            }),
        }));
    }
    Ok(found)
}

impl ExistingSecret {
    /// `equals` says whether the value of the request equals a stored version.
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

    /// The warning for [`ApplyAction::KeepUnknown`].
    pub fn unknown_file_warning(&self) -> String {
        format!(
            "secret {0} keeps its value: it was rotated so often that Keyhole cannot tell whether its file has \
             changed; to take the file, type 'keyhole secret apply {0} FILE'",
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
    let imports = TakenVersions::of(labels).unwrap_or_default().with(origin, version);
    edit_labels(labels, &[], &[(TakenVersions::LABEL.to_owned(), imports.to_string())].into())
}
