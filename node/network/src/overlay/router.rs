//! The overlay router: reconciles the addresses, routes, veths and nftables rules in its network namespace with the
//! plan.
//!
//! The router uses proxy ARP for addresses on other nodes, so a container sees the whole network on its link. The
//! gateway address and all virtual addresses belong to the router itself, which refuses packets to them unless a rule
//! sends them to a task.
//!
//! With IPv6 the kernel cannot proxy whole networks, so containers send packets for their networks to the router's
//! link-local address.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::{Handle, LinkUnspec};
use shoal_control::network::overlay::{Attachment, Plan};
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::{NodeId, TaskId};
use tokio::task::AbortHandle;

use super::Ipv6Uplink;
use super::egress::{self, Egress};
use super::nftables::Rules;
use super::{conntrack, namespace, tun};
use crate::interfaces::{disable_ipv6, enable_ipv6};
use crate::kernel::{self, link_index, name_of_link, nft, os_error};
use crate::netlink_dump::{self, dump};

mod routes;
mod takeover;
mod veths;

pub(super) use routes::KernelRoute;

/// Index of the router's loopback interface, which has the router's addresses.
const LOOPBACK: u32 = 1;

/// Maximum size of a packet between nodes in bytes. Networks may have an MTU up to this.
const TUNNEL_MTU: u32 = 9216;

/// First letter of the names of the router's ports on bridges.
pub(super) const PORT_PREFIX: char = 'n';

/// A block of IPv4 or IPv6 addresses: its first address and the length of its prefix.
pub(super) type Block = (IpAddr, u8);

/// The router, as used by the thread in its namespace.
pub(super) struct Router {
    ipv6_uplink: Ipv6Uplink,
    handle: Handle,
    connection: AbortHandle,
    tunnel: u32,
    /// The routes to other nodes that do not use the stream.
    pub(super) kernel_routes: BTreeMap<Block, KernelRoute>,
    /// The rules that are in place; `None` if that is not known.
    rules: Option<Rules>,
    /// The containers that have interfaces to the router.
    containers: BTreeMap<TaskId, Container>,
    /// The egress mappings of containers that have no interface to the host.
    pub(super) egress: BTreeMap<TaskId, Egress>,
    /// Addresses of lost tasks whose tracked connections have been removed.
    gone: BTreeSet<Ipv4Addr>,
    /// Virtual addresses without tasks. Their conntrack entries point at the router itself.
    empty_vips: BTreeSet<Ipv4Addr>,
}

impl Drop for Router {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl Router {
    /// Enters the router's namespace of a node and creates it if necessary.
    pub(super) async fn open(node: NodeId) -> io::Result<Self> {
        if namespace::enter(node)? {
            tracing::info!("created a router for the cluster's networks");
        }
        configure_namespace()?;

        let (connection, handle, _) = rtnetlink::new_connection()?;
        let connection = tokio::spawn(connection).abort_handle();
        let router = Self {
            handle,
            connection,
            tunnel: 0,
            kernel_routes: BTreeMap::new(),
            rules: None,
            containers: BTreeMap::new(),
            egress: BTreeMap::new(),
            ipv6_uplink: Ipv6Uplink::of(node),
            gone: BTreeSet::new(),
            empty_vips: BTreeSet::new(),
        };

        router.up(LinkUnspec::new_with_ifindex(LOOPBACK)).await?;
        Ok(router)
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Brings up the TUN interface, which must exist.
    pub(super) async fn bring_up_tunnel(&mut self) -> io::Result<()> {
        self.tunnel = self.bring_up(tun::NAME).await?;
        Ok(())
    }

    /// Brings up an interface to other nodes and returns its index. It has no reverse path filter: each path checks
    /// source addresses itself, and the two directions may take different paths.
    pub(super) async fn bring_up(&self, name: &str) -> io::Result<u32> {
        let index = index(&self.handle, name).await?;
        enable_ipv6(name)?;
        for (setting, value) in [("rp_filter", "0"), ("accept_local", "1")] {
            write_sysctl(&format!("/proc/sys/net/ipv4/conf/{name}/{setting}"), value)?;
        }

        self.up(LinkUnspec::new_with_ifindex(index).mtu(TUNNEL_MTU))
            .await?;
        Ok(index)
    }

    async fn up(&self, link: rtnetlink::LinkMessageBuilder<LinkUnspec>) -> io::Result<()> {
        self.handle
            .link()
            .set(link.up().build())
            .execute()
            .await
            .map_err(os_error)
    }

    /// Reconciles the router with a plan. Packet rules are diffed against the last applied ones. If `is_resync`, all
    /// rules and veths are set up again instead.
    pub(super) async fn apply(&mut self, plan: &Plan, is_resync: bool) -> io::Result<()> {
        self.detach_shadowed(plan).await?;
        self.containers.retain(|task, _| plan.is_attached(*task));
        self.egress.retain(|task, _| plan.is_attached(*task));
        if is_resync {
            self.repair().await;
        }

        self.set_addresses(LOOPBACK, own_addresses(plan)).await?;
        if let Some(uplink) = link_index(&self.handle, egress::INTERFACE).await? {
            let outside = self.egress.values().map(|egress| egress.outside.into());
            self.set_addresses(uplink, outside.collect()).await?;
        }

        self.set_routes(plan).await?;
        let rules = Rules::new(plan, self.egress.values(), self.ipv6_uplink);
        self.set_rules(rules, is_resync).await?;

        self.delete_stale_connections(plan).await
    }

    /// Deletes the conntrack entries of tasks that are newly gone, and of virtual addresses that are no longer empty.
    async fn delete_stale_connections(&mut self, plan: &Plan) -> io::Result<()> {
        let empty_vips = empty_vips(plan);
        let changed: Vec<Ipv4Addr> = plan
            .gone
            .difference(&self.gone)
            .chain(self.empty_vips.difference(&empty_vips))
            .copied()
            .collect();

        for (address, connections) in conntrack::tracked(&changed)? {
            // This thread also serves DNS, and each deletion blocks it.
            tokio::task::yield_now().await;
            tracing::debug!(%address, "deleting the stale conntrack entries of an address");
            conntrack::delete(address)?;

            for connection in &connections {
                if is_local_container(plan, connection.client.ip())
                    && let Err(error) = connection.provoke_ack()
                {
                    tracing::debug!(
                        client = %connection.client,
                        %error,
                        "failed to tell a client that its server is gone"
                    );
                }
            }
        }

        self.gone = plan.gone.clone();
        self.empty_vips = empty_vips;
        Ok(())
    }

    async fn set_rules(&mut self, rules: Rules, is_resync: bool) -> io::Result<()> {
        // The rules in the kernel are unknown until this function succeeds.
        let is_updated = match self.rules.take() {
            Some(earlier) if !is_resync => update_rules(&rules.render_diff(&earlier)).await,
            Some(_) | None => false,
        };

        if !is_updated {
            nft(&rules.render()).await?;
            if let Err(error) = conntrack::disable_tcp_loose() {
                tracing::warn!(
                    %error,
                    "failed to disable nf_conntrack_tcp_loose; after a node is lost, connections from reused client \
                     ports may be refused for 10 s"
                );
            }
        }

        self.rules = Some(rules);
        Ok(())
    }

    async fn set_addresses(&self, interface: u32, mut wanted: BTreeSet<IpAddr>) -> io::Result<()> {
        let addresses = self.handle.address();
        let found = dump(|| addresses.dump().match_ifindex(interface).execute())
            .await
            .map_err(io::Error::other)?;

        for message in found {
            let Some(address) = address_of(&message).filter(|address| !address.is_loopback())
            else {
                continue;
            };
            if !wanted.remove(&address) {
                self.handle
                    .address()
                    .del(message)
                    .execute()
                    .await
                    .map_err(io::Error::other)?;
            }
        }

        for address in wanted {
            let prefix = if address.is_ipv4() { 32 } else { 128 };
            let added = self
                .handle
                .address()
                .replace_ip(interface, address, prefix)
                .execute()
                .await;
            added.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Returns the addresses of containers that have interfaces to the router.
    pub(super) fn connected(&self) -> BTreeSet<Ipv4Addr> {
        self.containers
            .values()
            .flat_map(|container| &container.attachments)
            .map(|(_, attachment)| attachment.address)
            .collect()
    }

    /// Returns the interface indexes of the router's ports on bridges, by name.
    pub(super) async fn ports(&self) -> io::Result<BTreeMap<String, u32>> {
        let links = netlink_dump::links(&self.handle).await?;

        let ports = links
            .iter()
            .filter_map(|link| Some((name_of_link(link)?.to_owned(), link.header.index)))
            .filter(|(name, _)| name.starts_with(PORT_PREFIX));
        Ok(ports.collect())
    }
}

/// Sets the sysctls of the router's namespace, which the calling thread must be in.
fn configure_namespace() -> io::Result<()> {
    // Reverse path filtering is set per interface.
    for (setting, value) in [
        ("ip_forward", "1"),
        ("conf/all/send_redirects", "0"),
        ("conf/default/send_redirects", "0"),
        ("conf/all/rp_filter", "0"),
    ] {
        write_sysctl(&format!("/proc/sys/net/ipv4/{setting}"), value)?;
    }

    // IPv6 is enabled only on the loopback interface and on those for networks that have it.
    disable_ipv6("default")?;
    if kernel::has_ipv6() {
        enable_ipv6("lo")?;
        // These apply to all interfaces, because hosts also send unicast solicitations to the router for addresses that
        // it proxies.
        for setting in ["forwarding", "proxy_ndp"] {
            write_sysctl(&format!("/proc/sys/net/ipv6/conf/all/{setting}"), "1")?;
        }
    }
    Ok(())
}

/// Applies an incremental change to the rules, and reports whether it succeeded.
async fn update_rules(diff: &str) -> bool {
    if diff.is_empty() {
        return true;
    }

    if let Err(error) = nft(diff).await {
        tracing::warn!(
            %error,
            "failed to update nftables rules, perhaps because another process changed them; replacing all of them"
        );
        return false;
    }
    true
}

/// Returns the router's own addresses: the gateway and the virtual addresses of each network.
fn own_addresses(plan: &Plan) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for network in plan.networks.values() {
        for address in std::iter::once(&network.gateway).chain(network.services.keys()) {
            let blocks = blocks(Subnet::new(*address, 32), network.ipv6);
            addresses.extend(blocks.map(|(first, _)| first));
        }
    }
    addresses
}

fn is_local_container(plan: &Plan, address: IpAddr) -> bool {
    plan.ipv4_of(address)
        .is_some_and(|address| plan.container(address).is_some())
}

/// Returns the virtual addresses that have no tasks.
fn empty_vips(plan: &Plan) -> BTreeSet<Ipv4Addr> {
    let services = plan.networks.values().flat_map(|network| &network.services);
    services
        .filter(|(_, tasks)| tasks.is_empty())
        .map(|(service, _)| *service)
        .collect()
}

/// A container with interfaces to the router.
pub(super) struct Container {
    namespace: File,
    /// Its attachments, each with the name of the interface in the container.
    attachments: Vec<(String, Attachment)>,
}

impl Container {
    /// Returns the container of the embedded driver that a process belongs to.
    pub(super) fn new(pid: u32, attachments: Vec<(String, Attachment)>) -> io::Result<Self> {
        Ok(Self {
            namespace: namespace::of_process(pid)?,
            attachments,
        })
    }

    /// Returns the container's network namespace.
    pub(super) fn namespace(&self) -> &File {
        &self.namespace
    }
}

async fn index(handle: &Handle, name: &str) -> io::Result<u32> {
    link_index(handle, name)
        .await?
        .ok_or_else(|| io::Error::other(format!("the interface {name} is gone")))
}

/// Brings up an interface to containers and returns its index. Containers may only send from their own addresses. The
/// router responds to address resolution for the whole network on this link, without delay.
pub(super) async fn set_up_link(
    handle: &Handle,
    name: &str,
    ipv6: Option<Ipv6Subnet>,
) -> io::Result<u32> {
    if ipv6.is_some() {
        enable_ipv6(name)?;
        write_sysctl(&format!("/proc/sys/net/ipv6/neigh/{name}/proxy_delay"), "0")?;
    }
    for (kind, key, value) in [
        ("conf", "proxy_arp", "1"),
        ("conf", "rp_filter", "1"),
        ("neigh", "proxy_delay", "0"),
    ] {
        write_sysctl(&format!("/proc/sys/net/ipv4/{kind}/{name}/{key}"), value)?;
    }

    handle
        .link()
        .set(LinkUnspec::new_with_name(name).up().build())
        .execute()
        .await
        .map_err(io::Error::other)?;
    index(handle, name).await
}

/// Returns a block of a network and, if the network has IPv6, the corresponding IPv6 block.
pub(super) fn blocks(subnet: Subnet, ipv6: Option<Ipv6Subnet>) -> impl Iterator<Item = Block> {
    let ipv6 = ipv6
        .map(|ipv6| ipv6.map_subnet(subnet))
        .map(|part| (part.first().into(), part.prefix()));
    std::iter::once((subnet.host(0).into(), subnet.prefix())).chain(ipv6)
}

fn address_of(message: &AddressMessage) -> Option<IpAddr> {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Address(address) => Some(*address),
            _ => None,
        })
}

fn write_sysctl(path: &str, value: &str) -> io::Result<()> {
    fs::write(path, value)
        .map_err(|error| io::Error::new(error.kind(), format!("failed to write {path}: {error}")))
}
