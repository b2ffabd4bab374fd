//! The cluster level, which selects the formats and rules that all managers of a cluster share.
//!
//! Managers are upgraded one at a time, and each applies every command. An older manager would drop
//! unknown fields and apply its own rules to known commands, so every new field, command and rule
//! belongs to a level and is used only from that level on. [`crate::raise`] decides when the
//! level rises.
//!
//! Invariant: the level never decreases. It comes from the state, never from the binary, because a
//! manager replays old entries after a restart.

use std::collections::BTreeSet;

use keyhole_domain::{NodeId, Timestamp};

use crate::{
    Command, FallbackDecision, Node, Outcome, Rejection, RowKey, Service, State,
    apply::CommandEffects, min_level,
};

/// The lowest level at which this release serves nodes and operators.
const FLOOR: u32 = 5;

/// The level that a new command requires. A command with something that a manager of the previous
/// release would drop needs an arm here; the codec's tests check that.
fn required_level(command: &Command) -> u32 {
    match command {
        Command::RaiseLevel { .. } | Command::NoteBackup { .. } | Command::NoteAuditHead { .. } => {
            0
        }
        Command::CreateService { spec, .. } | Command::UpdateService { spec, .. }
            if spec.any_node =>
        {
            min_level::PLACEMENTS
        }
        Command::ApplyServices { changes }
            if changes.iter().flat_map(|change| &change.spec).any(|spec| spec.any_node) =>
        {
            min_level::PLACEMENTS
        }
        Command::RemoveNode { successor: Some(_), .. } => min_level::OWNED_NAMES,
        Command::CreateOperator(operator) | Command::ReplaceOperator { operator, .. }
            if operator.ends_at.is_some() =>
        {
            min_level::OPERATOR_ENDS
        }
        Command::SetOperatorEnd { .. } => min_level::OPERATOR_ENDS,
        Command::PurgeSecret { .. }
        | Command::RestoreSecret { .. }
        | Command::ForgetRemovedSecrets => min_level::ARCHIVE,
        Command::AbandonReplicas { .. } => min_level::ROLLOUT_HISTORY,
        Command::UpdateFallback(update)
            if update.good_start_millis.is_some()
                || update.decision == FallbackDecision::AttemptInterrupted =>
        {
            min_level::ROLLOUT_HISTORY
        }
        Command::UpdateRollouts { updates }
            if updates
                .iter()
                .flat_map(|update| &update.progress)
                .flat_map(|progress| &progress.steps)
                .any(|step| step.repeats > 0) =>
        {
            min_level::ROLLOUT_HISTORY
        }
        _ => FLOOR,
    }
}

impl State {
    /// The cluster level. A cluster that a release before 0.2 has created begins at 0.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Whether the level is so low that this release only replicates, takes backups and raises it.
    pub fn is_below_floor(&self) -> bool {
        self.level < FLOOR
    }

    /// Whether a manager may propose this command at the cluster's level. [`Self::apply`] does not
    /// ask, because the log has commands from below the floor.
    pub fn level_allows(&self, command: &Command) -> bool {
        self.level >= required_level(command)
    }

    /// A service whose constraints would admit or exclude a node differently if host names were
    /// case-insensitive, as they are from level 1 on.
    pub(crate) fn case_sensitive_placement(&self) -> Option<(&Service, &Node)> {
        if self.level >= min_level::CASELESS_HOSTNAMES {
            return None;
        }
        self.services.values().find_map(|service| {
            let admits = |node: &Node, level| {
                let constraints = &service.spec.constraints;
                constraints.iter().all(|constraint| node.meets(constraint, level))
            };
            let differs = |node: &&Node| {
                admits(node, self.level) != admits(node, min_level::CASELESS_HOSTNAMES)
            };
            Some((service, self.nodes.values().find(differs)?))
        })
    }

    /// Whether a node's reported `level` still has to be recorded.
    pub fn needs_level_update(&self, node: NodeId, level: u32) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.level != level)
    }

    pub(crate) fn raise_level(
        &mut self,
        at: Timestamp,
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
        self.migrate_to(level, at, &mut effects);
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

/// Why a node of this level cannot run the tasks of a service; `None` if it can. The text is stored
/// with a rejected task, so it cannot be reworded.
pub(crate) fn level_refusal(service: &Service, hostname: &str, level: u32) -> Option<String> {
    if level < min_level::WINDOWS && service.has_window() {
        return Some(format!(
            "the keyhole on node {hostname} is too old for window=; upgrade it to 0.5 or later"
        ));
    }
    if level >= min_level::HIDDEN_TARGETS {
        return None;
    }
    let hidden = service.live_grants().find(|grant| grant.target.is_hidden())?;
    Some(format!(
        "the keyhole on node {hostname} is too old for the target {}; upgrade it to 0.2 or later",
        hidden.target
    ))
}
