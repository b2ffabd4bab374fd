//! `keyhole secret rm` and `restore`, and the list of removed secrets.

use std::time::{Duration, Instant};

use keyhole_domain::{SecretId, SecretName};
use keyhole_proto::v1;
use keyhole_state::plan::secret_removal::{
    explain_rejection, find_archived, find_removed, next_previous_spec, visible_removed,
};
use keyhole_state::{Command, Rejection, Revocation, State};
use tonic::Status;

use super::replies::secret_changed;
use super::secrets::{find, info};
use super::{non_empty, templates, to_status};
use crate::authz::{Authorized, AuthorizedOperator, act};
use crate::clock;
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager};
use crate::status::invalid;

/// A grant is often removed just before its secret, so connected nodes get this long to confirm that.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

type Reply<T> = Result<T, Status>;

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    request: v1::RemoveSecretRequest,
) -> Reply<v1::Removed> {
    let (id, name) = match find(manager, by, &request.secret) {
        Err(not_found) if request.purge => {
            let archived = manager.read_scoped(by, |scoped| find_archived(scoped, &request.secret));
            let (id, name) = archived.ok_or(not_found)?;
            (id, name.to_string())
        }
        found => found?,
    };
    let services =
        if request.forget_previous { forget_previous(manager, by, id).await? } else { Vec::new() };
    let has_archive = manager.view(by, State::keeps_removed_secrets);
    let command = if request.purge && has_archive {
        Command::PurgeSecret { id, name: name.parse().map_err(invalid)? }
    } else {
        Command::RemoveSecret { id }
    };
    let is_field = manager.view(by, |state| state.source_of_field(id).is_some());
    manager.propose(by, command).await.map_err(|refusal| match refusal {
        CommandRefusal::Rejected(rejection) => {
            to_status(manager.read_scoped(by, |scoped| explain_rejection(scoped, id, rejection)))
        }
        refusal => refusal.into(),
    })?;

    let can_be_restored = manager.view(by, |state| state.removed_secret(id).is_some());
    let mut warnings = Vec::from_iter(revocation_warning(manager, by, id, &name).await);
    if !can_be_restored && !request.purge && !is_field {
        warnings.push(if has_archive {
            format!("the removal of {name} cannot be undone, because the quota is used up")
        } else {
            format!(
                "the removal of {name} cannot be undone yet, because the cluster is below level 7"
            )
        });
    }
    Ok(v1::Removed {
        id: id.to_string(),
        name,
        services,
        warnings,
        can_be_restored,
        ..v1::Removed::default()
    })
}

/// The warning for a removed secret that nodes may still serve.
async fn revocation_warning(
    manager: &Manager,
    by: &AuthorizedOperator,
    secret: SecretId,
    name: &str,
) -> Option<String> {
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    loop {
        let (index, hostname) = manager.view(by, |state| {
            let node = state.nodes().values().find(|node| {
                node.revocations.iter().flat_map(Revocation::pending_secrets).any(|id| id == secret)
            })?;
            Some((state.index(), node.hostname.clone()))
        })?;
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() || !manager.wait_applied(by, index + 1, time_left).await {
            return Some(format!(
                "node {hostname} has not confirmed the revocation of {name}, and may still serve \
                 it; treat the value as in use, and see 'keyhole status'"
            ));
        }
    }
}

/// Makes the previous specs forget a secret that no present spec grants, so that the secret can be
/// removed. Returns the names of the services that can no longer be rolled back.
async fn forget_previous(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    secret: SecretId,
) -> Reply<Vec<String>> {
    let mut names = Vec::new();
    let mut attempt = 1;
    while let Some((name, update)) =
        manager.read_scoped(by, |scoped| next_previous_spec(scoped, secret))
    {
        match manager.propose(by, update).await {
            Ok(_) => names.push(name.to_string()),
            // Somebody else has changed the service. The secret may have to stay now.
            Err(CommandRefusal::Rejected(Rejection::OutOfSequence { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    Ok(names)
}

pub(super) async fn restore(
    manager: &Manager,
    by: &Authorized<act::RestoreSecret>,
    request: v1::RestoreSecretRequest,
) -> Reply<v1::SecretChanged> {
    let secret = manager
        .read_scoped(by, |scoped| {
            find_removed(scoped, &request.secret, clock::now())
                .map(|removed| removed.secret.clone())
        })
        .map_err(to_status)?;
    let name: SecretName = match non_empty(&request.name) {
        Some(name) => name.parse().map_err(invalid)?,
        None => secret.name.clone(),
    };
    let rendered = templates::render_removed(manager, by, &secret, &name)?.map(Box::new);
    let command = Command::RestoreSecret { id: secret.id, name, rendered };
    let applied = manager.propose(by, command).await.map_err(|refusal| match refusal {
        CommandRefusal::Rejected(Rejection::Exists { name, .. }) => {
            Status::already_exists(format!(
                "another secret is called {name}; restore this one under a free name, with --name"
            ))
        }
        refusal => refusal.into(),
    })?;
    secret_changed(manager, by, &applied)
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListSecrets>,
    _: v1::ListRequest,
) -> Reply<v1::RemovedSecretList> {
    let secrets = manager.read_scoped(by, |scoped| {
        let items =
            visible_removed(scoped, clock::now()).map(|removed| v1::removed_secret_list::Item {
                secret: Some(info(scoped, &removed.secret)),
                removed_by: removed.author.clone(),
                restorable_until: removed.restorable_until().0,
            });
        items.collect()
    });
    Ok(v1::RemovedSecretList { secrets })
}
