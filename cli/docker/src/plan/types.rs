//! The inputs and outputs of planning.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_client::places::SHARED_ORIGIN;
use keyhole_domain::ImportedVersions;
pub(crate) use keyhole_domain::PROJECT_LABEL;
use keyhole_proto::v1;

use crate::record::{FileAccess, ServiceRecord};

/// The label with the stack's name. `docker stack deploy` sets it on everything that it creates.
pub(crate) const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The label of a project's secret with the path of its file. It is empty for a variable.
pub(crate) const FILE_LABEL: &str = "keyhole.file";
/// Marks a secret that the project may write, but that `down -v` leaves. Either no file has its value,
/// or it was there before Keyhole 0.2 let the project write it.
pub(crate) const ADOPTED_LABEL: &str = "keyhole.adopted-by";

/// On whose behalf a command acts.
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
    /// Where its value comes from, for messages: `the file /srv/shop/pw`.
    pub(crate) source: String,
    /// Owner and mode of its file.
    pub(crate) access: FileAccess,
    pub(crate) kind: SecretKind,
    pub(crate) trigger: UpdateTrigger,
}

/// What the request supplies for a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SecretKind {
    Value,
    /// The text of a template. `inputs` has Docker's name for each secret that the text names.
    Template {
        inputs: BTreeMap<String, String>,
    },
    /// A random value, which is used only if the secret does not exist.
    Generated,
    /// Nothing: the compose file says `external: true`.
    External,
}

/// The event that may update a secret's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateTrigger {
    /// `compose up`, `stack deploy` and similar commands.
    Deploy,
    /// `compose run`, which must not change what other containers read.
    OneOff,
    /// A container starts.
    Start,
    /// This command has already applied the value.
    AlreadyApplied,
}

/// A service of Docker that has secrets, or had some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WantedService {
    /// Its name in Keyhole.
    pub(crate) name: String,
    pub(crate) wanted: ServiceRecord,
    /// The previous spec of a Swarm service. `None` for a new one, and for Compose.
    pub(crate) before: Option<ServiceRecord>,
    pub(crate) stage: ContainerStage,
}

impl WantedService {
    /// Makes the manager skip its check of new windows.
    pub(crate) fn force_windows(&mut self) {
        self.wanted.files.iter_mut().for_each(|file| file.force_window = true);
    }
}

/// Docker's progress in replacing the containers of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerStage {
    /// They are outdated, and Docker may or may not replace them.
    Undecided,
    /// New ones are coming, and the old ones still run.
    Replacing,
    /// No container needs the previous files any more.
    Replaced,
    /// Docker has removed all of them.
    Removed,
}

/// The machine of a project's engine.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct EngineMachine {
    /// The host name that the engine reports.
    pub(crate) name: String,
    /// The host name of its node. `None` if it is unknown which node that is.
    pub(crate) node: Option<String>,
    /// The id of its node, if that has joined under the name of another.
    pub(crate) namesake: Option<String>,
    /// The nodes of the whole cluster.
    pub(crate) all_nodes: Vec<v1::NodeInfo>,
    /// Podman gives one task to all containers of a service.
    pub(crate) shares_tasks: bool,
}

impl EngineMachine {
    /// What a place calls this machine.
    pub(crate) fn hostname(&self) -> &str {
        self.namesake.as_ref().or(self.node.as_ref()).unwrap_or(&self.name)
    }

    /// The name under which the manager remembers the version that it last imported from a file. Each
    /// engine has its own copy of a project's files. A stack has one origin, wherever it is deployed from.
    pub(crate) fn origin(&self) -> &str {
        let is_usable = ImportedVersions::is_valid_origin(&self.name) && !self.name.contains('=');
        if is_usable { &self.name } else { SHARED_ORIGIN }
    }
}

/// The directory from which a command deploys a project.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Checkout {
    pub(crate) directory: String,
    /// Whether the project is named only after the directory.
    pub(crate) is_unnamed: bool,
    /// Whether the user lets this place change the values.
    pub(crate) is_admitted: bool,
    /// The recorded directories that are this one, possibly through a link.
    pub(crate) aliases: BTreeSet<String>,
    /// The recorded directories that do not exist.
    pub(crate) missing: BTreeSet<String>,
}

/// Which stored version a request's value equals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueMatch {
    Current,
    Older,
    Different,
    /// None, because it is empty or still encrypted.
    Unusable,
}

/// A dry run that finds a [`ValueMatch`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Comparison {
    pub(crate) docker_name: String,
    pub(crate) name: String,
    /// `Some` for a template: Keyhole's name for each secret that its text names.
    pub(crate) input_names: Option<BTreeMap<String, String>>,
}

/// The part of the cluster's state that a plan depends on.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClusterFacts {
    /// Whether the operator may only read.
    pub(crate) is_read_only: bool,
    pub(crate) machine: EngineMachine,
    pub(crate) checkout: Checkout,
    /// For a Swarm's service: the host names of the nodes on which it runs, or may be scheduled.
    pub(crate) swarm_machines: BTreeSet<String>,
    /// The result of looking up each name in the request. A name may also match a secret's id.
    pub(crate) secrets: BTreeMap<String, v1::SecretInfo>,
    pub(crate) services: BTreeMap<String, v1::ServiceInfo>,
    /// The results of the comparisons, by Docker's names.
    pub(crate) matches: BTreeMap<String, ValueMatch>,
}

impl ClusterFacts {
    /// Whether running containers can keep their grants while the service gets others.
    pub(crate) fn can_retain(&self) -> bool {
        !self.machine.shares_tasks
    }
}

/// One step of a plan. `docker_name` identifies the secret whose value the step needs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum PlanStep {
    Warn(String),
    Note(String),
    /// Refuses the command if the value has changed; with `only_if_used`, only if a container uses it.
    RequireSameValue {
        docker_name: String,
        secret: Box<v1::SecretInfo>,
        origin: String,
        only_if_used: bool,
        refusal: PlanRefusal,
    },
    CreateSecret {
        docker_name: String,
        name: String,
        labels: BTreeMap<String, String>,
    },
    /// With `dry_run` in the request, a changed template refuses the command.
    WriteTemplate {
        docker_name: String,
        name: String,
        request: v1::ApplySecretsRequest,
        /// `None` if the secret is new.
        existing: Option<StoredValue>,
    },
    LabelSecret(v1::UpdateSecretRequest),
    /// Rotates together the secrets whose values have changed.
    ApplyValues {
        writer: ValueWriter,
        secrets: Vec<StoredValue>,
    },
    /// Reports why a secret does not take the request's value.
    KeepValue {
        secret: StoredValue,
        reason: String,
    },
    CreateService(v1::CreateServiceRequest),
    UpdateService(v1::UpdateServiceRequest),
    RemoveService {
        id: String,
    },
}

/// In whose name values are applied. The fields are those of the request to the manager.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ValueWriter {
    pub(crate) origin: String,
    pub(crate) only_records: bool,
}

/// An existing secret for which the request has a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredValue {
    pub(crate) docker_name: String,
    pub(crate) id: String,
    pub(crate) name: String,
    /// As in [`WantedSecret`].
    pub(crate) source: String,
}

/// Why a command is refused, and what to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlanRefusal(pub(crate) String);

/// The owner in these labels, for messages: `project shop`.
pub(crate) fn describe_owner(labels: &BTreeMap<String, String>) -> Option<String> {
    let project = labels.get(PROJECT_LABEL).map(|name| format!("project {name}"));
    project.or_else(|| labels.get(STACK_LABEL).map(|name| format!("stack {name}")))
}
