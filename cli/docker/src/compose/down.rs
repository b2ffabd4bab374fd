//! Removes a project's services from Keyhole after `down`, and with `-v` the secrets that `up` can bring back.

use std::collections::BTreeMap;

use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use serde_json::Value;

use super::args::PROJECT;
use super::model::ProjectModel;
use super::resolver::{ComposeResolver, parse};
use super::source::{ValueSource, is_external};
use super::values::ProjectVariables;
use super::{checkout, values};
use crate::database;
use crate::foreground::is_unit_command;
use crate::layout::is_volume_of;
use crate::plan::{self, DockerRequest, Owner, PROJECT_LABEL, UpdateTrigger};
use crate::reconcile::{Reconciler, SecretValues};
use crate::record::FileAccess;
use crate::retire::{remove_volumes, retire, volumes};
use crate::session::DockerSession;

pub(crate) async fn after_down(
    session: &DockerSession,
    mut resolver: ComposeResolver,
) -> Result<(), Failure> {
    let command_line = &resolver.command_line;
    if command_line.has_flag(&["--dry-run"]) {
        return Ok(());
    }
    let full_config = resolver.full_config().await?.ok();
    let config = full_config.as_deref().map(parse).transpose()?.unwrap_or_default();
    let mut model = ProjectModel::from_config(&config);
    if full_config.is_none() {
        // Without files, Docker Compose only needs the name.
        let name = command_line.value(PROJECT).map(str::to_owned);
        let Some(name) = name.or_else(|| std::env::var("COMPOSE_PROJECT_NAME").ok()) else {
            return Ok(());
        };
        model.name = name;
    }

    let volumes = volumes(session, &model.name).await?;
    let removes_secrets = command_line.has_flag(&["--volumes"]);
    if is_unit_command() && !removes_secrets {
        return Ok(());
    }
    let has_secrets = !volumes.is_empty() || !model.services.is_empty();
    // With `-v`, the volumes are gone already. Then only Keyhole knows whether the project had secrets.
    if !has_secrets && (!removes_secrets || session.manager().await.is_err()) {
        return Ok(());
    }

    // The engine keeps a volume that a container still uses, for example after `down SERVICE`.
    let used = remove_volumes(session, &volumes).await?;
    let mut reconciler = Reconciler::for_project(session).await.map_err(|failure| {
        Failure::new(format!(
            "cannot remove the project from Keyhole; fix this error and repeat the command: \
             {failure}"
        ))
    })?;
    retire(&mut reconciler, &model.name, |service| {
        !used.iter().any(|volume| is_volume_of(volume, service))
    })
    .await?;
    if !removes_secrets {
        return Ok(());
    }
    if let Some(full_config) = full_config
        && !model.services.is_empty()
    {
        resolver.find_files(&full_config).await?;
    }
    remove_secrets(session, reconciler, &resolver, &model, &config).await
}

/// Also removes the rotations of the project's databases.
async fn remove_secrets(
    session: &DockerSession,
    mut reconciler: Reconciler<'_>,
    resolver: &ComposeResolver,
    model: &ProjectModel,
    config: &Value,
) -> Result<(), Failure> {
    let named = &resolver.command_line.services;
    let sources = own_sources(model, named);
    let mut request = DockerRequest {
        owner: Owner::Project(model.name.clone()),
        secrets: Vec::new(),
        services: Vec::new(),
    };
    // A secret whose value cannot be read is kept.
    let variables =
        ProjectVariables::fetch(resolver, sources.values().copied()).await.unwrap_or_default();
    let mut values = SecretValues::new();
    for (name, source) in sources {
        let trigger = UpdateTrigger::Deploy;
        request.secrets.push(values::wanted(resolver, name, source, FileAccess::DEFAULT, trigger));
        // A pipe could block, and would have nothing for the next `up`.
        let is_readable = source
            .path()
            .is_none_or(|path| std::fs::metadata(path).is_ok_and(|file| file.is_file()));
        if is_readable && let Ok(Some(value)) = values::read(&variables, name, source) {
            values.insert(name.clone(), value);
        }
    }
    checkout::observe(&mut reconciler, resolver, &request).await?;
    let facts = reconciler.facts_for_removal(&request, &values).await?;
    let mut reasons_to_keep = plan::removals(&request, &facts);

    let all_secrets = reconciler
        .manager
        .api
        .list_secrets(v1::ListObjectsRequest::default())
        .await?
        .into_inner()
        .secrets;
    let mut secrets = Vec::from_iter(all_secrets.iter().filter(|secret| {
        secret.labels.get(PROJECT_LABEL) == Some(&model.name) && !is_external(config, &secret.name)
    }));
    // A template has to be removed before its inputs.
    secrets.sort_by_key(|secret| !secret.templates.is_empty());
    for v1::SecretInfo { id, name, is_result, .. } in secrets {
        let reason_to_keep = match reasons_to_keep.remove(id) {
            Some(reason) => reason,
            None if !named.is_empty() => continue,
            // A template has no value of its own, and would hold its inputs back.
            None if *is_result => None,
            None => Some("no compose file of this command gives it a value".to_owned()),
        };
        match reason_to_keep {
            Some(reason) => session.note(&format!("Kept secret {name}, because {reason}.")),
            None => session.warn_if_failed(reconciler.remove_secret(id).await),
        }
    }

    let databases = model.services.values().flatten().flat_map(|service| service.databases());
    let named_databases = databases.filter(|database| named.contains(&database.service));
    let rotations = Vec::from_iter(named_databases.map(|database| &database.secret));
    let is_meant = |secret: &_| named.is_empty() || rotations.contains(&secret);
    database::remove_unused(session, &model.name, &all_secrets, is_meant).await
}

/// The secrets that only the `named` services have. No name stands for all services.
fn own_sources<'a>(
    model: &'a ProjectModel,
    named: &[String],
) -> BTreeMap<&'a String, &'a ValueSource> {
    let mut own = BTreeMap::new();
    let mut shared = Vec::new();
    for (name, service) in &model.services {
        let sources = service.iter().flat_map(|service| &service.sources);
        if named.is_empty() || named.contains(name) {
            own.extend(sources);
        } else {
            shared.extend(sources.map(|(secret, _)| secret));
        }
    }
    own.retain(|secret, _| !shared.contains(secret));
    own
}
