//! An attached `up` exits when all its containers are down, even if only for a restart.

use keyhole_domain::OnRotate;
use serde_json::Value;

use super::args::ComposeArgs;
use super::model::{ComposeService, ProjectModel};

/// The services, by their names in Keyhole, whose restart could end this command.
pub(super) fn fragile_services(
    command_line: &ComposeArgs,
    config: &Value,
    model: &ProjectModel,
) -> Vec<String> {
    if command_line.verb != "up" || command_line.is_detached_up() {
        return Vec::new();
    }
    let is_partial =
        !command_line.services.is_empty() || command_line.has_flag(&["--attach", "--no-attach"]);
    let aborts = command_line.has_flag(&[
        "--abort-on-container-exit",
        "--abort-on-container-failure",
        "--exit-code-from",
    ]);
    let mut services = config["services"].as_object().into_iter().flatten();
    if !is_partial && !aborts && services.any(|(name, service)| stays_up(name, service, model)) {
        return Vec::new();
    }
    let restarted = model.services.values().flatten().filter(|service| restarts(service));
    restarted.map(|service| service.name_in_keyhole.clone()).collect()
}

fn restarts(service: &ComposeService) -> bool {
    service
        .record
        .on_rotate
        .as_ref()
        .is_some_and(|action| action.parse().is_ok_and(OnRotate::is_restart))
}

/// Whether a service has a container that keeps the command running through any rotation.
fn stays_up(name: &str, service: &Value, model: &ProjectModel) -> bool {
    let replicas =
        service["deploy"]["replicas"].as_u64().or(service["scale"].as_u64()).unwrap_or(1);
    if replicas == 0 || service["attach"] == false || !service["profiles"].is_null() {
        return false;
    }
    if let Some(Ok(own)) = model.services.get(name)
        && restarts(own)
    {
        return (1..replicas).contains(&own.record.parallelism.unwrap_or(1).into());
    }
    let mut databases = model.services.values().flatten().flat_map(ComposeService::databases);
    ["always", "unless-stopped"].iter().any(|policy| service["restart"] == *policy)
        || databases.any(|database| database.service == name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_unit_is_needed_only_if_nothing_keeps_compose_running() {
        for (command, replicas, policy, is_fragile) in [
            ("up", 1, "no", true),
            ("up -d", 1, "no", false),
            ("up", 2, "no", false),
            ("up", 1, "always", false),
            ("up web", 1, "always", true),
            ("up --exit-code-from=web", 2, "always", true),
        ] {
            let web = json!({"x-keyhole": {"on-rotate": "restart"}, "scale": replicas});
            let config =
                json!({"name": "shop", "services": {"web": web, "other": {"restart": policy}}});
            let command_line =
                ComposeArgs::parse(&Vec::from_iter(command.split(' ').map(Into::into)));
            let found =
                fragile_services(&command_line, &config, &ProjectModel::from_config(&config));
            assert_eq!(found == ["shop_web"], is_fragile, "{command} {config}");
        }
    }
}
