//! Chooses the path of packets to each other node: VXLAN for networks without encryption, else WireGuard, else the
//! stream on the link, which needs no setup and always accepts packets.
//!
//! Two nodes exchange [`Signal`]s with their keys and ports, and then each probes every path for itself. Nothing here
//! depends on the health of the other daemon: its kernel replies to the probes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::network::overlay_path::{
    Listener, Obstacle, Obstacles, Offer, PathKey, PathKind, Signal,
};
use shoal_protocol::{NodeId, Time};

use crate::limits::backoff;

pub mod notes;
mod path;
mod plan;
#[cfg(test)]
mod tests;

use path::Path;
pub use path::{Candidate, PathConfig};
pub use plan::{PathPlan, PlannedPeer};

/// Bounds of the delay between offers, while one is unanswered or a path is down.
const OFFER_DELAY_MIN: Duration = Duration::from_secs(1);
const OFFER_DELAY_MAX: Duration = Duration::from_secs(30);

/// Delay before the first probe of the node with the lower ID, so that the other node has the key by then. The other
/// node waits three times as long, since crossing handshakes are both dropped, and WireGuard retries only after 5 s.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(250);

/// Interval at which on-demand paths are closed if no connection uses them.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Time after which a running daemon replaces its WireGuard key.
const KEY_LIFETIME: Duration = Duration::from_hours(24);

/// An input of [`Paths`].
#[derive(Debug, Clone)]
pub enum Event {
    /// The plan, which may be the same as before.
    Plan(PathPlan),
    /// The state of one of this node's devices; `None` if it is not wanted. The key of VXLAN is its secret.
    Device(PathKind, Option<Result<Listener, Obstacle>>),
    /// An earlier daemon has left this path in the kernel.
    Found(PathConfig),
    /// A signal has arrived from a node that may be reachable at these addresses.
    Signal(NodeId, Signal, Vec<Candidate>),
    /// Packets for a node have taken the stream.
    Traffic(NodeId),
    /// The result of [`Action::ListConnections`].
    Connections(BTreeSet<NodeId>),
    /// A router has replied to a probe of this many bytes.
    Reply(Ipv4Addr, u16),
    /// [`Paths::poll_timeout`] has passed.
    Tick,
}

/// What the shell has to do, once the kernel has [`Paths::configs`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a signal to a node.
    Send(NodeId, Signal),
    /// Send a router an echo request of this many bytes, with its IP header.
    Probe(Ipv4Addr, u16),
    /// Find the nodes with whose containers there are connections.
    ListConnections,
    /// Give the WireGuard device a new key.
    ReplaceKey,
}

/// The paths of one node.
#[derive(Debug)]
pub struct Paths {
    me: NodeId,
    plan: PathPlan,
    devices: BTreeMap<PathKind, Result<Listener, Obstacle>>,
    peers: BTreeMap<NodeId, Peer>,
    key_due: Time,
    idle_check_due: Time,
    actions: VecDeque<Action>,
}

#[derive(Debug)]
struct Peer {
    since: Time,
    paths: BTreeMap<PathKind, Path>,
    /// MTU of this machine's route to the peer.
    mtu: Option<u16>,
    /// True if the peer has confirmed this node's current offer.
    is_answered: bool,
    offers: u32,
    next_offer: Time,
}

impl Peer {
    fn new(now: Time) -> Self {
        Self {
            since: now,
            paths: BTreeMap::new(),
            mtu: None,
            is_answered: false,
            offers: 0,
            next_offer: now,
        }
    }

    fn offer_again(&mut self, now: Time) {
        self.is_answered = false;
        self.offers = 0;
        self.next_offer = now;
    }

    /// Returns when the next offer is due. Offers continue while a path is down, because each response brings the
    /// peer's current key and addresses.
    fn offer_due(&self) -> Option<Time> {
        let needs_offer = !self.is_answered || self.paths.values().any(|path| !path.config.is_up);
        needs_offer.then_some(self.next_offer)
    }
}

impl Paths {
    /// Starts without devices and peers.
    pub fn new(me: NodeId, now: Time) -> Self {
        Self {
            me,
            plan: PathPlan::default(),
            devices: BTreeMap::new(),
            peers: BTreeMap::new(),
            key_due: now + KEY_LIFETIME,
            idle_check_due: now + IDLE_INTERVAL,
            actions: VecDeque::new(),
        }
    }

    /// Handles one input.
    pub fn handle_event(&mut self, event: Event, now: Time) {
        match event {
            Event::Plan(plan) => self.set_plan(plan, now),
            Event::Device(kind, device) => self.set_device(kind, device, now),
            Event::Found(config) => {
                if let Some(peer) = self.open(config.node, now) {
                    peer.paths
                        .entry(config.kind)
                        .or_insert_with(|| Path::new(config, now));
                }
            }
            Event::Signal(node, signal, candidates) => {
                self.handle_signal(node, signal, &candidates, now)
            }
            Event::Traffic(node) => {
                self.open(node, now);
            }
            Event::Connections(active) => self.close_idle(&active, now),
            Event::Reply(address, bytes) => self.handle_reply(address, bytes, now),
            Event::Tick => self.tick(now),
        }
    }

    /// Returns the next action.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns when [`Event::Tick`] is due.
    pub fn poll_timeout(&self) -> Time {
        let offers = self.peers.values().filter_map(Peer::offer_due);
        let probes = self.paths().map(Path::probe_due);
        let due = offers.chain(probes).fold(self.key_due, Time::min);

        if self.plan.is_on_demand && !self.peers.is_empty() {
            due.min(self.idle_check_due)
        } else {
            due
        }
    }

    /// Returns the paths that the kernel has to know, whether they are up or not.
    pub fn configs(&self) -> Vec<PathConfig> {
        self.paths().map(|path| path.config).collect()
    }

    /// Returns the path for one network's packets to a node; `None` for the stream.
    pub fn best(&self, node: NodeId, is_encrypted: bool) -> Option<PathConfig> {
        let peer = self.peers.get(&node)?;
        // The faster kind sorts first.
        peer.paths
            .values()
            .map(|path| path.config)
            .find(|config| config.is_up && config.may_carry(is_encrypted))
    }

    /// Returns the obstacles to faster paths that an operator could remove.
    pub fn obstacles(&self) -> Obstacles {
        let mut obstacles = Obstacles::new();
        // Without peers, no packets take a slower path because of a device that does not work.
        if !self.plan.peers.is_empty() {
            for (kind, device) in &self.devices {
                if let Err(obstacle) = device {
                    obstacles.insert((*kind, *obstacle), None);
                }
            }
        }

        for path in self.paths() {
            if let Some(obstacle) = path.obstacle() {
                obstacles
                    .entry((path.config.kind, obstacle))
                    .or_insert(Some(path.config.node));
            }
        }
        obstacles
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        self.peers.values().flat_map(|peer| peer.paths.values())
    }

    fn set_plan(&mut self, plan: PathPlan, now: Time) {
        // Learning the first generation, as after a restart of the daemon, is not a change of the cluster's keys.
        if self.plan.key_generation.is_some() && plan.key_generation != self.plan.key_generation {
            self.key_due = now;
        }

        self.close(|node, _| !plan.peers.contains_key(&node));
        for (node, planned) in &plan.peers {
            match self.peers.get_mut(node) {
                Some(peer) if self.plan.peers.get(node) != Some(planned) => {
                    peer.paths.retain(|kind, _| planned.wants(*kind));
                    peer.offer_again(now);
                }
                None if !plan.is_on_demand => {
                    self.peers.insert(*node, Peer::new(now));
                }
                Some(_) | None => {}
            }
        }

        self.plan = plan;
    }

    fn set_device(
        &mut self,
        kind: PathKind,
        device: Option<Result<Listener, Obstacle>>,
        now: Time,
    ) {
        let earlier = match device {
            Some(device) => self.devices.insert(kind, device),
            None => self.devices.remove(&kind),
        };
        if earlier != device {
            self.restart(kind, now);
        }
    }

    /// Drops all paths of a kind, and negotiates them again.
    fn restart(&mut self, kind: PathKind, now: Time) {
        for peer in self.peers.values_mut() {
            peer.paths.remove(&kind);
            peer.offer_again(now);
        }
    }

    /// Returns a peer, which is added if the plan allows it.
    fn open(&mut self, node: NodeId, now: Time) -> Option<&mut Peer> {
        if !self.plan.peers.contains_key(&node) {
            return None;
        }
        Some(self.peers.entry(node).or_insert_with(|| Peer::new(now)))
    }

    /// Closes the on-demand paths to nodes that are not `active`, unless they were opened recently.
    fn close_idle(&mut self, active: &BTreeSet<NodeId>, now: Time) {
        if self.plan.is_on_demand {
            self.close(|node, peer| {
                !active.contains(&node) && now.since(peer.since) >= IDLE_INTERVAL
            });
        }
    }

    fn close(&mut self, is_unwanted: impl Fn(NodeId, &Peer) -> bool) {
        for (node, peer) in self
            .peers
            .extract_if(.., |node, peer| is_unwanted(*node, peer))
        {
            if !peer.paths.is_empty() {
                tracing::debug!(%node, "closing the paths to a node that is idle or no longer in the plan");
                self.actions.push_back(Action::Send(node, Signal::Close));
            }
        }
    }

    fn handle_reply(&mut self, address: Ipv4Addr, bytes: u16, now: Time) {
        let mut paths = self
            .peers
            .values_mut()
            .flat_map(|peer| peer.paths.values_mut());
        if let Some(path) = paths.find(|path| path.config.router_address() == address) {
            path.handle_reply(bytes, now);
        }
    }

    fn handle_signal(&mut self, node: NodeId, signal: Signal, candidates: &[Candidate], now: Time) {
        let Some(peer) = self.open(node, now) else {
            return;
        };
        peer.mtu = candidates.first().map(|candidate| candidate.mtu);

        match signal {
            Signal::Offer(offer) => {
                // The peer may have dropped this node's offers because it had no plan for them yet.
                if !peer.is_answered {
                    peer.next_offer = peer.next_offer.min(now + OFFER_DELAY_MIN);
                }
                self.accept(node, &offer, candidates, now);
                self.actions
                    .push_back(Action::Send(node, Signal::Answer(self.offer_to(node))));
            }
            Signal::Answer(offer) => {
                // Without addresses there is no path to set up. A later link may bring some.
                peer.is_answered = !candidates.is_empty();
                self.accept(node, &offer, candidates, now);
            }
            Signal::Close => {
                // The peer does not want paths now, so the next offer waits for the longest delay. On-demand paths
                // are opened again by traffic instead.
                *peer = Peer::new(now + OFFER_DELAY_MAX);
                if self.plan.is_on_demand {
                    self.peers.remove(&node);
                }
            }
        }
    }

    /// Sets up the paths that both nodes offer, and removes the others.
    fn accept(&mut self, node: NodeId, offer: &Offer, candidates: &[Candidate], now: Time) {
        let own = self.offer_to(node);
        let first_probe = now + FIRST_PROBE_DELAY * if self.me < node { 1 } else { 3 };

        for kind in PathKind::ALL {
            let listener = offer.listeners.get(&kind).filter(|listener| {
                own.listeners.contains_key(&kind) && self.is_key_free(node, kind, listener)
            });
            let (Some(peer), Some(planned)) =
                (self.peers.get_mut(&node), self.plan.peers.get(&node))
            else {
                return;
            };
            let earlier = peer.paths.remove(&kind);
            let Some(listener) = listener else { continue };

            let mut path = match earlier {
                // Offers are repeated, so a path whose key is unchanged keeps its state and stays up.
                Some(path) if path.config.key == listener.key => path,
                Some(_) | None => {
                    peer.offers = 0;
                    peer.next_offer = peer.next_offer.min(now + OFFER_DELAY_MIN);
                    let Some(candidate) = candidates.first() else {
                        continue;
                    };
                    let config = PathConfig {
                        node,
                        kind,
                        key: listener.key,
                        endpoint: (candidate.address, listener.port).into(),
                        attempt: 0,
                        mtu: planned.mtu,
                        is_up: false,
                    };
                    Path::new(config, first_probe)
                }
            };

            path.handle_offer(listener.port, candidates, now);
            path.fit_mtu(*planned, offer.mtu, candidates);
            peer.paths.insert(kind, path);
        }
    }

    /// Returns false for a key with which a node would overwrite another node's entry in the device.
    fn is_key_free(&self, node: NodeId, kind: PathKind, listener: &Listener) -> bool {
        // VXLAN uses only the MAC address in a key. With other padding, another node's address would pass as a new key.
        let is_canonical =
            kind != PathKind::Vxlan || PathKey::from_mac(listener.key.mac()) == listener.key;
        is_canonical
            && !self
                .paths()
                .any(|path| path.config.key == listener.key && path.config.node != node)
    }

    fn offer_to(&self, node: NodeId) -> Offer {
        let listeners = PathKind::ALL
            .into_iter()
            .filter_map(|kind| Some((kind, self.listener_for(node, kind)?)))
            .collect();
        Offer {
            listeners,
            mtu: self.peers.get(&node).and_then(|peer| peer.mtu),
        }
    }

    /// Returns the listener to offer to a node, if the plan wants that kind of path and the device works.
    fn listener_for(&self, node: NodeId, kind: PathKind) -> Option<Listener> {
        if !self.plan.peers.get(&node)?.wants(kind) {
            return None;
        }

        let Listener { port, key } = self.devices.get(&kind)?.ok()?;
        let key = match kind {
            // Each sender gets a secret MAC address of its own, with which only its shares are accepted.
            PathKind::Vxlan => PathKey::from_mac(key.mac_for(node)),
            PathKind::WireGuard => key,
        };
        Some(Listener { port, key })
    }

    fn tick(&mut self, now: Time) {
        if self.key_due <= now {
            tracing::debug!("replacing the WireGuard key");
            self.key_due = now + KEY_LIFETIME;
            // Packets move to the stream before the key changes, and the next tick offers the new key.
            self.restart(PathKind::WireGuard, now);
            self.actions.push_back(Action::ReplaceKey);
            return;
        }

        if self.plan.is_on_demand && self.idle_check_due <= now {
            self.idle_check_due = now + IDLE_INTERVAL;
            self.actions.push_back(Action::ListConnections);
        }

        let mut offered = Vec::new();
        for (node, peer) in &mut self.peers {
            let mut has_failed = false;
            for path in peer.paths.values_mut() {
                if path.probe_due() > now {
                    continue;
                }
                let was_up = path.config.is_up;
                let bytes = path.probe(now);
                self.actions
                    .push_back(Action::Probe(path.config.router_address(), bytes));
                has_failed |= was_up && !path.config.is_up;
            }
            // The peer may have a new key or address, which its answer brings.
            if has_failed {
                peer.offer_again(now);
            }

            if peer.offer_due().is_some_and(|due| due <= now) {
                peer.next_offer =
                    now + backoff::exponential(OFFER_DELAY_MIN, OFFER_DELAY_MAX, peer.offers);
                peer.offers = peer.offers.saturating_add(1);
                offered.push(*node);
            }
        }

        for node in offered {
            self.actions
                .push_back(Action::Send(node, Signal::Offer(self.offer_to(node))));
        }
    }
}
