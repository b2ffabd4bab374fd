//! Shows the cluster's status, changes its settings, and replaces its value key, root CA and join
//! tokens.

use keyhole_domain::{JoinTerms, NEWEST_LEVEL, Timestamp};
use keyhole_proto::v1;
use keyhole_state::plan::join_token::{TokenLifetime, TokenRequest};
use keyhole_state::{ClusterChange, Command, Rejection, State, TokenRole};
use tonic::Status;

use super::cluster_info::describe;
use super::{store_keys, to_status};
use crate::authz::{Authorized, act};
use crate::background::root_ca::ca_rotation_blocker;
use crate::ca::{self, CaError, ImportedCa};
use crate::level::poll_raise;
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager};
use crate::seal::next_value_key;
use crate::status::{internal, invalid};
use crate::values::input_opener;
use crate::{clock, labels};

type Reply<T> = Result<T, Status>;

pub(super) async fn status(
    manager: &Manager,
    by: &Authorized<act::ClusterStatus>,
) -> Reply<v1::ClusterInfo> {
    describe(manager, by).await
}

pub(super) async fn update(
    manager: &Manager,
    by: &Authorized<act::UpdateCluster>,
    request: v1::UpdateClusterRequest,
) -> Reply<v1::ClusterInfo> {
    if let Some(seconds) = request.certificate_seconds {
        ca::check_lifetime(seconds).map_err(invalid)?;
    }
    if request.unconstrained() != v1::Unconstrained::Unspecified {
        return Err(invalid(
            "--unconstrained is gone, because each service now says where it runs; to open one to \
             all nodes, run 'keyhole service update --any-node SERVICE'",
        ));
    }
    let change = ClusterChange {
        unconstrained: None,
        quota_bytes: request.quota_bytes,
        certificate_seconds: request.certificate_seconds,
        address: None,
    };
    let command = (change != ClusterChange::default()).then_some(Command::ChangeCluster(change));
    let mut warnings = Vec::new();
    if request.level > 0 {
        warnings.extend(raise_level(manager, by, request.level).await?);
    }
    if let Some(command) = command {
        manager.propose(by, command).await?;
    }
    if let Some(on) = request.autolock {
        store_keys::set_autolock(manager, by, on).await?;
    }
    if request.forget_former_cas {
        manager.propose(by, Command::ForgetFormerCas).await?;
    }
    Ok(v1::ClusterInfo { warnings, ..describe(manager, by).await? })
}

/// Raises the cluster level without waiting for the automatic raise. Returns a warning.
async fn raise_level(
    manager: &Manager,
    by: &Authorized<act::UpdateCluster>,
    level: u32,
) -> Reply<Option<String>> {
    if level > NEWEST_LEVEL {
        return Err(Status::failed_precondition(format!(
            "this manager runs keyhole {}, which supports levels up to {NEWEST_LEVEL}; upgrade all \
             managers first",
            env!("CARGO_PKG_VERSION")
        )));
    }
    let current = manager.view(by, State::level);
    // This is no error, so that an older playbook still runs.
    if level < current {
        return Ok(Some(format!(
            "the cluster stays at level {current}, which includes all features of level {level}"
        )));
    }
    if level > current
        && let Some(pending) = poll_raise(manager, by).await
    {
        let command = pending.requested_command(level).map_err(Status::failed_precondition)?;
        manager.propose(by, command).await?;
    }
    Ok(None)
}

/// Generates a new value key, the key that protects the values of all secrets. In the background, the
/// leader then seals all values again under the new key.
pub(super) async fn rotate_keys(
    manager: &Manager,
    by: &Authorized<act::RotateKeys>,
    _: v1::RotateKeysRequest,
) -> Reply<v1::ClusterInfo> {
    for attempt in 1.. {
        let new = manager.view_cluster(by, |state, cluster| {
            next_value_key(state, cluster).map_err(|e| internal("cannot rotate the value keys", e))
        })?;
        match manager.propose(by, Command::RotateKeyring(Box::new(new))).await {
            Ok(_) => break,
            Err(CommandRefusal::Rejected(Rejection::KeyringRaced { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                continue;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    describe(manager, by).await
}

/// Replaces the root CA by a new CA, or by a CA that the operator imports. The previous CA stays
/// trusted until all nodes, managers and operators have new certificates, but for at most 30 days.
pub(super) async fn rotate_ca(
    manager: &Manager,
    by: &Authorized<act::RotateCa>,
    request: v1::RotateCaRequest,
) -> Reply<v1::ClusterInfo> {
    let imported = request.brought.map(|sent| open_imported_ca(manager, by, sent)).transpose()?;
    if let Some(reason) = ca_rotation_blocker(manager, by).await {
        return Err(Status::failed_precondition(reason));
    }
    for attempt in 1.. {
        let new = manager.view_cluster(by, |state, cluster| {
            let new = match &imported {
                Some(root) => root.prepare_rotation(state, cluster, &manager.keyring),
                None => ca::new_ca(state, cluster, &manager.keyring),
            };
            new.map_err(|error| match error {
                CaError::Imported(error) => invalid(error),
                error => internal("cannot generate a new root CA", error),
            })
        })?;
        match manager.propose(by, Command::RotateCa(Box::new(new))).await {
            Ok(_) => break,
            Err(CommandRefusal::Rejected(Rejection::CaRaced { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                continue;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    describe(manager, by).await
}

fn open_imported_ca(
    manager: &Manager,
    by: &Authorized<act::RotateCa>,
    sent: v1::BroughtCa,
) -> Reply<ImportedCa> {
    let key = sent.key.ok_or_else(|| invalid("the CA's key was not sent"))?;
    let key = input_opener(manager, by).open_ca_key(&key).map_err(|error| {
        Status::failed_precondition(format!(
            "cannot decrypt the CA key in the request ({error}); if the manager has just \
             restarted, run the command again"
        ))
    })?;
    ImportedCa::new(sent.certificate.to_vec(), &key).map_err(invalid)
}

pub(super) async fn join_token(
    manager: &Manager,
    by: &Authorized<act::JoinToken>,
    request: v1::JoinTokenRequest,
) -> Reply<v1::JoinTokenReply> {
    let role = match v1::TokenRole::try_from(request.role) {
        Ok(v1::TokenRole::Worker) => TokenRole::Worker,
        Ok(v1::TokenRole::Manager) => TokenRole::Manager,
        Ok(v1::TokenRole::Unspecified) | Err(_) => {
            return Err(invalid("the role of a join token must be node or manager"));
        }
    };
    let terms = requested_terms(role, &request)?;
    let lifetime = match request.seconds {
        _ if request.is_unlimited => TokenLifetime::Unlimited,
        0 => TokenLifetime::Default,
        seconds => TokenLifetime::Seconds(seconds),
    };
    let now = clock::now();
    let caller_ends_at =
        manager.view(by, |state| state.operators().get(&by.subject().id()?)?.ends_at);
    let wanted = TokenRequest { role, terms: &terms, lifetime, caller_ends_at };
    let lifetime_seconds = wanted.seconds(now).map_err(to_status)?;
    let expiry = wanted.expiry(lifetime_seconds, now);
    let show = if terms.is_empty() {
        Command::ShowToken { role, is_lasting: false }
    } else {
        Command::ShowGroupToken { terms: terms.clone(), lifetime_seconds }
    };
    if request.rotate {
        rotate_token(manager, by, role).await?;
    }
    if !terms.is_empty() || !request.rotate {
        manager.propose(by, show).await?;
    }
    manager.view_cluster(by, |state, cluster| {
        let token = manager
            .keyring
            .reveal_token(by, cluster, role, expiry, terms)
            .map_err(|e| internal("cannot derive the join token", e))?;
        Ok(v1::JoinTokenReply {
            token: token.reveal().to_string(),
            address: manager.own.address.clone(),
            expires_at: lifetime_seconds
                .and(expiry)
                .map_or(0, |at| Timestamp::from_secs(at.into()).0),
            has_stale_group_tokens: cluster.stale_group_tokens(clock::now()).next().is_some(),
            expired_nodes: state.expired_nodes().len() as u64,
        })
    })
}

fn requested_terms(role: TokenRole, request: &v1::JoinTokenRequest) -> Reply<JoinTerms> {
    let labels = labels::parse(request.labels.clone())?;
    let terms = JoinTerms { labels, remove_after_seconds: request.remove_after_seconds };
    if role == TokenRole::Manager && !terms.is_empty() {
        return Err(invalid("--label and --remove-after are only for the tokens of nodes"));
    }
    if terms.remove_after_seconds == Some(0) {
        return Err(invalid("--remove-after must be at least a second; use a duration such as 1h"));
    }
    // A constraint cannot tell an empty label from a missing one.
    if request.labels.values().any(String::is_empty) {
        return Err(invalid("each label of a token needs a value, as in --label role=web"));
    }
    if terms.to_bytes().len() > JoinTerms::MAX_BYTES {
        return Err(invalid(format!(
            "the labels of a token may have {} bytes in all; use fewer or shorter ones",
            JoinTerms::MAX_BYTES
        )));
    }
    Ok(terms)
}

async fn rotate_token(
    manager: &Manager,
    by: &Authorized<act::JoinToken>,
    role: TokenRole,
) -> Reply<()> {
    for attempt in 1.. {
        let token = manager.view_cluster(by, |_, cluster| {
            let token = manager.keyring.new_token(cluster, role);
            token.map_err(|e| internal("cannot generate a join token", e))
        })?;
        match manager.propose(by, Command::RotateToken { role, token }).await {
            Ok(_) => break,
            Err(CommandRefusal::Rejected(Rejection::KeyringRaced { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                continue;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    Ok(())
}
