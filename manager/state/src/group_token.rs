//! Remembers the tokens with terms that were printed, because machine templates contain them. A machine
//! with a stale token gives up before it calls, so nothing else would show that a group cannot grow.

use keyhole_domain::{JoinTerms, Timestamp, time_argument};

use crate::apply::CommandEffects;
use crate::{Cluster, Outcome, Rejection, RowKey, State};

const MAX_GROUP_TOKENS: usize = 32;
/// A token that lives no longer than this is for a single join.
const SINGLE_USE_SECONDS: u32 = 86_400;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupToken {
    pub terms: JoinTerms,
    pub shown_at: Timestamp,
    pub lifetime_seconds: Option<u32>,
    /// The root CA that it pins.
    pub ca_number: u32,
    /// The hash of the ordinary node token, together with which it is replaced.
    pub base_hash: [u8; 32],
}

impl GroupToken {
    /// The command that prints its replacement.
    pub(crate) fn command(&self) -> String {
        let mut options = self.terms.options();
        if let Some(seconds) = self.lifetime_seconds {
            options.push(format!("--expiry {}", time_argument(seconds)));
        } else if self.terms.remove_after_seconds.is_none() {
            options.push("--expiry never".to_owned());
        }
        format!("keyhole cluster join-token -q node {}", options.join(" "))
    }
}

impl Cluster {
    pub fn unexpired_group_tokens(&self, now: Timestamp) -> impl Iterator<Item = &GroupToken> {
        self.group_tokens.iter().filter(move |token| {
            let age_seconds = now.since(token.shown_at).as_secs();
            token.lifetime_seconds.is_none_or(|lifetime| age_seconds < lifetime.into())
        })
    }

    /// Those that have been replaced, and not printed again.
    pub fn stale_group_tokens(&self, now: Timestamp) -> impl Iterator<Item = &GroupToken> {
        self.unexpired_group_tokens(now).filter(|token| {
            token.ca_number != self.ca_number || token.base_hash != self.worker_token.hash
        })
    }
}

impl State {
    pub(crate) fn show_group_token(
        &mut self,
        shown_at: Timestamp,
        terms: &JoinTerms,
        lifetime_seconds: Option<u32>,
    ) -> Result<CommandEffects, Rejection> {
        if lifetime_seconds.is_some_and(|lifetime| lifetime <= SINGLE_USE_SECONDS) {
            return Ok(CommandEffects::rows([], Outcome::Done));
        }
        let Cluster { group_tokens, ca_number, worker_token, .. } = self.cluster_mut()?;
        group_tokens.retain(|token| token.terms.labels != terms.labels);
        if group_tokens.len() == MAX_GROUP_TOKENS {
            group_tokens.remove(0);
        }
        group_tokens.push(GroupToken {
            terms: terms.clone(),
            shown_at,
            lifetime_seconds,
            ca_number: *ca_number,
            base_hash: worker_token.hash,
        });
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }
}
