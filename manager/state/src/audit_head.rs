//! Each manager reports the last line of its audit log to the replicated state. If the audit files
//! are later edited or truncated, they no longer match these reports.
//!
//! Invariants: a manager's reported line numbers only increase. At most 64 reports are kept per
//! manager, most of them recent. The first report at or after each power of two (line 1, 2, 4 and
//! so on) is never evicted, so a flood of new reports cannot displace all old ones.

use keyhole_domain::Timestamp;

use crate::{Outcome, Rejection, RowKey, State, apply::CommandEffects};

/// How many reports are kept for each manager.
const MAX_HEADS: usize = 64;

/// The last line of a manager's audit log at the time of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditHead {
    /// The number of the line, counted from 1.
    pub seq: u64,
    /// SHA-256 over the line and the hash of the line before it.
    pub hash: [u8; 32],
    /// The time of the report, by the manager's own clock.
    pub at: Timestamp,
}

impl State {
    /// A manager's reported audit heads, oldest first.
    pub fn audit_heads(&self, member: u64) -> &[AuditHead] {
        let heads = self.cluster.as_ref().and_then(|cluster| cluster.audit_heads.get(&member));
        heads.map_or(&[], Vec::as_slice)
    }

    pub(crate) fn note_audit_head(
        &mut self,
        member: u64,
        head: AuditHead,
    ) -> Result<CommandEffects, Rejection> {
        if !self.members.contains_key(&member) {
            return Err(Rejection::NoMember { id: member });
        }
        let heads = self.cluster_mut()?.audit_heads.entry(member).or_default();
        if let Some(last) = heads.last()
            && last.seq >= head.seq
        {
            return Err(Rejection::AuditHeadRegressed { member, seq: head.seq, noted: last.seq });
        }
        heads.push(head);
        if heads.len() > MAX_HEADS {
            evict_one(heads);
        }
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }
}

/// Evicts the eligible report with the smallest ratio of gap to age. The gap is the number of lines
/// between the report's two neighbours, and the age is the number of lines since the report.
fn evict_one(heads: &mut Vec<AuditHead>) {
    let newest = heads.last().map_or(0, |head| head.seq);
    let candidates = heads.windows(3).enumerate().filter_map(|(start, window)| match window {
        [before, head, after] if before.seq.leading_zeros() == head.seq.leading_zeros() => {
            let gap = u128::from(after.seq - before.seq);
            let age = u128::from(newest - head.seq);
            Some(((gap << 32) / age.max(1), start + 1))
        }
        _ => None,
    });
    if let Some((_, index)) = candidates.min() {
        heads.remove(index);
    }
}
