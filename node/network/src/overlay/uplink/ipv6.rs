//! The router's IPv6 uplink: a veth pair to the host, behind which all containers share the router's address.
//!
//! It is separate from the IPv4 uplink, because the node's bridge also has containers, which must not be able to
//! advertise themselves as the host's router. Only the host connects to containers through it, at their *entrances*:
//! addresses that the router translates to the containers' own.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};
use sha2::{Digest, Sha256};
use shoal_protocol::NodeId;

use super::MTU;
use crate::interfaces::enable_ipv6;
use crate::kernel::link_index;
use crate::overlay::egress::IPV6_INTERFACE;
use crate::overlay::host::HostNamespace;
use crate::overlay::router::Router;

/// Returns the name of the host's end. It begins like the node's bridge, so that firewall rules for that cover it.
pub fn ipv6_uplink_name(node: NodeId) -> String {
    format!("shl-{}-6", &node.to_string()[..8])
}

/// The unique local addresses (RFC 4193) of an uplink: a /64 that differs between the nodes of a host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ipv6Uplink(u128);

impl Ipv6Uplink {
    pub(crate) fn of(node: NodeId) -> Self {
        let mut octets = [0; 16];
        octets[0] = 0xfd;
        octets[1..8].copy_from_slice(&Sha256::digest(format!("uplink {node}"))[..7]);
        Self(u128::from_be_bytes(octets))
    }

    fn host(self) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.0 | 1)
    }

    /// Returns the router's address, from which its containers call the host.
    pub(crate) fn router(self) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.0 | 2)
    }

    /// Returns the entrance of the container that has this IPv4 address in a network with IPv6. All are in one /96.
    pub(crate) fn entrance(self, container: Ipv4Addr) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.0 | 1 << 32 | u128::from(container.to_bits()))
    }
}

impl HostNamespace {
    /// Creates the link if it is missing. With `is_resync`, also repairs its addresses and routes.
    pub(in crate::overlay) async fn connect_ipv6_egress(
        &self,
        router: &Router,
        node: NodeId,
        is_resync: bool,
    ) -> io::Result<()> {
        let outer = ipv6_uplink_name(node);
        if link_index(router.handle(), IPV6_INTERFACE).await?.is_none() {
            tracing::debug!("connecting the router to the host by IPv6");
            self.add_veth(router.handle(), node, MTU, IPV6_INTERFACE, &outer)
                .await?;
        } else if !is_resync {
            return Ok(());
        }

        // The sysctls of the host's end must be written from a thread in the host's namespace.
        let name = outer.clone();
        self.runtime
            .spawn(async move { enable_ipv6(&name) })
            .await
            .map_err(io::Error::other)??;
        enable_ipv6(IPV6_INTERFACE)?;

        let uplink = Ipv6Uplink::of(node);
        let outer_index = bring_up(&self.handle, &outer, uplink.host()).await?;
        let index = bring_up(router.handle(), IPV6_INTERFACE, uplink.router()).await?;

        let to_entrances = RouteMessageBuilder::<Ipv6Addr>::new_static()
            .destination_prefix(uplink.entrance(Ipv4Addr::UNSPECIFIED), 96)
            .gateway(uplink.router())
            .output_interface(outer_index)
            .build();
        let added = self.handle.route().replace(to_entrances).execute();
        added.await.map_err(io::Error::other)?;

        let default = RouteMessageBuilder::<Ipv6Addr>::new_static()
            .gateway(uplink.host())
            .output_interface(index)
            .build();
        let added = router.handle().route().replace(default).execute();
        added.await.map_err(io::Error::other)
    }
}

/// Brings up one end of the link with its address, and returns its index.
async fn bring_up(handle: &Handle, name: &str, address: Ipv6Addr) -> io::Result<u32> {
    let index = link_index(handle, name)
        .await?
        .ok_or(io::ErrorKind::NotFound)?;
    let up = handle
        .link()
        .set(LinkUnspec::new_with_ifindex(index).up().build());
    up.execute().await.map_err(io::Error::other)?;

    let added = handle.address().replace_ip(index, address.into(), 64);
    added.execute().await.map_err(io::Error::other)?;
    Ok(index)
}
