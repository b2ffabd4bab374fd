//! Regularly reports the last line of this manager's audit to the cluster. So a later check of the
//! audit notices if somebody has changed or cut off lines.
//!
//! The report is a command, but the audit gets no line about it, because that line would need another
//! report. Nodes send their last lines to a manager, which writes them into its own audit.

use std::sync::Arc;
use std::time::Duration;

use keyhole_state::Command;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::audit::{AuditLog, noted};
use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;

/// How often the last line is reported. An attacker on this machine can change the lines after the
/// last report, and nobody notices.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Reports the last line of the audit every [`REPORT_INTERVAL`], for as long as the manager runs.
pub(crate) async fn keep_noted(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut ticks = interval_at(Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        note(&manager, &by).await;
    }
}

/// Reports the last line of the audit now.
pub(crate) async fn note(manager: &Manager, by: &Authorized<OwnWork>) {
    let member = manager.own.member;
    let noted = manager.view(by, |state| noted(state, member));
    let audit = manager.audit.clone();
    let synced = move || {
        audit.go_on_after(noted);
        AuditLog::tend(&audit);
        audit.synced()
    };
    let Ok(head) = tokio::task::spawn_blocking(synced).await else { return };
    if head.seq > noted.seq {
        let note = Command::NoteAuditHead { member, seq: head.seq, hash: head.hash };
        match manager.propose(by, note).await {
            Ok(_) => manager.audit.told(head),
            Err(reason) => tracing::debug!(?reason, "cannot tell the cluster of the audit now"),
        }
    }
}
