//! Chooses the relay through which a member is dialled next.

use std::collections::BTreeMap;

use shoal_protocol::NodeId;

use super::Dialer;

/// The nodes that may relay to other members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Relays {
    /// For each member, nodes that report a direct link to it, the best first.
    pub ranked: BTreeMap<NodeId, Vec<NodeId>>,
    /// The managers, which are tried after those. They keep links to all members at any size of the cluster.
    pub managers: Vec<NodeId>,
}

impl Dialer {
    /// Replaces the possible relays.
    pub fn set_relays(&mut self, relays: Relays) {
        for (node, target) in &mut self.targets {
            // The count is an index into the ranking, so a new ranking starts again with its best relay.
            if relays.ranked.get(node) != self.relays.ranked.get(node) {
                target.relay_failures = 0;
            }
        }
        self.relays = relays;
    }

    /// Returns the relay to try for a member, among those to which this node has a usable link.
    pub fn relay_for(&self, node: NodeId, is_usable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let failures = self.targets.get(&node)?.relay_failures;

        let mut relays = self.relays.ranked.get(&node).cloned().unwrap_or_default();
        let mut managers = self.relays.managers.clone();
        managers.retain(|manager| !relays.contains(manager));
        // IDs are hashes, so this order differs between pairs of nodes, which spreads relayed links over the managers.
        managers.sort_by_key(|manager| manager.0 ^ node.0 ^ self.me.0);
        relays.extend(managers);

        relays.retain(|relay| *relay != node && is_usable(*relay));
        relays.get(failures.checked_rem(relays.len())?).copied()
    }

    /// Returns whether a member's last link was relayed, so that a relay is tried without waiting for a direct attempt.
    pub fn was_relayed(&self, node: NodeId) -> bool {
        self.targets
            .get(&node)
            .is_some_and(|target| target.is_relayed && !target.is_linked)
    }

    /// Records that an attempt to reach a member through a relay failed.
    pub fn on_relay_failed(&mut self, node: NodeId) {
        if let Some(target) = self.targets.get_mut(&node) {
            target.relay_failures = target.relay_failures.wrapping_add(1);
        }
    }

    /// Records a new relayed link, whichever side dialled.
    pub fn relayed(&mut self, node: NodeId) {
        self.linked(node);
        if let Some(target) = self.targets.get_mut(&node) {
            target.is_relayed = true;
        }
    }
}
