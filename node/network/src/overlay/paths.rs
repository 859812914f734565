//! Applies the decisions of [`shoal_control::network::overlay::paths`]: devices, their peers, probes and signals.
//!
//! The devices are in the router and their UDP sockets in the host's namespace, so both outlive the daemon. At startup
//! the daemon reads the paths back from the kernel, and changes only what differs.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_control::network::overlay::Plan;
use shoal_control::network::overlay::paths::{Action, Event, PathConfig, Paths};
use shoal_protocol::network::overlay_path::{Listener, Obstacle, Obstacles, PathKind};
use shoal_protocol::{NodeId, Time};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::conntrack;
use super::host::HostNamespace;
use super::metrics::OverlayMetrics;
use super::router::{Block, KernelRoute, Router, blocks};
use super::tunnel::Tunnel;
use crate::kernel::link_by_name;

mod device;
mod probe;
mod vxlan;
mod wireguard;

pub(super) use device::remove_devices;
use device::{Device, Peer, Site, interface};
use probe::ProbeSocket;
use vxlan::Vxlan;
use wireguard::WireGuard;

/// Maximum number of events queued for the router thread, and of events handled in one batch. Further ones are dropped.
const EVENTS_MAX: usize = 1024;

/// Interval at which the devices' counters are added to the metrics.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);

/// Delay before routes and peers are retried after the kernel has rejected some.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The daemon's settings for paths.
#[derive(Debug, Clone, Copy, Default)]
pub struct PathSettings {
    /// UDP port of WireGuard; 0 disables it.
    pub wireguard_port: u16,
    /// True if the nodes reach each other by IPv6. A VXLAN device serves one family.
    pub is_ipv6: bool,
}

/// What the router's thread shares with the rest of the daemon.
#[derive(Debug, Default)]
pub(super) struct SharedPaths {
    pub(super) settings: OnceLock<PathSettings>,
    pub(super) configs: Mutex<Vec<PathConfig>>,
    pub(super) obstacles: watch::Sender<Obstacles>,
}

/// The paths of this node in the kernel.
pub(super) struct KernelPaths {
    node: NodeId,
    decisions: Paths,
    plan: Arc<Plan>,
    started: Instant,
    shared: Arc<SharedPaths>,
    metrics: OverlayMetrics,
    counted: Instant,
    retry: Option<Instant>,
    /// The port that was last requested for each device; `None` if the device is not wanted.
    ports: BTreeMap<PathKind, Option<u16>>,
    devices: BTreeMap<PathKind, OpenDevice>,
    /// Exists once there is a device.
    probes: Option<ProbeSocket>,
    sender: mpsc::Sender<Event>,
    events: mpsc::Receiver<Event>,
}

struct OpenDevice {
    device: Box<dyn Device>,
    index: u32,
    /// The peers that were set last.
    peers: Vec<Peer>,
    /// False if the kernel's peers may differ from `peers`.
    is_synced: bool,
    /// The device's counters as of the last update of the metrics.
    counts: Option<[u64; 4]>,
}

impl KernelPaths {
    pub(super) fn new(node: NodeId, shared: Arc<SharedPaths>, metrics: OverlayMetrics) -> Self {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        Self {
            node,
            decisions: Paths::new(node, Time(0)),
            plan: Arc::default(),
            started: Instant::now(),
            shared,
            metrics,
            counted: Instant::now(),
            retry: None,
            ports: BTreeMap::new(),
            devices: BTreeMap::new(),
            probes: None,
            sender,
            events,
        }
    }

    /// Returns a sender for events from the packet streams.
    pub(super) fn sender(&self) -> mpsc::Sender<Event> {
        self.sender.clone()
    }

    /// Opens and removes devices for a plan, and gives the router the routes to set. A failed device affects only its
    /// own paths, and is retried at the next resync. [`KernelPaths::flush`] must be called afterwards.
    pub(super) async fn prepare(
        &mut self,
        plan: &Arc<Plan>,
        router: &mut Router,
        host: &HostNamespace,
        is_resync: bool,
    ) {
        self.plan = plan.clone();
        self.handle(Event::Plan(plan.paths.clone()));

        let settings = self.shared.settings.get().copied().unwrap_or_default();
        for kind in PathKind::ALL {
            let port = self.wanted_port(kind, settings);
            let has_changed = self.ports.insert(kind, port) != Some(port);
            if has_changed || is_resync {
                let site = Site {
                    node: self.node,
                    router,
                    host,
                    is_ipv6: settings.is_ipv6,
                };
                self.set_device(kind, port, &site).await;
            }
        }

        router.kernel_routes = self.routes();
    }

    /// Returns the port on which a device should listen; `None` if there should be no such device.
    fn wanted_port(&self, kind: PathKind, settings: PathSettings) -> Option<u16> {
        let has_peer = self.plan.paths.peers.values().any(|peer| peer.wants(kind));
        let (is_wanted, port) = match kind {
            PathKind::Vxlan => (has_peer, self.plan.paths.vxlan_port),
            // WireGuard is silent without peers, so an existing device is kept for the next peer.
            PathKind::WireGuard => (
                has_peer || self.devices.contains_key(&kind),
                settings.wireguard_port,
            ),
        };
        (is_wanted && port != 0).then_some(port)
    }

    /// Waits for events and handles them. [`KernelPaths::flush`] must be called afterwards. Cancel safe.
    pub(super) async fn wait(&mut self) {
        let due = self.started + self.decisions.poll_timeout().since(Time(0));
        let first = tokio::select! {
            event = self.events.recv() => event,
            Some(()) = async { self.probes.as_ref()?.readable().await.ok() } => None,
            () = sleep_until(self.retry.map_or(due, |retry| retry.min(due))) => None,
        };

        let mut events = Vec::from_iter(first);
        events.extend(std::iter::from_fn(|| self.events.try_recv().ok()).take(EVENTS_MAX));
        if let Some(probes) = &self.probes {
            events.extend(probes.replies().take(EVENTS_MAX));
        }
        events.push(Event::Tick);

        for event in events {
            self.handle(event);
        }
    }

    /// Brings the kernel up to date with the decisions, and performs their actions.
    pub(super) async fn flush(&mut self, router: &mut Router, tunnel: &Tunnel, has_new_plan: bool) {
        let configs = self.decisions.configs();
        let earlier = self.shared.configs.lock().clone();
        if has_new_plan
            || configs != earlier
            || self.retry.is_some_and(|retry| retry <= Instant::now())
        {
            self.update_kernel(router, &configs).await;
            log_changes(&earlier, &configs);
            self.metrics.set_paths(&configs);
            *self.shared.configs.lock() = configs;
        }

        while let Some(action) = self.decisions.poll_action() {
            match action {
                Action::Send(node, signal) => tunnel.send_signal(node, &signal),
                Action::Probe(address, bytes) => {
                    if let Some(probes) = &self.probes {
                        probes.send(address, bytes);
                    }
                }
                Action::ListConnections => self.list_connections(),
                Action::ReplaceKey => self.replace_key().await,
            }
        }

        let obstacles = self.decisions.obstacles();
        if *self.shared.obstacles.borrow() != obstacles {
            self.shared.obstacles.send_replace(obstacles);
        }

        if self.counted.elapsed() >= COUNT_INTERVAL {
            self.count_traffic(router).await;
        }
    }

    /// Sets the routes and the peers, and schedules a retry if that fails. Routes change first, so that no packets use
    /// a path any more when its peer is removed.
    async fn update_kernel(&mut self, router: &mut Router, configs: &[PathConfig]) {
        let routes = self.routes();
        let mut routes_result = Ok(());
        if self.retry.is_some() || routes != router.kernel_routes {
            router.kernel_routes = routes;
            routes_result = router.set_routes(&self.plan).await;
        }
        let peers_result = self.set_peers(configs).await;

        self.retry = match routes_result.and(peers_result) {
            Ok(()) => None,
            Err(error) => {
                tracing::warn!(%error, "failed to change the paths to other nodes; trying again");
                Some(Instant::now() + RETRY_DELAY)
            }
        };
    }

    fn handle(&mut self, event: Event) {
        self.decisions
            .handle_event(event, Time(0) + self.started.elapsed());
    }

    /// Opens a device on `port`. Removes the device if there is no port or opening fails.
    async fn set_device(&mut self, kind: PathKind, port: Option<u16>, site: &Site<'_>) {
        let mut state = None;
        if let Some(port) = port {
            let Err(error) = self.open_device(kind, port, site).await else {
                return;
            };

            let obstacle = match error.raw_os_error() {
                Some(libc::EOPNOTSUPP) => Obstacle::Unsupported,
                Some(libc::EADDRINUSE | libc::EEXIST) => Obstacle::PortInUse(port),
                _ => Obstacle::Failed,
            };
            let key = (kind, obstacle);
            let is_known = self.shared.obstacles.borrow().contains_key(&key);
            if !is_known {
                tracing::info!(%kind, port, %error, "failed to set up a device; packets take a slower path");
            }
            state = Some(Err(obstacle));
        }

        self.devices.remove(&kind);
        self.handle(Event::Device(kind, state));

        // A device that this daemon does not manage would keep accepting packets from removed nodes.
        if let Err(error) = site.remove(kind).await {
            tracing::warn!(%kind, %error, "failed to remove a device");
        }
    }

    async fn open_device(&mut self, kind: PathKind, port: u16, site: &Site<'_>) -> io::Result<()> {
        let mut device: Box<dyn Device> = match kind {
            PathKind::Vxlan => Box::new(Vxlan::open(site, port).await?),
            PathKind::WireGuard => Box::new(WireGuard::open(site, port).await?),
        };
        let index = site.bring_up(kind).await?;
        if self.probes.is_none() {
            self.probes = Some(ProbeSocket::open()?);
        }

        let key = device.key();
        self.handle(Event::Device(kind, Some(Ok(Listener { port, key }))));

        let earlier = self
            .devices
            .remove(&kind)
            .filter(|earlier| earlier.index == index);
        if earlier.is_none() {
            self.adopt(kind, index, device.as_mut(), site.router)
                .await?;
        }

        let (peers, counts) = earlier
            .map(|earlier| (earlier.peers, earlier.counts))
            .unwrap_or_default();
        let open = OpenDevice {
            device,
            index,
            peers,
            is_synced: false,
            counts,
        };
        self.devices.insert(kind, open);
        Ok(())
    }

    /// Reports the paths that an earlier daemon left in the kernel to the state machine. A path is up if a route to
    /// containers uses it.
    async fn adopt(
        &mut self,
        kind: PathKind,
        index: u32,
        device: &mut dyn Device,
        router: &Router,
    ) -> io::Result<()> {
        let plan = self.plan.clone();
        let routes = router.routes_through(index).await?;
        let found = device.peers().await?;

        for node in plan.paths.peers.keys().copied() {
            let address: Block = (kind.router_address(node).into(), 32);
            let peer = found.iter().find(|peer| peer.blocks.contains(&address));
            let (Some(peer), Some(route)) = (peer, routes.get(&address)) else {
                continue;
            };
            let Some(endpoint) = peer.endpoint else {
                continue;
            };

            let is_up = routes
                .keys()
                .any(|(first, _)| plan.node_of(*first) == Some(node));
            self.handle(Event::Found(PathConfig {
                node,
                kind,
                key: peer.key,
                endpoint,
                attempt: 0,
                mtu: route.mtu,
                is_up,
            }));
        }
        Ok(())
    }

    /// Returns the routes to the other routers on all paths, and to containers on the best one.
    fn routes(&self) -> BTreeMap<Block, KernelRoute> {
        let mut routes = BTreeMap::new();
        for path in self.decisions.configs() {
            let block: Block = (path.router_address().into(), 32);
            if let Some(route) = self.route(block, &path) {
                routes.insert(block, route);
            }
        }

        for (node, subnet, network) in self.plan.remote_subnets() {
            let Some(path) = self.decisions.best(node, network.is_encrypted) else {
                continue;
            };
            for block in blocks(subnet, network.ipv6) {
                if let Some(route) = self.route(block, &path) {
                    routes.insert(block, route);
                }
            }
        }
        routes
    }

    /// Returns the route to a block on a path; `None` if the path's device is not open.
    fn route(&self, (first, _): Block, path: &PathConfig) -> Option<KernelRoute> {
        let gateway = match path.kind {
            PathKind::Vxlan => Some(vxlan::next_hop(path.router_address(), first.is_ipv6())),
            PathKind::WireGuard => None,
        };
        Some(KernelRoute {
            interface: self.devices.get(&path.kind)?.index,
            gateway,
            mtu: path.mtu,
        })
    }

    async fn set_peers(&mut self, configs: &[PathConfig]) -> io::Result<()> {
        let mut outcome = Ok(());
        for (kind, open) in &mut self.devices {
            let peers = Peer::all(&self.plan, configs.iter().filter(|path| path.kind == *kind));
            if open.is_synced && peers == open.peers {
                continue;
            }

            let result = open.device.set_peers(&peers, &open.peers).await;
            open.is_synced = result.is_ok();
            match result {
                Ok(()) => open.peers = peers,
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    fn list_connections(&self) {
        let plan = self.plan.clone();
        let sender = self.sender();
        let dump = conntrack::Dump::of_all();

        // The table may be large, and this thread also serves DNS.
        tokio::task::spawn_blocking(move || match dump.and_then(conntrack::Dump::sources) {
            Ok(sources) => {
                let nodes = sources
                    .into_iter()
                    .filter_map(|address| plan.node_of(address))
                    .collect();
                let _ = sender.try_send(Event::Connections(nodes)); // repeated at the next interval
            }
            Err(error) => {
                tracing::warn!(%error, "failed to list connections; unused paths stay open")
            }
        });
    }

    async fn replace_key(&mut self) {
        let kind = PathKind::WireGuard;
        let (Some(open), Some(&Some(port))) = (self.devices.get_mut(&kind), self.ports.get(&kind))
        else {
            return;
        };

        match open.device.replace_key().await {
            Ok(key) => {
                tracing::debug!("replaced the WireGuard key");
                self.handle(Event::Device(kind, Some(Ok(Listener { port, key }))));
            }
            Err(error) => tracing::warn!(%error, "failed to replace the WireGuard key"),
        }
    }

    async fn count_traffic(&mut self, router: &Router) {
        self.counted = Instant::now();

        for (kind, open) in &mut self.devices {
            let link = link_by_name(router.handle(), interface(*kind))
                .await
                .ok()
                .flatten();
            let Some(counts) = link.as_ref().and_then(device::counts) else {
                continue;
            };

            let earlier = open.counts.replace(counts).unwrap_or(counts);
            let [sent_packets, sent_bytes, received_packets, received_bytes] =
                std::array::from_fn(|counter| counts[counter].saturating_sub(earlier[counter]));
            self.metrics.sent.add(sent_packets, sent_bytes);
            self.metrics.received.add(received_packets, received_bytes);
        }
    }
}

fn log_changes(earlier: &[PathConfig], current: &[PathConfig]) {
    let earlier = up_paths(earlier);
    let current = up_paths(current);

    for (&(node, kind), mtu) in &current {
        if !earlier.contains_key(&(node, kind)) {
            tracing::info!(%node, %kind, mtu, "path is up");
        }
    }
    for &(node, kind) in earlier.keys() {
        if !current.contains_key(&(node, kind)) {
            tracing::info!(%node, %kind, "path is down");
        }
    }
}

/// Returns the MTU of each path that is up.
fn up_paths(paths: &[PathConfig]) -> BTreeMap<(NodeId, PathKind), u16> {
    paths
        .iter()
        .filter(|path| path.is_up)
        .map(|path| ((path.node, path.kind), path.mtu))
        .collect()
}
