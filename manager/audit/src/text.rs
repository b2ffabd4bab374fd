//! Renders events as text.

use std::fmt::{self, Display, Formatter};

use keyhole_state::local_author;

use super::event::{ChangeKind, Event, EventActor, Grant, Object, Refusal, RefusalKind, Token};
use super::value::SecretVersionRef;

impl Event {
    /// One text for each change.
    pub(super) fn details(&self) -> Vec<String> {
        self.facts
            .changes
            .iter()
            .map(|change| match (&change.service, &change.what) {
                (Some(service), what) if self.is_service_apply() => format!("{service}: {what}"),
                (service, what @ ChangeKind::TaskEnded { .. }) => {
                    format!("{what} of {}", service.as_deref().unwrap_or_default())
                }
                (_, what) => what.to_string(),
            })
            .collect()
    }

    /// The objects, the changes and the refusal in one line.
    pub(super) fn summary(&self) -> String {
        if self.is_comparison() {
            let outcomes = self.facts.objects.iter().map(|object| match object {
                Object::Unchanged(value) => format!("{} v{} matches", value.secret, value.version),
                other => format!("{other} differs"),
            });
            return joined(outcomes, ", ");
        }
        let objects = joined(&self.facts.objects, ", ");
        let mut details = self.details();
        if let Some(refusal) = &self.facts.refusal {
            details.push(format!("refused: {refusal}"));
        }
        match details.join("; ") {
            details if details.is_empty() => objects,
            details if objects.is_empty() => details,
            details => format!("{objects}: {details}"),
        }
    }
}

fn joined(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

impl Display for EventActor {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local { uid, login_uid, .. } => f.write_str(&local_author(*uid, *login_uid)),
            Self::Operator { name, subject: Some(subject), .. } => write!(f, "{subject} as {name}"),
            Self::Operator { id, name, .. } => f.write_str(if name.is_empty() { id } else { name }),
            Self::Node { id } => write!(f, "node {id:.12}"),
            Self::Joiner { address } => f.write_str(address),
            Self::Manager { member } => write!(f, "manager {member}"),
        }
    }
}

/// Such as `app.env v3 from db v2 and api_key v1`.
impl Display for SecretVersionRef {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} v{}", self.secret, self.version)?;
        if !self.inputs.is_empty() {
            write!(f, " from {}", joined(&self.inputs, " and "))?;
        }
        Ok(())
    }
}

impl Display for Object {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(secret) => f.write_str(&secret.name),
            Self::Version(value) => value.fmt(f),
            Self::Unchanged(value) => write!(f, "{} unchanged", value.secret),
            Self::Service(service) if service.name.is_empty() => f.write_str(&service.id),
            Self::Service(service) => f.write_str(&service.name),
            Self::Task { id, .. } => f.write_str(id),
            Self::Node(machine) | Self::Manager(machine) => {
                write_named(f, &machine.hostname, &machine.id)
            }
            Self::Operator { id, name, .. } => write_named(f, name, id),
            Self::Token(Token::Worker) => f.write_str("worker"),
            Self::Token(Token::Manager) => f.write_str("manager"),
            Self::Setting(text) | Self::Text(text) => f.write_str(text),
        }
    }
}

fn write_named(f: &mut Formatter<'_>, name: &Option<String>, id: &str) -> fmt::Result {
    match name {
        Some(name) => write!(f, "{name} ({id})"),
        None => f.write_str(id),
    }
}

impl Display for ChangeKind {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Created => f.write_str("created"),
            Self::Removed => f.write_str("removed"),
            Self::Granted(grant) => write!(f, "granted {grant}"),
            Self::Revoked(grant) => write!(f, "revoked {grant}"),
            Self::ItemAdded { list, item } => write!(f, "added {list} {item}"),
            Self::ItemRemoved { list, item } => write!(f, "removed {list} {item}"),
            Self::LabelSet { key } => write!(f, "set label {key}"),
            Self::LabelRemoved { key } => write!(f, "removed label {key}"),
            Self::Setting { name, value } => write!(f, "{name} {value}"),
            Self::OnRotate { before, after } => {
                let [before, after] =
                    [before, after].map(|action| action.as_deref().unwrap_or("none"));
                write!(f, "on-rotate: {before} → {after}")
            }
            Self::CanaryTask { task } => write!(f, "in task {task}"),
            Self::CanaryEnded(value) => {
                write!(f, "ended the canary of {} v{}", value.secret, value.version)
            }
            Self::InputDropped(secret) => write!(f, "dropped input {}", secret.name),
            Self::Synced { item } => write!(f, "from {item}"),
            Self::OriginRemoved => f.write_str("removed its origin"),
            Self::RolledBack { version } => write!(f, "back to v{version}"),
            Self::SecretRolledBack { secret, version } => {
                write!(f, "{} back to v{version}", secret.name)
            }
            Self::TaskEnded { task } => write!(f, "ended task {task}"),
            Self::NodeUpgraded { from_level } => write!(f, "upgraded from level {from_level}"),
            Self::TokenWithoutEnd => f.write_str("without an end"),
            Self::Text { text, .. } => f.write_str(text),
        }
    }
}

/// Such as `payroll as payroll, uid 0, mode 0444`.
impl Display for Grant {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.secret.name)?;
        if let Some(version) = self.pinned {
            write!(f, " v{version}")?;
        }
        if !self.inputs.is_empty() {
            write!(f, " (from {})", joined(self.inputs.iter().map(|input| &input.name), " and "))?;
        }
        write!(f, " as {}, uid {}", self.target, self.uid)?;
        if self.gid != 0 {
            write!(f, ", gid {}", self.gid)?;
        }
        write!(f, ", mode {:04o}", self.mode)?;
        if let Some(reads) = &self.reads {
            write!(f, ", reads {reads}")?;
        }
        if let Some(window) = &self.window {
            write!(f, ", window {window}")?;
        }
        Ok(())
    }
}

impl Display for Refusal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(text) = &self.text {
            return f.write_str(text);
        }
        if !self.users.is_empty() {
            return write!(f, "in use by {}", joined(&self.users, ", "));
        }
        f.write_str(match self.kind {
            RefusalKind::NotFound => "an object was not found",
            RefusalKind::AlreadyExists => "the name is taken",
            RefusalKind::FailedPrecondition => "the cluster's state did not allow it",
            RefusalKind::Aborted => "it conflicted with a concurrent change",
            RefusalKind::InvalidArgument => "the request is invalid",
            RefusalKind::ResourceExhausted => "a limit was reached",
            RefusalKind::PermissionDenied => "permission denied",
            RefusalKind::Unknown => "only a viewer without a scope sees the reason",
        })
    }
}
