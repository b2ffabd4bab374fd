//! When the versions of a secret expire, for example because the value is a certificate.
//!
//! From cluster level 4 on, the date is a field of the value. Below that level, it is in a label of the
//! secret, which operators do not see.
//!
//! Invariant: each date belongs to one version. A later version has no date until it gets its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use keyhole_domain::{Labels, SecretId, Timestamp, Version};

use crate::apply::{ApplyContext, CommandEffects};
use crate::plan::labels::edit_labels;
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

    /// Returns `labels` with the dates of this secret's versions, after `version` has got the date `at`.
    pub fn labels_with_expiry(&self, labels: &Labels, version: Version, at: Timestamp) -> Labels {
        with_expiry_label(labels, self.expiries().chain([(version, at)]).collect())
    }
}

/// The operator's labels take precedence, so the label is left out if there is no room for it.
pub fn with_expiry_label(labels: &Labels, dates: BTreeMap<Version, Timestamp>) -> Labels {
    let entries = dates.iter().map(|(version, at)| {
        let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(at.0));
        format!("{version}={date}")
    });
    let label = [(EXPIRY_LABEL.to_owned(), entries.collect::<Vec<_>>().join(" "))].into();
    edit_labels(labels, &[], &label).unwrap_or_else(|_| labels.clone())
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
        let labelled = with_expiry_label(&labels(&[("env", "prod")]), dates.clone());
        let text = "7=2027-01-02T00:00:00Z 10=2027-03-01T00:00:00Z";
        assert_eq!(labelled, labels(&[("env", "prod"), (EXPIRY_LABEL, text)]));
        assert_eq!(parse_label(&labelled), Some(dates));
        assert!(!has_expiry_label(&labels(&[(EXPIRY_LABEL, "never")])));
    }

    #[test]
    fn the_expiry_label_is_dropped_at_the_label_limit() {
        let names: Vec<String> = (0..keyhole_domain::MAX_LABELS).map(|n| n.to_string()).collect();
        let pairs: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
        let dates = BTreeMap::from([(Version::FIRST, MARCH_1)]);
        let full = labels(&pairs);
        assert_eq!(with_expiry_label(&full, dates.clone()), full);
        let almost = with_expiry_label(&labels(&pairs[1..]), dates);
        let add = BTreeMap::from([("0".to_owned(), String::new())]);
        assert_eq!(edit_labels(&almost, &[], &add).unwrap(), full);
    }
}
