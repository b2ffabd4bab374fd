//! Decides when the cluster moves to the newest level, and says what holds it up.
//!
//! | level | the raise comes |
//! |---|---|
//! | from the floor up | when all managers have run this release for [`DOWNGRADE_PERIOD`] |
//! | below the floor | when the upgraded managers are a majority of the voters, and all others have been silent for [`SILENCE_TIMEOUT`] |
//!
//! Below the floor, nothing can wait for a dead manager, because an upgraded one cannot remove it.
//!
//! Invariant: no automatic raise changes which nodes get a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::{NEWEST_LEVEL, PREVIOUS_RELEASE};

use crate::{Command, Member, State};

/// How long the previous release can be installed again after the last manager's upgrade.
pub const DOWNGRADE_PERIOD: Duration = Duration::from_hours(1);
/// An older manager that restarts or is slow answers within this time.
pub const SILENCE_TIMEOUT: Duration = Duration::from_mins(1);

/// What a manager has just said about its program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerRelease {
    Running {
        version: String,
        /// The highest cluster level that it supports.
        level: u32,
        uptime: Duration,
    },
    /// It has not answered for at least this long.
    Silent(Duration),
}

/// The raise of a cluster that is not at the newest level yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRaise {
    current: u32,
    is_below_floor: bool,
    members: BTreeSet<u64>,
    /// The managers that are not known to support the newest level, each with the reason.
    holdouts: Vec<String>,
    /// Whether one of them is running.
    pub has_older_manager: bool,
    /// One of those that can lead.
    older_voter: Option<u64>,
    /// The time until the raise. `None` if that depends on the holdouts.
    remaining: Option<Duration>,
    /// How the raise would change the nodes of a service.
    placement: Option<String>,
}

impl PendingRaise {
    /// `releases` is by Raft id. Returns `None` if there is nothing to raise.
    pub fn new(state: &State, releases: &BTreeMap<u64, ManagerRelease>) -> Option<Self> {
        if state.cluster().is_none() || state.level() >= NEWEST_LEVEL {
            return None;
        }
        let mut holdouts = Vec::new();
        let mut has_older_manager = false;
        let mut older_voter = None;
        let mut upgraded_voters = 0;
        let mut shortest_uptime = Duration::MAX;
        let mut shortest_silence = Duration::MAX;
        for Member { id, hostname, address, voter, .. } in state.members().values() {
            // The managers of 0.1 stored no host name.
            let name = if hostname.is_empty() {
                address.clone()
            } else {
                format!("{hostname} ({address})")
            };
            match releases.get(id).unwrap_or(&ManagerRelease::Silent(Duration::ZERO)) {
                ManagerRelease::Running { level, uptime, .. } if *level >= NEWEST_LEVEL => {
                    upgraded_voters += usize::from(*voter);
                    shortest_uptime = shortest_uptime.min(*uptime);
                }
                ManagerRelease::Running { version, .. } => {
                    has_older_manager = true;
                    if *voter {
                        older_voter = Some(*id);
                    }
                    holdouts.push(format!("{name} runs keyhole {version}"));
                }
                ManagerRelease::Silent(silence) => {
                    shortest_silence = shortest_silence.min(*silence);
                    holdouts.push(format!("{name} is unreachable"));
                }
            }
        }
        let remaining = if state.is_below_floor() {
            let can_proceed = !has_older_manager && upgraded_voters > state.voters().len() / 2;
            can_proceed.then(|| SILENCE_TIMEOUT.saturating_sub(shortest_silence))
        } else {
            holdouts.is_empty().then(|| DOWNGRADE_PERIOD.saturating_sub(shortest_uptime))
        };
        let placement = state.case_sensitive_placement().map(|(service, node)| {
            format!("whether node {} gets service {}", node.hostname, service.name)
        });
        Some(Self {
            current: state.level(),
            is_below_floor: state.is_below_floor(),
            members: state.members().keys().copied().collect(),
            holdouts,
            has_older_manager,
            older_voter,
            remaining,
            placement,
        })
    }

    /// The manager that should lead in place of an upgraded one, which runs no rollouts below the floor.
    pub fn preferred_leader(&self) -> Option<u64> {
        if self.is_below_floor { self.older_voter } else { None }
    }

    /// The command of the automatic raise, if its time has come.
    pub fn due_command(&self) -> Option<Command> {
        let is_due = self.remaining == Some(Duration::ZERO) && self.placement.is_none();
        is_due.then(|| self.command(NEWEST_LEVEL))
    }

    /// The command of `cluster update --level`, for a level above the current one, or why it is refused.
    pub fn requested_command(&self, level: u32) -> Result<Command, String> {
        if !self.holdouts.is_empty() && self.remaining != Some(Duration::ZERO) {
            let (outlook, command) = self.outlook();
            return Err(format!("cannot raise the cluster level yet: {outlook}: {command}"));
        }
        // Only the raise to the newest level keeps old services from falling back.
        Ok(self.command(if self.is_below_floor { NEWEST_LEVEL } else { level }))
    }

    fn command(&self, level: u32) -> Command {
        Command::RaiseLevel { level, members: self.members.clone() }
    }

    /// Why a request is refused that needs a higher level. It names no service, because its reader may
    /// have a scope.
    pub fn refusal(&self) -> String {
        let (outlook, command) = self.outlook();
        let detour = match self.preferred_leader() {
            Some(_) => ", or a manager that is not upgraded yet",
            None => "",
        };
        format!("this request needs cluster level {NEWEST_LEVEL}{detour}; {outlook}: {command}")
    }

    /// The text and the command of its line in `keyhole status`.
    pub(crate) fn status_line(&self) -> (String, String) {
        let (mut text, command) = self.outlook();
        if self.is_below_floor {
            text.insert_str(0, "upgraded managers serve no nodes and accept no changes yet; ");
        }
        if let Some(placement) = &self.placement {
            text.insert_str(0, &format!("the next level changes {placement}, and "));
        }
        (text, command)
    }

    /// When the raise comes or who holds it up, and the command that the text leads to.
    fn outlook(&self) -> (String, String) {
        let moves = format!("the cluster moves from level {} to {NEWEST_LEVEL}", self.current);
        let holdouts = self.holdouts.join(", and ");
        let raise = format!("keyhole cluster update --level {NEWEST_LEVEL}");
        let list = "keyhole manager ls".to_owned();
        match (self.remaining, self.is_below_floor) {
            (None, true) => (
                format!(
                    "{moves} once no older manager has answered for a minute and the upgraded ones \
                     are a majority, but {holdouts}; upgrade each such manager, start it, and see"
                ),
                list,
            ),
            (None, false) => (
                format!(
                    "{moves} once all managers have been upgraded for an hour, but {holdouts}; \
                     upgrade, start, unlock or remove each such manager, and see"
                ),
                list,
            ),
            (Some(remaining), true) if !remaining.is_zero() || self.placement.is_none() => {
                let seconds = remaining.as_secs() + 1;
                let reason = if holdouts.is_empty() { "all are upgraded" } else { &holdouts };
                (format!("{moves} in {seconds} s, unless an older manager answers; {reason}"), list)
            }
            (Some(_), true) => (
                format!(
                    "{moves} only at your request, because host names in constraints then ignore \
                     case; to accept that, and correct constraints afterwards"
                ),
                raise,
            ),
            (Some(remaining), false) => (
                format!(
                    "{moves} in {} min, and keyhole {PREVIOUS_RELEASE} cannot be installed again \
                     after that; to move now",
                    remaining.as_secs().div_ceil(60).max(1)
                ),
                raise,
            ),
        }
    }
}

#[cfg(test)]
mod tests;
