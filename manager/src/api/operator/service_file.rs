//! Makes services match a file.
//!
//! Invariant: the whole file is checked before anything is written, and all services change in one command.

use keyhole_domain::{SERVICE_FILE_LABEL, ServiceId, ServiceName};
use keyhole_evidence::audit::{ChangeKind, service_changes};
use keyhole_proto::v1;
use keyhole_proto::v1::services_applied::{Fault, Item};
use keyhole_state::plan::service_warnings::constraint_warnings;
use keyhole_state::{Command, LookupIntent, ScopedState, Service, ServiceChange};
use tonic::Status;

use super::fields::{FieldPlan, plan_field, with_fields};
use super::services::{grant_args, service_args};
use super::to_status;
use crate::authz::{Authorized, act};
use crate::codec::revision_out;
use crate::manager::{Manager, entropy};
use crate::status::{invalid, rejected};

type By = Authorized<act::ApplyServices>;

/// The changes that a file needs, and what the caller is told of each service.
#[derive(Debug, Default)]
struct Plan {
    changes: Vec<ServiceChange>,
    items: Vec<Item>,
}

pub(super) async fn apply(
    manager: &Manager,
    by: &By,
    mut request: v1::ApplyServicesRequest,
) -> Result<v1::ServicesApplied, Status> {
    if request.prune && request.owner.is_empty() {
        return Err(invalid(
            "--prune has to know which services are the file's: give it name = \"NAME\" as its first line",
        ));
    }
    for service in request.services.iter_mut().filter(|_| !request.owner.is_empty()) {
        service.labels.insert(SERVICE_FILE_LABEL.to_owned(), request.owner.clone());
    }
    let planned = manager.read_scoped(by, |scoped| plan(scoped, &request));
    let (Plan { changes, items }, field_warnings) = match planned
        .and_then(|plan| Ok((plan, check_fields(manager, by, &request)?)))
    {
        Ok(checked) => checked,
        Err(fault) => return Ok(v1::ServicesApplied { fault: Some(fault), ..Default::default() }),
    };
    let is_done = request.dry_run || changes.is_empty();
    manager.check_together(by, vec![Command::ApplyServices { changes }])?;
    if is_done {
        return Ok(answer(items, field_warnings));
    }
    let grants: Vec<_> = request.services.iter().flat_map(|it| it.grants.clone()).collect();
    let write = async |grants: Vec<v1::GrantInput>| {
        let places = request.services.iter_mut().flat_map(|service| &mut service.grants);
        places.zip(grants).for_each(|(place, grant)| *place = grant);
        let command = || {
            let planned = manager.read_scoped(by, |scoped| plan(scoped, &request));
            let Plan { changes, items } = planned.map_err(|fault| Status::aborted(fault.why))?;
            Ok((items, Command::ApplyServices { changes }))
        };
        manager.propose_from_state(by, command).await
    };
    let ((items, done), _) = with_fields(manager, by, &grants, write).await?;
    Ok(v1::ServicesApplied {
        revision: Some(revision_out(done.revision)),
        ..answer(items, field_warnings)
    })
}

fn answer(mut items: Vec<Item>, field_warnings: Vec<Vec<String>>) -> v1::ServicesApplied {
    for (item, warnings) in items.iter_mut().zip(field_warnings) {
        item.warnings.extend(warnings);
    }
    v1::ServicesApplied { items, ..Default::default() }
}

/// Renders the new fields without storing them. Returns the warnings for each service.
fn check_fields(
    manager: &Manager,
    by: &By,
    request: &v1::ApplyServicesRequest,
) -> Result<Vec<Vec<String>>, Fault> {
    let mut all = Vec::new();
    for (service, wanted) in (0..).zip(&request.services) {
        let mut found = Vec::new();
        for (place, grant) in (0..).zip(&wanted.grants) {
            let Some(key) = &grant.field else { continue };
            let fault =
                |why: Status| Fault { service, grant: Some(place), why: why.message().to_owned() };
            if let FieldPlan::New { template, warnings } =
                plan_field(manager, by, grant, key).map_err(fault)?
            {
                let checked = manager.check_together(by, vec![Command::WriteTemplate(template)]);
                checked.map_err(|refused| fault(refused.into()))?;
                found.extend(warnings);
            }
        }
        all.push(found);
    }
    Ok(all)
}

fn named<'a>(scoped: ScopedState<'a>, name: &str) -> Option<&'a Service> {
    scoped.find_service(name, LookupIntent::Grant).ok().filter(|it| it.name.as_str() == name)
}

fn plan(scoped: ScopedState<'_>, request: &v1::ApplyServicesRequest) -> Result<Plan, Fault> {
    let mut plan = Plan::default();
    for (service, wanted) in (0..).zip(&request.services) {
        let mut at = None;
        let planned = plan.add(scoped, wanted, &request.owner, &mut at);
        planned.map_err(|why| Fault { service, grant: at, why: why.message().to_owned() })?;
    }
    let is_left = |service: &&Service| {
        service.spec.labels.value(SERVICE_FILE_LABEL) == Some(&request.owner)
            && !request.services.iter().any(|wanted| wanted.name == service.name.as_str())
    };
    for service in scoped.services().filter(|_| request.prune).filter(is_left) {
        let name = service.name.clone();
        let mut warnings = Vec::new();
        if !service.spec.grants.is_empty()
            && scoped.state.tasks_of_service(service.id).any(|task| task.end.is_none())
        {
            warnings.push(format!("service {name} has running tasks, which lose their files"));
        }
        plan.items.push(Item {
            name: name.to_string(),
            change: "removed".to_owned(),
            warnings,
            ..Default::default()
        });
        plan.changes.push(ServiceChange {
            id: service.id,
            name,
            expected: service.index,
            spec: None,
        });
    }
    Ok(plan)
}

impl Plan {
    /// After an error, `at` has the place of the grant that has caused it.
    fn add(
        &mut self,
        scoped: ScopedState<'_>,
        wanted: &v1::CreateServiceRequest,
        owner: &str,
        at: &mut Option<u32>,
    ) -> Result<(), Status> {
        let name: ServiceName = wanted.name.parse().map_err(invalid)?;
        if !scoped.has_service_named(name.as_str()) {
            return Err(invalid(format!("service {name} is not in your scope")));
        }
        let known = named(scoped, name.as_str());
        let other = known.and_then(|it| it.spec.labels.value(SERVICE_FILE_LABEL));
        let other = other.filter(|other| *other != owner);
        // An export may have the services of several files, and leaves them with their own.
        let mut wanted = wanted.clone();
        wanted.labels.extend(other.map(|other| (SERVICE_FILE_LABEL.to_owned(), other.to_owned())));
        let mut spec =
            service_args(&wanted).spec_without_grants(scoped.state.level()).map_err(to_status)?;
        let mut new_fields = Vec::new();
        for (place, input) in (0..).zip(&wanted.grants) {
            *at = Some(place);
            let mut request = grant_args(input).resolve(scoped).map_err(to_status)?;
            if let Some(key) = &input.field {
                // Until its field is made, the whole secret stands in for it.
                match scoped
                    .state
                    .templates_of(request.secret)
                    .find(|it| it.field.as_ref() == Some(key))
                {
                    Some(field) => request.secret = field.secret,
                    None => {
                        new_fields.push(format!("{} has only the field {key:?}", request.target))
                    }
                }
            }
            spec.grants.push(request);
        }
        *at = None;
        scoped.state.check_spec(&spec).map_err(|why| rejected(&why))?;
        let (id, expected) = match known {
            Some(service) => (service.id, service.index),
            None => (ServiceId::from_entropy(entropy()?), 0),
        };
        let warnings = constraint_warnings(scoped.state, &name, &spec);
        let change = ServiceChange { id, name: name.clone(), expected, spec: Some(spec) };
        let mut changes = service_changes(scoped.state, &change);
        if known.is_none() {
            changes.retain(
                |what| !matches!(what, ChangeKind::LabelSet { key } if key == SERVICE_FILE_LABEL),
            );
        }
        let mut differences: Vec<String> = changes.iter().map(ToString::to_string).collect();
        differences.extend(new_fields);
        if let Some(other) = other.filter(|_| !differences.is_empty()) {
            return Err(invalid(format!(
                "service {name} belongs to the file {other:?}: change it there, or run 'keyhole service update \
                 --label-rm {SERVICE_FILE_LABEL} {name}'"
            )));
        }
        let word = match known {
            None => "created",
            Some(_) if differences.is_empty() => "unchanged",
            Some(_) => "updated",
        };
        self.changes.extend((known.is_none() || !differences.is_empty()).then_some(change));
        self.items.push(Item {
            name: wanted.name.clone(),
            change: word.to_owned(),
            warnings: if differences.is_empty() { Vec::new() } else { warnings },
            differences,
        });
        Ok(())
    }
}
