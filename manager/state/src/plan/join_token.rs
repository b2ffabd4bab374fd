//! Decides how long a join token admits machines.
//!
//! Invariant: no token is unlimited by default, except that of a group whose machines come and go.

use keyhole_domain::{JoinTerms, Timestamp};

use super::PlanError;
use crate::date::format_date;
use crate::{State, TokenRole, min_level};

/// A manager gets all secrets, and is added by hand.
const MANAGER_TOKEN_SECONDS: u64 = 3600;
const NODE_TOKEN_SECONDS: u64 = 24 * 3600;
/// The expiry of `--expiry never`, in the year 2106. It tells such a token from those that earlier
/// releases have printed without being asked.
const LAST_SECOND: u32 = u32::MAX;

/// The option `--expiry`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenLifetime {
    Default,
    Seconds(u64),
    Unlimited,
}

/// What is known about a token that is about to be printed.
#[derive(Debug, Clone, Copy)]
pub struct TokenRequest<'a> {
    pub role: TokenRole,
    pub terms: &'a JoinTerms,
    pub lifetime: TokenLifetime,
    /// When the access of the admin who asks ends.
    pub caller_ends_at: Option<Timestamp>,
}

impl TokenRequest<'_> {
    /// For how many seconds the token counts. `None` if it is unlimited.
    pub fn seconds(&self, now: Timestamp) -> Result<Option<u32>, PlanError> {
        let left = self.caller_ends_at.map(|end| end.since(now).as_secs());
        let by_default = |seconds: u64| Some(left.map_or(seconds, |left| left.min(seconds)));
        let seconds = match (self.lifetime, self.role) {
            (TokenLifetime::Seconds(seconds), _) => Some(seconds),
            (TokenLifetime::Default, TokenRole::Manager) => by_default(MANAGER_TOKEN_SECONDS),
            (TokenLifetime::Default, _) if self.terms.remove_after_seconds.is_none() => {
                by_default(NODE_TOKEN_SECONDS)
            }
            (TokenLifetime::Unlimited, TokenRole::Manager) => {
                return Err(PlanError::invalid(
                    "a manager's token leads to all secrets, so it has to expire; use a time such as --expiry 1h",
                ));
            }
            _ => None,
        };
        if let Some(end) = self.caller_ends_at
            && seconds.is_none_or(|seconds| Some(seconds) > left)
        {
            return Err(PlanError::FailedPrecondition(format!(
                "your own access ends on {}, and a token may not outlast it; use a shorter --expiry",
                format_date(end)
            )));
        }
        match seconds {
            Some(seconds)
                if seconds >= u64::from(LAST_SECOND).saturating_sub(unix_seconds(now)) =>
            {
                Err(PlanError::invalid(
                    "the token would expire after the year 2105; use a shorter --expiry",
                ))
            }
            _ => Ok(seconds.and_then(|seconds| seconds.try_into().ok())),
        }
    }

    /// The expiry in the token, in Unix seconds, for the result of [`Self::seconds`].
    pub fn expiry(&self, seconds: Option<u32>, now: Timestamp) -> Option<u32> {
        match seconds {
            Some(seconds) => {
                Some(u32::try_from(unix_seconds(now) + u64::from(seconds)).unwrap_or(LAST_SECOND))
            }
            None if self.terms.is_empty() => Some(LAST_SECOND),
            None => None,
        }
    }
}

/// Why an authentic token admits no machine any more.
pub fn expiry_refusal(
    state: &State,
    role: TokenRole,
    terms: &JoinTerms,
    expiry: Option<u32>,
    now: Timestamp,
) -> Option<String> {
    let reason = match expiry {
        Some(expiry) if u64::from(expiry) < unix_seconds(now) => "has expired",
        None if terms.is_empty() && state.level() >= min_level::EXPIRING_TOKENS => {
            "is from before the upgrade to 0.8, and had no expiry"
        }
        _ => return None,
    };
    let mut words = vec![if role == TokenRole::Manager { "manager" } else { "node" }.to_owned()];
    words.extend(terms.options());
    Some(format!(
        "the join token {reason}; print a new one with: keyhole cluster join-token -q {}",
        words.join(" ")
    ))
}

fn unix_seconds(at: Timestamp) -> u64 {
    at.since(Timestamp(0)).as_secs()
}

#[cfg(test)]
mod tests {
    use super::TokenLifetime::{Default as Unset, Seconds, Unlimited};
    use super::*;
    use crate::Row;
    use crate::TokenRole::{Manager, Worker};

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn labelled() -> JoinTerms {
        let labels = keyhole_domain::Labels::new([("role".into(), "web".into())].into()).unwrap();
        JoinTerms { labels, remove_after_seconds: None }
    }

    fn of_group() -> JoinTerms {
        JoinTerms { remove_after_seconds: Some(60), ..JoinTerms::default() }
    }

    #[test]
    fn a_token_is_unlimited_only_on_request_or_for_a_group() {
        for (role, terms, lifetime, expected) in [
            (Manager, JoinTerms::default(), Unset, Some(Some(3600))),
            (Manager, JoinTerms::default(), Seconds(7200), Some(Some(7200))),
            (Manager, JoinTerms::default(), Unlimited, None),
            (Worker, JoinTerms::default(), Unset, Some(Some(86_400))),
            (Worker, labelled(), Unset, Some(Some(86_400))),
            (Worker, of_group(), Unset, Some(None)),
            (Worker, of_group(), Seconds(5), Some(Some(5))),
            (Worker, JoinTerms::default(), Unlimited, Some(None)),
            (Worker, JoinTerms::default(), Seconds(u64::MAX), None),
        ] {
            let request = TokenRequest { role, terms: &terms, lifetime, caller_ends_at: None };
            assert_eq!(request.seconds(NOW).ok(), expected, "{request:?}");
        }
    }

    #[test]
    fn no_token_outlasts_the_admin_who_prints_it() {
        let caller_ends_at = Some(Timestamp(NOW.0 + Timestamp::from_secs(100).0));
        for (terms, lifetime, expected) in [
            (JoinTerms::default(), Unset, Some(Some(100))),
            (JoinTerms::default(), Seconds(100), Some(Some(100))),
            (JoinTerms::default(), Seconds(101), None),
            (JoinTerms::default(), Unlimited, None),
            (of_group(), Unset, None),
        ] {
            let request = TokenRequest { role: Worker, terms: &terms, lifetime, caller_ends_at };
            assert_eq!(request.seconds(NOW).ok(), expected, "{request:?}");
        }
    }

    #[test]
    fn from_level_7_on_a_plain_token_needs_an_expiry() {
        let plain = JoinTerms::default();
        let request =
            TokenRequest { role: Worker, terms: &plain, lifetime: Unlimited, caller_ends_at: None };
        for (level, terms, expiry, is_refused) in [
            (6, &plain, None, false),
            (7, &plain, None, true),
            (7, &labelled(), None, false),
            (7, &of_group(), None, false),
            (7, &plain, request.expiry(None, NOW), false),
            (7, &plain, request.expiry(Some(0), NOW), false),
            (6, &plain, Some(1_799_999_999), true),
        ] {
            let state = State::from_rows(1, [Row::Level(level)]);
            let refusal = expiry_refusal(&state, Worker, terms, expiry, NOW);
            assert_eq!(refusal.is_some(), is_refused, "{level} {terms:?} {expiry:?}");
        }
    }
}
