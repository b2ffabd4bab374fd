//! Shows the heads of the managers' audit logs. Each manager reports its last event every few seconds.

use keyhole_proto::v1;
use keyhole_state::{AuditHead, Member, State};
use tonic::Status;

use crate::authz::{Authorized, act};
use crate::codec::WireForm;
use crate::manager::Manager;

pub(super) async fn heads(
    manager: &Manager,
    by: &Authorized<act::AuditHeads>,
    _: v1::AuditHeadsRequest,
) -> Result<v1::AuditHeadsReply, Status> {
    let managers = manager.view(by, |state| {
        let members = state.members().values();
        members.map(|member| manager_audit(member, state.audit_heads(member.id))).collect()
    });
    Ok(v1::AuditHeadsReply { managers })
}

/// The newest report of each manager.
pub(super) fn newest(state: &State) -> Vec<v1::ManagerAudit> {
    state
        .members()
        .values()
        .map(|member| {
            let heads = state.audit_heads(member.id);
            manager_audit(member, heads.last_chunk::<1>().map_or(&[], |last| last))
        })
        .collect()
}

fn manager_audit(member: &Member, heads: &[AuditHead]) -> v1::ManagerAudit {
    v1::ManagerAudit {
        member: member.id,
        id: member.node.to_string(),
        heads: heads.iter().map(WireForm::to_wire).collect(),
    }
}
