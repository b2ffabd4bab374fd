//! Compares a service file with the cluster. Differences are described as in the audit log.

use std::collections::BTreeSet;

use keyhole_domain::{
    FailureAction, SERVICE_FILE_LABEL, SecretName, ServiceId, ServiceName, shell_quote,
};
use keyhole_state::plan::placement::{keep_machines, place_new};
use keyhole_state::plan::service_spec::{GrantArgs, ServiceArgs};
use keyhole_state::plan::service_warnings::constraint_warnings;
use keyhole_state::{LookupIntent, ScopedState, Service, ServiceChange, ServiceRequest};

use crate::{ChangeKind, service_changes};

/// An error lists this many missing secrets, and counts the others.
const MAX_LISTED: usize = 200;

#[derive(Debug, Clone, Default)]
pub struct ServiceFile<'a> {
    /// The file's name. Each of `services` must have it as its [`SERVICE_FILE_LABEL`].
    pub owner: Option<&'a str>,
    pub services: Vec<ServiceArgs<'a>>,
    /// Whether to remove the services of `owner` that the file no longer lists.
    pub prune: bool,
}

#[derive(Debug, Default)]
pub struct FilePlan {
    pub changes: Vec<ServiceChange>,
    /// One for each service of the file, in order, followed by the pruned services.
    pub diffs: Vec<ServiceDiff>,
}

#[derive(Debug)]
pub struct ServiceDiff {
    pub name: ServiceName,
    pub kind: DiffKind,
    pub differences: Vec<String>,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiffKind {
    Created,
    Updated,
    Unchanged,
    Removed,
}

/// An error, with the indices of the service and the grant that caused it.
#[derive(Debug)]
pub struct FileError {
    pub service: u32,
    pub grant: Option<u32>,
    pub message: String,
}

impl FileError {
    fn new(service: u32, error: impl ToString) -> Self {
        Self { service, grant: None, message: error.to_string() }
    }
}

impl ServiceFile<'_> {
    /// `new_id` generates the id of each new service.
    pub fn plan(
        &self,
        scoped: ScopedState<'_>,
        mut new_id: impl FnMut() -> Result<ServiceId, String>,
    ) -> Result<FilePlan, FileError> {
        self.check_secrets(scoped)?;
        let mut plan = FilePlan::default();
        for (index, args) in (0..).zip(&self.services) {
            let (change, diff) = self.plan_service(scoped, index, args.clone(), &mut new_id)?;
            if diff.kind != DiffKind::Unchanged {
                plan.changes.push(change);
            }
            plan.diffs.push(diff);
        }
        if self.prune {
            for service in scoped.services().filter(|service| self.is_orphan(service)) {
                let (change, diff) = plan_removal(service);
                plan.changes.push(change);
                plan.diffs.push(diff);
            }
        }
        Ok(plan)
    }

    /// Reports all missing secrets, at the place of the first. An invalid name is left to its own error.
    fn check_secrets(&self, scoped: ScopedState<'_>) -> Result<(), FileError> {
        let mut first = None;
        let mut missing = BTreeSet::new();
        for (service, args) in (0..).zip(&self.services) {
            for (grant, GrantArgs { source, .. }) in (0..).zip(&args.grants) {
                if scoped.find_secret(source, LookupIntent::Grant).is_err()
                    && source.parse::<SecretName>().is_ok()
                {
                    first.get_or_insert((service, grant, *source));
                    missing.insert(*source);
                }
            }
        }
        let Some((service, grant, name)) = first else { return Ok(()) };
        missing.remove(name);
        let mut message = format!("secret {name} not found");
        if !missing.is_empty() {
            let listed = Vec::from_iter(missing.iter().take(MAX_LISTED).copied()).join(", ");
            message += &format!("; also missing: {listed}");
        }
        if missing.len() > MAX_LISTED {
            message += &format!(" and {} more", missing.len() - MAX_LISTED);
        }
        Err(FileError { service, grant: Some(grant), message })
    }

    fn is_orphan(&self, service: &Service) -> bool {
        self.owner.is_some()
            && service.spec.labels.value(SERVICE_FILE_LABEL) == self.owner
            && self.services.iter().all(|args| args.name != service.name.as_str())
    }

    fn plan_service(
        &self,
        scoped: ScopedState<'_>,
        index: u32,
        mut args: ServiceArgs<'_>,
        new_id: impl FnOnce() -> Result<ServiceId, String>,
    ) -> Result<(ServiceChange, ServiceDiff), FileError> {
        let name: ServiceName = args.name.parse().map_err(|error| FileError::new(index, error))?;
        if !scoped.has_service_named(name.as_str()) {
            return Err(FileError::new(index, format!("service {name} is not in your scope")));
        }

        let existing = scoped
            .find_service(name.as_str(), LookupIntent::Grant)
            .ok()
            .filter(|service| service.name == name);
        let other_owner = existing
            .and_then(|service| service.spec.labels.value(SERVICE_FILE_LABEL))
            .filter(|owner| *owner != self.owner.unwrap_or_default());
        // An export may contain the services of several files. They keep their owners.
        if let Some(other) = other_owner {
            args.labels.insert(SERVICE_FILE_LABEL.to_owned(), other.to_owned());
        }

        if existing.is_some_and(|service| service.has_inherited_pause) {
            args.update.failure_action.get_or_insert(FailureAction::Pause);
        }

        let (mut spec, new_fields) = resolve_spec(scoped, index, &args)?;
        let mut kept_pods = None;
        match existing {
            Some(stored) if !spec.is_placed() && args.any_node.is_none() => {
                keep_machines(&mut spec, &stored.spec);
                kept_pods = spec.pods.first().map(|pods| {
                    format!(
                        "the file does not say where service {name} runs, so it keeps its pods; to revoke \
                         them, run: keyhole service update --pods-rm {} {name}",
                        shell_quote(&pods.to_string())
                    )
                });
            }
            _ => {
                place_new(scoped.state, &name, &mut spec).map_err(|error| {
                    let keys =
                        "in a file, the keys are 'constraints', 'pods' and 'any-node = true'";
                    FileError::new(index, format!("{error}; {keys}"))
                })?;
            }
        }
        let (id, expected) = match existing {
            Some(service) => (service.id, service.index),
            None => (new_id().map_err(|error| FileError::new(index, error))?, 0),
        };
        let warnings = constraint_warnings(scoped.state, &name, &spec);
        let change = ServiceChange { id, name: name.clone(), expected, spec: Some(spec) };

        let mut changes = service_changes(scoped.state, &change);
        if existing.is_none() {
            changes.retain(
                |kind| !matches!(kind, ChangeKind::LabelSet { key } if key == SERVICE_FILE_LABEL),
            );
        }
        let mut differences: Vec<String> = changes.iter().map(ToString::to_string).collect();
        differences.extend(new_fields);
        if let Some(other) = other_owner
            && !differences.is_empty()
        {
            let message = format!(
                "service {name} belongs to the file {other:?}: change it there, or run 'keyhole service update \
                 --label-rm {SERVICE_FILE_LABEL} {name}'"
            );
            return Err(FileError::new(index, message));
        }

        let kind = match existing {
            None => DiffKind::Created,
            Some(_) if differences.is_empty() => DiffKind::Unchanged,
            Some(_) => DiffKind::Updated,
        };
        let mut warnings = if differences.is_empty() { Vec::new() } else { warnings };
        warnings.extend(kept_pods);
        Ok((change, ServiceDiff { name, kind, differences, warnings }))
    }
}

/// The spec of a service, and one difference for each granted field that does not exist yet.
fn resolve_spec(
    scoped: ScopedState<'_>,
    index: u32,
    args: &ServiceArgs<'_>,
) -> Result<(ServiceRequest, Vec<String>), FileError> {
    let state = scoped.state;
    let mut spec = args.spec_without_grants().map_err(|error| FileError::new(index, error))?;
    let mut new_fields = Vec::new();
    for (grant_index, grant_args) in (0..).zip(&args.grants) {
        let mut grant = grant_args.resolve(scoped).map_err(|error| FileError {
            grant: Some(grant_index),
            ..FileError::new(index, error)
        })?;
        if let Some(key) = grant_args.field {
            let mut templates = state.templates_of(grant.secret);
            match templates.find(|template| template.field.as_deref() == Some(key)) {
                Some(field) => grant.secret = field.secret,
                // The whole secret stands in until the field is created.
                None => new_fields.push(format!("{} has only the field {key:?}", grant.target)),
            }
        }
        spec.grants.push(grant);
    }
    state.check_spec(&spec).map_err(|error| FileError::new(index, error))?;
    Ok((spec, new_fields))
}

fn plan_removal(service: &Service) -> (ServiceChange, ServiceDiff) {
    let name = service.name.clone();
    let change =
        ServiceChange { id: service.id, name: name.clone(), expected: service.index, spec: None };
    (
        change,
        ServiceDiff {
            name,
            kind: DiffKind::Removed,
            differences: Vec::new(),
            warnings: Vec::new(),
        },
    )
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use keyhole_state::{Command, Scope, State};

    use super::DiffKind::{Created, Removed, Unchanged, Updated};
    use super::*;
    use keyhole_domain::OnRotate;
    use keyhole_state::fixture::{apply, init_cluster, state_with_secret};

    static CONSTRAINTS: LazyLock<[String; 1]> = LazyLock::new(|| ["node.hostname==a".to_owned()]);

    fn file<'a>(owner: &'a str, names: &[&'a str]) -> ServiceFile<'a> {
        let services = names.iter().map(|name| ServiceArgs {
            name,
            labels: [(SERVICE_FILE_LABEL.to_owned(), owner.to_owned())].into(),
            grants: vec![GrantArgs { source: "db", mode: 0o444, ..Default::default() }],
            constraints: &*CONSTRAINTS,
            ..Default::default()
        });
        ServiceFile { owner: Some(owner), services: services.collect(), prune: false }
    }

    fn apply_file(state: &mut State, file: &ServiceFile<'_>) -> Result<Vec<DiffKind>, FileError> {
        let mut seed = u128::from(state.index()) << 64;
        let FilePlan { changes, diffs } = file.plan(state.scoped_to(&Scope::ALL), || {
            seed += 1;
            Ok(ServiceId::from_entropy(seed.to_be_bytes()))
        })?;
        assert_eq!(changes.len(), diffs.iter().filter(|diff| diff.kind != Unchanged).count());
        apply(state, Command::ApplyServices { changes });
        Ok(diffs.iter().map(|diff| diff.kind).collect())
    }

    #[test]
    fn prune_removes_only_the_files_own_services() {
        let (mut state, _) = state_with_secret();
        apply_file(&mut state, &file("blog", &["cms"])).unwrap();
        assert_eq!(apply_file(&mut state, &file("shop", &["web", "api"])).unwrap(), [Created; 2]);
        let mut shop = file("shop", &["web"]);
        assert_eq!(apply_file(&mut state, &shop).unwrap(), [Unchanged]);
        shop.prune = true;
        assert_eq!(apply_file(&mut state, &shop).unwrap(), [Unchanged, Removed]);
    }

    #[test]
    fn another_files_service_may_be_listed_but_not_changed() {
        let (mut state, _) = state_with_secret();
        apply_file(&mut state, &file("blog", &["cms"])).unwrap();
        let mut shop = file("shop", &["cms"]);
        assert_eq!(apply_file(&mut state, &shop).unwrap(), [Unchanged]);
        shop.services[0].grants.clear();
        assert!(apply_file(&mut state, &shop).unwrap_err().message.contains("belongs to the file"));
    }

    #[test]
    fn a_silent_file_keeps_only_the_pause_that_a_raise_has_stored() {
        let mut shop = file("shop", &["web"]);
        shop.services[0].labels.insert(OnRotate::LABEL.to_owned(), "restart".to_owned());
        shop.services[0].grants.clear();
        let mut state = State::default();
        apply(&mut state, Command::Init(Box::new(init_cluster())));
        apply(&mut state, Command::RaiseLevel { level: 4, members: [1].into() });
        apply_file(&mut state, &shop).unwrap();
        apply(&mut state, Command::RaiseLevel { level: 7, members: [1].into() });
        assert_eq!(apply_file(&mut state, &shop).unwrap(), [Unchanged]);

        let pause = Some(FailureAction::Pause);
        shop.services[0].update.parallelism = Some(2);
        for (written, stored) in [
            (None, pause),
            (Some(FailureAction::Rollback), Some(FailureAction::Rollback)),
            (pause, pause),
            (None, None),
        ] {
            shop.services[0].update.failure_action = written;
            assert_eq!(apply_file(&mut state, &shop).unwrap(), [Updated]);
            let web = state.services().values().next().unwrap();
            assert_eq!(web.spec.update.failure_action, stored);
        }
    }

    #[test]
    fn a_silent_file_keeps_the_stored_machines_but_creates_no_open_service() {
        let (mut state, _) = state_with_secret();
        let mut silent = file("shop", &["web"]);
        silent.services[0].constraints = &[];
        assert!(apply_file(&mut state, &silent).unwrap_err().message.contains("any-node = true"));
        apply_file(&mut state, &file("shop", &["web"])).unwrap();
        assert_eq!(apply_file(&mut state, &silent).unwrap(), [Unchanged]);
        silent.services[0].any_node = Some(true);
        assert_eq!(apply_file(&mut state, &silent).unwrap(), [Updated]);
        silent.services[0].any_node = None;
        assert_eq!(apply_file(&mut state, &silent).unwrap(), [Unchanged]);
    }

    #[test]
    fn a_field_that_does_not_exist_yet_is_a_difference() {
        let (mut state, _) = state_with_secret();
        let mut shop = file("shop", &["web"]);
        apply_file(&mut state, &shop).unwrap();
        shop.services[0].grants[0].field = Some("user");
        assert_eq!(apply_file(&mut state, &shop).unwrap(), [Updated]);
    }

    #[test]
    fn an_error_locates_its_service_and_grant() {
        let (mut state, _) = state_with_secret();
        let mut shop = file("shop", &["web", "api"]);
        shop.services[1].grants[0].source = "no_such";
        let error = apply_file(&mut state, &shop).unwrap_err();
        assert_eq!((error.service, error.grant), (1, Some(0)));
    }

    #[test]
    fn all_missing_secrets_are_reported_at_once() {
        let (mut state, _) = state_with_secret();
        let mut shop = file("shop", &["a", "b", "c", "d", "e"]);
        for (service, source) in shop.services.iter_mut().zip(["z", "y", "z", "pw=1", "x"]) {
            service.grants[0].source = source;
        }
        let error = apply_file(&mut state, &shop).unwrap_err();
        assert_eq!(error.message, "secret z not found; also missing: x, y");
    }

    #[test]
    fn a_difference_shows_the_old_and_the_new_action() {
        let (mut state, _) = state_with_secret();
        let mut shop = file("shop", &["web"]);
        apply_file(&mut state, &shop).unwrap();
        for (action, expected) in [("reload", "none → reload"), ("restart", "reload → restart")]
        {
            shop.services[0].labels.insert(OnRotate::LABEL.to_owned(), action.to_owned());
            let plan = shop.plan(state.scoped_to(&Scope::ALL), || Err(String::new())).unwrap();
            assert_eq!(plan.diffs[0].differences, [format!("on-rotate: {expected}")]);
            apply_file(&mut state, &shop).unwrap();
        }
    }
}
