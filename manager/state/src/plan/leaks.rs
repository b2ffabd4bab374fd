//! Warns before a rollback or a pin brings back a version that `--no-fallback` has marked, and of
//! the pins that keep one in use.

use keyhole_domain::{SecretId, ServiceName, ValueKey};

use super::pinned_pairs::pins;
use crate::{Command, ScopedState, State};

pub fn rollback_warning(state: &State, target: ValueKey) -> Option<String> {
    // A rollback of a template renders it from the current inputs, so only its own mark counts.
    let secret = state.secrets().get(&target.secret)?;
    secret.versions.get(target.version)?.is_leaked.then(|| {
        format!(
            "version {} of {} is marked as leaked, and its services get it again until you rotate \
             it to a new value",
            target.version, secret.name
        )
    })
}

/// One warning for each leaked version that the command pins anew.
pub fn pin_warnings(scoped: ScopedState<'_>, command: &Command) -> Vec<String> {
    let (name, before, after) = match command {
        Command::ApplyServices { changes } => {
            let commands = changes.iter().map(|change| change.to_command());
            return commands.flat_map(|command| pin_warnings(scoped, &command)).collect();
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
    added.filter_map(|pin| pin_warning(scoped, name, pin)).collect()
}

/// One warning for each pin that still delivers a leaked version of these secrets.
pub fn remaining_pins(scoped: ScopedState<'_>, secrets: &[SecretId]) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in scoped.state.services().values().filter_map(|any| scoped.service(any.id)) {
        for (secret, version) in pins(&service.spec.request().grants) {
            let pin = ValueKey { secret, version };
            if scoped.state.with_inputs(pin).any(|part| secrets.contains(&part.secret)) {
                warnings.extend(pin_warning(scoped, &service.name, pin));
            }
        }
    }
    warnings
}

fn pin_warning(scoped: ScopedState<'_>, service: &ServiceName, pin: ValueKey) -> Option<String> {
    if !scoped.state.contains_leak(pin) {
        return None;
    }
    let secret = scoped.secret(pin.secret)?;
    Some(format!(
        "service {service} is pinned to version {} of {}, whose value is marked as leaked; to \
         follow the current version, write version=current",
        pin.version, secret.name
    ))
}
