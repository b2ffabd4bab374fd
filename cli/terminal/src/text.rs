//! Single values as text for people: times, sizes, and the order of names.
//!
//! Invariant: a control character from outside is printed as a space, so that no name can control
//! the terminal.

pub mod natural;
pub(crate) mod redact;
pub mod size;
pub mod time;

use keyhole_proto::v1;

/// Replaces each control character by a space.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// A manager's status in Docker's words.
pub fn manager_status(manager: &v1::ManagerInfo) -> &'static str {
    match (manager.leader, manager.reached) {
        (true, _) => "Leader",
        (false, true) => "Reachable",
        (false, false) => "Unreachable",
    }
}

pub fn manager_role(manager: &v1::ManagerInfo) -> &'static str {
    if manager.voter { "Voter" } else { "Learner" }
}
