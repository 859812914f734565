//! Finds the pairs of nodes that `shoal status` lists: without a path, with a black hole, relayed, slow or lossy.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::docker_api::{LinkPath, PeerLink};
use shoal_protocol::{NodeId, Time};

use super::{CONNECT_GRACE, Links};
use crate::status::findings::Findings;

/// Round-trip time at or above which a link is slow.
const SLOW_MS: f64 = 100.0;

/// Loss at or above which a link is lossy.
const LOSSY: f64 = 0.01;

/// Upper bound on the pairs that are named for each kind of trouble.
const NAMED_MAX: usize = 8;

/// The two ends of a link, in order.
type Pair = [NodeId; 2];

pub(super) fn is_slow(link: &PeerLink) -> bool {
    link.round_trip_ms
        .is_some_and(|round_trip| round_trip >= SLOW_MS)
}

pub(super) fn is_lossy(link: &PeerLink) -> bool {
    link.loss.is_some_and(|loss| loss >= LOSSY)
}

pub(super) fn is_troubled(link: &PeerLink) -> bool {
    link.path != LinkPath::Direct
        || link.packet_bytes_max.is_some()
        || is_slow(link)
        || is_lossy(link)
}

impl Links {
    /// Returns the troubled links between live nodes. `name` returns a node's host name.
    pub fn findings(&self, name: impl Fn(NodeId) -> String, now: Time) -> Findings {
        let own = self.own();
        let troubled = self.troubled(&own, now);
        let mut findings = Findings::default();

        let unconnected = pairs_with(&troubled, |link| link.path == LinkPath::None);
        for pair in unconnected.into_keys().take(NAMED_MAX) {
            let remedy = "open one node's TCP port to the other, or upgrade both and a node that both can reach";
            let message = format!(
                "no path between {}, neither direct nor relayed; {remedy}",
                pair_names(pair, &name)
            );
            findings.problem(format!("link/{}/{}", pair[0], pair[1]), message);
        }

        let black_holes = pairs_with(&troubled, |link| link.packet_bytes_max.is_some());
        for (pair, link) in black_holes.into_iter().take(NAMED_MAX) {
            let bytes = link.packet_bytes_max.unwrap_or_default();
            let remedy = format!("let ICMP pass, or set the MTU of their interfaces to {bytes}");
            let message = format!(
                "packets above {bytes} bytes are dropped between {}; {remedy}",
                pair_names(pair, &name)
            );
            findings.problem(format!("mtu/{}/{}", pair[0], pair[1]), message);
        }

        let relayed = pairs_with(&troubled, |link| link.relay.is_some());
        add_note(&mut findings, "relayed", &relayed, &name, |link| {
            format!("via {}", name(link.relay.unwrap_or_default()))
        });

        let slow = pairs_with(&troubled, is_slow);
        add_note(&mut findings, "slow", &slow, &name, |link| {
            format!("{:.0} ms", link.round_trip_ms.unwrap_or_default())
        });

        let lossy = pairs_with(&troubled, is_lossy);
        add_note(&mut findings, "lossy", &lossy, &name, |link| {
            format!("{:.1}%", link.loss.unwrap_or_default() * 100.0)
        });

        findings
    }

    /// Returns the pairs of live nodes that have no direct link, each with its two ends in order.
    pub fn indirect(&self, now: Time) -> BTreeSet<[NodeId; 2]> {
        let own = self.own();
        let troubled = self.troubled(&own, now).into_iter();
        troubled
            .filter(|(_, link)| link.path != LinkPath::Direct)
            .map(|(pair, _)| pair)
            .collect()
    }

    /// Returns the troubled links between live nodes, each with its two ends in order.
    fn troubled<'a>(&'a self, own: &'a [PeerLink], now: Time) -> Vec<(Pair, &'a PeerLink)> {
        let mut reports = Vec::new();
        if self.gets_reports() {
            for (node, peer) in &self.peers {
                reports.push((*node, peer.report.as_slice()));
            }
        }
        reports.push((self.me, own));

        let mut troubled = Vec::new();
        for (from, links) in reports {
            for link in links {
                if is_troubled(link)
                    && self.is_live_end(from, link, now)
                    && self.is_live_end(link.id, link, now)
                {
                    troubled.push(([from.min(link.id), from.max(link.id)], link));
                }
            }
        }
        troubled
    }

    /// Reports whether `node`, one end of a troubled link, counts as live.
    fn is_live_end(&self, node: NodeId, link: &PeerLink, now: Time) -> bool {
        let alive_since = self.peers.get(&node).and_then(|peer| peer.alive_since);
        match link.path {
            // A node that has just come back is still missing in reports. The failure detector reports the nodes that
            // this node itself cannot reach.
            LinkPath::None => alive_since.is_some_and(|since| now.since(since) >= CONNECT_GRACE),
            LinkPath::Relayed | LinkPath::Direct => node == self.me || alive_since.is_some(),
        }
    }
}

/// Returns the pairs whose link has one kind of trouble. If both ends report it, the later entry wins.
fn pairs_with<'a>(
    troubled: &[(Pair, &'a PeerLink)],
    has_trouble: fn(&PeerLink) -> bool,
) -> BTreeMap<Pair, &'a PeerLink> {
    troubled
        .iter()
        .filter(|(_, link)| has_trouble(link))
        .copied()
        .collect()
}

/// Returns the host names of a pair in alphabetical order, such as "n1 and n2".
fn pair_names(pair: Pair, name: impl Fn(NodeId) -> String) -> String {
    let mut names = pair.map(name);
    names.sort();
    names.join(" and ")
}

/// Adds a note that lists the pairs with one kind of trouble, if there are any.
fn add_note(
    findings: &mut Findings,
    kind: &str,
    pairs: &BTreeMap<Pair, &PeerLink>,
    name: impl Fn(NodeId) -> String,
    detail: impl Fn(&PeerLink) -> String,
) {
    if pairs.is_empty() {
        return;
    }

    let mut named: Vec<String> = pairs
        .iter()
        .take(NAMED_MAX)
        .map(|(pair, link)| format!("{} ({})", pair_names(*pair, &name), detail(link)))
        .collect();
    named.sort();
    if pairs.len() > NAMED_MAX {
        named.push(format!("{} more", pairs.len() - NAMED_MAX));
    }

    findings.note(format!(
        "{kind} links: {}; see 'shoal node links'",
        named.join(", ")
    ));
}
