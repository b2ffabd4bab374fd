//! Renews the certificates of a single server that was off for too long.
//!
//! The time limit for renewals keeps the key on a discarded disk from returning. It protects nothing
//! where that disk also has the only manager.
//!
//! Invariant: the new certificate has the same key as the old one, and that key is the newest that
//! the cluster has recorded for a node or rotator that was not removed.

use keyhole_domain::NodeId;
use keyhole_proto::v1;
use keyhole_state::{Command, State};
use keyhole_wire::tls::certificate::{csr_public_key, public_key_digest};
use keyhole_wire::tls::{PeerIdentity, Role};
use tonic::Status;

use super::issue_certificate;
use crate::api::operator::operators;
use crate::authz::{Action, Authorized, OLD_IDENTITY, act};
use crate::ca::{CertificateHolder, ca_number_for_authority};
use crate::clock;
use crate::manager::Manager;
use crate::status::invalid;

pub(super) async fn renew(
    manager: &Manager,
    by: &Authorized<act::RenewLocally>,
    request: &v1::RenewLocallyRequest,
) -> Result<v1::Certificate, Status> {
    let old =
        PeerIdentity::from_der(&request.certificate, clock::unix_seconds()).map_err(invalid)?;
    let key = public_key_digest(&csr_public_key(&request.csr).map_err(invalid)?);
    let id: NodeId = old.id.parse().map_err(invalid)?;
    let refusal = if key != old.public_key {
        Some("the certificate request has another key than the certificate")
    } else if !manager.tls.has_issued(&request.certificate, &old) {
        Some("no root CA that this cluster still trusts has issued the certificate")
    } else {
        manager.view(by, |state| refusal(state, id, &old))
    };
    if let Some(reason) = refusal {
        manager.audit.record_refusal(by.actor(), act::RenewLocally::NAME, reason);
        return Err(Status::permission_denied(reason));
    }
    tracing::info!(role = %old.role, %id, "renewing an expired certificate over the local socket");
    if old.role == Role::Node {
        return issue_certificate(
            manager,
            by,
            CertificateHolder { id, role: old.role },
            &request.csr,
        );
    }

    let command = manager.view_cluster(by, |state, cluster| {
        let seconds = state.operators().get(&id).map_or(0, |rotator| rotator.seconds);
        Ok(Command::RenewOperator {
            id,
            not_after: clock::unix_seconds().saturating_add(seconds),
            ca_number: ca_number_for_authority(cluster, &old.authority),
            keeps_former_ca: false,
        })
    })?;
    manager.propose(by, command).await?;
    let v1::OperatorCertificate { cluster, chain, roots, managers, .. } =
        operators::issue_certificate(manager, by, id, &request.csr)?;
    Ok(v1::Certificate { id: old.id, cluster, chain, roots, managers, ..Default::default() })
}

fn refusal(state: &State, id: NodeId, old: &PeerIdentity) -> Option<&'static str> {
    if !old.expired {
        return Some("the certificate has not expired, so it is renewed over the network");
    }
    match old.role {
        Role::Node => match state.member_or_expired_node(id) {
            Some(node) if node.has_newer_certificate(old.not_before) => Some(OLD_IDENTITY),
            Some(_) => None,
            None => Some("the node was removed from this cluster; join it again"),
        },
        Role::Operator | Role::Manager => {
            let is_rotator = state.operators().get(&id).is_some_and(|operator| {
                operator.role == keyhole_state::Role::Rotator
                    && operator.public_key == old.public_key
            });
            (!is_rotator).then_some("the certificate belongs to no node or rotator of this cluster")
        }
    }
}
