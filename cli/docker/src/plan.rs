//! The rules of `keyhole docker`. [`plan`] takes what Docker wants and what Keyhole has, and returns the
//! changes. It does no I/O, so a refusal comes before the first change.
//!
//! 1. A project changes only what it owns.
//! 2. A secret is updated only when its file has changed, in a place that may change it. Only a
//!    manager can compare values.
//! 3. A container keeps the grants that it was started with, until it stops.
//! 4. What an operator set in Keyhole stays.
//! 5. The container finds what it would find under Docker, or the command refuses.

mod grants;
mod machines;
mod places;
mod secrets;
mod services;
#[cfg(test)]
mod tests;
mod types;
mod values;

pub(crate) use places::{ADMIT_VARIABLE, is_on};
pub(crate) use secrets::{candidates, comparisons, former_name, owns_secret, removals};
pub(crate) use services::{release_from_kept, release_secret, restore, with_planned_windows};
pub(crate) use types::*;
pub(crate) use values::refusal_label;

/// Computes the steps that bring Keyhole to the state that Docker wants, in order.
pub(crate) fn plan(
    request: &DockerRequest,
    facts: &ClusterFacts,
) -> Result<Vec<PlanStep>, PlanRefusal> {
    let mut steps = Vec::new();
    let names = secrets::plan(request, facts, &mut steps)?;
    for service in &request.services {
        let mut service = service.clone();
        for file in &mut service.wanted.files {
            let Some(secret) = request.secrets.iter().find(|secret| secret.name == file.secret)
            else {
                if service.stage != ContainerStage::Removed {
                    secrets::check_external(&request.owner, &file.secret, facts)?;
                }
                continue;
            };
            file.access = file.access.overlay(secret.access, file.inherits);
            file.secret.clone_from(&names[&secret.name]);
        }
        services::plan(request, service, facts, &mut steps)?;
    }

    // A comparison can still refuse the command, so all of them come first.
    let (comparisons, changes): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|step| matches!(step, PlanStep::RequireSameValue { .. }));
    Ok(comparisons.into_iter().chain(changes).collect())
}
