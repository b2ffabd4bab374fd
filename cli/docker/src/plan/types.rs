//! What goes into a plan, and what comes out.

use std::collections::BTreeMap;

pub(crate) use keyhole_domain::PROJECT_LABEL;
use keyhole_proto::v1;

use crate::record::{FileAccess, ServiceRecord};

/// The label with the stack's name. `docker stack deploy` gives it to all that it makes.
pub(crate) const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The label of a project's secret with the path of its file. It is empty for a variable.
pub(crate) const FILE_LABEL: &str = "keyhole.file";

/// In whose name a command acts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Owner {
    /// A project of Docker Compose.
    Project(String),
    Stack(String),
    /// A Swarm, for a service that is in no stack.
    Swarm,
}

/// What Docker wants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DockerRequest {
    pub(crate) owner: Owner,
    /// A secret that is not in this list has to exist, and stays as it is.
    pub(crate) secrets: Vec<WantedSecret>,
    pub(crate) services: Vec<WantedService>,
}

/// A secret that a project or a stack defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WantedSecret {
    /// Docker's name for it.
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// Owner and mode of its file.
    pub(crate) access: FileAccess,
    pub(crate) kind: SecretKind,
    pub(crate) occasion: ValueOccasion,
}

/// What the request brings for a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SecretKind {
    Value {
        is_empty: bool,
    },
    /// The text of a template. `inputs` has Docker's name for each secret that the text names.
    Template {
        inputs: BTreeMap<String, String>,
    },
    /// A random value, which is used only if the secret does not exist.
    Generated,
    /// Nothing: the compose file says `external: true`.
    External,
}

/// Why a secret's value is looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueOccasion {
    /// `compose up`, `stack deploy` and their like.
    Deploy,
    /// `compose run`, which must not change what other containers read.
    OneOff,
    /// A container starts.
    Start,
    /// This command has taken the value already.
    Taken,
}

/// A service of Docker that has secrets, or had some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WantedService {
    /// Its name in Keyhole.
    pub(crate) name: String,
    pub(crate) wanted: ServiceRecord,
    /// What a Swarm's service has said until now. `None` for a new one, and for Compose.
    pub(crate) before: Option<ServiceRecord>,
    pub(crate) stage: ContainerStage,
}

/// How far Docker is with the containers of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerStage {
    /// They are outdated, and Docker may or may not replace them.
    Undecided,
    /// New ones are coming, and the old ones still run.
    Replacing,
    /// No container has to keep other files any more.
    Replaced,
    /// Docker has removed all of them.
    Removed,
}

/// The machine of a project's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineMachine {
    /// The host name that the engine tells.
    pub(crate) name: String,
    /// The host name of its node. `None` if no node has such a name.
    pub(crate) node: Option<String>,
    /// Podman gives one task to all containers of a service.
    pub(crate) shares_tasks: bool,
}

/// What Keyhole has.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct KeyholeFacts {
    pub(crate) level: u32,
    /// Whether the manager can tell that a file has changed.
    pub(crate) knows_origins: bool,
    /// Whether the operator may only read.
    pub(crate) is_read_only: bool,
    pub(crate) machine: EngineMachine,
    /// What each name of the request finds. That may be a secret with this word as its id.
    pub(crate) secrets: BTreeMap<String, v1::SecretInfo>,
    pub(crate) services: BTreeMap<String, v1::ServiceInfo>,
}

impl KeyholeFacts {
    /// Whether running containers can keep their grants while the service gets others.
    pub(crate) fn can_retain(&self) -> bool {
        self.level >= 2 && !self.machine.shares_tasks
    }
}

/// One step of a plan. `value` is Docker's name of the secret whose value the step needs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum PlanStep {
    Warn(String),
    /// Refuses the command if the value has changed, and if `only_if_used` is false or a container has it.
    RequireSameValue {
        value: String,
        secret: Box<v1::SecretInfo>,
        only_if_used: bool,
        refusal: PlanRefusal,
    },
    CreateSecret {
        value: String,
        name: String,
        labels: BTreeMap<String, String>,
    },
    /// With `dry_run` in the request, a changed template refuses the command.
    WriteTemplate {
        value: String,
        name: String,
        request: v1::ApplySecretsRequest,
    },
    LabelSecret(v1::UpdateSecretRequest),
    /// Rotates those secrets at once whose values have changed. The key is `value`, with the secret's id.
    TakeValues(BTreeMap<String, String>),
    CreateService(v1::CreateServiceRequest),
    UpdateService(v1::UpdateServiceRequest),
    RemoveService {
        id: String,
    },
}

/// Why a command is refused, and what to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlanRefusal(pub(crate) String);

/// The owner that these labels name, in words.
pub(crate) fn named_owner(labels: &BTreeMap<String, String>) -> Option<String> {
    let project = labels.get(PROJECT_LABEL).map(|name| format!("project {name}"));
    project.or_else(|| labels.get(STACK_LABEL).map(|name| format!("stack {name}")))
}
