//! What one `stack deploy` remembers of its templates, from one request of Docker's client to the next.

use std::collections::BTreeMap;

use keyhole_secmem::SecretBytes;
use serde_json::Value;

use super::http::{refused, text};
use super::plan::Owner;
use crate::terminal::failure::Failure;

/// What Docker's client has sent of a stack's templates and their inputs.
#[derive(Debug, Default)]
pub(super) struct StackTemplates {
    /// They wait until all other secrets of the stack are there.
    pub(super) waiting: Vec<SwarmTemplate>,
    /// The stack of each template, and the secrets as its text names them.
    pub(super) inputs: BTreeMap<String, (String, Vec<String>)>,
    /// The secrets that a rehearsal has pretended to write. It does not see a value from standard input.
    pub(super) rehearsed: BTreeMap<String, Option<SecretBytes>>,
}

impl StackTemplates {
    /// The Swarm looks for an input among the targets of a service, and Keyhole among the names. This refuses
    /// the secrets of a service for which the two would differ.
    pub(super) fn check_targets(&self, secrets: &[Value]) -> Result<(), Failure> {
        for template in secrets.iter().map(|it| text(&it["SecretName"])) {
            let Some((stack, inputs)) = self.inputs.get(template) else { continue };
            for secret in secrets {
                let name = text(&secret["SecretName"]);
                let target = text(&secret["File"]["Name"]);
                let short = name.strip_prefix(&format!("{stack}_")).unwrap_or(name);
                if inputs.iter().any(|input| input == target) && ![name, short].contains(&target) {
                    return Err(refused(&format!(
                        "template {template}: {target:?} is a target, and Keyhole goes by the names of secrets: write \
                         {{{{ secret {short:?} }}}}"
                    )));
                }
            }
        }
        Ok(())
    }
}

/// A template that Docker's client has sent.
#[derive(Debug)]
pub(super) struct SwarmTemplate {
    pub(super) owner: Owner,
    pub(super) name: String,
    pub(super) labels: BTreeMap<String, String>,
    /// The secrets as the text names them.
    pub(super) inputs: Vec<String>,
    pub(super) text: SecretBytes,
}
