//! The link-state table: what this node measures of its own links, and what the others report of theirs.
//!
//! Relays, further addresses to dial and the links in `shoal status` are derived from it. Reports never decide whether
//! a node is alive. In a mesh they spread by gossip. In a star a node reports only its troubled links, and only to the
//! managers, so that its cost does not grow with the cluster.

mod diagnosis;
mod peer;
mod routing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use shoal_protocol::docker_api::{LinkPath, PeerLink};
use shoal_protocol::{NodeId, Time};

pub use peer::{LinkSample, PeerSample, Segments};

use crate::limits::token_bucket::TokenBucket;
use crate::membership::dialer::Relays;
use crate::membership::topology::Topology;
use diagnosis::{is_lossy, is_slow, is_troubled};
use peer::Peer;

/// Upper bound on the links in a report. The best ones are left out.
pub const REPORT_LINKS_MAX: usize = 64;

/// Time between two updates after a change, and while nothing changes.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum time between two reports that differ only in their measurements.
const FIGURES_INTERVAL: Duration = Duration::from_secs(10);

/// Time for which a link may be missing between two live nodes before that is a problem.
const CONNECT_GRACE: Duration = Duration::from_secs(10);

/// Number of peers in a gossip round, number of rounds that spread a change, and the interval of rounds without one.
const GOSSIP_FANOUT: usize = 3;
const NEWS_ROUNDS: u32 = 2;
const GOSSIP_INTERVAL: Duration = Duration::from_secs(30);

/// Rate limit for probes of the path MTU: the burst, and the refill interval. If a skipped link has a black hole, it
/// stalls, and the link that replaces it gets another chance to be probed.
const MTU_PROBE_RATE_LIMIT: (u32, Duration) = (4, Duration::from_secs(5));

/// An action for the daemon to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Hand [`Links::report`] to gossip.
    Publish,
    /// Exchange gossip with a linked node.
    Gossip(NodeId),
    /// Send [`Links::report`] to a linked node.
    SendReport(NodeId),
    /// Replace the dialer's relays.
    SetRelays(Relays),
    /// Give the dialer the [`Links::observed_addresses`], which have changed.
    UpdateAddresses,
    /// Test whether large packets to a node are silently dropped, and call [`Links::on_mtu_probed`].
    ProbeMtu(NodeId),
    /// Limit the IP packets to a node to this many bytes, or lift the limit.
    LimitPackets(NodeId, Option<u16>),
}

/// The result of an [`Action::ProbeMtu`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MtuOutcome {
    /// Packets of the full size pass.
    Clear,
    /// Packets of this many bytes pass, and larger ones are silently dropped (RFC 2923).
    BlackHole(u16),
    /// The probe failed for another reason.
    Inconclusive,
}

/// The links of the cluster, as far as this node knows them.
#[derive(Debug)]
pub struct Links {
    me: NodeId,
    random: StdRng,
    peers: BTreeMap<NodeId, Peer>,
    is_star: bool,
    is_hub: bool,
    report: Vec<PeerLink>,
    reported_at: Time,
    relays: Relays,
    updated_at: Option<Time>,
    has_changed: bool,
    news_rounds: u32,
    gossip_at: Time,
    mtu_probes: TokenBucket,
}

impl Links {
    /// Returns the table of a node without links.
    pub fn new(me: NodeId, seed: u64) -> Self {
        Self {
            me,
            random: StdRng::seed_from_u64(seed),
            peers: BTreeMap::new(),
            is_star: false,
            is_hub: false,
            report: Vec::new(),
            reported_at: Time(0),
            relays: Relays::default(),
            updated_at: None,
            has_changed: false,
            news_rounds: 0,
            gossip_at: Time(0),
            mtu_probes: TokenBucket::new(MTU_PROBE_RATE_LIMIT.0, MTU_PROBE_RATE_LIMIT.1),
        }
    }

    /// Brings the next update forward, because links or members have changed.
    pub fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Replaces the report of another node. It is dropped if the next update does not name that node.
    pub fn on_report(&mut self, node: NodeId, mut report: Vec<PeerLink>) {
        report.truncate(REPORT_LINKS_MAX);
        report.retain(|link| link.id != node);
        self.peers.entry(node).or_default().report = report;
        self.news_rounds = NEWS_ROUNDS;
    }

    /// Records the result of an [`Action::ProbeMtu`].
    pub fn on_mtu_probed(&mut self, node: NodeId, outcome: MtuOutcome, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.finish_mtu_probe(outcome, now);
            self.has_changed = true;
        }
    }

    /// Returns whether [`Links::update`] is due.
    pub fn is_due(&self, now: Time) -> bool {
        let interval = if self.has_changed || self.news_rounds > 0 {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        self.updated_at.is_none_or(|at| now.since(at) >= interval)
    }

    /// Records a sample of each node to which this one has or should have a link, and returns the resulting actions.
    pub fn update(
        &mut self,
        samples: BTreeMap<NodeId, PeerSample>,
        topology: &Topology,
        now: Time,
    ) -> Vec<Action> {
        self.updated_at = Some(now);
        self.has_changed = false;

        self.peers.retain(|node, _| samples.contains_key(node));
        for (node, sample) in samples {
            self.peers.entry(node).or_default().record(sample, now);
        }
        self.is_star = topology.is_star();
        self.is_hub = topology.is_hub(self.me);

        let mut actions = Vec::new();
        self.update_packet_limits(&mut actions, now);
        self.update_report(&mut actions, now);
        self.gossip_if_due(&mut actions, now);
        self.update_routing(&mut actions);
        actions
    }

    /// Returns this node's links at the last update, the worst first.
    pub fn own(&self) -> Vec<PeerLink> {
        let mut links: Vec<_> = self
            .peers
            .iter()
            .map(|(node, peer)| peer.describe(*node))
            .collect();
        // `false` sorts first: black holes, then missing links, then relayed ones, then slow or lossy ones.
        links.sort_by_key(|link| {
            (
                link.packet_bytes_max.is_none(),
                link.path,
                !is_troubled(link),
            )
        });
        links
    }

    /// Returns the report of its links that this node sends to the others.
    pub fn report(&self) -> &[PeerLink] {
        &self.report
    }

    /// Returns the addresses at which a node was last observed, by this node or by others.
    pub fn observed_addresses(&self, node: NodeId) -> &[SocketAddr] {
        self.peers.get(&node).map_or(&[], |peer| &peer.observed)
    }

    /// Returns whether the others' reports are kept up to date here. A worker of a star receives almost none.
    fn gets_reports(&self) -> bool {
        !self.is_star || self.is_hub
    }

    fn update_packet_limits(&mut self, actions: &mut Vec<Action>, now: Time) {
        for (node, peer) in &mut self.peers {
            // The end that dialled finds a black hole. The other end learns the limit from its report.
            let theirs = peer
                .reported(self.me)
                .and_then(|link| link.packet_bytes_max);
            let limit = [peer.black_hole, theirs].into_iter().flatten().min();
            if peer.packet_limit != limit {
                peer.packet_limit = limit;
                actions.push(Action::LimitPackets(*node, limit));
            }

            if peer.needs_mtu_probe(now) && self.mtu_probes.take(now) {
                peer.is_probing_mtu = true;
                actions.push(Action::ProbeMtu(*node));
            }
        }
    }

    fn update_report(&mut self, actions: &mut Vec<Action>, now: Time) {
        let report = self.build_report(now);
        let is_news = self.is_news(&report, now);

        for (node, peer) in &self.peers {
            if self.sends_report_directly(*node, peer) && (is_news || peer.needs_report) {
                actions.push(Action::SendReport(*node));
            }
        }

        if is_news {
            self.report = report;
            self.reported_at = now;
            self.news_rounds = NEWS_ROUNDS;
            actions.push(Action::Publish);
        }
    }

    /// Returns the links to report, sorted by node.
    fn build_report(&self, now: Time) -> Vec<PeerLink> {
        let mut report = self.own();
        report.retain(|link| {
            let missing_since = self.peers[&link.id].missing_since;
            // A link that has been missing only briefly may still be connecting, and is not reported as a problem.
            let is_connecting = missing_since.is_some_and(|at| now.since(at) < CONNECT_GRACE);
            !is_connecting && (!self.is_star || is_troubled(link))
        });

        report.truncate(REPORT_LINKS_MAX);
        report.sort_by_key(|link| link.id);
        report
    }

    /// Returns whether `report` differs enough from the last one to be published.
    fn is_news(&self, report: &[PeerLink], now: Time) -> bool {
        if report.len() != self.report.len() {
            return true;
        }

        let are_figures_due = now.since(self.reported_at) >= FIGURES_INTERVAL;
        report.iter().zip(&self.report).any(|(new, old)| {
            routes_differ(new, old) || (are_figures_due && figures_differ(new, old))
        })
    }

    /// Returns whether a peer gets this node's report on their link, rather than only by gossip.
    fn sends_report_directly(&self, node: NodeId, peer: &Peer) -> bool {
        if peer.sample.link.is_none() {
            return false;
        }

        // The other end of a black hole cannot wait for gossip, whose large messages it fails to send. It is also told
        // directly when the limit is lifted.
        let was_limited = self
            .report
            .iter()
            .any(|link| link.id == node && link.packet_bytes_max.is_some());
        (self.is_star && peer.sample.is_manager) || peer.black_hole.is_some() || was_limited
    }

    fn gossip_if_due(&mut self, actions: &mut Vec<Action>, now: Time) {
        if !self.is_star && (self.news_rounds > 0 || self.gossip_at <= now) {
            self.gossip_at = now + GOSSIP_INTERVAL;
            let mut linked: Vec<NodeId> = self
                .peers
                .iter()
                .filter(|(_, peer)| peer.path() != LinkPath::None)
                .map(|(node, _)| *node)
                .collect();
            linked.shuffle(&mut self.random);
            actions.extend(linked.into_iter().take(GOSSIP_FANOUT).map(Action::Gossip));
        }

        self.news_rounds = self.news_rounds.saturating_sub(1);
    }
}

/// Returns whether two links differ in their node, path, relay, address or packet limit.
fn routes_differ(new: &PeerLink, old: &PeerLink) -> bool {
    new.id != old.id
        || new.path != old.path
        || new.relay != old.relay
        || new.address != old.address
        || new.packet_bytes_max != old.packet_bytes_max
}

/// Returns whether a link's measurements have changed by more than jitter: by half, and by 20 ms or 2% of loss.
fn figures_differ(new: &PeerLink, old: &PeerLink) -> bool {
    is_slow(new) != is_slow(old)
        || is_lossy(new) != is_lossy(old)
        || exceeds_jitter(new.round_trip_ms, old.round_trip_ms, 20.0)
        || exceeds_jitter(new.loss, old.loss, 0.02)
}

/// Returns whether two measurements differ by more than `threshold`, and by more than half of the smaller one.
fn exceeds_jitter(new: Option<f64>, old: Option<f64>, threshold: f64) -> bool {
    let new = new.unwrap_or_default();
    let old = old.unwrap_or_default();
    (new - old).abs() > threshold.max(new.min(old) / 2.0)
}
