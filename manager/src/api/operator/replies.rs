//! Builds the replies to requests that change secrets.

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, Timestamp};
use keyhole_evidence::idle_project_warnings;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_state::{Outcome, ScopedState};
use tonic::Status;

use super::rollouts::causes_restarts;
use crate::authz::{Action, Authorized};
use crate::certificates::has_unreadable_certificate;
use crate::codec::revision_out;
use crate::labels::expiry::{self, VersionExpiries};
use crate::manager::{AppliedCommand, Manager};
use crate::status::internal;

type Reply<T> = Result<T, Status>;

/// Warnings about new values, by secret id.
#[derive(Debug, Default)]
pub(super) struct ValueWarnings(BTreeMap<String, Vec<String>>);

impl ValueWarnings {
    /// Returns when a value expires, and warns if it seems to contain an unreadable certificate.
    /// `expires_at_nanos` is the protobuf field for `--expires`.
    pub(super) fn check_expiry(
        &mut self,
        id: SecretId,
        name: &str,
        value: &SecretBytes,
        expires_at_nanos: u64,
    ) -> Option<Timestamp> {
        let expires = expiry::value_expiry(value.as_slice(), expires_at_nanos);
        if expires.is_none() && has_unreadable_certificate(value.as_slice()) {
            let text = format!(
                "{name} seems to contain a certificate, but its expiry date cannot be read; to be \
                 warned before it expires, set the date with 'keyhole secret apply --expires DATE'"
            );
            self.extend([(id, text)]);
        }
        expires
    }

    pub(super) fn warn_of_idle_projects(&mut self, scoped: ScopedState<'_>, id: SecretId) {
        self.extend(idle_project_warnings(scoped, id).into_iter().map(|text| (id, text)));
    }

    pub(super) fn extend(&mut self, warnings: impl IntoIterator<Item = (SecretId, String)>) {
        for (id, text) in warnings {
            self.0.entry(id.to_string()).or_default().push(text);
        }
    }

    pub(super) fn forget(&mut self, id: SecretId) {
        self.0.remove(id.as_str());
    }

    pub(super) fn add_to(&mut self, mut changed: v1::SecretChanged) -> v1::SecretChanged {
        changed.warnings.extend(self.0.remove(&changed.id).unwrap_or_default());
        changed
    }
}

/// The reply to a change of one secret.
pub(super) fn secret_changed<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    applied: &AppliedCommand,
) -> Reply<v1::SecretChanged> {
    let changed = secrets_changed(manager, by, applied)?.pop();
    changed.ok_or_else(|| internal("a change returned no secret", format!("{:?}", applied.outcome)))
}

/// The reply to a change of several secrets. It has the versions that this change created, even if
/// there are newer versions by now.
pub(super) fn secrets_changed<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    applied: &AppliedCommand,
) -> Reply<Vec<v1::SecretChanged>> {
    let Outcome::Secrets(versions) = &applied.outcome else {
        return Err(internal("a change returned no versions", format!("{:?}", applied.outcome)));
    };
    Ok(manager.view(by, |state| {
        versions
            .iter()
            .map(|(id, version)| {
                let secret = state.secrets().get(id);
                v1::SecretChanged {
                    id: id.to_string(),
                    name: secret.map(|secret| secret.name.to_string()).unwrap_or_default(),
                    version: version.get(),
                    revision: Some(revision_out(applied.revision)),
                    expires_at: secret.map_or(0, |secret| {
                        VersionExpiries::from_secret(secret).proto_expires_at(*version)
                    }),
                    causes_restarts: causes_restarts(state, *id),
                    ..Default::default()
                }
            })
            .collect()
    }))
}
