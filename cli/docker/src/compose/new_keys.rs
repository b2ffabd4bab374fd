//! Keeps `generate` from silently giving old data a new key (docs/decisions.md#compose-projects).
//!
//! A restored or renamed project looks new to the cluster. The signs of its past prove nothing, so a
//! person is asked, and a script needs [`ACCEPT_VARIABLE`].

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt;
use serde_json::{Map, Value, json};

use super::args::PROJECT;
use super::model::{ComposeService, DIR_LABEL, ProjectModel};
use super::old_data;
use super::resolver::ComposeResolver;
use super::source::ValueSource;
use crate::engine::DockerEngine;
use crate::http::{items, refused, text};
use crate::plan::{ADOPTED_LABEL, Owner, PROJECT_LABEL, candidates, owns_secret};
use crate::session::DockerSession;

/// The label of a generated secret with the directory that its project had then.
pub(super) const ORIGIN_LABEL: &str = "keyhole.generated-in";
/// Names the project that may get new keys. A key in the compose file would stay there, and disable the check.
const ACCEPT_VARIABLE: &str = "KEYHOLE_NEW_KEYS";
const GUIDE: &str = "'Old data needs its old keys' in docs/apps/compose.md";

/// A project that may be this one under its previous name.
struct Predecessor {
    name: String,
    /// Whether its containers still run, although their directory is gone.
    is_left_running: bool,
}

/// Asks or fails if a project with generated secrets is new to the cluster, but does not look new,
/// or if such a secret was renamed. It changes nothing.
pub(super) async fn confirm(
    session: &DockerSession,
    resolver: &ComposeResolver,
    config: &Value,
    model: &ProjectModel,
) -> Result<(), Failure> {
    // Services that do not start count too, because a later command finds a known project, and asks nothing.
    let sources = model.services.values().flatten().flat_map(|service| &service.sources);
    let generated: BTreeSet<&str> = sources
        .filter(|(_, source)| matches!(source, ValueSource::Generated(_)))
        .map(|(name, _)| name.as_str())
        .collect();
    if generated.is_empty() {
        return Ok(());
    }
    let project = &model.name;
    let owner = Owner::Project(project.clone());
    let mut manager = session.manager().await?;
    let secrets =
        manager.api.list_secrets(v1::ListObjectsRequest::default()).await?.into_inner().secrets;
    let services =
        manager.api.list_services(v1::ListObjectsRequest::default()).await?.into_inner().services;
    // Planning refuses a generated secret that somebody else owns.
    let is_known = services.iter().any(|service| is_in(service, project))
        || secrets
            .iter()
            .any(|secret| owns_secret(&owner, secret) || generated.contains(secret.name.as_str()));
    if is_known {
        return renamed_key(model, &secrets, &services)
            .map_or(Ok(()), |doubt| ask(project, &doubt));
    }

    let definitions = config["services"].as_object().into_iter().flat_map(Map::values);
    let data = first_data(session, config, definitions).await?;
    // With -p and no shared data, a second copy is intended.
    let predecessor = if data.is_some() || resolver.command_line.value(PROJECT).is_none() {
        let dir = resolver.project_dir();
        let mut names = projects_with_keys(project, &generated, &secrets);
        names.retain(|name| !has_other_directory(name, &dir, &secrets));
        find_predecessor(session, &dir, names, &services).await?
    } else {
        None
    };

    let names = Vec::from_iter(generated).join(", ");
    let doubt = match (predecessor, data) {
        (Some(old), _) => {
            if old.is_left_running {
                refuse_second_server(session, config, model, &old.name).await?;
            }
            format!(
                "seems to be project {0} under a new name, but gets new values for {names}. That is \
                 right for a new project. If it is {0}, take it down, and set 'name: {0}' at the top \
                 of the compose file to keep the old values and volumes; see {GUIDE}",
                old.name
            )
        }
        (None, Some(place)) => format!(
            "already has files in {place}, but gets new values for {names}. If that data depends on \
             the old values, bring them back with 'keyhole secret restore' or from a backup; see {GUIDE}"
        ),
        (None, None) => return Ok(()),
    };
    ask(project, &doubt)
}

fn ask(project: &str, doubt: &str) -> Result<(), Failure> {
    if std::env::var_os(ACCEPT_VARIABLE).is_some_and(|accepted| accepted == project) {
        return Ok(());
    }
    let mut console = Console::stdio();
    if console.is_interactive() {
        return prompt::confirm(&mut console, &format!("Project {project} {doubt}."));
    }
    Err(Failure::declined(format!(
        "project {project} {doubt}. Nothing was changed; to accept new values, repeat this command \
         once with {ACCEPT_VARIABLE}={project} in its environment"
    )))
}

/// Describes a file whose secret is about to be replaced by a newly generated one.
fn renamed_key(
    model: &ProjectModel,
    secrets: &[v1::SecretInfo],
    services: &[v1::ServiceInfo],
) -> Option<String> {
    let owner = Owner::Project(model.name.clone());
    let exists = |name: &str| {
        let names = candidates(&owner, name);
        secrets.iter().any(|secret| names.contains(&secret.name))
    };
    model.services.values().flatten().find_map(|service| {
        let stored = services.iter().find(|stored| stored.name == service.name_in_keyhole)?;
        let grants = &stored.spec.as_ref()?.grants;
        let mut new_files = service.record.files.iter().filter(|file| {
            matches!(service.sources.get(&file.secret), Some(ValueSource::Generated(_)))
                && !exists(&file.secret)
        });
        new_files.find_map(|file| {
            let old = &grants.iter().find(|grant| grant.target == file.target)?.secret_name;
            Some(format!(
                "gets a new value in the file {}, because {} replaces {old}. If its data depends on \
                 the old value, give the secret 'name: {old}'",
                file.target, file.secret
            ))
        })
    })
}

/// Whether a project still has a directory of its own. After `down`, no container tells that.
fn has_other_directory(project: &String, own_dir: &Path, secrets: &[v1::SecretInfo]) -> bool {
    let own_dir = fs::canonicalize(own_dir).ok();
    secrets
        .iter()
        .filter(|secret| secret.labels.get(ADOPTED_LABEL) == Some(project))
        .filter_map(|secret| fs::canonicalize(secret.labels.get(ORIGIN_LABEL)?).ok())
        .any(|dir| Some(dir) != own_dir)
}

fn is_in(service: &v1::ServiceInfo, project: &String) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.labels.get(PROJECT_LABEL) == Some(project))
}

async fn first_data<'a>(
    session: &DockerSession,
    config: &Value,
    services: impl IntoIterator<Item = &'a Value>,
) -> Result<Option<String>, Failure> {
    for service in services {
        if let Some(place) = old_data::find(&session.engine, config, service).await? {
            return Ok(Some(place));
        }
    }
    Ok(None)
}

/// The other projects that have each of these secrets under their own prefix.
fn projects_with_keys<'a>(
    project: &str,
    generated: &BTreeSet<&str>,
    secrets: &'a [v1::SecretInfo],
) -> BTreeSet<&'a String> {
    let owned: BTreeSet<(&String, &String)> = secrets
        .iter()
        .filter_map(|secret| Some((secret.labels.get(ADOPTED_LABEL)?, &secret.name)))
        .collect();
    let has = |other: &String, name: &str| {
        let names = candidates(&Owner::Project(other.clone()), &name.replacen(project, other, 1));
        names.iter().any(|name| owned.contains(&(other, name)))
    };
    let mut projects: BTreeSet<&String> = owned.iter().map(|(other, _)| *other).collect();
    projects.retain(|other| generated.iter().all(|name| has(other, name)));
    projects
}

/// Picks a project that does not live on elsewhere. Many projects have a `db_admin`.
async fn find_predecessor(
    session: &DockerSession,
    own_dir: &Path,
    names: BTreeSet<&String>,
    services: &[v1::ServiceInfo],
) -> Result<Option<Predecessor>, Failure> {
    let mut idle = None;
    for name in names {
        let filters = json!({"label": [format!("{PROJECT_LABEL}={name}")]});
        let containers = session.engine.list("/containers/json", &filters).await?;
        let is_running = services.iter().any(|service| is_in(service, name) && service.running > 0);
        let found = |is_left_running| Some(Predecessor { name: name.clone(), is_left_running });
        match items(&containers).first() {
            Some(container) if matches!(session.engine, DockerEngine::Socket(_)) => {
                let dir = text(&container["Labels"][DIR_LABEL]);
                if !fs::exists(dir).unwrap_or(true) {
                    return Ok(found(is_running));
                }
                if fs::canonicalize(dir).ok() == fs::canonicalize(own_dir).ok() {
                    return Ok(found(false));
                }
            }
            _ if !is_running => idle = idle.or(found(false)),
            _ => {}
        }
    }
    Ok(idle)
}

/// Two servers on one data directory would corrupt it.
async fn refuse_second_server(
    session: &DockerSession,
    config: &Value,
    model: &ProjectModel,
    old: &str,
) -> Result<(), Failure> {
    let databases = model.services.values().flatten().flat_map(ComposeService::databases);
    let servers = Vec::from_iter(databases.map(|database| &config["services"][&database.service]));
    let Some(place) = first_data(session, config, servers).await? else { return Ok(()) };
    Err(refused(&format!(
        "this seems to be the renamed directory of project {old}, whose database may still use \
         {place}: set 'name: {old}' at the top of the compose file, or first run 'keyhole docker \
         compose -p {old} down'"
    )))
}
