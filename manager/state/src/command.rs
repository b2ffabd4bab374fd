//! The commands that change the replicated state. A command contains all data that it needs, for
//! example times, ids and encrypted values, so all managers compute the same result.

use std::collections::BTreeSet;

use keyhole_domain::{
    ClusterId, FileMode, JoinTerms, Labels, LoginSubject, NodeId, ReadPattern, Revision, SecretId,
    SecretName, ServiceId, ServiceName, Target, TaskId, Timestamp, ValueKey, Version, Window,
};

use crate::{
    Availability, Member, MemberKeys, Mismatch, NewCa, NewKey, NewNode, NewStoreKeys, Operator,
    RenderedResult, ResealItem, Restoration, SealedKey, SealedValue, SourceStep, StoreKeyId,
    TokenRecord, TokenRole, UnconstrainedPolicy,
};

/// The caller of a command, as identified by the manager that authorised the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Actor {
    /// A process on the manager's machine that connected to the local operator socket.
    Local {
        /// The effective user id of the process.
        uid: u32,
        /// The effective group id of the process.
        gid: u32,
        /// The process id at the time of the connection.
        pid: u32,
        /// The login uid if it differs from `uid`, as with `sudo`. `None` before cluster level 2.
        login_uid: Option<u32>,
    },
    /// An operator who called over the network, identified by the id in the certificate.
    Operator {
        id: NodeId,
        /// Who has logged in as this operator. `None` for a key file or a pod.
        subject: Option<Box<LoginSubject>>,
    },
    /// A node, identified by the id in its certificate.
    Node(NodeId),
    /// A machine that joins with a token and has no certificate yet.
    Joiner {
        /// The machine's network address.
        address: String,
    },
    /// A manager that acts on its own, not for a caller. It is identified by its Raft id.
    Manager(u64),
}

/// A command with its caller and its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The time by the clock of the manager that proposed the command.
    pub at: Timestamp,
    pub actor: Actor,
    /// The Raft id of the manager that the caller sent the request to. 0 if the id is unknown.
    pub via: u64,
    pub command: Command,
}

/// The first command of a cluster. It contains the cluster's first keys, join tokens and manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitCluster {
    /// A random id. A cluster that is restored from a backup keeps this id.
    pub id: ClusterId,
    /// The certificate of the root CA, in DER.
    pub ca_certificate: Vec<u8>,
    /// The private key of the root CA, encrypted for the first manager.
    pub ca_key: SealedKey,
    /// The first key for the values of secrets, encrypted for the first manager.
    pub value_key: SealedKey,
    /// The join token for nodes.
    pub worker_token: TokenRecord,
    /// The join token for managers.
    pub manager_token: TokenRecord,
    /// The lifetime of the certificates that the CA issues, in seconds.
    pub certificate_seconds: u64,
    /// The manager that creates the cluster.
    pub member: Member,
}

/// The new value of one secret in a [`Command::RotateSecrets`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RotateItem {
    /// The secret that gets the value.
    pub id: SecretId,
    /// The number of the new version. It must be the secret's next version number. The encryption
    /// is bound to this number, so the value cannot be stored as another version.
    pub version: Version,
    /// The new value, encrypted.
    pub value: SealedValue,
}

/// A grant that an operator asks for. It shows a secret as a file to the tasks of a service. The
/// grant gets its id when the command is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantRequest {
    /// The secret that the grant gives access to.
    pub secret: SecretId,
    /// The path of the file below the mount point.
    pub target: Target,
    /// The user id that owns the file.
    pub uid: u32,
    /// The group id of the file.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: FileMode,
    /// The version that the file always shows. `None` if the file follows the current version.
    pub pinned: Option<Version>,
    /// How the programs use the file.
    pub reads: ReadPattern,
    pub window: Window,
}

/// A change to a node. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeChange {
    /// Replaces all labels.
    pub labels: Option<Labels>,
    /// The `index` of the node when the caller read its labels. If the node has changed since then,
    /// the new labels are refused. 0 skips this check.
    pub expected: u64,
    /// Whether the node may run tasks.
    pub availability: Option<Availability>,
}

/// A change to the cluster's settings. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterChange {
    /// Whether a service without constraints may run on any node.
    pub unconstrained: Option<UnconstrainedPolicy>,
    /// The limit for the size of all values together, in bytes.
    pub quota_bytes: Option<u64>,
    /// The lifetime of the certificates that the CA issues, in seconds.
    pub certificate_seconds: Option<u64>,
    /// The Raft id of a manager and its new address.
    pub address: Option<(u64, String)>,
}

/// All commands that change the replicated state. They are entries of the Raft log, with two
/// exceptions: [`Self::Restore`] and [`Self::ForceNewCluster`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Creates the cluster.
    Init(Box<InitCluster>),
    /// Creates a secret. The value becomes version 1.
    CreateSecret { id: SecretId, name: SecretName, labels: Labels, value: SealedValue },
    /// Replaces all labels of a secret. The command is refused if the secret's `index` is no longer
    /// `expected`. If `expected` is 0, the `index` is not checked.
    SetSecretLabels { id: SecretId, expected: u64, labels: Labels },
    /// Changes when a stored version expires.
    SetExpiry { id: SecretId, version: Version, at: Timestamp },
    /// Atomically adds a version to one or more secrets. `results` holds the next version of each
    /// secret that a template renders from them, sorted by id.
    RotateSecrets {
        items: Vec<RotateItem>,
        results: Vec<RenderedResult>,
        mismatches: Vec<Mismatch>,
    },
    /// Sets or replaces a secret's template, creating the secret if necessary.
    WriteTemplate(Box<crate::NewTemplate>),
    /// Makes another stored version of a secret the current one. If `to` is `None`, this is the
    /// stored version before the current one. `results` is as in [`Self::RotateSecrets`], and needs
    /// `to`.
    RollbackSecret { id: SecretId, to: Option<Version>, results: Vec<RenderedResult> },
    /// Atomically makes these stored versions current. `results` covers only the targets that are
    /// not current yet.
    RollbackSecrets {
        targets: Vec<ValueKey>,
        results: Vec<RenderedResult>,
        mismatches: Vec<Mismatch>,
    },
    /// Moves a secret to the archive. The command is refused while a service uses the secret.
    RemoveSecret { id: SecretId },
    /// As `RemoveSecret`, but keeps nothing. The secret may be in the archive already.
    PurgeSecret { id: SecretId, name: SecretName },
    /// Brings a removed secret back under this name. A template comes with its next result.
    RestoreSecret { id: SecretId, name: SecretName, rendered: Option<Box<crate::NewTemplate>> },
    /// Drops the removed secrets that can no longer be restored.
    ForgetRemovedSecrets,
    /// Creates a service.
    CreateService { id: ServiceId, name: ServiceName, spec: crate::ServiceRequest },
    /// Replaces the whole spec of a service. The command is refused if the service's `index` is no
    /// longer `expected`.
    UpdateService {
        id: ServiceId,
        expected: u64,
        spec: crate::ServiceRequest,
        running: crate::RunningTasks,
    },
    /// Makes the previous spec of a service the current one again.
    RollbackService { id: ServiceId },
    /// A bare `service update --force`: dismisses a failed rollout, and gives up the replicas that are down.
    AbandonReplicas { id: ServiceId },
    /// Opens the windows of a service's running tasks.
    OpenWindow { id: ServiceId },
    /// Removes a service. Its tasks lose their secrets at once.
    RemoveService { id: ServiceId },
    /// A node reports that it runs a task, and asks for the task's secrets. `pod` comes from a
    /// token that the manager has verified. If the node may not run a task that `is_running`
    /// already, the task waits for its files instead of being rejected.
    ClaimTask {
        id: TaskId,
        service: ServiceId,
        node: NodeId,
        cgroup: String,
        pod: Option<keyhole_domain::Pod>,
        is_running: bool,
        /// The restarted canary, or replica of an attempt, that this task replaces.
        succeeds: Option<TaskId>,
    },
    /// A node reports that a task has ended.
    EndTask { id: TaskId, node: NodeId, reason: String },
    /// A node sends the list of the tasks that it still runs (`live`). The node's other tasks end.
    /// But tasks that the node claimed after it made the list do not end.
    ///
    /// `seen` is the newest revision of the state that the node knew when it made the list. If
    /// `seen` is `None`, all tasks that are not in the list end. If `seen` is of another
    /// incarnation, no task ends. `ca_number` is the number of the root CA that signed the node's
    /// certificate.
    SyncTasks { node: NodeId, live: Vec<TaskId>, seen: Option<Revision>, ca_number: u32 },
    /// Creates an operator.
    CreateOperator(Box<Operator>),
    /// Replaces an operator by one with a new id, which ends its sessions. This needs cluster level 5.
    ReplaceOperator { id: NodeId, operator: Box<Operator> },
    /// An operator gets a new certificate, which expires at `not_after`, in Unix seconds. The
    /// operator used an older certificate to ask for the new one. `ca_number` is the number of the
    /// root CA that signed this older certificate.
    /// With `keeps_former_ca`, which needs cluster level 4, other copies of the credentials keep working.
    RenewOperator { id: NodeId, not_after: u64, ca_number: u32, keeps_former_ca: bool },
    /// Records an operator's oldest credentials in use, or that they were replaced. This needs cluster level 4.
    NoteOlderCopy { id: NodeId, copy: Option<crate::CredentialCopy> },
    /// Removes an operator. Its certificate is refused from then on.
    RemoveOperator { id: NodeId },
    /// Moves the end of an operator's access, or removes it.
    SetOperatorEnd { id: NodeId, ends_at: Option<Timestamp> },
    /// Adds a node. One in Kubernetes replaces the previous one with the same host name.
    JoinNode(NewNode),
    /// A node has disconnected, after it `announced` its shutdown.
    NoteNodeShutdown { node: NodeId, announced: Revision },
    /// The leader removes a node that was offline for too long, or whose machine Kubernetes has deleted.
    ExpireNode { id: NodeId },
    /// An expired node has connected.
    ReturnNode { node: NodeId },
    /// Drops the records of the expired nodes that can no longer return.
    ForgetExpiredNodes,
    /// An operator changes the labels or the availability of a node.
    ChangeNode { id: NodeId, change: NodeChange },
    /// Removes a node and its tasks. A `successor` with the same host name gets that name.
    RemoveNode { id: NodeId, is_forced: bool, successor: Option<NodeId> },
    /// Adds a manager that joined. Its Raft id must be the next free id.
    AddMember { member: Member, keys: MemberKeys },
    /// Gives a manager a vote, and copies of the cluster's keys that only this manager can decrypt.
    PromoteMember { id: u64, keys: MemberKeys },
    /// Removes a manager's vote and keys. The manager stays in the cluster.
    ///
    /// `voters` are the voters with which the caller checked that the cluster keeps its quorum. The
    /// command is refused if they have changed since. An empty set skips this check.
    DemoteMember { id: u64, voters: BTreeSet<u64> },
    /// Removes a manager from the cluster. `voters` is as in [`Self::DemoteMember`].
    RemoveMember { id: u64, voters: BTreeSet<u64> },
    /// Introduces a new value key. From then on, new values of secrets are encrypted with this key.
    RotateKeyring(Box<NewKey>),
    /// Replaces stored values by the same values, encrypted with the current value key.
    Reseal { items: Vec<ResealItem> },
    /// Makes every manager re-encrypt its database with new keys.
    RenewStoreKeys(Box<NewStoreKeys>),
    /// A manager reports which keys encrypt its database.
    NoteStore { member: u64, under: StoreKeyId },
    /// Starts a shred, which erases all deleted data from the disks of all managers.
    Shred,
    /// Audits a request for the unlock key, which opens the managers' databases after a restart.
    /// Refused if there is no unlock key.
    ShowUnlockKey,
    /// An operator has received the unlock key with this number, so managers may now encrypt their
    /// databases with it.
    NoteUnlockKey { number: u64 },
    /// Audits a transfer of Raft leadership to manager `to`, where 0 means the manager with the
    /// longest log.
    TransferLeader { to: u64 },
    /// An operator asks for a join token. It `is_lasting` if it has no expiry.
    ShowToken { role: TokenRole, is_lasting: bool },
    /// An operator asks for a node token with terms.
    ShowGroupToken { terms: JoinTerms, lifetime_seconds: Option<u32> },
    /// Replaces a join token by a new one.
    RotateToken { role: TokenRole, token: TokenRecord },
    /// Changes settings of the cluster, or the address of a manager.
    ChangeCluster(ClusterChange),
    /// A manager reports the number and hash of the last line of its audit log.
    NoteAuditHead { member: u64, seq: u64, hash: [u8; 32] },
    /// Introduces a new root CA. The previous one stays trusted for a transition period.
    RotateCa(Box<NewCa>),
    /// A manager reports that the root CA with this number signed its certificate. See
    /// [`crate::Cluster::ca_number`].
    NoteCertificate { member: u64, ca_number: u32 },
    /// A backup starts. It is encrypted for these recipients. If the list is empty, it is encrypted
    /// with a passphrase.
    NoteBackup { recipients: Vec<String> },
    /// Stops trusting all previous root CAs.
    ForgetFormerCas,
    /// Starts a new single-manager cluster from a backup. This command is never in the Raft log; it
    /// is applied once, while the manager's new database is created.
    Restore(Box<Restoration>),
    /// Starts a new cluster whose only manager is `member`. This command is never in the Raft log;
    /// it is applied once to the database of the stopped manager.
    ForceNewCluster { member: u64 },
    /// Raises the cluster level, which excludes managers that do not support it. `members` are the
    /// Raft ids of the managers that do. The command is refused if the membership has changed.
    RaiseLevel { level: u32, members: BTreeSet<u64> },
    /// Requests new credentials for secrets that have a source. With `now`, the old credentials are
    /// revoked immediately.
    AskRotation { ids: Vec<SecretId>, now: bool },
    /// A rotator reports what it does at the source of a secret.
    RotateAtSource { id: SecretId, step: SourceStep },
    /// A node reports the highest cluster level that it supports.
    NoteLevel { node: NodeId, level: u32 },
    /// A node uses the certificate that is valid from `not_before`, in Unix seconds. Its older
    /// certificates are refused from then on.
    NoteNodeCertificate { node: NodeId, not_before: u64 },
    /// A node serves this revision, so it has applied all revocations up to it.
    ConfirmRevocations { node: NodeId, revision: Revision },
    /// At this revision, a node had no files of these services, not even in its offline cache.
    ForgetCache { node: NodeId, revision: Revision, services: Vec<ServiceId> },
    /// Records that a node is being stopped, so that its tasks lose their files. This needs cluster level 4.
    NoteNodeStop { node: NodeId },
    /// A node reports the first reads for which the rollouts of these services were waiting.
    WakeRollouts { node: NodeId, services: Vec<ServiceId>, read_at: Timestamp },
    /// The leader records the progress of rollouts.
    UpdateRollouts { updates: Vec<crate::RolloutUpdate> },
    /// The leader begins or ends a fallback, or lets one replica try the current versions.
    UpdateFallback(Box<crate::FallbackUpdate>),
    /// The leader has rendered a template for a service that has fallen back.
    RenderFallback(Box<crate::FallbackResult>),
    /// No service may fall back to the stored versions of these secrets, as after a leak.
    ForbidFallback { ids: Vec<SecretId>, includes_current: bool },
    /// Updates secrets from their external store.
    SyncItems {
        /// More than one needs cluster level 3.
        items: Vec<crate::ItemSync>,
        /// As in [`Self::RotateSecrets`].
        results: Vec<RenderedResult>,
        /// The certificate and key pairs that no longer match after this sync.
        mismatches: Vec<crate::Mismatch>,
    },
    /// As [`Self::RotateSecrets`], but only these tasks see the new versions.
    BeginTrial {
        items: Vec<RotateItem>,
        results: Vec<RenderedResult>,
        tasks: BTreeSet<TaskId>,
        mismatches: Vec<Mismatch>,
    },
    /// Passes or fails this canary version and all that were created with it. `reason` is for the
    /// audit log.
    EndTrial { id: SecretId, version: Version, has_passed: bool, reason: String },
    /// Stops syncing a secret from its external store. The secret keeps its value.
    ForgetOrigin { id: SecretId },
    /// Atomically creates, changes and removes several services.
    ApplyServices { changes: Vec<crate::ServiceChange> },
}
