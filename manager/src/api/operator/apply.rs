//! Implements `secret apply`, which creates or rotates a secret unless it already has the value.
//!
//! Invariant: the reply reveals whether a sent value equals the stored one. That confirms a guess, so
//! it is written to the audit log before the caller gets any reply.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use keyhole_audit::{SecretRef, SecretVersionRef};
use keyhole_domain::{ImportedVersions, Labels, SecretId, SecretName, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_state::plan::apply::{ApplyAction, ExistingSecret, find_existing, labels_with_import};
use keyhole_state::{Command, Rejection, RotateItem};
use keyhole_wire::seal::InputPurpose;
use tonic::Status;

use super::origins::record_import;
use super::preview;
use super::replies::applied_items;
use super::secrets::forbid_fallback;
use super::write::{
    CheckedVersions, NewVersions, WriteOptions, WritePlan, Writer, Written, requested_expiry, write,
};
use super::{compare, non_empty, templates, to_status};
use crate::authz::{Authorized, act};
use crate::codec::revision_out;
use crate::labels;
use crate::manager::Manager;
use crate::seal::OpaqueValue;
use crate::status::{invalid, rejected};
use crate::values::{EmptyValue, input_opener, is_stored_as, open_sent, written_value};

type By = Authorized<act::ApplySecrets>;
type Item = v1::rotate_secrets_request::Item;
type Applied = v1::secrets_applied::Item;
type Reply<T> = Result<T, Status>;

pub(super) async fn apply(
    manager: &Manager,
    by: &By,
    request: v1::ApplySecretsRequest,
) -> Reply<v1::SecretsApplied> {
    let forbids_fallback = request.no_fallback && !request.dry_run;
    let mut applied = apply_values(manager, by, request).await?;
    if forbids_fallback {
        let secrets = applied.items.iter_mut().flat_map(|item| &mut item.secret).collect();
        forbid_fallback(manager, by, secrets, false).await?;
    }
    Ok(applied)
}

async fn apply_values(
    manager: &Manager,
    by: &By,
    request: v1::ApplySecretsRequest,
) -> Reply<v1::SecretsApplied> {
    validate_names(&request.items)?;
    let labels = labels::parse(request.labels.clone())?;
    let origin = non_empty(&request.origin);
    if origin.is_some_and(|origin| !ImportedVersions::is_valid_origin(origin)) {
        return Err(invalid(
            "an origin must have at most 255 printable ASCII characters and no spaces",
        ));
    }
    let empty = EmptyValue::policy(request.allow_empty);
    validate_values(manager, by, &request.items, empty)?;
    if request.trial.is_some() && (request.template || origin.is_some()) {
        return Err(invalid(
            "--canary works only with plain values, not with templates or a project's files",
        ));
    }
    if request.template {
        return templates::apply(manager, by, &request).await;
    }

    let options = WriteOptions {
        empty,
        consent: preview::consent(request.consent),
        expires_at: requested_expiry(request.expires_at),
        writer: if origin.is_some() { Writer::Project } else { Writer::Operator },
        is_generated: false,
        dry_run: request.dry_run,
        canary: request.trial.as_ref(),
    };
    let mut run = ApplyRun {
        manager,
        by,
        request: &request,
        options,
        labels,
        origin,
        replies: vec![Applied::default(); request.items.len()],
        imports: BTreeMap::new(),
    };
    let written =
        write(manager, by, options, &mut |versions, written| run.plan(versions, written)).await?;

    if let Some(origin) = origin
        && !request.dry_run
    {
        let records = run
            .imports
            .iter()
            .map(|(id, version)| record_import(manager, by, origin, *id, *version));
        let recorded: Reply<()> = join_all(records).await.into_iter().collect();
        recorded.map_err(|status| written.explain_failure(status))?;
    }
    Ok(applied_items(run.replies, written.secrets, written.report))
}

fn validate_names(items: &[Item]) -> Reply<()> {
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
fn validate_values(manager: &Manager, by: &By, items: &[Item], empty: EmptyValue) -> Reply<()> {
    let mut opener = input_opener(manager, by);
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
    options: WriteOptions<'a>,
    labels: Labels,
    origin: Option<&'a str>,
    /// One for each item, as if no value were written. See [`applied_items`].
    replies: Vec<Applied>,
    /// The versions to record as imported from the origin.
    imports: BTreeMap<SecretId, Version>,
}

/// The outcome of comparing the values.
#[derive(Default)]
struct Changes {
    /// The commands that create secrets, and that set labels and dates.
    commands: Vec<Command>,
    rotations: Vec<RotateItem>,
    /// The stored versions that equal a sent value, for the audit log.
    equal: Vec<SecretVersionRef>,
    /// The secrets whose value is not the one that was sent.
    different: Vec<SecretRef>,
}

impl ApplyRun<'_> {
    fn plan(&mut self, versions: &mut NewVersions<'_>, written: &Written) -> Reply<WritePlan> {
        let mut changes = Changes::default();
        let compared = self.compare_all(versions, written, &mut changes);
        let Changes { commands, rotations: items, equal, different } = changes;
        compare::record(self.manager, self.by, self.options.dry_run, &equal, &different);
        compared?;

        let CheckedVersions { results, mismatches, findings } = versions.finish()?;
        let last =
            (!items.is_empty()).then_some(Command::RotateSecrets { items, results, mismatches });
        Ok(WritePlan { independent: commands, last, findings })
    }

    /// `changes` is filled even if this fails, because each match must be audited.
    fn compare_all(
        &mut self,
        versions: &mut NewVersions<'_>,
        written: &Written,
        changes: &mut Changes,
    ) -> Reply<()> {
        let Self { manager, by, request, origin, .. } = *self;
        let names = request.items.iter().map(|item| item.secret.as_str());
        let existing = manager
            .read_scoped(by, |scoped| find_existing(scoped, names, &request.labels, origin))
            .map_err(to_status)?;
        let done: BTreeSet<&str> = written.secrets.iter().map(|secret| &*secret.name).collect();
        let mut opener = input_opener(manager, by);
        self.imports.clear();
        for (index, (item, secret)) in request.items.iter().zip(existing).enumerate() {
            // The values may share one HPKE context. Then each one opens only after the one before it.
            let sent = item.value.as_ref();
            let value = open_sent(
                &mut opener,
                InputPurpose::Apply,
                &item.secret,
                sent,
                self.options.empty,
            )?;
            if done.contains(item.secret.as_str()) {
                continue;
            }
            let was_labelled = self.replies[index].labelled;
            let reply = match secret {
                None => self.create(versions, item, value, changes)?,
                Some(secret) => self.compare(versions, item, &secret, value, changes)?,
            };
            self.replies[index] = Applied { labelled: reply.labelled || was_labelled, ..reply };
        }
        Ok(())
    }

    fn create(
        &self,
        versions: &mut NewVersions<'_>,
        item: &Item,
        value: OpaqueValue,
        changes: &mut Changes,
    ) -> Reply<Applied> {
        let labels = match self.origin {
            Some(origin) => {
                labels_with_import(&self.labels, origin, Version::FIRST).map_err(to_status)?
            }
            None => self.labels.clone(),
        };
        let (id, command) =
            versions.create(item.secret.parse().map_err(invalid)?, labels, value)?;
        changes.commands.push(command);
        let secret = v1::SecretChanged { id: id.to_string(), ..Default::default() };
        Ok(Applied { secret: Some(secret), ..Applied::default() })
    }

    fn lost_variables(
        &self,
        secret: &ExistingSecret,
        value: &OpaqueValue,
    ) -> Reply<Option<String>> {
        if !self.request.lists_lost_variables {
            return Ok(None);
        }
        let before = written_value(
            self.manager,
            self.by,
            ValueKey { secret: secret.id, version: secret.current },
        )?;
        let lost = before.and_then(|before| before.lost_variables(value));
        Ok(lost.map(|lost| format!("replacing {} removes these variables: {lost}", secret.name)))
    }

    fn compare(
        &mut self,
        versions: &mut NewVersions<'_>,
        item: &Item,
        secret: &ExistingSecret,
        value: OpaqueValue,
        changes: &mut Changes,
    ) -> Reply<Applied> {
        let Self { manager, by, .. } = *self;
        let id = secret.id;
        let equals = |version| is_stored_as(manager, by, ValueKey { secret: id, version }, &value);
        let action = if self.request.only_records {
            secret.recorded_action(equals)?
        } else {
            secret.action(equals)?
        };
        self.imports.extend(secret.unrecorded_import(action).map(|version| (id, version)));

        let mut reply = Applied { labelled: secret.new_labels.is_some(), ..Applied::default() };
        let mut new_expiry = None;
        match action {
            ApplyAction::UpToDate => {
                changes.equal.push(SecretVersionRef::plain(id, &secret.name, secret.current));
                let facts = versions.keep(id, &value);
                let given = self.options.expires_at;
                new_expiry =
                    facts.expiry(given).filter(|at| secret.needs_expiry(*at, given.is_some()));
                reply.labelled |= new_expiry.is_some() && given.is_some();
                versions
                    .warn(id, facts.undecided_expiry(&item.secret, given.or(secret.expires_at)));
            }
            ApplyAction::KeepUnedited(version) => {
                changes.equal.push(SecretVersionRef::plain(id, &secret.name, version));
                reply.kept = true;
            }
            ApplyAction::KeepUnknown => {
                changes.different.push(SecretRef::named(id, &secret.name));
                versions.warn(id, [secret.unknown_file_warning()]);
            }
            ApplyAction::Rotate => {
                changes.different.push(SecretRef::named(id, &secret.name));
                let loss = self.lost_variables(secret, &value)?;
                let key = ValueKey { secret: id, version: secret.next };
                changes.rotations.push(versions.add(&item.secret, key, value)?);
                versions.warn(id, loss);
                self.imports.insert(id, secret.next);
            }
        }
        changes.commands.extend(secret.update_commands(new_expiry));
        reply.secret = Some(v1::SecretChanged {
            id: id.to_string(),
            name: secret.name.to_string(),
            version: secret.current.get(),
            revision: Some(revision_out(secret.revision)),
            expires_at: new_expiry.or(secret.expires_at).map_or(0, |at| at.0),
            ..Default::default()
        });
        Ok(reply)
    }
}
