//! Creates, changes, shows and removes services.
//!
//! Invariant: an update is a complete new spec, derived from the current one. If another operator
//! changes the service meanwhile, the replicated state rejects the update, and it is derived again.

use std::collections::BTreeSet;

use keyhole_domain::{DOCKER_RECORD_LABEL, FileMode, ServiceId, ServiceName, Version};
use keyhole_proto::v1;
use keyhole_rollout::PROGRESS_TIMEOUT;
use keyhole_state::plan::PlanError;
use keyhole_state::plan::doubts::{Consent, Doubt};
use keyhole_state::plan::placement::place_new;
use keyhole_state::plan::service_spec::{GrantArgs, ServiceArgs, UpdateArgs, check_on_rotate};
use keyhole_state::plan::service_warnings::constraint_warnings;
use keyhole_state::{
    Command, Grant, LookupIntent, Rollout, ScopedState, Service, ServiceSpec, State, TaskAdmission,
};
use keyhole_wire::records::{update_config, update_config_record};
use tonic::Status;

use super::fields::with_fields;
use super::grant_edits::EditFindings;
use super::{first_versions, grant_edits, non_empty, preview, to_status};
use crate::authz::{Authorized, AuthorizedCaller, AuthorizedOperator, act};
use crate::clock;
use crate::codec::revision_out;
use crate::labels;
use crate::manager::{AppliedCommand, Manager, entropy};
use crate::status::{invalid, rejected};

type Reply<T> = Result<T, Status>;

pub(super) async fn create(
    manager: &Manager,
    by: &Authorized<act::CreateService>,
    request: v1::CreateServiceRequest,
) -> Reply<v1::ServiceChanged> {
    let name: ServiceName = request.name.parse().map_err(invalid)?;
    let mut spec = service_args(&request).spec_without_grants().map_err(to_status)?;
    first_versions::wait(manager, by).await?;
    let id = ServiceId::from_entropy(entropy()?);
    let create = async |inputs: Vec<v1::GrantInput>| {
        let grants: Result<_, PlanError> = manager.read_scoped(by, |scoped| {
            inputs.iter().map(|input| grant_args(input).resolve(scoped)).collect()
        });
        spec.grants = grants.map_err(to_status)?;
        let added =
            manager.view(by, |state| place_new(state, &name, &mut spec)).map_err(to_status)?;
        let command = Command::CreateService { id, name, spec };
        let leaks = preview::leaked_pins(manager, by, &command)?;
        let mut warnings = preview::judge(preview::consent(request.consent), &leaks)?;
        warnings.extend(preview::split_pairs(manager, by, &command)?);
        let applied = manager.propose(by, command).await?;
        let mut changed = service_changed(manager, by, &applied, id)?;
        changed.added_constraint = added.map(|constraint| constraint.to_string());
        Ok(add_warnings((changed, warnings)))
    };
    with_fields(manager, by, &request.grants, create).await.map(add_warnings)
}

pub(super) async fn update(
    manager: &Manager,
    by: &Authorized<act::UpdateService>,
    request: v1::UpdateServiceRequest,
) -> Reply<v1::ServiceChanged> {
    // Below level 7, an update without edits has the same effect.
    if request.abandons_replicas && manager.view(by, State::stores_rollout_history) {
        let (id, _) = find(manager, by, &request.service)?;
        let applied = manager.propose(by, Command::AbandonReplicas { id }).await?;
        return service_changed(manager, by, &applied, id);
    }
    check_on_rotate(&request.label_add).map_err(to_status)?;
    first_versions::wait(manager, by).await?;
    // Docker replaces the containers, and nothing may hold up a revocation.
    let is_deployment = request.keep_running || request.label_add.contains_key(DOCKER_RECORD_LABEL);
    let is_revocation =
        request.secret_rm.len() > request.secret_add.len() || !request.pods_rm.is_empty();
    let doubt = if is_deployment { Doubt::Purpose } else { Doubt::Mistake };
    let consent = Consent { is_interactive: false, ..preview::consent(request.consent) };
    let update = async |secret_add: Vec<v1::GrantInput>| {
        let args = update_args(&request, &secret_add);
        let plan = || {
            let planned = manager.read_scoped(by, |scoped| {
                let service = scoped.find_service(&request.service, LookupIntent::Change)?;
                let warnings = args.ambiguous_removals(scoped, service);
                let placement = args.only_placement().command(scoped, service).ok();
                Ok((service.id, args.command(scoped, service)?, placement, warnings))
            });
            let (id, command, placement, warnings) = planned.map_err(to_status)?;
            let mut doubts = preview::leaked_pins(manager, by, &command)?;
            if !request.is_loss_expected {
                // A revocation does not excuse a typo in a constraint of the same command.
                let is_meant =
                    is_revocation && preview::file_loss(manager, by, &placement).is_none();
                let loss = preview::file_loss(manager, by, [&command]);
                doubts.extend(loss.map(if is_meant { Doubt::Purpose } else { doubt }));
            }
            if !secret_add.is_empty() {
                doubts.extend(preview::split_pairs(manager, by, &command)?.into_iter().map(doubt));
            }
            Reply::Ok((id, command, warnings, doubts))
        };
        let mut found = EditFindings::default();
        let open_mode = u32::from(FileMode::DEFAULT.bits());
        if secret_add.iter().any(|grant| grant.window() > 0 || grant.mode != open_mode) {
            let (_, command, ..) = plan()?;
            let is_forced =
                |edit: &_| consent.force || grant_edits::is_forced_by(&secret_add, edit);
            found = grant_edits::check(manager, by, &command, is_forced).await?;
        }
        let judged_plan = || {
            let (id, command, mut warnings, mut doubts) = plan()?;
            doubts.extend(found.lockouts.iter().cloned().map(doubt));
            if !doubts.is_empty() {
                // Nobody is asked about a change that they may not make.
                manager.check_batch(by, vec![command.clone()])?;
            }
            warnings.extend(preview::judge(consent, &doubts)?);
            Reply::Ok(((id, warnings), command))
        };
        let ((id, mut warnings), applied) = manager.propose_from_state(by, judged_plan).await?;
        warnings.extend(found.warnings);
        Ok(add_warnings((service_changed(manager, by, &applied, id)?, warnings)))
    };
    with_fields(manager, by, &request.secret_add, update).await.map(add_warnings)
}

fn add_warnings((mut changed, warnings): (v1::ServiceChanged, Vec<String>)) -> v1::ServiceChanged {
    // A loss of files may quote the warning about the constraints.
    changed.warnings.retain(|known| !warnings.iter().any(|text| text.ends_with(known)));
    changed.warnings.extend(warnings);
    changed
}

pub(super) async fn rollback(
    manager: &Manager,
    by: &Authorized<act::RollbackService>,
    request: v1::RollbackServiceRequest,
) -> Reply<v1::ServiceChanged> {
    let (id, _) = find(manager, by, &request.object)?;
    let command = Command::RollbackService { id };
    manager.check_batch(by, vec![command.clone()])?;
    let consent = preview::consent(request.consent);
    let EditFindings { lockouts, mut warnings } =
        grant_edits::check(manager, by, &command, |_| consent.force).await?;
    let mut doubts = preview::leaked_pins(manager, by, &command)?;
    let losses = lockouts.into_iter().chain(preview::file_loss(manager, by, [&command]));
    doubts.extend(losses.map(Doubt::Mistake));
    warnings.extend(preview::judge(consent, &doubts)?);
    let applied = manager.propose(by, command).await?;
    Ok(add_warnings((service_changed(manager, by, &applied, id)?, warnings)))
}

pub(super) async fn open_window(
    manager: &Manager,
    by: &Authorized<act::OpenWindow>,
    request: v1::ObjectRequest,
) -> Reply<v1::ServiceChanged> {
    let (id, _) = find(manager, by, &request.object)?;
    let applied = manager.propose(by, Command::OpenWindow { id }).await?;
    service_changed(manager, by, &applied, id)
}

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveService>,
    request: v1::RemoveServiceRequest,
) -> Reply<v1::Removed> {
    let found = request.ask_about.iter().filter_map(|text| find(manager, by, text).ok());
    let ids = BTreeSet::from_iter(found.map(|(id, _)| id));
    let removals = Vec::from_iter(ids.into_iter().map(|id| Command::RemoveService { id }));
    let person = Consent { is_interactive: true, ..Consent::default() };
    preview::judge(person, &preview::file_loss(manager, by, &removals).map(Doubt::Purpose))?;

    let (id, name) = find(manager, by, &request.object)?;
    let command = Command::RemoveService { id };
    let warnings = Vec::from_iter(preview::file_loss(manager, by, [&command]));
    manager.propose(by, command).await?;
    Ok(v1::Removed { id: id.to_string(), name, warnings, ..v1::Removed::default() })
}

pub(super) async fn inspect(
    manager: &Manager,
    by: &Authorized<act::InspectService>,
    request: v1::ObjectRequest,
) -> Reply<v1::ServiceInfo> {
    manager.read_scoped(by, |scoped| {
        let service = scoped.find_service(&request.object, LookupIntent::Show);
        service.map(|service| info(scoped, service)).map_err(|e| rejected(&e))
    })
}

/// The id and the name of the service to change.
fn find(manager: &Manager, by: &AuthorizedOperator, text: &str) -> Reply<(ServiceId, String)> {
    manager.read_scoped(by, |scoped| {
        let service = scoped.find_service(text, LookupIntent::Change).map_err(|e| rejected(&e))?;
        Ok((service.id, service.name.to_string()))
    })
}

pub(super) fn service_args(request: &v1::CreateServiceRequest) -> ServiceArgs<'_> {
    ServiceArgs {
        name: &request.name,
        labels: request.labels.clone(),
        grants: request.grants.iter().map(grant_args).collect(),
        constraints: &request.constraints,
        pods: &request.pods,
        any_node: request.any_node,
        update: update_config(request.update),
    }
}

/// Converts an update from protobuf. `secret_add` has its grants, with their fields resolved.
fn update_args<'a>(
    request: &'a v1::UpdateServiceRequest,
    secret_add: &'a [v1::GrantInput],
) -> UpdateArgs<'a> {
    UpdateArgs {
        expected: (request.expected != 0).then_some(request.expected),
        secret_rm: &request.secret_rm,
        secret_add: secret_add.iter().map(grant_args).collect(),
        label_rm: &request.label_rm,
        label_add: request.label_add.clone(),
        constraint_rm: &request.constraint_rm,
        constraint_add: &request.constraint_add,
        pods_rm: &request.pods_rm,
        pods_add: &request.pods_add,
        node_add: &request.node_add,
        any_node: request.any_node,
        update: request.update.map(|record| update_config(Some(record))),
        keeps_failure_action: request.update.is_some_and(|record| record.failure_action.is_none()),
        keep_running: request.keep_running,
    }
}

fn grant_args(input: &v1::GrantInput) -> GrantArgs<'_> {
    GrantArgs {
        source: &input.source,
        field: input.field.as_deref(),
        target: non_empty(&input.target),
        uid: input.uid,
        gid: input.gid,
        mode: input.mode,
        pinned: Version::new(input.pinned),
        reads: &input.reads,
        window_seconds: input.window,
        replaces: input.replaces,
    }
}

fn service_changed(
    manager: &Manager,
    by: &AuthorizedCaller,
    applied: &AppliedCommand,
    id: ServiceId,
) -> Reply<v1::ServiceChanged> {
    let mut reply = v1::ServiceChanged {
        id: id.to_string(),
        revision: Some(revision_out(applied.revision)),
        ..Default::default()
    };
    manager.view(by, |state| {
        if let Some(service) = state.services().get(&id) {
            reply.name = service.name.to_string();
            reply.warnings = constraint_warnings(state, &service.name, &service.spec.request());
        }
    });
    Ok(reply)
}

pub(super) fn info(scoped: ScopedState<'_>, service: &Service) -> v1::ServiceInfo {
    info_with(scoped, service, &|_| true)
}

pub(super) fn running_tasks(state: &State, service: &Service) -> u32 {
    let running = state.tasks_of_service(service.id).running();
    let admitted = running.filter(|task| state.admission(task) == TaskAdmission::Admitted);
    u32::try_from(admitted.count()).unwrap_or(u32::MAX)
}

/// Describing a grant takes several look-ups, so a list may leave some out.
pub(super) fn info_with(
    scoped: ScopedState<'_>,
    service: &Service,
    is_listed: &dyn Fn(&Grant) -> bool,
) -> v1::ServiceInfo {
    let state = scoped.state;
    let retained = service.retained.iter().map(|retained| v1::RetainedInfo {
        tasks: retained.tasks.iter().map(ToString::to_string).collect(),
        grants: retained
            .grants
            .iter()
            .filter(|grant| is_listed(grant))
            .map(|grant| grant_info(scoped, grant))
            .collect(),
    });
    let rollout = state.rollouts().get(&service.id);
    v1::ServiceInfo {
        id: service.id.to_string(),
        name: service.name.to_string(),
        created_at: service.created_at.0,
        updated_at: service.updated_at.0,
        index: service.index,
        spec: Some(spec_info(scoped, &service.spec, is_listed)),
        previous: service.previous.as_ref().map(|before| spec_info(scoped, before, is_listed)),
        running: running_tasks(state, service),
        retained: retained.collect(),
        has_failed_rollout: rollout.is_some_and(can_be_dismissed),
        has_fallback: service.fallback.is_some(),
        inherited_constraint: service.inherited_constraint().map(ToString::to_string),
        is_restarting: service.spec.restarts()
            && rollout.is_some_and(|one| !one.progress.steps.is_empty()),
    }
}

/// The CLI sends a bare `--force` only for such a rollout.
fn can_be_dismissed(Rollout { progress, .. }: &Rollout) -> bool {
    let may_be_late = clock::now().since(progress.active_at) > PROGRESS_TIMEOUT;
    progress.needs_attention() || (may_be_late && !progress.steps.is_empty())
}

/// Describes a grant. A secret outside the caller's scope is shown without id and name, but with the
/// path of its file, which belongs to the service.
fn grant_info(scoped: ScopedState<'_>, grant: &Grant) -> v1::GrantInfo {
    let visible = scoped.secret(grant.secret);
    let template = visible.and_then(|secret| scoped.state.template(secret.id));
    let source = template.and_then(|template| scoped.secret(template.source_of_field()?));
    v1::GrantInfo {
        field: template.and_then(|template| template.field.clone()),
        field_source: source.map(|secret| secret.name.to_string()).unwrap_or_default(),
        id: grant.id.0,
        secret_id: visible.map(|secret| secret.id.to_string()).unwrap_or_default(),
        secret_name: visible.map(|secret| secret.name.to_string()).unwrap_or_default(),
        target: grant.target.to_string(),
        uid: grant.uid,
        gid: grant.gid,
        mode: grant.mode.bits().into(),
        pinned: grant.pinned.map_or(0, Version::get),
        reads: grant.reads.to_record(),
        window: grant.window.seconds(),
    }
}

fn spec_info(
    scoped: ScopedState<'_>,
    spec: &ServiceSpec,
    is_listed: &dyn Fn(&Grant) -> bool,
) -> v1::SpecInfo {
    let listed = spec.grants.iter().filter(|grant| is_listed(grant));
    let grants = Vec::from_iter(listed.map(|grant| grant_info(scoped, grant)));
    v1::SpecInfo {
        labels: labels::to_map(&spec.labels),
        omitted_grants: u32::try_from(spec.grants.len() - grants.len()).unwrap_or(u32::MAX),
        grants,
        constraints: spec.constraints.iter().map(ToString::to_string).collect(),
        pods: spec.pods.iter().map(ToString::to_string).collect(),
        any_node: spec.any_node,
        update: update_config_record(spec.update),
    }
}
