//! One pass over a secret: compares its credentials with the source, and creates or revokes what is due.
//!
//! A *role* is a database user that holds one credential at a time. A *run* is one attempt to change
//! the source, fenced by a [`RunNumber`].

mod revoke;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_domain::{MAX_PROBLEM_BYTES, SecretName};
use keyhole_proto::v1::rotate_at_source_request::{Begin, Step};
use keyhole_proto::v1::{RotateAtSourceReply, RotationInfo};
use tokio::time::Instant;

use self::revoke::Urgency;
use super::copies::{CopyError, require_precedence};
use super::logins::LoginWatch;
use super::parties::{ManagerError, Managers, Sources};
use super::proof::LoginProof;
use crate::config::Section;
use crate::contract::{
    CredentialList, ListRequest, MakeRequest, NewCredential, RunNumber, SourceRequest, TestRequest,
};
use crate::rules::{self, Difference, DueStep};
use crate::source;
use crate::sources::url_form::keeping_form;

/// The exponential backoff between passes over a secret that has a problem.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(1);
const MAX_PASS_DELAY: Duration = Duration::from_secs(30);
/// The longest pause between passes during a rollout, whose end the revocation should follow soon.
const MAX_ROLLOUT_DELAY: Duration = Duration::from_secs(4);
/// The backoff between attempts to create a credential. After a leak, it is capped at
/// [`MAX_PASS_DELAY`].
const FIRST_CREATE_DELAY: Duration = Duration::from_secs(2);
const MAX_CREATE_DELAY: Duration = Duration::from_secs(600);
/// Two rotators may see different problems. Each repeats its own only after this time.
const REPORT_REPEAT_DELAY: Duration = Duration::from_secs(600);
/// A superseded run gives the other rotator this multiple of its own duration to finish.
const YIELD_FACTOR: u32 = 4;

#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    Source(#[from] source::Error),
    #[error("{0} still logs in with it")]
    LoggedIn(String),
    #[error("{}", CopyError::Found)]
    OtherCopy,
    /// Somebody may still need the credential.
    #[error("{0}")]
    Needed(String),
    /// Not reported as a problem, because the rollout proceeds normally.
    #[error("the new version is still being rolled out")]
    RollingOut,
    #[error("{0}")]
    Unprotected(String),
    /// Not reported as a problem, because a very short login may have been missed.
    #[error("no login with the new credential was seen")]
    Unproven,
    #[error(
        "no login with a rotated password was ever seen, so later rotations wait; the application may use a \
         copy of its first login; if it does use the current one, run 'keyhole rotator check --confirm {0}'"
    )]
    NeverProven(SecretName),
    #[error(
        "not every service is known to log in with the rotated password, so later rotations wait until the \
         old one is unused for a day; if they all use the current one, run 'keyhole rotator check --confirm {0}'"
    )]
    PartlyProven(SecretName),
    #[error(
        "{0} still logs in with it; if that application has copied its first login into its \
         configuration, let it read the secret there"
    )]
    Copied(String),
}

impl From<CopyError> for StepError {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::Manager(error) => error.into(),
            CopyError::Source(error) => error.into(),
            CopyError::Found => Self::OtherCopy,
        }
    }
}

impl StepError {
    fn needed(usage: RotateAtSourceReply) -> Self {
        if usage.is_routine { Self::RollingOut } else { Self::Needed(usage.needed_by) }
    }
}

/// Rotates one secret. None of this state survives a restart.
pub(super) struct SecretWorker<M, S> {
    managers: Arc<M>,
    sources: Arc<S>,
    name: SecretName,
    section: Arc<Section>,
    next_pass_at: Instant,
    pass_delay: Duration,
    /// The time of the latest operator request that this worker has seen, in Unix nanoseconds.
    last_request_at: Option<u64>,
    next_create_at: Instant,
    create_delay: Duration,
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
    /// Set if a server accepted a wrong password at the last rotation.
    unprotected: Option<String>,
    /// What the source has said about the last credential that it created.
    create_warnings: Vec<String>,
    /// Keyed by credential id.
    watches: BTreeMap<String, LoginWatch>,
    /// The problem that was reported last, and when.
    reported: Option<(String, Instant)>,
    /// The problems of the current pass.
    problems: Vec<String>,
    /// Whether the managers' record has changed since the current pass received it, through this
    /// rotator or another. The remaining steps are left to the next pass, which starts at once.
    is_info_stale: bool,
    /// If the current pass has postponed a revocation, the longest pause before the next pass.
    postponed: Option<Duration>,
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
            last_request_at: None,
            next_create_at: now,
            create_delay: FIRST_CREATE_DELAY,
            yield_until: now,
            create_problem: None,
            no_free_role: false,
            capacity: None,
            next_compare_at: now,
            reminders: Vec::new(),
            delivered: None,
            proof: LoginProof::default(),
            unprotected: None,
            create_warnings: Vec::new(),
            watches: BTreeMap::new(),
            reported: None,
            problems: Vec::new(),
            is_info_stale: false,
            postponed: None,
        }
    }

    pub(super) fn name(&self) -> &SecretName {
        &self.name
    }

    /// Resets the backoffs if an operator has requested a rotation since the last call.
    pub(super) fn reset_backoff_on_new_request(&mut self, info: Option<&RotationInfo>) {
        let requested_at = info.and_then(rules::requested_at);
        if requested_at > self.last_request_at {
            self.last_request_at = requested_at;
            self.next_pass_at = Instant::now();
            self.next_compare_at = Instant::now();
            self.create_delay = FIRST_CREATE_DELAY;
            self.allow_create();
        }
    }

    pub(super) fn is_pass_due(&self) -> bool {
        self.next_pass_at.max(self.yield_until) <= Instant::now() && !self.section.is_paused()
    }

    fn allow_create(&mut self) {
        self.next_create_at = Instant::now();
        self.capacity = None;
    }

    /// Performs the due steps, and reports problems to the managers. Returns whether anything
    /// changed.
    pub(super) async fn run_pass(&mut self, info: Option<RotationInfo>) -> bool {
        self.problems = Vec::from_iter(self.section.conflict.clone());
        self.is_info_stale = false;
        self.postponed = None;

        if self.section.conflict.is_none() {
            let outcome = self.run_due_steps(info.as_ref()).await;
            if outcome.is_err() {
                // Unreported steps will be due again once the managers are reachable.
                self.next_pass_at = Instant::now() + FIRST_PASS_DELAY;
                return false;
            }
        }

        if self.is_info_stale {
            // The next pass reports the problems that remain.
            self.pass_delay = FIRST_PASS_DELAY;
            self.next_pass_at = Instant::now();
            return true;
        }

        let is_new_problem = self.report_problems(info.as_ref()).await;
        self.schedule_next_pass(is_new_problem);
        false
    }

    /// Backs off after a pass that changed nothing, if a problem or a postponed revocation remains.
    fn schedule_next_pass(&mut self, is_new_problem: bool) {
        self.pass_delay = if is_new_problem {
            FIRST_PASS_DELAY
        } else {
            (self.pass_delay * 2).min(self.postponed.unwrap_or(MAX_PASS_DELAY))
        };
        self.next_pass_at = Instant::now();
        if self.postponed.is_some() || !self.problems.is_empty() {
            // The backoff must not delay a short `end-after`.
            let max_delay = self.section.end_after.map_or(MAX_PASS_DELAY, |time| time / 2);
            self.next_pass_at += self.pass_delay.min(max_delay);
        }
    }

    /// Repairs differences from the source, then revokes and creates what is due. Fails only if the
    /// managers cannot be reached.
    async fn run_due_steps(&mut self, info: Option<&RotationInfo>) -> Result<(), ManagerError> {
        let mut due =
            rules::due_steps(self.name.as_str(), self.section.schedule, info, unix_nanos());
        let info = info.cloned().unwrap_or_default();
        let is_leaked = rules::is_leaked(&info);
        let is_rotation_due = due.contains(&DueStep::Create);
        let active_count =
            info.credentials.iter().filter(|credential| rules::is_active(credential)).count();
        let mut to_revoke = Vec::new();
        for step in &due {
            if let DueStep::Revoke { id, .. } = step {
                to_revoke.push(id.clone());
            }
        }

        // A repair replaces a current credential that the source rejects.
        let mut is_refused = false;
        // A new credential waits for a comparison only if that may free a role, or end the wait for a proof.
        let may_await_proof = info.needs_proof && active_count > 1 && !is_leaked;
        let can_rotate_now = is_rotation_due && self.may_create(active_count) && !may_await_proof;
        if self.no_free_role || !can_rotate_now {
            for difference in self.compare_with_source(&info, is_rotation_due).await? {
                match &difference {
                    Difference::Refused { .. } => is_refused = true,
                    Difference::Unknown { id } => to_revoke.push(id.clone()),
                    Difference::Revived { .. }
                    | Difference::Lost { .. }
                    | Difference::Displaced { .. } => {}
                }
                self.repair(&difference).await?;
            }
        }
        self.watches.retain(|id, _| to_revoke.contains(id));
        let is_repair = is_refused && !is_rotation_due;
        if is_repair {
            due.push(DueStep::Create);
        }

        let mut awaits_proof = false;
        for step in due {
            if self.is_info_stale {
                break;
            }
            match step {
                DueStep::Create if awaits_proof && !is_refused && !info.restored => {}
                DueStep::Create => {
                    self.create_if_allowed(active_count, is_leaked, is_repair).await?
                }
                DueStep::Revoke { version, id, decided, now } => {
                    let awaited = rules::awaited_login(
                        &info,
                        version,
                        self.section.end_after,
                        is_rotation_due,
                        unix_nanos(),
                    );
                    let urgency = if now { Urgency::Immediate } else { Urgency::Normal };
                    let revoked = self.revoke(version, &id, decided, urgency, awaited).await;
                    awaits_proof |= matches!(
                        revoked,
                        Err(StepError::NeverProven(_) | StepError::PartlyProven(_))
                    );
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
                self.is_info_stale = true;
                self.allow_create();
            }
            Err(StepError::Manager(error @ ManagerError::Unreachable(_))) => return Err(error),
            Err(StepError::Unproven) => self.postponed = Some(MAX_PASS_DELAY),
            Err(StepError::RollingOut) => self.postponed = Some(MAX_ROLLOUT_DELAY),
            Err(error) => self.problems.push(format!("{context}: {error}")),
        }
        Ok(())
    }

    /// Reports the current problem to the managers, without repeating it. Returns whether it is
    /// new.
    async fn report_problems(&mut self, info: Option<&RotationInfo>) -> bool {
        let mut problem = [self.problems.as_slice(), &self.reminders].concat().join("; ");
        problem.truncate(problem.floor_char_boundary(MAX_PROBLEM_BYTES));
        let stored = info.map_or("", |info| &info.problem);
        let last = self.reported.as_ref().filter(|(last, _)| *last == problem);
        let is_new = last.is_none();
        let was_cleared = info.is_some() && stored.is_empty();
        let is_due = last.is_none_or(|(_, at)| was_cleared || at.elapsed() > REPORT_REPEAT_DELAY);

        if is_new && !problem.is_empty() {
            tracing::warn!(secret = %self.name, "{problem}");
        }
        if is_due && problem != stored {
            // The managers show it to operators. If they are unreachable, it is still in the log.
            let outcome = self.step(Step::Failed(problem.clone())).await;
            if let Err(ManagerError::Unreachable(_)) = outcome {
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
    async fn compare_with_source(
        &mut self,
        info: &RotationInfo,
        is_rotation_due: bool,
    ) -> Result<Vec<Difference>, ManagerError> {
        let Some(interval) = self.sources.compare_interval(&self.section) else {
            return Ok(Vec::new());
        };
        let has_version = info.current != 0;
        if Instant::now() < self.next_compare_at || !has_version {
            return Ok(Vec::new());
        }

        let ids = info.credentials.iter().map(|credential| credential.id.clone()).collect();
        let request = ListRequest {
            known: ids,
            try_wrong_password: false,
            may_save: true,
            settings: self.section.settings.clone(),
        };
        let listed = match self.call_source(&request).await {
            Ok(listed) => listed,
            Err(error) => {
                // A failure to create a credential most likely has the same cause, so report only
                // that.
                if self.create_problem.is_none() || rules::requested_at(info).is_none() {
                    self.problems.push(format!("cannot compare with the source: {error}"));
                }
                return Ok(Vec::new());
            }
        };

        let mut differences = rules::differences(info, &listed);
        if differences.is_empty() {
            differences = self.test_current_login(info, &listed, is_rotation_due).await;
        }
        if differences.is_empty() && listed.problems.is_empty() {
            self.next_compare_at = Instant::now() + interval;
            if self.create_problem.is_none() {
                self.create_delay = FIRST_CREATE_DELAY;
                self.next_create_at = Instant::now();
            }
        }
        self.problems.extend(listed.problems);
        self.reminders = listed.reminders;
        if differences.is_empty() {
            return Ok(differences);
        }

        // Another rotator may have changed something between the two answers.
        let latest = self.managers.rotation_info(&self.name).await?;
        if latest.as_ref() != Some(info) {
            self.is_info_stale = true;
            differences.clear();
        }
        Ok(differences)
    }

    /// Logs in with the current version, if this rotator created it. That finds a password that somebody
    /// has changed by hand.
    async fn test_current_login(
        &self,
        info: &RotationInfo,
        listed: &CredentialList,
        is_rotation_due: bool,
    ) -> Vec<Difference> {
        let Some((version, login)) = &self.delivered else { return Vec::new() };
        // While an old credential is active, another rotator could mistake this login for an
        // application's. Only a rotation that is held up is worth that.
        let has_old_credential = info
            .credentials
            .iter()
            .any(|credential| rules::is_active(credential) && credential.version != info.current);
        if *version != info.current || (has_old_credential && !is_rotation_due) {
            return Vec::new();
        }

        let Err(error) = self.call_source(login).await else { return Vec::new() };
        let version = *version;
        let mut differences = Vec::new();
        // The test fails if any server refuses, and the others may still accept the password.
        if error.is_wrong_password() && listed.servers.len() == 1 {
            differences.push(Difference::Displaced { version, id: login.id.clone(), holder: None });
        }
        differences.push(Difference::Refused { version, id: login.id.clone() });
        differences
    }

    async fn repair(&mut self, difference: &Difference) -> Result<(), ManagerError> {
        let text = difference.to_string();
        let revoked = match difference {
            Difference::Refused { .. } => {
                self.problems.push(text);
                return Ok(());
            }
            // With a free role, the repair is an ordinary rotation.
            Difference::Displaced { .. } if !self.no_free_role => return Ok(()),
            Difference::Displaced { version, id, holder } => {
                self.revoke_displaced(*version, id, *holder).await
            }
            Difference::Lost { version, id } => self.revoke_lost(*version, id, &text).await,
            Difference::Revived { version, id } => self.revoke_again(*version, id, &text).await,
            Difference::Unknown { id } => self.revoke_unknown(id).await,
        };
        if revoked.is_ok() {
            tracing::warn!(secret = %self.name, "repaired: {text}");
        }
        self.record_revocation(revoked, format!("{text}, and stays valid"))
    }

    fn may_create(&self, active_count: usize) -> bool {
        self.next_create_at <= Instant::now()
            && self.capacity.is_none_or(|capacity| active_count < capacity)
    }

    async fn create_if_allowed(
        &mut self,
        active_count: usize,
        is_leaked: bool,
        is_repair: bool,
    ) -> Result<(), ManagerError> {
        if !self.may_create(active_count) {
            self.problems.extend(self.create_problem.clone());
            return Ok(());
        }

        let mut run = None;
        let started = Instant::now();
        let outcome = self.create(is_leaked, &mut run).await;
        self.next_compare_at = Instant::now();

        match outcome {
            Ok(()) => {
                self.create_problem = None;
                self.no_free_role = false;
                self.is_info_stale = true;
            }
            Err(StepError::Manager(error @ ManagerError::Unreachable(_))) => return Err(error),
            // No backoff, because the rotation should follow soon after the other copy has gone.
            Err(error @ StepError::OtherCopy) => {
                self.problems.push(format!("cannot create a credential: {error}"));
                return Ok(());
            }
            Err(error) => {
                if let Some(run) = run {
                    let latest = self.managers.rotation_info(&self.name).await?;
                    let is_superseded = latest.is_none_or(|latest| latest.run != run);
                    if is_superseded {
                        // Another rotator has begun a run, so the source is not at fault. An
                        // immediate retry would supersede that run, and livelock a slow machine.
                        let delay = (YIELD_FACTOR * started.elapsed()).min(MAX_PASS_DELAY);
                        self.yield_until = Instant::now() + delay;
                        return Ok(());
                    }
                }
                self.record_create_failure(&error, active_count);
            }
        }
        self.update_create_backoff(is_leaked, is_repair);
        Ok(())
    }

    fn record_create_failure(&mut self, error: &StepError, active_count: usize) {
        self.no_free_role = matches!(error, StepError::Source(error) if error.is_none_free());
        let problem = if self.no_free_role && active_count > 1 {
            self.capacity = Some(active_count);
            format!("{error}; the rotation continues once an old credential is revoked")
        } else {
            format!("cannot create a credential: {error}")
        };
        self.problems.push(problem.clone());
        self.create_problem = Some(problem);
    }

    fn update_create_backoff(&mut self, is_leaked: bool, is_repair: bool) {
        let has_failed = self.create_problem.is_some();
        let waits_for_role = self.capacity.is_some();
        // Back off after a repair too, in case it does not last.
        if is_repair || (has_failed && !waits_for_role) {
            self.next_create_at = Instant::now() + self.create_delay;
            let max_delay = if is_leaked { MAX_PASS_DELAY } else { MAX_CREATE_DELAY };
            self.create_delay = (self.create_delay * 2).min(max_delay);
        } else if !has_failed {
            self.create_delay = FIRST_CREATE_DELAY;
            self.capacity = None;
        }
    }

    /// Creates, tests and delivers a credential. Stores the run number in `started_run`, even if a
    /// later step fails.
    async fn create(
        &mut self,
        is_leaked: bool,
        started_run: &mut Option<String>,
    ) -> Result<(), StepError> {
        if !is_leaked {
            self.require_precedence().await?;
        }
        let reply = self.step(Step::Begin(Begin::default())).await?;
        *started_run = Some(reply.run.clone());
        let run = parse_run(&reply)?;
        self.try_wrong_password(reply.known.clone()).await?;

        let mut settings = self.section.settings.clone();
        // Only the sections of Compose projects have a bridge.
        if self.section.bridge.is_some()
            && let Some(info) = self.managers.rotation_info(&self.name).await?
        {
            settings = keeping_form(&settings, info.size);
        }
        let request = MakeRequest {
            run: run.clone(),
            keep: reply.keep,
            known: reply.known,
            now: is_leaked,
            check: false,
            settings: settings.clone(),
        };
        let NewCredential { id, value, expires, warnings } = self.call_source(&request).await?;

        let test = TestRequest { id, value, now: is_leaked, settings };
        if let Err(error) = self.call_source(&test).await {
            // Nobody will get this credential. If revoking it fails, the next comparison finds it.
            if !request.keep.contains(&test.id) {
                let _ = self.revoke_at_source(&test.id, run, Urgency::Normal).await;
            }
            return Err(error.into());
        }

        let TestRequest { id, value, settings, .. } = test;
        let created = NewCredential { id, value, expires, warnings };
        let proof = LoginProof::before_delivery(&*self.sources, &self.section, &created.id).await;
        let version = self.managers.deliver(&self.name, &run, &created).await?;
        self.create_warnings = created.warnings;
        self.proof = proof;
        self.proof.version = version;
        tracing::info!(secret = %self.name, version, credential = created.id, "created, tested and delivered a credential");

        let is_compared = self.sources.compare_interval(&self.section).is_some();
        self.delivered = is_compared.then_some((
            version,
            TestRequest { id: created.id, value: created.value, now: false, settings },
        ));
        Ok(())
    }

    async fn try_wrong_password(&mut self, known: Vec<String>) -> Result<(), StepError> {
        if self.sources.compare_interval(&self.section).is_none() {
            return Ok(());
        }
        let request = ListRequest {
            known,
            try_wrong_password: true,
            may_save: false,
            settings: self.section.settings.clone(),
        };
        let listed = self.call_source(&request).await;
        if self.section.must_refuse_wrong_password() {
            return listed?.unprotected.map_or(Ok(()), |text| Err(StepError::Unprotected(text)));
        }
        self.unprotected = listed.ok().and_then(|listed| listed.unprotected);
        if let Some(text) = &self.unprotected {
            tracing::warn!(secret = %self.name, "{text}");
        }
        Ok(())
    }

    async fn require_precedence(&self) -> Result<(), CopyError> {
        require_precedence(&*self.managers, &*self.sources, &self.name, &self.section).await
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
