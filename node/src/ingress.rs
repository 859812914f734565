//! The ingress (Docker's routing mesh): listens on published ports and proxies TCP and UDP to healthy tasks on any
//! node.
//!
//! Pure modules make the decisions: [`shoal_control::network::load_balancer`] chooses the backend,
//! [`shoal_control::network::connections`] chooses the connection to evict when there are too many, and [`shoal_control::network::flows`]
//! expires UDP flows. This module opens sockets, relays bytes and reports the ports that it failed to open. Its owner
//! computes the route table and carries the tunnels to other nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard, RwLock};
use shoal_control::network::client_address::Source;
use shoal_control::network::flows::{FLOWS_MAX, Flows};
use shoal_control::network::http::table::HttpTable;
use shoal_control::network::routes::{Backend, HostPort, Route, RouteTable};
use shoal_network::port_socket::Families;
use shoal_network::return_path::ReturnPath;
use shoal_protocol::spec::{PortSettings, PublishedPort, Transport};
use shoal_protocol::{NodeId, ServiceId, TaskId, Time};
use shoal_proxy::Budget;
use shoal_semaphore::{FairSemaphore, Limits};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod datagrams;
mod findings;
mod forward;
mod forwarders;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod http_routes;
mod listener;
mod memory;
pub mod metrics;
mod permit;
mod port;
pub mod proxy_process;
mod relay;
mod shutdown;
mod standalone;
mod target;
mod trunk;
pub mod tunnel;
mod udp;

pub use findings::TaskFindings;
pub use forwarders::Forwarders;
pub use http_routes::{Certificates, RouteFiles};

use crate::connection_tracker::{Connection, ConnectionTracker};
use metrics::IngressMetrics;
use permit::ConnectionPool;
use port::Port;
use proxy_process::ProxyProcess;
use shutdown::Phase;
use target::{Target, Way};
use tunnel::{Refusal, Request, TunnelError};
use udp::Upstream;

/// Maximum number of client connections that a node forwards. Beyond that, a new connection evicts one that is idle or
/// exceeds its source's share.
pub const CONNECTIONS_MAX: usize = 8192;

/// Maximum number of tunnels that a node serves for others, further limited to 3/5 of its file descriptors. More are
/// refused as busy, and the other node tries another backend.
const TUNNELS_MAX: usize = 32_768;

/// A task gets another tunnel while it has fewer than this many connections for each tunnel that is still free.
const TASK_FACTOR: usize = 7;

/// Total bytes by which the proxy's buffers and the trunks' windows may grow. One service gets at most half of what the
/// others leave. A transfer that gets none is slower.
const BUFFER_BUDGET_BYTES: usize = 32 << 20;

/// Maximum number of UDP flows that a node serves for others. More are refused as busy.
pub const FLOWS_SERVED_MAX: usize = 4096;

/// Limits on the bytes of datagrams queued for tunnels, in total and per client. Excess datagrams are dropped.
const QUEUED_BYTES: Limits = Limits::new(16 << 20, 4 << 20);

/// Label of the one task behind a port in host mode, whose name is not known here.
const HOST_NAME: &str = "host";

/// Placeholder for the one task behind a port in host mode, whose ID is not known here.
const HOST_TASK: TaskId = TaskId(0);

/// Interval at which idle flows are expired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A byte stream to or from another node.
pub trait TunnelStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> TunnelStream for T {}

/// Opens streams to other nodes, which have to pass them to [`IngressHandle::serve_tunnel`].
#[async_trait]
pub trait Tunnels: Send + Sync + 'static {
    /// Opens a stream to `node`. May take a long time if the node is gone, as the ingress applies its own timeouts.
    async fn open(&self, node: NodeId) -> io::Result<Box<dyn TunnelStream>>;

    /// Opens a stream that the other node has to pass to [`IngressHandle::serve_trunk`]. The token is cancelled once new
    /// tunnels should use another trunk.
    async fn open_trunk(
        &self,
        node: NodeId,
    ) -> io::Result<(Box<dyn TunnelStream>, CancellationToken)>;

    /// Opens a stream for datagrams, which the other node has to pass to [`IngressHandle::serve_datagrams`].
    async fn open_datagrams(&self, node: NodeId) -> io::Result<Box<dyn TunnelStream>>;
}

/// Settings of a node's ingress.
#[derive(Clone)]
pub struct IngressConfig {
    /// This node, whose backends are reached without a tunnel.
    pub node: NodeId,
    /// Address on which published ports listen; `None` means all addresses.
    pub publish_addr: Option<IpAddr>,
    /// Maximum number of client connections, at least 1; normally [`CONNECTIONS_MAX`].
    pub connections_max: usize,
    /// Maximum number of UDP flows, at least 1; normally [`flows_max`].
    pub flows_max: usize,
    /// Seed of the random choice among backends.
    pub seed: u64,
    /// The daemon's monotonic clock.
    pub clock: Arc<dyn Fn() -> Time + Send + Sync>,
    /// Connections to this node's tasks, shared with the code that stops tasks.
    pub tracker: Arc<ConnectionTracker>,
    pub metrics: Arc<IngressMetrics>,
    /// Threads that accept TCP connections, and forward those that need no tunnel.
    pub forwarders: Forwarders,
    /// Runtime of the links to other nodes, on which tunnels are relayed.
    pub links: Handle,
    /// Lets tasks see the addresses of their clients.
    pub return_path: ReturnPath,
    /// The flags that make the HTTP proxy's process log as the daemon does.
    pub proxy_log_flags: Vec<String>,
}

impl fmt::Debug for IngressConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IngressConfig")
            .field("node", &self.node)
            .field("publish_addr", &self.publish_addr)
            .field("connections_max", &self.connections_max)
            .finish_non_exhaustive()
    }
}

/// Returns the number of UDP flows that this process can hold: [`FLOWS_MAX`], or a quarter of its file descriptors if
/// that is less. Each flow to a local task uses a descriptor, and any client can start flows.
pub fn flows_max() -> usize {
    FLOWS_MAX.min(descriptors_max() / 4)
}

fn descriptors_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit
        .and_then(|limit| limit.try_into().ok())
        .unwrap_or(usize::MAX)
}

/// The state that all ports of a node share.
struct Shared {
    config: IngressConfig,
    tunnels: Arc<dyn Tunnels>,
    /// The round-trip times to other nodes.
    distances: RwLock<BTreeMap<NodeId, Duration>>,
    pool: Arc<ConnectionPool>,
    peer_pools: Mutex<BTreeMap<NodeId, Arc<ConnectionPool>>>,
    /// Limits the clients that wait for a permit.
    waiting: FairSemaphore<IpAddr>,
    flows: Mutex<Flows<Upstream>>,
    /// The bytes of datagrams queued for tunnels, by client.
    queued_bytes: FairSemaphore<IpAddr>,
    tunnels_served: Semaphore,
    tunnels_max: usize,
    trunks_served: TaskTracker,
    buffers: Arc<Budget>,
    phase: watch::Sender<Phase>,
    http: watch::Receiver<Arc<HttpTable>>,
    proxy: ProxyProcess,
    /// The findings as the proxy has sent them, and the part that is published.
    reported_findings: watch::Sender<TaskFindings>,
    task_findings: watch::Sender<TaskFindings>,
    flows_served: Semaphore,
    metrics: Arc<IngressMetrics>,
    port_errors: watch::Sender<BTreeMap<PublishedPort, String>>,
    /// The result of the last attempt to open each port, until the port is closed.
    bind_results: watch::Sender<BTreeMap<PublishedPort, Result<(), String>>>,
    certificates: watch::Sender<Certificates>,
    route_files: watch::Sender<RouteFiles>,
}

/// The ports to listen on: the route table, the ports in host mode, and those of standalone containers.
#[derive(Debug, Default)]
struct DesiredPorts {
    table: RouteTable,
    host: BTreeMap<PublishedPort, HostPort>,
    /// The listen address and the container's address for each port.
    standalone: BTreeMap<PublishedPort, (Option<IpAddr>, SocketAddr)>,
}

/// Entry point that starts an ingress.
#[derive(Debug)]
pub struct Ingress;

/// A handle on a running ingress. It listens until the last handle is dropped. Connections that are open at that point
/// continue until they end.
#[derive(Clone)]
pub struct IngressHandle {
    desired: Arc<watch::Sender<DesiredPorts>>,
    http: watch::Sender<Arc<HttpTable>>,
    shared: Arc<Shared>,
}

impl fmt::Debug for IngressHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IngressHandle")
            .field("config", &self.shared.config)
            .finish_non_exhaustive()
    }
}

impl Ingress {
    /// Starts an ingress without ports on the current tokio runtime.
    pub fn spawn(config: IngressConfig, tunnels: Arc<dyn Tunnels>) -> IngressHandle {
        let tunnels_max = TUNNELS_MAX.min(descriptors_max() / 5 * 3);
        let (http, tables) = watch::channel(Arc::default());
        let shared = Arc::new(Shared {
            http: tables,
            proxy: ProxyProcess::default(),
            reported_findings: watch::Sender::default(),
            pool: ConnectionPool::new(config.connections_max),
            distances: RwLock::default(),
            peer_pools: Mutex::default(),
            waiting: FairSemaphore::new(permit::WAITING),
            flows: Mutex::new(Flows::new(config.flows_max)),
            queued_bytes: FairSemaphore::new(QUEUED_BYTES),
            tunnels_served: Semaphore::new(tunnels_max),
            tunnels_max,
            trunks_served: TaskTracker::new(),
            buffers: Budget::new(BUFFER_BUDGET_BYTES, 1),
            phase: watch::Sender::default(),
            task_findings: watch::Sender::default(),
            flows_served: Semaphore::new(FLOWS_SERVED_MAX),
            metrics: config.metrics.clone(),
            port_errors: watch::Sender::default(),
            bind_results: watch::Sender::default(),
            certificates: watch::Sender::default(),
            route_files: watch::Sender::default(),
            tunnels,
            config,
        });

        let (desired, changes) = watch::channel(DesiredPorts::default());
        tokio::spawn(reconcile_ports(shared.clone(), changes));

        tokio::spawn(http_routes::run(shared.clone()));

        IngressHandle {
            desired: Arc::new(desired),
            http,
            shared,
        }
    }
}

impl IngressHandle {
    /// Returns the runtime of the links to other nodes, on which tunnels are relayed.
    pub fn links(&self) -> &Handle {
        &self.shared.config.links
    }

    /// Replaces the ports to listen on. `table` has the ports of all nodes. `host` has those that local tasks publish
    /// in host mode, each with the task's own address. Connections to backends that are no longer listed continue until
    /// they end. Flows move to another backend with their next datagram.
    pub fn apply(&self, table: RouteTable, host: BTreeMap<PublishedPort, HostPort>) {
        self.desired.send_if_modified(|desired| {
            let changed = desired.table != table || desired.host != host;
            (desired.table, desired.host) = (table, host);
            changed
        });
    }

    /// Sets the round-trip time to a node, so that ports and routes can prefer nearby backends.
    pub fn set_distance(&self, node: NodeId, round_trip: Duration) {
        self.shared.distances.write().insert(node, round_trip);
    }

    /// Returns a watch on the ports that could not be opened, with the reason for each.
    pub fn port_errors(&self) -> watch::Receiver<BTreeMap<PublishedPort, String>> {
        self.shared.port_errors.subscribe()
    }

    /// Returns the connections to this node's tasks, for the code that stops tasks.
    pub fn tracker(&self) -> Arc<ConnectionTracker> {
        self.shared.config.tracker.clone()
    }

    /// Returns the counters of this ingress.
    pub fn metrics(&self) -> Arc<IngressMetrics> {
        self.shared.metrics.clone()
    }

    /// Serves a tunnel that another node opened. It can only reach local tasks behind a published port or an HTTP
    /// route, at exactly that port. It ends when its task exits, or when `gone` signals that the other node dropped it.
    pub async fn serve_tunnel(
        &self,
        stream: impl TunnelStream,
        gone: impl Future<Output = ()>,
    ) -> Result<(), TunnelError> {
        let find = |request| {
            self.published_backend(Transport::Tcp, request)
                .or_else(|| self.routed_backend(request))
        };
        self.serve_tunnel_to(find, stream, gone).await
    }

    async fn serve_tunnel_to(
        &self,
        find: impl Fn(Request) -> Option<Target>,
        mut stream: impl TunnelStream,
        gone: impl Future<Output = ()>,
    ) -> Result<(), TunnelError> {
        let metrics = &self.shared.metrics;
        let Ok(_permit) = self.shared.tunnels_served.try_acquire() else {
            metrics.tunnels_refused.add(1);
            return tunnel::refuse_busy(&mut stream).await;
        };

        metrics.tunnels_served.add(1);
        let result = tunnel::serve_tunnel(
            stream,
            |request| self.connection(request.task, find(request)),
            gone,
        )
        .await;
        if matches!(result, Err(TunnelError::Refused(_))) {
            metrics.tunnels_refused.add(1);
        }
        result
    }

    /// Serves the tunnels in a trunk that another node opened.
    pub async fn serve_trunk(&self, stream: impl TunnelStream) {
        let _serving = self.shared.trunks_served.token();
        let buffers = self.shared.buffers.share();
        trunk::serve(stream, buffers, |channel| self.spawn_tunnel(channel)).await;
    }

    /// Serves a channel of a trunk as a tunnel, in its own tokio task. Trunks come from the HTTP proxy's process, so
    /// they reach no published port.
    fn spawn_tunnel(&self, channel: trunk::Channel) {
        let ingress = self.clone();
        tokio::spawn(async move {
            let gone = channel.gone().cancelled_owned();
            let find = |request| ingress.routed_backend(request);
            if let Err(error) = ingress.serve_tunnel_to(find, channel, gone).await {
                tracing::debug!(%error, "tunnel failed");
            }
        });
    }

    /// Serves a UDP flow that another node opened, under the same conditions as a tunnel.
    pub async fn serve_datagrams(&self, mut stream: impl TunnelStream) -> Result<(), TunnelError> {
        let metrics = &self.shared.metrics;
        let Ok(_permit) = self.shared.flows_served.try_acquire() else {
            metrics.tunnels_refused.add(1);
            return tunnel::refuse_busy(&mut stream).await;
        };

        metrics.tunnels_served.add(1);
        let result = datagrams::serve(stream, |request| {
            self.published_backend(Transport::Udp, request)
        })
        .await;
        if matches!(result, Err(TunnelError::Refused(_))) {
            metrics.tunnels_refused.add(1);
        }
        result
    }

    /// Counts a connection to a local task, if its address was found.
    fn connection(
        &self,
        task: TaskId,
        target: Option<Target>,
    ) -> Result<(Target, Connection), Refusal> {
        let tracker = &self.shared.config.tracker;
        let exceeds_share =
            tracker.open(task) > TASK_FACTOR * self.shared.tunnels_served.available_permits();
        if exceeds_share || *self.shared.phase.borrow() == Phase::Closed {
            return Err(Refusal::Busy);
        }

        let target = target.ok_or(Refusal::NoSuchTask)?;
        let connection = tracker.connect(task).ok_or(Refusal::NoSuchTask)?;
        Ok((target, connection))
    }

    /// Finds a local task that is not draining, if a published port targets the requested port.
    fn published_backend(&self, transport: Transport, request: Request) -> Option<Target> {
        let Request { task, port, .. } = request;
        if self.shared.config.tracker.is_draining(task) {
            return None;
        }

        let desired = self.desired.borrow();
        for (published, route) in &desired.table {
            if published.transport == transport
                && let Some(address) = self.local_address(route.backends.get(&task), port)
            {
                let client = request.client.map(|client| SocketAddr::new(client, 0));
                return Some(self.shared.target(client, task, address));
            }
        }

        None
    }

    /// Finds a local task behind an HTTP route. It sees this node's address, whatever the request says.
    fn routed_backend(&self, Request { task, port, .. }: Request) -> Option<Target> {
        let address = self
            .shared
            .routed_address(self.shared.config.node, task, port);
        address.map(Target::from)
    }

    /// Returns the address of a backend if it is on this node and has this port.
    fn local_address(&self, backend: Option<&Backend>, port: u16) -> Option<SocketAddr> {
        let backend = backend?;
        let is_match = backend.node == self.shared.config.node && backend.port == port;
        is_match.then_some(SocketAddr::new(backend.address, backend.port))
    }
}

/// The ports of all kinds, each with its route and the clients that it accepts.
type Routes = BTreeMap<PublishedPort, (Route, Families)>;

/// A port that is open or being opened, with the tokio task that serves it.
struct OpenPort {
    port: Arc<Port>,
    closing: CancellationToken,
    task: JoinHandle<()>,
}

impl OpenPort {
    /// Spawns the tokio task that opens and serves a port.
    fn spawn(
        shared: &Arc<Shared>,
        published: PublishedPort,
        route: Route,
        families: Families,
    ) -> Self {
        let port = Arc::new(Port::new(published, route, families, &shared.config));
        let closing = CancellationToken::new();
        let task = match published.transport {
            Transport::Udp => {
                tokio::spawn(udp::listen(shared.clone(), port.clone(), closing.clone()))
            }
            Transport::Tcp | Transport::Sctp => tokio::spawn(listener::listen(
                shared.clone(),
                port.clone(),
                closing.clone(),
            )),
        };

        Self {
            port,
            closing,
            task,
        }
    }

    /// Returns true if `routes` still has this port, with the same listen address and families.
    fn is_wanted(&self, routes: &Routes) -> bool {
        routes
            .get(&self.port.published)
            .is_some_and(|(route, families)| {
                route.settings.address == self.port.address && *families == self.port.families
            })
    }
}

/// Opens, updates and closes ports as the table changes, until the last handle is dropped.
async fn reconcile_ports(shared: Arc<Shared>, mut changes: watch::Receiver<DesiredPorts>) {
    let mut open_ports: BTreeMap<PublishedPort, OpenPort> = BTreeMap::new();
    let mut shadowed = Vec::new();
    loop {
        let routes = merge_routes(&changes.borrow_and_update(), shared.config.node);
        for port in std::mem::replace(&mut shadowed, changes.borrow().shadowed()) {
            shared.clear_port_error(port);
        }

        let unwanted: Vec<_> = open_ports
            .extract_if(.., |_, open| !open.is_wanted(&routes))
            .collect();
        for (published, open) in unwanted {
            close(&shared, published, open).await;
        }

        for (published, (route, families)) in routes {
            let Some(open) = open_ports.get(&published) else {
                open_ports.insert(
                    published,
                    OpenPort::spawn(&shared, published, route, families),
                );
                continue;
            };

            // A flow sticks to its task while that is in the route. All host-mode tasks share one ID, so their flows
            // have to be ended explicitly.
            let has_moved = open.port.set_route(route);
            if has_moved {
                let ended = shared.flows().end_port(published.number);
                drop(ended);
            }
        }

        for port in &shadowed {
            shared.set_port_error(*port, "a standalone container has this port".to_owned());
        }

        if wait_for_change(&shared, &mut changes).await.is_err() {
            break;
        }
    }

    for (published, open) in open_ports {
        close(&shared, published, open).await;
    }
}

/// Waits for a change of the desired ports, and expires idle flows meanwhile.
async fn wait_for_change(
    shared: &Shared,
    changes: &mut watch::Receiver<DesiredPorts>,
) -> Result<(), watch::error::RecvError> {
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let has_flows = changes.borrow().has_datagrams();
        tokio::select! {
            changed = changes.changed() => return changed,
            _ = sweep.tick(), if has_flows => {
                let ended = shared.flows().expire((shared.config.clock)());
                drop(ended);
            }
        }
    }
}

impl DesiredPorts {
    fn has_datagrams(&self) -> bool {
        let mut all = self
            .table
            .keys()
            .chain(self.host.keys())
            .chain(self.standalone.keys());
        all.any(|published| published.transport == Transport::Udp)
    }

    /// Returns the ports that a service publishes but a standalone container already holds.
    fn shadowed(&self) -> Vec<PublishedPort> {
        self.standalone
            .keys()
            .copied()
            .filter(|port| self.has_service_port(port))
            .collect()
    }

    /// Returns true if a service publishes the port, on all nodes or in host mode.
    fn has_service_port(&self, port: &PublishedPort) -> bool {
        self.table.contains_key(port) || self.host.contains_key(port)
    }

    /// Returns true if a service or a standalone container publishes the port.
    fn contains(&self, port: &PublishedPort) -> bool {
        self.has_service_port(port) || self.standalone.contains_key(port)
    }
}

/// Closes a port and waits until its socket is gone, so that the port can be reopened immediately.
async fn close(shared: &Shared, published: PublishedPort, open: OpenPort) {
    tracing::debug!(port = %published, "closing published port");
    open.closing.cancel();
    if let Err(error) = open.task.await {
        tracing::error!(port = %published, %error, "the listener of a published port panicked");
    }

    if published.transport == Transport::Udp {
        let ended = shared.flows().end_port(published.number);
        drop(ended);
    }

    shared.clear_port_error(published);
    shared
        .bind_results
        .send_if_modified(|results| results.remove(&published).is_some());
    shared.metrics.close(published);
}

/// Merges all kinds of ports. A port of the route table wins over the same port in host mode, as it is published on
/// every node. A standalone container keeps its port, as it was there first.
fn merge_routes(desired: &DesiredPorts, here: NodeId) -> Routes {
    let mut routes = Routes::new();
    for (port, host) in &desired.host {
        let families = if host.is_ipv6_only {
            Families::Ipv6
        } else {
            Families::Both
        };
        routes.insert(*port, (host_route(here, None, host.target), families));
    }
    for (port, route) in &desired.table {
        routes.insert(*port, (route.clone(), Families::Both));
    }
    for (port, (address, target)) in &desired.standalone {
        routes.insert(*port, (host_route(here, *address, *target), Families::Both));
    }
    routes
}

/// Returns the route of a port that listens on `address` and has the local container at `target` as its only backend.
fn host_route(here: NodeId, address: Option<IpAddr>, target: SocketAddr) -> Route {
    let backend = Backend {
        name: HOST_NAME.into(),
        node: here,
        address: target.ip(),
        port: target.port(),
        suspect: false,
        is_serving: true,
    };

    Route {
        service: ServiceId::default(),
        settings: PortSettings {
            address,
            ..PortSettings::default()
        },
        backends: BTreeMap::from([(HOST_TASK, backend)]),
        expects_backends: false,
    }
}

impl Shared {
    fn tunnels_in_use(&self) -> usize {
        self.tunnels_max - self.tunnels_served.available_permits()
    }

    fn flows(&self) -> MutexGuard<'_, Flows<Upstream>> {
        self.flows.lock()
    }

    /// Returns how to connect to the local task at `address`, so that it sees `client`. Without a client it sees this
    /// node's address. Only in host mode does the client keep its port, since it may call several nodes from one port.
    fn target(&self, client: Option<SocketAddr>, task: TaskId, address: SocketAddr) -> Target {
        let Some(client) = client else {
            return Target::from(address);
        };
        let return_path = &self.config.return_path;
        let port = if task == HOST_TASK { client.port() } else { 0 };

        let source = match return_path.source(client.ip(), address.ip()) {
            Source::Node => None,
            Source::Client(source) => Some((source, port).into()),
            Source::StandIn(source) => Some((source, 0).into()),
        };
        let ipv6_way = return_path.ipv6_way(client.ip(), address.ip());
        Target {
            ipv4: Way { address, source },
            ipv6: ipv6_way.map(|(source, destination)| Way {
                address: (destination, address.port()).into(),
                source: Some((source, port).into()),
            }),
        }
    }

    fn set_port_error(&self, port: PublishedPort, error: String) {
        self.port_errors
            .send_if_modified(|errors| errors.insert(port, error.clone()) != Some(error));
    }

    fn clear_port_error(&self, port: PublishedPort) {
        self.port_errors
            .send_if_modified(|errors| errors.remove(&port).is_some());
    }
}

#[cfg(test)]
mod tests;
