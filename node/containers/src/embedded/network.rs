//! The host's side of the container network: a bridge, a veth pair for each container, and [`nat`] to other networks.
//!
//! Only replies reach containers from outside of this host: published ports are served by the daemon's ingress. Several
//! nodes may share a host, so every name includes the node's ID.
//!
//! The bridge has no IPv6, because a container could otherwise become its host's router.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute};
use rtnetlink::{Handle, LinkBridge, LinkBridgePort, LinkUnspec, LinkVeth};
use sha2::{Digest, Sha256};
use shoal_fs::{read_json, write_json};
use shoal_network::interfaces::disable_ipv6;
use shoal_network::kernel::{
    EEXIST, ENODEV, RUNTIME_DIR, create_runtime_dir, delete_link, ignore_errno, link_index,
    name_of_link,
};
use shoal_network::netlink_dump::{self, dump};
use shoal_network::overlay::{Egress, Overlay, ipv6_of};
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::{NodeId, TaskId};
use tokio::sync::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use self::ipam::{AddressPool, NODE_PREFIX, choose};
use super::bundle::Bundle;
use super::supervisor::network::INTERFACE;

pub mod dns;
mod firewall;
mod forward_chain;
pub mod ipam;
pub(crate) mod ipv6;
mod nat;

/// Timeout for other nodes on this host to choose their subnets.
const POOL_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The prefix of the names of all nodes' bridges.
const BRIDGE_PREFIX: &str = "shl-";

/// The bridge of a node.
pub struct Network {
    node: NodeId,
    handle: Handle,
    connection: AbortHandle,
    bridge: u32,
    subnet: Subnet,
    /// The result of the last attempt to set the nftables rules.
    egress: parking_lot::Mutex<nat::Egress>,
    /// The state of those rules. Locked while they are changed.
    rules: Mutex<nat::Rules>,
    ipv6: parking_lot::Mutex<ipv6::Ipv6Forwarding>,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl Network {
    /// Creates the bridge, or adopts the one that an earlier daemon of this node created.
    pub async fn open(data_dir: &Path, node: NodeId, pool: Subnet) -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let connection = tokio::spawn(connection).abort_handle();
        let mut network = Self {
            node,
            handle,
            connection,
            bridge: 0,
            subnet: pool,
            egress: Default::default(),
            rules: Mutex::default(),
            ipv6: Default::default(),
        };

        let path = data_dir.join("network.json");
        network.claim_subnet(pool, read_json(&path)?).await?;
        write_json(&path, &network.subnet)?;

        let egress = network.set_up_nat(&mut *network.rules.lock().await).await?;
        network.set_egress(egress);
        Ok(network)
    }

    /// Chooses the node's subnet, preferably the previous one, and creates the bridge with it.
    async fn claim_subnet(&mut self, pool: Subnet, previous: Option<Subnet>) -> io::Result<()> {
        // Held until the bridge has its address, by which other nodes on this host see that the subnet is taken.
        let pool_lock = lock_pool().await;
        if let Err(error) = &pool_lock {
            tracing::warn!(
                %error,
                "failed to lock the container pool; another node on this host may choose the same subnet"
            );
        }

        let own_index = link_index(&self.handle, &bridge_name(self.node)).await?;
        let taken = self.used_subnets(own_index).await?;
        let seed = Sha256::digest(self.node.to_string());
        let seed = u32::from_le_bytes([seed[0], seed[1], seed[2], seed[3]]);
        self.subnet = choose(pool, previous, seed, &taken).ok_or_else(|| {
            io::Error::other(format!(
                "no free /{NODE_PREFIX} in the container pool {pool}"
            ))
        })?;
        tracing::debug!(subnet = %self.subnet, ?previous, "chose the subnet for containers");

        self.create_bridge(own_index).await
    }

    /// Reports whether a node has its bridge on this machine.
    pub fn exists(node: NodeId) -> bool {
        Path::new("/proc/sys/net/ipv4/conf")
            .join(bridge_name(node))
            .exists()
    }

    /// Returns the node's subnet for containers.
    pub fn subnet(&self) -> Subnet {
        self.subnet
    }

    /// Returns the reason why containers cannot reach other networks; `None` if they can.
    pub fn egress_problem(&self) -> Option<String> {
        match &*self.egress.lock() {
            nat::Egress::Limited(reason) => Some(reason.clone()),
            nat::Egress::Open | nat::Egress::Failed(_) => None,
        }
    }

    /// Returns why the last attempt to set the nftables rules failed, if it did.
    pub fn setup_failure(&self) -> Option<String> {
        match &*self.egress.lock() {
            nat::Egress::Failed(reason) => Some(format!("{reason}; shoald keeps trying")),
            nat::Egress::Open | nat::Egress::Limited(_) => None,
        }
    }

    fn set_egress(&self, egress: nat::Egress) {
        let previous = std::mem::replace(&mut *self.egress.lock(), egress.clone());
        if previous == egress {
            return;
        }

        match egress {
            nat::Egress::Open => tracing::info!("containers can reach other networks again"),
            nat::Egress::Limited(reason) | nat::Egress::Failed(reason) => {
                tracing::warn!("{reason}")
            }
        }
    }

    /// Returns a container's egress through the router. `outside` is its address in the node's subnet, and `inside` its
    /// address in the network that has its default route.
    pub fn egress(&self, outside: Ipv4Addr, inside: Ipv4Addr) -> Egress {
        Egress {
            bridge: bridge_name(self.node),
            gateway: self.subnet.host(AddressPool::GATEWAY),
            outside,
            inside,
        }
    }

    /// Connects a container to its networks, and through them to this machine.
    pub async fn connect_networks(
        &self,
        overlay: &Overlay,
        bundle: &Bundle,
        pid: u32,
    ) -> io::Result<()> {
        overlay
            .connect(bundle.plan.task, pid, bundle.interfaces())
            .await?;
        self.add_egress(overlay, bundle).await
    }

    /// Registers with the router a container that an earlier daemon has connected.
    pub async fn adopt(&self, overlay: &Overlay, bundle: &Bundle, pid: u32) {
        let task = bundle.plan.task;
        if let Err(error) = self.add_egress(overlay, bundle).await {
            tracing::warn!(%task, %error, "failed to restore the egress of a container");
        }
        overlay.adopt(task, pid, bundle.interfaces()).await;
    }

    async fn add_egress(&self, overlay: &Overlay, bundle: &Bundle) -> io::Result<()> {
        let mut attachments = bundle.plan.attachments.iter();
        if attachments.any(|network| ipv6_of(network).is_some() && !network.is_internal) {
            self.enable_ipv6_egress().await;
        }

        let Some(egress) = self.egress_of(bundle) else {
            return Ok(());
        };
        overlay.add_egress(bundle.plan.task, egress).await
    }

    /// Returns a container's egress, if that goes through the router.
    pub fn egress_of(&self, bundle: &Bundle) -> Option<Egress> {
        bundle
            .default_route()
            .map(|inside| self.egress(bundle.address, inside.address))
    }

    /// Creates a veth pair between the bridge and the network namespace of a process.
    ///
    /// The MAC address is derived from the IP address, so that ARP caches stay valid when the address is reused.
    pub async fn connect(&self, task: TaskId, address: Ipv4Addr, pid: u32) -> io::Result<()> {
        let [a, b, c, d] = address.octets();
        let peer = LinkUnspec::new_with_name(INTERFACE)
            .address(vec![0x02, 0x42, a, b, c, d])
            .setns_by_pid(pid)
            .build();
        let name = link_name(self.node, task);
        let message = LinkVeth::new(&name, INTERFACE)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
            .controller(self.bridge)
            .build();

        match self.handle.link().add(message.clone()).execute().await {
            Err(rtnetlink::Error::NetlinkError(error)) if error.code == EEXIST => {
                // It is left over from an attempt whose namespace has not been cleaned up yet.
                tracing::debug!(%task, interface = name, "replacing a leftover interface");
                self.disconnect(task).await?;
                self.handle.link().add(message).execute().await
            }
            other => other,
        }
        .map_err(io::Error::other)?;

        disable_ipv6(&name)?;
        self.isolate(&name).await?;
        let up = LinkUnspec::new_with_name(&name).up().build();
        self.handle
            .link()
            .set(up)
            .execute()
            .await
            .map_err(io::Error::other)
    }

    /// Prevents a container's interface from reaching those of other containers. They share their node's bridge, but
    /// not always a network.
    async fn isolate(&self, name: &str) -> io::Result<()> {
        let Some(index) = link_index(&self.handle, name).await? else {
            return Ok(());
        };

        let port = LinkBridgePort::new(index).isolated(true).build();
        let result = self.handle.link().set_port(port).execute().await;
        // The interface disappears when its container exits, which can happen at any time.
        ignore_errno(ENODEV, result)
    }

    /// Removes a container's interface immediately. Otherwise the kernel removes it some time after the container's
    /// exit.
    pub async fn disconnect(&self, task: TaskId) -> io::Result<()> {
        delete_link(&self.handle, &link_name(self.node, task)).await
    }

    /// Removes the bridge and the nftables rules.
    pub async fn remove(&self) -> io::Result<()> {
        if let Err(error) = self.remove_rules().await
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "failed to remove nftables rules");
        }

        delete_link(&self.handle, &bridge_name(self.node)).await
    }

    async fn create_bridge(&mut self, own_index: Option<u32>) -> io::Result<()> {
        let name = bridge_name(self.node);
        let links = self.handle.link();
        if own_index.is_none() {
            // Without a fixed MAC address, the bridge takes that of a port, and changes it when containers come and go.
            let mut mac = Sha256::digest(&name)[..6].to_vec();
            mac[0] = 0x02;
            links
                .add(LinkBridge::new(&name).address(mac).up().build())
                .execute()
                .await
                .map_err(io::Error::other)?;
        }
        self.bridge = link_index(&self.handle, &name)
            .await?
            .ok_or_else(|| io::Error::other(format!("the bridge {name} has disappeared")))?;

        // An earlier version may have left IPv6 enabled on the bridge, and on interfaces of containers that still run.
        disable_ipv6(&name)?;
        for port in self.ports().await? {
            disable_ipv6(&port)?;
            self.isolate(&port).await?;
        }

        let gateway = self.subnet.host(AddressPool::GATEWAY);
        self.handle
            .address()
            .replace_ip(self.bridge, gateway.into(), NODE_PREFIX)
            .execute()
            .await
            .map_err(io::Error::other)?;
        links
            .set(LinkUnspec::new_with_ifindex(self.bridge).up().build())
            .execute()
            .await
            .map_err(io::Error::other)
    }

    /// Lists the host's ends of the containers' interfaces.
    async fn ports(&self) -> io::Result<Vec<String>> {
        let links = self.links().await?;
        let ports = links.iter().filter(|link| {
            link.attributes
                .contains(&LinkAttribute::Controller(self.bridge))
        });
        Ok(ports.filter_map(name_of_link).map(str::to_owned).collect())
    }

    async fn links(&self) -> io::Result<Vec<LinkMessage>> {
        netlink_dump::links(&self.handle).await
    }

    /// Lists the subnets that this machine's interfaces and routes use, except those of the interface `own_index`.
    pub async fn used_subnets(&self, own_index: Option<u32>) -> io::Result<Vec<Subnet>> {
        let mut taken = Vec::new();

        let addresses = dump(|| self.handle.address().dump().execute()).await;
        for message in addresses.map_err(io::Error::other)? {
            for attribute in &message.attributes {
                if let AddressAttribute::Address(std::net::IpAddr::V4(address)) = attribute
                    && Some(message.header.index) != own_index
                {
                    taken.push(Subnet::new(*address, message.header.prefix_len));
                }
            }
        }

        let request = || self.handle.route().dump().match_family(AddressFamily::Inet);
        let routes = dump(|| request().execute()).await;
        for message in routes.map_err(io::Error::other)? {
            let is_own = message.attributes.iter().any(
                |attribute| matches!(attribute, RouteAttribute::Oif(index) if Some(*index) == own_index),
            );
            let prefix = message.header.destination_prefix_length;
            if is_own || prefix == 0 || message.header.address_family != AddressFamily::Inet {
                continue;
            }

            for attribute in &message.attributes {
                if let RouteAttribute::Destination(RouteAddress::Inet(address)) = attribute {
                    taken.push(Subnet::new(*address, prefix));
                }
            }
        }
        Ok(taken)
    }
}

fn bridge_name(node: NodeId) -> String {
    format!("{BRIDGE_PREFIX}{}", &node.to_string()[..8])
}

fn table_name(node: NodeId) -> String {
    format!("shoal-{}", &node.to_string()[..8])
}

/// Returns the name of a container's interface on the host. Interface names have at most 15 characters, too few for
/// either ID, so it is a hash of both.
fn link_name(node: NodeId, task: TaskId) -> String {
    format!(
        "shv{}",
        &hex::encode(Sha256::digest(format!("{node} {task}")))[..12]
    )
}

/// Locks the address pool against other nodes of this host. The kernel releases the lock when the process exits.
async fn lock_pool() -> io::Result<File> {
    create_runtime_dir()?;
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600) // every user who can open a file can lock it
        .open(Path::new(RUNTIME_DIR).join("container-pool.lock"))?;

    let deadline = Instant::now() + POOL_LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) if Instant::now() < deadline => {
                sleep(Duration::from_millis(10)).await
            }
            Err(error) => return Err(error.into()),
            Ok(()) => return Ok(file),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn only_root_can_take_the_pool_lock() {
        let lock = lock_pool().await.unwrap();
        assert_eq!(
            lock.metadata().unwrap().mode() & 0o077,
            0,
            "others can open and lock it"
        );
        assert_eq!(
            std::fs::metadata(RUNTIME_DIR).unwrap().mode() & 0o022,
            0,
            "others can put something in its way"
        );
    }
}
