//! Periodically commits the head of this manager's audit log to the replicated state, so that
//! verification detects modified or truncated lines.
//!
//! This command is not audited, because its line would need another commit. Nodes send their heads
//! to a manager, which records them in its own audit log.

use std::sync::Arc;
use std::time::Duration;

use keyhole_state::Command;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::audit::last_checkpoint;
use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;

/// How often the last line is reported. An attacker on this machine can change the lines after the
/// last report, and nobody notices.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn commit_audit_heads(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut ticks = interval_at(Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        commit_audit_head(&manager, &by).await;
    }
}

pub(crate) async fn commit_audit_head(manager: &Manager, by: &Authorized<OwnWork>) {
    let member = manager.own.member;
    let checkpoint = manager.view(by, |state| last_checkpoint(state, member));
    let audit = manager.audit.clone();
    let sync = tokio::task::spawn_blocking(move || {
        audit.verify_checkpoint(checkpoint);
        audit.flush();
        audit.synced()
    });
    let Ok(head) = sync.await else { return };
    if head.seq > checkpoint.seq {
        let command = Command::NoteAuditHead { member, seq: head.seq, hash: head.hash };
        match manager.propose(by, command).await {
            Ok(_) => manager.audit.set_checkpoint(head),
            Err(reason) => tracing::debug!(?reason, "cannot commit a checkpoint of the audit log"),
        }
    }
}
