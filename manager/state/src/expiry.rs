//! When the versions of a secret expire, for example because the value is a certificate.
//!
//! The date is a field of the value. Until the raise to level 7, it may also be in a label of the secret,
//! which operators do not see.
//!
//! Invariant: each date belongs to one version. A later version has no date until it gets its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use keyhole_domain::{Labels, SecretId, Timestamp, Version};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{Outcome, Rejection, RowKey, SealedValue, Secret, SecretVersion, State};

/// The label's value is a list such as `7=2027-01-02T12:00:00Z 8=2027-04-01T12:00:00Z`.
pub const EXPIRY_LABEL: &str = "keyhole.expires";

impl Secret {
    /// The stored versions whose expiry dates are known.
    pub fn expiries(&self) -> impl Iterator<Item = (Version, Timestamp)> {
        let labelled = parse_label(&self.labels).unwrap_or_default();
        self.versions.iter().filter_map(move |(version, stored)| {
            let at = stored.value.expires_at.or_else(|| labelled.get(&version).copied())?;
            Some((version, at))
        })
    }

    pub fn expiry(&self, version: Version) -> Option<Timestamp> {
        self.expiries().find(|(expiring, _)| *expiring == version).map(|(_, at)| at)
    }
}

/// False if an operator has used the label's key for something else.
pub fn has_expiry_label(labels: &Labels) -> bool {
    parse_label(labels).is_some()
}

fn parse_label(labels: &Labels) -> Option<BTreeMap<Version, Timestamp>> {
    labels.value(EXPIRY_LABEL)?.split(' ').map(parse_entry).collect()
}

fn parse_entry(text: &str) -> Option<(Version, Timestamp)> {
    let (version, at) = text.split_once('=')?;
    let at = humantime::parse_rfc3339(at).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some((Version::new(version.parse().ok()?)?, Timestamp::from_secs(at.as_secs())))
}

impl State {
    pub(crate) fn set_expiry(
        &mut self,
        context: ApplyContext,
        id: SecretId,
        version: Version,
        at: Timestamp,
    ) -> Result<CommandEffects, Rejection> {
        let secret = self.secret_mut(id)?;
        let Some(stored) = secret.versions.get(version).cloned() else {
            let kept = secret.versions.numbers().collect();
            return Err(Rejection::NoVersion { name: secret.name.to_string(), version, kept });
        };
        let value = SealedValue { expires_at: Some(at), ..SealedValue::clone(&stored.value) };
        secret.versions.insert(version, SecretVersion { value: Arc::new(value), ..stored });
        secret.updated_at = context.at;
        secret.index = context.index;
        let rows = [RowKey::Secret(id), RowKey::Version(id, version)];
        Ok(CommandEffects::rows(rows, Outcome::Secrets(vec![(id, secret.current)])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::labels::edit_labels;

    const JANUARY_2: Timestamp = Timestamp(1_798_848_000_000_000_000);
    const MARCH_1: Timestamp = Timestamp(1_803_859_200_000_000_000);

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        let owned = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Labels::new(owned.collect()).unwrap()
    }

    #[test]
    fn the_label_has_one_date_for_each_version() {
        let version = |number| Version::new(number).unwrap();
        let dates = BTreeMap::from([(version(7), JANUARY_2), (version(10), MARCH_1)]);
        let text = "7=2027-01-02T00:00:00Z 10=2027-03-01T00:00:00Z";
        let labelled = labels(&[("env", "prod"), (EXPIRY_LABEL, text)]);
        assert_eq!(parse_label(&labelled), Some(dates));
        assert!(!has_expiry_label(&labels(&[(EXPIRY_LABEL, "never")])));
    }

    #[test]
    fn the_expiry_label_is_dropped_at_the_label_limit() {
        let names: Vec<String> = (0..keyhole_domain::MAX_LABELS).map(|n| n.to_string()).collect();
        let pairs: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
        let full = labels(&pairs);
        let almost = labels(&[&pairs[1..], &[(EXPIRY_LABEL, "1=2027-03-01T00:00:00Z")]].concat());
        let add = BTreeMap::from([("0".to_owned(), String::new())]);
        assert_eq!(edit_labels(&almost, &[], &add).unwrap(), full);
    }
}
