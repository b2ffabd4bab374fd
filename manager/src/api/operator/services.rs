//! Creates, changes, shows and removes services.
//!
//! Invariant: an update is a complete new spec, made from the present spec of the service. If
//! another operator changes the service in the meantime, the replicated state refuses the update.
//! Then the new spec is made again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;

use keyhole_domain::{
    Constraint, FileMode, GrantId, MAX_CONSTRAINTS, OnRotate, ReadPattern, SecretId, ServiceId,
    ServiceName, Target, Version, shown_secret_name,
};
use keyhole_proto::v1;
use keyhole_state::plan::labels::edit_labels;
use keyhole_state::{
    Command, Grant, GrantRequest, LookupIntent, Node, Rejection, RunningTasks, ScopedState,
    Service, ServiceRequest, ServiceSpec, State, Task, TaskStanding, UnconstrainedPolicy,
};
use keyhole_wire::records::{update_config, update_config_record};
use tonic::Status;

use super::fields::with_fields;
use super::{OperatorAction, to_status};
use crate::authz::{Action, Authorized, act};
use crate::codec::revision_out;
use crate::labels;
use crate::manager::{ATTEMPTS, AppliedCommand, CommandRefusal, Manager, PIECE, entropy};
use crate::status::{invalid, rejected};

type Reply<T> = Result<T, Status>;

pub(super) async fn create(
    manager: &Manager,
    by: &Authorized<act::CreateService>,
    request: v1::CreateServiceRequest,
) -> Reply<v1::ServiceChanged> {
    let name: ServiceName = request.name.parse().map_err(invalid)?;
    let spec = spec_without_grants(&request, manager.view(by, State::level))?;
    let id = ServiceId::from_entropy(entropy()?);
    let create = async |inputs: Vec<v1::GrantInput>| {
        let spec = ServiceRequest {
            grants: manager.read_scoped(by, |scoped| grants(scoped, &inputs))?,
            ..spec
        };
        let applied = manager.propose(by, Command::CreateService { id, name, spec }).await?;
        service_changed(manager, by, &applied, id)
    };
    with_fields(manager, by, &request.grants, create).await.map(add_warnings)
}

pub(super) fn spec_without_grants(
    request: &v1::CreateServiceRequest,
    level: u32,
) -> Reply<ServiceRequest> {
    check_on_rotate(&request.labels, level)?;
    let constraints = request.constraints.iter().map(|text| constraint(text));
    Ok(ServiceRequest {
        labels: labels::parse(request.labels.clone())?,
        grants: Vec::new(),
        constraints: constraints.collect::<Reply<_>>()?,
        pods: changed_list(&[], &[], &request.pods, |_| String::new())?,
        update: update_config(request.update),
    })
}

pub(super) async fn update(
    manager: &Manager,
    by: &Authorized<act::UpdateService>,
    request: v1::UpdateServiceRequest,
) -> Reply<v1::ServiceChanged> {
    check_on_rotate(&request.label_add, manager.view(by, State::level))?;
    let change = async |secret_add| {
        update_with(manager, by, v1::UpdateServiceRequest { secret_add, ..request.clone() }).await
    };
    with_fields(manager, by, &request.secret_add, change).await.map(add_warnings)
}

fn add_warnings((mut changed, warnings): (v1::ServiceChanged, Vec<String>)) -> v1::ServiceChanged {
    changed.warnings.extend(warnings);
    changed
}

async fn update_with(
    manager: &Manager,
    by: &Authorized<act::UpdateService>,
    request: v1::UpdateServiceRequest,
) -> Reply<v1::ServiceChanged> {
    let update = || {
        manager.read_scoped(by, |scoped| {
            let service = scoped
                .find_service(&request.service, LookupIntent::Change)
                .map_err(|e| rejected(&e))?;
            if ![0, service.index].contains(&request.expected) {
                return Err(rejected(&Rejection::OutOfSequence {
                    kind: "service",
                    name: service.name.to_string(),
                    expected: request.expected,
                    actual: service.index,
                }));
            }
            let (spec, running) = updated(scoped, service, &request)?;
            let command =
                Command::UpdateService { id: service.id, expected: service.index, spec, running };
            Ok((service.id, command))
        })
    };
    let (id, applied) = manager.propose_from_state(by, update).await?;
    service_changed(manager, by, &applied, id)
}

pub(super) async fn rollback(
    manager: &Manager,
    by: &Authorized<act::RollbackService>,
    request: v1::ObjectRequest,
) -> Reply<v1::ServiceChanged> {
    let (id, _) = find(manager, by, &request.object)?;
    let applied = manager.propose(by, Command::RollbackService { id }).await?;
    service_changed(manager, by, &applied, id)
}

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveService>,
    request: v1::ObjectRequest,
) -> Reply<v1::Removed> {
    let (id, name) = find(manager, by, &request.object)?;
    manager.propose(by, Command::RemoveService { id }).await?;
    Ok(v1::Removed { id: id.to_string(), name, ..v1::Removed::default() })
}

/// Makes the previous specs forget a secret that no present spec grants, so that the secret can be
/// removed. Returns the names of the services that can no longer be rolled back.
///
/// Each of these services is updated without a change, because its present spec then becomes the
/// previous one, too. No service is touched if the secret has to stay anyway.
pub(super) async fn forget_previous(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    secret: SecretId,
) -> Reply<Vec<String>> {
    let mut names = Vec::new();
    let mut attempt = 1;
    while let Some((name, update)) = manager.read_scoped(by, |scoped| forgetting(scoped, secret)) {
        match manager.propose(by, update).await {
            Ok(_) => names.push(name),
            // Somebody else has changed the service. The secret may have to stay now.
            Err(CommandRefusal::Rejected(Rejection::OutOfSequence { .. }))
                if attempt < ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(refused) => return Err(refused.into()),
        }
    }
    Ok(names)
}

/// The refusal to remove a secret. It mentions previous specs only if one of them is the reason.
pub(super) fn in_use(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    secret: SecretId,
    refused: CommandRefusal,
) -> Status {
    let without_previous = match &refused {
        CommandRefusal::Rejected(Rejection::InUse { name, services })
            if manager.view(by, |state| state.users_of(secret).next().is_none()) =>
        {
            return Status::failed_precondition(format!(
                "secret '{name}' is in use by {}, through a grant with field= or a pinned result: remove that grant; a \
                 previous spec counts until the service is updated again",
                services.join(", ")
            ));
        }
        CommandRefusal::Rejected(Rejection::InUse { name, services }) => {
            Rejection::in_use(name, services)
        }
        _ => return refused.into(),
    };
    let refused = Status::from(refused);
    let has_it_now = |service: &Service| service.spec.grants.iter().any(|g| g.secret == secret);
    let retains_it = |service: &&Service| {
        !has_it_now(service) && service.retained_grants().any(|grant| grant.secret == secret)
    };
    let all_now = manager.read_scoped(by, |scoped| scoped.state.users_of(secret).all(has_it_now));
    let retainer = manager.read_scoped(by, |scoped| {
        let service = scoped.service(scoped.state.users_of(secret).find(retains_it)?.id)?;
        Some((service.name.clone(), scoped.secret(secret)?.name.clone()))
    });
    if let Some((service, secret)) = retainer {
        let why = format!(
            "secret {secret} is in use by containers of {service} that were started with it: wait until they are \
             replaced, or take it from them with 'keyhole service update {service} --secret-rm {secret}'"
        );
        return Status::new(refused.code(), why);
    }
    if all_now { Status::new(refused.code(), without_previous) } else { refused }
}

/// The next service whose previous spec has to forget a secret, and the command for it. `None` if
/// there is none, or if the secret has to stay. It stays if a task may have it now, if a previous
/// spec pins one of its versions, or if the operator may not update one of the services.
fn forgetting(scoped: ScopedState<'_>, secret: SecretId) -> Option<(String, Command)> {
    let stays = |service: &&Service| {
        let pins = |grant: &Grant| grant.secret == secret && grant.pinned.is_some();
        service
            .live_grants()
            .any(|grant| grant.secret == secret || scoped.secret(grant.secret).is_none())
            || service.previous.iter().any(|spec| spec.grants.iter().any(pins))
            || scoped.service(service.id).is_none()
    };
    if scoped.state.users_of(secret).any(|service| stays(&service)) {
        return None;
    }
    let service = scoped.state.users_of(secret).next()?;
    let command = Command::UpdateService {
        id: service.id,
        expected: service.index,
        spec: service.spec.request(),
        running: RunningTasks::default(),
    };
    Some((service.name.to_string(), command))
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListServices>,
    _: v1::ListRequest,
) -> Reply<v1::ServiceList> {
    let batch = |scoped: ScopedState<'_>, last| {
        let services = scoped.services_after(last).take(PIECE);
        services.map(|service| (service.id, info(scoped, service))).collect()
    };
    Ok(v1::ServiceList { services: manager.view_all(by, batch).await })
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
fn find<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    text: &str,
) -> Reply<(ServiceId, String)> {
    manager.read_scoped(by, |scoped| {
        let service = scoped.find_service(text, LookupIntent::Change).map_err(|e| rejected(&e))?;
        Ok((service.id, service.name.to_string()))
    })
}

/// Makes the complete new spec of a service. First the request's removals are done, and then its
/// additions.
fn updated(
    scoped: ScopedState<'_>,
    service: &Service,
    request: &v1::UpdateServiceRequest,
) -> Reply<(ServiceRequest, RunningTasks)> {
    let spec = &service.spec;
    let mut kept: Vec<&Grant> = spec.grants.iter().collect();
    let mut revoked = BTreeSet::new();
    for text in &request.secret_rm {
        let removed = named_grants(scoped, kept.iter().copied(), text);
        let retained = named_grants(scoped, service.retained_grants(), text);
        if removed.is_empty() && retained.is_empty() {
            // A target is not a valid secret name, but only `NAME=VALUE` looks like a value.
            let shown = if text.contains('=') {
                shown_secret_name(text).to_owned()
            } else {
                format!("{text:?}")
            };
            return Err(Status::not_found(format!(
                "service {} has no grant with the secret or the target {shown}",
                service.name
            )));
        }
        kept.retain(|grant| !removed.contains(&grant.id));
        revoked.extend(retained);
    }
    let mut wanted: Vec<GrantRequest> = kept.iter().copied().map(Grant::request).collect();
    let places: BTreeMap<&Target, usize> =
        kept.iter().map(|grant| &grant.target).zip(0..).collect();
    for added in grants(scoped, &request.secret_add)? {
        // A grant that differs only in `reads=` replaces the present one.
        let place = places.get(&added.target).copied();
        match place.filter(|place| kept[*place].is(&added) && kept[*place].reads != added.reads) {
            Some(place) => wanted[place] = added,
            None => wanted.push(added),
        }
    }
    // A secret that is removed and added again is changed, and not revoked.
    let stays = |grant: &Grant| wanted.iter().any(|wanted| grant.is(wanted));
    for grant in service.retained_grants().filter(|grant| stays(grant)) {
        revoked.remove(&grant.id);
    }
    let running =
        if request.keep_running { RunningTasks::Keep } else { RunningTasks::Follow { revoked } };
    let spec = ServiceRequest {
        labels: edit_labels(&spec.labels, &request.label_rm, &request.label_add)
            .map_err(to_status)?,
        update: if request.update.is_some() { update_config(request.update) } else { spec.update },
        grants: wanted,
        constraints: changed_list(
            &spec.constraints,
            &request.constraint_rm,
            &request.constraint_add,
            |it| format!("service {} has no constraint {it}", service.name),
        )?,
        pods: changed_list(&spec.pods, &request.pods_rm, &request.pods_add, |it| {
            format!("service {} has no --pods {it}", service.name)
        })?,
    };
    Ok((spec, running))
}

/// The grants of the secret that `text` names, and of its fields. If there are none, the grants with the target `text`.
fn named_grants<'a>(
    scoped: ScopedState<'_>,
    grants: impl Iterator<Item = &'a Grant>,
    text: &str,
) -> BTreeSet<GrantId> {
    let secret: Option<SecretId> =
        scoped.find_secret(text, LookupIntent::Change).ok().map(|secret| secret.id);
    let target: Option<Target> = text.parse().ok();
    let source = |grant: &Grant| scoped.state.template(grant.secret)?.source_of_field();
    let is_named =
        |grant: &&Grant| secret.is_some() && [Some(grant.secret), source(grant)].contains(&secret);
    let (mut named, others): (Vec<&Grant>, Vec<&Grant>) = grants.partition(is_named);
    if named.is_empty() {
        named.extend(others.into_iter().filter(|grant| Some(&grant.target) == target.as_ref()));
    }
    named.into_iter().map(|grant| grant.id).collect()
}

/// A list after its removals and then its additions. `missing` is the error for a removal without effect.
fn changed_list<T: FromStr<Err: Display> + Clone + PartialEq>(
    before: &[T],
    removed: &[String],
    added: &[String],
    missing: impl Fn(&T) -> String,
) -> Reply<Vec<T>> {
    let mut list = before.to_vec();
    for text in removed {
        let unwanted: T = text.parse().map_err(invalid)?;
        if !list.contains(&unwanted) {
            return Err(Status::not_found(missing(&unwanted)));
        }
        list.retain(|kept| *kept != unwanted);
    }
    for text in added {
        let new = text.parse().map_err(invalid)?;
        // The state refuses a list that is too long, so the search for repetitions can end there.
        if list.len() > MAX_CONSTRAINTS || !list.contains(&new) {
            list.push(new);
        }
    }
    Ok(list)
}

/// Nodes would ignore a wrong value, and no program would be told.
fn check_on_rotate(labels: &BTreeMap<String, String>, level: u32) -> Reply<()> {
    match labels.get(OnRotate::LABEL).map(|text| text.parse::<OnRotate>()) {
        Some(Err(error)) => Err(invalid(format!("label {}: {error}", OnRotate::LABEL))),
        Some(Ok(OnRotate::Restart)) if level < 2 => Err(rejected(&Rejection::NeedsLevel {
            what: "--on-rotate restart".to_owned(),
            level: 2,
        })),
        _ => Ok(()),
    }
}

fn constraint(text: &str) -> Reply<Constraint> {
    text.parse().map_err(invalid)
}

fn grants(scoped: ScopedState<'_>, inputs: &[v1::GrantInput]) -> Reply<Vec<GrantRequest>> {
    inputs.iter().map(|input| grant(scoped, input)).collect()
}

pub(super) fn grant(scoped: ScopedState<'_>, input: &v1::GrantInput) -> Reply<GrantRequest> {
    let secret =
        scoped.find_secret(&input.source, LookupIntent::Grant).map_err(|e| rejected(&e))?;
    let target = match input.target.as_str() {
        "" => secret.name.as_str(),
        target => target,
    };
    // To the kernel, `u32::MAX` does not stand for a user or group. For example, `chown` with this
    // number leaves the owner as it is.
    if input.uid == u32::MAX || input.gid == u32::MAX {
        let most = u32::MAX - 1;
        let why = format!("secret {}: uid and gid are numbers from 0 to {most}", secret.name);
        return Err(invalid(why));
    }
    Ok(GrantRequest {
        secret: secret.id,
        target: target.parse().map_err(invalid)?,
        uid: input.uid,
        gid: input.gid,
        mode: FileMode::new(input.mode).map_err(invalid)?,
        pinned: Version::new(input.pinned),
        reads: ReadPattern::from_record(&input.reads).map_err(invalid)?,
    })
}

fn service_changed<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    applied: &AppliedCommand,
    id: ServiceId,
) -> Reply<v1::ServiceChanged> {
    let (name, warnings) = manager.view(by, |state| {
        let service = state.services().get(&id);
        let warnings = service
            .map(|service| warnings(state, &service.name, &service.spec.request()))
            .unwrap_or_default();
        (service.map(|s| s.name.to_string()), warnings)
    });
    Ok(v1::ServiceChanged {
        id: id.to_string(),
        name: name.unwrap_or_default(),
        revision: Some(revision_out(applied.revision)),
        warnings,
    })
}

pub(super) fn warnings(state: &State, name: &ServiceName, spec: &ServiceRequest) -> Vec<String> {
    let unmet = || {
        let constraint = state.unmet_constraint(&spec.constraints)?;
        Some(format!(
            "no node meets the constraint {constraint}, so service {name} cannot start yet; see 'keyhole node ls'",
        ))
    };
    let nowhere = unmeetable(name, spec).or_else(|| other_case(state, name, spec)).or_else(unmet);
    unconstrained(state, name, spec).into_iter().chain(nowhere).collect()
}

/// People write two constraints for two machines, but a node has to meet all of them.
fn unmeetable(name: &ServiceName, spec: &ServiceRequest) -> Option<String> {
    let all = &spec.constraints;
    let (first, second) =
        all.iter().find_map(|first| Some((first, all.iter().find(|it| first.excludes(it))?)))?;
    Some(format!(
        "no node meets both {first} and {second}, so service {name} runs nowhere; for either of them, write '{}'",
        first.or(second)
    ))
}

/// Below cluster level 1, constraints compare host names with their case, but people do not expect
/// this.
fn other_case(state: &State, name: &ServiceName, spec: &ServiceRequest) -> Option<String> {
    let constraints = spec.constraints.iter().filter(|_| state.level() < 1);
    let mut hostnames = constraints.filter_map(|constraint| constraint.hostname());
    hostnames.find_map(|wanted| {
        let same = |node: &&Node| node.hostname.eq_ignore_ascii_case(wanted);
        let node = state.nodes().values().filter(same).find(|node| node.hostname != wanted)?;
        Some(format!(
            "the constraint of service {name} names {wanted}, but the node is called {}, and upper and lower case make a \
             difference until cluster level 1; write {} instead",
            node.hostname, node.hostname
        ))
    })
}

fn unconstrained(state: &State, name: &ServiceName, spec: &ServiceRequest) -> Option<String> {
    let open = spec.constraints.is_empty() && spec.pods.is_empty() && !spec.grants.is_empty();
    let setting = state.cluster().map(|cluster| cluster.unconstrained)?;
    open.then(|| match setting {
        UnconstrainedPolicy::Allow => format!(
            "service {name} has no constraint: any node of the cluster may run it and read its secrets; \
             add --constraint to name the nodes",
            ),
        UnconstrainedPolicy::Deny => format!(
            "service {name} has no constraint, so no node may run it (unconstrained=deny); add --constraint",
            ),
    })
}

pub(super) fn info(scoped: ScopedState<'_>, service: &Service) -> v1::ServiceInfo {
    let state = scoped.state;
    let admitted = |task: &&Task| state.standing(task) == TaskStanding::Admitted;
    let running = state.tasks_of_service(service.id).filter(admitted).count();
    let retained = service.retained.iter().map(|retained| v1::RetainedInfo {
        tasks: retained.tasks.iter().map(ToString::to_string).collect(),
        grants: grant_infos(scoped, &retained.grants),
    });
    v1::ServiceInfo {
        id: service.id.to_string(),
        name: service.name.to_string(),
        created_at: service.created_at.0,
        updated_at: service.updated_at.0,
        index: service.index,
        spec: Some(spec_info(scoped, &service.spec)),
        previous: service.previous.as_ref().map(|before| spec_info(scoped, before)),
        running: u32::try_from(running).unwrap_or(u32::MAX),
        retained: retained.collect(),
        has_failed_rollout: state
            .rollouts()
            .get(&service.id)
            .is_some_and(|rollout| rollout.progress.needs_attention()),
    }
}

/// A secret outside the caller's scope is shown without id and name. The path of its file is still
/// shown, because that path belongs to the service.
fn grant_infos(scoped: ScopedState<'_>, grants: &[Grant]) -> Vec<v1::GrantInfo> {
    let visible = |grant: &Grant| scoped.secret(grant.secret);
    let template = |grant: &Grant| visible(grant).and(scoped.state.template(grant.secret));
    let source = |grant: &Grant| scoped.secret(template(grant)?.source_of_field()?);
    let grants = grants.iter().map(|grant| v1::GrantInfo {
        field: template(grant).and_then(|template| template.field.clone()),
        field_source: source(grant).map(|secret| secret.name.to_string()).unwrap_or_default(),
        id: grant.id.0,
        secret_id: visible(grant).map(|secret| secret.id.to_string()).unwrap_or_default(),
        secret_name: visible(grant).map(|secret| secret.name.to_string()).unwrap_or_default(),
        target: grant.target.to_string(),
        uid: grant.uid,
        gid: grant.gid,
        mode: grant.mode.bits().into(),
        pinned: grant.pinned.map_or(0, Version::get),
        reads: grant.reads.record(),
    });
    grants.collect()
}

fn spec_info(scoped: ScopedState<'_>, spec: &ServiceSpec) -> v1::SpecInfo {
    v1::SpecInfo {
        labels: labels::to_map(&spec.labels),
        grants: grant_infos(scoped, &spec.grants),
        constraints: spec.constraints.iter().map(ToString::to_string).collect(),
        pods: spec.pods.iter().map(ToString::to_string).collect(),
        update: update_config_record(spec.update),
    }
}
