//! Records the expiry dates of new versions in the labels of their secrets.

use futures::future::join_all;
use keyhole_domain::{Labels, SecretId, Timestamp, Version};
use keyhole_state::Command;
use tonic::Status;

use crate::authz::{Action, Authorized};
use crate::labels::expiry::VersionExpiries;
use crate::manager::Manager;

/// The labels of a new secret whose value expires at this time.
pub(super) fn initial_labels(labels: &Labels, expires: Option<Timestamp>) -> Labels {
    match expires {
        Some(at) => VersionExpiries::default().with(Version::FIRST, at, labels),
        None => labels.clone(),
    }
}

/// A version that expires at a known time.
pub(super) struct ExpiringVersion {
    pub(super) id: SecretId,
    pub(super) version: Version,
    pub(super) at: Timestamp,
}

/// Notes when these versions expire. The versions exist already, so the request does not fail if this
/// does not work. The answer then lacks the time.
pub(super) async fn note_expiries<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    all: Vec<ExpiringVersion>,
) {
    let note = async |ExpiringVersion { id, version, at }| {
        let change = || {
            manager.view(by, |state| {
                let gone = || Status::not_found(format!("secret {id} not found"));
                let secret = state.secrets().get(&id).ok_or_else(gone)?;
                let labels = VersionExpiries::from_secret(secret).with(version, at, &secret.labels);
                Ok(((), Command::SetSecretLabels { id, expected: secret.index, labels }))
            })
        };
        if let Err(status) = manager.propose_from_state(by, change).await {
            let why = status.message();
            tracing::warn!(why, "cannot note when version {version} of secret {id} expires");
        }
    };
    join_all(all.into_iter().map(note)).await;
}
