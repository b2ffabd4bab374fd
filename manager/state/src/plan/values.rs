//! Checks one new value, from what a manager has found in it.
//!
//! Invariant: none of these checks refuses a value. One that cannot decide says so.

use keyhole_domain::Timestamp;

use super::key_pairs::PublicKeys;
use crate::date::format_date;

/// What a value contains. All of it is public.
#[derive(Debug, Clone, Default)]
pub struct ValueFacts {
    /// When its certificates expire.
    pub certificate_expiry: Option<Timestamp>,
    /// Whether it seems to contain a certificate that is encrypted or damaged.
    pub has_unreadable_certificate: bool,
    pub keys: PublicKeys,
}

/// Something that the writer of a value should know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueFinding {
    Expired(String),
    Undecided(String),
}

impl ValueFacts {
    /// When the value expires. A date that somebody has `given` overrides that of a certificate.
    pub fn expiry(&self, given: Option<Timestamp>) -> Option<Timestamp> {
        // The label of older cluster levels has no fractions of a second.
        given.or(self.certificate_expiry).map(|at| Timestamp::from_secs(at.as_secs()))
    }

    /// Checks a value that is about to become the current one of the secret `name`.
    pub fn check(
        &self,
        name: &str,
        given: Option<Timestamp>,
        now: Timestamp,
    ) -> Option<ValueFinding> {
        // No later date makes a client accept an expired certificate.
        let (subject, at) = match (self.certificate_expiry, given) {
            (Some(at), _) if at <= now => ("the certificate in", at),
            (_, Some(at)) if at <= now => ("this value of", at),
            _ => return self.undecided_expiry(name, given).map(ValueFinding::Undecided),
        };
        Some(ValueFinding::Expired(format!("{subject} {name} expired on {}", format_date(at))))
    }

    /// The warning for a value that should have an expiry date, and has none.
    pub fn undecided_expiry(&self, name: &str, given: Option<Timestamp>) -> Option<String> {
        if self.expiry(given).is_some() || !self.has_unreadable_certificate {
            return None;
        }
        Some(format!(
            "{name} seems to contain a certificate, but its expiry date cannot be read; to be \
             warned before it expires, set the date with 'keyhole secret apply --expires DATE'"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    fn day(number: u64) -> Option<Timestamp> {
        Some(Timestamp::from_secs(number * DAY))
    }

    #[test]
    fn a_given_date_overrides_the_certificate() {
        let facts = ValueFacts { certificate_expiry: day(1), ..Default::default() };
        assert_eq!(facts.expiry(None), day(1));
        assert_eq!(facts.expiry(day(2).map(|at| Timestamp(at.0 + 7))), day(2));
        assert_eq!(ValueFacts::default().expiry(None), None);
    }

    #[test]
    fn an_expired_value_is_found_whatever_date_is_given() {
        let expired = |text: &str| Some(ValueFinding::Expired(text.to_owned()));
        for (certificate_expiry, given, expected) in [
            (None, None, None),
            (day(6), None, None),
            (day(5), None, expired("the certificate in site expired on 1970-01-06")),
            (day(4), day(9), expired("the certificate in site expired on 1970-01-05")),
            (day(9), day(4), expired("this value of site expired on 1970-01-05")),
        ] {
            let facts = ValueFacts { certificate_expiry, ..Default::default() };
            assert_eq!(facts.check("site", given, Timestamp::from_secs(5 * DAY)), expected);
        }
    }

    #[test]
    fn an_unreadable_certificate_needs_a_date() {
        let facts = ValueFacts { has_unreadable_certificate: true, ..Default::default() };
        let check = |given| facts.check("site", given, Timestamp(0));
        assert!(matches!(check(None), Some(ValueFinding::Undecided(_))));
        assert_eq!(check(day(1)), None);
    }
}
