//! Renders the results of templates for the services that have fallen back.

use keyhole_domain::{ServiceId, ValueKey, Version};
use keyhole_render::TemplateRenderError;
use keyhole_state::{Command, FallbackResult, RenderedResult, RotateItem, State};
use tonic::Status;

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::seal::OpaqueValue;
use crate::status::internal;
use crate::values::{open_template, run_blocking, seal_for_log, sealing_key, stored_value};

struct DueResult {
    service: ServiceId,
    /// The result, with its current version.
    current: ValueKey,
    /// The version that the service has now.
    served: Version,
    last: Version,
    inputs: Vec<ValueKey>,
}

/// Renders all results that are due. After an error, the leader's next round tries again.
pub(super) async fn render_due(manager: &Manager, by: &Authorized<OwnWork>) -> Result<(), Status> {
    while let Some(due) = manager.view(by, next_due) {
        let result = run_blocking(|| due.result(manager, by))?;
        let DueResult { service, last, inputs, .. } = due;
        let rendered = FallbackResult { service, last, inputs, result };
        manager.propose(by, Command::RenderFallback(rendered.into())).await?;
    }
    Ok(())
}

fn next_due(state: &State) -> Option<DueResult> {
    state.fallbacks().find_map(|(service, _)| {
        let (result, inputs) = state.unrendered_results(service).next()?;
        Some(DueResult {
            service: service.id,
            current: ValueKey { secret: result.id, version: result.current },
            served: service.fallback_version(result.id).unwrap_or(result.current),
            last: result.last,
            inputs,
        })
    })
}

impl DueResult {
    fn result(
        &self,
        manager: &Manager,
        by: &Authorized<OwnWork>,
    ) -> Result<RenderedResult, Status> {
        let Some(value) = self.render(manager, by)? else {
            return Ok(RenderedResult::Unchanged(self.current));
        };
        let id = self.current.secret;
        // A new number for the same bytes would restart the healthy replicas.
        for version in [self.served, self.current.version] {
            if stored_value(manager, by, id, version)?.is_some_and(|stored| stored == value) {
                return Ok(RenderedResult::Unchanged(ValueKey { secret: id, version }));
            }
        }
        let version = self.last.next();
        let key = ValueKey { secret: id, version };
        let value = seal_for_log(&sealing_key(manager, by)?, key, value, None)?;
        Ok(RenderedResult::Changed(RotateItem { id, version, value }))
    }

    /// `None` if the template needs something that only the current version has, such as a new field.
    fn render(
        &self,
        manager: &Manager,
        by: &Authorized<OwnWork>,
    ) -> Result<Option<OpaqueValue>, Status> {
        let removed = || Status::aborted("a template or its input has just been removed");
        let text =
            manager.view(by, |state| Some(state.template(self.current.secret)?.text.clone()));
        let text = open_template(manager, by, self.current.secret, &*text.ok_or_else(removed)?)?;
        let template =
            text.parse().map_err(|error| internal("cannot read a stored template", error))?;
        let open = |number: usize| {
            let input = self.inputs.get(number).ok_or_else(removed)?;
            stored_value(manager, by, input.secret, input.version)?.ok_or_else(removed)
        };
        match template.render(open) {
            Ok(rendered) => Ok(Some(rendered.value)),
            Err(TemplateRenderError::Value(..)) => Ok(None),
            Err(TemplateRenderError::Input(status)) => Err(status),
            Err(TemplateRenderError::Lock(error)) => {
                Err(internal("cannot render a template", error))
            }
        }
    }
}
