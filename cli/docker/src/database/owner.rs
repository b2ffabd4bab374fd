//! Which project and machine rotate a login, and when another machine may take over
//! (docs/decisions.md#compose-databases).
//!
//! Invariant: no machine takes over while the previous one's node is in the cluster.

use keyhole_client::bundle::CredentialBundle;
use keyhole_client::manager::object_request;
use keyhole_client::rotator::OPERATOR_FILE;
use keyhole_client::rotator::registration::{Registration, SERVICE};
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;

use super::rotator::sections_of;
use crate::reconcile::Reconciler;
use crate::session::DockerSession;

/// The label of the rotator's login that identifies the rotation's owner, as `PROJECT@HOSTNAME`.
pub(super) const OWNER_LABEL: &str = "keyhole.rotator.project";

pub(super) fn owner(project: &str, own: &Registration) -> String {
    format!("{project}@{}", own.hostname)
}

/// Checks that the project may rotate the secret on this machine. It changes nothing.
pub(super) async fn check(
    reconciler: &mut Reconciler<'_>,
    project: &str,
    own: &Registration,
) -> Result<(), Failure> {
    let mut others = reconciler
        .manager
        .api
        .list_nodes(v1::ListNodesRequest::default())
        .await?
        .into_inner()
        .nodes;
    others.retain(|node| node.id != own.node_id);
    if let Some(hostname) = previous_machine(reconciler, project, own).await?
        && let Some(old) = others.iter().find(|node| node.hostname.eq_ignore_ascii_case(&hostname))
    {
        let mut reason = format!(
            "project {project} rotates it on {hostname}. If the project has moved here, shut that \
             machine down, and run: keyhole node replace --update-constraints {} {}",
            old.id, own.node_id
        );
        if old.connected {
            reason +=
                ". A second installation, with data and keys of its own, needs another 'name:'";
        }
        return Err(Failure::new(reason));
    }
    check_constraints(reconciler.service(SERVICE).await?, own, &others)
}

/// The host name in the owner's label, unless this very machine rotates the secret, or none does.
/// Fails if the secret is not the project's.
async fn previous_machine(
    reconciler: &mut Reconciler<'_>,
    project: &str,
    own: &Registration,
) -> Result<Option<String>, Failure> {
    let login = reconciler.secret(&own.login).await?;
    match login.as_ref().map(|login| login.labels.get(OWNER_LABEL)?.split_once('@')) {
        Some(Some((found, hostname))) if found == project => {
            // A new machine may have the old one's name.
            let is_here =
                hostname == own.hostname && sections_of(project).contains_key(&own.secret);
            Ok((!is_here).then(|| hostname.to_owned()))
        }
        Some(Some((other, _))) => Err(Failure::new(format!(
            "it belongs to project {other}: if this is that project, set 'name: {other}' at the top \
             of the compose file; otherwise, give the secret another name"
        ))),
        None if reconciler.secret(own.secret.as_str()).await?.is_none() => Ok(None),
        _ => Err(Failure::new(
            "it already exists and was not created by this project: rename it in the compose file",
        )),
    }
}

/// Fails if the rotator's service is constrained to another machine.
///
/// All rotators share one service, so only an operator may let a second machine read their logins.
fn check_constraints(
    rotator: Option<v1::ServiceInfo>,
    own: &Registration,
    others: &[v1::NodeInfo],
) -> Result<(), Failure> {
    let Registration { hostname, node_id, needs_id, .. } = own;
    for constraint in rotator.and_then(|service| service.spec).unwrap_or_default().constraints {
        let (name, has_ids) = match constraint.split_once("==") {
            Some(("node.id", id)) if id != node_id => (id, true),
            Some(("node.hostname", name)) if *needs_id || !name.eq_ignore_ascii_case(hostname) => {
                (name, *needs_id)
            }
            _ => continue,
        };
        let other =
            others.iter().find(|node| node.id == name || node.hostname.eq_ignore_ascii_case(name));
        let wanted = match other {
            Some(other) if has_ids => format!("node.id in {},{node_id}", other.id),
            Some(_) => format!("node.hostname in {name},{hostname}"),
            None => own.constraint(),
        };
        return Err(Failure::new(format!(
            "only {name} may run the rotator; to let this machine read all of the rotator's \
             logins, run: keyhole service update {SERVICE} --constraint-rm '{constraint}' \
             --constraint-add '{wanted}'"
        )));
    }
    Ok(())
}

/// Moves the rotation to this machine, after [`check`]. The previous rotator loses its operator,
/// because its machine may boot again.
pub(super) async fn take_over(
    session: &DockerSession,
    reconciler: &mut Reconciler<'_>,
    project: &str,
    own: &Registration,
) -> Result<(), Failure> {
    let Some(hostname) = previous_machine(reconciler, project, own).await? else { return Ok(()) };
    let api = &mut reconciler.manager.api;
    let mut operators = api.list_operators(v1::ListRequest {}).await?.into_inner().operators;
    operators.retain(|operator| {
        operator.role() == v1::OperatorRole::Rotator
            && operator.secrets.contains(&own.secret.to_string())
    });
    let named = |name: &str| operators.iter().find(|operator| operator.name == name);
    if let Some(old) = named(&format!("{SERVICE}@{hostname}")).or(named(SERVICE))
        && !CredentialBundle::read(OPERATOR_FILE.as_ref()).is_ok_and(|file| file.id == old.id)
    {
        api.remove_operator(object_request(&old.id)).await?;
        session.note(&format!(
            "This machine now rotates {}, and the rotator on {hostname} has lost its access.",
            own.secret
        ));
    }
    let label_add = [(OWNER_LABEL.to_owned(), owner(project, own))].into();
    api.update_secret(v1::UpdateSecretRequest {
        secret: own.login.clone(),
        label_add,
        ..Default::default()
    })
    .await?;
    Ok(())
}
