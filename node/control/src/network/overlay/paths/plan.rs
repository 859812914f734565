//! Derives from the replicated state the nodes to which there may be paths.

use std::collections::BTreeMap;

use shoal_protocol::NodeId;
use shoal_protocol::network::overlay_path::PathKind;
use shoal_protocol::spec::cluster::DATA_PATH_PORT;

use crate::network::overlay::Plan;
use crate::state::store::Store;

/// The part of a node's plan that concerns paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathPlan {
    /// The members that share a network with this node. No other node's packets are accepted.
    pub peers: BTreeMap<NodeId, PlannedPeer>,
    /// True if paths are set up only where there is traffic.
    pub is_on_demand: bool,
    /// The cluster's key generation. WireGuard's key is replaced with it.
    pub key_generation: Option<u64>,
    /// The cluster's UDP port for VXLAN.
    pub vxlan_port: u16,
}

/// The requirements of the networks that this node shares with another node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PlannedPeer {
    /// The largest of their MTUs.
    pub mtu: u16,
    /// True if one of them has no encryption.
    pub has_plain_network: bool,
    /// True if one of them has IPv6.
    pub has_ipv6: bool,
}

impl PlannedPeer {
    /// Returns whether a network could use this kind of path.
    pub fn wants(&self, kind: PathKind) -> bool {
        match kind {
            PathKind::Vxlan => self.has_plain_network,
            PathKind::WireGuard => true,
        }
    }
}

impl PathPlan {
    /// Returns the paths for the networks of a plan.
    pub fn new(store: &Store, me: NodeId, plan: &Plan, is_on_demand: bool) -> Self {
        if plan.networks.is_empty() {
            return Self::default();
        }
        let Some(cluster) = store.cluster() else {
            return Self::default();
        };

        let mut peers: BTreeMap<NodeId, PlannedPeer> = BTreeMap::new();
        for (node, _, network) in plan.remote_subnets() {
            // A removed node may still have shares, but its packets must not be accepted.
            if store.node(node).is_none() {
                continue;
            }
            let peer = peers.entry(node).or_default();
            peer.mtu = peer.mtu.max(network.mtu);
            peer.has_plain_network |= !network.is_encrypted;
            peer.has_ipv6 |= network.ipv6.is_some();
        }
        remove_address_collisions(&mut peers, me);

        let vxlan_port = match u16::try_from(cluster.shown().data_path_port) {
            Ok(0) | Err(_) => DATA_PATH_PORT as u16,
            Ok(port) => port,
        };
        Self {
            peers,
            is_on_demand,
            key_generation: Some(cluster.key_generation),
            vxlan_port,
        }
    }
}

/// Removes the peers whose router has the same address as another one. Such routers could reply to each other's probes,
/// so their packets stay on the stream.
fn remove_address_collisions(peers: &mut BTreeMap<NodeId, PlannedPeer>, me: NodeId) {
    let mut counts = BTreeMap::new();
    for node in peers.keys().chain([&me]) {
        let address = PathKind::WireGuard.router_address(*node);
        *counts.entry(address).or_insert(0) += 1;
    }

    peers.retain(|node, _| counts[&PathKind::WireGuard.router_address(*node)] == 1);
}
