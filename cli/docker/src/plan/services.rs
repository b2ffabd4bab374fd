//! Rules 1, 3 and 4 for services: whose they are, when their grants change, and what stays of them.

use std::collections::BTreeSet;

use keyhole_domain::{Constraint, Labels, NodeFacts, NodeId, OnRotate, UpdateConfig};
use keyhole_proto::v1;
use keyhole_wire::records::{update_config, update_config_record};

use super::grants::{self, MergedGrants, file_of, input_of};
use super::types::*;
use crate::record::{FileAccess, RECORD_LABEL, ServiceRecord, WantedFile};

/// The label with the name of a Swarm's service.
const SWARM_LABEL: &str = "com.docker.swarm.service.name";
/// The beginning of the constraint with the machines of a project.
const MACHINES: &str = "node.hostname in ";

pub(super) fn plan(
    request: &DockerRequest,
    mut service: WantedService,
    facts: &KeyholeFacts,
    changes: &mut Vec<PlanStep>,
) -> Result<(), PlanRefusal> {
    check_wanted(&service, facts)?;
    let Some(found) = facts.services.get(&service.name) else {
        if service.stage != ContainerStage::Removed {
            create(&request.owner, service, facts, changes);
        }
        return Ok(());
    };
    let mut spec = found.spec.clone().unwrap_or_default();
    check_owner(&request.owner, &service, &spec)?;
    if service.stage != ContainerStage::Removed {
        check_machine(found, facts)?;
    }
    if ServiceRecord::of(found).is_none()
        && service.stage != ContainerStage::Removed
        && service.before.as_ref() == Some(&service.wanted)
    {
        // Docker changes something else, for example the number of replicas.
        return Ok(());
    }
    let before =
        ServiceRecord::of(found).or(service.before.take()).unwrap_or_else(|| ServiceRecord {
            files: grants::assume_files(&service.wanted.files, &spec.grants),
            is_adopted: true,
            ..ServiceRecord::default()
        });
    match service.stage {
        ContainerStage::Undecided => {}
        ContainerStage::Removed => retire(&request.owner, found, before, facts, changes),
        ContainerStage::Replacing | ContainerStage::Replaced => {
            if let Owner::Project(_) = request.owner {
                service.wanted.constraints = with_machine(&before, &spec, &facts.machine);
            }
            spec.labels.extend(marks(&request.owner, &service.name));
            changes
                .extend(merge(&service, &before, &mut spec, facts).into_iter().map(PlanStep::Warn));
            changes.extend(update(found, &spec, facts.can_retain()));
        }
    }
    Ok(())
}

/// Refuses what the manager would refuse, because that would come after other changes.
fn check_wanted(service: &WantedService, facts: &KeyholeFacts) -> Result<(), PlanRefusal> {
    let refuse = |why: String| Err(PlanRefusal(format!("service {}: {why}", service.name)));
    if let Some(Err(error)) = service.wanted.on_rotate.as_ref().map(|it| it.parse::<OnRotate>()) {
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
    for (at, file) in files.iter().enumerate() {
        // An older manager would ignore the field, and deliver the whole secret.
        if (file.field.is_some() || file.reads.is_some()) && facts.level < 2 && !facts.is_read_only
        {
            return refuse("field and reads need cluster level 2; raise it with 'keyhole cluster update --level 2'".to_owned());
        }
        if let Err(error) = keyhole_domain::FileMode::new(file.access.mode) {
            return refuse(format!("secret {}: {error}", file.secret));
        }
        if let Some(other) =
            files[..at].iter().find(|it| grants::conflicts(&it.target, &file.target))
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
fn check_machine(service: &v1::ServiceInfo, facts: &KeyholeFacts) -> Result<(), PlanRefusal> {
    let Some(hostname) = &facts.machine.node else { return Ok(()) };
    let node =
        NodeFacts { id: NodeId::from_entropy([0; 16]), hostname, labels: &Labels::default() };
    let excludes = |it: Constraint| it.hostname().is_some() && !it.admits(&node, facts.level);
    let dockers = ServiceRecord::of(service).unwrap_or_default().constraints;
    let mut constraints = service.spec.iter().flat_map(|spec| &spec.constraints);
    match constraints.find(|it| !dockers.contains(it) && it.parse().is_ok_and(excludes)) {
        None => Ok(()),
        Some(constraint) => Err(PlanRefusal(format!(
            "service {0} gets no secrets on {hostname}, because of its constraint {constraint}: run it elsewhere, or type \
             \"keyhole service update {0} --constraint-rm '{constraint}'\"",
            service.name
        ))),
    }
}

/// The labels that say whose a service is. The first one decides.
fn marks(owner: &Owner, service: &str) -> Vec<(String, String)> {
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
    let marks = marks(owner, name);
    let is_marked = marks.first().is_some_and(|(key, value)| spec.labels.get(key) == Some(value));
    // Stack `a` with `b_c` and stack `a_b` with `c` have the same name, one after the other.
    let stack = spec.labels.get(STACK_LABEL).filter(|_| service.before.is_none());
    if is_marked && stack.is_none_or(|stack| *owner == Owner::Stack(stack.clone())) {
        return Ok(());
    }
    let swarm = || spec.labels.get(SWARM_LABEL).map(|_| "a Swarm".to_owned());
    let whose = match named_owner(&spec.labels).or_else(swarm) {
        Some(other) => format!("belongs to {other}"),
        None => "was not made by 'keyhole docker'".to_owned(),
    };
    Err(PlanRefusal(format!(
        "Keyhole's service {name} {whose}: choose another name, or remove it with 'keyhole service rm {name}'"
    )))
}

fn create(
    owner: &Owner,
    mut service: WantedService,
    facts: &KeyholeFacts,
    changes: &mut Vec<PlanStep>,
) {
    if let Owner::Project(project) = owner {
        let open = |why: &str| {
            PlanStep::Warn(format!(
                "each node can get the secrets of project {project}, because {why}"
            ))
        };
        service.wanted.constraints.clear();
        match &facts.machine.node {
            _ if facts.level < 2 => changes.push(open(
                "a limit to its machines needs cluster level 2; raise it with 'keyhole cluster update --level 2'",
            )),
            Some(node) => service.wanted.constraints.push(format!("{MACHINES}{node}")),
            None => changes.push(open(&format!(
                "no node has the engine's host name {}; limit its services with 'keyhole service update SERVICE \
                 --constraint-add node.hostname==NAME'",
                facts.machine.name
            ))),
        }
    }
    let labels = marks(owner, &service.name).into_iter().collect();
    let mut spec = v1::SpecInfo { labels, ..v1::SpecInfo::default() };
    merge(&service, &ServiceRecord::default(), &mut spec, facts);
    changes.push(PlanStep::CreateService(v1::CreateServiceRequest {
        name: service.name,
        labels: spec.labels,
        grants: spec.grants.iter().map(input_of).collect(),
        constraints: spec.constraints,
        pods: Vec::new(),
        update: spec.update,
    }));
}

/// The machines of a project's service. `None` if it has no such list, or an operator has taken it away.
fn machines<'a>(record: &'a ServiceRecord, spec: &v1::SpecInfo) -> Option<Vec<&'a str>> {
    let list = record.constraints.iter().find(|it| spec.constraints.contains(it))?;
    Some(list.strip_prefix(MACHINES)?.split(',').collect())
}

/// The constraints of a project's service that runs on this machine, too.
fn with_machine(
    before: &ServiceRecord,
    spec: &v1::SpecInfo,
    machine: &EngineMachine,
) -> Vec<String> {
    match (machines(before, spec), &machine.node) {
        (Some(all), Some(node)) if !all.contains(&node.as_str()) => {
            vec![format!("{MACHINES}{},{node}", all.join(","))]
        }
        _ => before.constraints.clone(),
    }
}

/// Applies the difference between Docker's previous wish and the present one. Returns warnings.
fn merge(
    service: &WantedService,
    before: &ServiceRecord,
    spec: &mut v1::SpecInfo,
    facts: &KeyholeFacts,
) -> Vec<String> {
    let mut record = ServiceRecord { is_adopted: before.is_adopted, ..service.wanted.clone() };
    let files = [before.files.as_slice(), &before.leaving].concat();
    let saved = before.saved.iter().map(WantedFile::grant);
    let saved = saved.filter(|grant| record.files.iter().any(|file| file.is_at(grant)));
    let present: Vec<_> = spec.grants.iter().cloned().chain(saved).collect();
    let MergedGrants { mut grants, dropped, warnings } =
        grants::merge(&service.name, &files, &record.files, &present);
    record.leaving.clear();
    if service.stage == ContainerStage::Replacing && !facts.can_retain() {
        record.leaving = dropped.iter().map(file_of).collect();
        grants.extend(dropped);
    }
    spec.grants = grants;
    spec.constraints
        .retain(|it| record.constraints.contains(it) || !before.constraints.contains(it));
    for constraint in record.constraints.iter().filter(|it| !before.constraints.contains(it)) {
        if !spec.constraints.contains(constraint) {
            spec.constraints.push(constraint.clone());
        }
    }
    let mut on_rotate = spec.labels.get(OnRotate::LABEL).cloned();
    merge_setting(&mut on_rotate, before.on_rotate.clone(), record.on_rotate.clone());
    set_label(spec, OnRotate::LABEL, on_rotate);
    // Below level 3 these settings are Docker's alone. The first change after the upgrade applies them.
    if facts.level < 3 {
        record.parallelism = None;
        record.monitor_millis = None;
    }
    let mut update = update_config(spec.update);
    merge_setting(&mut update.parallelism, before.parallelism, record.parallelism);
    merge_setting(&mut update.monitor_millis, before.monitor_millis, record.monitor_millis);
    spec.update = update_config_record(update);
    set_label(spec, RECORD_LABEL, record.label());
    warnings
}

/// An operator's setting stays until Docker's side gets a new value.
fn merge_setting<T: PartialEq>(setting: &mut Option<T>, before: Option<T>, wanted: Option<T>) {
    if wanted != before && (*setting == before || wanted.is_some()) {
        *setting = wanted;
    }
}

fn set_label(spec: &mut v1::SpecInfo, key: &str, value: Option<String>) {
    spec.labels.remove(key);
    spec.labels.extend(value.map(|value| (key.to_owned(), value)));
}

/// Docker has removed the service. Keyhole's goes too, unless it has an operator's settings or other machines.
fn retire(
    owner: &Owner,
    found: &v1::ServiceInfo,
    mut record: ServiceRecord,
    facts: &KeyholeFacts,
    changes: &mut Vec<PlanStep>,
) {
    let mut spec = found.spec.clone().unwrap_or_default();
    let mut others = machines(&record, &spec).unwrap_or_default();
    others.retain(|machine| facts.machine.node.as_deref().is_some_and(|own| own != *machine));
    if !others.is_empty() {
        let list = format!("{MACHINES}{}", others.join(","));
        spec.constraints.retain(|it| !record.constraints.contains(it));
        spec.constraints.push(list.clone());
        record.constraints = vec![list];
    } else if matches!(owner, Owner::Project(_)) && found.running > 0 {
        let name = &found.name;
        let why = format!(
            "service {name} stays in Keyhole, because it still has tasks; see 'keyhole service ps {name}'"
        );
        return changes.push(PlanStep::Warn(why));
    } else {
        let was_retired = std::mem::replace(&mut record.is_retired, true);
        drop_dockers_grants(&mut record, &mut spec);
        if !has_operators_settings(&record, &spec) {
            return changes.push(PlanStep::RemoveService { id: found.id.clone() });
        }
        changes.extend((!was_retired).then(|| {
            PlanStep::Warn(format!(
                "service {0} stays in Keyhole with what an operator has set; 'keyhole service rm {0}' removes it",
                found.name
            ))
        }));
    }
    set_label(&mut spec, RECORD_LABEL, record.label());
    changes.extend(update(found, &spec, false));
}

/// Removes the grants that are as Docker has made them, also from the record.
fn drop_dockers_grants(record: &mut ServiceRecord, spec: &mut v1::SpecInfo) {
    spec.grants.retain(|grant| !record.leaving.iter().any(|file| file.is_at(grant)));
    record.leaving.clear();
    let is_adopted = record.is_adopted;
    let is_untouched = |file: &WantedFile, grant: &v1::GrantInfo| {
        let adopted = file.access.mixed(FileAccess::DEFAULT, file.inherits);
        let access = FileAccess::of(grant);
        let has_access = access == file.access || (is_adopted && access == adopted);
        file.is_at(grant) && has_access && grant.pinned == 0 && file.has_reads_of(grant)
    };
    record.files.retain(|file| {
        let count = spec.grants.len();
        spec.grants.retain(|grant| !is_untouched(file, grant));
        spec.grants.len() == count
    });
}

fn has_operators_settings(record: &ServiceRecord, spec: &v1::SpecInfo) -> bool {
    let ours = [PROJECT_LABEL, STACK_LABEL, SWARM_LABEL, RECORD_LABEL, OnRotate::LABEL];
    let set = |constraints: &[String]| constraints.iter().cloned().collect::<BTreeSet<_>>();
    let update =
        UpdateConfig { parallelism: record.parallelism, monitor_millis: record.monitor_millis };
    !record.files.is_empty()
        || update_config(spec.update) != update
        || !spec.grants.is_empty()
        || set(&spec.constraints) != set(&record.constraints)
        || spec.labels.get(OnRotate::LABEL) != record.on_rotate.as_ref()
        || spec.labels.keys().any(|key| !ours.contains(&key.as_str()))
}

/// Takes a secret from a retired service, so that the secret can be removed. Other services keep it.
pub(crate) fn release_secret(service: &v1::ServiceInfo, secret: &str) -> Vec<PlanStep> {
    let Some(mut record) = ServiceRecord::of(service).filter(|record| record.is_retired) else {
        return Vec::new();
    };
    let mut spec = service.spec.clone().unwrap_or_default();
    let mut changes = Vec::new();
    for grant in spec
        .grants
        .extract_if(.., |grant| grant.secret_name == secret || grant.field_source == secret)
    {
        if grant.pinned != 0 {
            let name = &service.name;
            changes.push(PlanStep::Warn(format!(
                "the pin of service {name} goes with secret {secret}"
            )));
        }
        let differs =
            |file: &WantedFile| file.access != FileAccess::of(&grant) || !file.has_reads_of(&grant);
        if record.files.iter().any(|file| file.is_at(&grant) && differs(file)) {
            record.saved.push(WantedFile { reads: Some(grant.reads.clone()), ..file_of(&grant) });
        }
    }
    let is_saved = |file: &WantedFile| record.saved.iter().any(|it| file.is_at(&it.grant()));
    record.files.retain(|file| file.secret != secret || is_saved(file));
    if !has_operators_settings(&record, &spec) {
        changes.push(PlanStep::RemoveService { id: service.id.clone() });
        return changes;
    }
    set_label(&mut spec, RECORD_LABEL, record.label());
    // The second update makes the previous spec forget the secret, even if it was pinned.
    let again = v1::UpdateServiceRequest { service: service.id.clone(), ..Default::default() };
    changes.extend(update(service, &spec, false));
    changes.push(PlanStep::UpdateService(again));
    changes
}

/// Takes a change of a service back. `before` is `None` if the change has created it.
pub(crate) fn restore(
    now: &v1::ServiceInfo,
    before: Option<&v1::SpecInfo>,
    can_retain: bool,
) -> Option<PlanStep> {
    match before {
        Some(spec) => update(now, spec, can_retain),
        None => Some(PlanStep::RemoveService { id: now.id.clone() }),
    }
}

/// The change that gives a service exactly this spec. `None` if it has it.
fn update(service: &v1::ServiceInfo, next: &v1::SpecInfo, can_retain: bool) -> Option<PlanStep> {
    let spec = service.spec.clone().unwrap_or_default();
    let missing = |all: &[String], there: &[String]| {
        all.iter().filter(|it| !there.contains(it)).cloned().collect()
    };
    let unchanged = v1::UpdateServiceRequest {
        service: service.id.clone(),
        expected: service.index,
        ..Default::default()
    };
    let mut request = v1::UpdateServiceRequest {
        constraint_rm: missing(&spec.constraints, &next.constraints),
        constraint_add: missing(&next.constraints, &spec.constraints),
        label_rm: spec
            .labels
            .keys()
            .filter(|key| !next.labels.contains_key(*key))
            .cloned()
            .collect(),
        label_add: next.labels.clone(),
        update: (next.update != spec.update).then(|| next.update.unwrap_or_default()),
        ..unchanged.clone()
    };
    request.label_add.retain(|key, value| spec.labels.get(key) != Some(value));
    let grants: Vec<v1::GrantInput> = next.grants.iter().map(input_of).collect();
    if grants.len() != spec.grants.len()
        || !spec.grants.iter().all(|it| grants.contains(&input_of(it)))
    {
        // Every secret is revoked and granted in one step. A grant that is the same afterwards stays.
        // A secret outside the operator's scope has no id, and its grant stays as it is.
        let (hidden, visible): (Vec<_>, Vec<_>) =
            spec.grants.into_iter().partition(|it| it.secret_id.is_empty());
        // Revoking a secret revokes its fields too.
        let names: BTreeSet<_> = visible.iter().map(|grant| &grant.secret_name).collect();
        let revoked = visible.iter().filter(|grant| !names.contains(&grant.field_source));
        let secrets: BTreeSet<_> = revoked.map(|grant| grant.secret_id.clone()).collect();
        request.secret_rm = secrets.into_iter().collect();
        request.secret_add = grants;
        request.secret_add.retain(|grant| !hidden.iter().any(|it| input_of(it) == *grant));
        request.keep_running = can_retain;
    }
    (request != unchanged).then_some(PlanStep::UpdateService(request))
}
