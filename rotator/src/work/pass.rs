//! One pass over a secret: compares its credentials with the source, and creates or revokes what is due.

mod revoke;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_domain::{MAX_PROBLEM_BYTES, SecretName};
use keyhole_proto::v1::rotate_at_source_request::{Begin, Step};
use keyhole_proto::v1::{RotateAtSourceReply, RotationInfo};
use tokio::time::Instant;

use super::logins::LoginWatch;
use super::parties::{ManagerError, Managers, Sources};
use super::proof::LoginProof;
use crate::config::Section;
use crate::contract::{
    ListRequest, MakeRequest, NewCredential, RunNumber, SourceRequest, TestRequest,
};
use crate::rules::{self, Difference, DueStep};
use crate::source;

/// The exponential backoff between passes over a secret that has a problem.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(1);
const MAX_PASS_DELAY: Duration = Duration::from_secs(30);
/// The backoff between attempts to create a credential. After a leak, it is capped at
/// [`MAX_PASS_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Two rotators may see different problems. Each repeats its own only after this time.
const REPEAT_DELAY: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    Source(#[from] source::Error),
    /// Somebody may still need the credential.
    #[error("{0}")]
    Needed(String),
    /// Not reported as a problem, because a very short login may have been missed.
    #[error("no login with the new credential was seen")]
    Unproven,
}

/// Rotates one secret. None of this state survives a restart.
pub(super) struct SecretWorker<M, S> {
    managers: Arc<M>,
    sources: Arc<S>,
    name: SecretName,
    section: Arc<Section>,
    next_pass_at: Instant,
    pass_delay: Duration,
    /// The time of the latest operator request that this worker has seen.
    asked_at: u64,
    next_create_at: Instant,
    retry_delay: Duration,
    /// Until then, another rotator may finish its run.
    yield_until: Instant,
    /// Why the last attempt to create a credential failed.
    create_problem: Option<String>,
    /// Whether the reason was that the source had no free credential.
    no_free_role: bool,
    /// The number of active credentials at which the source ran out of roles.
    capacity: Option<usize>,
    next_compare_at: Instant,
    /// The reminders from the last comparison.
    reminders: Vec<String>,
    /// The last version that this rotator created, kept to test its login.
    delivered: Option<(u64, TestRequest)>,
    proof: LoginProof,
    /// Keyed by credential id.
    watches: BTreeMap<String, LoginWatch>,
    /// The problem that was reported last, and when.
    reported: Option<(String, Instant)>,
    /// This field and those below describe the current pass.
    problems: Vec<String>,
    has_changed: bool,
    is_unproven: bool,
}

impl<M: Managers, S: Sources> SecretWorker<M, S> {
    pub(super) fn new(
        managers: Arc<M>,
        sources: Arc<S>,
        name: SecretName,
        section: Section,
    ) -> Self {
        let now = Instant::now();
        Self {
            managers,
            sources,
            name,
            section: Arc::new(section),
            next_pass_at: now,
            pass_delay: FIRST_PASS_DELAY,
            asked_at: 0,
            next_create_at: now,
            retry_delay: FIRST_RETRY_DELAY,
            yield_until: now,
            create_problem: None,
            no_free_role: false,
            capacity: None,
            next_compare_at: now,
            reminders: Vec::new(),
            delivered: None,
            proof: LoginProof::default(),
            watches: BTreeMap::new(),
            reported: None,
            problems: Vec::new(),
            has_changed: false,
            is_unproven: false,
        }
    }

    pub(super) fn name(&self) -> &SecretName {
        &self.name
    }

    /// Whether a pass is due. A new operator request resets the backoff.
    pub(super) fn should_run(&mut self, known: Option<&RotationInfo>) -> bool {
        let asked_at = known.map_or(0, |known| known.asked_at);
        if asked_at > self.asked_at {
            self.asked_at = asked_at;
            self.next_pass_at = Instant::now();
            self.retry_delay = FIRST_RETRY_DELAY;
            self.allow_create();
        }
        self.next_pass_at.max(self.yield_until) <= Instant::now() && !self.section.is_paused()
    }

    fn allow_create(&mut self) {
        self.next_create_at = Instant::now();
        self.capacity = None;
    }

    /// Performs the due steps, and reports problems to the managers. Returns whether anything
    /// changed.
    pub(super) async fn run_pass(&mut self, known: Option<RotationInfo>) -> bool {
        self.problems = Vec::from_iter(self.section.conflict.clone());
        self.has_changed = false;
        self.is_unproven = false;
        if self.problems.is_empty() && self.run_due_steps(known.as_ref()).await.is_err() {
            // Unreported steps will be due again once the managers are reachable.
            self.next_pass_at = Instant::now() + FIRST_PASS_DELAY;
            return false;
        }
        let is_new = self.report(known.as_ref()).await;
        self.pass_delay =
            if is_new { FIRST_PASS_DELAY } else { (self.pass_delay * 2).min(MAX_PASS_DELAY) };
        self.next_pass_at = Instant::now();
        if (self.is_unproven || !self.problems.is_empty()) && !self.has_changed {
            // The backoff must not delay a short `end-after`.
            let max_delay = self.section.end_after.map_or(MAX_PASS_DELAY, |time| time / 2);
            self.next_pass_at += self.pass_delay.min(max_delay);
        }
        self.has_changed
    }

    /// Fails only if the managers cannot be reached.
    async fn run_due_steps(&mut self, known: Option<&RotationInfo>) -> Result<(), ManagerError> {
        let mut due =
            rules::due_steps(self.name.as_str(), self.section.schedule, known, unix_nanos());
        let known = known.cloned().unwrap_or_default();
        let is_leaked = known.asked_at != 0 && known.now;
        let active = known.credentials.iter().filter(|credential| credential.ended_at == 0).count();
        let mut to_revoke = Vec::new();
        for step in &due {
            if let DueStep::Revoke { id, .. } = step {
                to_revoke.push(id.clone());
            }
        }
        let mut is_repair = false;
        // A new credential waits for a comparison only if that may free a role.
        if self.no_free_role || !(due.contains(&DueStep::Create) && self.may_create(active)) {
            for difference in self.compare(&known).await? {
                match &difference {
                    Difference::Refused { .. } => is_repair = !due.contains(&DueStep::Create),
                    Difference::Unknown { id } => to_revoke.push(id.clone()),
                    Difference::Revived { .. } | Difference::Lost { .. } => {}
                }
                self.repair(&difference).await?;
            }
        }
        self.watches.retain(|id, _| to_revoke.contains(id));
        // The next rotation needs the role, so it does not wait for a login.
        let needs_role = due.contains(&DueStep::Create);
        if is_repair {
            due.push(DueStep::Create);
        }
        for step in due {
            // The managers' state has changed, so leave the rest to the next pass.
            if self.has_changed {
                break;
            }
            match step {
                DueStep::Create => self.create_if_allowed(active, is_leaked, is_repair).await?,
                DueStep::Revoke { version, id, decided, now } => {
                    let awaited = if needs_role {
                        None
                    } else {
                        rules::awaited_login(&known, self.section.end_after, unix_nanos())
                    };
                    let revoked = self.revoke(version, &id, decided, now, awaited).await;
                    self.record_revocation(
                        revoked,
                        format!("version {version} ({id}) stays valid"),
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Records the outcome of a revocation. `context` prefixes the problem's message.
    fn record_revocation(
        &mut self,
        outcome: Result<(), StepError>,
        context: String,
    ) -> Result<(), ManagerError> {
        match outcome {
            Ok(()) => {
                self.has_changed = true;
                self.allow_create();
            }
            Err(StepError::Manager(error @ ManagerError::Unreachable(_))) => return Err(error),
            Err(StepError::Unproven) => self.is_unproven = true,
            Err(error) => self.problems.push(format!("{context}: {error}")),
        }
        Ok(())
    }

    /// Reports the current problem to the managers, without repeating it. Returns whether it is
    /// new.
    async fn report(&mut self, known: Option<&RotationInfo>) -> bool {
        // After a change, the next pass sees what is left.
        if self.has_changed {
            return true;
        }
        let mut problem = [self.problems.as_slice(), &self.reminders].concat().join("; ");
        problem.truncate(problem.floor_char_boundary(MAX_PROBLEM_BYTES));
        let stored = known.map_or("", |known| &known.problem);
        let last = self.reported.as_ref().filter(|(last, _)| *last == problem);
        let is_new = last.is_none();
        let is_due = last.is_none_or(|(_, at)| {
            (stored.is_empty() && known.is_some()) || at.elapsed() > REPEAT_DELAY
        });
        if is_new && !problem.is_empty() {
            tracing::warn!(secret = %self.name, "{problem}");
        }
        if is_due && problem != stored {
            // The managers show it to operators. If they are unreachable, it is still in the log.
            if let Err(ManagerError::Unreachable(_)) =
                self.step(Step::Failed(problem.clone())).await
            {
                return is_new;
            }
        }
        if is_due {
            self.reported = Some((problem, Instant::now()));
        }
        is_new
    }

    /// Compares the source with the managers' record, if that is due. It stays due until they
    /// agree.
    async fn compare(&mut self, known: &RotationInfo) -> Result<Vec<Difference>, ManagerError> {
        let Some(interval) = self.sources.compare_interval(&self.section) else {
            return Ok(Vec::new());
        };
        if Instant::now() < self.next_compare_at || known.current == 0 {
            return Ok(Vec::new());
        }
        let ids = known.credentials.iter().map(|credential| credential.id.clone()).collect();
        let request = ListRequest { known: ids, settings: self.section.settings.clone() };
        let listed = match self.call_source(&request).await {
            Ok(listed) => listed,
            Err(error) => {
                // A failure to create a credential most likely has the same cause, so report only
                // that.
                if self.create_problem.is_none() || known.asked_at == 0 {
                    self.problems.push(format!("cannot compare with the source: {error}"));
                }
                return Ok(Vec::new());
            }
        };
        let mut found = rules::differences(known, &listed);
        if found.is_empty() {
            found.extend(self.test_current_login(known).await);
        }
        if found.is_empty() && listed.problems.is_empty() {
            self.next_compare_at = Instant::now() + interval;
            if self.create_problem.is_none() {
                self.retry_delay = FIRST_RETRY_DELAY;
                self.next_create_at = Instant::now();
            }
        }
        self.problems.extend(listed.problems);
        self.reminders = listed.reminders;
        // Another rotator may have changed something between the two answers.
        if !found.is_empty()
            && self.managers.rotation_info(&self.name).await?.as_ref() != Some(known)
        {
            self.has_changed = true;
            found.clear();
        }
        Ok(found)
    }

    /// Logs in with the current version, if this rotator created it.
    async fn test_current_login(&self, known: &RotationInfo) -> Option<Difference> {
        let (version, login) = self.delivered.as_ref()?;
        // While an old credential is active, this login could be mistaken for an application's.
        let has_old_credential = known
            .credentials
            .iter()
            .any(|credential| credential.ended_at == 0 && credential.version != known.current);
        if *version != known.current || has_old_credential || self.call_source(login).await.is_ok()
        {
            return None;
        }
        Some(Difference::Refused { version: *version, id: login.id.clone() })
    }

    async fn repair(&mut self, difference: &Difference) -> Result<(), ManagerError> {
        let text = difference.to_string();
        let revoked = match difference {
            Difference::Refused { .. } => {
                self.problems.push(text);
                return Ok(());
            }
            Difference::Lost { version, id } => self.revoke_lost(*version, id, &text).await,
            Difference::Revived { version, id } => self.revoke_again(*version, id, &text).await,
            Difference::Unknown { id } => self.revoke_unknown(id).await,
        };
        if revoked.is_ok() {
            tracing::warn!(secret = %self.name, "{text}; that is corrected");
        }
        self.record_revocation(revoked, format!("{text}, and stays valid"))
    }

    fn may_create(&self, active: usize) -> bool {
        self.next_create_at <= Instant::now()
            && self.capacity.is_none_or(|capacity| active < capacity)
    }

    async fn create_if_allowed(
        &mut self,
        active: usize,
        is_leaked: bool,
        is_repair: bool,
    ) -> Result<(), ManagerError> {
        if !self.may_create(active) {
            self.problems.extend(self.create_problem.clone());
            return Ok(());
        }
        let mut run = None;
        let started = Instant::now();
        let outcome = self.create(is_leaked, &mut run).await;
        self.next_compare_at = Instant::now();
        let no_free_role =
            matches!(&outcome, Err(StepError::Source(error)) if error.is_none_free());
        self.create_problem = match outcome {
            Ok(()) => None,
            Err(StepError::Manager(error @ ManagerError::Unreachable(_))) => return Err(error),
            // Another rotator has begun a run after this one, so the source is not at fault.
            Err(_)
                if run.is_some()
                    && self.managers.rotation_info(&self.name).await?.map(|known| known.run)
                        != run =>
            {
                // An immediate retry would supersede that run in turn, which livelocks on a slow
                // machine.
                self.yield_until = Instant::now() + (4 * started.elapsed()).min(MAX_PASS_DELAY);
                return Ok(());
            }
            Err(error) if no_free_role && active > 1 => {
                self.capacity = Some(active);
                Some(format!("{error}; the next one is made when an old one has ended"))
            }
            Err(error) => Some(format!("no new credential: {error}")),
        };
        self.no_free_role = no_free_role;
        self.has_changed = self.create_problem.is_none();
        self.problems.extend(self.create_problem.clone());
        // Back off after a repair too, in case it does not last.
        if is_repair || (self.create_problem.is_some() && self.capacity.is_none()) {
            self.next_create_at = Instant::now() + self.retry_delay;
            let max_delay = if is_leaked { MAX_PASS_DELAY } else { MAX_RETRY_DELAY };
            self.retry_delay = (self.retry_delay * 2).min(max_delay);
        } else if self.has_changed {
            self.retry_delay = FIRST_RETRY_DELAY;
            self.capacity = None;
        }
        Ok(())
    }

    /// Creates, tests and delivers a credential. Stores the run number in `started_run`, even if a
    /// later step fails.
    async fn create(
        &mut self,
        now: bool,
        started_run: &mut Option<String>,
    ) -> Result<(), StepError> {
        let reply = self.step(Step::Begin(Begin::default())).await?;
        *started_run = Some(reply.run.clone());
        let run = parse_run(&reply)?;
        let settings = self.section.settings.clone();
        let request = MakeRequest {
            run: run.clone(),
            keep: reply.keep,
            known: reply.known,
            now,
            settings: settings.clone(),
        };
        let NewCredential { id, value, expires } = self.call_source(&request).await?;
        let test = TestRequest { id, value, settings };
        if let Err(error) = self.call_source(&test).await {
            // Nobody will get this credential. If revoking it fails, the next comparison finds it.
            if !request.keep.contains(&test.id) {
                let _ = self.revoke_at_source(&test.id, run, false).await;
            }
            return Err(error.into());
        }
        let TestRequest { id, value, settings } = test;
        let created = NewCredential { id, value, expires };
        let proof = LoginProof::before_delivery(&*self.sources, &self.section, &created.id).await;
        let version = self.managers.deliver(&self.name, &run, &created).await?;
        self.proof = proof;
        self.proof.version = version;
        tracing::info!(secret = %self.name, version, credential = created.id, "made, tested and delivered a credential");
        let is_compared = self.sources.compare_interval(&self.section).is_some();
        self.delivered = is_compared
            .then_some((version, TestRequest { id: created.id, value: created.value, settings }));
        Ok(())
    }

    async fn step(&self, step: Step) -> Result<RotateAtSourceReply, ManagerError> {
        self.managers.step(&self.name, step).await
    }

    async fn call_source<A: SourceRequest + Send + Sync>(
        &self,
        request: &A,
    ) -> Result<A::Answer, source::Error> {
        self.sources.call(&self.section, request).await
    }
}

fn parse_run(reply: &RotateAtSourceReply) -> Result<RunNumber, ManagerError> {
    reply.run.parse().map_err(|error| ManagerError::Refused(format!("{error}")))
}

fn unix_nanos() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
