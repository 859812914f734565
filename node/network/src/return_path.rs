//! Lets the ingress connect to a task from its client's address, and brings the task's replies back to the ingress.
//!
//! The ingress marks its socket, and connection tracking remembers the mark. Replies get the mark too, and a routing
//! rule delivers them locally instead of forwarding them to the client. Stand-in addresses need only a local route, so
//! they also work without nftables. All nodes of a host share these rules.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{IpBindAddressNoPort, IpTransparent, Mark};
use parking_lot::RwLock;
use rtnetlink::Handle;
use rtnetlink::packet_route::address::AddressAttribute;
use rustix::io::Errno;
use shoal_control::network::client_address::{Replies, Routing, Source};
use shoal_control::network::overlay::Plan;
use shoal_protocol::NodeId;
use shoal_protocol::network::subnet::Subnet;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use crate::kernel::{nft, nft_family};
use crate::netlink_dump::dump;
use crate::netlink_monitor::NetlinkMonitor;
use crate::overlay::Ipv6Uplink;

mod routes;

use routes::{add_routes, ipv4_routing, ipv6_routing, remove_routes};

/// Firewall mark of the connections, and the number of their replies' routing table. It is arbitrary.
const MARK: u32 = 2378;

/// Name of the nftables table.
const TABLE: &str = "shoal-replies";

/// Interval at which the nftables rules are checked even without a change notification.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The return path of this machine. The default one has set up nothing, so tasks see the node's address.
#[derive(Debug, Clone, Default)]
pub struct ReturnPath(Arc<State>);

#[derive(Debug, Default)]
struct State {
    routing: RwLock<Routing>,
    /// Why tasks do not see their clients' addresses, if they do not.
    failure: RwLock<Option<String>>,
    /// `None` if nothing is set up. Locked while the kernel's rules are changed.
    kernel: Mutex<Option<Kernel>>,
}

/// The connection to the kernel, and the results of the last attempts to set its rules.
#[derive(Debug)]
struct Kernel {
    handle: Handle,
    _connection: AbortOnDropHandle<()>,
    routes: io::Result<()>,
    marks: io::Result<()>,
}

impl ReturnPath {
    /// Sets up the rules, and restores them whenever another process removes them, for example by reloading the
    /// firewall. They stay when the last handle is dropped, so that a restarted daemon finds them.
    pub async fn start() -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let connection = tokio::spawn(async move { drop(connection.await) });
        let kernel = Kernel {
            handle,
            _connection: AbortOnDropHandle::new(connection),
            routes: Ok(()),
            marks: Ok(()),
        };
        let state = Arc::new(State {
            kernel: Mutex::new(Some(kernel)),
            ..State::default()
        });

        let monitors = (NetlinkMonitor::nftables(), NetlinkMonitor::routes());
        state.repair(true).await;
        tokio::spawn(keep_repaired(Arc::downgrade(&state), monitors));
        Ok(Self(state))
    }

    /// Returns the address with which `client` appears to the task at `task`.
    pub fn source(&self, client: IpAddr, task: IpAddr) -> Source {
        self.0.routing.read().source(client, task)
    }

    /// Returns the source and the destination of a connection by which the task at `task` sees an IPv6 client's own
    /// address. `None` if there is no such way.
    pub fn ipv6_way(&self, client: IpAddr, task: IpAddr) -> Option<(Ipv6Addr, Ipv6Addr)> {
        self.0.routing.read().ipv6_way(client, task)
    }

    /// Takes the overlay networks of a node from its plan.
    pub fn set_networks(&self, node: NodeId, plan: &Plan) {
        let uplink = Ipv6Uplink::of(node);
        let tasks = plan.ipv6_tasks.iter();
        let entrances = tasks.map(|(task, inside)| (*task, uplink.entrance(*inside)));

        let mut routing = self.0.routing.write();
        routing.overlay_subnets = plan
            .networks
            .values()
            .map(|network| network.subnet)
            .collect();
        routing.ipv6_tasks = entrances.collect();
        routing.ipv6_router = Some(uplink.router());
    }

    /// Returns a message for operators if tasks do not see the addresses of their clients.
    pub fn limitation(&self) -> Option<String> {
        self.0.failure.read().clone()
    }

    /// Removes the rules. If another node runs on this host, it restores them.
    pub async fn remove(&self) -> io::Result<()> {
        let Some(kernel) = self.0.kernel.lock().await.take() else {
            return Ok(());
        };
        let routing = std::mem::take(&mut *self.0.routing.write());

        remove_routes(&kernel.handle, ipv4_routing()).await?;
        if routing.has_ipv6_replies {
            remove_routes(&kernel.handle, ipv6_routing()).await?;
        }
        if kernel.marks.is_ok() {
            nft(&delete_table()).await?;
        }
        Ok(())
    }
}

/// Binds a socket to an address of another host, so that a task sees that address. Port 0 lets `connect` choose a port.
/// So does a port that is in use here.
pub fn bind(socket: &impl AsFd, source: SocketAddr) -> io::Result<()> {
    // The options for IPv4 also apply to an IPv6 socket.
    setsockopt(socket, IpTransparent, &true)?;
    setsockopt(socket, Mark, &MARK)?;

    if source.port() != 0 {
        // An earlier connection or flow of the client may still have its port.
        rustix::net::sockopt::set_socket_reuseaddr(socket, true)?;
        match rustix::net::bind(socket, &source) {
            Err(Errno::ADDRINUSE) => {}
            bound => return Ok(bound?),
        }
    }

    setsockopt(socket, IpBindAddressNoPort, &true)?;
    Ok(rustix::net::bind(socket, &SocketAddr::new(source.ip(), 0))?)
}

/// Repairs the rules after each notification, until the return path is dropped.
async fn keep_repaired(state: Weak<State>, monitors: (NetlinkMonitor, NetlinkMonitor)) {
    let (mut nftables, mut routes) = monitors;
    let mut due = Instant::now() + CHECK_INTERVAL;
    loop {
        let checks_marks = tokio::select! {
            () = sleep_until(due) => true,
            () = nftables.changed() => true,
            () = routes.changed() => false,
        };
        if checks_marks {
            due = Instant::now() + CHECK_INTERVAL;
        }

        let Some(state) = state.upgrade() else {
            return;
        };
        state.repair(checks_marks).await;
    }
}

impl State {
    /// Adds what is missing, and records what works. The marks are checked only on request, as that runs `nft`.
    async fn repair(&self, checks_marks: bool) {
        let mut kernel = self.kernel.lock().await;
        let Some(kernel) = kernel.as_mut() else {
            return;
        };

        kernel.routes = add_routes(&kernel.handle, &ipv4_routing()).await;
        let ipv6_routes = add_routes(&kernel.handle, &ipv6_routing()).await;
        if let Err(error) = &ipv6_routes {
            // This is expected on a machine without IPv6, where nothing needs it.
            tracing::debug!(%error, "failed to route replies to IPv6 clients; they get stand-ins");
        }

        if checks_marks {
            kernel.marks = add_marks().await;
        }
        match machine_subnets(&kernel.handle).await {
            Ok(subnets) => self.routing.write().machine_subnets = subnets,
            Err(error) => tracing::warn!(%error, "failed to list this machine's addresses"),
        }

        let (replies, error) = match (&kernel.routes, &kernel.marks) {
            (Ok(()), Ok(())) => (Replies::ToClients, None),
            (Ok(()), Err(error)) => (Replies::ToStandIns, Some(error)),
            (Err(error), _) => (Replies::ToNode, Some(error)),
        };
        let mut routing = self.routing.write();
        routing.replies = replies;
        routing.has_ipv6_replies = ipv6_routes.is_ok() && kernel.marks.is_ok();
        drop(routing);

        let failure = error.map(|error| {
            format!("tasks of this node do not see the addresses of their clients: {error}")
        });
        let previous = std::mem::replace(&mut *self.failure.write(), failure.clone());
        if let (None, Some(failure)) = (previous, failure) {
            tracing::warn!("{failure}");
        }
    }
}

/// Creates the nftables table, unless it is complete.
async fn add_marks() -> io::Result<()> {
    let table = format!("{} {TABLE}", nft_family());
    let listed = nft(&format!("list table {table}\n")).await;
    if listed.is_ok_and(|rules| rules.matches("mark set").count() == 2) {
        return Ok(());
    }

    let commands = format!(
        "{}table {table} {{\n\
         chain output {{ type filter hook output priority -150; meta mark {MARK} ct mark set {MARK}; }}\n\
         chain prerouting {{ type filter hook prerouting priority -150; ct mark {MARK} meta mark set {MARK}; }}\n}}\n",
        delete_table()
    );
    nft(&commands).await.map(drop)
}

/// Returns the commands that remove the nftables table, even if it does not exist.
fn delete_table() -> String {
    let family = nft_family();
    format!("table {family} {TABLE}\ndelete table {family} {TABLE}\n")
}

/// Lists the IPv4 subnets of the machine's interfaces.
async fn machine_subnets(handle: &Handle) -> Result<Vec<Subnet>, rtnetlink::Error> {
    let mut subnets = Vec::new();
    for message in dump(|| handle.address().dump().execute()).await? {
        for attribute in &message.attributes {
            if let AddressAttribute::Address(IpAddr::V4(address)) = attribute {
                subnets.push(Subnet::new(*address, message.header.prefix_len));
            }
        }
    }
    Ok(subnets)
}
