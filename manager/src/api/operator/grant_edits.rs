//! Asks the nodes whether edits of grants would cut programs off.

use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_proto::v1;
use keyhole_state::Command;
use keyhole_state::plan::grant_edits::{
    GrantEdit, Opener, Rereads, WindowFinding, restricting_edits,
};
use tonic::Status;

use super::to_status;
use crate::authz::AuthorizedOperator;
use crate::manager::Manager;
use crate::node_reports::poll_nodes;

/// A busy node may miss a poll, because it has to ask systemd.
const MAX_POLLS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct EditFindings {
    /// The edits that are known to cut a program off.
    pub(super) lockouts: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// `is_forced` says whether the window of an edit needs no check.
pub(super) async fn check(
    manager: &Manager,
    by: &AuthorizedOperator,
    command: &Command,
    is_forced: impl Fn(&GrantEdit) -> bool,
) -> Result<EditFindings, Status> {
    let way_out = match command {
        Command::RollbackService { .. } => "add --force",
        _ => {
            "add force-window=true to the grant (in Compose, 'force-window: true' beside 'window')"
        }
    };
    let mut found = EditFindings::default();
    for edit in manager.view(by, |state| restricting_edits(state, command)) {
        let checks_window = edit.shortens_window() && !is_forced(&edit);
        if checks_window || edit.restricts_readers() {
            check_one(manager, by, &edit, checks_window.then_some(way_out), &mut found).await?;
        }
    }
    Ok(found)
}

pub(super) fn is_forced_by(grants: &[v1::GrantInput], edit: &GrantEdit) -> bool {
    grants.iter().any(|grant| grant.force_window && grant.target == edit.grant.target.as_str())
}

/// Without `way_out`, it does not check the window.
async fn check_one(
    manager: &Manager,
    by: &AuthorizedOperator,
    edit: &GrantEdit,
    way_out: Option<&str>,
    findings: &mut EditFindings,
) -> Result<(), Status> {
    let hostname = |node: NodeId| {
        let known = manager.view(by, |state| Some(state.nodes().get(&node)?.hostname.clone()));
        known.unwrap_or_else(|| node.to_string())
    };
    let question = v1::ReadsQuestion {
        secret: edit.grant.secret.to_string(),
        rereads_of: Some(edit.grant.id.0),
        ..Default::default()
    };
    let mut silent = edit.nodes.clone();
    let mut lockout = None;
    let mut warning = None;
    for _ in 0..MAX_POLLS {
        for (node, answer) in poll_nodes(manager, question.clone(), &silent).await.iter() {
            silent.remove(&node);
            let hostname = &hostname(node);
            for v1::Opener { program, uid, groups } in
                answer.reads.iter().flat_map(|reads| &reads.openers)
            {
                let opener = Opener { hostname, program, uid: *uid, groups };
                lockout = lockout.or_else(|| edit.check_opener(&opener));
            }
            let Some(way_out) = way_out else { continue };
            for found in answer.reads.iter().flat_map(|reads| &reads.rereads) {
                let rereads = Rereads {
                    hostname,
                    program: &found.program,
                    delay: Duration::from_millis(found.delay_millis),
                    age: Duration::from_millis(found.age_millis),
                };
                match edit.check_window(&rereads, way_out).map_err(to_status)? {
                    Some(WindowFinding::CutsOff(text)) => lockout = lockout.or(Some(text)),
                    Some(WindowFinding::MayCutOff(text)) => warning = Some(text),
                    None => {}
                }
            }
        }
        if silent.is_empty() {
            break;
        }
    }
    match lockout {
        Some(text) => findings.lockouts.push(text),
        None => findings
            .warnings
            .extend(warning.or_else(|| Some(edit.unanswered_warning(&hostname(*silent.first()?))))),
    }
    Ok(())
}
