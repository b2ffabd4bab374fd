//! An operator's credentials may have several copies, of which a renewal replaces only one
//! (docs/decisions.md#root-ca).

use std::time::Duration;

use keyhole_domain::{NodeId, Timestamp};

use super::{Operator, Role, not_found};
use crate::apply::CommandEffects;
use crate::{Outcome, Rejection, RowKey, State};

/// A copy that has not been presented for this long is taken to be gone.
const COPY_TIMEOUT: Duration = Duration::from_hours(30 * 24);
/// The same copy is recorded again only after this time.
const RECORD_INTERVAL: Duration = Duration::from_hours(24);
/// A command that began before a renewal may present the replaced certificate this much later.
const RENEWAL_OVERLAP_SECONDS: u64 = 5;
/// Pipelines share an operator, and some run only once a week.
const PIPELINE_TIMEOUT: Duration = Duration::from_hours(8 * 24);

/// Credentials that a caller has presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CredentialCopy {
    /// When they expire, in Unix seconds.
    pub not_after: u64,
    /// The root CA on which they depend.
    pub ca_number: u32,
    pub seen_at: Timestamp,
}

impl CredentialCopy {
    /// Whether it stops working no later than `other`.
    pub fn is_as_old_as(&self, other: &Self) -> bool {
        self.not_after <= other.not_after && self.ca_number <= other.ca_number
    }
}

impl Operator {
    /// The oldest copy that has been superseded, and is still in use.
    pub fn copy_in_use(&self, now: Timestamp) -> Option<CredentialCopy> {
        self.older_copy.filter(|copy| now.since(copy.seen_at) < COPY_TIMEOUT)
    }
}

impl State {
    /// Whether `presented` is an older copy that has to be recorded.
    pub fn is_unrecorded_copy(&self, id: NodeId, presented: CredentialCopy) -> bool {
        let Some(operator) = self.operators.get(&id) else { return false };
        let is_superseded = presented.not_after < operator.not_after
            || Some(presented.ca_number) < operator.renewed_for_ca;
        let renewed_at = operator.not_after.saturating_sub(operator.seconds);
        let may_be_same_file =
            presented.seen_at.as_secs().abs_diff(renewed_at) <= RENEWAL_OVERLAP_SECONDS;
        let is_news = operator.copy_in_use(presented.seen_at).is_none_or(|recorded| {
            let is_due = presented.seen_at.since(recorded.seen_at) >= RECORD_INTERVAL;
            !recorded.is_as_old_as(&presented) || (is_due && presented.is_as_old_as(&recorded))
        });
        // `rotator check` renews the file that a running rotator has already read.
        operator.role != Role::Rotator && is_superseded && !may_be_same_file && is_news
    }

    /// Whether the operator, or a copy that is still in use, has yet to get the current root CA.
    pub fn needs_current_ca(&self, operator: &Operator, now: Timestamp) -> bool {
        self.cluster().is_some_and(|cluster| {
            let has_old_copy =
                operator.copy_in_use(now).is_some_and(|copy| copy.ca_number < cluster.ca_number);
            cluster.uncertified_operators.contains(&operator.id)
                && (has_old_copy || operator.renewed_for_ca != Some(cluster.ca_number))
        })
    }

    /// Whether a login has to be recorded. `is_behind` says that it trusts only a previous root CA.
    pub fn is_news_about_ca(&self, operator: &Operator, is_behind: bool, now: Timestamp) -> bool {
        let was_behind = self.needs_current_ca(operator, now);
        let is_older =
            |limit| operator.older_copy.is_none_or(|copy| now.since(copy.seen_at) >= limit);
        if is_behind {
            !was_behind || is_older(RECORD_INTERVAL)
        } else {
            was_behind && is_older(PIPELINE_TIMEOUT)
        }
    }

    pub(crate) fn note_older_copy(
        &mut self,
        id: NodeId,
        copy: Option<CredentialCopy>,
    ) -> Result<CommandEffects, Rejection> {
        let operator = self.operators.get_mut(&id).ok_or_else(|| not_found(id))?;
        operator.older_copy = copy;
        // A login reports its root CA this way, because it has nothing to renew.
        if operator.login.is_some() {
            operator.renewed_for_ca = self.cluster.as_ref().map(|cluster| cluster.ca_number);
        }
        Ok(CommandEffects::rows([RowKey::Operator(id)], Outcome::Done))
    }
}
