//! The error messages of refused commands. Unlike the `Display` texts, they are not compared with
//! the audit log, so they can be reworded.

use super::Rejection;

impl Rejection {
    /// The error message for the caller.
    pub fn message(&self) -> String {
        match self {
            Self::NoMember { id } => {
                format!("no manager has the id {id}; see 'keyhole manager ls'")
            }
            Self::KeyringRaced { .. } => String::from(
                "the cluster's keys or managers changed during the key rotation; try again",
            ),
            Self::CaRaced { .. } => String::from(
                "the root CA or the managers changed during the CA rotation; try again",
            ),
            Self::StoreKeysRaced { .. } => String::from(
                "the database keys or the managers changed during the key rotation; try again",
            ),
            Self::AuditHeadRegressed { member, seq, noted } => format!(
                "the audit log of manager {member} ends at line {seq}, but it had {noted} lines \
                 before: its files were truncated or replaced by older copies; run 'keyhole audit \
                 verify' on that manager"
            ),
            Self::TooManyTasks { node, limit } => {
                format!("node {node} has reached the limit of {limit} tasks; stop some of them")
            }
            Self::LevelRaced => String::from(
                "a manager joined or left during the check of supported cluster levels; run the \
                 command again",
            ),
            Self::NoSource { name } => format!(
                "secret {name} has no rotator to generate a new value: keyhole secret rotate \
                 {name} FILE"
            ),
            Self::IsResult { name } => format!(
                "secret {name} is rendered from a template: change one of its inputs, or replace \
                 the template with 'keyhole secret apply --template {name} FILE'"
            ),
            Self::ResultAsInput { name } => format!(
                "secret {name} is rendered from a template, so it cannot be an input: use that \
                 template's inputs instead"
            ),
            Self::TooManyResults { name } => format!(
                "secret {name} can be an input of at most 1,000 templates, which may render to 8 \
                 MiB in total: remove some of them"
            ),
            Self::ResultsTooLarge => String::from(
                "rendered secrets are limited to 8 MiB per command and per input: use shorter \
                 values, or rotate fewer secrets together",
            ),
            Self::InputRevoked { name, version } => format!(
                "version {version} of secret {name} contains a credential that was revoked at its \
                 source: pin a newer version"
            ),
            Self::StaleRun { name } => format!(
                "secret {name}: a newer rotator run has started, so this run's credential is not \
                 used"
            ),
            Self::CredentialName { limit } => format!(
                "a credential's name at its source must have 1 to {limit} bytes, without control \
                 characters"
            ),
            Self::StillCurrent { name, version } => format!(
                "version {version} of secret {name} is current, so its credential cannot be \
                 revoked"
            ),
            Self::StillPinned { name, version } => format!(
                "a service pins version {version} of secret {name}, so its credential cannot be \
                 revoked"
            ),
            Self::CredentialRevoked { name, version } => format!(
                "the credential of version {version} of secret {name} was revoked at its source; \
                 to generate a new credential: keyhole secret rotate {name}"
            ),
            Self::HasOrigin { name, origin } => format!(
                "secret {name} comes from {origin}: change it in the external store, or detach it \
                 with 'keyhole secret update --origin-rm {name}'"
            ),
            Self::NameTaken { name, why } => format!("secret {name} is not synced, because {why}"),
            Self::StampRaced { item } => format!(
                "{item} was written by another run during this sync; the next sync will retry"
            ),
            Self::InvalidCanaryTask { task, why } => {
                format!("task {task} cannot be a canary, because {why}")
            }
            Self::CanaryCount { limit } => {
                format!("a canary needs 1 to {limit} tasks: choose them with --canary-task")
            }
            Self::NotCanaryVersion { name, version, current } => format!(
                "version {version} of secret {name} is no longer a canary version, and version \
                 {current} is current"
            ),
            Self::IsCanaryVersion { name, version } => format!(
                "version {version} of secret {name} is a canary version: make it current with \
                 'keyhole secret rollback --to {version} {name}'"
            ),
            _ => self.to_string(),
        }
    }
}
