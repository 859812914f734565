//! Assigns addresses to the containers of a node, from the node's shares of each network.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use shoal_protocol::network::address::Share;
use shoal_protocol::{NodeId, ObjectId, TaskId};

use crate::state::store::Store;

/// The addresses of a node's containers, by network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AssignedAddresses(BTreeMap<ObjectId, BTreeMap<Ipv4Addr, TaskId>>);

impl AssignedAddresses {
    /// Records the addresses of a container that existed before this daemon started.
    pub fn adopt(&mut self, task: TaskId, addresses: &BTreeMap<ObjectId, Ipv4Addr>) {
        for (network, address) in addresses {
            self.0.entry(*network).or_default().insert(*address, task);
        }
    }

    /// Releases the addresses of tasks for which `has_container` returns false.
    pub fn retain(&mut self, has_container: impl Fn(TaskId) -> bool) {
        for assigned in self.0.values_mut() {
            assigned.retain(|_, task| has_container(*task));
        }
        self.0.retain(|_, assigned| !assigned.is_empty());
    }

    /// Returns the address of a container in a network. A container without one gets the lowest free address of
    /// `shares` that `is_allowed` allows; returns `None` if there is none.
    pub fn assign(
        &mut self,
        network: ObjectId,
        task: TaskId,
        shares: &[Share],
        is_allowed: impl Fn(Ipv4Addr) -> bool,
    ) -> Option<Ipv4Addr> {
        let assigned = self.0.entry(network).or_default();
        if let Some((address, _)) = assigned.iter().find(|(_, owner)| **owner == task) {
            return Some(*address);
        }

        let address = shares
            .iter()
            .flat_map(|share| share.addresses())
            .find(|address| !assigned.contains_key(address) && is_allowed(*address))?;
        assigned.insert(address, task);
        Some(address)
    }

    /// Returns whether an address belongs to this container.
    pub fn is_owner(&self, task: TaskId, network: ObjectId, address: Ipv4Addr) -> bool {
        self.0
            .get(&network)
            .and_then(|assigned| assigned.get(&address))
            == Some(&task)
    }

    /// Returns the containers in a network by address, or `None` if there are none.
    pub fn in_network(&self, network: ObjectId) -> Option<&BTreeMap<Ipv4Addr, TaskId>> {
        self.0.get(&network).filter(|assigned| !assigned.is_empty())
    }

    /// Returns the containers; one with several addresses is returned once for each.
    pub fn tasks(&self) -> impl Iterator<Item = TaskId> {
        self.0.values().flat_map(BTreeMap::values).copied()
    }

    /// Returns the networks that have containers.
    pub fn networks(&self) -> impl Iterator<Item = ObjectId> {
        self.0
            .iter()
            .filter(|(_, assigned)| !assigned.is_empty())
            .map(|(network, _)| *network)
    }

    /// Returns the shares that can be released while keeping at least `wanted` addresses. No container uses an address
    /// in them.
    pub fn unused_shares(&self, network: ObjectId, shares: &[Share], wanted: u64) -> Vec<Share> {
        let mut remaining: u64 = shares.iter().map(|share| share.count()).sum();
        let mut unused = Vec::new();
        for share in shares {
            if !self.is_used(network, share) && remaining - share.count() >= wanted {
                remaining -= share.count();
                unused.push(*share);
            }
        }
        unused
    }

    /// Reports whether any container has an address in a share.
    fn is_used(&self, network: ObjectId, share: &Share) -> bool {
        let Some(assigned) = self.0.get(&network) else {
            return false;
        };
        assigned
            .keys()
            .any(|address| share.subnet().contains(*address))
    }
}

/// Returns whether an address is in a node's shares of a network. Other addresses in its reports are ignored, so that
/// no node can receive or reset the connections of another.
pub(super) fn node_owns(store: &Store, node: NodeId, network: ObjectId, address: Ipv4Addr) -> bool {
    store
        .shares(network)
        .is_some_and(|shares| shares.is_owner(node, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: ObjectId = ObjectId(1);

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, last)
    }

    #[test]
    fn addresses_are_stable_until_released_and_then_reused() {
        let shares = [
            Share {
                first: address(2),
                prefix: 32,
            },
            Share {
                first: address(4),
                prefix: 31,
            },
        ];
        let mut assigned = AssignedAddresses::default();
        assigned.adopt(TaskId(1), &BTreeMap::from([(NETWORK, address(4))]));
        for (task, want) in [
            (2, Some(2)),
            (3, Some(5)),
            (1, Some(4)),
            (2, Some(2)),
            (4, None),
        ] {
            assert_eq!(
                assigned.assign(NETWORK, TaskId(task), &shares, |_| true),
                want.map(address),
                "task {task}"
            );
        }
        assert_eq!(
            assigned.unused_shares(NETWORK, &shares, 0),
            [],
            "all are in use"
        );
        assigned.retain(|task| task != TaskId(2));
        assert_eq!(assigned.unused_shares(NETWORK, &shares, 2), shares[..1]);
        assert_eq!(assigned.unused_shares(NETWORK, &shares, 3), []);
        assert_eq!(
            assigned.assign(NETWORK, TaskId(4), &shares, |free| free != address(2)),
            None
        );
        assert_eq!(
            assigned.assign(NETWORK, TaskId(4), &shares, |_| true),
            Some(address(2))
        );
        assert_eq!(assigned.in_network(NETWORK).unwrap().len(), 3);
        assigned.retain(|_| false);
        assert_eq!(
            (assigned.networks().count(), assigned.in_network(NETWORK)),
            (0, None)
        );
    }
}
