//! Egress: routes traffic between containers and the host through the router, with one-to-one NAT. A container thus has
//! only the interfaces of its networks, and every address that it may advertise is reachable by its peers.
//!
//! Each such container has an outside address on the node's bridge, by which the host and others see it. The router
//! owns that address and translates it to the container's. Packets that leave the container's network get a firewall
//! mark that routes them to the host, because external addresses may overlap other overlay networks.
//!
//! The routing rule for that mark costs each packet about 4 % of its time in the kernel.

use std::fs;
use std::io;
use std::net::Ipv4Addr;

use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::packet_route::rule::RuleAction;
use rtnetlink::{LinkBridgePort, LinkUnspec, RouteMessageBuilder};
use shoal_protocol::NodeId;

use super::bridge::{Machine, way_out};
use super::router::Router;
use crate::interfaces::disable_ipv6;
use crate::kernel::{EEXIST, link_index, unless};

/// The router's interface to the machine.
pub(super) const INTERFACE: &str = "machine";

/// The firewall mark of egress packets, and the number of their routing table. Both are private to the router's
/// namespace.
pub(super) const LEAVING: u32 = 1;

/// Maximum size of a packet to the machine in bytes.
const MTU: u16 = 1500;

/// A container's NAT mapping for traffic to and from the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WayOut {
    /// Name of the node's bridge.
    pub bridge: String,
    /// Address of the machine on the bridge.
    pub machine: Ipv4Addr,
    /// Address of the container on the bridge.
    pub outside: Ipv4Addr,
    /// Address of the container in the network that has its default route.
    pub inside: Ipv4Addr,
}

impl Machine {
    /// Connects the router to the node's bridge, or repairs the existing connection.
    pub(super) async fn lead_out(&self, router: &Router, node: NodeId, way: &WayOut) -> io::Result<()> {
        let outer = way_out(node);
        let bridge = link_index(&self.handle, &way.bridge).await?;
        let bridge = bridge.ok_or_else(|| io::Error::other(format!("the bridge {} is gone", way.bridge)))?;
        let is_there = link_index(router.handle(), INTERFACE).await?.is_some();
        if !is_there || link_index(&self.handle, &outer).await?.is_none() {
            self.add_port(router, node, MTU, INTERFACE, &outer).await?;
        }
        let name = outer.clone();
        self.runtime.spawn(async move { disable_ipv6(&name) }).await.map_err(io::Error::other)??;
        let attached = LinkUnspec::new_with_name(&outer).controller(bridge).up().build();
        self.handle.link().set(attached).execute().await.map_err(io::Error::other)?;
        // Containers without networks are attached to this bridge directly, and must reach only the host.
        let port = link_index(&self.handle, &outer).await?.ok_or(io::ErrorKind::NotFound)?;
        let isolated = LinkBridgePort::new(port).isolated(true).build();
        self.handle.link().set_port(isolated).execute().await.map_err(io::Error::other)?;
        router.face_machine(way.machine).await
    }
}

impl Router {
    /// Brings up the interface to the host, and routes marked packets through it.
    async fn face_machine(&self, machine: Ipv4Addr) -> io::Result<()> {
        // Replies may come from any address, including one that overlaps an overlay network.
        fs::write(format!("/proc/sys/net/ipv4/conf/{INTERFACE}/rp_filter"), "0")?;
        let up = LinkUnspec::new_with_name(INTERFACE).up().build();
        self.handle().link().set(up).execute().await.map_err(io::Error::other)?;
        let index = link_index(self.handle(), INTERFACE).await?.ok_or(io::ErrorKind::NotFound)?;
        let route = || RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index).table_id(LEAVING);
        let to_machine = route().destination_prefix(machine, 32).scope(RouteScope::Link).build();
        let out = route().gateway(machine).build();
        for route in [to_machine, out] {
            self.handle().route().add(route).replace().execute().await.map_err(io::Error::other)?;
        }
        let rule = self.handle().rule().add().v4().fw_mark(LEAVING).table_id(LEAVING).priority(LEAVING);
        unless(EEXIST, rule.action(RuleAction::ToTable).execute().await)
    }
}
