//! Secrets with `template_driver`.
//!
//! Docker's client creates the secrets of a stack in any order. Invariant: a stack's template is written only when
//! the client lists the secrets for a service, so that `pw` cannot find another secret before `STACK_pw` is there.

use std::collections::BTreeMap;

use keyhole_client::secrets::apply;
use keyhole_domain::{ParsedTemplate, TemplatePart};
use keyhole_proto::v1;
use keyhole_render::{TemplateRenderError, render_template};
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use serde_json::Value;

use crate::http::{refused, text};
use crate::plan::Owner;
use crate::reconcile::Reconciler;
use crate::session::DockerSession;
use crate::spec;
use crate::stack_templates::SwarmTemplate;

/// Validates and writes a template, and returns its id. `None` if the write is deferred or simulated.
pub(crate) async fn submit(
    session: &DockerSession,
    spec: &Value,
    labels: BTreeMap<String, String>,
    value: Option<SecretBytes>,
) -> Result<Option<String>, Failure> {
    let name = text(&spec["Name"]).to_owned();
    if text(&spec["Templating"]["Name"]) != "golang" {
        return Err(refused(&format!(
            "secret {name}: the only supported template_driver is golang"
        )));
    }
    let parsed = ParsedTemplate::parse(value.as_ref().map_or(&[], SecretBytes::as_slice));
    let parsed = parsed.map_err(|error| refused(&format!("template {name}, {error}")))?;
    let inputs = parsed.inputs.iter().map(ToString::to_string).collect();
    let text = match value {
        Some(text) => text,
        None if session.dry_run.is_some() => return Ok(None),
        None => return Err(refused(&format!("secret {name} has no value: set the Data field"))),
    };
    let template = SwarmTemplate { owner: spec::owner(spec), name, labels, inputs, text };
    let Owner::Stack(stack) = &template.owner else { return template.write(session).await };
    let mut templates = session.templates.lock();
    templates.inputs.insert(template.name.clone(), (stack.to_string(), template.inputs.clone()));
    templates.deferred.push(template);
    Ok(None)
}

pub(crate) async fn write_deferred(session: &DockerSession) -> Result<(), Failure> {
    let deferred = std::mem::take(&mut session.templates.lock().deferred);
    for template in deferred {
        template.write(session).await?;
    }
    Ok(())
}

impl SwarmTemplate {
    async fn write(self, session: &DockerSession) -> Result<Option<String>, Failure> {
        let mut reconciler = Reconciler::connect(session).await?;
        let mut input_names = BTreeMap::new();
        if let Owner::Stack(stack) = &self.owner {
            for input in &self.inputs {
                let qualified_name = format!("{stack}_{input}");
                let is_simulated = session.templates.lock().simulated.contains_key(&qualified_name);
                if is_simulated || reconciler.secret(&qualified_name).await?.is_some() {
                    input_names.insert(input.clone(), qualified_name);
                }
            }
        }

        if session.dry_run.is_some() {
            let names: Vec<&str> = self
                .inputs
                .iter()
                .map(|input| input_names.get(input).unwrap_or(input).as_str())
                .collect();
            self.check_rendering(session, &mut reconciler, &names).await?;
            return Ok(None);
        }

        let request = v1::ApplySecretsRequest {
            template: true,
            labels: self.labels,
            input_names,
            ..Default::default()
        };
        let applied = apply(&mut reconciler.manager, [Ok((self.name, self.text))], request)
            .await
            .map_err(crate::reconcile::add_remedy)?;
        for result in &applied {
            reconciler.report(result);
        }
        Ok(Some(applied.into_iter().map(|result| result.secret.id).collect()))
    }

    /// Checks that these inputs exist, and renders the template locally with the stack's values, which
    /// the managers do not have yet.
    async fn check_rendering(
        &self,
        session: &DockerSession,
        reconciler: &mut Reconciler<'_>,
        names: &[&str],
    ) -> Result<(), Failure> {
        let name = &self.name;
        for input in names {
            let is_simulated = session.templates.lock().simulated.contains_key(*input);
            if !is_simulated && reconciler.secret(input).await?.is_none() {
                let reason = format!("template {name}: secret {input} not found: create it first");
                return Err(refused(&reason));
            }
        }

        let templates = session.templates.lock();
        let value = |input: usize| templates.simulated.get(names[input])?.as_ref();
        let mut template = ParsedTemplate::parse(self.text.as_slice()).map_err(Failure::new)?;
        template.parts.retain(|part| match part {
            TemplatePart::Value(placeholder) => value(placeholder.input).is_some(),
            TemplatePart::Text(_) => false,
        });
        let copy = |input| SecretBytes::concat(&[value(input).map_or(&[], SecretBytes::as_slice)]);
        match render_template(&template, copy) {
            Ok(_) => Ok(()),
            Err(TemplateRenderError::Value(placeholder, fault)) => Err(refused(&format!(
                "{}: template {name}, line {}: the value {fault}",
                names[placeholder.input], placeholder.line
            ))),
            Err(TemplateRenderError::Input(error) | TemplateRenderError::Lock(error)) => {
                Err(Failure::new(error))
            }
        }
    }
}
