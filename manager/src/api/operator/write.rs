//! The one path by which a value becomes the current or the canary version of a secret.
//!
//! A handler only says which values to write, and with which commands. [`NewVersions`] checks, seals
//! and renders these values. [`write`] commits or previews the commands, and starts again if they lose
//! a race.
//!
//! Invariant: everything is checked before anything is changed, and a later error says what was done.

mod new_versions;

use futures::future::join_all;
use keyhole_domain::{Timestamp, ValueKey};
use keyhole_proto::v1;
use keyhole_state::plan::doubts::Consent;
use keyhole_state::plan::reactions;
use keyhole_state::plan::write::{canary_warnings, lost_race, planned_versions};
use keyhole_state::{Command, Rejection, State};
use tonic::Status;

use new_versions::Findings;
pub(super) use new_versions::{CheckedVersions, NewVersions};

use super::replies::{WriteReport, secrets_changed};
use super::{canaries, preview};
use crate::authz::AuthorizedOperator;
use crate::manager::{AppliedCommand, CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager};
use crate::status::internal;
use crate::values::EmptyValue;

type Reply<T> = Result<T, Status>;

/// How many proposals are in flight at once. They share the flushes of the Raft log.
const CONCURRENT_COMMANDS: usize = 256;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriteOptions<'a> {
    pub(super) empty: EmptyValue,
    pub(super) consent: Consent,
    /// Overrides the dates in certificates.
    pub(super) expires_at: Option<Timestamp>,
    pub(super) writer: Writer,
    /// Whether the values are random, and so can replace only passwords.
    pub(super) is_generated: bool,
    pub(super) dry_run: bool,
    pub(super) canary: Option<&'a v1::TrialRequest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Writer {
    #[default]
    Operator,
    /// `keyhole docker compose up`, which is about to start the containers.
    Project,
    /// Its role may write values, but no labels.
    Rotator,
}

/// Converts a request's field `expires_at`.
pub(super) fn requested_expiry(nanos: u64) -> Option<Timestamp> {
    (nanos != 0).then_some(Timestamp(nanos))
}

/// The commands of one attempt.
pub(super) struct WritePlan {
    /// These do not depend on each other. If one creates a secret, the planner has found the name free.
    pub(super) independent: Vec<Command>,
    /// Proposed after all others have succeeded.
    pub(super) last: Option<Command>,
    pub(super) findings: Findings,
}

impl WritePlan {
    pub(super) fn single(command: Option<Command>, findings: Findings) -> Self {
        Self { independent: Vec::new(), last: command, findings }
    }
}

/// What all attempts have written, or what a dry run would write.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The secrets that have got a value, in the order of the commands.
    pub(super) secrets: Vec<v1::SecretChanged>,
    /// What the last attempt has found about the other secrets.
    pub(super) report: WriteReport,
    /// The names of the secrets that were changed in any way.
    changed_names: Vec<String>,
}

/// Plans one attempt from the current state. It must leave out what is already written.
type Planner<'a> = dyn FnMut(&mut NewVersions<'_>, &Written) -> Reply<WritePlan> + Send + 'a;

enum AttemptError {
    LostRace(Status),
    Failed(Status),
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl AttemptError {
    fn refused(refusal: CommandRefusal, has_checked_names: bool) -> Self {
        let is_race = matches!(&refusal, CommandRefusal::Rejected(rejection)
            if lost_race(rejection)
                || (has_checked_names && matches!(rejection, Rejection::Exists { .. })));
        if is_race { Self::LostRace(refusal.into()) } else { Self::Failed(refusal.into()) }
    }
}

pub(super) async fn write(
    manager: &Manager,
    by: &AuthorizedOperator,
    options: WriteOptions<'_>,
    planner: &mut Planner<'_>,
) -> Reply<Written> {
    let mut writing = Writing { manager, by, options, written: Written::default() };
    let mut attempt = 1;
    loop {
        // Otherwise, only one of many concurrent rotations of a template's inputs would succeed in
        // each round.
        let _retry_guard = if attempt > 1 { Some(manager.retry_lock.lock().await) } else { None };
        match writing.attempt(planner).await {
            Ok(()) => return Ok(writing.written),
            Err(AttemptError::LostRace(_)) if attempt < MAX_PROPOSE_ATTEMPTS => attempt += 1,
            Err(AttemptError::LostRace(status) | AttemptError::Failed(status)) => {
                return Err(writing.written.explain_failure(status));
            }
        }
    }
}

struct Writing<'a> {
    manager: &'a Manager,
    by: &'a AuthorizedOperator,
    options: WriteOptions<'a>,
    written: Written,
}

impl Writing<'_> {
    async fn attempt(&mut self, planner: &mut Planner<'_>) -> Result<(), AttemptError> {
        let Self { manager, by, options, .. } = *self;
        let WritePlan { independent, last, findings } =
            planner(&mut NewVersions::new(manager, by, options)?, &self.written)?;
        let Findings { report, doubts } = findings;
        self.written.report = report;

        let count = independent.len();
        let is_batch = count > 0;
        let mut commands: Vec<Command> = independent.into_iter().chain(last).collect();
        if is_batch || options.dry_run {
            commands = manager
                .check_batch(by, commands)
                .map_err(|refusal| AttemptError::refused(refusal, is_batch))?;
        }
        preview::judge(options.consent, &doubts)?;
        self.report_effects(&commands);
        if options.dry_run {
            self.preview(&commands);
            return Ok(());
        }
        let mut last = commands.split_off(count).pop();
        if let Some(rotation) = last.take() {
            last = Some(canaries::wrap_in_canary(manager, by, rotation, options.canary).await?);
        }

        self.propose_all(commands).await?;
        if let Some(command) = last {
            let applied = manager.propose(by, command).await;
            let applied = applied.map_err(|refusal| AttemptError::refused(refusal, false))?;
            self.record(&applied, true)?;
        }
        Ok(())
    }

    fn report_effects(&mut self, commands: &[Command]) {
        let report = &mut self.written.report;
        for command in commands {
            self.manager.read_scoped(self.by, |scoped| {
                report.warn_of_command(canary_warnings(scoped, command));
                report.add_reactions(reactions::to_new_versions(scoped, command));
            });
        }
    }

    fn preview(&mut self, commands: &[Command]) {
        for planned in commands.iter().flat_map(planned_versions) {
            let ValueKey { secret: id, version } = planned.key;
            let stored_name = |state: &State| Some(state.secrets().get(&id)?.name.clone());
            let name = planned.name.cloned().or_else(|| self.manager.view(self.by, stored_name));
            self.written.add(v1::SecretChanged {
                id: id.to_string(),
                name: name.map(|name| name.to_string()).unwrap_or_default(),
                version: version.get(),
                ..Default::default()
            });
        }
    }

    /// After a failure, this still awaits the proposals in flight, so that the error can report them.
    async fn propose_all(&mut self, commands: Vec<Command>) -> Result<(), AttemptError> {
        let Self { manager, by, .. } = *self;
        let mut rest = commands.into_iter();
        while rest.len() > 0 {
            let batch = rest.by_ref().take(CONCURRENT_COMMANDS).map(async |command| {
                let writes_value = !planned_versions(&command).is_empty();
                (writes_value, manager.propose(by, command).await)
            });
            let mut failure = None;
            for (writes_value, outcome) in join_all(batch).await {
                match outcome {
                    Ok(applied) => self.record(&applied, writes_value)?,
                    // An unknown outcome matters more than a rejection.
                    Err(unknown @ CommandRefusal::Unavailable(_)) => failure = Some(unknown),
                    Err(refusal) => failure = failure.or(Some(refusal)),
                }
            }
            if let Some(refusal) = failure {
                return Err(AttemptError::refused(refusal, true));
            }
        }
        Ok(())
    }

    fn record(&mut self, applied: &AppliedCommand, writes_value: bool) -> Reply<()> {
        for secret in secrets_changed(self.manager, self.by, applied)? {
            self.written.changed_names.push(secret.name.clone());
            if writes_value {
                self.written.add(secret);
            }
        }
        Ok(())
    }
}

impl Written {
    fn add(&mut self, secret: v1::SecretChanged) {
        self.secrets.push(self.report.add_to(secret));
    }

    /// The reply to a write of one secret.
    pub(super) fn into_only(mut self) -> Reply<v1::SecretChanged> {
        self.secrets.pop().ok_or_else(|| internal("a write returned no secret", "empty outcome"))
    }

    /// Adds the secrets that were already changed to an error. A request fails partway only if the
    /// managers fail, or if a concurrent request exhausts the quota.
    pub(super) fn explain_failure(&self, error: Status) -> Status {
        let Some((first, others)) = self.changed_names.split_first() else { return error };
        let more = match others.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Status::aborted(format!(
            "the command was only partly applied (to {first}{more}); run it again to apply the rest, \
             which failed: {}",
            error.message()
        ))
    }
}
