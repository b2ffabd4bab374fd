//! Exchanges an ID token for a short-lived certificate of an operator (docs/decisions.md#logins).

use keyhole_http::oidc::nonce_for;
use keyhole_proto::v1;
use keyhole_state::login::LoginRule;
use keyhole_state::{Actor, CredentialCopy, Operator};
use keyhole_wire::tls::{Role, key_id};
use tonic::{Request, Status};

use super::operator::operators::certificate_reply;
use super::operator_copies;
use crate::authz::{Action, Authorized, act};
use crate::background::root_ca::wait_for_current_certificate;
use crate::ca::{CertificateHolder, issue_until};
use crate::clock;
use crate::codec::WireForm;
use crate::manager::Manager;
use crate::oidc::TokenError;
use crate::status::{internal, invalid};

type By = Authorized<act::LogIn>;

/// Applies the rate limit before the request costs a round of Raft.
pub(super) async fn authorize<T: Send + Sync>(
    manager: &Manager,
    request: &Request<T>,
) -> Result<By, Status> {
    let by: By = manager.authorize(request)?;
    if !manager.login_limiter.admit(by.subject().address(), clock::unix_seconds()) {
        return Err(Status::resource_exhausted("there are too many logins; try again in a moment"));
    }
    manager.authorize_latest(request).await
}

pub(super) fn settings(
    manager: &Manager,
    by: &By,
    operator: &str,
) -> Result<v1::LoginSettings, Status> {
    find(manager, by, operator).map(|(_, rule)| rule.settings.to_wire())
}

fn find(manager: &Manager, by: &By, name: &str) -> Result<(Operator, LoginRule), Status> {
    let found = manager.view(by, |state| {
        let operator = state.find_operator(name).ok()?;
        Some((operator.clone(), operator.login.clone()?))
    });
    found.ok_or_else(|| {
        Status::not_found(
            "no operator with this name has an issuer; check the name with an administrator",
        )
    })
}

pub(super) async fn exchange(
    manager: &Manager,
    by: &By,
    request: &v1::ExchangeTokenRequest,
) -> Result<v1::OperatorCertificate, Status> {
    let nonce = nonce_for(&request.csr).map_err(invalid)?;
    let (operator, rule) = find(manager, by, &request.operator)?;
    let refuse = |reason: String| {
        let reason = format!("cannot log in as {}: {reason}", operator.name);
        manager.audit.record_refusal(by.actor(), act::LogIn::NAME, &reason);
        Status::permission_denied(reason)
    };
    operator.check_end(clock::now()).map_err(|ended| refuse(ended.to_string()))?;
    let claims =
        manager.issuers.verify(&rule.settings, &request.token).await.map_err(
            |error| match error {
                TokenError::Provider { .. } => Status::unavailable(error.to_string()),
                _ => refuse(error.to_string()),
            },
        )?;
    let subject = rule
        .admit(&claims, &nonce, clock::unix_seconds())
        .map_err(|refusal| refuse(refusal.to_string()))?;

    let warning = record_trusted_ca(manager, by, &operator, request).await?;
    // The caller connects again at once, and then trusts only the current root CA.
    wait_for_current_certificate(manager, by).await?;
    let holder = CertificateHolder { id: operator.id, role: Role::Operator };
    let expiry = clock::unix_seconds() + claims.session_lifetime(request.is_interactive).as_secs();
    let reply = manager.view_cluster(by, |state, cluster| {
        let leaf =
            issue_until(cluster, &manager.keyring, holder, &request.csr, expiry, Some(&subject))
                .map_err(|error| internal("cannot issue a certificate", error))?;
        Ok(certificate_reply(state, cluster, &operator, leaf))
    })?;

    manager.audit.set_operator_name(operator.id, operator.name.to_string());
    let actor = Actor::Operator { id: operator.id, subject: Some(subject.clone().into()) };
    manager.audit.record_login(&actor, by.subject().address());
    Ok(v1::OperatorCertificate { subject: Some(subject.to_string()), warning, ..reply })
}

/// Records whether the operator still depends on a previous root CA, and returns a warning if so. A
/// person's context keeps the new one, but a pipeline starts from its stored file each time.
async fn record_trusted_ca(
    manager: &Manager,
    by: &By,
    operator: &Operator,
    request: &v1::ExchangeTokenRequest,
) -> Result<Option<String>, Status> {
    let seen_at = clock::now();
    let (is_behind, is_news, ca_number) = manager.view_cluster(by, |state, cluster| {
        let current = key_id(&cluster.ca_certificate);
        let is_behind = !request.is_interactive
            && cluster.former_ca_deadline().is_some()
            && request.trusted_cas.iter().all(|trusted| *trusted != current);
        Ok((
            is_behind,
            state.is_news_about_ca(operator, is_behind, seen_at),
            cluster.ca_number.saturating_sub(1),
        ))
    })?;
    if is_news {
        let copy = is_behind.then_some(CredentialCopy { not_after: 0, ca_number, seen_at });
        operator_copies::record(manager, operator.id, copy).await;
    }
    let warning = "the cluster has a new root CA; replace the file of --ca with the output of 'keyhole \
         cluster ca'";
    Ok(is_behind.then(|| warning.to_owned()))
}
