//! Lists everything that needs attention. `keyhole status`, the metrics and the alerts all use this
//! list.
//!
//! Invariant: anything that could not be checked is a problem too, so an empty list means that all
//! is well.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId, ServiceId, Timestamp, Version, rollback_command};

use crate::{
    Cluster, CredentialLife, ForcedRemoval, Ingredient, Node, Rotation, ScopedState, Secret,
    ShredStanding,
};

mod facts;
mod kind;
mod services;
mod stores;
mod without_rollouts;

pub use facts::{
    Absence, ClusterFacts, DoubtfulUse, ManagerFacts, NodeAnswer, OldUse, ProblemFacts, ProgramEnd,
    RefusedStart, RotatorFacts, SectionFacts, StoppedRestart, TaskWithoutFiles,
};
pub use kind::{Problem, ProblemKind};

const SECOND: u64 = 1_000_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// A value or certificate is listed when it expires within this time. Automatic renewal happens
/// earlier.
pub const SOON: u64 = 14 * DAY;
/// As [`SOON`], for the root CA. All machines need new certificates after its replacement.
const CA_EXPIRY_WARNING: u64 = 30 * DAY;
/// A daily backup may take two hours longer than the one before.
const MAX_BACKUP_AGE: u64 = 26 * HOUR;
/// Above this share of the quota, new secrets may soon be refused.
const NEARLY_FULL_PERCENT: u64 = 95;
/// A rotation may be this late.
const ROTATION_GRACE: u64 = 5 * MINUTE;
/// How long a node is listed after it joins under the name of a forcibly removed one.
const REJOIN_NOTE_AGE: u64 = 30 * DAY;

/// The problems that are visible in a scope, most severe first.
pub fn problems(visible: ScopedState<'_>, facts: &ProblemFacts) -> Vec<Problem> {
    let mut collector = Collector { visible, facts, problems: Vec::new() };
    match &facts.cluster {
        Some(cluster) => collector.check_cluster(cluster),
        None => collector.add(Problem::new(
            ProblemKind::NotShown,
            "",
            "your role or scope does not show the whole cluster",
            "keyhole context inspect",
        )),
    }
    // Without a quorum, this manager's state may be stale, and its nodes have disconnected.
    if facts.cluster.as_ref().is_none_or(|cluster| cluster.can_change) {
        collector.check_nodes();
        collector.check_tasks();
        collector.check_exits();
        collector.check_restarts();
        collector.problems.extend(facts.rollouts.iter().cloned());
        collector.check_mismatches();
        collector.check_refused_starts();
        collector.check_constraints();
        collector.check_old_versions();
        collector.check_unknown_versions();
        collector.check_expiries();
        collector.check_rotations();
        collector.check_canary_versions();
        collector.check_syncs();
        collector.check_unused();
    }
    let mut problems = collector.problems;
    problems.sort_by_key(|problem| problem.kind);
    problems
}

struct Collector<'a> {
    visible: ScopedState<'a>,
    facts: &'a ProblemFacts,
    problems: Vec<Problem>,
}

impl Collector<'_> {
    fn add(&mut self, problem: Problem) {
        self.problems.push(problem);
    }

    fn age(&self, at: Timestamp) -> u64 {
        self.facts.now.0.saturating_sub(at.0)
    }

    fn expires_within(&self, period: u64, expiry: Timestamp) -> bool {
        expiry.0 != 0 && expiry.0 <= self.facts.now.0.saturating_add(period)
    }

    fn hostname(&self, node: NodeId) -> String {
        let known = self.visible.state.nodes().get(&node);
        known.map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }

    fn expiry_problem(
        &self,
        subject: &'static str,
        name: &str,
        at: Timestamp,
        what: &str,
        command: &str,
    ) -> Problem {
        let (kind, when) = match at.0.checked_sub(self.facts.now.0) {
            Some(left @ 1..) => (ProblemKind::EndsSoon, format!("in {}", short(left))),
            _ => (ProblemKind::Ended, format!("{} ago", short(self.age(at)))),
        };
        let text = format!("{when}, {}; {what}", format_date(at));
        Problem { subject, at, ..Problem::new(kind, name, text, command) }
    }

    fn check_cluster(&mut self, facts: &ClusterFacts) {
        self.check_quorum(facts);
        self.problems.extend(self.facts.kubernetes.iter().flatten().cloned());
        self.check_managers(&facts.managers);
        self.check_manual_unlocks(&facts.managers);
        if self.facts.has_unsandboxed_rotator {
            self.add(Problem::new(
                ProblemKind::NoSandbox,
                "",
                "a rotator runs without its own user and sandbox; for the reason, on its machine",
                "journalctl -u keyhole-rotator -g sandbox",
            ));
        }
        if !facts.can_change {
            return;
        }
        let Some(cluster) = self.visible.state.cluster() else { return };
        self.check_store_keys(facts);
        self.check_rejoined_nodes(&cluster.forced_removals);
        self.check_certificates(facts);
        self.check_operators();
        self.check_backup(cluster);
        self.check_manager_token(cluster);
        self.check_quota(cluster);
    }

    fn check_quorum(&mut self, facts: &ClusterFacts) {
        if facts.health != "ok" || !facts.can_change {
            let kind = if facts.can_change { ProblemKind::Cluster } else { ProblemKind::NoQuorum };
            let mut text = facts.health.clone();
            if !facts.can_change && self.facts.kubernetes.is_some() {
                text += "; if volumes are lost for good, see 'Most managers are lost' in docs/KUBERNETES.md";
            }
            self.add(Problem::new(kind, "", text, "keyhole manager ls"));
        }
    }

    fn check_managers(&mut self, managers: &[ManagerFacts]) {
        let state = self.visible.state;
        for manager in managers {
            if let Some(Absence { since }) = manager.away {
                // A locked manager does not listen on its port.
                let (text, command) = if manager.is_stalled {
                    (
                        "answers heartbeats, but cannot work with the leader; check the network",
                        "keyhole manager ls",
                    )
                } else if state.store_written(manager.member).under.locked {
                    (
                        "does not answer; it may have restarted and be locked; there",
                        "keyhole status",
                    )
                } else {
                    ("does not answer", "keyhole manager ls")
                };
                let problem =
                    Problem::new(ProblemKind::ManagerAway, &manager.hostname, text, command);
                self.add(Problem { at: since, ..problem });
            }
            self.problems.extend(manager.problems.iter().cloned());
        }
    }

    fn check_certificates(&mut self, facts: &ClusterFacts) {
        if self.expires_within(CA_EXPIRY_WARNING, facts.ca_ends) {
            let what = "after that, no machine can connect";
            let problem = self.expiry_problem(
                "root CA",
                "root CA",
                facts.ca_ends,
                what,
                "keyhole cluster ca --rotate",
            );
            self.add(Problem { kind: ProblemKind::RootCa, ..problem });
        }
        // Managers renew their own certificates long before they expire.
        if self.expires_within(0, facts.certificate_ends) {
            let what = "compare its clock with those of the others";
            self.add(self.expiry_problem(
                "manager",
                "this manager",
                facts.certificate_ends,
                what,
                "date -u",
            ));
        }
    }

    fn check_operators(&mut self) {
        let state = self.visible.state;
        for operator in state.operators().values().filter(|operator| operator.pods.is_none()) {
            let name = operator.name.as_str();
            let certificate_expiry = operator.certificate_ends();
            let expiry = state.access_ends(operator);
            // Scale the warning period, or a short-lived certificate would always be listed.
            let soon = SOON.min(operator.seconds.saturating_mul(SECOND) / 4);
            let (what, command) = if self.expires_within(0, expiry) {
                ("remove this operator, and create it again", format!("keyhole operator rm {name}"))
            } else if expiry < certificate_expiry {
                ("it ends with the previous root CA; as this operator", RENEW_COMMAND.to_owned())
            } else if self.expires_within(soon, expiry) {
                ("its certificate; as this operator", RENEW_COMMAND.to_owned())
            } else {
                continue;
            };
            self.add(self.expiry_problem("operator", name, expiry, what, &command));
        }
    }

    fn check_backup(&mut self, cluster: &Cluster) {
        let text = match cluster.last_backup_at {
            None if self.visible.state.secrets().is_empty() => return,
            None => "there is none".to_owned(),
            Some(_) if cluster.backup_is_of_former_ca() => {
                "the last one is older than the root CA".to_owned()
            }
            Some(at) if self.age(at) > MAX_BACKUP_AGE => {
                format!("the last one was made {} ago", short(self.age(at)))
            }
            Some(_) => return,
        };
        self.add(Problem::new(ProblemKind::Backup, "", text, "keyhole cluster backup --help"));
    }

    fn check_manager_token(&mut self, cluster: &Cluster) {
        if let Some(at) = cluster.manager_token_shown_at
            && self.age(at) >= DAY
        {
            let age = short(self.age(at));
            let text =
                format!("the join token for managers was shown {age} ago, and gives all secrets");
            let command = "keyhole cluster join-token --rotate --expiry 1h manager";
            self.add(Problem { at, ..Problem::new(ProblemKind::OldToken, "", text, command) });
        }
    }

    fn check_quota(&mut self, cluster: &Cluster) {
        let state = self.visible.state;
        let percent = state.value_bytes().saturating_mul(100) / cluster.quota_bytes.max(1);
        if percent >= NEARLY_FULL_PERCENT {
            let double =
                state.value_bytes().max(cluster.quota_bytes).saturating_mul(2).div_ceil(1 << 20);
            let command = format!("keyhole cluster update --quota {double}MiB");
            self.add(Problem::new(
                ProblemKind::Quota,
                "",
                format!("{percent}% of it is used"),
                command,
            ));
        }
    }

    /// If some managers use auto-unlock, the operator probably expects all of them to.
    fn check_manual_unlocks(&mut self, managers: &[ManagerFacts]) {
        if !managers.iter().any(|manager| manager.has_unlock_program == Some(true)) {
            return;
        }
        for manager in managers {
            let is_locked = self.visible.state.store_written(manager.member).under.locked;
            if is_locked && manager.has_unlock_program == Some(false) {
                self.add(Problem::new(
                    ProblemKind::ManualStart,
                    &manager.hostname,
                    "stays locked after a restart, unlike the others; for auto-unlock, see --unlock-with",
                    "keyhole manager run --help",
                ));
            }
        }
    }

    /// Skips Kubernetes nodes, which rejoin automatically and without a join token.
    fn check_rejoined_nodes(&mut self, removals: &[ForcedRemoval]) {
        for node in self.visible.state.nodes().values().filter(|node| node.machine.is_empty()) {
            let age = self.age(node.joined_at);
            if age < REJOIN_NOTE_AGE
                && removals.iter().any(|removal| {
                    removal.hostname == node.hostname && removal.at <= node.joined_at
                })
            {
                let text = format!(
                    "joined {} ago under the name of a forcibly removed node; if you did not join it, run 'keyhole \
                     cluster join-token --rotate worker' and 'keyhole node rm --force {}'",
                    short(age),
                    node.id
                );
                // The join may have been deliberate, so the command that people copy changes nothing.
                let command = format!("keyhole node inspect {}", node.id);
                let note = Problem::new(ProblemKind::Rejoined, &node.hostname, text, command);
                self.add(Problem { at: node.joined_at, ..note });
            }
        }
    }

    fn check_store_keys(&mut self, facts: &ClusterFacts) {
        let state = self.visible.state;
        let command = if state.unlock_key_is_unseen() {
            "keyhole cluster unlock-key"
        } else {
            "keyhole cluster status"
        };
        for ManagerFacts { member, hostname, store_work, .. } in &facts.managers {
            if !store_work.is_empty() {
                self.add(Problem::new(ProblemKind::Store, hostname, store_work, command));
            } else if state.store_is_behind(*member) {
                let text = "its store is not under the new keys yet";
                self.add(Problem::new(ProblemKind::Store, hostname, text, command));
            }
        }
        if state.shredding().is_some_and(|standing| standing != ShredStanding::Done) {
            let text = "it is not finished, so deleted values may still be on disks";
            self.add(Problem::new(ProblemKind::Shred, "", text, command));
        }
    }

    fn check_nodes(&mut self) {
        let state = self.visible.state;
        let former_ca_deadline = state.cluster().and_then(|cluster| cluster.former_trust_ends());
        let connected: BTreeMap<_, _> = state
            .nodes()
            .values()
            .filter(|node| !matches!(self.facts.nodes.get(&node.id), Some(NodeAnswer::Away(_))))
            .map(|node| (&node.hostname, node))
            .collect();
        for (id, answer) in &self.facts.nodes {
            let Some(node) = state.nodes().get(id) else { continue };
            let unknown = |text: &str, command: &str| {
                Problem::new(ProblemKind::NotKnown, &node.hostname, text, command)
            };
            let problem = match answer {
                NodeAnswer::Complete => continue,
                NodeAnswer::Away(Absence { since }) => {
                    if node.former_certificate
                        && let Some(deadline) = former_ca_deadline
                    {
                        let what = "it has to connect while the previous root CA is trusted; there";
                        self.add(self.expiry_problem(
                            "node",
                            &node.hostname,
                            deadline,
                            what,
                            "keyhole node status",
                        ));
                    }
                    offline_node_problem(node, *since, connected.get(&node.hostname).copied())
                }
                NodeAnswer::Silent => {
                    unknown("does not say what its tasks have read; there", "keyhole node status")
                }
                NodeAnswer::LostRecords => unknown(
                    "has lost a record of what its tasks have read; this clears at the next read, or in 10 minutes; there",
                    "journalctl -u keyhole-node -g 'state file'",
                ),
                NodeAnswer::Cut => unknown(
                    "has more old versions in use than it can list",
                    &format!("keyhole node ps {id}"),
                ),
                NodeAnswer::TooOld => unknown(
                    "is too old to vouch for its tasks; after its upgrade",
                    "keyhole node reload",
                ),
            };
            self.add(problem);
        }
    }

    fn check_tasks(&mut self) {
        let mut groups: BTreeMap<(&str, NodeId, &Option<String>), usize> = BTreeMap::new();
        for TaskWithoutFiles { node, service, refusal } in &self.facts.without_files {
            *groups.entry((service, *node, refusal)).or_default() += 1;
        }
        for ((service, node, refusal), count) in groups {
            let known = self.visible.find_service(service, crate::LookupIntent::Grant).ok();
            if known.is_none() && self.facts.cluster.is_none() {
                continue;
            }
            let hostname = self.hostname(node);
            let mut text = match (refusal, count) {
                (Some(reason), 1) => format!("1 task on {hostname} has none: {reason}"),
                (Some(reason), _) => format!("{count} tasks on {hostname} have none: {reason}"),
                (None, 1) => format!("1 task on {hostname} waits for them"),
                (None, _) => format!("{count} tasks on {hostname} wait for them"),
            };
            let name = known.map_or(service, |service| service.name.as_str());
            let command = match known {
                Some(_) => format!("keyhole service ps {name}"),
                None => {
                    text += "; there";
                    "keyhole task ls".to_owned()
                }
            };
            self.add(Problem {
                hostname,
                ..Problem::new(ProblemKind::NoFiles, name, text, command)
            });
        }
    }

    fn check_old_versions(&mut self) {
        let mut oldest: BTreeMap<(SecretId, ServiceId, NodeId), Version> = BTreeMap::new();
        for OldUse { secret, service, node, version } in &self.facts.old_uses {
            let known = oldest.entry((*secret, *service, *node)).or_insert(*version);
            *known = (*known).min(*version);
        }
        for (&(secret, service, node), &version) in &oldest {
            // Report an outdated input once, rather than once for each of its results.
            let has_old_input = self.visible.state.ingredients_of(secret).any(|input| {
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
            let text = format!(
                "{} on {hostname} uses version {version} of {}, {} after the rotation",
                service.name,
                secret.current,
                short(self.age(at))
            );
            self.add(Problem {
                at,
                hostname,
                names: vec![service.name.to_string()],
                versions: Some((version, secret.current)),
                ..Problem::new(
                    ProblemKind::StillInUse,
                    secret.name.as_str(),
                    text,
                    status_command(secret),
                )
            });
        }
    }

    fn check_unknown_versions(&mut self) {
        // A secret that was never rotated has no old version, unless a restore has lost it.
        let was_restored = self.visible.state.revision().incarnation > 1;
        let mut listed = BTreeSet::new();
        for DoubtfulUse { secret, service, node } in &self.facts.doubtful_uses {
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
                    ProblemKind::NotKnown,
                    service.name.as_str(),
                    text,
                    status_command(secret),
                );
                self.add(Problem { hostname, ..problem });
            }
        }
    }

    /// Checks the versions that services are granted, and the old ones that their programs still
    /// hold.
    fn check_expiries(&mut self) {
        let mut old: BTreeMap<(SecretId, Version), BTreeSet<ServiceId>> = BTreeMap::new();
        for OldUse { secret, service, version, .. } in &self.facts.old_uses {
            old.entry((*secret, *version)).or_default().insert(*service);
        }
        // A server that rejected a mismatched pair still serves the old certificate.
        for mismatch in self.visible.state.mismatches() {
            let [certificate, _] = mismatch.last_match();
            old.entry((certificate.secret, certificate.version))
                .or_default()
                .extend(self.services_with(mismatch));
        }
        let mut expiring: Vec<_> = self.facts.expiries.iter().collect();
        expiring.sort_by_key(|(_, at)| *at);
        for (value, at) in expiring {
            if !self.expires_within(SOON, *at) {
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
            let what = match &names[..] {
                // The caller must not learn whether a service outside its scope uses the secret.
                [] if is_current && self.facts.cluster.is_none() => {
                    format!("you see no service that uses {subject}")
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
                    (true, false) => format!("keyhole secret rotate {} FILE", secret.name),
                };
            self.add(Problem {
                names,
                ..self.expiry_problem("secret", secret.name.as_str(), *at, &what, &command)
            });
        }
    }

    /// The services whose files contain this version, directly or through a template.
    fn services_granted(&self, secret: SecretId, version: Version) -> Vec<ServiceId> {
        let state = self.visible.state;
        let mut services = Vec::new();
        for carrier in state.carriers_of(secret) {
            for service in state.users_of(carrier.id) {
                let has_version = service.live_grants().any(|grant| {
                    let granted = grant.pinned.unwrap_or(carrier.current);
                    grant.secret == carrier.id
                        && carrier.ingredient(granted, secret) == Ingredient::Version(version)
                });
                if has_version {
                    services.push(service.id);
                }
            }
        }
        services
    }

    fn check_rotations(&mut self) {
        let visible = self.visible;
        for rotation in visible.state.rotations().values() {
            if !visible.has_secret_name(&rotation.name) {
                continue;
            }
            if let Some(note) = self.no_login_note(rotation) {
                self.add(note);
            }
            if let Some((text, command)) = self.rotation_problem(rotation) {
                self.add(Problem::new(
                    ProblemKind::Rotation,
                    rotation.name.as_str(),
                    text,
                    command,
                ));
            }
        }
        for name in self.facts.rotators.keys() {
            if !visible.state.is_foreign_to_rotators(name) || !visible.has_secret_name(name) {
                continue;
            }
            let text = "its rotator leaves it alone, because somebody else has made it; to replace its value";
            let command = format!("keyhole rotator check --adopt {name}");
            self.add(Problem::new(ProblemKind::Rotation, name.as_str(), text.to_owned(), command));
        }
    }

    fn no_login_note(&self, rotation: &Rotation) -> Option<Problem> {
        let (version, until) = self.facts.rotators.get(&rotation.name)?.unproven?;
        if self.visible.state.secrets().get(&rotation.secret)?.current != version {
            return None;
        }
        let (old, _) = rotation.living().filter(|(old, _)| *old < version).last()?;
        let left = short(until.0.checked_sub(self.facts.now.0)?);
        let text =
            format!("no login with version {version} was seen; if it does not work, within {left}");
        let command = rollback_command(&[(&rotation.name, old)]);
        Some(Problem::new(ProblemKind::NoLogin, rotation.name.as_str(), text, command))
    }

    /// Returns the problem's text and suggested command.
    fn rotation_problem(&self, rotation: &Rotation) -> Option<(String, String)> {
        let secret = self.visible.state.secrets().get(&rotation.secret);
        let name = &rotation.name;
        let Some(rotator) = self.facts.rotators.get(name) else {
            // Setting a value manually detaches a secret from its rotator.
            let is_managed =
                secret.is_some_and(|secret| rotation.credentials.contains_key(&secret.current));
            if !is_managed && rotation.asked.is_none() {
                return None;
            }
            let text = "no rotator looks after it; on the rotator's machine";
            return Some((text.to_owned(), "systemctl status keyhole-rotator".to_owned()));
        };
        if rotator.is_paused {
            let state = self.visible.state;
            let mut users =
                state.carriers_of(rotation.secret).flat_map(|carrier| state.users_of(carrier.id));
            if !users.any(|service| state.tasks_of_service(service.id).next().is_some()) {
                return None;
            }
            let text = "tasks use it, but its database is stopped or was started without Keyhole; in its project";
            return Some((text.to_owned(), "keyhole docker compose up -d".to_owned()));
        }
        let has_old_credential = rotation.living().any(|(version, credential)| {
            credential.life == CredentialLife::Living
                && secret.is_some_and(|secret| secret.current != version)
        });
        let command = match secret {
            Some(secret) if has_old_credential => status_command(secret),
            // Another request cannot fix a problem that the rotator reported.
            Some(_) if rotation.problem.is_empty() => format!("keyhole secret rotate {name}"),
            _ => format!("keyhole rotator check {name}"),
        };
        if !rotation.problem.is_empty() {
            return Some((rotation.problem.clone(), command));
        }
        let newest = secret.and_then(|secret| secret.versions.get(secret.last));
        let scheduled = newest
            .zip(rotator.every)
            .map(|(newest, interval)| Timestamp(newest.created_at.0.saturating_add(interval)));
        let due = rotation.asked.map(|asked| asked.at).into_iter().chain(scheduled).min()?;
        let late = self.age(due);
        (late > ROTATION_GRACE)
            .then(|| (format!("a new credential is {} late", short(late)), command))
    }

    fn check_canary_versions(&mut self) {
        let visible = self.visible;
        for (secret, trial) in visible.state.trials() {
            if visible.secret(secret.id).is_none() || visible.state.template(secret.id).is_some() {
                continue;
            }
            let at = secret
                .versions
                .get(trial.version)
                .map(|stored| stored.created_at)
                .unwrap_or_default();
            let all_alive = trial
                .canaries
                .iter()
                .all(|canary| canary.may_move || visible.state.is_task_running(&canary.task));
            let advice = if all_alive {
                format!(
                    "if no command judges it, pass it with --to {}, or end the trial",
                    trial.version
                )
            } else {
                "a task that had it has ended, perhaps because of it; end the trial".to_owned()
            };
            let text = format!(
                "version {} has had no verdict for {}; {advice}",
                trial.version,
                short(self.age(at))
            );
            let command = rollback_command(&[(&secret.name, secret.current)]);
            self.add(Problem {
                at,
                ..Problem::new(ProblemKind::Trial, secret.name.as_str(), text, command)
            });
        }
    }

    fn check_unused(&mut self) {
        let names = self.facts.unused.clone();
        let [first, others @ ..] = &names[..] else { return };
        let none = match self.facts.cluster {
            Some(_) => "no service has",
            None => "you see no service that has",
        };
        let text = match others.len() {
            0 => format!("{first}: {none} it"),
            more => format!("{first} and {more} more: {none} them"),
        };
        let note =
            Problem::new(ProblemKind::NotUsed, "", text, format!("keyhole secret inspect {first}"));
        self.add(Problem { names, ..note });
    }
}

const RENEW_COMMAND: &str = "keyhole operator renew";

/// `namesake` is a connected node with the same host name.
fn offline_node_problem(node: &Node, since: Timestamp, namesake: Option<&Node>) -> Problem {
    let id = node.id;
    let (text, command) = match namesake {
        Some(new) if new.joined_at > node.joined_at => (
            "is not connected, and a new node has its name; if that is the same machine",
            format!("keyhole node replace {id} {}", new.id),
        ),
        _ => ("is not connected, so its tasks get no changes", format!("keyhole node ps {id}")),
    };
    Problem { at: since, ..Problem::new(ProblemKind::NodeAway, &node.hostname, text, command) }
}

fn status_command(secret: &Secret) -> String {
    format!("keyhole secret status {}", secret.name)
}

/// Formats a duration compactly, such as `6 h`.
pub fn short(nanos: u64) -> String {
    match nanos / MINUTE {
        minutes @ ..60 => format!("{minutes} min"),
        minutes @ ..2_880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    }
}

/// The day in UTC, such as `2027-01-02`.
fn format_date(at: Timestamp) -> String {
    let is_leap = |year: u64| {
        year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400))
    };
    let mut year = 1970;
    let mut month = 1;
    let mut day = at.0 / DAY;
    loop {
        let length = match month {
            2 => 28 + u64::from(is_leap(year)),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        if day < length {
            return format!("{year}-{month:02}-{:02}", day + 1);
        }
        day -= length;
        year += month / 12;
        month = month % 12 + 1;
    }
}
