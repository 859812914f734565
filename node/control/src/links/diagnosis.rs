//! Finds the pairs of nodes that `shoal status` names: without a path, with a black hole, relayed, slow or lossy.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::docker_api::{LinkPath, PeerLink};
use shoal_protocol::{NodeId, Time};

use super::{CONNECT_GRACE, Links};
use crate::findings::Findings;

/// Round-trip time from which a link is slow.
const SLOW_MS: f64 = 100.0;

/// Loss from which a link is lossy.
const LOSSY: f64 = 0.01;

/// Upper bound on the pairs that are named for each kind of trouble.
const NAMED_MAX: usize = 8;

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
        let pairs = |has: fn(&PeerLink) -> bool| -> BTreeMap<[NodeId; 2], &PeerLink> {
            troubled
                .iter()
                .filter(|(_, link)| has(link))
                .copied()
                .collect()
        };
        let names = |pair: [NodeId; 2]| {
            let mut names = pair.map(&name);
            names.sort();
            names.join(" and ")
        };
        let mut findings = Findings::default();
        for pair in pairs(|link| link.path == LinkPath::None)
            .into_keys()
            .take(NAMED_MAX)
        {
            let remedy =
                "open the TCP port of one to the other, or upgrade both and a node that they reach";
            let message = format!(
                "no path between {}, neither direct nor relayed; {remedy}",
                names(pair)
            );
            findings.problem(format!("link/{}/{}", pair[0], pair[1]), message);
        }
        for (pair, link) in pairs(|link| link.packet_bytes_max.is_some())
            .into_iter()
            .take(NAMED_MAX)
        {
            let bytes = link.packet_bytes_max.unwrap_or_default();
            let remedy = format!("let ICMP pass, or set the MTU of their interfaces to {bytes}");
            let message = format!(
                "packets above {bytes} bytes vanish between {}; {remedy}",
                names(pair)
            );
            findings.problem(format!("mtu/{}/{}", pair[0], pair[1]), message);
        }
        let mut note =
            |kind: &str, has: fn(&PeerLink) -> bool, detail: &dyn Fn(&PeerLink) -> String| {
                let pairs = pairs(has);
                let named = pairs
                    .iter()
                    .take(NAMED_MAX)
                    .map(|(pair, link)| format!("{} ({})", names(*pair), detail(link)));
                let mut named: Vec<String> = named.collect();
                named.sort();
                named.extend(
                    (pairs.len() > NAMED_MAX).then(|| format!("{} more", pairs.len() - NAMED_MAX)),
                );
                if !named.is_empty() {
                    findings.note(format!(
                        "{kind} links: {}; see 'shoal node links'",
                        named.join(", ")
                    ));
                }
            };
        note("relayed", |link| link.relay.is_some(), &|link| {
            format!("via {}", name(link.relay.unwrap_or_default()))
        });
        note("slow", is_slow, &|link| {
            format!("{:.0} ms", link.round_trip_ms.unwrap_or_default())
        });
        note("lossy", is_lossy, &|link| {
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
    fn troubled<'a>(&'a self, own: &'a [PeerLink], now: Time) -> Vec<([NodeId; 2], &'a PeerLink)> {
        let alive_since = |node| self.peers.get(&node).and_then(|peer| peer.alive_since);
        let counts = |node: NodeId, link: &PeerLink| match link.path {
            // A node that has just come back is still missing in reports. The failure detector names those that this
            // node misses itself.
            LinkPath::None => {
                alive_since(node).is_some_and(|since| now.since(since) >= CONNECT_GRACE)
            }
            LinkPath::Relayed | LinkPath::Direct => node == self.me || alive_since(node).is_some(),
        };
        let reports = self
            .peers
            .iter()
            .filter(|_| self.gets_reports())
            .map(|(node, peer)| (*node, peer.report.as_slice()));
        let links = reports
            .chain([(self.me, own)])
            .flat_map(|(from, links)| links.iter().map(move |link| (from, link)));
        let links = links.filter(|(from, link)| {
            is_troubled(link) && counts(*from, link) && counts(link.id, link)
        });
        links
            .map(|(from, link)| ([from.min(link.id), from.max(link.id)], link))
            .collect()
    }
}
