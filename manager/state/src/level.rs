//! The cluster level, which gates the formats and rules that not every release supports.
//!
//! Managers are upgraded one at a time, and each applies every command. An older manager would drop
//! unknown fields and apply its own rules to known commands, so every new field, command and rule
//! belongs to a level and is used only from that level on. The leader raises an old cluster to
//! [`keyhole_domain::AUTOMATIC_LEVEL`], and an operator raises it further.
//!
//! Invariant: the level never decreases. It comes from the state, never from the binary, because a
//! manager replays old entries after a restart.

use std::collections::BTreeSet;

use keyhole_domain::{NodeId, ReadPattern, UpdateConfig, first_release, min_level};

use crate::{
    Command, Node, Outcome, Rejection, Role, RolloutProgress, RowKey, RunningTasks, Service,
    ServiceRequest, SourceStep, State, apply::CommandEffects,
};

/// The level that a command requires, and the feature that requires it. `None` if every release
/// supports the command.
#[deny(clippy::wildcard_enum_match_arm, reason = "a new command must be given a level")]
fn required_level(command: &Command) -> Option<(u32, String)> {
    if !command.mismatches().is_empty() {
        let level = if matches!(command, Command::RotateAtSource { .. }) { 4 } else { 3 };
        return Some((level, "the record of a certificate without its key".to_owned()));
    }
    if command.results().iter().any(|result| result.changed().is_none()) {
        return Some((3, "a result with unchanged bytes".to_owned()));
    }
    let (level, feature) = match command {
        Command::UpdateService { running, spec, .. } if *running != RunningTasks::default() => {
            return max_with_specs((2, "other grants for running tasks"), [spec]);
        }
        Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => {
            return spec_required_level(spec);
        }
        Command::RotateAtSource { step: SourceStep::Ended { warnings, .. }, .. }
            if !warnings.is_empty() =>
        {
            (2, "the warnings of an ended credential")
        }
        Command::RotateAtSource { step: SourceStep::Proven { .. }, .. } => {
            (4, "the proof that an application follows rotations")
        }
        Command::RotateAtSource { step: SourceStep::SetStopped { .. }, .. } => {
            (4, "the record of a stopped rotation")
        }
        Command::AskRotation { .. } | Command::RotateAtSource { .. } => {
            (1, "a rotation at the source")
        }
        Command::ReplaceOperator { .. } => (5, "an update of an operator"),
        Command::CreateOperator(new) if new.login.is_some() => (4, "an operator with an issuer"),
        Command::CreateOperator(new) if new.pods.is_some() => (3, "an operator for pods"),
        Command::CreateOperator(new) => match new.role {
            Role::Rotator => (1, "the role rotator"),
            Role::Backup => (2, "the role backup"),
            Role::Admin | Role::Writer | Role::Auditor => return None,
        },
        Command::ShowToken { is_lasting: true, .. } => (2, "the age of a token"),
        Command::NoteNodeCertificate { .. } => (2, "the certificate of a node"),
        Command::ClaimTask { is_running: true, .. } => (2, "a waiting task"),
        Command::SyncItems { items, .. } if items.len() != 1 => (3, "a sync of several items"),
        Command::SyncItems { items, .. }
            if items.iter().any(|sync| sync.item.address.is_some()) =>
        {
            (3, "the address of a store")
        }
        Command::SyncItems { .. } | Command::ForgetOrigin { .. } => (2, "an external store"),
        Command::BeginTrial { .. }
        | Command::EndTrial { .. }
        | Command::ClaimTask { succeeds: Some(_), .. } => (2, "a trial"),
        Command::ApplyServices { changes } => {
            let specs = changes.iter().filter_map(|change| change.spec.as_ref());
            return max_with_specs((2, "a file of services"), specs);
        }
        Command::WriteTemplate(_) => (2, "a template"),
        Command::ClaimTask { pod: Some(_), .. } => (2, "the task of a pod"),
        Command::JoinNode(new) if new.terms.is_some() || new.is_name_withheld => {
            (5, "this kind of node")
        }
        Command::ShowGroupToken { .. } => (5, "a token with --label or --remove-after"),
        Command::NoteNodeShutdown { .. }
        | Command::ExpireNode { .. }
        | Command::ReturnNode { .. }
        | Command::ForgetExpiredNodes => (5, "the record of a departed node"),
        Command::JoinNode(new) if !new.machine.is_empty() => (2, "a node in Kubernetes"),
        Command::RemoveNode { is_forced: true, .. } => (3, "the record of a forced removal"),
        Command::ConfirmRevocations { .. } => (3, "the confirmation of a revocation"),
        Command::ForgetCache { .. } => (4, "the record of a node's cache"),
        Command::OpenWindow { .. } => (4, "a window"),
        Command::NoteNodeStop { .. } => (4, "the record of a stopped node"),
        Command::NoteOlderCopy { .. } | Command::RenewOperator { keeps_former_ca: true, .. } => {
            (4, "a copy of an operator's credentials")
        }
        Command::SetExpiry { .. } => (4, "a change of an expiry date"),
        Command::RollbackSecrets { .. } => (3, "a rollback of several secrets"),
        Command::WakeRollouts { .. } => (4, "the record of a late first read"),
        Command::UpdateRollouts { updates } => {
            let mut steps = updates.iter().filter_map(|update| update.progress.as_ref());
            if steps.clone().any(RolloutProgress::needs_level_5) {
                (5, "the state of a step")
            } else if steps.any(RolloutProgress::needs_level_4) {
                (4, "this step of a rollout")
            } else {
                (3, "a rollout")
            }
        }
        Command::UpdateFallback(_)
        | Command::RenderFallback(_)
        | Command::ForbidFallback { .. } => (5, "a fallback"),
        Command::NoteLevel { .. } => (1, "the level of a node"),
        // The commands of level 0. This list is complete, and never grows.
        Command::Init(_)
        | Command::CreateSecret { .. }
        | Command::SetSecretLabels { .. }
        | Command::RotateSecrets { .. }
        | Command::RollbackSecret { .. }
        | Command::RemoveSecret { .. }
        | Command::RollbackService { .. }
        | Command::RemoveService { .. }
        | Command::ClaimTask { .. }
        | Command::EndTask { .. }
        | Command::SyncTasks { .. }
        | Command::RenewOperator { .. }
        | Command::RemoveOperator { .. }
        | Command::JoinNode(_)
        | Command::ChangeNode { .. }
        | Command::RemoveNode { .. }
        | Command::AddMember { .. }
        | Command::PromoteMember { .. }
        | Command::DemoteMember { .. }
        | Command::RemoveMember { .. }
        | Command::RotateKeyring(_)
        | Command::Reseal { .. }
        | Command::RenewStoreKeys(_)
        | Command::NoteStore { .. }
        | Command::Shred
        | Command::ShowUnlockKey
        | Command::NoteUnlockKey { .. }
        | Command::TransferLeader { .. }
        | Command::ShowToken { .. }
        | Command::RotateToken { .. }
        | Command::ChangeCluster(_)
        | Command::NoteAuditHead { .. }
        | Command::RotateCa(_)
        | Command::NoteCertificate { .. }
        | Command::NoteBackup { .. }
        | Command::ForgetFormerCas
        | Command::Restore(_)
        | Command::ForceNewCluster { .. }
        | Command::RaiseLevel { .. } => return None,
    };
    Some((level, feature.to_owned()))
}

/// What a command needs by itself, unless one of its specs needs a higher level.
fn max_with_specs<'a>(
    (level, feature): (u32, &str),
    specs: impl IntoIterator<Item = &'a ServiceRequest>,
) -> Option<(u32, String)> {
    let higher =
        specs.into_iter().filter_map(spec_required_level).filter(|(needed, _)| *needed > level);
    higher.max().or_else(|| Some((level, feature.to_owned())))
}

/// As [`required_level`], for the settings of a service.
fn spec_required_level(spec: &ServiceRequest) -> Option<(u32, String)> {
    // Without `..`, a new field does not compile until it has a level here.
    let ServiceRequest { labels: _, grants, constraints, pods, update } = spec;
    if update.failure_action.is_some() {
        return Some((5, "--update-failure-action".to_owned()));
    }
    if grants.iter().any(|grant| grant.window.is_on()) {
        return Some((4, "window=".to_owned()));
    }
    if *update != UpdateConfig::default() {
        return Some((3, "--update-parallelism or --update-monitor".to_owned()));
    }
    if let Some(grant) = grants.iter().find(|grant| grant.reads != ReadPattern::Once) {
        return Some((2, format!("reads={}", grant.reads)));
    }
    if let Some(constraint) = constraints.iter().find(|constraint| constraint.is_list()) {
        return Some((2, format!("the constraint '{constraint}'")));
    }
    if let Some(pattern) = pods.first() {
        return Some((2, format!("--pods {pattern}")));
    }
    let hidden = grants.iter().find(|grant| grant.target.is_hidden())?;
    Some((1, format!("the target {}", hidden.target)))
}

impl State {
    /// The cluster level. A cluster that a release before 0.2 has created begins at 0.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// A service whose constraints would admit or exclude a node differently if host names were
    /// case-insensitive, as they are from level 1 on.
    pub fn case_sensitive_placement(&self) -> Option<(&Service, &Node)> {
        if self.level >= min_level::CASELESS_HOSTNAMES {
            return None;
        }
        self.services.values().find_map(|service| {
            let admits = |node: &Node, level| {
                let constraints = &service.spec.constraints;
                constraints.iter().all(|constraint| constraint.admits(&node.facts(), level))
            };
            let differs = |node: &&Node| {
                admits(node, self.level) != admits(node, min_level::CASELESS_HOSTNAMES)
            };
            Some((service, self.nodes.values().find(differs)?))
        })
    }

    /// Whether a node's reported `level` still has to be recorded. Nothing is recorded below
    /// cluster level 1.
    pub fn needs_level_update(&self, node: NodeId, level: u32) -> bool {
        self.level >= min_level::NODE_LEVELS
            && self.nodes.get(&node).is_some_and(|node| node.level != level)
    }

    /// Checks that the cluster level allows a command.
    pub fn check_level(&self, command: &Command) -> Result<(), Rejection> {
        match required_level(command) {
            Some((level, what)) if level > self.level => Err(Rejection::NeedsLevel { what, level }),
            _ => Ok(()),
        }
    }

    pub(crate) fn raise_level(
        &mut self,
        level: u32,
        members: &BTreeSet<u64>,
    ) -> Result<CommandEffects, Rejection> {
        if !self.members.keys().eq(members) {
            return Err(Rejection::LevelRaced);
        }
        if level < self.level {
            return Err(Rejection::LevelDowngrade { level, current: self.level });
        }
        // Wake all node streams, so that the managers record the nodes' levels.
        let nodes = self.nodes.keys().copied().collect();
        let mut effects =
            CommandEffects { nodes, ..CommandEffects::rows([RowKey::Level], Outcome::Done) };
        if self.level < min_level::REVOCATIONS && level >= min_level::REVOCATIONS {
            self.begin_tracking_revocations(&mut effects);
        }
        if self.level < min_level::NODE_CACHES && level >= min_level::NODE_CACHES {
            self.begin_tracking_caches(&mut effects);
        }
        self.level = level;
        Ok(effects)
    }

    pub(crate) fn note_level(
        &mut self,
        id: NodeId,
        level: u32,
    ) -> Result<CommandEffects, Rejection> {
        let node = self.nodes.get_mut(&id).ok_or(Rejection::NotAMember { node: id })?;
        node.level = level;
        let nodes = [id].into();
        Ok(CommandEffects { nodes, ..CommandEffects::rows([RowKey::Node(id)], Outcome::Node(id)) })
    }
}

/// Why a node of this level cannot run the tasks of a service; `None` if it can.
pub(crate) fn level_refusal(service: &Service, hostname: &str, level: u32) -> Option<String> {
    if level < min_level::WINDOWS && service.has_window() {
        return Some(format!(
            "the keyhole on node {hostname} is too old for window=; upgrade it to {} or later",
            first_release(min_level::WINDOWS)
        ));
    }
    if level >= min_level::HIDDEN_TARGETS {
        return None;
    }
    let hidden = service.live_grants().find(|grant| grant.target.is_hidden())?;
    Some(format!(
        "the keyhole on node {hostname} is too old for the target {}; upgrade it to {} or later",
        hidden.target,
        first_release(min_level::HIDDEN_TARGETS)
    ))
}
