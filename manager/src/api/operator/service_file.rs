//! Makes services match a file.
//!
//! Invariant: the whole file is checked before anything is written, and all services change in one command.

use keyhole_audit::service_file::{DiffKind, FileError, FilePlan, ServiceDiff, ServiceFile};
use keyhole_domain::{SERVICE_FILE_LABEL, ServiceId};
use keyhole_proto::v1;
use keyhole_proto::v1::services_applied::{Fault, Item};
use keyhole_state::Command;
use keyhole_state::plan::grant_edits::GrantEdit;
use keyhole_state::plan::reactions;
use tonic::Status;

use super::fields::{FieldPlan, plan_field, with_fields};
use super::grant_edits::EditFindings;
use super::replies::reactions_out;
use super::services::service_args;
use super::{OUTSIDE_SCOPE, first_versions, grant_edits, hidden_secrets, non_empty, preview};
use crate::authz::{Authorized, act};
use crate::codec::revision_out;
use crate::manager::{Manager, entropy};
use crate::status::invalid;
use keyhole_state::plan::doubts::Doubt;

type By = Authorized<act::ApplyServices>;

pub(super) async fn apply(
    manager: &Manager,
    by: &By,
    mut request: v1::ApplyServicesRequest,
) -> Result<v1::ServicesApplied, Status> {
    if request.prune && request.owner.is_empty() {
        return Err(invalid(
            "--prune needs to know which services belong to this file: add name = \"NAME\" as its \
             first line",
        ));
    }
    if !request.owner.is_empty() {
        for service in &mut request.services {
            service.labels.insert(SERVICE_FILE_LABEL.to_owned(), request.owner.clone());
        }
    }

    // The plan reports it together with the other missing secrets.
    let _still_missing = first_versions::wait(manager, by).await;
    let checked = plan(manager, by, &request)
        .and_then(|plan| Ok((plan, check_fields(manager, by, &request)?)));
    let (FilePlan { changes, diffs }, field_warnings) = match checked {
        Ok(checked) => checked,
        Err(fault) => {
            let hidden = hidden_secrets(manager, by);
            if !hidden.is_empty() {
                manager.audit.record_attempt(by.actor(), by.action(), OUTSIDE_SCOPE, hidden);
            }
            return Ok(v1::ServicesApplied { fault: Some(fault), ..Default::default() });
        }
    };
    let is_done = request.dry_run || changes.is_empty();
    let reactions =
        reactions_out(manager.read_scoped(by, |scoped| reactions::to_new_specs(scoped, &changes)));
    let command = Command::ApplyServices { changes };
    manager.check_batch(by, vec![command.clone()])?;
    let consent = preview::consent(request.consent);
    let is_forced = |edit: &GrantEdit| {
        let service = request.services.iter().find(|found| found.name == edit.service.as_str());
        consent.force
            || service.is_some_and(|service| grant_edits::is_forced_by(&service.grants, edit))
    };
    let EditFindings { lockouts, mut warnings } =
        grant_edits::check(manager, by, &command, is_forced).await?;
    let mut doubts = preview::leaked_pins(manager, by, &command)?;
    let mistakes = lockouts
        .into_iter()
        .chain(preview::split_pairs(manager, by, &command)?)
        .chain(preview::file_loss(manager, by, [&command]));
    doubts.extend(mistakes.map(Doubt::Mistake));
    match preview::judge(consent, &doubts) {
        // A dry run is there to show the difference.
        Err(_) if request.dry_run => warnings.extend(
            doubts
                .iter()
                .map(|doubt| format!("without --dry-run, this is refused: {}", doubt.text())),
        ),
        judged => warnings.extend(judged?),
    }
    if is_done {
        return Ok(v1::ServicesApplied { reactions, ..reply(diffs, field_warnings, warnings) });
    }

    let grants: Vec<_> =
        request.services.iter().flat_map(|service| service.grants.clone()).collect();
    let write = async |grants: Vec<v1::GrantInput>| {
        let slots = request.services.iter_mut().flat_map(|service| &mut service.grants);
        for (slot, grant) in slots.zip(grants) {
            *slot = grant;
        }
        manager
            .propose_from_state(by, || {
                let FilePlan { changes, diffs } =
                    plan(manager, by, &request).map_err(|fault| Status::aborted(fault.why))?;
                Ok((diffs, Command::ApplyServices { changes }))
            })
            .await
    };
    let ((diffs, applied), _) = with_fields(manager, by, &grants, write).await?;
    Ok(v1::ServicesApplied {
        revision: Some(revision_out(applied.revision)),
        reactions,
        ..reply(diffs, field_warnings, warnings)
    })
}

fn reply(
    diffs: Vec<ServiceDiff>,
    field_warnings: Vec<Vec<String>>,
    file_warnings: Vec<String>,
) -> v1::ServicesApplied {
    let mut items: Vec<Item> = diffs.into_iter().map(reply_item).collect();
    for (item, warnings) in items.iter_mut().zip(field_warnings) {
        item.warnings.extend(warnings);
    }
    if let Some(last) = items.last_mut() {
        last.warnings.extend(file_warnings);
    }
    v1::ServicesApplied { items, ..Default::default() }
}

/// Renders the new fields without storing them. Returns the warnings for each service.
fn check_fields(
    manager: &Manager,
    by: &By,
    request: &v1::ApplyServicesRequest,
) -> Result<Vec<Vec<String>>, Fault> {
    let mut warnings_by_service = Vec::new();
    for (service, wanted) in (0..).zip(&request.services) {
        let mut service_warnings = Vec::new();
        for (index, grant) in (0..).zip(&wanted.grants) {
            let Some(key) = &grant.field else { continue };
            let fault = |status: Status| Fault {
                service,
                grant: Some(index),
                why: status.message().to_owned(),
            };
            if let FieldPlan::New { template, warnings } =
                plan_field(manager, by, grant, key).map_err(fault)?
            {
                let checked = manager.check_batch(by, vec![Command::WriteTemplate(template)]);
                checked.map_err(|refusal| fault(refusal.into()))?;
                service_warnings.extend(warnings);
            }
        }
        warnings_by_service.push(service_warnings);
    }
    Ok(warnings_by_service)
}

fn plan(manager: &Manager, by: &By, request: &v1::ApplyServicesRequest) -> Result<FilePlan, Fault> {
    let file = ServiceFile {
        owner: non_empty(&request.owner),
        services: request.services.iter().map(service_args).collect(),
        prune: request.prune,
    };
    manager
        .read_scoped(by, |scoped| file.plan(scoped, new_service_id))
        .map_err(|FileError { service, grant, message }| Fault { service, grant, why: message })
}

fn new_service_id() -> Result<ServiceId, String> {
    entropy().map(ServiceId::from_entropy).map_err(|status| status.message().to_owned())
}

fn reply_item(diff: ServiceDiff) -> Item {
    let change = match diff.kind {
        DiffKind::Created => "created",
        DiffKind::Updated => "updated",
        DiffKind::Unchanged => "unchanged",
        DiffKind::Removed => "removed",
    };
    Item {
        name: diff.name.to_string(),
        change: change.to_owned(),
        warnings: diff.warnings,
        differences: diff.differences,
    }
}
