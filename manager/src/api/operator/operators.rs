//! Creates, shows and removes operators, and renews their certificates.
//!
//! Invariant: a certificate is issued only for an operator in the replicated state. Only the public
//! key comes from the request.

use keyhole_domain::{NodeId, OperatorName, Timestamp};
use keyhole_proto::v1;
use keyhole_state::login::PERSON_SESSION;
use keyhole_state::{Cluster, Command, Operator, Rejection, Scope, State};
use keyhole_wire::tls::Role;
use keyhole_wire::tls::certificate::{csr_public_key, public_key_digest};
use tonic::Status;

use super::managers::voter_addresses;
use crate::api::operator_copies;
use crate::authz::{Authorized, AuthorizedCaller, act};
use crate::background::root_ca::wait_for_current_certificate;
use crate::ca::{self, CertificateHolder, ca_number_for_authority, issue_until};
use crate::clock;
use crate::codec::WireForm;
use crate::manager::{Manager, entropy};
use crate::seal::backup::{self, MAX_RECIPIENTS};
use crate::status::{internal, invalid, rejected};

type Reply<T> = Result<T, Status>;

/// The lifetime of a pod's certificate, which may outlast the pod. A pod logs in for each connection.
const POD_CERTIFICATE_SECONDS: u64 = 60 * 60;

pub(super) async fn create(
    manager: &Manager,
    by: &Authorized<act::CreateOperator>,
    request: v1::CreateOperatorRequest,
) -> Reply<v1::OperatorCertificate> {
    let name: OperatorName = request.name.parse().map_err(invalid)?;
    let role = keyhole_state::Role::from_wire(request.role, "role").ok().ok_or_else(|| {
        invalid("the role of an operator must be admin, writer, auditor, rotator or backup")
    })?;
    let scope = Scope::new(&request.secrets, &request.services).map_err(invalid)?;
    check_recipients(role, &scope, &request.recipients)?;
    let replaced = request.replaces.as_deref().map(|id| find(manager, by, id)).transpose()?;
    let ends_at =
        end_after(request.access_seconds)?.or(replaced.as_ref().and_then(|old| old.ends_at));
    let mut operator = Operator {
        id: NodeId::from_entropy(entropy()?),
        name,
        role,
        scope,
        public_key: [0; 32],
        created_at: clock::now(),
        seconds: POD_CERTIFICATE_SECONDS,
        not_after: 0,
        login: WireForm::from_wire(request.login, "login").map_err(invalid)?,
        renewed_for_ca: None,
        older_copy: None,
        ends_at,
        recipients: request.recipients,
        pods: request.pods.as_deref().map(str::parse).transpose().map_err(invalid)?,
    };
    let keeps_rights =
        replaced.as_ref().is_some_and(|old| (old.role, &old.scope) == (role, &operator.scope));
    if operator.has_half_open_scope() && !keeps_rights {
        return Err(invalid(format!(
            "with --services alone, this {role} could grant any secret to its services; limit those \
             with --secrets PATTERN, or allow all with --secrets '*'"
        )));
    }
    let mut warning = None;
    if let Some(rule) = &operator.login {
        rule.validate().map_err(invalid)?;
        let doubt = rule.warning().map(str::to_owned);
        operator.seconds = PERSON_SESSION.as_secs();
        operator.pods = None;
        warning = manager
            .issuers
            .fresh_keys(&rule.settings)
            .await
            .err()
            .map(|error| format!("{error}; nobody can log in until that is fixed"))
            .into_iter()
            .chain(doubt)
            .reduce(|first, second| format!("{first}. Also, {second}"));
    }
    if !operator.has_key() {
        if operator.pods.is_some() && manager.kubernetes.is_none() {
            return Err(invalid(
                "the managers do not run in Kubernetes, so no pod can log in; use --out",
            ));
        }
        let created = manager.view(by, |state| info(state, &operator));
        let operator = Box::new(operator);
        let command = match replaced {
            Some(old) => Command::ReplaceOperator { id: old.id, operator },
            None => Command::CreateOperator(operator),
        };
        manager.propose(by, command).await?;
        return Ok(v1::OperatorCertificate {
            operator: Some(created),
            warning,
            ..Default::default()
        });
    }

    ca::check_lifetime(request.seconds).map_err(invalid)?;
    operator.public_key = public_key_digest(&csr_public_key(&request.csr).map_err(invalid)?);
    // The new operator trusts only the current root CA, and may call at once. Waiting comes first, so
    // that a timeout leaves no operator without a certificate.
    wait_for_current_certificate(manager, by).await?;
    operator.seconds = request.seconds;
    operator.not_after = clock::unix_seconds().saturating_add(request.seconds);
    let id = operator.id;
    manager.propose(by, Command::CreateOperator(Box::new(operator))).await?;
    issue_certificate(manager, by, id, &request.csr)
}

pub(super) async fn set_end(
    manager: &Manager,
    by: &Authorized<act::SetOperatorEnd>,
    request: v1::SetOperatorEndRequest,
) -> Reply<v1::OperatorInfo> {
    let operator = find(manager, by, &request.operator)?;
    let ends_at = end_after(request.access_seconds)?;
    manager.propose(by, Command::SetOperatorEnd { id: operator.id, ends_at }).await?;
    Ok(manager.view(by, |state| info(state, &Operator { ends_at, ..operator })))
}

fn end_after(seconds: Option<u64>) -> Reply<Option<Timestamp>> {
    let Some(seconds) = seconds else { return Ok(None) };
    let end =
        seconds.checked_mul(1_000_000_000).and_then(|nanos| clock::now().0.checked_add(nanos));
    Ok(Some(Timestamp(
        end.ok_or_else(|| invalid("--expiry is too long; use a shorter time, or 'never'"))?,
    )))
}

fn find(manager: &Manager, by: &AuthorizedCaller, text: &str) -> Reply<Operator> {
    manager.view(by, |state| state.find_operator(text).cloned()).map_err(|error| rejected(&error))
}

fn check_recipients(role: keyhole_state::Role, scope: &Scope, recipients: &[String]) -> Reply<()> {
    match (role == keyhole_state::Role::Backup, recipients.len()) {
        (false, 0) => Ok(()),
        (false, _) => Err(invalid("--recipient applies only to the role backup")),
        (true, 1..=MAX_RECIPIENTS) if !scope.is_limited() => {
            backup::check_recipients(recipients).map_err(invalid)
        }
        (true, _) => Err(invalid(format!(
            "the role backup needs 1 to {MAX_RECIPIENTS} recipients and no scope; give --recipient age1..."
        ))),
    }
}

pub(super) async fn renew(
    manager: &Manager,
    by: &Authorized<act::RenewOperator>,
    request: v1::RenewOperatorRequest,
) -> Reply<v1::OperatorCertificate> {
    let id = by.subject().id().ok_or_else(|| {
        Status::failed_precondition(
            "there is no operator certificate to renew on a manager's local socket; use a context",
        )
    })?;
    let operator = manager
        .view(by, |state| state.operators().get(&id).cloned())
        .ok_or_else(|| rejected(&Rejection::UnknownOperator { id }))?;
    if !operator.has_key() {
        return Err(Status::failed_precondition("a login cannot be renewed; log in again"));
    }
    let public_key = csr_public_key(&request.csr).map_err(invalid)?;
    if public_key_digest(&public_key) != operator.public_key {
        return Err(invalid("the certificate request does not match the operator's key"));
    }
    let not_after = clock::unix_seconds().saturating_add(operator.seconds);
    let caller_ca = manager.view_cluster(by, |_, cluster| {
        Ok(ca_number_for_authority(cluster, by.subject().authority()))
    })?;
    let keeps_former_ca = request.is_lasting.is_some();
    manager
        .propose(
            by,
            Command::RenewOperator { id, not_after, ca_number: caller_ca, keeps_former_ca },
        )
        .await?;
    if request.is_lasting == Some(true)
        && let Some(recorded) = operator.older_copy
        && operator_copies::presented(manager, by)
            .is_some_and(|own| own.not_after <= recorded.not_after)
    {
        operator_copies::record(manager, id, None).await;
    }
    // After the renewal, the operator trusts only the current root CA, and may call again at once.
    // So this manager first waits until it has a certificate of that CA itself.
    wait_for_current_certificate(manager, by).await?;
    issue_certificate(manager, by, id, &request.csr)
}

/// Issues a certificate for an operator. The answer also has everything else that the operator
/// needs to find and trust the cluster.
///
/// Call this only after the command that creates or renews the operator. If the root CA changes
/// later, the replicated state then knows that this operator needs another certificate.
pub(in crate::api) fn issue_certificate(
    manager: &Manager,
    by: &AuthorizedCaller,
    id: NodeId,
    csr: &[u8],
) -> Reply<v1::OperatorCertificate> {
    let holder = CertificateHolder { id, role: Role::Operator };
    manager.view_cluster(by, |state, cluster| {
        let operator = state
            .operators()
            .get(&id)
            .ok_or_else(|| rejected(&Rejection::UnknownOperator { id }))?;
        let leaf = issue_until(cluster, &manager.keyring, holder, csr, operator.not_after, None)
            .map_err(|error| internal("cannot issue a certificate", error))?;
        Ok(certificate_reply(state, cluster, operator, leaf))
    })
}

pub(in crate::api) fn certificate_reply(
    state: &State,
    cluster: &Cluster,
    operator: &Operator,
    leaf: Vec<u8>,
) -> v1::OperatorCertificate {
    v1::OperatorCertificate {
        operator: Some(v1::OperatorInfo { login: None, ..info(state, operator) }),
        cluster: cluster.id.to_string(),
        chain: vec![leaf.into()],
        roots: vec![cluster.ca_certificate.clone().into()],
        managers: voter_addresses(state),
        ..Default::default()
    }
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListOperators>,
    _: v1::ListRequest,
) -> Reply<v1::OperatorList> {
    let operators = manager.view(by, |state| {
        state.operators().values().map(|operator| info(state, operator)).collect()
    });
    Ok(v1::OperatorList { operators })
}

pub(super) async fn inspect(
    manager: &Manager,
    by: &Authorized<act::InspectOperator>,
    request: v1::ObjectRequest,
) -> Reply<v1::OperatorInfo> {
    let found = manager.view(by, |state| {
        state.find_operator(&request.object).map(|operator| info(state, operator))
    });
    found.map_err(|e| rejected(&e))
}

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveOperator>,
    request: v1::ObjectRequest,
) -> Reply<v1::Removed> {
    let Operator { id, name, .. } = find(manager, by, &request.object)?;
    manager.propose(by, Command::RemoveOperator { id }).await?;
    Ok(v1::Removed { id: id.to_string(), name: name.to_string(), ..v1::Removed::default() })
}

fn info(state: &State, operator: &Operator) -> v1::OperatorInfo {
    let expiry = state.access_expiry(operator, clock::now());
    v1::OperatorInfo {
        id: operator.id.to_string(),
        name: operator.name.to_string(),
        role: operator.role.to_wire(),
        secrets: operator.scope.secrets().iter().map(ToString::to_string).collect(),
        services: operator.scope.services().iter().map(ToString::to_string).collect(),
        created_at: operator.created_at.0,
        expires_at: operator
            .ends_at
            .map_or(expiry, |end| if operator.has_key() { end.min(expiry) } else { end })
            .0,
        ends_at: operator.ends_at.map(|at| at.0),
        seconds: operator.seconds,
        login: operator.login.to_wire(),
        recipients: operator.recipients.clone(),
        pods: operator.pods.as_ref().map(ToString::to_string),
    }
}
