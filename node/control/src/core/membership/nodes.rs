//! The peer table: each node's connections, certificates, addresses and health.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::message::{Absence, PeerMessage};
use shoal_protocol::{NodeId, Now, Time};

use crate::core::event::Action;
use crate::core::outbox::Outbox;
use crate::membership::topology::Topology;
use crate::membership::view::{self, Health, PROBE_TIMEOUT, ProbeOutcome, View};
use crate::state::store::Store;
use crate::storage::volumes::fence;

/// Upper bound on simultaneous probes for other nodes. Further requests are ignored, which counts as no information.
const PROBES_MAX: usize = 64;

/// What this node knows about the other nodes apart from the replicated state. Includes its own certificate.
#[derive(Debug)]
pub struct Nodes {
    me: NodeId,
    view: View,
    local_certificate: RoleGrant,
    /// The connected nodes, with the certificates that they presented.
    connected: BTreeMap<NodeId, RoleGrant>,
    /// The connected nodes that have a manager's certificate.
    managers: BTreeSet<NodeId>,
    /// The addresses at which nodes were last reached. Includes this node's own address.
    addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    alive_since: BTreeMap<NodeId, Time>,
    failed_since: BTreeMap<NodeId, Time>,
    /// For each node that is restarting, the time of its last announcement of that.
    restarting_since: BTreeMap<NodeId, Time>,
    /// The nodes that have been silent for so long, without a quorum, that others cover for them.
    lost: BTreeSet<NodeId>,
    /// Probes made for other nodes, by their local request ID.
    probes: BTreeMap<u64, IndirectProbe>,
    last_probe: u64,
}

/// A probe on behalf of another node.
#[derive(Debug)]
struct IndirectProbe {
    target: NodeId,
    /// The requesting node and its request ID; `None` once the response is sent.
    requester: Option<(NodeId, u64)>,
}

impl IndirectProbe {
    fn respond(&mut self, alive: bool, outbox: &mut Outbox) {
        if let Some((requester, request)) = self.requester.take() {
            let response = PeerMessage::Probed {
                request,
                target: self.target,
                alive,
            };
            outbox.send(requester, response);
        }
    }
}

impl Nodes {
    /// Starts without connections. `local_certificate` is what this node's certificate proves.
    pub(crate) fn new(
        me: NodeId,
        local_certificate: RoleGrant,
        addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
        now: Time,
    ) -> Self {
        Self {
            me,
            view: View::new(me, now),
            local_certificate,
            connected: BTreeMap::new(),
            managers: BTreeSet::new(),
            addresses,
            alive_since: BTreeMap::from([(me, now)]),
            failed_since: BTreeMap::new(),
            restarting_since: BTreeMap::new(),
            lost: BTreeSet::new(),
            probes: BTreeMap::new(),
            last_probe: 0,
        }
    }

    /// Returns the ID of this node.
    pub(crate) fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the role and key generation in this node's certificate.
    pub(crate) fn local_certificate(&self) -> RoleGrant {
        self.local_certificate
    }

    /// Adopts a new certificate of this node.
    pub(crate) fn set_local_certificate(&mut self, granted: RoleGrant) {
        self.local_certificate = granted;
    }

    /// Returns the role and key generation in a node's certificate; `None` unless it is connected or this node itself.
    pub(crate) fn certificate(&self, node: NodeId) -> Option<RoleGrant> {
        if node == self.me {
            Some(self.local_certificate)
        } else {
            self.connected.get(&node).copied()
        }
    }

    /// Returns the connected nodes, with the role and key generation in their certificates.
    pub fn connected(&self) -> &BTreeMap<NodeId, RoleGrant> {
        &self.connected
    }

    /// Returns the connected nodes that have a manager's certificate.
    pub fn managers(&self) -> impl Iterator<Item = NodeId> {
        self.managers.iter().copied()
    }

    /// Returns the members and their links.
    pub fn topology(&self) -> &Topology {
        self.view.topology()
    }

    /// Returns whether this node is a spoke of a star.
    pub fn is_spoke(&self) -> bool {
        self.view.is_spoke()
    }

    /// Returns the members that are not alive.
    pub(crate) fn absent(&self) -> BTreeMap<NodeId, Absence> {
        self.view.absent()
    }

    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.connected.contains_key(&node)
    }

    /// Returns the health of a node. This node itself is always alive.
    pub fn health(&self, node: NodeId) -> Health {
        self.view.health(node)
    }

    /// Returns the health of a node for routing, service discovery and listings. Without a quorum no node is declared
    /// failed, so a node counts as failed here once others cover for it.
    pub fn reachability(&self, node: NodeId) -> Health {
        match self.health(node) {
            Health::Suspect | Health::Unknown if self.lost.contains(&node) => Health::Failed,
            health => health,
        }
    }

    /// Replaces the nodes that others cover for. Returns whether they have changed.
    pub(crate) fn set_lost(&mut self, lost: BTreeSet<NodeId>) -> bool {
        let has_changed = self.lost != lost;
        if has_changed && !lost.is_empty() {
            tracing::warn!(nodes = ?lost, "no quorum; treating unresponsive nodes as lost");
        }
        self.lost = lost;
        has_changed
    }

    /// Returns how long a node may be silent before unanswered probes mark it as failed.
    pub fn failure_timeout(&self, node: NodeId, now: Time) -> Duration {
        self.view.failure_timeout(node, now)
    }

    /// Returns how long a silent link to a node stays open.
    pub fn link_timeout(&self, node: NodeId, now: Time) -> Duration {
        self.view.link_timeout(node, now)
    }

    /// Passes the cluster's heartbeat period to the view.
    pub(crate) fn update_heartbeat(&mut self, store: &Store, now: Time) {
        let period = store
            .cluster()
            .and_then(|cluster| cluster.shown().dispatcher.chosen_period());
        self.view
            .handle_event(view::Event::Heartbeat(period.unwrap_or_default()), now);
    }

    /// Tells the view whether a node's daemon is restarted after a crash.
    pub(crate) fn update_supervision(&mut self, node: NodeId, store: &Store, now: Time) {
        let is_supervised = store
            .node_status(node)
            .is_some_and(|status| status.is_supervised);
        self.view.handle_event(
            view::Event::Supervision {
                node,
                is_supervised,
            },
            now,
        );
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        matches!(self.health(node), Health::Alive | Health::Suspect)
    }

    /// Returns the time since which a node has been alive without a failure. For this node, that is its start.
    pub(crate) fn alive_since(&self, node: NodeId) -> Option<Time> {
        self.alive_since.get(&node).copied()
    }

    /// Returns the time since which a node has failed or left.
    pub(crate) fn gone_since(&self, node: NodeId) -> Option<Time> {
        self.failed_since.get(&node).copied()
    }

    /// Returns the time since which a node has been away: since its announced restart, or else since its failure.
    pub(crate) fn away_since(&self, node: NodeId) -> Option<Time> {
        let restarting = self.restarting_since.get(&node).copied();
        restarting.or_else(|| self.gone_since(node))
    }

    /// Returns whether this node reaches a majority of the voters. Only then may it declare other nodes failed.
    pub fn hears_majority(&self) -> bool {
        self.view.reaches_majority()
    }

    /// Returns the nodes that other nodes reach and this one does not.
    pub(crate) fn reached_by_others(&self) -> impl Iterator<Item = NodeId> {
        self.view.reached_by_others()
    }

    /// Returns the number of suspected nodes that turned out to be alive, since the last call.
    pub(crate) fn take_refuted(&mut self) -> u64 {
        self.view.take_refuted()
    }

    pub(crate) fn connect(&mut self, node: NodeId, granted: RoleGrant, now: Time) {
        self.connected.insert(node, granted);
        match granted.role {
            Role::Manager => self.managers.insert(node),
            Role::Worker => self.managers.remove(&node),
        };
        self.view.handle_event(view::Event::Connected { node }, now);
    }

    pub(crate) fn disconnect(&mut self, node: NodeId, now: Time) {
        self.connected.remove(&node);
        self.managers.remove(&node);
        self.view
            .handle_event(view::Event::Disconnected { node }, now);
    }

    /// Passes an event to the view, which judges the health of the nodes.
    pub(crate) fn handle_view_event(&mut self, event: view::Event, now: Time) {
        self.view.handle_event(event, now);
    }

    /// Runs the view's timer if it is due. Call this before any other event: from the delay, the view learns whether a
    /// peer's silence may be caused by a stall of this node.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        if self.view.poll_timeout().is_some_and(|due| due <= now) {
            self.view.handle_event(view::Event::Tick, now);
        }
    }

    /// Returns the time at which [`Nodes::handle_timeout`] is due.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.view.poll_timeout()
    }

    /// Returns the current time between two ticks, which is longer while nothing happens.
    pub(crate) fn tick_period(&self, now: Time) -> Duration {
        self.view.tick_period(now)
    }

    /// Returns the next action of the view.
    pub(crate) fn poll_action(&mut self, now: Now) -> Option<view::Action> {
        let action = self.view.poll_action()?;
        if let view::Action::Health { node, health } = action {
            self.record_health_change(node, health, now.time);
        }
        Some(action)
    }

    /// Updates the times since which a node has been alive, failed or restarting.
    fn record_health_change(&mut self, node: NodeId, health: Health, now: Time) {
        match health {
            Health::Alive => {
                // A suspicion or an announced restart does not reset the time for which the node has been alive.
                self.alive_since.entry(node).or_insert(now);
                self.failed_since.remove(&node);
                self.restarting_since.remove(&node);
            }
            Health::Failed | Health::Left => {
                self.alive_since.remove(&node);
                self.failed_since.entry(node).or_insert(now);
            }
            Health::Restarting { .. } => {
                self.restarting_since.insert(node, now);
            }
            Health::Incompatible => {
                self.restarting_since.remove(&node);
            }
            Health::Unknown | Health::Suspect => {}
        }
    }

    /// Records the address at which another node was just reached. Returns whether it changed.
    pub(crate) fn learn_address(&mut self, node: NodeId, address: SocketAddr) -> bool {
        // The latest address replaces earlier ones, so that a node that moved is not dialled at its old address.
        let latest = BTreeSet::from([address]);
        self.addresses.insert(node, latest.clone()) != Some(latest)
    }

    /// Records the address of this node.
    pub(crate) fn set_local_address(&mut self, address: SocketAddr) {
        self.addresses.insert(self.me, BTreeSet::from([address]));
    }

    /// Returns the last known addresses of a node.
    pub fn addresses_of(&self, node: NodeId) -> BTreeSet<SocketAddr> {
        self.addresses.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the address that a node reports of itself, or else one at which it was reached.
    pub(crate) fn address_of(&self, node: NodeId, store: &Store) -> Option<SocketAddr> {
        let reported = store.node_status(node).and_then(|status| status.address);
        reported.or_else(|| self.addresses.get(&node)?.first().copied())
    }

    /// Starts an indirect probe for a peer that cannot reach `node`: dials it, and pings it on its link, which also
    /// works behind NAT. A stalled node declines, as its result would be unreliable.
    pub(in crate::core) fn probe_for(
        &mut self,
        requester: NodeId,
        request: u64,
        node: NodeId,
        store: &Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        if self.probes.len() >= PROBES_MAX
            || store.node(node).is_none()
            || !self.view.is_locally_healthy(now.time)
        {
            return;
        }

        // These probe IDs have the highest bit set, so they never collide with those of the view.
        self.last_probe += 1;
        let local_id = self.last_probe | 1 << 63;
        let probe = IndirectProbe {
            target: node,
            requester: Some((requester, request)),
        };
        self.probes.insert(local_id, probe);

        outbox.push(Action::Probe {
            node,
            address: self.address_of(node, store),
            request: local_id,
            timeout: PROBE_TIMEOUT,
        });
        if self.is_connected(node) {
            let ping = PeerMessage::Ping {
                digest: store.digest(),
                clock: now.wall,
            };
            outbox.send(node, ping);
        }
    }

    /// Responds to the peers that requested a probe of `node`, from which data has just arrived.
    pub(in crate::core) fn confirm_alive(&mut self, node: NodeId, outbox: &mut Outbox) {
        for probe in self.probes.values_mut() {
            if probe.target == node {
                probe.respond(true, outbox);
            }
        }
    }

    /// Passes the result of a probe to the view, or to the peer that asked for it.
    pub(in crate::core) fn probed(
        &mut self,
        node: NodeId,
        request: u64,
        outcome: ProbeOutcome,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if let Some(mut probe) = self.probes.remove(&request) {
            // Behind NAT or on a lossy path a failed dial proves little, so recent data on the link counts too.
            let is_alive = outcome == ProbeOutcome::Answered || self.view.vouches_for(node, now);
            probe.respond(is_alive, outbox);
        } else {
            let event = view::Event::ProbeResult {
                node,
                request,
                outcome,
            };
            self.view.handle_event(event, now);
        }
    }

    /// Returns the nodes to connect to and those to refuse, according to the replicated state.
    pub(super) fn peers_action(&self, store: &Store) -> Action {
        let mut listed: BTreeSet<NodeId> = store.listed().collect();
        if listed.is_empty() {
            // No record of a manager has arrived yet, so this node uses the addresses that it got when it joined.
            listed = self.addresses.keys().copied().collect();
        }
        listed.remove(&self.me);

        let topology = self.topology();
        // Far nodes are connected only on demand. Partners in a volume lease are never far, as they have to renew it.
        let far: BTreeSet<NodeId> = listed
            .difference(&fence::partners(store, self.me))
            .copied()
            .filter(|node| !topology.are_linked(self.me, *node))
            .collect();
        let known = listed
            .into_iter()
            .map(|node| (node, self.dial_addresses(node, far.contains(&node), store)))
            .collect();

        Action::Peers {
            known,
            far,
            is_star: topology.is_star(),
            banned: store.banned().collect(),
        }
    }

    /// Returns the addresses to dial for a node: the one that it reports, and those at which it was reached.
    fn dial_addresses(&self, node: NodeId, is_far: bool, store: &Store) -> BTreeSet<SocketAddr> {
        let reported = store.node_status(node).and_then(|status| status.address);

        // A far node is dialled only once, while a client waits, so an outdated address must not get in the way.
        if is_far && let Some(address) = reported {
            return BTreeSet::from([address]);
        }

        let mut addresses = self.addresses_of(node);
        addresses.extend(reported);
        addresses
    }
}
