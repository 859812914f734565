//! Sets up the router's uplink: the veth pair to the node's bridge on the host, and the policy route into it.

use std::fs;
use std::io;
use std::net::Ipv4Addr;

use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{LinkBridgePort, LinkUnspec, RouteMessageBuilder, RuleMessageBuilder};
use shoal_protocol::NodeId;

use super::egress::{EGRESS_MARK, Egress, INTERFACE, host_interface};
use super::host::HostNamespace;
use super::router::Router;
use crate::interfaces::disable_ipv6;
use crate::kernel::{EEXIST, ignore_errno, link_index};

pub(super) mod ipv6;

/// MTU of the link to the host, in bytes.
const MTU: u16 = 1500;

/// Priority of a routing rule for what the main table has no route to. Source: ip-rule(8).
const AFTER_MAIN_TABLE: u32 = 32_768;

impl HostNamespace {
    /// Connects the router to the node's bridge, or repairs the existing connection.
    pub(super) async fn connect_egress(
        &self,
        router: &Router,
        node: NodeId,
        egress: &Egress,
    ) -> io::Result<()> {
        let outer = host_interface(node);
        let bridge = link_index(&self.handle, &egress.bridge).await?;
        let bridge = bridge
            .ok_or_else(|| io::Error::other(format!("the bridge {} is gone", egress.bridge)))?;

        let exists = link_index(router.handle(), INTERFACE).await?.is_some();
        if !exists || link_index(&self.handle, &outer).await?.is_none() {
            self.add_veth(router.handle(), node, MTU, INTERFACE, &outer)
                .await?;
        }

        // The interface is in the host's namespace, so its sysctls must be written from a thread there.
        let name = outer.clone();
        self.runtime
            .spawn(async move { disable_ipv6(&name) })
            .await
            .map_err(io::Error::other)??;

        let attached = LinkUnspec::new_with_name(&outer)
            .controller(bridge)
            .up()
            .build();
        self.handle
            .link()
            .set(attached)
            .execute()
            .await
            .map_err(io::Error::other)?;

        // Containers without networks are attached to this bridge directly, and must reach only the host.
        let port = link_index(&self.handle, &outer)
            .await?
            .ok_or(io::ErrorKind::NotFound)?;
        let isolated = LinkBridgePort::new(port).isolated(true).build();
        self.handle
            .link()
            .set_port(isolated)
            .execute()
            .await
            .map_err(io::Error::other)?;

        router.route_to_host(egress.gateway).await
    }
}

impl Router {
    /// Brings up the interface to the host, and routes marked packets through it.
    async fn route_to_host(&self, gateway: Ipv4Addr) -> io::Result<()> {
        // Replies may come from any address, including one that overlaps an overlay network.
        let rp_filter = format!("/proc/sys/net/ipv4/conf/{INTERFACE}/rp_filter");
        fs::write(rp_filter, "0")?;

        let up = LinkUnspec::new_with_name(INTERFACE).up().build();
        self.handle()
            .link()
            .set(up)
            .execute()
            .await
            .map_err(io::Error::other)?;

        let index = link_index(self.handle(), INTERFACE)
            .await?
            .ok_or(io::ErrorKind::NotFound)?;
        let to_gateway = egress_route(index)
            .destination_prefix(gateway, 32)
            .scope(RouteScope::Link)
            .build();
        let default = egress_route(index).gateway(gateway).build();
        for route in [to_gateway, default] {
            self.handle()
                .route()
                .replace(route)
                .execute()
                .await
                .map_err(io::Error::other)?;
        }

        let rule = RuleMessageBuilder::<Ipv4Addr>::new()
            .fw_mark(EGRESS_MARK)
            .table_id(EGRESS_MARK)
            .priority(EGRESS_MARK)
            .build();
        ignore_errno(EEXIST, self.handle().rule().add(rule).execute().await)?;

        // The router's own errors have no mark. A sender beyond the host learns a network's MTU only from them.
        let errors = RuleMessageBuilder::<Ipv4Addr>::new()
            .input_interface("lo")
            .ip_protocol(IpProtocol::Icmp)
            .table_id(EGRESS_MARK)
            .priority(AFTER_MAIN_TABLE)
            .build();
        ignore_errno(EEXIST, self.handle().rule().add(errors).execute().await)
    }
}

/// Starts a route through `interface` in the egress routing table.
fn egress_route(interface: u32) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new_static()
        .output_interface(interface)
        .table_id(EGRESS_MARK)
}
