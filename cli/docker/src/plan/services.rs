//! Rules 1, 3 and 4 for services: who owns them, when their grants change, and what survives a removal.

use std::collections::BTreeSet;

use keyhole_domain::{
    Constraint, DATABASE_ADMIN_LABEL, LOST_LIMITS_LABEL, Labels, NodeFacts, NodeId, OnRotate,
    SWARM_LABEL, UpdateConfig,
};
use keyhole_proto::v1;
use keyhole_wire::records::{grant_window, update_config, update_config_record};

use super::grants::{self, MergedGrants, to_grant_input, to_wanted_file};
use super::machines::{MachineList, add_swarm_machines};
use super::types::*;
use crate::record::{FileAccess, RECORD_LABEL, ServiceRecord, WantedFile};

pub(super) fn plan(
    request: &DockerRequest,
    mut service: WantedService,
    facts: &ClusterFacts,
    steps: &mut Vec<PlanStep>,
) -> Result<(), PlanRefusal> {
    check_wanted(&service)?;
    steps.extend(grants::check_lost_limits(&service, facts)?);
    let Some(found) = facts.services.get(&service.name) else {
        if service.stage != ContainerStage::Removed {
            create(&request.owner, service, facts, steps)?;
        }
        return Ok(());
    };

    let mut spec = found.spec.clone().unwrap_or_default();
    check_owner(&request.owner, &service, &spec)?;
    if service.stage != ContainerStage::Removed {
        check_machine(found, facts)?;
    }
    if (facts.is_read_only || ServiceRecord::from_service(found).is_none())
        && service.stage != ContainerStage::Removed
        && service.before.as_ref() == Some(&service.wanted)
    {
        // Docker changes something else, for example the number of replicas.
        return Ok(());
    }

    let mut before =
        ServiceRecord::from_service(found).or(service.before.take()).unwrap_or_else(|| {
            ServiceRecord {
                files: grants::infer_files(&service.wanted.files, &spec.grants),
                is_adopted: true,
                ..ServiceRecord::default()
            }
        });
    match service.stage {
        ContainerStage::Undecided => {}
        ContainerStage::Removed => retire(&request.owner, found, before, facts, steps),
        ContainerStage::Replacing | ContainerStage::Replaced => {
            if let Owner::Project(_) = request.owner {
                service.wanted.constraints = match MachineList::from_service(&before, &spec) {
                    Some(mut list) => {
                        // While the project runs, a missing node is more likely about to rejoin.
                        if found.running == 0 {
                            list.forget_removed(&facts.machine);
                        }
                        vec![list.with(&facts.machine)?.to_string()]
                    }
                    None => before.constraints.clone(),
                };
            } else {
                before.constraints.extend(found.inherited_constraint.clone());
                add_swarm_machines(&mut service.wanted, &before, &spec, facts);
            }
            spec.labels.extend(owner_labels(&request.owner, &service.name));
            let warnings = merge(&service, &before, &mut spec, facts);
            steps.extend(warnings.into_iter().map(PlanStep::Warn));
            let mut step = update(found, &spec, facts.can_retain());
            if let Some(PlanStep::UpdateService(request)) = &mut step {
                for grant in &mut request.secret_add {
                    let mut files = service.wanted.files.iter();
                    grant.force_window =
                        files.any(|file| file.force_window && file.target == grant.target);
                }
            }
            steps.extend(step);
        }
    }
    Ok(())
}

/// Refuses what the manager would refuse, because that would come after other changes.
fn check_wanted(service: &WantedService) -> Result<(), PlanRefusal> {
    let refuse = |reason: String| Err(PlanRefusal(format!("service {}: {reason}", service.name)));
    if let Some(Err(error)) =
        service.wanted.on_rotate.as_ref().map(|action| action.parse::<OnRotate>())
    {
        return refuse(format!("label {}: {error}", OnRotate::LABEL));
    }
    let files = &service.wanted.files;
    if files.len() > keyhole_domain::MAX_GRANTS {
        return refuse(format!(
            "it has {} secrets; the limit is {}",
            files.len(),
            keyhole_domain::MAX_GRANTS
        ));
    }
    for (index, file) in files.iter().enumerate() {
        if let Err(error) = keyhole_domain::FileMode::new(file.access.mode) {
            return refuse(format!("secret {}: {error}", file.secret));
        }
        if let Some(other) =
            files[..index].iter().find(|other| grants::conflicts(&other.target, &file.target))
        {
            return refuse(format!(
                "secrets {} and {} both need the path {}; give one of them another target",
                other.secret, file.secret, other.target
            ));
        }
    }
    Ok(())
}

/// Refuses a project whose machine an operator has excluded. Docker would stop the old container first.
fn check_machine(service: &v1::ServiceInfo, facts: &ClusterFacts) -> Result<(), PlanRefusal> {
    let Some(hostname) = &facts.machine.node else { return Ok(()) };
    let node =
        NodeFacts { id: NodeId::from_entropy([0; 16]), hostname, labels: &Labels::default() };
    let from_docker = ServiceRecord::from_service(service).unwrap_or_default().constraints;
    for constraint in service.spec.iter().flat_map(|spec| &spec.constraints) {
        if !from_docker.contains(constraint)
            && let Ok(parsed) = constraint.parse::<Constraint>()
            && parsed.hostname().is_some()
            && !parsed.admits(&node)
        {
            let remedy = if parsed.selects_machines() {
                format!("--node-add {hostname}")
            } else {
                format!("--constraint-rm '{constraint}'")
            };
            return Err(PlanRefusal(format!(
                "service {0} gets no secrets on {hostname}, because of its constraint \
                 {constraint}: start it on another machine, or run \"keyhole service update {0} {remedy}\"",
                service.name
            )));
        }
    }
    Ok(())
}

/// The labels that identify a service's owner. The first one is authoritative.
fn owner_labels(owner: &Owner, service: &str) -> Vec<(String, String)> {
    let swarm = (SWARM_LABEL.to_owned(), service.to_owned());
    match owner {
        Owner::Project(project) => vec![(PROJECT_LABEL.to_owned(), project.clone())],
        Owner::Stack(stack) => vec![swarm, (STACK_LABEL.to_owned(), stack.clone())],
        Owner::Swarm => vec![swarm],
    }
}

fn check_owner(
    owner: &Owner,
    service: &WantedService,
    spec: &v1::SpecInfo,
) -> Result<(), PlanRefusal> {
    let name = &service.name;
    let owner_labels = owner_labels(owner, name);
    let has_owner_label =
        owner_labels.first().is_some_and(|(key, value)| spec.labels.get(key) == Some(value));
    // Service `b_c` of stack `a` and service `c` of stack `a_b` have the same name.
    let belongs_to_other_stack = service.before.is_none()
        && spec.labels.get(STACK_LABEL).is_some_and(|stack| *owner != Owner::Stack(stack.clone()));
    if has_owner_label && !belongs_to_other_stack {
        return Ok(());
    }

    let mut actual_owner = describe_owner(&spec.labels);
    if actual_owner.is_none() && spec.labels.contains_key(SWARM_LABEL) {
        actual_owner = Some("a Swarm".to_owned());
    }
    let ownership = match actual_owner {
        Some(other) => format!("belongs to {other}"),
        None => "was not created by 'keyhole docker'".to_owned(),
    };
    Err(PlanRefusal(format!(
        "Keyhole's service {name} {ownership}: choose another name, or remove it with 'keyhole service rm {name}'"
    )))
}

fn create(
    owner: &Owner,
    mut service: WantedService,
    facts: &ClusterFacts,
    steps: &mut Vec<PlanStep>,
) -> Result<(), PlanRefusal> {
    let labels = owner_labels(owner, &service.name).into_iter().collect();
    let mut spec = v1::SpecInfo { labels, ..v1::SpecInfo::default() };
    match owner {
        Owner::Project(project) if facts.machine.node.is_none() => {
            return Err(PlanRefusal(format!(
                "project {project} runs on the machine {}, and no node has that name; add that machine \
                 with 'keyhole cluster join', or run this command there",
                facts.machine.name
            )));
        }
        Owner::Project(_) => {
            service.wanted.constraints =
                vec![MachineList::default().with(&facts.machine)?.to_string()];
        }
        Owner::Stack(_) | Owner::Swarm => {
            add_swarm_machines(&mut service.wanted, &ServiceRecord::default(), &spec, facts)
        }
    }
    merge(&service, &ServiceRecord::default(), &mut spec, facts);
    steps.push(PlanStep::CreateService(v1::CreateServiceRequest {
        consent: None,
        name: service.name,
        labels: spec.labels,
        grants: spec.grants.iter().map(to_grant_input).collect(),
        constraints: spec.constraints,
        pods: Vec::new(),
        any_node: None,
        update: spec.update,
    }));
    Ok(())
}

/// Applies the difference between Docker's previous and current request. Returns warnings.
fn merge(
    service: &WantedService,
    before: &ServiceRecord,
    spec: &mut v1::SpecInfo,
    facts: &ClusterFacts,
) -> Vec<String> {
    let mut record = ServiceRecord { is_adopted: before.is_adopted, ..service.wanted.clone() };
    let files = [before.files.as_slice(), &before.leaving].concat();
    let saved = before
        .saved
        .iter()
        .map(WantedFile::grant)
        .filter(|grant| record.files.iter().any(|file| file.matches(grant)));
    let present: Vec<_> = spec.grants.iter().cloned().chain(saved).collect();
    let MergedGrants { mut grants, dropped, warnings } =
        grants::merge(&service.name, &files, &record.files, &present);
    record.leaving.clear();
    if service.stage == ContainerStage::Replacing && !facts.can_retain() {
        record.leaving = dropped.iter().map(to_wanted_file).collect();
        grants.extend(dropped);
    }
    spec.grants = grants;

    merge_constraints(&mut spec.constraints, &before.constraints, &record.constraints);
    let mut on_rotate = spec.labels.get(OnRotate::LABEL).cloned();
    merge_setting(&mut on_rotate, before.on_rotate.clone(), record.on_rotate.clone());
    set_label(spec, OnRotate::LABEL, on_rotate);
    set_label(spec, DATABASE_ADMIN_LABEL, record.database_admin.clone());
    let lost = Vec::from_iter(record.lost_limits.iter().map(ToString::to_string));
    set_label(spec, LOST_LIMITS_LABEL, (!lost.is_empty()).then(|| lost.join(" and ")));

    let mut update = update_config(spec.update);
    merge_setting(&mut update.failure_action, before.failure_action(), record.failure_action());
    merge_setting(&mut update.parallelism, before.parallelism, record.parallelism);
    merge_setting(&mut update.monitor_millis, before.monitor_millis, record.monitor_millis);
    spec.update = update_config_record(update);

    set_label(spec, RECORD_LABEL, record.label());
    warnings
}

fn merge_constraints(constraints: &mut Vec<String>, before: &[String], wanted: &[String]) {
    constraints.retain(|constraint| wanted.contains(constraint) || !before.contains(constraint));
    for constraint in wanted {
        if !before.contains(constraint) && !constraints.contains(constraint) {
            constraints.push(constraint.clone());
        }
    }
}

/// Keeps an operator's setting until Docker supplies a new value.
fn merge_setting<T: PartialEq>(setting: &mut Option<T>, before: Option<T>, wanted: Option<T>) {
    if wanted != before && (*setting == before || wanted.is_some()) {
        *setting = wanted;
    }
}

fn set_label(spec: &mut v1::SpecInfo, key: &str, value: Option<String>) {
    match value {
        Some(value) => spec.labels.insert(key.to_owned(), value),
        None => spec.labels.remove(key),
    };
}

/// Removes a service that Docker has removed, unless it has an operator's settings or other machines.
fn retire(
    owner: &Owner,
    found: &v1::ServiceInfo,
    mut record: ServiceRecord,
    facts: &ClusterFacts,
    steps: &mut Vec<PlanStep>,
) {
    let mut spec = found.spec.clone().unwrap_or_default();
    if let Some(others) =
        MachineList::from_service(&record, &spec).and_then(|list| list.without(&facts.machine))
    {
        let list = others.to_string();
        spec.constraints.retain(|constraint| !record.constraints.contains(constraint));
        spec.constraints.push(list.clone());
        record.constraints = vec![list];
    } else if matches!(owner, Owner::Project(_)) && found.running > 0 {
        let name = &found.name;
        let reason = format!(
            "service {name} stays in Keyhole, because it still has tasks; see 'keyhole service ps {name}'"
        );
        steps.push(PlanStep::Warn(reason));
        return;
    } else if matches!(owner, Owner::Project(_)) && found.has_fallback {
        steps.push(PlanStep::Warn(format!(
            "service {0} stays in Keyhole, because it has fallen back, and a new one would get the \
             failed value; remove it with 'keyhole service rm {0}'",
            found.name
        )));
        return;
    } else if matches!(owner, Owner::Project(_)) && found.is_restarting {
        // A unit may run `down` in any way as a part of that very restart.
        steps.push(PlanStep::Warn(format!(
            "service {0} stays in Keyhole, because its restart for a new version is under way; \
             remove it with 'keyhole service rm {0}'",
            found.name
        )));
        return;
    } else {
        let was_retired = std::mem::replace(&mut record.is_retired, true);
        drop_unmodified_grants(&mut record, &mut spec);
        record.constraints.extend(found.inherited_constraint.clone());
        if !has_operator_settings(&record, &spec) {
            steps.push(PlanStep::RemoveService { id: found.id.clone() });
            return;
        }
        if !was_retired {
            steps.push(PlanStep::Warn(format!(
                "service {0} stays in Keyhole, because an operator or an upgrade has changed its \
                 settings; remove it with 'keyhole service rm {0}'",
                found.name
            )));
        }
    }

    set_label(&mut spec, RECORD_LABEL, record.label());
    let can_retain = false;
    steps.extend(update(found, &spec, can_retain));
}

/// Removes the grants that no operator has modified, from both the spec and the record.
fn drop_unmodified_grants(record: &mut ServiceRecord, spec: &mut v1::SpecInfo) {
    spec.grants.retain(|grant| !record.leaving.iter().any(|file| file.matches(grant)));
    record.leaving.clear();
    record.files.retain(|file| {
        let count = spec.grants.len();
        spec.grants.retain(|grant| !is_unmodified(grant, file, record.is_adopted));
        spec.grants.len() == count
    });
}

fn is_unmodified(grant: &v1::GrantInfo, file: &WantedFile, is_adopted: bool) -> bool {
    let adopted = file.access.overlay(FileAccess::DEFAULT, file.inherits);
    let access = FileAccess::from_grant(grant);
    let same_access = access == file.access || (is_adopted && access == adopted);
    file.matches(grant)
        && same_access
        && grant.pinned == 0
        && file.same_reads(grant)
        && file.same_window(grant)
}

fn has_operator_settings(record: &ServiceRecord, spec: &v1::SpecInfo) -> bool {
    let managed_labels = [
        PROJECT_LABEL,
        STACK_LABEL,
        SWARM_LABEL,
        RECORD_LABEL,
        OnRotate::LABEL,
        DATABASE_ADMIN_LABEL,
        LOST_LIMITS_LABEL,
    ];
    let update = UpdateConfig {
        parallelism: record.parallelism,
        monitor_millis: record.monitor_millis,
        failure_action: record.failure_action(),
    };
    !record.files.is_empty()
        || spec.any_node
        || update_config(spec.update) != update
        || !spec.grants.is_empty()
        || BTreeSet::from_iter(&spec.constraints) != BTreeSet::from_iter(&record.constraints)
        || spec.labels.get(OnRotate::LABEL) != record.on_rotate.as_ref()
        || spec.labels.keys().any(|key| !managed_labels.contains(&key.as_str()))
}

/// Revokes a secret from a retired service, so that the secret can be removed. Other services keep it.
pub(crate) fn release_secret(service: &v1::ServiceInfo, secret: &str) -> Vec<PlanStep> {
    match ServiceRecord::from_service(service) {
        Some(record) if record.is_retired => revoke(service, record, secret),
        _ => Vec::new(),
    }
}

/// Like [`release_secret`], for a project's service that has no container on this machine. It may have
/// some elsewhere, unless it is known to run only here.
pub(crate) fn release_from_kept(
    service: &v1::ServiceInfo,
    secret: &str,
    facts: &ClusterFacts,
) -> Option<Vec<PlanStep>> {
    let record = ServiceRecord::from_service(service)?;
    let machines = MachineList::from_service(&record, service.spec.as_ref()?)?;
    let is_only_here = facts.machine.node.is_some() && machines.without(&facts.machine).is_none();
    (is_only_here && service.running == 0).then(|| revoke(service, record, secret))
}

fn revoke(service: &v1::ServiceInfo, mut record: ServiceRecord, secret: &str) -> Vec<PlanStep> {
    let mut spec = service.spec.clone().unwrap_or_default();
    let mut steps = Vec::new();
    for grant in spec
        .grants
        .extract_if(.., |grant| grant.secret_name == secret || grant.field_source == secret)
    {
        if grant.pinned != 0 {
            let name = &service.name;
            steps.push(PlanStep::Warn(format!(
                "removing secret {secret} also removes its version pin in service {name}"
            )));
        }
        let is_modified = record.files.iter().any(|file| {
            file.matches(&grant)
                && (file.access != FileAccess::from_grant(&grant)
                    || !file.same_reads(&grant)
                    || !file.same_window(&grant))
        });
        if is_modified {
            record.saved.push(WantedFile {
                reads: Some(grant.reads.clone()),
                window: grant_window(&grant),
                ..to_wanted_file(&grant)
            });
        }
    }
    record.files.retain(|file| {
        file.secret != secret || record.saved.iter().any(|saved| file.matches(&saved.grant()))
    });

    if !has_operator_settings(&record, &spec) {
        steps.push(PlanStep::RemoveService { id: service.id.clone() });
        return steps;
    }
    set_label(&mut spec, RECORD_LABEL, record.label());
    // The second update makes the previous spec forget the secret, even if it was pinned.
    let empty_update =
        v1::UpdateServiceRequest { service: service.id.clone(), ..Default::default() };
    let can_retain = false;
    steps.extend(update(service, &spec, can_retain));
    steps.push(PlanStep::UpdateService(empty_update));
    steps
}

/// The service as it is, but with the windows that these steps give its files. Unlike the planned grants,
/// these need no secret or field that the other steps have yet to create.
pub(crate) fn with_planned_windows(
    service: &v1::ServiceInfo,
    steps: &[PlanStep],
) -> Option<v1::CreateServiceRequest> {
    let planned = steps.iter().find_map(|step| match step {
        PlanStep::UpdateService(update) if update.service == service.id => Some(&update.secret_add),
        _ => None,
    })?;
    let v1::SpecInfo { labels, grants, constraints, pods, any_node, update, omitted_grants: _ } =
        service.spec.clone()?;
    let mut grants = Vec::from_iter(grants.iter().map(to_grant_input));
    for grant in &mut grants {
        if let Some(next) = planned.iter().find(|next| next.target == grant.target) {
            grant.window = next.window;
            grant.force_window = next.force_window;
        }
    }
    let name = service.name.clone();
    Some(v1::CreateServiceRequest {
        name,
        labels,
        grants,
        constraints,
        pods,
        any_node: any_node.then_some(true),
        update,
        consent: None,
    })
}

/// Undoes a change of a service. `before` is `None` if the change created it.
pub(crate) fn restore(
    current: &v1::ServiceInfo,
    before: Option<&v1::SpecInfo>,
    can_retain: bool,
) -> Option<PlanStep> {
    match before {
        Some(spec) => update(current, spec, can_retain),
        None => Some(PlanStep::RemoveService { id: current.id.clone() }),
    }
}

/// The step that gives a service exactly this spec. `None` if nothing would change.
fn update(service: &v1::ServiceInfo, next: &v1::SpecInfo, can_retain: bool) -> Option<PlanStep> {
    let spec = service.spec.clone().unwrap_or_default();
    let unchanged = v1::UpdateServiceRequest {
        service: service.id.clone(),
        expected: service.index,
        ..Default::default()
    };
    let mut request = v1::UpdateServiceRequest {
        constraint_rm: difference(&spec.constraints, &next.constraints),
        constraint_add: difference(&next.constraints, &spec.constraints),
        label_rm: spec
            .labels
            .keys()
            .filter(|key| !next.labels.contains_key(*key))
            .cloned()
            .collect(),
        label_add: next.labels.clone(),
        update: (next.update != spec.update).then(|| {
            let update = next.update.unwrap_or_default();
            // An absent action would stay as it is.
            v1::UpdateConfig { failure_action: Some(update.failure_action().into()), ..update }
        }),
        ..unchanged.clone()
    };
    request.label_add.retain(|key, value| spec.labels.get(key) != Some(value));
    replace_grants(&mut request, spec.grants, &next.grants, can_retain);
    (request != unchanged).then_some(PlanStep::UpdateService(request))
}

/// Adds the change from the `current` to the `wanted` grants to a request, if they differ.
fn replace_grants(
    request: &mut v1::UpdateServiceRequest,
    current: Vec<v1::GrantInfo>,
    wanted: &[v1::GrantInfo],
    can_retain: bool,
) {
    let grants: Vec<v1::GrantInput> = wanted.iter().map(to_grant_input).collect();
    if grants.len() == current.len()
        && current.iter().all(|grant| grants.contains(&to_grant_input(grant)))
    {
        return;
    }
    // Every secret is revoked and granted in one step. A grant that is the same afterwards stays.
    // A secret outside the operator's scope has no id, and its grant stays as it is.
    let (hidden, visible): (Vec<_>, Vec<_>) =
        current.into_iter().partition(|grant| grant.secret_id.is_empty());
    // Revoking a secret revokes its fields too.
    let names: BTreeSet<_> = visible.iter().map(|grant| &grant.secret_name).collect();
    let revoked = visible.iter().filter(|grant| !names.contains(&grant.field_source));
    let secrets: BTreeSet<_> = revoked.map(|grant| grant.secret_id.clone()).collect();
    request.secret_rm = secrets.into_iter().collect();
    request.secret_add = grants;
    request
        .secret_add
        .retain(|grant| !hidden.iter().any(|hidden| to_grant_input(hidden) == *grant));
    request.keep_running = can_retain;
}

fn difference(items: &[String], excluded: &[String]) -> Vec<String> {
    items.iter().filter(|item| !excluded.contains(item)).cloned().collect()
}
