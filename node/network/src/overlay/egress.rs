//! The way between containers and their machine, which leads through the router. So a container has the interfaces of
//! its networks alone, and each address that its program finds and announces is one that its neighbours reach.
//!
//! On the node's bridge every such container has an address, by which the machine reaches it and by which others see
//! it. The router has these addresses, and replaces each by the container's own. What a container sends to others than
//! its network has a mark, which leads it to the machine: networks elsewhere may have addresses that other networks
//! have here.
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

/// Mark of packets that leave the networks, and number of the routing table for them. Nobody else has either in the
/// router's namespace.
pub(super) const LEAVING: u32 = 1;

/// Maximum size of a packet to the machine in bytes.
const MTU: u16 = 1500;

/// The way between a container and its machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WayOut {
    /// Name of the node's bridge.
    pub bridge: String,
    /// Address of the machine on the bridge.
    pub machine: Ipv4Addr,
    /// Address of the container on the bridge.
    pub outside: Ipv4Addr,
    /// Address of the container in the network that leads it out.
    pub inside: Ipv4Addr,
}

impl Machine {
    /// Connects the router to the node's bridge, or finishes and repairs the connection that there is.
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
        // Containers without networks are on the bridge themselves, and reach the machine alone there.
        let port = link_index(&self.handle, &outer).await?.ok_or(io::ErrorKind::NotFound)?;
        let isolated = LinkBridgePort::new(port).isolated(true).build();
        self.handle.link().set_port(isolated).execute().await.map_err(io::Error::other)?;
        router.face_machine(way.machine).await
    }
}

impl Router {
    /// Sets up the interface to the machine, and leads everything there that has the mark.
    async fn face_machine(&self, machine: Ipv4Addr) -> io::Result<()> {
        // Anybody may answer a container, also from addresses that a network has here.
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
