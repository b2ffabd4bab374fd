//! The pins that keep a version in use which `--no-fallback` has marked.

use keyhole_domain::{SecretId, ServiceName, ValueKey};

use super::pinned_pairs::pins;
use crate::{Command, ScopedState};

/// The versions that the command pins anew, each with its service.
pub fn new_pins(scoped: ScopedState<'_>, command: &Command) -> Vec<(ServiceName, ValueKey)> {
    let (name, before, after) = match command {
        Command::ApplyServices { changes } => {
            let commands = changes.iter().map(|change| change.to_command());
            return commands.flat_map(|command| new_pins(scoped, &command)).collect();
        }
        Command::CreateService { name, spec, .. } => (name, pins(&[]), pins(&spec.grants)),
        Command::UpdateService { id, spec, .. } => {
            let Some(old) = scoped.service(*id) else { return Vec::new() };
            (&old.name, pins(&old.spec.request().grants), pins(&spec.grants))
        }
        Command::RollbackService { id } => {
            let Some(old) = scoped.service(*id) else { return Vec::new() };
            let Some(previous) = &old.previous else { return Vec::new() };
            (&old.name, pins(&old.spec.request().grants), pins(&previous.request().grants))
        }
        _ => return Vec::new(),
    };
    let added = after.difference(&before).map(|&(secret, version)| ValueKey { secret, version });
    added.map(|pin| (name.clone(), pin)).collect()
}

/// One warning for each pin that still delivers a leaked version of these secrets.
pub fn remaining_pins(scoped: ScopedState<'_>, secrets: &[SecretId]) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in scoped.state.services().values().filter_map(|any| scoped.service(any.id)) {
        for (secret, version) in pins(&service.spec.request().grants) {
            let pin = ValueKey { secret, version };
            if scoped.state.contains_leak(pin)
                && scoped.state.with_inputs(pin).any(|part| secrets.contains(&part.secret))
            {
                warnings.extend(pin_warning(scoped, &service.name, pin));
            }
        }
    }
    warnings
}

pub fn pin_warning(
    scoped: ScopedState<'_>,
    service: &ServiceName,
    pin: ValueKey,
) -> Option<String> {
    let secret = scoped.secret(pin.secret)?;
    Some(format!(
        "service {service} is pinned to version {} of {}, whose value is marked as leaked; to \
         follow the current version, write version=current",
        pin.version, secret.name
    ))
}
