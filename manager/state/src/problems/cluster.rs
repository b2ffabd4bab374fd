//! Cluster-wide problems: quorum, managers, certificates, backups and the quota.

use keyhole_domain::{Timestamp, shell_quote};

use super::{
    ClusterFacts, Collector, DAY_NANOS, HOUR_NANOS, ManagerFacts, Outage, Problem, ProblemKind,
    SECOND_NANOS, Symptom, expiry_warning_nanos, short_duration,
};
use crate::{Cluster, ForcedRemoval, Operator, Role, ShredProgress};

/// How early the root CA is listed. All machines need new certificates after its replacement.
const CA_EXPIRY_WARNING_NANOS: u64 = 30 * DAY_NANOS;
/// A daily backup may take two hours longer than the one before.
const MAX_BACKUP_AGE_NANOS: u64 = 26 * HOUR_NANOS;
/// Above this share of the quota, new secrets may soon be refused.
const NEARLY_FULL_PERCENT: u64 = 95;
/// How long a node is listed after it joins under the name of a forcibly removed one.
const REJOIN_NOTE_AGE_NANOS: u64 = 30 * DAY_NANOS;
const RENEW_COMMAND: &str = "keyhole operator renew";

impl Collector<'_> {
    pub(super) fn check_cluster(&mut self, facts: &ClusterFacts) {
        self.check_quorum(facts);
        self.problems.extend(self.facts.kubernetes.iter().flatten().cloned());
        self.check_managers(&facts.managers);
        self.check_manual_unlocks(&facts.managers);
        if self.facts.has_unsandboxed_rotator {
            self.add(Problem::new(
                ProblemKind::NoSandbox,
                "",
                "a rotator runs without its own user and sandbox; to see why, run on its machine",
                "journalctl -u keyhole-rotator -g sandbox",
            ));
        }
        if !facts.has_quorum {
            return;
        }
        let Some(cluster) = self.visible.state.cluster() else { return };
        let is_below_floor = self.visible.state.is_below_floor();
        if let Some(raise) = &facts.raise {
            let kind = if is_below_floor { ProblemKind::Cluster } else { ProblemKind::Upgrade };
            let (text, command) = raise.status_line();
            self.add(Problem::new(kind, "", text, command));
        }
        if is_below_floor {
            return;
        }
        self.check_store_keys(facts);
        self.check_rejoined_nodes(&cluster.forced_removals);
        self.check_certificates(facts);
        self.check_operators();
        self.check_logins(cluster);
        self.check_login_rules();
        self.check_backup(cluster);
        self.check_group_tokens(cluster);
        self.check_quota(cluster);
    }

    fn check_quorum(&mut self, facts: &ClusterFacts) {
        if facts.health != "ok" || !facts.has_quorum {
            let kind = if facts.has_quorum { ProblemKind::Cluster } else { ProblemKind::NoQuorum };
            let mut text = facts.health.clone();
            if !facts.has_quorum && self.facts.kubernetes.is_some() {
                text += "; if volumes are permanently lost, see 'Recover a lost quorum' in \
                     docs/operate/kubernetes.md";
            }
            let symptom = facts.has_quorum.then_some(Symptom::Degraded);
            self.add(Problem { symptom, ..Problem::new(kind, "", text, "keyhole manager ls") });
        }
    }

    fn check_managers(&mut self, managers: &[ManagerFacts]) {
        let state = self.visible.state;
        for manager in managers {
            if let Some(Outage { since }) = manager.outage {
                // A locked manager does not listen on its port.
                let (text, command) = if manager.is_stalled {
                    (
                        "answers heartbeats, but cannot work with the leader; check the network",
                        "keyhole manager ls",
                    )
                } else if state.store_report(manager.member).under.locked {
                    (
                        "is unreachable; it may have restarted and be locked; on that manager, run",
                        "keyhole status",
                    )
                } else {
                    ("is unreachable", "keyhole manager ls")
                };
                let problem =
                    Problem::new(ProblemKind::ManagerUnreachable, &manager.hostname, text, command);
                let explains =
                    vec![Symptom::Degraded, Symptom::MachineOffline(manager.hostname.clone())];
                let effect = (!manager.is_stalled).then(|| "is unreachable".to_owned());
                self.add(Problem { at: since, explains, effect, ..problem });
            }
            for mut problem in manager.problems.iter().cloned() {
                if problem.kind == ProblemKind::NextStart {
                    problem.explains.push(Symptom::Degraded);
                }
                self.add(problem);
            }
        }
    }

    fn check_certificates(&mut self, facts: &ClusterFacts) {
        if self.expires_within(CA_EXPIRY_WARNING_NANOS, facts.ca_expiry) {
            let detail = "no machine can connect once the root CA has expired";
            let problem = self.expiry_problem(
                "root CA",
                "root CA",
                facts.ca_expiry,
                detail,
                "keyhole cluster ca --rotate",
            );
            self.add(Problem { kind: ProblemKind::RootCa, ..problem });
        }
        // Managers renew their own certificates long before they expire.
        if self.has_expired(facts.certificate_expiry) {
            let detail = "its certificate was not renewed; compare its clock with the other managers' \
                 clocks";
            self.add(self.expiry_problem(
                "manager",
                "this manager",
                facts.certificate_expiry,
                detail,
                "date -u",
            ));
        }
    }

    fn check_operators(&mut self) {
        let state = self.visible.state;
        for operator in state.operators().values() {
            if let Some(problem) = self.end_of_access(operator) {
                self.add(problem);
                continue;
            }
            if !operator.has_key() {
                continue;
            }
            let name = operator.name.as_str();
            let certificate_expiry = operator.certificate_expiry(self.facts.now);
            let expiry = state.access_expiry(operator, self.facts.now);
            let warning_nanos = expiry_warning_nanos(operator.seconds.saturating_mul(SECOND_NANOS));
            let (detail, command) = if self.has_expired(expiry) {
                (
                    "it needs a new credentials file in place of its old one, from",
                    recreate_command(operator, self.facts.now),
                )
            } else if operator.role == Role::Rotator && !self.expires_within(warning_nanos, expiry)
            {
                // A running rotator gets a new root CA by itself, within hours.
                continue;
            } else if expiry < certificate_expiry {
                (
                    "the operator's certificate expires with the previous root CA; as this \
                     operator, run",
                    RENEW_COMMAND.to_owned(),
                )
            } else if self.expires_within(warning_nanos, expiry) {
                (
                    "the operator's certificate needs renewal; as this operator, run",
                    RENEW_COMMAND.to_owned(),
                )
            } else {
                continue;
            };
            let detail = match operator.copy_in_use(self.facts.now) {
                Some(_) => format!(
                    "an older copy of its file is in use, and a pipeline needs a new file; \
                     {detail}"
                ),
                None => detail.to_owned(),
            };
            let mut problem = self.expiry_problem("operator", name, expiry, &detail, &command);
            if self.has_expired(expiry) {
                problem.kind = ProblemKind::OperatorExpired;
                problem.explains = self.work_of(operator);
            }
            self.add(problem);
        }
    }

    fn end_of_access(&self, operator: &Operator) -> Option<Problem> {
        let Operator { name, created_at, ends_at, .. } = operator;
        let end = (*ends_at)?;
        if !self.expires_within(expiry_warning_nanos(end.0.saturating_sub(created_at.0)), end) {
            return None;
        }
        let extend = format!("keyhole operator update --expiry 30d {name}");
        if !self.has_expired(end) {
            let detail = "the operator's access ends then; unless that is intended, run";
            return Some(self.expiry_problem("operator", name.as_str(), end, detail, &extend));
        }
        let detail = format!("the operator's access has ended; extend it with '{extend}', or run");
        let problem = self.expiry_problem(
            "operator",
            name.as_str(),
            end,
            &detail,
            &format!("keyhole operator rm {name}"),
        );
        Some(Problem {
            kind: ProblemKind::OperatorExpired,
            explains: self.work_of(operator),
            ..problem
        })
    }

    fn check_login_rules(&mut self) {
        for Operator { name, login, .. } in self.visible.state.operators().values() {
            let Some(rule) = login else { continue };
            let (kind, effect) = if rule.is_open() {
                (ProblemKind::OpenLogin, "could meet its claims, so nobody can log in")
            } else if rule.warning().is_some() {
                (ProblemKind::WideLogin, "can log in as this operator")
            } else {
                continue;
            };
            let text = format!(
                "any repository at {} {effect}; give 'keyhole operator update' its claims and one for the \
                 id of its repository or organisation; to see them",
                rule.settings.issuer
            );
            let command = format!("keyhole operator inspect --pretty {name}");
            self.add(Problem::new(kind, name.as_str(), text, command));
        }
    }

    fn check_logins(&mut self, cluster: &Cluster) {
        let state = self.visible.state;
        let Some(deadline) = cluster.former_ca_deadline().filter(|at| !self.has_expired(*at))
        else {
            return;
        };
        for operator in state.operators().values() {
            if operator.login.is_some() && state.needs_current_ca(operator, self.facts.now) {
                let detail = "a recent login trusted only the previous root CA; this clears 8 days after \
                     the last such login, or with 'keyhole operator update'; people get the new CA at \
                     their next login, and every pipeline needs the output of";
                self.add(self.expiry_problem(
                    "operator",
                    operator.name.as_str(),
                    deadline,
                    detail,
                    "keyhole cluster ca",
                ));
            }
        }
    }

    /// What goes wrong if this operator is locked out.
    fn work_of(&self, operator: &Operator) -> Vec<Symptom> {
        match operator.role {
            Role::Backup => vec![Symptom::NoBackup],
            Role::Rotator => self
                .visible
                .state
                .rotations()
                .values()
                .filter(|rotation| operator.scope.has_secret(&rotation.name))
                .map(|rotation| Symptom::NoRotator(rotation.secret))
                .collect(),
            Role::Admin | Role::Writer | Role::Auditor => Vec::new(),
        }
    }

    fn check_backup(&mut self, cluster: &Cluster) {
        let text = match cluster.last_backup_at {
            None if self.visible.state.secrets().is_empty() => return,
            None => "no backup is recorded".to_owned(),
            Some(_) if cluster.backup_predates_ca() => {
                "the last backup is older than the root CA".to_owned()
            }
            Some(at) if self.age_nanos(at) > MAX_BACKUP_AGE_NANOS => {
                format!("the last backup was {} ago", short_duration(self.age_nanos(at)))
            }
            Some(_) => return,
        };
        let problem = Problem::new(ProblemKind::Backup, "", text, "keyhole cluster backup --help");
        self.add(Problem { symptom: Some(Symptom::NoBackup), ..problem });
    }

    fn check_group_tokens(&mut self, cluster: &Cluster) {
        for token in cluster.stale_group_tokens(self.facts.now) {
            let text = "new machines cannot join with a token that has been replaced; update your \
                 machine templates with the output of";
            self.add(Problem::new(ProblemKind::StaleToken, "", text, token.command()));
        }
    }

    fn check_quota(&mut self, cluster: &Cluster) {
        let state = self.visible.state;
        let percent = state.value_bytes().saturating_mul(100) / cluster.quota_bytes.max(1);
        if percent >= NEARLY_FULL_PERCENT {
            let doubled_mib =
                state.value_bytes().max(cluster.quota_bytes).saturating_mul(2).div_ceil(1 << 20);
            let command = format!("keyhole cluster update --quota {doubled_mib}MiB");
            self.add(Problem::new(
                ProblemKind::Quota,
                "",
                format!("{percent}% of the storage quota is used"),
                command,
            ));
        }
    }

    /// Lists the managers that lack auto-unlock. If some managers use auto-unlock, the operator
    /// probably expects all of them to.
    fn check_manual_unlocks(&mut self, managers: &[ManagerFacts]) {
        if !managers.iter().any(|manager| manager.has_unlock_program == Some(true)) {
            return;
        }
        for manager in managers {
            let is_locked = self.visible.state.store_report(manager.member).under.locked;
            if is_locked && manager.has_unlock_program == Some(false) {
                self.add(Problem::new(
                    ProblemKind::ManualStart,
                    &manager.hostname,
                    "stays locked after a restart, unlike the other managers; for auto-unlock, \
                     see --unlock-with",
                    "keyhole manager run --help",
                ));
            }
        }
    }

    /// Lists the nodes that joined under the name of a forcibly removed one. Skips Kubernetes
    /// nodes, which rejoin automatically and without a join token.
    fn check_rejoined_nodes(&mut self, removals: &[ForcedRemoval]) {
        for node in self.visible.state.nodes().values().filter(|node| !node.is_in_kubernetes()) {
            let age = self.age_nanos(node.joined_at);
            if age < REJOIN_NOTE_AGE_NANOS
                && removals.iter().any(|removal| {
                    removal.hostname == node.hostname && removal.at <= node.joined_at
                })
            {
                let text = format!(
                    "joined {} ago under the name of a forcibly removed node; if you did not join \
                     it, run 'keyhole cluster join-token --rotate node' and 'keyhole node rm \
                     --force {}'",
                    short_duration(age),
                    node.id
                );
                // The join may have been deliberate, so the command that people copy changes
                // nothing.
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
                let text = "its database does not use the new keys yet";
                self.add(Problem::new(ProblemKind::Store, hostname, text, command));
            }
        }
        if state.shred_progress().is_some_and(|progress| progress != ShredProgress::Done) {
            let text = "shredding is not finished, so deleted values may still be on disk";
            self.add(Problem::new(ProblemKind::Shred, "", text, command));
        }
    }
}

/// Creates an operator again, with its role, scope and end.
fn recreate_command(
    Operator { name, role, scope, recipients, ends_at, .. }: &Operator,
    now: Timestamp,
) -> String {
    let mut options = vec![format!("--role {role}")];
    for (option, patterns) in [("secrets", scope.secrets()), ("services", scope.services())] {
        options.extend(
            patterns
                .iter()
                .map(|pattern| format!("--{option} {}", shell_quote(&pattern.to_string()))),
        );
    }
    options.extend(
        recipients.iter().map(|recipient| format!("--recipient {}", shell_quote(recipient))),
    );
    if let Some(end) = ends_at {
        options.push(format!("--expiry {}h", end.since(now).as_secs() / 3600 + 1));
    }
    format!(
        "keyhole operator rm {name} && keyhole operator create {name} {} --out {name}.operator",
        options.join(" ")
    )
}
