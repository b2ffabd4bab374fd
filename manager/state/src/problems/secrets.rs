//! Problems of secrets: outdated, expiring and canary versions, and unused secrets.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId, ServiceId, Version, rollback_command};

use super::{
    Collector, Expiry, OldVersionUse, Problem, ProblemKind, Symptom, UnknownVersionUse,
    short_duration, status_command,
};
use crate::{ContainedInput, Secret};

impl Collector<'_> {
    pub(super) fn check_old_versions(&mut self) {
        let mut oldest: BTreeMap<(SecretId, ServiceId, NodeId), Version> = BTreeMap::new();
        for OldVersionUse { secret, service, node, version } in &self.facts.old_uses {
            let oldest_version = oldest.entry((*secret, *service, *node)).or_insert(*version);
            *oldest_version = (*oldest_version).min(*version);
        }
        for (&(secret, service, node), &version) in &oldest {
            // Report an outdated input once, rather than once for each of its results.
            let has_old_input = self.visible.state.secret_and_inputs(secret).any(|input| {
                input.id != secret
                    && self.visible.secret(input.id).is_some()
                    && oldest.contains_key(&(input.id, service, node))
            });
            if has_old_input {
                continue;
            }
            let (Some(service), Some(secret)) =
                (self.visible.service(service), self.visible.secret(secret))
            else {
                continue;
            };
            let hostname = self.hostname(node);
            let at = secret.current_since();
            let current = secret.current;
            let detail = if secret.versions.get(version).is_some_and(|stored| stored.has_failed) {
                format!(", which failed as a canary; restart the program to get version {current}")
            } else {
                let age = short_duration(self.age_nanos(at));
                format!("; version {current} has been current for {age}")
            };
            let text =
                format!("{} on {hostname} still uses version {version}{detail}", service.name);
            self.add(Problem {
                at,
                hostname,
                names: vec![service.name.to_string()],
                versions: Some((version, secret.current)),
                symptom: Some(Symptom::Outdated(service.id, secret.id)),
                explains: vec![Symptom::Unrevoked(secret.id)],
                ..Problem::new(
                    ProblemKind::StillInUse,
                    secret.name.as_str(),
                    text,
                    status_command(secret),
                )
                .shareable()
            });
        }
    }

    pub(super) fn check_unknown_versions(&mut self) {
        // A secret that was never rotated has no old version, unless a restore has lost it.
        let was_restored = self.visible.state.revision().incarnation > 1;
        let mut listed = BTreeSet::new();
        for UnknownVersionUse { secret, service, node } in &self.facts.unknown_uses {
            let (Some(service), Some(secret)) =
                (self.visible.service(*service), self.visible.secret(*secret))
            else {
                continue;
            };
            if (was_restored || secret.last > Version::FIRST) && listed.insert((service.id, *node))
            {
                let hostname = self.hostname(*node);
                let text = format!("may use an old version of {} on {hostname}", secret.name);
                let problem = Problem::new(
                    ProblemKind::Unknown,
                    service.name.as_str(),
                    text,
                    status_command(secret),
                );
                self.add(Problem { hostname, ..problem.shareable() });
            }
        }
    }

    /// Checks the versions that services are granted, and the old ones that their programs still
    /// hold.
    pub(super) fn check_expiries(&mut self) {
        let mut old = self.services_with_old_versions();
        let mut expiring: Vec<_> = self.facts.expiries.iter().collect();
        expiring.sort_by_key(|expiry| expiry.at);
        for Expiry { value, at, warning_nanos, key } in expiring {
            if !self.expires_within(*warning_nanos, *at) {
                continue;
            }
            let Some(secret) = self.visible.secret(value.secret) else { continue };
            let is_current = value.version == secret.current;
            let mut users = old.remove(&(secret.id, value.version)).unwrap_or_default();
            users.extend(self.services_granted(secret.id, value.version));
            let mut names: Vec<String> = users
                .iter()
                .filter_map(|id| self.visible.service(*id))
                .map(|service| service.name.to_string())
                .collect();
            names.sort();

            let subject =
                if is_current { "it".to_owned() } else { format!("version {}", value.version) };
            let usage = match &names[..] {
                // The caller must not learn whether a service outside its scope uses the secret.
                [] if is_current && self.facts.cluster.is_none() => {
                    format!("no service that you can see uses {subject}")
                }
                [] => continue,
                [service] => format!("{service} uses {subject}"),
                [first, second] => format!("{first} and {second} use {subject}"),
                [first, second, more @ ..] => {
                    format!("{first}, {second} and {} more use {subject}", more.len())
                }
            };
            let command =
                match (is_current, self.visible.state.rotations().contains_key(&secret.id)) {
                    (false, _) => status_command(secret),
                    (true, true) => format!("keyhole secret rotate {}", secret.name),
                    (true, false) => self.rotate_command(secret, *key),
                };
            self.add(Problem {
                names,
                ..self.expiry_problem("secret", secret.name.as_str(), *at, &usage, &command)
            });
        }
    }

    /// A certificate has to change together with its key, or its server may not start.
    fn rotate_command(&self, secret: &Secret, key: Option<SecretId>) -> String {
        let name = &secret.name;
        let Some(key) = key else { return format!("keyhole secret rotate {name} FILE") };
        let key = self.visible.secret(key).map_or("KEY", |key| key.name.as_str());
        format!("keyhole secret rotate {name}=FILE {key}=KEY_FILE")
    }

    pub(super) fn check_split_pairs(&mut self) {
        for pair in &self.facts.split_pairs {
            let [Some(certificate), Some(key)] = pair.map(|id| self.visible.secret(id)) else {
                continue;
            };
            let (name, key) = (&certificate.name, &key.name);
            let text = format!(
                "was last written separately from its key {key}, which is now refused; let their next renewal run"
            );
            let command = format!("keyhole secret apply {name}=FILE {key}=KEY_FILE");
            self.add(Problem::new(ProblemKind::SplitPair, name.as_str(), text, command));
        }
    }

    /// Returns the services that still hold each outdated version.
    fn services_with_old_versions(&self) -> BTreeMap<(SecretId, Version), BTreeSet<ServiceId>> {
        let mut old: BTreeMap<(SecretId, Version), BTreeSet<ServiceId>> = BTreeMap::new();
        for OldVersionUse { secret, service, version, .. } in &self.facts.old_uses {
            old.entry((*secret, *version)).or_default().insert(*service);
        }
        // A server that rejected a mismatched pair still serves the old certificate.
        for mismatch in self.visible.state.mismatches() {
            let [certificate, _] = mismatch.last_match();
            old.entry((certificate.secret, certificate.version))
                .or_default()
                .extend(self.services_with(mismatch));
        }
        old
    }

    /// The services whose files contain this version, directly or through a template.
    fn services_granted(&self, secret: SecretId, version: Version) -> Vec<ServiceId> {
        let state = self.visible.state;
        let mut services = Vec::new();
        for carrier in state.secret_and_results(secret) {
            for service in state.users_of(carrier.id) {
                let has_version = service.live_grants().any(|grant| {
                    let granted = service.fixed_version(grant).unwrap_or(carrier.current);
                    grant.secret == carrier.id
                        && carrier.contained_input(granted, secret)
                            == ContainedInput::Version(version)
                });
                if has_version {
                    services.push(service.id);
                }
            }
        }
        services
    }

    pub(super) fn check_canary_versions(&mut self) {
        let visible = self.visible;
        for (secret, canary_version) in visible.state.canary_versions() {
            if visible.secret(secret.id).is_none() || visible.state.template(secret.id).is_some() {
                continue;
            }
            let at = secret
                .versions
                .get(canary_version.version)
                .map(|stored| stored.created_at)
                .unwrap_or_default();
            let all_alive = canary_version
                .canaries
                .iter()
                .all(|canary| canary.may_move || visible.state.is_task_running(&canary.task));
            let advice = if all_alive {
                format!(
                    "if no command is still monitoring it, check its tasks; if they work, promote \
                     it with --to {}; to cancel the canary",
                    canary_version.version
                )
            } else {
                "a canary task has exited, perhaps because of this version; to cancel the canary"
                    .to_owned()
            };
            let text = format!(
                "version {} has been a canary for {}; {advice}",
                canary_version.version,
                short_duration(self.age_nanos(at))
            );
            let command = rollback_command(&[(&secret.name, secret.current)]);
            self.add(Problem {
                at,
                ..Problem::new(ProblemKind::Canary, secret.name.as_str(), text, command)
            });
        }
    }

    pub(super) fn check_unused(&mut self) {
        let names = self.facts.unused.clone();
        let [first, others @ ..] = &names[..] else { return };
        let no_user_text = match self.facts.cluster {
            Some(_) => "no service uses",
            None => "no service that you can see uses",
        };
        let text = match others.len() {
            0 => format!("{first}: {no_user_text} it"),
            more => format!("{first} and {more} more: {no_user_text} them"),
        };
        let command = "keyhole secret ls -f unused=true".to_owned();
        let note = Problem::new(ProblemKind::Unused, "", text, command);
        self.add(Problem { names, ..note });
    }
}
