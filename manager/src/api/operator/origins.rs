//! Decides whether the file of a compose project or a stack has changed since its value was taken.
//!
//! Invariant: a file that has not changed never replaces a value, because that would undo an operator's
//! rotation. If the answer is not known, the stored value stays.

use keyhole_domain::{Labels, SecretId, TakenVersions, Version};
use keyhole_secmem::SecretBytes;
use keyhole_state::plan::labels::edit_labels;
use keyhole_state::{Command, Secret};
use tonic::Status;

use super::to_status;
use super::values::stored_value;
use crate::authz::{Authorized, act};
use crate::manager::Manager;

type By = Authorized<act::ApplySecrets>;

/// Whether an origin's file has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileState {
    Changed,
    /// It still has the value of this version.
    Unchanged(Version),
    /// The version that was taken from it is gone. From cluster level 2 on, that version stays.
    NotKnown,
}

/// What a secret knows about one origin.
#[derive(Debug)]
pub(super) struct OriginHistory {
    /// The version that was last taken from the origin.
    pub(super) taken: Option<Version>,
    /// The stored versions, the newest first.
    stored: Vec<Version>,
}

impl OriginHistory {
    pub(super) fn of(secret: &Secret, origin: &str) -> Self {
        let taken = TakenVersions::of(&secret.labels).and_then(|all| all.from_origin(origin));
        Self { taken, stored: secret.versions.numbers().rev().collect() }
    }

    /// Compares the file's value with the version that was taken. A new origin, such as a second machine,
    /// brings a change only if no stored version has its value.
    pub(super) fn compare(
        &self,
        manager: &Manager,
        by: &By,
        id: SecretId,
        value: &SecretBytes,
    ) -> Result<FileState, Status> {
        let candidates = match &self.taken {
            Some(taken) if !self.stored.contains(taken) => return Ok(FileState::NotKnown),
            Some(taken) => std::slice::from_ref(taken),
            None => &self.stored,
        };
        for version in candidates {
            if stored_value(manager, by, id, *version)?.is_some_and(|stored| stored == *value) {
                return Ok(FileState::Unchanged(*version));
            }
        }
        Ok(FileState::Changed)
    }
}

/// The labels of a secret after this version was taken from the origin.
pub(super) fn labels_with_import(
    labels: &Labels,
    origin: &str,
    version: Version,
) -> Result<Labels, Status> {
    let taken = TakenVersions::of(labels).unwrap_or_default().with(origin, version);
    edit_labels(labels, &[], &[(TakenVersions::LABEL.to_owned(), taken.to_string())].into())
        .map_err(to_status)
}

/// Notes that the origin has the value of this version.
pub(super) async fn record_import(
    manager: &Manager,
    by: &By,
    origin: &str,
    id: SecretId,
    version: Version,
) -> Result<(), Status> {
    let change = || {
        manager.view(by, |state| {
            let gone = || Status::not_found(format!("secret {id} not found"));
            let secret = state.secrets().get(&id).ok_or_else(gone)?;
            let labels = labels_with_import(&secret.labels, origin, version)?;
            Ok(((), Command::SetSecretLabels { id, expected: secret.index, labels }))
        })
    };
    manager.propose_from_state(by, change).await.map(drop)
}
