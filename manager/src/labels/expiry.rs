//! When the versions of a secret expire, for example because the value is a certificate.
//!
//! A secret keeps these times in one of its labels, because managers of all releases know labels.
//! The label is hidden from operators, who see only the labels that they have set.
//!
//! Invariant: each time belongs to one version. A later version has no time until it gets its own.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use keyhole_domain::{Labels, Timestamp, Version};
use keyhole_state::Secret;
use keyhole_state::plan::labels::{EXPIRY_LABEL, edit_labels};

use crate::certificates::certificate_expiry;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The protobuf field `expires_at` without a time.
pub(crate) const UNSET: u64 = 0;

/// Returns when a value expires: at the request's `expires_at` (from `--expires`) if that is set,
/// or else when its certificates do.
pub(crate) fn value_expiry(value: &[u8], expires_at_nanos: u64) -> Option<Timestamp> {
    if expires_at_nanos == UNSET {
        return certificate_expiry(value);
    }
    // The label has no fractions of a second.
    Some(Timestamp(expires_at_nanos / NANOS_PER_SECOND * NANOS_PER_SECOND))
}

/// When the versions of one secret expire. Versions without a time are left out.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct VersionExpiries(BTreeMap<Version, Timestamp>);

impl VersionExpiries {
    /// The times of the versions that the secret still has.
    pub(crate) fn from_secret(secret: &Secret) -> Self {
        let mut expiries = parse_label(&secret.labels).unwrap_or_default();
        expiries.0.retain(|version, _| secret.versions.contains(*version));
        expiries
    }

    /// Returns when a version expires, if that is known. A stored time of 0 counts as unknown.
    pub(crate) fn get(&self, version: Version) -> Option<Timestamp> {
        self.0.get(&version).copied().filter(|at| at.0 != 0)
    }

    /// Encodes [`Self::get`] as the protobuf field `expires_at`.
    pub(crate) fn proto_expires_at(&self, version: Version) -> u64 {
        self.get(version).map_or(UNSET, |at| at.0)
    }

    pub(crate) fn into_entries(self) -> impl Iterator<Item = (Version, Timestamp)> {
        self.0.into_iter()
    }

    /// Adds the time of `version`, and returns `labels` with all times in the expiry label.
    pub(crate) fn into_labels_with(
        mut self,
        version: Version,
        at: Timestamp,
        labels: &Labels,
    ) -> Labels {
        self.0.insert(version, at);
        let times = self.0.iter().map(|(version, at)| {
            let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(at.0));
            format!("{version}={date}")
        });
        let label = [(EXPIRY_LABEL.to_owned(), times.collect::<Vec<_>>().join(" "))].into();
        // The operator's labels take precedence over this one.
        edit_labels(labels, &[], &label).unwrap_or_else(|_| labels.clone())
    }
}

/// Reads the label. `None` if there is none, or if an operator used its key for something else.
fn parse_label(labels: &Labels) -> Option<VersionExpiries> {
    labels
        .value(EXPIRY_LABEL)?
        .split(' ')
        .map(parse_entry)
        .collect::<Option<_>>()
        .map(VersionExpiries)
}

fn parse_entry(text: &str) -> Option<(Version, Timestamp)> {
    let (version, at) = text.split_once('=')?;
    let at = humantime::parse_rfc3339(at).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let at = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
    Some((Version::new(version.parse().ok()?)?, Timestamp(at)))
}

pub(crate) fn without_expiry(labels: &Labels) -> BTreeMap<String, String> {
    let mut map = super::to_map(labels);
    if parse_label(labels).is_some() {
        map.remove(EXPIRY_LABEL);
    }
    map
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    const JANUARY_2: Timestamp = Timestamp(1_798_848_000_000_000_000);
    const MARCH_1: Timestamp = Timestamp(1_803_859_200_000_000_000);

    #[test]
    fn an_explicit_date_overrides_the_certificate() {
        let mut params = CertificateParams::new(vec!["shop".to_owned()]).unwrap();
        params.not_after = date_time_ymd(2027, 1, 2);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
        assert_eq!(value_expiry(certificate.as_bytes(), 0), Some(JANUARY_2));
        assert_eq!(value_expiry(certificate.as_bytes(), MARCH_1.0 + 7), Some(MARCH_1));
        assert_eq!(value_expiry(b"hunter2", 0), None);
    }

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        let owned = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Labels::new(owned.collect()).unwrap()
    }

    #[test]
    fn each_version_has_its_own_time_and_operators_see_only_their_labels() {
        let own = labels(&[("env", "prod")]);
        let version = |number| Version::new(number).unwrap();
        let one = VersionExpiries::default().into_labels_with(version(7), JANUARY_2, &own);
        assert_eq!(one.value(EXPIRY_LABEL), Some("7=2027-01-02T00:00:00Z"));
        let two = parse_label(&one).unwrap().into_labels_with(version(10), MARCH_1, &one);
        let times = parse_label(&two).unwrap();
        assert_eq!(
            [7, 8, 10].map(|n| times.proto_expires_at(version(n))),
            [JANUARY_2.0, 0, MARCH_1.0]
        );
        assert_eq!(without_expiry(&two), own.as_map().clone());
        // An operator may have used the key before.
        let foreign = labels(&[(EXPIRY_LABEL, "never")]);
        assert_eq!(
            (parse_label(&foreign), without_expiry(&foreign)),
            (None, foreign.as_map().clone())
        );
    }

    #[test]
    fn the_expiry_label_is_dropped_at_the_label_limit() {
        let names: Vec<String> = (0..keyhole_domain::MAX_LABELS).map(|n| n.to_string()).collect();
        let pairs: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
        let full = labels(&pairs);
        assert_eq!(
            VersionExpiries::default().into_labels_with(Version::FIRST, MARCH_1, &full),
            full
        );
        let almost = VersionExpiries::default().into_labels_with(
            Version::FIRST,
            MARCH_1,
            &labels(&pairs[1..]),
        );
        let add = BTreeMap::from([("0".to_owned(), String::new())]);
        assert_eq!(edit_labels(&almost, &[], &add).unwrap(), full);
    }
}
