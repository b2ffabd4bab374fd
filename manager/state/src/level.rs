//! The cluster level. It says which formats and rules all managers of the cluster know.
//!
//! Managers are upgraded one by one, and each of them applies every command. An older manager would
//! drop a field that it does not know, and apply its own rule to a command that it knows. So
//! everything that the released managers do not know belongs to a level, and is used only from this
//! level on. An operator raises the level when no manager needs the older program any more.
//!
//! Invariant: the level never falls. It comes from the state, never from the program, because a
//! manager applies old entries again after a restart.

use std::collections::BTreeSet;

use keyhole_domain::{NEWEST_LEVEL, NodeId, ReadPattern};

use crate::{
    Command, GrantRequest, Outcome, Rejection, Role, RowKey, RunningTasks, Service, SourceStep,
    State, apply::StateDelta,
};

/// The first release whose managers know each level, beginning with level 1.
const RELEASES: [&str; NEWEST_LEVEL as usize] = ["0.2", "0.3", "0.4"];

/// The first release whose managers know a level, as a text for operators.
pub(crate) fn release_of(level: u32) -> &'static str {
    let at = usize::try_from(level).unwrap_or(usize::MAX).saturating_sub(1);
    RELEASES.get(at).copied().unwrap_or("this one")
}

/// The level that a command needs, with the part of the command that needs it. `None` if the
/// managers of all releases know the whole command.
fn needs(command: &Command) -> Option<(u32, String)> {
    let hidden = |grants: &[GrantRequest]| {
        let hidden = grants.iter().find(|grant| grant.target.is_hidden())?;
        Some((1, format!("the target {}", hidden.target)))
    };
    match command {
        Command::UpdateService { running, .. } if *running != RunningTasks::default() => {
            Some((2, "other grants for running tasks".to_owned()))
        }
        Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => {
            // Without `..`, a new field does not compile until it has a level here.
            let crate::ServiceRequest { labels: _, grants, constraints, pods } = spec;
            let told = grants.iter().find(|grant| grant.reads != ReadPattern::Once);
            let told = told.map(|grant| format!("reads={}", grant.reads));
            let list = constraints.iter().find(|constraint| constraint.is_list());
            let list = list.map(|constraint| format!("the constraint '{constraint}'"));
            let pods = pods.first().map(|pods| format!("--pods {pods}"));
            told.or(list).or(pods).map(|what| (2, what)).or_else(|| hidden(grants))
        }
        Command::RotateAtSource { step: SourceStep::Ended { warnings, .. }, .. }
            if !warnings.is_empty() =>
        {
            Some((2, "the warnings of an ended credential".to_owned()))
        }
        Command::AskRotation { .. } | Command::RotateAtSource { .. } => {
            Some((1, "a rotation at the source".to_owned()))
        }
        Command::CreateOperator(new) if new.role == Role::Rotator => {
            Some((1, "the role rotator".to_owned()))
        }
        Command::CreateOperator(new) if new.role == Role::Backup => {
            Some((2, "the role backup".to_owned()))
        }
        Command::ShowToken { is_lasting: true, .. } => Some((2, "the age of a token".to_owned())),
        Command::NoteNodeCertificate { .. } => Some((2, "the certificate of a node".to_owned())),
        Command::ClaimTask { is_running: true, .. } => Some((2, "a waiting task".to_owned())),
        Command::SyncItem(_) | Command::ForgetOrigin { .. } => {
            Some((2, "an external store".to_owned()))
        }
        Command::BeginTrial { .. }
        | Command::EndTrial { .. }
        | Command::ClaimTask { succeeds: Some(_), .. } => Some((2, "a trial".to_owned())),
        Command::ApplyServices { .. } => Some((2, "a file of services".to_owned())),
        Command::WriteTemplate(_) => Some((2, "a template".to_owned())),
        Command::ClaimTask { pod: Some(_), .. } => Some((2, "the task of a pod".to_owned())),
        Command::JoinNode { machine, .. } if !machine.is_empty() => {
            Some((2, "a node in Kubernetes".to_owned()))
        }
        Command::NoteLevel { .. } => Some((1, "the level of a node".to_owned())),
        _ => None,
    }
}

impl State {
    /// The cluster level. It is 0 in a cluster that a release before 0.2 has created, until an
    /// operator raises it.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Whether the cluster has to note that a node knows `level`. Below cluster level 1, it notes
    /// nothing.
    pub fn awaits_level(&self, node: NodeId, level: u32) -> bool {
        self.level >= 1 && self.nodes.get(&node).is_some_and(|node| node.level != level)
    }

    /// Checks that all managers know what is in a command.
    pub(crate) fn check_level(&self, command: &Command) -> Result<(), Rejection> {
        match needs(command) {
            Some((level, what)) if level > self.level => Err(Rejection::NeedsLevel { what, level }),
            _ => Ok(()),
        }
    }

    pub(crate) fn raise_level(
        &mut self,
        level: u32,
        members: &BTreeSet<u64>,
    ) -> Result<StateDelta, Rejection> {
        if !self.members.keys().eq(members) {
            return Err(Rejection::LevelRaced);
        }
        if level < self.level {
            return Err(Rejection::LevelFalls { level, current: self.level });
        }
        self.level = level;
        // Wake the streams of all nodes, so that the managers note the nodes' levels.
        let nodes = self.nodes.keys().copied().collect();
        Ok(StateDelta { nodes, ..StateDelta::rows([RowKey::Level], Outcome::Done) })
    }

    pub(crate) fn note_level(&mut self, id: NodeId, level: u32) -> Result<StateDelta, Rejection> {
        let node = self.nodes.get_mut(&id).ok_or(Rejection::NotAMember { node: id })?;
        node.level = level;
        let nodes = [id].into();
        Ok(StateDelta { nodes, ..StateDelta::rows([RowKey::Node(id)], Outcome::Node(id)) })
    }
}

/// Why a node of this level cannot run the tasks of a service; `None` if it can.
pub(crate) fn too_old(service: &Service, hostname: &str, level: u32) -> Option<String> {
    if level >= 1 {
        return None;
    }
    let hidden = service.live_grants().find(|grant| grant.target.is_hidden())?;
    Some(format!(
        "the keyhole on node {hostname} is too old for the target {}; upgrade it to {} or later",
        hidden.target,
        release_of(1)
    ))
}
