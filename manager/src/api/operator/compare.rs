//! Implements `secret compare`.
//!
//! Invariant: the reply tests a guess, so the comparison is in the audit log before the caller gets it.

use keyhole_audit::{SecretRef, SecretVersionRef};
use keyhole_domain::ValueKey;
use keyhole_proto::v1;
use keyhole_proto::v1::secret_comparison::Match;
use keyhole_state::LookupIntent;
use keyhole_wire::seal::InputPurpose;
use tonic::Status;

use crate::authz::{Action, Authorized, AuthorizedOperator, act};
use crate::manager::Manager;
use crate::status::rejected;
use crate::values::{EmptyValue, input_opener, open_sent, open_stored};

pub(super) async fn compare(
    manager: &Manager,
    by: &Authorized<act::CompareSecret>,
    request: v1::CompareSecretRequest,
) -> Result<v1::SecretComparison, Status> {
    let (secret, mut users) = manager.read_scoped(by, |scoped| {
        let secret =
            scoped.find_secret(&request.secret, LookupIntent::Show).map_err(|e| rejected(&e))?;
        Ok::<_, Status>((secret.clone(), scoped.users_by_version(secret.id)))
    })?;
    let opener = &mut input_opener(manager, by);
    let sent = request.value.as_ref();
    let value =
        open_sent(opener, InputPurpose::Compare, &request.secret, sent, EmptyValue::Allowed)?;

    let mut versions = Vec::new();
    let mut known = Vec::new();
    for (version, stored) in secret.versions.iter() {
        let stored =
            open_stored(manager, by, ValueKey { secret: secret.id, version }, &stored.value)?;
        let outcome = match (stored == value, stored.resembles(&value)) {
            (true, _) => Match::Equals,
            (false, true) => Match::Resembles,
            (false, false) => Match::Differs,
        };
        if outcome != Match::Differs {
            let with_inputs =
                manager.view(by, |state| SecretVersionRef::stored(state, secret.id, version));
            known.push(
                with_inputs
                    .unwrap_or_else(|| SecretVersionRef::plain(secret.id, &secret.name, version)),
            );
        }
        versions.push(v1::secret_comparison::Version {
            version: version.get(),
            r#match: outcome.into(),
            services: users.remove(&version).into_iter().flatten().collect(),
        });
    }
    let different =
        Vec::from_iter(known.is_empty().then(|| SecretRef::named(secret.id, &secret.name)));
    record(manager, by, true, &known, &different);
    Ok(v1::SecretComparison {
        name: secret.name.to_string(),
        current: secret.current.get(),
        versions,
    })
}

/// Records what a caller has learned. A different value counts only if the request does not write it,
/// as in a dry run, because a write has its own event.
pub(super) fn record(
    manager: &Manager,
    by: &AuthorizedOperator,
    only_compares: bool,
    equal: &[SecretVersionRef],
    different: &[SecretRef],
) {
    if only_compares {
        manager.audit.record_same_values(by.actor(), act::CompareSecret::NAME, equal);
        manager.audit.record_other_values(by.actor(), act::CompareSecret::NAME, different);
    } else {
        manager.audit.record_same_values(by.actor(), by.action(), equal);
    }
}
