//! Rules 1 and 2 for secrets: which ones a project or a stack may change, and when.

use std::collections::BTreeMap;

use keyhole_domain::{SecretName, min_level};
use keyhole_proto::v1;

use super::types::*;
use crate::layout::unique_name;
use crate::record::ServiceRecord;

/// Marks a secret that the project may write, but that `down -v` leaves. Either no file has its value,
/// or it was there before Keyhole 0.2 let the project write it.
const ADOPTED_LABEL: &str = "keyhole.adopted-by";

/// The names that a secret may have in Keyhole, the best first. A stack's secrets are found by Docker's
/// client, so they cannot get other names.
pub(crate) fn candidates(owner: &Owner, name: &str) -> Vec<String> {
    let Owner::Project(project) = owner else { return vec![name.to_owned()] };
    let mut names = Vec::new();
    if name.parse::<SecretName>().is_ok() {
        names.push(name.to_owned());
    }
    names.push(unique_name(project, name));
    names
}

/// Whether the secret has the ownership label of this project or stack.
pub(crate) fn owns_secret(owner: &Owner, secret: &v1::SecretInfo) -> bool {
    let has = |key: &str, name: &String| secret.labels.get(key) == Some(name);
    match owner {
        Owner::Project(name) => has(PROJECT_LABEL, name) || has(ADOPTED_LABEL, name),
        Owner::Stack(name) => has(STACK_LABEL, name),
        Owner::Swarm => false,
    }
}

/// Plans the secrets of a request. Returns Keyhole's name for each of them.
pub(super) fn plan(
    request: &DockerRequest,
    facts: &ClusterFacts,
    steps: &mut Vec<PlanStep>,
) -> Result<BTreeMap<String, String>, PlanRefusal> {
    let mut names = BTreeMap::new();
    let mut to_apply = BTreeMap::new();
    let mut templates = Vec::new();
    for wanted in &request.secrets {
        if wanted.kind == SecretKind::External {
            check_external(&wanted.name, facts)?;
            steps.extend(detach_from_file(&request.owner, &facts.secrets[&wanted.name]));
            names.insert(wanted.name.clone(), wanted.name.clone());
            continue;
        }
        if wanted.kind == (SecretKind::Value { is_empty: true })
            && facts.level < min_level::EMPTY_VALUES
        {
            return Err(PlanRefusal(format!(
                "secret {} is empty, which needs cluster level 2: give it a value, or upgrade all managers and type \
                 'keyhole cluster update --level 2'",
                wanted.name
            )));
        }

        let candidates = candidates(&request.owner, &wanted.name);
        let owned = find_owned(request, &candidates, facts);
        let free_name = candidates.iter().find(|name| !facts.secrets.contains_key(*name));
        let name = match (owned, free_name) {
            (Some(secret), _) if wanted.kind == SecretKind::Generated => {
                steps.extend(detach_from_file(&request.owner, secret));
                &secret.name
            }
            // Data may depend on the value that an operator has put there, so a second one would be wrong.
            (None, _)
                if wanted.kind == SecretKind::Generated
                    && facts.secrets.contains_key(&wanted.name) =>
            {
                return Err(PlanRefusal(format!(
                    "secret {0} exists, and this project has not generated it: to use it, write 'name: {0}' in place of x-keyhole",
                    wanted.name
                )));
            }
            (Some(secret), _) => {
                let needs_apply = plan_update(&request.owner, wanted, secret, facts, steps);
                if needs_apply {
                    to_apply.insert(wanted.name.clone(), secret.id.clone());
                }
                &secret.name
            }
            (None, Some(name)) => {
                plan_create(&request.owner, wanted, name, facts, steps);
                name
            }
            (None, None) => {
                steps.push(plan_sharing(&request.owner, wanted, facts)?);
                &wanted.name
            }
        };

        if let SecretKind::Template { inputs } = &wanted.kind
            && wanted.trigger != UpdateTrigger::AlreadyApplied
        {
            templates.push((wanted, inputs, owned.is_some()));
        }
        names.insert(wanted.name.clone(), name.clone());
    }

    if !to_apply.is_empty() {
        steps.push(PlanStep::ApplyValues(to_apply));
    }
    for (wanted, inputs, exists) in templates {
        steps.push(template_step(&request.owner, wanted, inputs, &names, exists));
    }
    Ok(names)
}

/// Returns the step that writes a template. `names` maps Docker's names to Keyhole's, so
/// templates are planned after all other secrets.
fn template_step(
    owner: &Owner,
    wanted: &WantedSecret,
    inputs: &BTreeMap<String, String>,
    names: &BTreeMap<String, String>,
    exists: bool,
) -> PlanStep {
    let request = v1::ApplySecretsRequest {
        template: true,
        labels: if exists { BTreeMap::new() } else { labels_with_owner(owner, wanted) },
        input_names: inputs.iter().map(|(key, name)| (key.clone(), names[name].clone())).collect(),
        dry_run: exists && wanted.trigger == UpdateTrigger::OneOff,
        ..Default::default()
    };
    let name = names[&wanted.name].clone();
    PlanStep::WriteTemplate { docker_name: wanted.name.clone(), name, request }
}

/// Finds the candidate that the request's owner may write.
fn find_owned<'a>(
    request: &DockerRequest,
    candidates: &[String],
    facts: &'a ClusterFacts,
) -> Option<&'a v1::SecretInfo> {
    let mut existing = candidates
        .iter()
        .filter_map(|name| facts.secrets.get(name).filter(|secret| secret.name == *name));
    existing
        .clone()
        .find(|secret| owns_secret(&request.owner, secret))
        .or_else(|| existing.find(|secret| was_written_by_0_2(request, secret, facts)))
}

/// Protects a project's secret from `down -v` once it has no file, as it may be the only copy of its value.
fn detach_from_file(owner: &Owner, secret: &v1::SecretInfo) -> Option<PlanStep> {
    let Owner::Project(project) = owner else { return None };
    let label_rm: Vec<String> = [PROJECT_LABEL, FILE_LABEL]
        .into_iter()
        .filter(|key| secret.labels.contains_key(*key))
        .map(str::to_owned)
        .collect();
    if label_rm.is_empty() || !owns_secret(owner, secret) {
        return None;
    }
    Some(PlanStep::LabelSecret(v1::UpdateSecretRequest {
        secret: secret.id.clone(),
        label_add: [(ADOPTED_LABEL.to_owned(), project.clone())].into(),
        label_rm,
        origin_rm: false,
    }))
}

pub(super) fn check_external(name: &str, facts: &ClusterFacts) -> Result<(), PlanRefusal> {
    if facts.secrets.contains_key(name) {
        return Ok(());
    }
    Err(PlanRefusal(format!(
        "secret {name} not found: create it with 'keyhole secret create {name} FILE'"
    )))
}

/// Whether this project wrote the secret under Keyhole 0.2. That release wrote to any secret of
/// the wanted name, and labelled it only if it was new.
fn was_written_by_0_2(
    request: &DockerRequest,
    secret: &v1::SecretInfo,
    facts: &ClusterFacts,
) -> bool {
    let Owner::Project(project) = &request.owner else { return false };
    if describe_secret_owner(secret).is_some() {
        return false;
    }
    facts
        .services
        .values()
        .filter(|service| ServiceRecord::from_service(service).is_none())
        .filter_map(|service| service.spec.as_ref())
        .filter(|spec| spec.labels.get(PROJECT_LABEL) == Some(project))
        .any(|spec| spec.grants.iter().any(|grant| grant.secret_id == secret.id))
}

fn describe_secret_owner(secret: &v1::SecretInfo) -> Option<String> {
    describe_owner(&secret.labels)
        .or_else(|| secret.labels.get(ADOPTED_LABEL).map(|name| format!("project {name}")))
}

fn labels_with_owner(owner: &Owner, wanted: &WantedSecret) -> BTreeMap<String, String> {
    let mut labels = wanted.labels.clone();
    if let Owner::Project(project) = owner {
        if wanted.kind == SecretKind::Generated {
            return [(ADOPTED_LABEL.to_owned(), project.clone())].into();
        }
        labels.insert(PROJECT_LABEL.to_owned(), project.clone());
    }
    labels
}

fn plan_create(
    owner: &Owner,
    wanted: &WantedSecret,
    name: &str,
    facts: &ClusterFacts,
    steps: &mut Vec<PlanStep>,
) {
    if let Some(other) = facts.secrets.get(&wanted.name) {
        steps.push(PlanStep::Warn(format!(
            "secret {} belongs to {}, so this project's value is in {name}; to use the other one, write \
             'external: true'",
            wanted.name,
            describe_secret_owner(other).unwrap_or_else(|| "an operator".to_owned())
        )));
    }
    if let SecretKind::Value { .. } | SecretKind::Generated = wanted.kind {
        let labels = labels_with_owner(owner, wanted);
        steps.push(PlanStep::CreateSecret {
            docker_name: wanted.name.clone(),
            name: name.to_owned(),
            labels,
        });
    }
}

/// Plans the labels of an owned secret, and returns whether to apply its value.
fn plan_update(
    owner: &Owner,
    wanted: &WantedSecret,
    secret: &v1::SecretInfo,
    facts: &ClusterFacts,
    steps: &mut Vec<PlanStep>,
) -> bool {
    let mut label_add = wanted.labels.clone();
    if let Owner::Project(project) = owner
        && !owns_secret(owner, secret)
    {
        label_add.insert(ADOPTED_LABEL.to_owned(), project.clone());
    }
    label_add.retain(|key, value| secret.labels.get(key) != Some(value));
    if !label_add.is_empty() {
        let request = v1::UpdateSecretRequest {
            secret: secret.id.clone(),
            label_add,
            label_rm: vec![],
            origin_rm: false,
        };
        steps.push(PlanStep::LabelSecret(request));
    }

    if !matches!(wanted.kind, SecretKind::Value { .. }) {
        return false;
    }
    let name = &secret.name;
    match wanted.trigger {
        UpdateTrigger::AlreadyApplied => false,
        UpdateTrigger::Deploy => true,
        UpdateTrigger::OneOff | UpdateTrigger::Start if !facts.knows_origins => {
            let reason = if facts.is_read_only {
                "you may not change secrets"
            } else {
                "the manager is older than 0.3 and cannot tell whether it has changed"
            };
            steps.push(PlanStep::Warn(format!(
                "secret {name} keeps its value until the next 'up', because {reason}"
            )));
            false
        }
        UpdateTrigger::Start => true,
        UpdateTrigger::OneOff => {
            let refusal = PlanRefusal(format!(
                "secret {name} has another value now, and 'run' would give it to the other containers, too: type \
                 'keyhole docker compose up -d' if they should get it, or run it in a project of its own with -p NAME"
            ));
            let docker_name = wanted.name.clone();
            let secret = Box::new(secret.clone());
            steps.push(PlanStep::RequireSameValue {
                docker_name,
                secret,
                only_if_used: true,
                refusal,
            });
            true
        }
    }
}

/// Plans the use of a secret that belongs to someone else, or refuses it.
///
/// A stack may use an operator's secret with the same value, as under Docker, but never changes it.
fn plan_sharing(
    owner: &Owner,
    wanted: &WantedSecret,
    facts: &ClusterFacts,
) -> Result<PlanStep, PlanRefusal> {
    let name = &wanted.name;
    let secret = facts.secrets.get(name).filter(|secret| secret.name == *name);
    match (owner, secret, secret.and_then(describe_secret_owner)) {
        (Owner::Stack(stack), Some(secret), None) => {
            let refusal = PlanRefusal(format!(
                "secret {name} was not made by stack {stack}, and may have another value: write 'external: true', or \
                 give it to the stack with 'keyhole secret update {name} --label-add {STACK_LABEL}={stack}'"
            ));
            if !facts.knows_origins {
                return Err(refusal);
            }
            let secret = Box::new(secret.clone());
            Ok(PlanStep::RequireSameValue {
                docker_name: name.clone(),
                secret,
                only_if_used: false,
                refusal,
            })
        }
        (_, _, other) => Err(PlanRefusal(format!(
            "secret {name} belongs to {}: choose another name, or write 'external: true' to use that one",
            other.unwrap_or_else(|| "an operator".to_owned())
        ))),
    }
}
