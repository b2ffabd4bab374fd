//! A machine chooses its own host name, so a name admits only the node that had it first.
//!
//! Invariant: a name passes to another node only by `node replace`, or within a group whose machines
//! come and go. Kubernetes vouches for the names of its machines, so they always count.

use keyhole_domain::NodeId;

use crate::apply::CommandEffects;
use crate::{Command, NewNode, Node, RowKey, State, min_level};

impl Node {
    /// Whether `new` is of this node's group, so that it may have the name once this one is offline.
    fn yields_name_to(&self, new: &NewNode) -> bool {
        new.terms.as_ref().is_some_and(|terms| {
            terms.remove_after_seconds.is_some()
                && terms.remove_after_seconds == self.remove_after_seconds
                && terms.labels == self.labels
        })
    }
}

impl State {
    /// The nodes that meet a constraint on this host name. There are several only in an older cluster.
    pub fn name_owners(&self, hostname: &str) -> impl Iterator<Item = &Node> {
        let expired = self.expired_nodes.values().map(|record| &record.node);
        let expired = expired.filter(move |node| node.hostname.eq_ignore_ascii_case(hostname));
        self.namesakes(hostname).chain(expired).filter(|node| !node.is_name_withheld)
    }

    /// The node that keeps a joining one from getting its host name.
    pub fn keeper_of_name(
        &self,
        new: &NewNode,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if !new.machine.is_empty() {
            return None;
        }
        let mut owners = self.name_owners(&new.hostname);
        owners
            .find(|owner| !owner.yields_name_to(new) || is_connected(owner.id))
            .map(|owner| owner.id)
    }

    /// Takes the name from the offline nodes of its group. Returns whether `new` gets it.
    pub(crate) fn claim_name(&mut self, new: &NewNode, effects: &mut CommandEffects) -> bool {
        if self.keeper_of_name(new, |_| false).is_some() {
            return false;
        }
        let owners = self.name_owners(&new.hostname).filter(|owner| owner.yields_name_to(new));
        for id in Vec::from_iter(owners.map(|owner| owner.id)) {
            self.set_name_withheld(id, true, effects);
        }
        true
    }

    /// The command of `node rm`, or of `node replace` if there is a `successor`.
    pub fn removal_command(
        &self,
        id: NodeId,
        is_forced: bool,
        successor: Option<NodeId>,
    ) -> Command {
        let successor = if self.level >= min_level::OWNED_NAMES { successor } else { None };
        Command::RemoveNode { id, is_forced, successor }
    }

    /// The waiting namesake that gets the name of `removed`.
    pub fn heir_of(&self, removed: &Node, successor: Option<NodeId>) -> Option<NodeId> {
        let others =
            Vec::from_iter(self.namesakes(&removed.hostname).filter(|node| node.id != removed.id));
        let heir = match others[..] {
            [only] if self.level < min_level::OWNED_NAMES => only,
            _ => others.into_iter().find(|node| Some(node.id) == successor)?,
        };
        // A node that was waiting itself has no name to pass on, unless nobody has it.
        let is_free = self.level < min_level::OWNED_NAMES
            || !removed.is_name_withheld
            || self.name_owners(&removed.hostname).next().is_none();
        (heir.is_name_withheld && is_free).then_some(heir.id)
    }

    pub(crate) fn set_name_withheld(
        &mut self,
        id: NodeId,
        is_withheld: bool,
        effects: &mut CommandEffects,
    ) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.is_name_withheld = is_withheld;
            node.index = self.index;
            effects.rows.insert(RowKey::Node(id));
            effects.nodes.insert(id);
        } else if let Some(record) = self.expired_nodes.get_mut(&id) {
            record.node.is_name_withheld = is_withheld;
            effects.rows.insert(RowKey::ExpiredNode(id));
        }
    }
}
