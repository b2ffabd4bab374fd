//! Secrets with `template_driver`.
//!
//! Docker's client creates the secrets of a stack in any order. Invariant: a stack's template is written only when
//! the client lists the secrets for a service, so that `pw` cannot find another secret before `STACK_pw` is there.

use std::collections::BTreeMap;

use keyhole_domain::ParsedTemplate;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use serde_json::Value;

use super::http::{refused, text};
use super::plan::Owner;
use super::reconcile::Reconciler;
use super::session::DockerSession;
use super::spec;
use crate::client::secrets::apply;
use crate::terminal::failure::Failure;

/// A template that Docker's client has sent.
#[derive(Debug)]
pub(super) struct SwarmTemplate {
    owner: Owner,
    name: String,
    labels: BTreeMap<String, String>,
    /// The secrets as the text names them.
    inputs: Vec<String>,
    text: SecretBytes,
}

/// Checks a template, and writes it or lets it wait. Returns its id, which is empty in the second case.
pub(super) async fn take(
    session: &DockerSession,
    spec: &Value,
    labels: BTreeMap<String, String>,
    value: Option<SecretBytes>,
) -> Result<String, Failure> {
    let name = text(&spec["Name"]).to_owned();
    if text(&spec["Templating"]["Name"]) != "golang" {
        return Err(refused(&format!("secret {name}: the only template_driver is golang")));
    }
    let parsed = ParsedTemplate::parse(value.as_ref().map_or(&[], SecretBytes::as_slice));
    let parsed = parsed.map_err(|error| refused(&format!("template {name}, {error}")))?;
    let inputs = parsed.inputs.iter().map(ToString::to_string).collect();
    if session.rehearsal.is_some() {
        return Ok(String::new());
    }
    let text =
        value.ok_or_else(|| refused(&format!("secret {name} has no value: give it in Data")))?;
    let template = SwarmTemplate { owner: spec::owner(spec), name, labels, inputs, text };
    if matches!(template.owner, Owner::Stack(_)) {
        session.templates.lock().push(template);
        return Ok(String::new());
    }
    template.write(session).await
}

/// Writes the templates that wait.
pub(super) async fn write_waiting(session: &DockerSession) -> Result<(), Failure> {
    let waiting = std::mem::take(&mut *session.templates.lock());
    for template in waiting {
        template.write(session).await?;
    }
    Ok(())
}

impl SwarmTemplate {
    async fn write(self, session: &DockerSession) -> Result<String, Failure> {
        let mut keyhole = Reconciler::connect(session).await?;
        let mut input_names = BTreeMap::new();
        if let Owner::Stack(stack) = &self.owner {
            for input in self.inputs {
                let own = keyhole.secret(&format!("{stack}_{input}")).await?;
                input_names.extend(own.map(|secret| (input, secret.name)));
            }
        }
        let request = v1::ApplySecretsRequest {
            template: true,
            labels: self.labels,
            input_names,
            ..Default::default()
        };
        let applied = apply(&mut keyhole.manager, [Ok((self.name, self.text))], request).await?;
        applied.iter().for_each(|it| keyhole.report(it));
        Ok(applied.into_iter().map(|it| it.secret.id).collect())
    }
}
