//! What one `stack deploy` remembers of its templates, from one request of Docker's client to the next.

use std::collections::BTreeMap;

use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use serde_json::Value;

use crate::http::{refused, text};
use crate::plan::Owner;

/// What Docker's client has sent of a stack's templates and their inputs.
#[derive(Debug, Default)]
pub(crate) struct StackTemplates {
    /// Templates deferred until all other secrets of the stack exist.
    pub(crate) deferred: Vec<SwarmTemplate>,
    /// The stack of each template, and the secrets as its text names them.
    pub(crate) inputs: BTreeMap<String, (String, Vec<String>)>,
    /// The secrets that a dry run would have written. It does not see a value from standard input.
    pub(crate) simulated: BTreeMap<String, Option<SecretBytes>>,
}

impl StackTemplates {
    /// The Swarm looks for an input among the targets of a service, and Keyhole among the names. This refuses
    /// the secrets of a service for which the two would differ.
    pub(crate) fn check_targets(&self, secrets: &[Value]) -> Result<(), Failure> {
        for template in secrets.iter().map(|secret| text(&secret["SecretName"])) {
            let Some((stack, inputs)) = self.inputs.get(template) else { continue };
            for secret in secrets {
                let name = text(&secret["SecretName"]);
                let target = text(&secret["File"]["Name"]);
                let short = name.trim_prefix(&format!("{stack}_"));
                if inputs.iter().any(|input| input == target) && ![name, short].contains(&target) {
                    return Err(refused(&format!(
                        "template {template}: {target:?} is a target, but Keyhole's templates \
                         refer to secrets by name: write {{{{ secret {short:?} }}}}"
                    )));
                }
            }
        }
        Ok(())
    }
}

/// A template that Docker's client has sent.
#[derive(Debug)]
pub(crate) struct SwarmTemplate {
    pub(crate) owner: Owner,
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The secrets as the text names them.
    pub(crate) inputs: Vec<String>,
    pub(crate) text: SecretBytes,
}
