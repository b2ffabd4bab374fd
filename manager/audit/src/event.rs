//! The data model of audit events.
//!
//! Invariant: an event never contains a secret value. The name of a secret or service appears only
//! in a field that is meant for it, or in text that [`scope`](super::scope) removes.

use std::borrow::Cow;
use std::collections::BTreeSet;

use keyhole_state::Actor;
use serde::{Deserialize, Serialize};

use super::undo::Undo;
use super::value::{SecretRef, SecretVersionRef};

/// The length limit for an unauthenticated caller's address.
const MAX_ADDRESS_CHARS: usize = 500;

/// A command, or a request that one manager handled locally.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The command's index in the Raft log. 0 for a request that is not in the log.
    pub index: u64,
    /// Nanoseconds since the Unix epoch, by the receiving manager's clock.
    pub at: u64,
    pub actor: EventActor,
    /// The Raft id of the receiving manager, or 0 if unknown.
    pub via: u64,
    /// The operation, as `object.verb`.
    pub action: Cow<'static, str>,
    pub facts: Facts,
    /// The values that the caller has sent.
    pub written: Vec<SecretVersionRef>,
    /// How the files of tasks have changed.
    pub undo: Undo,
    pub format: Format,
    /// Whether the command is so old that a release may have logged it without facts.
    pub may_predate_facts: bool,
}

/// The formats in which a line can be read. Only the last one is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Releases before 0.3 wrote only the objects.
    ObjectsOnly,
    /// Below cluster level 3, the facts are written as text.
    Text,
    /// The line also has [`Facts`].
    Typed,
}

/// The caller of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub enum EventActor {
    Local {
        uid: u32,
        gid: u32,
        pid: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        login_uid: Option<u32>,
    },
    Operator {
        id: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subject: Option<Box<keyhole_domain::LoginSubject>>,
    },
    Node {
        id: String,
    },
    Joiner {
        address: String,
    },
    Manager {
        member: u64,
    },
}

/// The typed part of an event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// The objects that the command refers to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<Object>,
    /// What the command changed, or would have changed had it not been refused.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Change>,
    /// The secrets involved, including the inputs of granted template results.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretRef>,
    /// `None` if the command succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<Refusal>,
    /// Where an operator's command may have sent secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRef {
    /// Empty in legacy lines.
    pub id: String,
    /// Empty if there is no such service.
    pub name: String,
}

/// A node or a manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRef {
    /// The id in its certificate.
    pub id: String,
    /// `None` if there is no such machine.
    pub hostname: Option<String>,
}

/// The role and the scope of an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// Spelled as for `operator create --role`.
    pub role: String,
    /// The patterns for secrets.
    pub secrets: Vec<String>,
    /// The patterns for services.
    pub services: Vec<String>,
}

/// Who may join with a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Token {
    /// Nodes.
    Worker,
    /// Managers.
    Manager,
}

/// An object that a command refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Object {
    Secret(SecretRef),
    Version(SecretVersionRef),
    /// The caller has sent the value that this version already has.
    Unchanged(SecretVersionRef),
    Service(ServiceRef),
    Task {
        id: String,
        service: ServiceRef,
    },
    Node(MachineRef),
    Manager(MachineRef),
    Operator {
        id: String,
        name: Option<String>,
        rights: Option<Rights>,
    },
    Token(Token),
    /// A number, a word or a key, such as `epoch 2`.
    Setting(String),
    /// Free text, which may name anything.
    Text(String),
}

/// One thing that a command has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The name of the service that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    pub what: ChangeKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    Created,
    Removed,
    Granted(Grant),
    Revoked(Grant),
    /// A constraint, a pod pattern or the label of a node.
    ItemAdded {
        list: String,
        item: String,
    },
    ItemRemoved {
        list: String,
        item: String,
    },
    /// Label values are omitted, because they can be long and may contain anything.
    LabelSet {
        key: String,
    },
    LabelRemoved {
        key: String,
    },
    Setting {
        name: String,
        value: String,
    },
    /// From cluster level 7 on. Before, it is a label.
    OnRotate {
        before: Option<String>,
        after: Option<String>,
    },
    CanaryTask {
        task: String,
    },
    /// A command other than a verdict cancelled this canary version.
    CanaryEnded(SecretVersionRef),
    InputDropped(SecretRef),
    Synced {
        item: String,
    },
    OriginRemoved,
    RolledBack {
        version: u64,
    },
    /// One of several secrets of a rollback.
    SecretRolledBack {
        secret: SecretRef,
        version: u64,
    },
    TaskEnded {
        task: String,
    },
    NodeUpgraded {
        from_level: u32,
    },
    TokenWithoutEnd,
    /// Free text, which may mention any name. `secrets` lists the secrets that it concerns.
    Text {
        text: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        secrets: Vec<SecretRef>,
    },
}

/// A grant of a secret to a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub secret: SecretRef,
    /// The current and former inputs of the secret's template.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<SecretRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<u64>,
    pub target: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<String>,
}

/// Why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub kind: RefusalKind,
    /// The first services or templates that still use the secret.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<Object>,
    /// The error message, which the line stores as `why`.
    #[serde(skip)]
    pub text: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalKind {
    NotFound,
    AlreadyExists,
    FailedPrecondition,
    Aborted,
    InvalidArgument,
    ResourceExhausted,
    PermissionDenied,
    /// Legacy lines do not record the kind.
    Unknown,
}

/// A delivery path that an operator may have redirected to a machine of their choice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Route {
    /// The service with this name.
    Service(String),
    /// The node with this id.
    Node(String),
    /// The result or rolled-back secret with this id, whichever service gets it later.
    Result(String),
    /// Legacy lines do not record all routes.
    Unknown,
}

impl Event {
    /// An event without facts.
    pub fn new(
        index: u64,
        at: u64,
        actor: EventActor,
        action: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            index,
            at,
            actor,
            via: 0,
            action: action.into(),
            facts: Facts::default(),
            written: Vec::new(),
            undo: Undo::default(),
            format: Format::Typed,
            may_predate_facts: false,
        }
    }

    /// Whether this is one command for several services.
    pub(super) fn is_service_apply(&self) -> bool {
        self.action == "service.apply"
    }

    /// Whether this is `secret compare`, or a dry run that has compared values.
    pub(super) fn is_comparison(&self) -> bool {
        self.action == "secret.compare" && self.succeeded()
    }

    pub(super) fn succeeded(&self) -> bool {
        self.facts.refusal.is_none()
    }

    /// The services and the secrets that they have gained. Other options do not make a grant new.
    pub(super) fn new_grants(&self) -> BTreeSet<(&str, &SecretRef)> {
        let (mut granted, mut revoked) = (BTreeSet::new(), BTreeSet::new());
        for Change { service, what } in &self.facts.changes {
            match (service, what) {
                (Some(service), ChangeKind::Granted(grant)) if self.succeeded() => {
                    granted.insert((service.as_str(), &grant.secret));
                }
                (Some(service), ChangeKind::Revoked(grant)) => {
                    revoked.insert((service.as_str(), &grant.secret));
                }
                _ => {}
            }
        }
        &granted - &revoked
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut SecretVersionRef> {
        let grants = self.undo.grants.iter_mut();
        let granted = grants.flat_map(|change| change.came.iter_mut().chain(&mut change.went));
        granted.chain(&mut self.undo.replaced).chain(&mut self.written)
    }
}

impl EventActor {
    /// `name` is the operator's name, if known.
    pub fn new(actor: &Actor, name: Option<&str>) -> Self {
        match actor {
            &Actor::Local { uid, gid, pid, login_uid } => Self::Local { uid, gid, pid, login_uid },
            Actor::Operator { id, subject } => Self::Operator {
                id: id.to_string(),
                name: name.unwrap_or_default().to_owned(),
                subject: subject.clone(),
            },
            Actor::Node(id) => Self::Node { id: id.to_string() },
            Actor::Joiner { address } => {
                Self::Joiner { address: super::truncate_chars(address, MAX_ADDRESS_CHARS) }
            }
            Actor::Manager(member) => Self::Manager { member: *member },
        }
    }
}

impl Facts {
    /// The facts of a request that has named these secrets, and changed nothing.
    pub fn about(secrets: Vec<SecretRef>) -> Self {
        let objects = secrets.iter().cloned().map(Object::Secret).collect();
        Self { objects, secrets, ..Self::default() }
    }

    /// The same facts, of a request that the caller was not allowed to make.
    pub fn denied(self) -> Self {
        let refusal =
            Refusal { kind: RefusalKind::PermissionDenied, users: Vec::new(), text: None };
        Self { refusal: Some(refusal), ..self }
    }

    /// The services among the objects. A task stands for its service.
    pub(super) fn services(&self) -> impl Iterator<Item = &ServiceRef> {
        self.objects.iter().filter_map(Object::service)
    }
}

impl Object {
    pub(super) fn service(&self) -> Option<&ServiceRef> {
        match self {
            Self::Service(service) | Self::Task { service, .. } => Some(service),
            _ => None,
        }
    }

    /// The secret that this object refers to, and its inputs.
    pub(super) fn secrets(&self) -> Vec<SecretRef> {
        match self {
            Self::Secret(secret) => vec![secret.clone()],
            Self::Version(value) | Self::Unchanged(value) => {
                value.with_inputs().map(SecretVersionRef::secret_ref).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Change {
    /// The secrets that this change is about.
    pub(super) fn secrets(&self) -> Vec<SecretRef> {
        match &self.what {
            ChangeKind::Granted(grant) | ChangeKind::Revoked(grant) => {
                [&grant.secret].into_iter().chain(&grant.inputs).cloned().collect()
            }
            ChangeKind::CanaryEnded(value) => {
                value.with_inputs().map(SecretVersionRef::secret_ref).collect()
            }
            ChangeKind::InputDropped(secret) => vec![secret.clone()],
            ChangeKind::Text { secrets, .. } => secrets.clone(),
            _ => Vec::new(),
        }
    }
}

impl From<ChangeKind> for Change {
    fn from(what: ChangeKind) -> Self {
        Self { service: None, what }
    }
}
