//! Problems of secrets whose credentials a rotator creates.

use keyhole_domain::{Timestamp, rollback_command, rotator};

use super::{
    Collector, Problem, ProblemKind, ROTATION_GRACE_NANOS, Symptom, short_duration, status_command,
};
use crate::{CredentialStatus, LookupIntent, Operator, Role, Rotation};

impl Collector<'_> {
    pub(super) fn check_rotations(&mut self) {
        let visible = self.visible;
        for rotation in visible.state.rotations().values() {
            if rotation.is_stopped || !visible.has_secret_name(&rotation.name) {
                continue;
            }
            if let Some(note) = self.no_login_note(rotation) {
                self.add(note);
            }
            self.problems.extend(self.rotation_problem(rotation));
        }
        for name in self.facts.rotators.keys() {
            if !visible.state.is_unmanaged_secret(name) || !visible.has_secret_name(name) {
                continue;
            }
            let text = "is not rotated, because the rotator did not create it; to let the rotator \
                 replace its value";
            let command = format!("keyhole rotator check --adopt {name}");
            self.add(Problem::new(ProblemKind::Rotation, name.as_str(), text.to_owned(), command));
        }
    }

    /// A rotator that has never run has left no record but its login, or its operator.
    pub(super) fn check_unstarted_rotators(&mut self) {
        let state = self.visible.state;
        let service = state.find_service(rotator::SERVICE, LookupIntent::Grant).ok();
        for (name, login) in state.rotator_logins() {
            let has_run = self.facts.rotators.contains_key(&name)
                || state.secret_id(&name).is_some_and(|id| state.rotations().contains_key(&id));
            if !has_run && self.visible.has_secret_name(&name) {
                let effect = format!(
                    "its rotator has never run; it starts to work once an administrator has run \
                     the SQL of 'keyhole rotator add' (if you no longer want the secret, run \
                     'keyhole service update --secret-rm {} {}')",
                    login.name,
                    rotator::SERVICE
                );
                self.add(no_rotator_problem(name.as_str(), &effect));
            }
        }

        // The operator outlives the last Compose project that has used it.
        let is_retired = service.is_some_and(|service| service.spec.grants.is_empty());
        if self.facts.cluster.is_none() || is_retired {
            return;
        }
        for operator in state.operators().values() {
            if operator.role == Role::Rotator
                && self.age_nanos(operator.created_at) > ROTATION_GRACE_NANOS
                && !self.has_work(operator)
            {
                let effect = format!(
                    "no rotator runs as the operator {}; start it, or remove the operator",
                    operator.name
                );
                self.add(no_rotator_problem("", &effect));
            }
        }
    }

    fn has_work(&self, rotator: &Operator) -> bool {
        let rotated = self.visible.state.rotations().values().map(|rotation| &rotation.name);
        rotated.chain(self.facts.rotators.keys()).any(|name| rotator.scope.has_secret(name))
            || self.facts.sections.keys().any(|name| rotator.scope.has_section(name))
    }

    fn no_login_note(&self, rotation: &Rotation) -> Option<Problem> {
        let rotator = self.facts.rotators.get(&rotation.name)?;
        let (version, until) = rotator.unproven?;
        if self.visible.state.secrets().get(&rotation.secret)?.current != version {
            return None;
        }
        let (old, _) = rotation.unrevoked().filter(|(old, _)| *old < version).last()?;
        if until == Timestamp(u64::MAX) {
            let text = if rotator.has_old_login {
                format!(
                    "a client still logs in with version {old}, which stays valid; an application \
                     may have copied its first login; once every service uses version {version}"
                )
            } else if rotator.is_partly_proven {
                format!(
                    "not every service is known to log in with version {version}, so version {old} \
                     stays valid until it is unused for a day; if they all do"
                )
            } else {
                format!(
                    "no login with version {version} was seen, so version {old} stays valid, and \
                     later rotations wait; if the application does use version {version}"
                )
            };
            let command = format!("keyhole rotator check --confirm {}", rotation.name);
            let note = Problem::new(ProblemKind::NoLogin, rotation.name.as_str(), text, command);
            return (!rotation.is_proven() && rotation.problem.is_empty()).then_some(note);
        }
        let time_left = short_duration(until.0.checked_sub(self.facts.now.0)?);
        let text = format!(
            "no login with version {version} was seen; if that version does not work, roll back \
             within {time_left}"
        );
        let command = rollback_command(&[(&rotation.name, old)]);
        Some(Problem::new(ProblemKind::NoLogin, rotation.name.as_str(), text, command))
    }

    /// The nodes that have vanished with one of the valid credentials. No other command shows them any more.
    fn expired_holders(&self, rotation: &Rotation) -> Option<String> {
        const MAX_NAMES: usize = 10;
        let state = self.visible.state;
        let (oldest, _) = rotation.unrevoked().next()?;
        let created = state.secrets().get(&rotation.secret)?.versions.get(oldest)?.index;
        let holders = state.expired_nodes().values().filter(|record| {
            record.node.revocations.iter().any(|held| {
                held.unconfirmed.is_some_and(|expiry| expiry.index > created)
                    && held.pending_secrets().any(|id| id == rotation.secret)
            })
        });
        let names: Vec<&str> =
            holders.take(MAX_NAMES).map(|record| record.node.hostname.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    fn rotation_problem(&self, rotation: &Rotation) -> Option<Problem> {
        let secret = self.visible.state.secrets().get(&rotation.secret);
        let name = &rotation.name;
        let problem = |text: &str, command: &str| {
            Problem::new(ProblemKind::Rotation, name.as_str(), text, command)
        };
        let Some(rotator) = self.facts.rotators.get(name) else {
            // Setting a value manually detaches a secret from its rotator.
            let is_managed =
                secret.is_some_and(|secret| rotation.credentials.contains_key(&secret.current));
            if !is_managed && rotation.asked.is_none() {
                return None;
            }
            let effect = format!(
                "no running rotator manages this secret (if that is intended, run 'keyhole rotator \
                 stop {name}')"
            );
            let problem = no_rotator_problem(name.as_str(), &effect);
            return Some(Problem { symptom: Some(Symptom::NoRotator(rotation.secret)), ..problem });
        };
        if rotator.is_paused {
            let state = self.visible.state;
            let mut users = state
                .secret_and_results(rotation.secret)
                .flat_map(|carrier| state.users_of(carrier.id));
            if !users.any(|service| state.tasks_of_service(service.id).running().next().is_some()) {
                return None;
            }
            let text = "tasks use this secret, but its database is stopped or was started without \
                 Keyhole; in the Compose project's directory, run";
            return Some(problem(text, "keyhole docker compose up -d"));
        }
        let has_old_credential = rotation.unrevoked().any(|(version, credential)| {
            credential.life == CredentialStatus::Active
                && secret.is_some_and(|secret| secret.current != version)
        });
        let command = match secret {
            Some(secret) if has_old_credential => status_command(secret),
            // Another request cannot fix a problem that the rotator reported.
            Some(_) if rotation.problem.is_empty() => format!("keyhole secret rotate {name}"),
            _ => format!("keyhole rotator check {name}"),
        };
        if !rotation.problem.is_empty() {
            let symptom = has_old_credential.then_some(Symptom::Unrevoked(rotation.secret));
            let mut text = rotation.problem.clone();
            if has_old_credential && let Some(hostnames) = self.expired_holders(rotation) {
                text += &format!(
                    "; expired nodes may still run ({hostnames}), so reconnect them or shut them \
                     down; for the other nodes"
                );
            }
            return Some(Problem { symptom, ..problem(&text, &command) });
        }
        let newest = secret.and_then(|secret| secret.versions.get(secret.last));
        let scheduled = newest
            .zip(rotator.interval)
            .map(|(newest, interval)| Timestamp(newest.created_at.0.saturating_add(interval)));
        let due = rotation.asked.map(|asked| asked.at).into_iter().chain(scheduled).min()?;
        let delay_nanos = self.age_nanos(due);
        (delay_nanos > ROTATION_GRACE_NANOS).then(|| {
            problem(&format!("the rotation is {} overdue", short_duration(delay_nanos)), &command)
        })
    }
}

fn no_rotator_problem(name: &str, effect: &str) -> Problem {
    let command = "systemctl status keyhole-rotator";
    Problem::with_purpose(
        ProblemKind::Rotation,
        name,
        effect,
        "on the rotator's machine, run",
        command,
    )
}
