//! IP address management (IPAM) records: which node and which service has which addresses of a network.
//!
//! A node has *shares* of a network: blocks of addresses that only this node assigns to its containers. Replacing a
//! task on its node therefore needs no write by a manager, and packets are routed to a node by the block of their
//! destination.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ObjectId, ServiceId};
use crate::network::subnet::Subnet;
use crate::record::Stamp;

/// Upper bound on the network attachments of one node's standalone containers, which users run with the node's own
/// engine. Further ones are refused.
pub const STANDALONE_MAX: usize = 128;

/// Upper bound on the quarantined addresses of a network. A released address is not reused at once, so that clients
/// that cached it do not reach another service. The bound applies to the container addresses of each node, and to the
/// virtual addresses of the whole network. Beyond it, the oldest are freed at once.
pub const QUARANTINED_MAX: usize = 32;

/// Upper bound on the names by which other containers find a standalone container in a network. Further names are left
/// out.
pub const NAMES_MAX: usize = 16;
/// Upper bound on the bytes of each such name. Longer names are left out.
pub const NAME_BYTES_MAX: usize = 63;

/// An aligned block of addresses that belongs to one node. Takes five bytes, less than a [`Subnet`], because records
/// have thousands of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Share {
    /// The first address of the block.
    pub first: Ipv4Addr,
    /// Length of the network prefix in bits.
    pub prefix: u8,
}

impl Share {
    /// Returns the block as a [`Subnet`].
    pub fn subnet(self) -> Subnet {
        Subnet::new(self.first, self.prefix)
    }

    /// Returns the number of addresses in the block.
    pub fn count(self) -> u64 {
        1 << (32 - self.subnet().prefix())
    }

    /// Returns the addresses of the block in ascending order.
    pub fn addresses(self) -> impl Iterator<Item = Ipv4Addr> {
        let first = u64::from(self.first.to_bits());
        (first..first + self.count())
            .filter_map(|bits| u32::try_from(bits).ok())
            .map(Ipv4Addr::from_bits)
    }
}

/// The addresses of a network that each node and service has. The holder of the catalog lease assigns them, each
/// address at most once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    /// The shares of each node, from which it gives addresses to its containers.
    pub nodes: BTreeMap<NodeId, Vec<Share>>,
    /// The virtual address (VIP) of each service, which balances over its tasks. Includes up to [`QUARANTINED_MAX`]
    /// removed services whose addresses are still quarantined.
    pub services: BTreeMap<ServiceId, Ipv4Addr>,
}

impl Shares {
    /// Returns the shares of a node; empty if it has no entry.
    pub fn of_node(&self, node: NodeId) -> &[Share] {
        self.nodes.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Returns true if an address is in a share of this node, so that no other node may have a container there.
    pub fn is_owner(&self, node: NodeId, address: Ipv4Addr) -> bool {
        self.of_node(node)
            .iter()
            .any(|share| share.subnet().contains(address))
    }
}

/// The addresses that a node needs, as the node itself reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The demand in each network.
    pub networks: BTreeMap<ObjectId, NetworkDemand>,
}

/// The addresses that a node needs in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkDemand {
    /// Number of addresses needed, including those in use.
    pub addresses: u32,
    /// Shares that the node releases. It uses none of them as long as [`Key::Shares`](crate::Key::Shares) has the
    /// stamp `seen`, so only a write that directly follows that stamp may reclaim them.
    pub returned: Vec<Share>,
    /// Stamp of [`Key::Shares`](crate::Key::Shares) for which `returned` is valid.
    pub seen: Stamp,
    /// The names of the running standalone containers, by address. The first name is that of the container itself.
    pub standalone: BTreeMap<Ipv4Addr, Vec<String>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes() {
        let share = Share {
            first: Ipv4Addr::new(10, 0, 1, 8),
            prefix: 29,
        };
        let shares = Shares {
            nodes: BTreeMap::from([(NodeId(1), vec![share])]),
            services: BTreeMap::from([(ServiceId(2), Ipv4Addr::new(10, 0, 1, 254))]),
        };
        let mut want = vec![codec::VERSION, 1];
        want.extend(1u128.to_le_bytes());
        want.extend([1, 10, 0, 1, 8, 29, 1]);
        want.extend(2u128.to_le_bytes());
        want.extend([10, 0, 1, 254]);
        assert_eq!(codec::encode(&shares).unwrap(), want);
        assert_eq!(codec::decode::<Shares>(&want).unwrap(), shares);
    }

    #[test]
    fn a_share_lists_its_addresses_anywhere_in_the_address_space() {
        let share = |first: [u8; 4], prefix| Share {
            first: first.into(),
            prefix,
        };
        let last = share([255, 255, 255, 254], 31);
        assert_eq!(
            (last.count(), last.addresses().last()),
            (2, Some(Ipv4Addr::BROADCAST))
        );
        assert_eq!(
            share([10, 0, 0, 9], 32).addresses().collect::<Vec<_>>(),
            [Ipv4Addr::new(10, 0, 0, 9)]
        );
        assert_eq!(share([0; 4], 0).count(), 1 << 32);
    }
}
