//! Exchanges a pod's token for a short-lived certificate of an operator (docs/decisions.md#logins).

use keyhole_proto::v1;
use keyhole_wire::tls::Role;
use keyhole_wire::tls::certificate::csr_public_key;
use tonic::Status;

use crate::authz::{Action, Authorized, act};
use crate::background::root_ca::wait_for_current_certificate;
use crate::ca::{CertificateHolder, issue_until};
use crate::clock;
use crate::kubernetes::TokenError;
use crate::manager::Manager;
use crate::status::{internal, invalid};

pub(super) async fn log_in(
    manager: &Manager,
    by: &Authorized<act::LogIn>,
    request: &v1::LogInRequest,
) -> Result<v1::Certificate, Status> {
    let refuse = |reason: String| {
        manager.audit.record_refusal(by.actor(), act::LogIn::NAME, &reason);
        Status::permission_denied(reason)
    };
    csr_public_key(&request.csr).map_err(invalid)?;
    let Some(api) = &manager.kubernetes else {
        return Err(refuse(
            "the managers do not run in Kubernetes, so they cannot check a pod".to_owned(),
        ));
    };
    let pod = match api.review_token(&request.token).await {
        Ok(holder) => holder.pod,
        Err(error @ TokenError::Refused(_)) => return Err(refuse(error.to_string())),
        Err(error) => return Err(error.into()),
    };
    let account = pod.full_account();
    let found = manager.view(by, |state| match state.operators_for_pod(&pod)[..] {
        [only] => Ok(only.clone()),
        [] => Err(format!(
            "the service account {account} is no operator; an administrator creates one with 'keyhole operator create NAME \
             --role ROLE --pods {account}'"
        )),
        _ => Err(format!("several operators name the service account {account}; remove all but one")),
    });
    let operator = found.map_err(refuse)?;
    // The pod calls again at once, and then trusts the current root CA.
    wait_for_current_certificate(manager, by).await?;
    tracing::info!(%pod, operator = %operator.name, "a pod is logging in");
    let holder = CertificateHolder { id: operator.id, role: Role::Operator };
    let expiry = clock::unix_seconds().saturating_add(operator.seconds);
    manager.view_cluster(by, |_, cluster| {
        let leaf = issue_until(cluster, &manager.keyring, holder, &request.csr, expiry, None)
            .map_err(|error| internal("cannot issue a certificate", error))?;
        Ok(v1::Certificate {
            id: operator.id.to_string(),
            cluster: cluster.id.to_string(),
            chain: vec![leaf.into()],
            roots: vec![cluster.ca_certificate.clone().into()],
            ..Default::default()
        })
    })
}
