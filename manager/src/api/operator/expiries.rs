//! Records the expiry dates of new versions in the labels of their secrets.

use futures::future::join_all;
use keyhole_domain::{Labels, SecretId, Timestamp, Version};
use keyhole_state::Command;
use tonic::Status;

use crate::authz::{Action, Authorized};
use crate::labels::expiry::VersionExpiries;
use crate::manager::Manager;

/// The labels of a new secret, including the expiry of its first version.
pub(super) fn initial_labels(labels: &Labels, expires: Option<Timestamp>) -> Labels {
    match expires {
        Some(at) => VersionExpiries::default().into_labels_with(Version::FIRST, at, labels),
        None => labels.clone(),
    }
}

pub(super) struct ExpiringVersion {
    pub(super) id: SecretId,
    pub(super) version: Version,
    pub(super) at: Timestamp,
}

/// Stores the expiry dates in labels. The versions already exist, so a failure is only logged, and
/// the reply then has no expiry date.
pub(super) async fn record_expiries<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    versions: Vec<ExpiringVersion>,
) {
    join_all(versions.into_iter().map(|version| record_expiry(manager, by, version))).await;
}

async fn record_expiry<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    expiring: ExpiringVersion,
) {
    let ExpiringVersion { id, version, at } = expiring;
    let proposal = manager.propose_from_state(by, || {
        manager.view(by, |state| {
            let Some(secret) = state.secrets().get(&id) else {
                return Err(Status::not_found(format!("secret {id} not found")));
            };
            let labels =
                VersionExpiries::from_secret(secret).into_labels_with(version, at, &secret.labels);
            Ok(((), Command::SetSecretLabels { id, expected: secret.index, labels }))
        })
    });
    if let Err(status) = proposal.await {
        tracing::warn!(
            why = status.message(),
            "cannot record the expiry date of version {version} of secret {id}"
        );
    }
}
