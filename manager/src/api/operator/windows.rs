//! Asks the nodes whether new windows would cut programs off.

use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_proto::v1;
use keyhole_state::Command;
use keyhole_state::plan::new_windows::{NewWindow, Rereads, new_windows};
use tonic::Status;

use super::to_status;
use crate::authz::AuthorizedOperator;
use crate::manager::Manager;
use crate::node_reports::poll_nodes;

/// A busy node may miss a poll, because it has to ask systemd.
const MAX_POLLS: usize = 4;

/// Returns the warnings. It polls only for windows that are new and not forced.
pub(super) async fn check(
    manager: &Manager,
    by: &AuthorizedOperator,
    command: &Command,
    is_forced: impl Fn(&NewWindow) -> bool,
) -> Result<Vec<String>, Status> {
    let way_out = match command {
        Command::RollbackService { .. } => "add --force",
        _ => {
            "add force-window=true to the grant (in Compose, 'force-window: true' beside 'window')"
        }
    };
    let mut warnings = Vec::new();
    for window in manager.view(by, |state| new_windows(state, command)) {
        if !is_forced(&window) {
            warnings.extend(check_one(manager, by, &window, way_out).await?);
        }
    }
    Ok(warnings)
}

pub(super) fn is_forced_by(grants: &[v1::GrantInput], window: &NewWindow) -> bool {
    grants.iter().any(|grant| grant.force_window && grant.target == window.grant.target.as_str())
}

async fn check_one(
    manager: &Manager,
    by: &AuthorizedOperator,
    window: &NewWindow,
    way_out: &str,
) -> Result<Option<String>, Status> {
    let hostname = |node: NodeId| {
        let known = manager.view(by, |state| Some(state.nodes().get(&node)?.hostname.clone()));
        known.unwrap_or_else(|| node.to_string())
    };
    let question = v1::ReadsQuestion {
        secret: window.grant.secret.to_string(),
        rereads_of: Some(window.grant.id.0),
        ..Default::default()
    };
    let mut silent = window.nodes.clone();
    let mut warning = None;
    for _ in 0..MAX_POLLS {
        for (node, answer) in poll_nodes(manager, question.clone(), &silent).await.iter() {
            silent.remove(&node);
            for found in answer.reads.iter().flat_map(|reads| &reads.rereads) {
                let rereads = Rereads {
                    hostname: &hostname(node),
                    program: &found.program,
                    delay: Duration::from_millis(found.delay_millis),
                    age: Duration::from_millis(found.age_millis),
                };
                warning = window.check(&rereads, way_out).map_err(to_status)?.or(warning);
            }
        }
        if silent.is_empty() {
            break;
        }
    }
    Ok(warning.or_else(|| Some(window.unanswered_warning(&hostname(*silent.first()?)))))
}
