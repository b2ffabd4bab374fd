//! Implements `secret apply`, which creates or rotates a secret unless it already has the value.
//!
//! Invariants: everything is validated before anything is changed, and a later error says what was
//! done. The reply reveals whether a sent value equals the stored one. That confirms a guess, so it
//! is written to the audit log before the caller gets any reply.

use std::collections::BTreeSet;

use futures::future::join_all;
use keyhole_domain::{
    ImportedVersions, Labels, SecretId, SecretName, Timestamp, ValueKey, Version,
};
use keyhole_evidence::audit::SecretVersionRef;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_state::plan::apply::{ApplyAction, ExistingSecret, find_existing, labels_with_import};
use keyhole_state::{Command, Mismatch, Rejection, RotateItem, Secret};
use tonic::Status;

use super::expiries::{ExpiringVersion, initial_labels, record_expiries};
use super::key_pairs::KeyPairs;
use super::origins::record_import;
use super::replies::{ValueWarnings, secrets_changed};
use super::values::{EmptyValue, SealingKey, is_stored_as, open_sent, seal_info};
use super::{canaries, non_empty, results, templates, to_status};
use crate::authz::{Action, Authorized, act};
use crate::codec::revision_out;
use crate::labels;
use crate::labels::expiry::VersionExpiries;
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager, entropy};
use crate::seal::{InputOpener, InputPurpose};
use crate::status::{invalid, rejected};

type By = Authorized<act::ApplySecrets>;
type Item = v1::rotate_secrets_request::Item;
type Applied = v1::secrets_applied::Item;

/// How many proposals are in flight at once. They share the flushes of the Raft log.
const CONCURRENT_COMMANDS: usize = 256;

enum AttemptError {
    Refused(CommandRefusal),
    Failed(Status),
}

impl From<CommandRefusal> for AttemptError {
    fn from(refusal: CommandRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl AttemptError {
    /// Whether a concurrent command changed the secrets or the value key after this attempt read them.
    fn lost_race(&self) -> bool {
        let Self::Refused(CommandRefusal::Rejected(reason)) = self else { return false };
        results::lost_race(reason)
            || matches!(
                reason,
                Rejection::OutOfSequence { .. }
                    | Rejection::Exists { .. }
                    | Rejection::NotFound { .. }
            )
    }
}

pub(super) async fn apply(
    manager: &Manager,
    by: &By,
    request: v1::ApplySecretsRequest,
) -> Result<v1::SecretsApplied, Status> {
    validate_names(&request.items)?;
    let labels = labels::parse(request.labels.clone())?;
    if !request.origin.is_empty() && !ImportedVersions::is_valid_origin(&request.origin) {
        return Err(invalid(
            "an origin must have at most 255 printable ASCII characters and no spaces",
        ));
    }
    let empty = EmptyValue::policy(manager, by, request.allow_empty);
    validate_values(manager, by, &request.items, empty)?;
    if request.trial.is_some() && (request.template || !request.origin.is_empty()) {
        return Err(invalid(
            "--canary works only with plain values, not with templates or a project's files",
        ));
    }

    if request.template {
        return templates::apply(manager, by, &request).await;
    }
    let mut run = ApplyRun {
        manager,
        by,
        request: &request,
        labels,
        empty,
        done: vec![Applied::default(); request.items.len()],
        warnings: ValueWarnings::default(),
    };
    let mut attempt = 1;
    loop {
        let _retry_guard = results::retry_lock(manager, attempt).await;
        match run.attempt().await {
            Ok(()) => return Ok(run.into_reply()),
            Err(error) if error.lost_race() && attempt < MAX_PROPOSE_ATTEMPTS => attempt += 1,
            Err(AttemptError::Refused(refusal)) => {
                return Err(run.report_partial_failure(refusal.into()));
            }
            Err(AttemptError::Failed(status)) => return Err(run.report_partial_failure(status)),
        }
    }
}

fn validate_names(items: &[Item]) -> Result<(), Status> {
    if items.is_empty() {
        return Err(invalid("specify at least one secret to apply"));
    }
    let mut names = BTreeSet::new();
    for item in items {
        let _: SecretName = item.secret.parse().map_err(invalid)?;
        if !names.insert(&item.secret) {
            return Err(rejected(&Rejection::DuplicateSecret { name: item.secret.clone() }));
        }
    }
    Ok(())
}

/// Checks that all values open, before any is compared. Otherwise, a corrupt value could abort the
/// request after a comparison, and the timing would confirm a guess without an audit event.
fn validate_values(
    manager: &Manager,
    by: &By,
    items: &[Item],
    empty: EmptyValue,
) -> Result<(), Status> {
    let info = seal_info(manager, by);
    let mut opener = InputOpener::new(&manager.input_key, &info);
    for item in items {
        let _value =
            open_sent(&mut opener, InputPurpose::Apply, &item.secret, item.value.as_ref(), empty)?;
    }
    Ok(())
}

struct ApplyRun<'a> {
    manager: &'a Manager,
    by: &'a By,
    request: &'a v1::ApplySecretsRequest,
    labels: Labels,
    empty: EmptyValue,
    /// The reply. An item gets its `secret` once its value is in place, and later attempts skip it.
    done: Vec<Applied>,
    warnings: ValueWarnings,
}

/// The outcome of comparing the values. Each `usize` is the index of an item in the request.
#[derive(Default)]
struct Changes {
    rotations: Vec<(usize, RotateItem)>,
    mismatches: Vec<Mismatch>,
    /// The new versions that expire at a known time.
    expiring: Vec<ExpiringVersion>,
    new: Vec<(usize, Command)>,
    /// The secrets that have their values already.
    unchanged: Vec<(usize, v1::SecretChanged)>,
    /// The unchanged secrets that get another `--expires`.
    redated: Vec<usize>,
    /// The unchanged secrets that differ from their unedited file.
    kept: Vec<usize>,
    /// The versions to record as imported from the origin.
    imports: Vec<(SecretId, Version)>,
    warnings: ValueWarnings,
}

/// The items of the request whose values equal stored ones.
#[derive(Default)]
struct EqualValues {
    /// Their versions, for the audit log.
    versions: Vec<SecretVersionRef>,
    /// The versions whose expiry is not recorded yet.
    expiring: Vec<ExpiringVersion>,
}

impl ApplyRun<'_> {
    /// Applies the items that are not done yet.
    async fn attempt(&mut self) -> Result<(), AttemptError> {
        let Self { manager, by, .. } = *self;
        let key = SealingKey::current(manager, by)?;
        let names = self.request.items.iter().map(|item| item.secret.as_str());
        let existing = manager
            .read_scoped(by, |scoped| {
                find_existing(scoped, names, &self.request.labels, self.origin(), current_expiry)
            })
            .map_err(to_status)?;
        let mut equal = EqualValues::default();
        let changes = self.compare(&key, &existing, &mut equal);
        if !equal.versions.is_empty() {
            manager.audit.record_same_values(by.actor(), act::ApplySecrets::NAME, &equal.versions);
        }
        let mut changes = changes?;

        let planned = changes.planned_versions();
        let (rotated, items): (Vec<usize>, Vec<RotateItem>) = changes.rotations.into_iter().unzip();
        changes.imports.extend(items.iter().map(|item| (item.id, item.version)));
        let (indices, mut commands): (Vec<usize>, Vec<Command>) =
            self.label_changes(&existing).chain(changes.new).unzip();
        let (results, mut report) = results::render_results(manager, by, &items, self.empty)?;
        if !items.is_empty() {
            commands.push(Command::RotateSecrets {
                items,
                results,
                mismatches: changes.mismatches,
            });
        }
        let mut commands = manager.check_batch(by, commands)?;
        let mut rotation = commands.split_off(indices.len()).pop();

        self.warnings = changes.warnings;
        if self.request.dry_run {
            for index in indices.into_iter().chain(changes.redated) {
                self.done[index].labelled = existing[index].is_some();
            }
            for (index, secret) in changes.unchanged {
                self.done[index].secret = Some(secret);
            }
            self.preview(planned, report);
            return Ok(());
        }

        if let Some(command) = rotation.take() {
            rotation = Some(
                canaries::wrap_in_canary(manager, by, command, self.request.trial.as_ref()).await?,
            );
        }
        self.propose_all(indices, commands).await?;
        record_expiries(manager, by, equal.expiring).await;
        for index in changes.redated {
            self.done[index].labelled = true;
        }
        for index in changes.kept {
            self.done[index].kept = true;
        }
        for (index, secret) in changes.unchanged {
            self.done[index].secret = Some(secret);
        }

        if let Some(rotation) = rotation {
            let done = manager.propose(by, rotation).await?;
            record_expiries(manager, by, changes.expiring).await;
            for (index, secret) in rotated.into_iter().zip(secrets_changed(manager, by, &done)?) {
                self.done[index].secret = Some(report.add_to(secret));
                self.done[index].rotated = true;
            }
        }

        if let Some(origin) = self.origin() {
            let records = changes
                .imports
                .into_iter()
                .map(|(id, version)| record_import(manager, by, origin, id, version));
            join_all(records).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Fills the reply to a dry run with the versions that would be created.
    fn preview(
        &mut self,
        planned: Vec<(usize, SecretId, Version)>,
        mut report: results::ResultReport,
    ) {
        for (index, id, version) in planned {
            let item = &mut self.done[index];
            item.created = version == Version::FIRST;
            item.rotated = !item.created;
            item.secret = Some(report.add_to(v1::SecretChanged {
                id: id.to_string(),
                name: self.request.items[index].secret.clone(),
                version: version.get(),
                ..Default::default()
            }));
        }
    }

    fn origin(&self) -> Option<&str> {
        non_empty(&self.request.origin)
    }

    /// Creates secrets and sets labels. After a failure, it still awaits the proposals in flight, so that
    /// the error can report them.
    async fn propose_all(
        &mut self,
        indices: Vec<usize>,
        commands: Vec<Command>,
    ) -> Result<(), AttemptError> {
        let Self { manager, by, .. } = *self;
        let mut rest = indices.into_iter().zip(commands).peekable();
        while rest.peek().is_some() {
            let batch = rest.by_ref().take(CONCURRENT_COMMANDS).map(async |(index, command)| {
                let creates = matches!(command, Command::CreateSecret { .. });
                (index, creates, manager.propose(by, command).await)
            });
            let mut failure = None;
            for (index, creates, outcome) in join_all(batch).await {
                let item: &mut Applied = &mut self.done[index];
                match outcome {
                    Ok(done) if creates => {
                        item.secret = secrets_changed(manager, by, &done)?.pop();
                        item.created = true;
                    }
                    Ok(_) => item.labelled = true,
                    // An unknown outcome matters more than a rejection.
                    Err(unknown @ CommandRefusal::Unavailable(_)) => failure = Some(unknown),
                    Err(refusal) => failure = failure.or(Some(refusal)),
                }
            }
            if let Some(failure) = failure {
                return Err(failure.into());
            }
        }
        Ok(())
    }

    fn into_reply(mut self) -> v1::SecretsApplied {
        for item in &mut self.done {
            item.secret = item.secret.take().map(|secret| self.warnings.add_to(secret));
        }
        v1::SecretsApplied { items: self.done }
    }

    /// Adds the secrets that were already changed to an error. A request fails partway only if the
    /// managers fail, or if a concurrent request exhausts the quota.
    fn report_partial_failure(&self, error: Status) -> Status {
        let mut changed = self
            .request
            .items
            .iter()
            .zip(&self.done)
            .filter(|(_, done)| done.created || done.rotated || done.labelled);
        let Some((first, _)) = changed.next() else { return error };
        let more = match changed.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Status::aborted(format!(
            "the command was only partly applied (to {}{more}); run it again to apply the rest, \
             which failed: {}",
            first.secret,
            error.message()
        ))
    }

    /// The commands that add missing labels, each with the index of its item.
    fn label_changes(
        &self,
        existing: &[Option<ExistingSecret>],
    ) -> impl Iterator<Item = (usize, Command)> {
        existing
            .iter()
            .enumerate()
            .filter(|(index, _)| self.done[*index].secret.is_none())
            .filter_map(|(index, secret)| {
                let secret = secret.as_ref()?;
                let labels = secret.new_labels.clone()?;
                let expected = secret.revision.index;
                Some((index, Command::SetSecretLabels { id: secret.id, expected, labels }))
            })
    }

    /// Compares the sent values with the stored ones. `equal` is filled even if this fails, because each
    /// match must be audited.
    fn compare(
        &self,
        key: &SealingKey,
        existing: &[Option<ExistingSecret>],
        equal: &mut EqualValues,
    ) -> Result<Changes, Status> {
        let Self { manager, by, request, .. } = *self;
        let info = seal_info(manager, by);
        let mut opener = InputOpener::new(&manager.input_key, &info);
        let mut changes = Changes::default();
        let mut pairs = KeyPairs::new(manager, by);
        for (index, (item, secret)) in request.items.iter().zip(existing).enumerate() {
            let is_done = self.done[index].secret.is_some();
            // The values may share one HPKE context. Then each one opens only after the one before it.
            let value = open_sent(
                &mut opener,
                InputPurpose::Apply,
                &item.secret,
                item.value.as_ref(),
                self.empty,
            )?;
            let id = match secret {
                Some(secret) => secret.id,
                None => SecretId::from_entropy(entropy()?),
            };
            let expires =
                changes.warnings.check_expiry(id, &item.secret, &value, request.expires_at);
            let Some(secret) = secret else {
                pairs.add_value(id, &value)?;
                if !is_done {
                    changes.new.push((index, self.create_command(key, id, item, value, expires)?));
                }
                continue;
            };

            let action = secret.action(|version| {
                is_stored_as(manager, by, ValueKey { secret: id, version }, &value)
            })?;
            if matches!(action, ApplyAction::Rotate | ApplyAction::UpToDate) {
                pairs.add_value(id, &value)?;
            }
            if let Some(version) = secret.unrecorded_import(action) {
                changes.imports.push((id, version));
            }
            if is_done {
                continue;
            }
            match action {
                ApplyAction::UpToDate => {
                    equal.versions.push(SecretVersionRef::plain(id, &secret.name, secret.current));
                    changes.add_up_to_date(index, secret, expires, request.expires_at != 0, equal);
                }
                ApplyAction::KeepUnedited(version) => {
                    equal.versions.push(SecretVersionRef::plain(id, &secret.name, version));
                    changes.warnings.forget(id);
                    changes.kept.push(index);
                    changes.unchanged.push((index, unchanged_reply(secret)));
                }
                ApplyAction::KeepUnknown => {
                    changes.warnings.forget(id);
                    changes.warnings.extend([(id, secret.unknown_file_warning())]);
                    changes.unchanged.push((index, unchanged_reply(secret)));
                }
                ApplyAction::Rotate => {
                    // With an origin, `compose up` is about to start the containers.
                    if request.origin.is_empty() {
                        manager.read_scoped(by, |scoped| {
                            changes.warnings.warn_of_idle_projects(scoped, id)
                        });
                    }
                    let version = secret.next;
                    let value = key.seal(ValueKey { secret: id, version }, value)?;
                    changes.expiring.extend(expires.map(|at| ExpiringVersion { id, version, at }));
                    changes.rotations.push((index, RotateItem { id, version, value }));
                }
            }
        }

        let broken = pairs.check(changes.rotations.iter().map(|(_, item)| item), request.force)?;
        changes.warnings.extend(broken.warnings);
        changes.mismatches = broken.mismatches;
        Ok(changes)
    }

    fn create_command(
        &self,
        key: &SealingKey,
        id: SecretId,
        item: &Item,
        value: SecretBytes,
        expires: Option<Timestamp>,
    ) -> Result<Command, Status> {
        let name = item.secret.parse().map_err(invalid)?;
        let value = key.seal(ValueKey { secret: id, version: Version::FIRST }, value)?;
        let mut labels = initial_labels(&self.labels, expires);
        if let Some(origin) = self.origin() {
            labels = labels_with_import(&labels, origin, Version::FIRST).map_err(to_status)?;
        }
        Ok(Command::CreateSecret { id, name, labels, value })
    }
}

impl Changes {
    fn planned_versions(&self) -> Vec<(usize, SecretId, Version)> {
        let mut planned: Vec<_> =
            self.rotations.iter().map(|(index, item)| (*index, item.id, item.version)).collect();
        for (index, command) in &self.new {
            if let Command::CreateSecret { id, .. } = command {
                planned.push((*index, *id, Version::FIRST));
            }
        }
        planned
    }

    /// Adds a secret that already has its value, but may need an expiry date.
    fn add_up_to_date(
        &mut self,
        index: usize,
        secret: &ExistingSecret,
        expires: Option<Timestamp>,
        is_explicit: bool,
        equal: &mut EqualValues,
    ) {
        let mut reply = unchanged_reply(secret);
        if let Some(at) = expires
            && secret.needs_expiry(at, is_explicit)
        {
            equal.expiring.push(ExpiringVersion { id: secret.id, version: secret.current, at });
            reply.expires_at = at.0;
            if is_explicit {
                self.redated.push(index);
            }
        }
        if reply.expires_at != 0 {
            self.warnings.forget(secret.id);
        }
        self.unchanged.push((index, reply));
    }
}

fn current_expiry(secret: &Secret) -> Option<Timestamp> {
    VersionExpiries::from_secret(secret).get(secret.current)
}

fn unchanged_reply(secret: &ExistingSecret) -> v1::SecretChanged {
    v1::SecretChanged {
        id: secret.id.to_string(),
        name: secret.name.to_string(),
        version: secret.current.get(),
        revision: Some(revision_out(secret.revision)),
        expires_at: secret.expires_at.map_or(0, |at| at.0),
        ..Default::default()
    }
}
