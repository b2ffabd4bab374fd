//! Drops the records of expired nodes and the removed secrets once they can no longer return.

use std::sync::Arc;
use std::time::Duration;

use keyhole_state::Command;
use tokio::time::sleep;

use crate::authz::{Authorized, OwnWork};
use crate::clock;
use crate::manager::Manager;

const LAPSE_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) async fn forget_lapsed(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    loop {
        sleep(LAPSE_INTERVAL).await;
        if !manager.own_replica(&by).status().is_leader {
            continue;
        }
        let due = manager.view(&by, |state| {
            let now = clock::now();
            let nodes = state.lapsed_nodes(now).next().map(|_| Command::ForgetExpiredNodes);
            [nodes, state.lapsed_secrets(now).next().map(|_| Command::ForgetRemovedSecrets)]
        });
        for command in due.into_iter().flatten() {
            if let Err(reason) = manager.propose_if_due(&by, command).await {
                tracing::warn!(why = reason, "cannot drop expired nodes or removed secrets");
            }
        }
    }
}
