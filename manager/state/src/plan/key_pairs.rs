//! Detects changes after which a certificate no longer matches its private key.
//!
//! A *result* is a secret that a template renders from other secrets, its *inputs*.
//!
//! Invariant: only a pair that once matched can break, so unrelated secrets never block a change.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, ValueKey, Version};

use crate::{Mismatch, ScopedState, State};

/// The public keys in a value, each as a SubjectPublicKeyInfo.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PublicKeys {
    pub from_certificates: Vec<Vec<u8>>,
    /// Derived from the first private key.
    pub from_private_key: Option<Vec<u8>>,
    pub unreadable: Option<Unreadable>,
}

/// Content that is intact, but whose public keys Keyhole cannot get. A damaged file is not of this
/// kind: it is known not to match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    /// A private key that is encrypted, or of an unsupported type.
    Key,
    /// PKCS #12 or JKS, which may hold both halves of a pair.
    Keystore,
}

impl PublicKeys {
    /// Whether one of these certificates belongs to the private key of `other`.
    pub fn matches_key(&self, other: &Self) -> bool {
        other.from_private_key.as_ref().is_some_and(|key| self.from_certificates.contains(key))
    }

    fn has_certificate(&self) -> bool {
        !self.from_certificates.is_empty()
    }

    fn may_have_certificate(&self) -> bool {
        self.has_certificate() || self.unreadable == Some(Unreadable::Keystore)
    }

    fn may_have_key(&self) -> bool {
        self.from_private_key.is_some() || self.unreadable.is_some()
    }
}

/// What a write does about a pair that it breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MismatchPolicy {
    /// No program is notified until the pair matches.
    Hold,
    /// Programs are notified, unless this is the first half of a renewal.
    Force,
}

/// The pairs that are broken after a write, or that cannot be checked.
#[derive(Debug, Default)]
pub struct PairFindings {
    /// The pairs that a new version breaks, or leaves broken. Each comes with a secret of the write.
    pub broken: Vec<(SecretId, String)>,
    pub warnings: Vec<(SecretId, String)>,
    /// Empty below cluster level 3.
    pub mismatches: Vec<Mismatch>,
}

/// The secrets of one write that have a certificate or a key. Opening a value must not lock the
/// state, so the caller adds the keys step by step.
#[derive(Debug)]
pub struct KeyPairs {
    /// The keys in the current versions.
    before: BTreeMap<SecretId, PublicKeys>,
    /// The keys in the values of the write.
    after: BTreeMap<SecretId, PublicKeys>,
    /// The versions that the write makes current.
    versions: BTreeMap<SecretId, Version>,
    /// The pairs that are broken already.
    recorded: Vec<Mismatch>,
}

impl KeyPairs {
    pub fn new(state: &State, versions: BTreeMap<SecretId, Version>) -> Self {
        let recorded = state.mismatches().to_vec();
        Self { before: BTreeMap::new(), after: BTreeMap::new(), versions, recorded }
    }

    /// Adds a secret of the write, even one whose value stays the same.
    pub fn add_value(&mut self, id: SecretId, before: PublicKeys, after: &PublicKeys) {
        if before != PublicKeys::default() || self.recorded.iter().any(|pair| pair.involves(id)) {
            self.before.insert(id, before);
            self.after.insert(id, after.clone());
        }
    }

    /// The secrets for [`Self::add_partner`]. There are none if no pair can be affected.
    pub fn partners(&self, state: &State) -> BTreeSet<SecretId> {
        let hides_change = self.after.iter().any(|(id, keys)| {
            self.versions.contains_key(id) && keys.unreadable == Some(Unreadable::Key)
        });
        if self.before == self.after && self.affected_records().next().is_none() && !hides_change {
            return BTreeSet::new();
        }
        possible_partners(state, &self.after.keys().copied().collect())
    }

    /// Like [`Self::partners`], if the values are results. Their inputs count only where they are granted,
    /// because a new text may use others.
    pub fn partners_of_results(&self, state: &State) -> BTreeSet<SecretId> {
        if self.before == self.after {
            return BTreeSet::new();
        }
        let users = self.after.keys().flat_map(|id| state.users_of(*id));
        let granted = users.flat_map(|user| user.live_grants()).map(|grant| grant.secret);
        granted.filter(|id| !self.versions.contains_key(id)).collect()
    }

    pub fn add_partner(&mut self, id: SecretId, keys: PublicKeys) {
        self.before.insert(id, keys);
    }

    pub fn check(&self, scoped: ScopedState<'_>, policy: MismatchPolicy) -> PairFindings {
        let mut findings = PairFindings::default();
        let mut undecided = self.unpaired_unreadable_keys();
        for pair @ [certificate, key] in self.pairs() {
            let (Some(certificate_half), Some(key_half)) = (self.next(certificate), self.next(key))
            else {
                continue;
            };
            if certificate_half.matches_key(key_half) {
                continue;
            }
            let is_whole = certificate_half.may_have_certificate() && key_half.may_have_key();
            if is_whole
                && !(certificate_half.has_certificate() && key_half.from_private_key.is_some())
            {
                undecided.insert(key, certificate);
                continue;
            }

            let found = (self.written_half(pair), self.describe_break(scoped, pair));
            let changed = pair.iter().filter(|id| self.versions.contains_key(id)).count();
            if changed == 0 {
                findings.warnings.push(found)
            } else {
                findings.broken.push(found)
            }

            // If a half stops being a certificate or a key on purpose, the pair is forgotten.
            let is_dissolved =
                self.after.get(&certificate).is_some_and(|new| !new.has_certificate())
                    || self.after.get(&key).is_some_and(|new| new.from_private_key.is_none());
            if !is_dissolved {
                let is_first_half = !pair.iter().all(|id| self.after.contains_key(id))
                    && !self.recorded.iter().any(|known| pair.iter().all(|id| known.involves(*id)));
                let is_forced = policy == MismatchPolicy::Force && !is_first_half;
                findings.mismatches.extend(self.record(scoped.state, pair, is_forced));
            }
        }
        for (key, certificate) in undecided {
            let text = format!(
                "cannot check that {} match: Keyhole reads neither encrypted keys nor rare types of key",
                describe(scoped, [certificate, key])
            );
            findings.warnings.push((self.written_half([certificate, key]), text));
        }
        findings
    }

    /// The keys that a secret has after the write.
    fn next(&self, id: SecretId) -> Option<&PublicKeys> {
        self.after.get(&id).or_else(|| self.before.get(&id))
    }

    fn written_half(&self, [certificate, key]: [SecretId; 2]) -> SecretId {
        if self.after.contains_key(&certificate) { certificate } else { key }
    }

    fn affected_records(&self) -> impl Iterator<Item = &Mismatch> {
        self.recorded.iter().filter(|pair| self.after.keys().any(|id| pair.involves(*id)))
    }

    /// The certificates and keys that match before the write, or are already known to be broken.
    fn pairs(&self) -> BTreeSet<[SecretId; 2]> {
        let mut keys: BTreeMap<&Vec<u8>, Vec<SecretId>> = BTreeMap::new();
        for (id, before) in &self.before {
            if let Some(key) = &before.from_private_key {
                keys.entry(key).or_default().push(*id);
            }
        }
        let recorded = self.affected_records();
        let mut pairs: BTreeSet<_> =
            recorded.map(|pair| [pair.certificate.secret, pair.key.secret]).collect();
        for (certificate, before) in &self.before {
            let matching =
                before.from_certificates.iter().filter_map(|key| keys.get(key)).flatten();
            pairs.extend(matching.map(|key| [*certificate, *key]));
        }
        pairs
    }

    /// An unreadable key has never matched anything. This guesses its certificate, only for a warning:
    /// one without a readable key, where the write changes the key or the certificate.
    fn unpaired_unreadable_keys(&self) -> BTreeMap<SecretId, SecretId> {
        let all = || self.before.keys().filter_map(|id| Some((*id, self.next(*id)?)));
        let readable: BTreeSet<_> =
            all().filter_map(|(_, keys)| keys.from_private_key.as_ref()).collect();
        let mut lone: Vec<SecretId> = all()
            .filter(|(_, keys)| keys.has_certificate())
            .filter(|(_, keys)| keys.from_certificates.iter().all(|key| !readable.contains(key)))
            .map(|(id, _)| id)
            .collect();
        lone.sort_by_key(|id| !self.versions.contains_key(id));

        let mut guesses = BTreeMap::new();
        for (key, keys) in all().filter(|(_, keys)| keys.unreadable == Some(Unreadable::Key)) {
            let certificate = if keys.has_certificate() { Some(&key) } else { lone.first() };
            if let Some(&certificate) = certificate
                && [certificate, key].iter().any(|id| self.versions.contains_key(id))
            {
                guesses.insert(key, certificate);
            }
        }
        guesses
    }

    fn describe_break(
        &self,
        scoped: ScopedState<'_>,
        pair @ [certificate, key]: [SecretId; 2],
    ) -> String {
        let [certificate_name, key_name] = pair.map(|id| name(scoped, id));
        let is_written = |id| self.after.contains_key(id);
        let is_written_without =
            |id, has: fn(&PublicKeys) -> bool| self.after.get(&id).is_some_and(|new| !has(new));
        if is_written_without(certificate, PublicKeys::may_have_certificate) {
            format!("the new value of {certificate_name} has no certificate, so TLS will fail")
        } else if is_written_without(key, PublicKeys::may_have_key) {
            format!("the new value of {key_name} has no private key, so TLS will fail")
        } else if pair.iter().all(is_written) {
            format!("{} do not match, so TLS will fail", describe(scoped, pair))
        } else {
            format!(
                "{} no longer match, so TLS will fail; change both in one command, as in 'keyhole secret \
                 apply {certificate_name}=FILE {key_name}=FILE'",
                describe(scoped, pair)
            )
        }
    }

    /// A pair that is already recorded keeps its last matching versions.
    fn record(&self, state: &State, pair: [SecretId; 2], is_forced: bool) -> Option<Mismatch> {
        let [certificate, key] = pair.map(|secret| {
            Some(ValueKey { secret, version: state.secrets().get(&secret)?.current })
        });
        let current = [certificate?, key?];
        let recorded = self.recorded.iter().find(|pair| [pair.certificate, pair.key] == current);
        let [matching_certificate, matching_key] =
            recorded.map_or(current, Mismatch::last_match).map(|value| value.version);
        let [certificate, key] = current.map(|value| ValueKey {
            version: *self.versions.get(&value.secret).unwrap_or(&value.version),
            ..value
        });
        Some(Mismatch { certificate, key, matching_certificate, matching_key, is_forced })
    }
}

fn describe(scoped: ScopedState<'_>, [certificate, key]: [SecretId; 2]) -> String {
    format!("the certificate in {} and the key in {}", name(scoped, certificate), name(scoped, key))
}

fn name(scoped: ScopedState<'_>, id: SecretId) -> &str {
    scoped.secret(id).map_or("a secret outside your scope", |secret| secret.name.as_str())
}

/// The unchanged secrets that may hold the other half of a pair: those that share a service or a
/// template with a changed secret.
fn possible_partners(state: &State, changed: &BTreeSet<SecretId>) -> BTreeSet<SecretId> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::plan::testing::{TestCluster, grant, version};

    #[test]
    fn partners_share_a_service_or_a_template() {
        let (mut cluster, [cert, granted, bundled, _]) =
            TestCluster::with_secrets(["cert", "granted", "bundled", "unrelated"]);
        cluster.create_template("bundle", &[cert, bundled], None);
        cluster.create_service("web", &[grant("bundle"), grant("granted")]);
        assert_eq!(possible_partners(&cluster.state, &[cert].into()), [granted, bundled].into());
    }

    /// `c1` is a certificate for the key `k1`. `?` is an unreadable key, and `p` a keystore.
    fn keys(value: &str) -> PublicKeys {
        let mut keys = PublicKeys::default();
        for part in value.split('+') {
            match part.as_bytes() {
                [b'c', key] => keys.from_certificates.push(vec![*key]),
                [b'k', key] => keys.from_private_key = Some(vec![*key]),
                b"?" => keys.unreadable = Some(Unreadable::Key),
                b"p" => keys.unreadable = Some(Unreadable::Keystore),
                _ => {}
            }
        }
        keys
    }

    /// Checks a write to a certificate and a key that share a service. `-` leaves a secret out.
    fn check(
        cluster: &TestCluster,
        ids: [SecretId; 2],
        before: [&str; 2],
        after: [&str; 2],
        policy: MismatchPolicy,
    ) -> PairFindings {
        let state = &cluster.state;
        let written = || (0..2).filter(|half| after[*half] != "-");
        let versions = written().map(|half| (ids[half], cluster.next_version(ids[half]).version));
        let mut pairs = KeyPairs::new(state, versions.collect());
        for half in written() {
            pairs.add_value(ids[half], keys(before[half]), &keys(after[half]));
        }
        for id in pairs.partners(state) {
            pairs.add_partner(id, keys(before[usize::from(id == ids[1])]));
        }
        pairs.check(cluster.unscoped(), policy)
    }

    fn cluster() -> (TestCluster, [SecretId; 2]) {
        let (mut cluster, ids) = TestCluster::with_secrets(["cert", "key"]);
        cluster.create_service("web", &[grant("cert"), grant("key")]);
        (cluster, ids)
    }

    #[test]
    fn each_change_of_a_pair_has_its_outcome() {
        use MismatchPolicy::{Force, Hold};
        let (cluster, ids) = cluster();
        let pair = ["c1", "k1"];
        for (before, after, policy, expected) in [
            (pair, ["c2", "k2"], Hold, "silent"),
            (pair, ["c1", "-"], Hold, "silent"),
            (["c1", "k2"], ["c3", "k4"], Hold, "silent"),
            (pair, ["c2", "-"], Hold, "held"),
            (pair, ["-", "damaged"], Hold, "forgotten"),
            (pair, ["k2", "c2"], Hold, "forgotten"),
            (pair, ["damaged", "-"], Hold, "forgotten"),
            (pair, ["damaged", "?"], Hold, "forgotten"),
            (["c1+k1", ""], ["c2+k3", "-"], Hold, "held"),
            (pair, ["c2", "k3"], Hold, "held"),
            (pair, ["c2", "k3"], Force, "forced"),
            (pair, ["c2", "-"], Force, "held"),
            (pair, ["text", "-"], Force, "forgotten"),
            (pair, ["c2", "?"], Hold, "undecided"),
            (pair, ["-", "?"], Hold, "undecided"),
            (pair, ["p", "-"], Hold, "undecided"),
            (["c1", "?"], ["c2", "-"], Hold, "undecided"),
            (["c1", "?"], ["-", "?"], Hold, "undecided"),
            (["c1+?", ""], ["c2+?", "-"], Hold, "undecided"),
            (["", "?"], ["-", "?"], Hold, "silent"),
            (["p", ""], ["p", "-"], Hold, "silent"),
        ] {
            let found = check(&cluster, ids, before, after, policy);
            let outcome = match (&found.broken[..], &found.warnings[..], &found.mismatches[..]) {
                ([], [], []) => "silent",
                ([], [(_, text)], []) if text.starts_with("cannot check") => "undecided",
                ([_], [], []) => "forgotten",
                ([_], [], [Mismatch { is_forced: false, .. }]) => "held",
                ([_], [], [Mismatch { is_forced: true, .. }]) => "forced",
                _ => panic!("{found:?}"),
            };
            assert_eq!(outcome, expected, "{before:?} to {after:?}, {policy:?}");
        }
    }

    #[test]
    fn a_second_mismatch_keeps_the_last_matching_versions() {
        let (mut cluster, ids @ [cert, _]) = cluster();
        let policy = MismatchPolicy::Hold;
        let mismatches = check(&cluster, ids, ["c1", "k1"], ["c2", "-"], policy).mismatches;
        let items = vec![cluster.next_version(cert)];
        cluster.apply(Command::RotateSecrets { items, results: Vec::new(), mismatches });
        let second = check(&cluster, ids, ["c2", "k1"], ["c3", "-"], policy).mismatches[0];
        assert_eq!(second.certificate.version, version(3));
        assert_eq!(second.matching_certificate, version(1));
    }
}
