//! Connects the [link-state table](shoal_control::membership::links) to the transport and to gossip, and performs what it decides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_control::core::Event;
use shoal_control::membership::links::{Action, Links, MtuOutcome, PeerSample};
use shoal_control::membership::view::Health;
use shoal_control::status::findings::Findings;
use shoal_protocol::NodeId;
use shoal_protocol::peer::message::PeerMessage;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::Member;
use crate::disk::KnownPeer;
use crate::gossip::{Advertised, Gossip, GossipConfig, GossipError};
use crate::runtime::clock;
use crate::runtime::metrics::links::LinkMetrics;
use crate::transport::{Priority, TransportHandle};

/// Upper bound on queued frames of gossip. Further ones are dropped, which is safe as gossip repeats itself.
const GOSSIP_MAX: usize = 64;

/// Upper bound on the bytes of another node's report. A longer one counts as empty.
const REPORT_BYTES_MAX: usize = 32 << 10;

/// The table with its I/O.
pub(in crate::runtime) struct LinkState {
    pub(in crate::runtime) table: Links,
    pub(super) gossip: Gossip,
    pub(super) gossiped: watch::Receiver<Advertised>,
    /// The gossiped reports that were already passed to the table.
    applied: BTreeMap<NodeId, Option<Arc<str>>>,
    /// The addresses that `Control` knows, and the members that are dialled on demand.
    known: BTreeMap<NodeId, Vec<SocketAddr>>,
    far: BTreeSet<NodeId>,
    mtu_probes: JoinSet<(NodeId, MtuOutcome)>,
    metrics: LinkMetrics,
}

impl LinkState {
    pub(in crate::runtime) async fn start(
        config: GossipConfig,
        transport: TransportHandle,
        metrics: LinkMetrics,
    ) -> Result<Self, GossipError> {
        let table = Links::new(config.key.node_id(), rand::random());
        let (sender, gossiped) = watch::channel(Advertised::new());
        let (outbound, mut frames) = mpsc::channel(GOSSIP_MAX);
        let gossip = Gossip::spawn(config, outbound, sender).await?;

        tokio::spawn(async move {
            while let Some((node, bytes)) = frames.recv().await {
                transport.send(node, &PeerMessage::Gossip(bytes), Priority::Bulk);
            }
        });

        Ok(Self {
            table,
            gossip,
            gossiped,
            applied: BTreeMap::new(),
            known: BTreeMap::new(),
            far: BTreeSet::new(),
            mtu_probes: JoinSet::new(),
            metrics,
        })
    }

    /// Passes a node's report to the table. One that cannot be read counts as empty.
    pub(super) fn receive_report(&mut self, from: NodeId, json: &str) {
        let report = if json.len() <= REPORT_BYTES_MAX {
            serde_json::from_str(json).unwrap_or_default()
        } else {
            Default::default()
        };
        self.table.on_report(from, report);
    }

    /// Passes to the table those gossiped reports of `peers` that have changed since the last call.
    fn apply_gossiped_reports(&mut self, peers: &BTreeMap<NodeId, PeerSample>) {
        self.applied.retain(|node, _| peers.contains_key(node));

        let gossiped = self.gossiped.borrow().clone();
        for (node, advertisement) in gossiped {
            if !peers.contains_key(&node) {
                continue;
            }
            let report = advertisement.report;
            let previous = self.applied.insert(node, report.clone()).flatten();
            if previous != report {
                self.receive_report(node, report.as_deref().unwrap_or_default());
            }
        }
    }

    fn report(&self) -> String {
        serde_json::to_string(self.table.report()).expect("a report has only texts and numbers")
    }
}

impl Drop for LinkState {
    fn drop(&mut self) {
        self.metrics.set(Vec::new());
    }
}

impl Member {
    /// Applies the gossiped addresses of nodes that are not connected. An address from a live link takes precedence.
    pub(super) fn apply_gossip(&mut self) {
        let mut advertised = self.links.gossiped.borrow_and_update().clone();
        advertised.retain(|node, _| !self.control.nodes().connected().contains_key(node));

        for (node, advertisement) in advertised {
            let address = advertisement.address;
            self.handle(Event::Address { node, address });
        }
        self.links.table.mark_changed();
    }

    /// Replaces the members to dial.
    pub(super) fn set_addresses(
        &mut self,
        known: BTreeMap<NodeId, Vec<SocketAddr>>,
        far: BTreeSet<NodeId>,
    ) {
        self.transport.set_far(far.clone());
        self.links.known = known;
        self.links.far = far;
        self.links.table.mark_changed();
        self.update_addresses();
    }

    /// Updates the table if that is due. It needs no timer, as the failure detector ticks more often.
    pub(super) fn update_links_if_due(&mut self) {
        let now = clock::now().time;
        while let Some(Ok((node, outcome))) = self.links.mtu_probes.try_join_next() {
            self.links.table.on_mtu_probed(node, outcome, now);
        }
        if !self.links.table.is_due(now) {
            return;
        }

        let peers = self.sample_peers();
        let topology = self.control.nodes().topology();
        // Gossip is paused in a star, so its reports are stale and would replace those that nodes send directly.
        if !topology.is_star() {
            self.links.apply_gossiped_reports(&peers);
        }

        for action in self.links.table.update(peers, topology, now) {
            self.perform_link_action(action);
        }
        self.links.metrics.set(self.links.table.own());
    }

    fn perform_link_action(&mut self, action: Action) {
        match action {
            Action::Publish => self.links.gossip.publish(self.links.report()),
            Action::Gossip(node) => self.links.gossip.gossip_with(node),
            Action::SendReport(node) => {
                let message = PeerMessage::LinkReport(self.links.report());
                self.transport.send(node, &message, Priority::High);
            }
            Action::SetRelays(relays) => self.transport.set_relays(relays),
            Action::UpdateAddresses => self.update_addresses(),
            Action::ProbeMtu(node) => {
                let transport = self.transport.clone();
                self.links
                    .mtu_probes
                    .spawn(async move { (node, transport.probe_mtu(node).await) });
            }
            Action::LimitPackets(node, bytes) => {
                match bytes {
                    Some(bytes) => {
                        tracing::warn!(%node, bytes, "large packets are being dropped; sending smaller ones")
                    }
                    None => tracing::info!(%node, "sending packets of the full size again"),
                }
                self.transport.limit_packets(node, bytes);
            }
        }
    }

    /// Returns what `shoal status` reports about the cluster's links.
    pub(in crate::runtime) fn link_findings(&self) -> Findings {
        self.links.table.findings(
            |node| self.control.store().hostname_or_id(node),
            clock::now().time,
        )
    }

    /// Returns the pairs of live nodes that have no direct link.
    pub(in crate::runtime) fn indirect_links(&self) -> BTreeSet<[NodeId; 2]> {
        self.links.table.indirect(clock::now().time)
    }

    /// Samples the nodes to which this node has a link, or should have one.
    fn sample_peers(&self) -> BTreeMap<NodeId, PeerSample> {
        let links = self.transport.sample_links();
        let unlinked = self
            .links
            .known
            .keys()
            .filter(|node| !self.links.far.contains(node) && !links.contains_key(node));

        let nodes = self.control.nodes();
        let mut samples = BTreeMap::new();
        for &node in unlinked.chain(links.keys()) {
            let sample = PeerSample {
                is_alive: nodes.health(node) == Health::Alive,
                // A manager that is a spoke has too few links to relay, or to collect reports.
                is_manager: self.control.roles().is_manager(node)
                    && !nodes.topology().is_spoke(node),
                link: links.get(&node).copied(),
            };
            samples.insert(node, sample);
        }
        samples
    }

    /// Passes each member's own addresses, followed by those at which it was observed, to the transport and the disk.
    fn update_addresses(&self) {
        let mut known = self.links.known.clone();
        let mut address_book = Vec::new();
        for (node, addresses) in &mut known {
            if self.links.far.contains(node) {
                continue;
            }
            let observed = self.links.table.observed_addresses(*node).iter();
            addresses.extend(observed.filter(|address| !self.links.known[node].contains(address)));
            address_book.push(KnownPeer {
                id: *node,
                addresses: addresses.clone(),
            });
        }

        // Each update of this channel causes a write to the disk.
        if *self.peers.borrow() != address_book {
            self.peers.send_replace(address_book);
        }
        self.transport.set_peers(known);
    }
}
