//! Derives from the reports how to reach each member: at which further addresses, and through which relays.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{LinkPath, PeerLink};

use super::peer::Peer;
use super::{Action, Links};
use crate::membership::dialer::Relays;
use crate::membership::discovery::is_dialable;

/// Upper bound on the ranked relays for one member.
const RELAYS_MAX: usize = 3;

/// Upper bound on the observed addresses of one member. Each wrong one delays a dial by its timeout.
const OBSERVED_MAX: usize = 2;

/// Relays whose costs fall into one step of this many milliseconds count as equal.
const COST_STEP_MS: f64 = 20.0;

/// Cost of loss: 1% counts as 50 ms.
const LOSS_COST_MS: f64 = 5000.0;

impl Links {
    pub(super) fn update_routing(&mut self, actions: &mut Vec<Action>) {
        let relays = self.find_relays();
        if relays != self.relays {
            self.relays = relays.clone();
            actions.push(Action::SetRelays(relays));
        }

        // A node that is no longer observed keeps its addresses, as it may come back there.
        let mut has_changed = false;
        for (node, addresses) in self.observations() {
            if let Some(peer) = self.peers.get_mut(&node)
                && peer.observed != addresses
            {
                peer.observed = addresses;
                has_changed = true;
            }
        }
        if has_changed {
            actions.push(Action::UpdateAddresses);
        }
    }

    fn find_relays(&self) -> Relays {
        // Reports in a star omit the healthy links.
        let ranked = if self.is_star {
            BTreeMap::new()
        } else {
            self.rank_relays()
        };
        let managers = self
            .direct_peers()
            .filter(|(_, peer)| peer.sample.is_manager)
            .map(|(node, _)| *node)
            .collect();

        Relays { ranked, managers }
    }

    /// Returns the best relays for each member, the cheapest first.
    fn rank_relays(&self) -> BTreeMap<NodeId, Vec<NodeId>> {
        let mut candidates = Vec::new();
        for (relay, peer) in self.direct_peers() {
            let first_hop = cost_ms(&peer.describe(*relay));
            for link in self.direct_links_of(peer) {
                let cost = ((first_hop + cost_ms(link)) / COST_STEP_MS) as u64;
                // Each pair of nodes orders relays of equal cost differently, which spreads the load.
                let tie_breaker = relay.0 ^ link.id.0 ^ self.me.0;
                candidates.push((link.id, cost, tie_breaker, *relay));
            }
        }
        candidates.sort_unstable();

        let mut ranked: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for (node, _, _, relay) in candidates {
            let relays = ranked.entry(node).or_default();
            if relays.len() < RELAYS_MAX {
                relays.push(relay);
            }
        }
        ranked
    }

    /// Returns the addresses at which nodes are observed now, those that this node sees first.
    fn observations(&self) -> BTreeMap<NodeId, Vec<SocketAddr>> {
        let own = self
            .peers
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.sample.link?.address?)));
        let witnesses = self
            .peers
            .values()
            .filter(|peer| self.gets_reports() && peer.sample.link.is_some());
        let reported = witnesses
            .flat_map(|peer| self.direct_links_of(peer))
            .filter_map(|link| Some((link.id, link.address?)));

        let mut observed: BTreeMap<NodeId, Vec<SocketAddr>> = BTreeMap::new();
        for (node, address) in own.chain(reported) {
            // A loopback address leads each node to its own machine, whichever node has observed it.
            if is_dialable(address) && !address.ip().is_loopback() {
                let addresses = observed.entry(node).or_default();
                if addresses.len() < OBSERVED_MAX && !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
        }
        observed
    }

    /// Returns the peers to which this node has a direct link.
    fn direct_peers(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.path() == LinkPath::Direct)
    }

    /// Returns the direct links that a peer reports to nodes in this table.
    fn direct_links_of<'a>(&'a self, peer: &'a Peer) -> impl Iterator<Item = &'a PeerLink> {
        peer.report
            .iter()
            .filter(|link| link.path == LinkPath::Direct && self.peers.contains_key(&link.id))
    }
}

fn cost_ms(link: &PeerLink) -> f64 {
    (link.round_trip_ms.unwrap_or_default() + link.loss.unwrap_or_default() * LOSS_COST_MS).max(0.0)
}
