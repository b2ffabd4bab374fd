//! The parts of the check of certificates against private keys that need no values.
//!
//! A *result* is a secret that a template renders from other secrets, its *inputs*.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, ValueKey, Version, min_level};

use crate::{Mismatch, State};

/// The unchanged secrets that may hold the other half of a pair: those that share a service or a
/// template with a changed secret.
pub fn possible_partners(state: &State, changed: &BTreeSet<SecretId>) -> BTreeSet<SecretId> {
    let carriers: Vec<SecretId> = changed
        .iter()
        .flat_map(|id| state.secret_and_results(*id))
        .map(|secret| secret.id)
        .collect();
    let users: BTreeMap<_, _> =
        carriers.iter().flat_map(|id| state.users_of(*id)).map(|user| (user.id, user)).collect();
    users
        .into_values()
        .flat_map(|user| user.live_grants())
        .map(|grant| grant.secret)
        .chain(carriers)
        .flat_map(|id| state.secret_and_inputs(id))
        .map(|secret| secret.id)
        // A result follows its inputs, so only an input can be left behind.
        .filter(|id| !changed.contains(id) && state.template(*id).is_none())
        .collect()
}

/// The record for a certificate and a key that do not match once `versions` are current. A pair that
/// is already in `recorded` keeps its last matching versions. `None` below cluster level 3.
pub fn mismatch_record(
    state: &State,
    recorded: &[Mismatch],
    pair: [SecretId; 2],
    versions: &BTreeMap<SecretId, Version>,
    is_forced: bool,
) -> Option<Mismatch> {
    if state.level() < min_level::MISMATCHES {
        return None;
    }
    let [certificate, key] = pair
        .map(|secret| Some(ValueKey { secret, version: state.secrets().get(&secret)?.current }));
    let current = [certificate?, key?];
    let recorded = recorded.iter().find(|recorded| [recorded.certificate, recorded.key] == current);
    let [matching_certificate, matching_key] =
        recorded.map_or(current, Mismatch::last_match).map(|value| value.version);
    let [certificate, key] = current.map(|value| ValueKey {
        version: *versions.get(&value.secret).unwrap_or(&value.version),
        ..value
    });
    Some(Mismatch { certificate, key, matching_certificate, matching_key, is_forced })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, grant, version};

    #[test]
    fn partners_share_a_service_or_a_template() {
        let (mut cluster, [cert, granted, bundled, _]) =
            TestCluster::with_secrets(["cert", "granted", "bundled", "unrelated"]);
        cluster.create_template("bundle", &[cert, bundled], None);
        cluster.create_service("web", &[grant("bundle"), grant("granted")]);
        assert_eq!(possible_partners(&cluster.state, &[cert].into()), [granted, bundled].into());
    }

    #[test]
    fn a_second_mismatch_keeps_the_last_matching_versions() {
        let (mut cluster, pair @ [cert, _]) = TestCluster::with_secrets(["cert", "key"]);
        let first = mismatch_record(&cluster.state, &[], pair, &[(cert, version(2))].into(), false)
            .unwrap();
        cluster.rotate(cert);
        let second =
            mismatch_record(&cluster.state, &[first], pair, &[(cert, version(3))].into(), false)
                .unwrap();
        assert_eq!(second.certificate.version, version(3));
        assert_eq!(second.matching_certificate, version(1));
    }
}
