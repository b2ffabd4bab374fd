//! The reasons why a command can be refused, with the error messages for operators. A refused
//! command changes nothing, and all managers refuse it for the same reason.

use keyhole_domain::{
    ClusterId, LabelsError, MAX_CONSTRAINT_BYTES, MAX_CONSTRAINTS, MAX_GRANTS, NodeId,
    SHORT_ID_LEN, Target, Version,
};

use crate::{LookupIntent, Role};

/// The kind of a refusal. It decides the gRPC status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionKind {
    /// The object does not exist.
    NotFound,
    /// The name is already in use.
    AlreadyExists,
    /// The command is not possible in the current state.
    FailedPrecondition,
    /// Another change came first. The caller can try again.
    Aborted,
    /// The request itself is invalid.
    InvalidArgument,
    /// The command would exceed a limit.
    ResourceExhausted,
    /// The caller may not do this.
    PermissionDenied,
}

/// Why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("this cluster is not initialised; start its first manager with --init")]
    NotInitialised,
    #[error("this cluster is already initialised, as {cluster}")]
    AlreadyInitialised { cluster: ClusterId },
    #[error("{kind} {name} not found")]
    NotFound { kind: &'static str, name: String },
    #[error(
        "{kind} {name} not found: it is only the beginning of an id; give the name, or {}",
        required_id_text(intent)
    )]
    IdPrefixTooShort { kind: &'static str, name: String, intent: LookupIntent },
    #[error("{kind} {name} is ambiguous ({count} matches found); give more of the id")]
    Ambiguous { kind: &'static str, name: String, count: usize },
    #[error("{kind} {name} already exists")]
    Exists { kind: &'static str, name: String },
    #[error("{kind} id {id} is taken; try again")]
    IdTaken { kind: &'static str, id: String },
    #[error(
        "{} (a service's previous spec counts until the service is updated again)",
        Self::in_use(name, services)
    )]
    InUse { name: String, services: Vec<String> },
    #[error(
        "secret {name} was rotated by somebody else at the same time: version {given} was sent, {next} is next; try again"
    )]
    VersionRaced { name: String, given: Version, next: Version },
    #[error("secret {name} is named twice in one command")]
    DuplicateSecret { name: String },
    #[error("secret {name} has no version {version}; kept versions: {}", join_truncated(kept))]
    NoVersion { name: String, version: Version, kept: Vec<Version> },
    #[error(
        "secret {name} has no version before {current}; kept versions: {}",
        join_truncated(kept)
    )]
    NoPreviousVersion { name: String, current: Version, kept: Vec<Version> },
    #[error("secret {name}: {error}")]
    Value { name: String, error: keyhole_domain::ValueLenError },
    #[error(
        "secret {name}: its value is encrypted with the key of epoch {given}, which the cluster does not have"
    )]
    Epoch { name: String, given: u32 },
    #[error(
        "the quota of {quota} bytes is too small: {used} are used and {wanted} more are needed; \
             remove secrets, or raise it with 'keyhole cluster update --quota'"
    )]
    Quota { quota: u64, used: u64, wanted: u64 },
    #[error("a quota of {quota} bytes is below the {used} bytes in use")]
    QuotaBelowUse { quota: u64, used: u64 },
    #[error("secret references '{first}' and '{second}' have a conflicting target: '{target}'")]
    TargetConflict { first: String, second: String, target: Target },
    #[error("{count} grants given; a service has at most {MAX_GRANTS}")]
    TooManyGrants { count: usize },
    #[error(
        "{target} cannot have both window= and reads=each-use, because its program would fail when the window closes; leave out one of them"
    )]
    WindowWithEachUse { target: Target },
    #[error(
        "a task of this service runs on node {hostname}, whose keyhole is too old for window=; upgrade that node first"
    )]
    WindowOnOlderNode { hostname: String },
    #[error("service {name} has no grant with window=, so its files can always be opened")]
    NoWindow { name: String },
    #[error(
        "{count} constraints and patterns of --pods, of {bytes} bytes, given; a service has at most {MAX_CONSTRAINTS} of \
             {MAX_CONSTRAINT_BYTES} bytes in all"
    )]
    TooManyConstraints { count: usize, bytes: usize },
    #[error(
        "update out of sequence: {kind} {name} is at version {actual}, but the change was made for {expected}; \
             inspect it and repeat the change"
    )]
    OutOfSequence { kind: &'static str, name: String, expected: u64, actual: u64 },
    #[error("service {name} has no previous spec to roll back to")]
    NoPreviousSpec { name: String },
    #[error("no manager has the id {id}; see 'keyhole manager ls'")]
    NoMember { id: u64 },
    #[error(
        "manager {id} is the only one that votes: without it the cluster cannot change anything; join or promote \
         another manager first"
    )]
    LastVoter { id: u64 },
    #[error(
        "removing the vote of manager {id} would lose the quorum: {left} voters remain, {needed} are needed and {have} are \
         reachable; bring the others back first"
    )]
    QuorumLost { id: u64, left: usize, needed: usize, have: usize },
    #[error(
        "the voting managers changed while manager {id} was being removed or demoted; run the command again"
    )]
    VotersChanged { id: u64 },
    #[error("the cluster's keys or managers changed during the key rotation; try again")]
    KeyringRaced { given: u32, current: u32 },
    #[error("the root CA or the managers changed during the CA rotation; try again")]
    CaRaced { given: u32, current: u32 },
    #[error("autolock is {}; see 'keyhole cluster update --autolock'", if *on { "already on" } else { "not turned on" })]
    Autolock { on: bool },
    #[error("the database keys or the managers changed during the key rotation; try again")]
    StoreKeysRaced { given: u64, current: u64 },
    #[error("manager {from} may not forward this command: {why}")]
    NotForwarded { from: u64, why: &'static str },
    #[error(
        "the audit log of manager {member} ends at line {seq}, but it had {noted} lines \
         before: its files were truncated or replaced by older copies; run 'keyhole audit \
         verify' on that manager"
    )]
    AuditHeadRegressed { member: u64, seq: u64, noted: u64 },
    #[error(
        "operator {id} is not known to this cluster (any more); ask an administrator for a new certificate"
    )]
    UnknownOperator { id: NodeId },
    #[error(
        "the access of operator {name} has ended on {date}; an admin can extend it with 'keyhole operator update --expiry TIME {name}'"
    )]
    AccessEnded { name: String, date: String },
    #[error(
        "your own access ends on {date}, so you can neither move an end nor give access that lasts longer; give a new operator a shorter --expiry, or ask an admin without an end"
    )]
    OutlastsCaller { date: String },
    #[error(
        "operator {name} is {}{role}{}, which may not do this",
        article(role),
        scope_suffix(limited)
    )]
    RoleNotAllowed { name: String, role: Role, limited: bool },
    #[error("{what} is not in the scope of operator {name}")]
    OutOfScope { name: String, what: String },
    #[error(
        "only an admin or {author}, who removed it, may restore or purge the removed secret {name}"
    )]
    RemovedByOther { name: String, author: String },
    #[error("operators may not do this")]
    NotAnOperatorCommand,
    #[error("the cluster's keys changed while they were sealed for member {id}; try again")]
    KeysRaced { id: u64 },
    #[error(
        "member {id} does not vote, so it has no keys and cannot continue alone; force a manager that voted, or restore \
         a backup"
    )]
    NoKeys { id: u64 },
    #[error("node {node} is not a member of this cluster (any more); join it again")]
    NotAMember { node: NodeId },
    #[error("node {node} has reached the limit of {limit} tasks; stop some of them")]
    TooManyTasks { node: NodeId, limit: usize },
    #[error("task {task} belongs to another node")]
    TaskOnOtherNode { task: String },
    #[error("the cluster is at level {current} and cannot go back to level {level}")]
    LevelDowngrade { level: u32, current: u32 },
    #[error(
        "a manager joined or left during the check of supported cluster levels; run the \
         command again"
    )]
    LevelRaced,
    #[error(
        "secret {name} has no rotator to generate a new value: keyhole secret rotate \
         {name} FILE"
    )]
    NoSource { name: String },
    #[error(
        "secret {name} is rendered from a template: change one of its inputs, or replace \
         the template with 'keyhole secret apply --template {name} FILE'"
    )]
    IsResult { name: String },
    #[error(
        "secret '{name}' is an input of the following template(s): {}; change or remove them first",
        join_truncated(templates)
    )]
    IsInput { name: String, templates: Vec<String> },
    #[error("secret {name} cannot be made from a template, because {why}: choose another name")]
    TemplateNotAllowed { name: String, why: &'static str },
    #[error(
        "secret {name} is rendered from a template, so it cannot be an input: use that \
         template's inputs instead"
    )]
    ResultAsInput { name: String },
    #[error(
        "secret {name} can be an input of at most 1,000 templates, which may render to 8 \
         MiB in total: remove some of them"
    )]
    TooManyResults { name: String },
    #[error(
        "rendered secrets are limited to 8 MiB per command and per input: use shorter \
         values, or rotate fewer secrets together"
    )]
    ResultsTooLarge,
    #[error(
        "a template or one of its inputs was changed at the same moment; run the command again"
    )]
    ResultsRaced,
    #[error("the rollout of service {name} was changed at the same moment")]
    StaleFallback { name: String },
    #[error(
        "version {version} of secret {name} contains a credential that was revoked at its \
         source: pin a newer version"
    )]
    InputRevoked { name: String, version: Version },
    #[error(
        "secret {name}: a newer rotator run has started, so this run's credential is not \
         used"
    )]
    StaleRun { name: String },
    #[error(
        "a credential's name at its source must have 1 to {limit} bytes, without control \
         characters"
    )]
    CredentialName { limit: usize },
    #[error(
        "version {version} of secret {name} is current, so its credential cannot be \
         revoked"
    )]
    StillCurrent { name: String, version: Version },
    #[error(
        "a service pins version {version} of secret {name}, so its credential cannot be \
         revoked"
    )]
    StillPinned { name: String, version: Version },
    #[error(
        "the credential of version {version} of secret {name} was revoked at its source; \
         to generate a new credential: keyhole secret rotate {name}"
    )]
    CredentialRevoked { name: String, version: Version },
    #[error(
        "secret {name} comes from {origin}: change it in the external store, or detach it \
         with 'keyhole secret update --origin-rm {name}'"
    )]
    HasOrigin { name: String, origin: String },
    #[error("secret {name} does not come from an external store, so there is no origin to remove")]
    NoOrigin { name: String },
    #[error("secret {name} is not synced, because {why}")]
    NameTaken { name: String, why: String },
    #[error("{item} was written by another run during this sync; the next sync will retry")]
    StampRaced { item: String },
    #[error(
        "the name and the stamp of an item, and the name of its store, need 1 to {limit} bytes, without control characters"
    )]
    ItemText { limit: usize },
    #[error("task {task} cannot be a canary, because {why}")]
    InvalidCanaryTask { task: String, why: &'static str },
    #[error("a canary needs 1 to {limit} tasks: choose them with --canary-task")]
    CanaryCount { limit: usize },
    #[error(
        "version {version} of secret {name} is no longer a canary version, and version \
         {current} is current"
    )]
    NotCanaryVersion { name: String, version: Version, current: Version },
    #[error(
        "version {version} of secret {name} is a canary version: make it current with \
         'keyhole secret rollback --to {version} {name}'"
    )]
    IsCanaryVersion { name: String, version: Version },
    #[error(transparent)]
    Labels(#[from] LabelsError),
}

/// Error messages travel in an HTTP header of limited size. This limit for a list of names leaves
/// room for the rest of the message.
const MAX_LIST_BYTES: usize = 3 << 10;

/// Joins the items with commas. Items that do not fit into [`MAX_LIST_BYTES`] are left out, and the
/// text says how many there are.
fn join_truncated<T: ToString>(items: &[T]) -> String {
    let mut text = String::new();
    for (shown, item) in items.iter().map(ToString::to_string).enumerate() {
        if text.len() + item.len() > MAX_LIST_BYTES {
            return format!("{text} and {} more", items.len() - shown);
        }
        text += if shown == 0 { "" } else { ", " };
        text += &item;
    }
    text
}

fn required_id_text(intent: &LookupIntent) -> String {
    match intent {
        LookupIntent::Grant => "the whole id".to_owned(),
        LookupIntent::Show | LookupIntent::Change => {
            format!("at least {SHORT_ID_LEN} characters of the id")
        }
    }
}

fn article(role: &Role) -> &'static str {
    match role {
        Role::Admin | Role::Auditor => "an ",
        Role::Writer | Role::Rotator | Role::Backup => "a ",
    }
}

fn scope_suffix(limited: &bool) -> &'static str {
    match limited {
        true => " with a scope",
        false => "",
    }
}

impl Rejection {
    /// The message of [`Self::InUse`] without the remark about previous specs.
    pub fn in_use(name: &str, services: &[String]) -> String {
        let services = join_truncated(services);
        format!(
            "secret '{name}' is in use by the following service(s): {services}; remove it from them first"
        )
    }

    pub fn kind(&self) -> RejectionKind {
        match self {
            Self::NotFound { .. }
            | Self::IdPrefixTooShort { .. }
            | Self::NoVersion { .. }
            | Self::NoMember { .. } => RejectionKind::NotFound,
            Self::Exists { .. } => RejectionKind::AlreadyExists,
            Self::NotInitialised
            | Self::AlreadyInitialised { .. }
            | Self::InUse { .. }
            | Self::NoPreviousVersion { .. }
            | Self::NoPreviousSpec { .. }
            | Self::WindowOnOlderNode { .. }
            | Self::NoWindow { .. }
            | Self::NotAMember { .. }
            | Self::LastVoter { .. }
            | Self::NoKeys { .. }
            | Self::QuorumLost { .. }
            | Self::QuotaBelowUse { .. }
            | Self::NotForwarded { .. }
            | Self::Autolock { .. }
            | Self::AuditHeadRegressed { .. }
            | Self::LevelDowngrade { .. }
            | Self::TaskOnOtherNode { .. }
            | Self::NoSource { .. }
            | Self::IsResult { .. }
            | Self::HasOrigin { .. }
            | Self::NoOrigin { .. }
            | Self::InvalidCanaryTask { .. }
            | Self::CanaryCount { .. }
            | Self::NotCanaryVersion { .. }
            | Self::IsCanaryVersion { .. }
            | Self::NameTaken { .. }
            | Self::IsInput { .. }
            | Self::TemplateNotAllowed { .. }
            | Self::ResultAsInput { .. }
            | Self::TooManyResults { .. }
            | Self::ResultsTooLarge
            | Self::InputRevoked { .. }
            | Self::StillCurrent { .. }
            | Self::StillPinned { .. }
            | Self::CredentialRevoked { .. } => RejectionKind::FailedPrecondition,
            Self::VersionRaced { .. }
            | Self::StaleRun { .. }
            | Self::StampRaced { .. }
            | Self::OutOfSequence { .. }
            | Self::IdTaken { .. }
            | Self::KeysRaced { .. }
            | Self::VotersChanged { .. }
            | Self::LevelRaced
            | Self::ResultsRaced
            | Self::StaleFallback { .. }
            | Self::KeyringRaced { .. }
            | Self::CaRaced { .. }
            | Self::StoreKeysRaced { .. }
            | Self::Epoch { .. } => RejectionKind::Aborted,
            Self::Ambiguous { .. }
            | Self::DuplicateSecret { .. }
            | Self::CredentialName { .. }
            | Self::ItemText { .. }
            | Self::Value { .. }
            | Self::TargetConflict { .. }
            | Self::TooManyGrants { .. }
            | Self::WindowWithEachUse { .. }
            | Self::TooManyConstraints { .. }
            | Self::Labels(_) => RejectionKind::InvalidArgument,
            Self::UnknownOperator { .. }
            | Self::AccessEnded { .. }
            | Self::OutlastsCaller { .. }
            | Self::RoleNotAllowed { .. }
            | Self::OutOfScope { .. }
            | Self::RemovedByOther { .. }
            | Self::NotAnOperatorCommand => RejectionKind::PermissionDenied,
            Self::Quota { .. } | Self::TooManyTasks { .. } => RejectionKind::ResourceExhausted,
        }
    }
}
