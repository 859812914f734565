//! Egress: routes traffic between containers and the host through the router, with one-to-one NAT. A container thus has
//! only the interfaces of its networks, and every address that it may advertise is reachable by its peers.
//!
//! Each such container has an outside address on the node's bridge, by which the host and others see it. The router
//! owns that address and translates it to the container's. Packets that leave the container's network get a firewall
//! mark that routes them to the host, because external addresses may overlap other overlay networks.
//!
//! The routing rule for that mark accounts for about 4 % of each packet's time in the kernel.

use std::net::Ipv4Addr;

use shoal_protocol::NodeId;

use crate::kernel;

/// The router's interface to the host.
pub(super) const INTERFACE: &str = "machine";

/// The router's interface to the host for IPv6.
pub(super) const IPV6_INTERFACE: &str = "machine6";

/// The firewall mark of egress packets, and the number of their routing table. Both are private to the router's
/// namespace.
pub(super) const EGRESS_MARK: u32 = 1;

/// A container's NAT mapping for traffic to and from the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Egress {
    /// Name of the node's bridge.
    pub bridge: String,
    /// Address of the host on the bridge.
    pub gateway: Ipv4Addr,
    /// Address of the container on the bridge.
    pub outside: Ipv4Addr,
    /// Address of the container in the network that has its default route.
    pub inside: Ipv4Addr,
}

/// Returns the name of the host's interface to a node's router.
pub(super) fn host_interface(node: NodeId) -> String {
    format!("shm{}", &kernel::digest(&node.to_string())[..12])
}
